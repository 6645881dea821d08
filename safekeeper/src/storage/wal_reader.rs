//! Reads a timeline's WAL from this disk, and otherwise from the archive. Does not know where the
//! log ends: callers stop at `commit_lsn` or `flush_lsn`.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use types::{Lsn, TimelineId};

use crate::storage::wal_archive::WalArchive;
use crate::storage::wal_segments::WalSegments;

/// A reader of one timeline's WAL.
pub struct WalReader {
    id: TimelineId,
    segments: WalSegments,
    archive: Option<Arc<WalArchive>>,
}

impl WalReader {
    /// Reads `segments` of the timeline `id`, and in the `archive`, if there is one, those that are
    /// not on this disk.
    pub fn new(
        id: TimelineId,
        segments: WalSegments,
        archive: Option<Arc<WalArchive>>,
    ) -> WalReader {
        WalReader { id, segments, archive }
    }

    /// At most `len` bytes from `at` on, ending with the segment at the latest. Blocks on the disk
    /// or on the object store.
    pub fn read(&self, at: Lsn, len: usize) -> io::Result<Bytes> {
        match (self.segments.read(at, len), &self.archive) {
            (Err(error), Some(archive)) if error.kind() == io::ErrorKind::NotFound => {
                let range = self.segments.range_in_file(at, len);
                let segment = self.segments.identity().segment_at(self.id, at);
                let archived = archive.read(segment, range.start)?;
                if range.end <= archived.len() {
                    return Ok(archived.slice(range));
                }
                // The segment's beginning left this disk while the timeline was idle.
                let rest = self.read(
                    Lsn(segment.start().0 + archived.len() as u64),
                    range.end - archived.len(),
                )?;
                Ok([&archived[range.start..], &rest].concat().into())
            }
            (local, _) => local,
        }
    }
}
