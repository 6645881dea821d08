//! Values under a [`Key`](crate::Key): `pageserver/keyspace` makes and reads them,
//! `pageserver/layers` stores them.

use bytes::Bytes;

use crate::Lsn;

/// What the pageserver stores for a key at one LSN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// Stands alone: nothing older is needed.
    Whole(Bytes),
    /// Changes the version before it.
    Delta(Bytes),
}

impl Value {
    /// The content of either kind.
    pub fn bytes(&self) -> &Bytes {
        match self {
            Value::Whole(bytes) | Value::Delta(bytes) => bytes,
        }
    }

    /// As [`Value::bytes`], without a copy.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Value::Whole(bytes) | Value::Delta(bytes) => bytes,
        }
    }

    /// Whether nothing older is needed.
    pub const fn is_whole(&self) -> bool {
        matches!(self, Value::Whole(_))
    }
}

/// The value that a key has from `lsn` on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// End of the WAL record that made it.
    pub lsn: Lsn,
    /// Its content.
    pub value: Value,
}
