//! Major versions of Postgres.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A major version of Postgres whose WAL and files Varve can read. In JSON and TOML it is its
/// number.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(into = "u32", try_from = "u32")]
#[repr(u8)]
pub enum Major {
    /// PostgreSQL 15
    V15 = 15,
    /// PostgreSQL 16
    V16 = 16,
    /// PostgreSQL 17. Stored data that names no major belongs to this one, because the first
    /// release supported no other.
    #[default]
    V17 = 17,
    /// PostgreSQL 18
    V18 = 18,
    /// PostgreSQL 19
    V19 = 19,
}

/// Text or a number that names none of [`Major::ALL`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("PostgreSQL {0} is not supported: Varve knows the majors 15 to 19")]
pub struct UnknownMajor(pub String);

impl Major {
    /// Oldest first.
    pub const ALL: [Major; 5] = [Major::V15, Major::V16, Major::V17, Major::V18, Major::V19];

    /// Whether stored formats omit this major. Omitting it keeps them as the first release wrote
    /// them.
    pub fn is_implied(&self) -> bool {
        *self == Major::default()
    }
}

impl From<Major> for u32 {
    fn from(major: Major) -> u32 {
        major as u32
    }
}

impl TryFrom<u32> for Major {
    type Error = UnknownMajor;

    fn try_from(number: u32) -> Result<Major, UnknownMajor> {
        Major::ALL
            .into_iter()
            .find(|major| *major as u32 == number)
            .ok_or_else(|| UnknownMajor(number.to_string()))
    }
}

impl FromStr for Major {
    type Err = UnknownMajor;

    fn from_str(text: &str) -> Result<Major, UnknownMajor> {
        text.parse::<u32>().map_err(|_| UnknownMajor(format!("'{text}'")))?.try_into()
    }
}

impl fmt::Display for Major {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (*self as u32).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_major_is_its_number_and_others_are_refused_by_name() {
        assert_eq!(serde_json::to_string(&Major::ALL).unwrap(), "[15,16,17,18,19]");
        assert_eq!("18".parse(), Ok(Major::V18));

        assert!(
            serde_json::from_str::<Major>("20")
                .unwrap_err()
                .to_string()
                .starts_with("PostgreSQL 20 is not supported")
        );
        assert!(
            "18.1"
                .parse::<Major>()
                .unwrap_err()
                .to_string()
                .starts_with("PostgreSQL '18.1' is not supported")
        );
    }
}
