//! Why a read failed, and what its sender should do about it. The page stream and the HTTP API give
//! the same reasons.

use archive::ArchiveError;
use axum::http::StatusCode;
use bucket::BucketError;
use layers::StorageError;
use types::{Cause, HasCause, Message};
use wire::http::{ApiError, ErrorCode};
use wire::pages::Reason;

/// A read that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ReadError {
    /// What the sender should do: stop, try again, or tell its user.
    pub reason: Reason,
    /// What happened, for people.
    pub message: String,
    /// See [`Message::cause`].
    pub cause: Option<Box<Cause>>,
}

impl HasCause for ReadError {
    fn known_cause(&self) -> Option<Box<Cause>> {
        self.cause.clone()
    }
}

/// The message of a job's error.
pub fn message_of(error: &anyhow::Error) -> Message {
    let kinds = [
        ReadError::cause_in,
        StorageError::cause_in,
        ArchiveError::cause_in,
        BucketError::cause_in,
    ];
    Message { text: format!("{error:#}"), cause: kinds.iter().find_map(|find| find(&**error)) }
}

impl ReadError {
    /// An error with any reason. The functions below are for the frequent ones.
    pub fn new(reason: Reason, message: impl Into<Message>) -> ReadError {
        let Message { text, cause } = message.into();
        ReadError { reason, message: text, cause }
    }

    /// The trouble passes by itself: the sender should try again.
    pub fn busy(message: impl Into<Message>) -> ReadError {
        ReadError::new(Reason::Busy, message)
    }

    /// There is no such timeline, file or block at that LSN.
    pub fn not_found(message: impl Into<Message>) -> ReadError {
        ReadError::new(Reason::NotFound, message)
    }

    /// The request itself is wrong, and trying again does not help.
    pub fn invalid(message: impl Into<Message>) -> ReadError {
        ReadError::new(Reason::Invalid, message)
    }

    /// The data exists, but is damaged or cannot be rebuilt with certainty.
    pub fn unreadable(message: impl Into<Message>) -> ReadError {
        ReadError::new(Reason::Unreadable, message)
    }
}

impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> ReadError {
        let reason = match error {
            StorageError::NotFound(_) => Reason::NotFound,
            StorageError::Expired { .. } => Reason::Expired,
            StorageError::Ahead { .. }
            | StorageError::Fenced { .. }
            | StorageError::Unavailable(_) => Reason::Busy,
            StorageError::Corrupt(_) => {
                return ReadError::unreadable(error.explain(format!(
                    "{error}; put it back from a backup, unless 'varve scrub' repairs it"
                )));
            }
            StorageError::Conflict(_) | StorageError::Invalid(_) => Reason::Invalid,
            StorageError::Foreign { .. } => Reason::Invalid,
        };
        ReadError::new(reason, error.to_message())
    }
}

impl From<BucketError> for ReadError {
    fn from(error: BucketError) -> ReadError {
        StorageError::from(error).into()
    }
}

impl From<ArchiveError> for ReadError {
    fn from(error: ArchiveError) -> ReadError {
        match error {
            ArchiveError::Bucket(error) => error.into(),
            error => ReadError::unreadable(error.to_string()),
        }
    }
}

/// The HTTP answer to a change of storage (create, import, delete) that failed.
pub fn change_failed(error: StorageError) -> ApiError {
    match error {
        StorageError::Conflict(message) => ApiError::conflict(ErrorCode::Conflict, message),
        error => ReadError::from(error).into(),
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> ApiError {
        let (status, code) = match error.reason {
            Reason::Fenced => (StatusCode::CONFLICT, ErrorCode::Fenced),
            Reason::Expired => (StatusCode::GONE, ErrorCode::LsnExpired),
            Reason::NotFound => (StatusCode::NOT_FOUND, ErrorCode::NotFound),
            Reason::Unreadable => (StatusCode::INTERNAL_SERVER_ERROR, ErrorCode::Unreadable),
            Reason::Busy => (StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Busy),
            Reason::Invalid => (StatusCode::BAD_REQUEST, ErrorCode::Invalid),
        };
        ApiError::new(status, code, error.to_message())
    }
}
