//! How an error of pure code tells a management API what to answer.

use crate::ErrorCode;

/// Why a request is refused. Each has its HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// The request itself is wrong.
    BadRequest,
    /// There is no such thing.
    NotFound,
    /// The thing exists, but its state does not allow the request.
    Conflict,
}

/// An error whose text a management API passes on to its client.
pub trait Refusal: std::error::Error {
    /// The kind and the code of that answer.
    fn classify(&self) -> (RefusalKind, ErrorCode);
}
