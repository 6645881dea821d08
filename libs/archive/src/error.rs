//! What can go wrong with the archive.

use bucket::BucketError;
use types::{Cause, HasCause, Lsn};

/// Why the archive did not take or give WAL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// The object store failed or refused, or there is no such segment.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// The archived segment is not the same as the local one, although both are committed WAL: one
    /// of them is damaged.
    #[error("segment {name} in the archive is not the one that is here: a copy is damaged")]
    Differs {
        /// The segment's file name.
        name: String,
    },
    /// What is in the archive is not what was put there, or is not contiguous WAL.
    #[error("segment {name} in the archive is damaged: {what}")]
    Damaged {
        /// The segment's file name.
        name: String,
        /// What is wrong.
        what: String,
    },
    /// The WAL is older than the branch's history, and was removed on purpose.
    #[error(
        "requested WAL segment {name} has already been removed: it is older than the branch's \
         history"
    )]
    Expired {
        /// The segment's file name.
        name: String,
        /// Start of the oldest segment that is kept.
        begin_lsn: Lsn,
    },
}

impl HasCause for ArchiveError {
    fn known_cause(&self) -> Option<Box<Cause>> {
        if let ArchiveError::Bucket(error) = self { error.known_cause() } else { None }
    }
}

impl ArchiveError {
    /// Whether the object store has answered that it has no such thing.
    pub fn is_not_found(&self) -> bool {
        matches!(self, ArchiveError::Bucket(BucketError::NotFound(_)))
    }

    /// Whether a copy is missing or damaged, so that another one would help.
    pub fn needs_another_copy(&self) -> bool {
        self.is_not_found() || matches!(self, ArchiveError::Damaged { .. })
    }
}
