//! Reads segments in whichever form they are archived, while others add, merge and remove objects.

use bytes::Bytes;
use types::TimelineId;

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::Segment;

/// How often reading a segment is attempted. Its pieces may be merged during the first attempt, and
/// be replaced by the whole segment during the second.
const ATTEMPTS: usize = 3;

impl Archive {
    /// The segments of which anything is archived and which have not expired, in order.
    pub async fn segments(
        &self,
        id: TimelineId,
        segment_size: u32,
    ) -> Result<Vec<Segment>, ArchiveError> {
        // List in the order in which WAL moves, so that a concurrent move hides no segment.
        let pieces = self.pieces(id).await?;
        let copies = self.copies(id, "").await?;
        let begin_lsn = self.begin_lsn(id).await?;

        let objects = pieces.into_iter().map(|piece| piece.object).chain(copies);
        let mut segments: Vec<Segment> = objects
            .filter_map(|object| Segment::named(id, &object.segment_name, segment_size))
            .collect();
        segments.retain(|segment| segment.start() >= begin_lsn);
        segments.sort_by_key(|segment| segment.number);
        segments.dedup();
        Ok(segments)
    }

    /// As [`Archive::read`], for callers that know where the WAL ends and need the byte at
    /// `offset`. If all whole copies are damaged, pieces that reach this byte will do.
    pub async fn read_past(&self, segment: Segment, offset: usize) -> Result<Bytes, ArchiveError> {
        match self.read(segment).await {
            Err(damaged @ ArchiveError::Damaged { .. }) => {
                match self.get_beginning(segment).await {
                    Err(error) if !error.needs_another_copy() => Err(error),
                    beginning => beginning.ok().filter(|wal| wal.len() > offset).ok_or(damaged),
                }
            }
            outcome => outcome,
        }
    }

    /// As much of a segment as is archived: all of it, or its beginning. Its checksum has been
    /// compared.
    pub async fn read(&self, segment: Segment) -> Result<Bytes, ArchiveError> {
        let mut outcome = Err(segment.not_found());
        for _ in 0..ATTEMPTS {
            match self.get(segment).await {
                Err(error) if error.is_not_found() => outcome = self.get_beginning(segment).await,
                whole => return whole,
            }

            let begin_lsn = self.begin_lsn(segment.timeline_id).await?;
            if segment.start() < begin_lsn {
                return Err(ArchiveError::Expired { name: segment.name(), begin_lsn });
            }
            if !outcome.as_ref().is_err_and(ArchiveError::needs_another_copy) {
                break;
            }
        }
        outcome
    }
}
