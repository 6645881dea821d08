//! How clients reach the cluster and its projects: the domain, the certificate authority, the rules
//! of the proxy, and API keys. No IO.
//!
//! Earlier versions keep all of this as fields that they do not know, so it needs no new format.

use jiff::Timestamp;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use values::Access;

use crate::endpoint_options::Size;

/// What the secret of every API key begins with, so that scanners for leaked secrets can find it.
pub const KEY_PREFIX: &str = "varve_";

/// What holds for the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Each endpoint has a host name below this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The certificate of the cluster's authority, in PEM. Only nodes have its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// The API keys for the whole cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<ApiKey>,
    /// What the other projects have in their records.
    #[serde(skip_serializing_if = "is_default")]
    pub first_project: Clients,
}

/// What holds for the clients of one project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Clients {
    /// Whom the proxy lets in.
    #[serde(skip_serializing_if = "is_default")]
    pub access: Access,
    /// Endpoints without a setting of their own sleep after this time without work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep_after_seconds: Option<u64>,
    /// Its API keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<ApiKey>,
    /// The project's name in `/api/v2`, where its own name is its id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// The number of the branch that `/api/v2` takes when none is named, if that is not `main`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_branch: Option<u32>,
    /// The owner's password was reset on some branch, so only Postgres can tell which one counts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_reset_owner: bool,
    /// The size that the endpoints of its new branches get.
    #[serde(skip_serializing_if = "Size::is_empty")]
    pub default_size: Size,
    /// Whether compute units in `/api/v2` set the size of an endpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_compute_units: bool,
    /// Fields that only a newer program knows (hazard H-N18).
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

/// Whether a field can be left out.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// One key for the management API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    /// Its name, which the log of changes shows.
    pub name: String,
    /// SHA-256 of its secret. That is random and long, so a fast hash is enough.
    pub hash: String,
    /// When it was made.
    pub created_at: Timestamp,
    /// It changes only the branches that were made with a key of this name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub own_branches: bool,
}

impl ApiKey {
    /// The secret of a key for `project`, or for the whole cluster.
    pub fn secret(random: [u8; 24], project: Option<&str>) -> String {
        let suffix = project.map(|name| format!("_{name}")).unwrap_or_default();
        format!("{KEY_PREFIX}{}{suffix}", hex::encode(random))
    }

    /// The project that a secret claims to be for.
    pub fn project_in(secret: &str) -> Option<&str> {
        Some(secret.strip_prefix(KEY_PREFIX)?.split_once('_')?.1)
    }

    /// What is stored of a secret.
    pub fn hash_of(secret: &str) -> String {
        hex::encode(digest(&SHA256, secret.as_bytes()))
    }
}
