//! Reads every object of a segment, also those that readers skip because another one answers.

use bucket::checked::{Checked, Verdict};
use types::TimelineId;

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::Segment;

impl Archive {
    /// The segments that the archive must have: those that it has, and any that are missing between
    /// them.
    pub async fn expected_segments(
        &self,
        id: TimelineId,
        segment_size: u32,
    ) -> Result<Vec<Segment>, ArchiveError> {
        let present = self.segments(id, segment_size).await?;
        // One missing segment stands for its gap: a stray object could make that of any length.
        let after = |pair: &[Segment]| Segment { number: pair[0].number + 1, ..pair[0] };
        let gaps = present.windows(2).filter(|pair| after(pair).number < pair[1].number);
        Ok(gaps.map(after).chain(present.iter().copied()).collect())
    }

    /// Checks all copies of a segment, or its pieces if there is no copy. Damaged copies are
    /// removed if another one is intact, so a crash at any point leaves that one.
    pub async fn scrub(&self, segment: Segment) -> Result<Checked, ArchiveError> {
        let (mut bytes, mut has_intact_copy, mut damaged) = (0, false, Vec::new());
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
            Err(error) if error.is_not_found() => Verdict::Damaged("it is missing".into()),
            Err(ArchiveError::Damaged { what, .. }) => Verdict::Damaged(what),
            Err(error @ ArchiveError::Differs { .. }) => Verdict::Damaged(error.to_string()),
            Err(error @ ArchiveError::Bucket(_)) => return Err(error),
        };
        Ok(Checked { bytes, verdict })
    }
}
