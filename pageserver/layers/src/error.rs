//! What can go wrong, by what the caller must do about it.

use bucket::BucketError;
use types::{Cause, HasCause, Lsn, Message, PageserverId, TimelineId};

/// The code of the cause of [`StorageError::Corrupt`].
const DAMAGED: &str = "data-damaged";

/// Why storage did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The timeline does not exist, or was deleted.
    #[error("there is no timeline {0}")]
    NotFound(TimelineId),
    /// The LSN is older than the history that is kept.
    #[error("{lsn} is before {oldest}, the oldest position that is kept")]
    Expired {
        /// The LSN of the request.
        lsn: Lsn,
        /// The oldest LSN that can be read.
        oldest: Lsn,
    },
    /// The LSN has not been reached yet: wait and ask again.
    #[error("{lsn} is after {ingest_lsn}, the newest position that is known")]
    Ahead {
        /// The LSN of the request.
        lsn: Lsn,
        /// The newest LSN that can be read.
        ingest_lsn: Lsn,
    },
    /// Another pageserver has taken the timeline over. This one stops writing it for good.
    #[error("timeline {timeline} has moved: {reason}")]
    Fenced {
        /// The timeline that was taken over.
        timeline: TimelineId,
        /// What showed it.
        reason: String,
    },
    /// The timeline belongs to a pageserver with another number.
    #[error("timeline {timeline} belongs to pageserver {owner}: ask that one")]
    Foreign {
        /// The timeline that was asked for.
        timeline: TimelineId,
        /// The number in its manifest.
        owner: PageserverId,
    },
    /// Stored bytes are not what was written. Only this read fails; nothing is guessed.
    #[error("stored data is damaged: {0}")]
    Corrupt(String),
    /// A transient failure: retry.
    #[error("storage is not available: {0}")]
    Unavailable(Message),
    /// The request contradicts what exists: another timeline has this id, or branches depend on
    /// what is to be deleted.
    #[error("{0}")]
    Conflict(String),
    /// The caller broke a rule of this interface.
    #[error("not a valid request to storage: {0}")]
    Invalid(String),
}

impl HasCause for StorageError {
    fn known_cause(&self) -> Option<Box<Cause>> {
        match self {
            StorageError::Unavailable(message) => message.known_cause(),
            StorageError::Corrupt(what) => Some(Box::new(Cause {
                code: DAMAGED.into(),
                message: what.clone(),
                hint: "put it back from a backup, unless 'varve scrub' repairs it".into(),
            })),
            _ => None,
        }
    }
}

/// Whether damage of stored data is the cause of `message`.
pub fn is_damage(message: &Message) -> bool {
    message.cause.as_ref().is_some_and(|cause| cause.code == DAMAGED)
}

impl From<BucketError> for StorageError {
    fn from(error: BucketError) -> StorageError {
        match error {
            // Every object that is read is named by a manifest, so it must exist.
            BucketError::NotFound(key) => {
                StorageError::Corrupt(format!("the object store has lost '{key}'"))
            }
            error => StorageError::Unavailable(error.to_message()),
        }
    }
}
