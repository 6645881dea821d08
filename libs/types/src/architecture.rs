//! The kinds of processors on which Varve runs.
//!
//! Both lay out pages and WAL alike. But C's `char` has a sign on one and none on the other, and
//! before PostgreSQL 18 the indexes of `pg_trgm` are sorted by it (hazard H-N90).

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Major;

/// A kind of processor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Architecture {
    /// Stored data and nodes that name none have this one, since earlier releases ran on no other.
    #[default]
    #[serde(rename = "x86-64")]
    X86_64,
    /// Also called AArch64.
    #[serde(rename = "arm64")]
    Arm64,
}

impl Architecture {
    /// That of this program.
    pub const OWN: Architecture =
        if cfg!(target_arch = "aarch64") { Architecture::Arm64 } else { Architecture::X86_64 };

    /// Whether a Postgres `major` on this kind of processor finds all rows in `data` from that
    /// kind. From PostgreSQL 18 on, the control file says how indexes are sorted.
    pub fn can_read(self, data: Architecture, major: Major) -> bool {
        self == data || major >= Major::V18
    }

    /// Whether stored formats omit it.
    pub fn is_implied(&self) -> bool {
        *self == Architecture::default()
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Architecture::X86_64 => "x86-64",
            Architecture::Arm64 => "arm64",
        })
    }
}

impl FromStr for Architecture {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Architecture, Self::Err> {
        match text.trim().to_ascii_lowercase().as_str() {
            "x86-64" | "x86_64" | "amd64" => Ok(Architecture::X86_64),
            "arm64" | "aarch64" => Ok(Architecture::Arm64),
            _ => Err("write x86-64 or arm64"),
        }
    }
}
