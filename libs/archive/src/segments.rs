//! Whole segments. Several copies of one may lie side by side, and readers take the first that
//! proves right (hazard H-S16).
//!
//! A plain copy is never removed in favour of a compressed one. A safekeeper of an earlier version
//! does not see compressed copies, so it archives plain ones before it deletes its own, and relies
//! on them.
//!
//! # Crash story
//! A copy is one object, which is there whole or not at all. A put that is repeated leaves two.

use bytes::Bytes;
use futures::future::try_join;
use types::TimelineId;

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::{Object, Segment, name_parts};

impl Archive {
    /// All copies of the segments whose names begin with `prefix`, the compressed ones first.
    pub(crate) async fn copies(
        &self,
        id: TimelineId,
        prefix: &str,
    ) -> Result<Vec<Object>, ArchiveError> {
        let folder = self.folder(id);
        let compressed = format!("{folder}segments/{prefix}");
        let plain = format!("{folder}checksums/{prefix}");
        let (compressed, plain) = try_join(
            self.bucket.list(&compressed, usize::MAX),
            self.bucket.list(&plain, usize::MAX),
        )
        .await?;

        let plain = plain.iter().filter_map(|key| {
            let [name, checksum] = name_parts(key)[..] else { return None };
            let checksum = Some(u32::from_str_radix(checksum, 16).ok()?);
            Some(Object {
                key: format!("{folder}{name}"),
                segment_name: name.into(),
                checksum,
                compressed_bytes: None,
            })
        });
        Ok(compressed.iter().filter_map(|key| Object::compressed(key)).chain(plain).collect())
    }

    /// All copies of one segment. Fails if they were made from different WAL, since there is no way
    /// to tell which is right.
    async fn equal_copies(&self, segment: Segment) -> Result<Vec<Object>, ArchiveError> {
        let copies = self.copies(segment.timeline_id, &segment.name()).await?;
        if copies.iter().any(|copy| copy.checksum != copies[0].checksum) {
            return Err(ArchiveError::Differs { name: segment.name() });
        }
        Ok(copies)
    }

    /// CRC-32C of a segment's WAL; `None` if the segment is not archived, or not all of it.
    pub async fn checksum(&self, segment: Segment) -> Result<Option<u32>, ArchiveError> {
        Ok(self.equal_copies(segment).await?.first().and_then(|copy| copy.checksum))
    }

    /// How many copies of a whole segment there are.
    pub async fn count_copies(&self, segment: Segment) -> Result<usize, ArchiveError> {
        Ok(self.equal_copies(segment).await?.len())
    }

    /// Adds a copy of a whole segment. That also repairs one whose copies are damaged.
    pub async fn put(&self, segment: Segment, wal: Bytes) -> Result<(), ArchiveError> {
        let stem = format!("{}segments/{}", self.folder(segment.timeline_id), segment.name());
        Object::put(&*self.bucket, &stem, crc32c::crc32c(&wal), wal).await.map(drop)
    }

    /// A whole segment, after its checksum has been compared.
    pub async fn get(&self, segment: Segment) -> Result<Bytes, ArchiveError> {
        let mut failure = segment.not_found();
        for copy in self.equal_copies(segment).await? {
            match copy.get(&*self.bucket, &[], segment.size as usize).await {
                Err(error) if error.needs_another_copy() => failure = error,
                outcome => return outcome,
            }
        }
        Err(failure)
    }

    /// Removes a whole segment, because its last record was lost with its quorum and other WAL will
    /// be written there. Repeating it is harmless.
    pub async fn forget(&self, segment: Segment) -> Result<(), ArchiveError> {
        for place in ["segments/", "checksums/", ""] {
            let prefix = format!("{}{place}{}", self.folder(segment.timeline_id), segment.name());
            self.bucket.delete_all(&self.bucket.list(&prefix, usize::MAX).await?).await?;
        }
        Ok(())
    }
}
