//! What ingest may read: the store as of the end of the record before.

use bytes::Bytes;
use types::{FileTag, Key, Message};

use crate::FileSize;

/// Shows the newest versions before the record that is being ingested. Calls may wait for a disk.
pub trait View {
    /// Size of a file, or `None` if it never existed.
    fn size(&self, file: FileTag) -> Result<Option<FileSize>, ViewError>;
    /// The newest whole value of each key in `[from, to)`, in order.
    fn scan(&self, from: Key, to: Key) -> Result<Vec<(Key, Bytes)>, ViewError>;
}

/// Why the store could not answer.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ViewError(pub Message);
