//! Reads every object of a segment, also those that readers skip because another one answers.

use bucket::checked::{Checked, Verdict};
use types::{Lsn, TimelineId};

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::Segment;

impl Archive {
    /// The segments that the archive of a timeline must have, whose own WAL begins at `start_lsn`:
    /// those that it has, and any that are missing before them and have not expired.
    pub async fn expected_segments(
        &self,
        id: TimelineId,
        start_lsn: Lsn,
        segment_size: u32,
    ) -> Result<Vec<Segment>, ArchiveError> {
        let present = self.segments(id, segment_size).await?;
        let mut next = start_lsn.max(self.begin_lsn(id).await?).segment_number(segment_size);

        let mut expected = Vec::new();
        for segment in present {
            // One missing segment stands for its gap: a stray object could make that of any length.
            expected.extend((next < segment.number).then_some(Segment { number: next, ..segment }));
            expected.push(segment);
            next = next.max(segment.number + 1);
        }
        Ok(expected)
    }

    /// Checks all copies of a segment, or its pieces if there is no copy. Damaged copies are
    /// removed if another one is intact, so a crash at any point leaves that one.
    pub async fn scrub(&self, segment: Segment) -> Result<Checked, ArchiveError> {
        let mut bytes = 0;
        let mut has_intact_copy = false;
        let mut damaged = Vec::new();
        for copy in self.copies(segment.timeline_id, &segment.name()).await? {
            bytes += copy.compressed_bytes.unwrap_or(segment.size.into());
            match copy.get(&*self.bucket, &[], segment.size as usize).await {
                Ok(_) => has_intact_copy = true,
                Err(ArchiveError::Damaged { what, .. }) => damaged.push((copy.key, what)),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }

        // Also fails if intact copies were made from different WAL.
        let readable = if has_intact_copy {
            self.checksum(segment).await.map(drop)
        } else {
            self.read(segment).await.map(drop)
        };
        let verdict = match readable {
            Ok(()) if has_intact_copy && !damaged.is_empty() => {
                let (keys, findings): (Vec<String>, Vec<String>) = damaged.into_iter().unzip();
                self.bucket.delete_all(&keys).await?;
                Verdict::Repaired(findings.join("; "))
            }
            Ok(()) | Err(ArchiveError::Expired { .. }) => Verdict::Intact,
            Err(error) if error.is_not_found() => {
                Verdict::Damaged("it is missing: no object has a name that begins so".into())
            }
            Err(ArchiveError::Damaged { what, .. }) => Verdict::Damaged(what),
            Err(error @ ArchiveError::Differs { .. }) => Verdict::Damaged(error.to_string()),
            Err(error @ ArchiveError::Bucket(_)) => return Err(error),
        };
        Ok(Checked { bytes, verdict })
    }
}
