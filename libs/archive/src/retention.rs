//! Where a timeline's archive begins, how older WAL is removed, and how much is left. `slots` has
//! the readers that hold it back.
//!
//! # Crash story
//! The mark of the new beginning is put first. From then on readers call the WAL before it expired,
//! never lost, and safekeepers do not archive it again. What a crash leaves of that WAL, and what
//! an upload that was under way adds, is removed by the next call.

mod slots;

use bytes::{Buf as _, Bytes};
use futures::future::try_join;
use pgformat::segment;
use types::{Lsn, TimelineId};

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::{Segment, name_parts};

/// Objects that are listed in one step, the oldest first: one request's worth in S3.
const TRIM_STEP: usize = 1000;
/// Where a segment's first page header says how long segments are (`xlp_seg_size`).
const SEGMENT_SIZE_FIELD: std::ops::Range<u64> = 32..36;

impl Archive {
    async fn marks(&self, id: TimelineId) -> Result<Vec<Lsn>, ArchiveError> {
        let prefix = format!("{}begin/", self.folder(id));
        let keys = self.bucket.list(&prefix, usize::MAX).await?;
        Ok(keys
            .iter()
            .filter_map(|key| u64::from_str_radix(key.strip_prefix(&prefix)?, 16).ok().map(Lsn))
            .collect())
    }

    /// WAL before this position, a segment's start, has expired; zero if none has. It never falls.
    pub async fn begin_lsn(&self, id: TimelineId) -> Result<Lsn, ArchiveError> {
        Ok(self.marks(id).await?.into_iter().max().unwrap_or_default())
    }

    /// Removes the segments before the one that holds `keep_from`, the start of the oldest record
    /// that is still needed. They need not be archived yet. Only for the owner of the timeline's
    /// pages. Repeating it is harmless, also with an earlier position.
    pub async fn trim(
        &self,
        id: TimelineId,
        keep_from: Lsn,
        segment_size: u32,
    ) -> Result<(), ArchiveError> {
        let folder = self.folder(id);
        let mark_key = |lsn: Lsn| format!("{folder}begin/{:016X}", lsn.0);

        let marks = self.marks(id).await?;
        let begin_lsn = marks
            .iter()
            .copied()
            .fold(segment::start(keep_from.segment_number(segment_size), segment_size), Lsn::max);
        if !begin_lsn.is_valid() {
            return Ok(());
        }

        // Put the mark even if it is listed: its writer may have died before it was durable.
        self.bucket.put_if_absent(&mark_key(begin_lsn), Bytes::new()).await?;

        let is_expired = |key: &String| {
            Segment::named(id, name_parts(key)[0], segment_size)
                .is_some_and(|old| old.start() < begin_lsn)
        };
        // Names of plain segments begin with a zero, and those of folders do not.
        for place in ["segments/", "checksums/", "0"] {
            loop {
                let mut keys = self.bucket.list(&format!("{folder}{place}"), TRIM_STEP).await?;
                keys.retain(is_expired);
                self.bucket.delete_all(&keys).await?;
                if keys.len() < TRIM_STEP {
                    break;
                }
            }
        }

        let mut pieces = self.pieces(id).await?;
        pieces.retain(|piece| piece.end_lsn <= begin_lsn);
        self.remove_pieces(pieces).await?;

        let older: Vec<String> =
            marks.into_iter().filter(|mark| *mark < begin_lsn).map(mark_key).collect();
        Ok(self.bucket.delete_all(&older).await?)
    }

    /// Bytes that a timeline's WAL takes in the object store.
    pub async fn bytes(&self, id: TimelineId) -> Result<u64, ArchiveError> {
        let (copies, pieces) = try_join(self.copies(id, ""), self.pieces(id)).await?;
        let mut bytes: u64 = copies.iter().filter_map(|copy| copy.compressed_bytes).sum();

        // Names of plain objects do not tell their length. One that is not found has just been
        // removed.
        let or_gone = |error: bucket::BucketError| {
            if matches!(error, bucket::BucketError::NotFound(_)) {
                Ok(Bytes::new())
            } else {
                Err(error)
            }
        };
        let plain: Vec<_> = copies.iter().filter(|copy| copy.compressed_bytes.is_none()).collect();
        if let Some(newest) = plain.last() {
            let mut field =
                self.bucket.get_range(&newest.key, SEGMENT_SIZE_FIELD).await.or_else(or_gone)?;
            bytes += plain.len() as u64 * u64::from(field.try_get_u32_le().unwrap_or_default());
        }

        for piece in pieces {
            bytes += match piece.object.compressed_bytes {
                Some(bytes) => bytes,
                None => self.bucket.get(&piece.object.key).await.or_else(or_gone)?.len() as u64,
            };
        }
        Ok(bytes)
    }
}
