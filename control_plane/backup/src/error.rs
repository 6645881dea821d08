//! Why a backup cannot be made or read.

use bucket::BucketError;

/// Each text is a whole sentence for people. None has a cause, which would be taken for an outage
/// of the cluster's own store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// A store does not do what it is asked.
    #[error("{0}")]
    Store(String),
    /// An object of the backups is missing or damaged.
    #[error("the backup's object {key} is {what}")]
    Damaged {
        /// Its key among the backups.
        key: String,
        /// What it is.
        what: &'static str,
    },
    /// The key, the cluster or the target is not the right one.
    #[error("{0}")]
    Refused(String),
}

impl From<BucketError> for BackupError {
    fn from(error: BucketError) -> BackupError {
        BackupError::Store(error.to_string())
    }
}

impl From<anyhow::Error> for BackupError {
    fn from(error: anyhow::Error) -> BackupError {
        BackupError::Store(format!("{error:#}"))
    }
}
