//! Identifiers and counters that fence one actor from another.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Text that is not an id of 32 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not an id: 32 hexadecimal digits are needed")]
pub struct IdError(String);

macro_rules! id16 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", u128::from_be_bytes(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}")
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                    return Err(IdError(text.into()));
                }

                let value = u128::from_str_radix(text, 16).map_err(|_| IdError(text.into()))?;
                Ok($name(value.to_be_bytes()))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

id16! {
    /// One unit of isolation: tokens, object names and quotas are per tenant.
    TenantId
}
id16! {
    /// One WAL history with its pages. A branch is the user's name for one.
    TimelineId
}
id16! {
    /// One formatting of one disk. A safekeeper that lost its disk comes back as another
    /// incarnation and has no vote (hazard H-D2).
    Incarnation
}

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident, $inner:ty) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

counter! {
    /// A term of the WAL quorum: at most one proposer writes in each. The upper half is the
    /// generation of the endpoint's start, so that an older compute can never depose a newer one
    /// (hazard H-N10). In clusters of the first release the upper half is zero.
    Term, u64
}
counter! {
    /// A version number that only a conditional put can raise. It counts an endpoint's starts, or
    /// the changes of a quorum's membership.
    Generation, u32
}
counter! {
    /// Configured number of a host's role, unique within a cluster.
    NodeId, u32
}
counter! {
    /// The number of a pageserver. It stays the same when the pageserver moves to another node.
    PageserverId, u32
}
counter! {
    /// Postgres's own timeline id (`TimeLineID`), the first eight digits of a WAL segment's name.
    /// Every branch has its own (hazard H-P8).
    PgTimelineId, u32
}

impl PageserverId {
    /// The pageserver that every cluster has. It serves the first project.
    pub const FIRST: PageserverId = PageserverId(0);

    /// Whether this is [`PageserverId::FIRST`], which stored data leaves unnamed.
    pub fn is_first(&self) -> bool {
        *self == PageserverId::FIRST
    }

    /// The folder in the object store, with a final slash, for what only this pageserver writes.
    pub fn folder(self, tenant_id: TenantId) -> String {
        match self {
            PageserverId::FIRST => format!("{tenant_id}/"),
            _ => format!("{tenant_id}/pageservers/{self}/"),
        }
    }
}

impl Term {
    /// The last term before all those of an endpoint's start.
    pub const fn before(generation: Generation) -> Term {
        Term((generation.0 as u64) << 32)
    }

    /// Generation of the endpoint's start that this term belongs to.
    pub const fn generation(self) -> Generation {
        Generation((self.0 >> 32) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_32_hex_digits() {
        let id: TimelineId = "00112233445566778899aabbccddeeff".parse().unwrap();
        assert_eq!(id.to_string(), "00112233445566778899aabbccddeeff");

        for text in
            ["", "0011", "+0112233445566778899aabbccddeeff", "g0112233445566778899aabbccddeeff"]
        {
            assert!(text.parse::<TimelineId>().is_err(), "{text:?}");
        }
    }
}
