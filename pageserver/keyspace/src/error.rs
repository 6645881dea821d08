//! Why a record cannot be ingested.

use pgformat::Short;
use pgformat::wal::{Record, WalError};
use types::Lsn;

use crate::view::ViewError;

/// Why a record could not be ingested. Nothing after it may be ingested either.
#[derive(Debug, thiserror::Error)]
pub enum IngestError {
    /// The record's kind is unknown for its major version, and the work of its resource manager
    /// cannot be skipped.
    #[error("unsupported WAL record {name} at {at}: it was written by a newer PostgreSQL")]
    Unsupported {
        /// Resource manager and kind.
        name: String,
        /// Start of the record.
        at: Lsn,
    },
    /// The record contradicts its own format.
    #[error("malformed WAL record {name} at {at}: {reason}")]
    Malformed {
        /// Resource manager and kind.
        name: String,
        /// Start of the record.
        at: Lsn,
        /// What is wrong.
        reason: String,
    },
    /// What was stored before could not be read.
    #[error("reading the page store for WAL at {at}: {error}")]
    View {
        /// Start of the record.
        at: Lsn,
        /// What went wrong.
        #[source]
        error: ViewError,
    },
}

/// Why a step failed, without the record: [`Fault::of`] adds that.
#[derive(Debug)]
pub enum Fault {
    Unsupported,
    Malformed(&'static str),
    View(ViewError),
}

impl Fault {
    /// The error of the record that starts at `at`.
    pub fn of(self, record: &Record, at: Lsn) -> IngestError {
        match self {
            Fault::Unsupported => IngestError::Unsupported { name: record.name(), at },
            Fault::Malformed(reason) => {
                IngestError::Malformed { name: record.name(), at, reason: reason.into() }
            }
            Fault::View(error) => IngestError::View { at, error },
        }
    }
}

impl From<ViewError> for Fault {
    fn from(error: ViewError) -> Fault {
        Fault::View(error)
    }
}

impl From<Short> for Fault {
    fn from(_: Short) -> Fault {
        Fault::Malformed("it ends too early")
    }
}

impl From<WalError> for Fault {
    fn from(error: WalError) -> Fault {
        match error {
            WalError::Malformed(reason) => Fault::Malformed(reason),
            _ => Fault::Malformed("its content does not decode"),
        }
    }
}
