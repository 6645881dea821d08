//! What belongs to one endpoint of a branch: its size, its settings, and when it sleeps. No IO.
//!
//! Earlier versions keep all of this as fields that they do not know, so it needs no new format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// What an endpoint's Postgres may use. An absent value is not set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = EndpointSize)]
pub struct Size {
    /// The memory of all its processes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Their processor time, in thousandths of a core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millicores: Option<u64>,
}

impl Size {
    /// Whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == Size::default()
    }

    /// This size, with the values of `other` where it has none.
    pub fn or(self, other: Size) -> Size {
        Size {
            memory_bytes: self.memory_bytes.or(other.memory_bytes),
            cpu_millicores: self.cpu_millicores.or(other.cpu_millicores),
        }
    }

    /// This size, with no value above that of `ceiling`.
    pub fn within(self, ceiling: Size) -> Size {
        let cut = |own: Option<u64>, most: Option<u64>| Some(own?.min(most.unwrap_or(u64::MAX)));
        Size {
            memory_bytes: cut(self.memory_bytes, ceiling.memory_bytes),
            cpu_millicores: cut(self.cpu_millicores, ceiling.cpu_millicores),
        }
    }
}

/// Where one endpoint differs from its branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointOptions {
    /// Its size.
    #[serde(skip_serializing_if = "Size::is_empty")]
    pub size: Size,
    /// Postgres's settings.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// It sleeps after this time without work; never if it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep_after_seconds: Option<u64>,
    /// Its name in `/api/v2`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Fields that only a newer program knows (hazard H-N18).
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}
