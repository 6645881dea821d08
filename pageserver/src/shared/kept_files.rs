//! What a compute leaves in the object store for the next compute of its timeline.
//!
//! - *Replication slots.* Postgres has its slots in files, not in WAL. A compute sends all of these
//!   files as one piece whenever one of them changes, and Postgres continues only once they are
//!   stored (hazards H-P5, H-D12). The pageserver reads them only to learn which WAL they need.
//!   `docs/internals/rfcs/0004-replication-slots.md` has the reasons.
//! - *The working set*: the blocks that it has used last. Only a scrub reads it here.
//!
//! ```text
//! TENANT/slots/TIMELINE/TERM-NUMBER
//! TENANT/working-sets/TIMELINE/TERM-NUMBER
//!     16 hexadecimal digits each; the object with the highest name counts
//! ```
//! Terms put the writers in order: a compute begins by storing, in its own term, the files that it
//! took over. From then on nothing that its predecessor still stores counts.
//!
//! A crash between storing a new object and deleting the older ones leaves older ones, which the
//! next change deletes. A request that is repeated stores the same files twice.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bucket::{Bucket, BucketError, Put};
use bytes::Bytes;
use layers::OutageCopies;
use types::{Lsn, TenantId, Term, TimelineId};

/// A start that has a local copy waits no longer for the object store.
const START_TIMEOUT: Duration = Duration::from_secs(3);

/// One kind of kept files, of all timelines.
pub struct KeptFiles {
    bucket: Arc<dyn Bucket>,
    /// The folder that has one for each timeline, without a slash at the end.
    prefix: String,
    copies: Option<OutageCopies>,
}

impl KeptFiles {
    /// The files of replication slots. Reads nothing yet.
    pub fn slots(bucket: Arc<dyn Bucket>, tenant_id: TenantId) -> KeptFiles {
        KeptFiles { bucket, copies: None, prefix: format!("{tenant_id}/slots") }
    }

    /// The working sets. Reads nothing yet.
    pub fn working_sets(bucket: Arc<dyn Bucket>, tenant_id: TenantId) -> KeptFiles {
        KeptFiles { bucket, copies: None, prefix: format!("{tenant_id}/working-sets") }
    }

    /// Has all files that are read or kept from now on copied for [`KeptFiles::for_start`].
    pub fn copied_to(self, copies: Option<OutageCopies>) -> KeptFiles {
        KeptFiles { copies, ..self }
    }

    async fn copy(&self, timeline_id: TimelineId, key: String, files: Bytes) -> Bytes {
        if let Some(copies) = &self.copies {
            copies.put(copy_name(timeline_id), key, files.clone()).await;
        }
        files
    }

    /// As [`KeptFiles::newest`], from the local copy during an outage. All changes pass through
    /// this pageserver. A compute that finds slots still has to store them before it serves.
    pub async fn for_start(&self, timeline_id: TimelineId) -> Result<Bytes, BucketError> {
        let mut reading = std::pin::pin!(self.newest(timeline_id));
        let early = bucket::within(&*self.bucket, START_TIMEOUT, &mut reading).await;
        if !matches!(early, Ok(Ok(_)))
            && let Some(copies) = &self.copies
            && let Some(files) = copies.get(&copy_name(timeline_id)).await
        {
            return Ok(files);
        }
        match early {
            Ok(outcome) => outcome,
            Err(_) => reading.await,
        }
    }

    fn folder(&self, timeline_id: TimelineId) -> String {
        format!("{}/{timeline_id}/", self.prefix)
    }

    /// A timeline's objects, the oldest first.
    async fn list(&self, timeline_id: TimelineId) -> Result<Vec<String>, BucketError> {
        self.bucket.list(&self.folder(timeline_id), usize::MAX).await
    }

    /// The files that were kept last; empty if there are none.
    pub async fn newest(&self, timeline_id: TimelineId) -> Result<Bytes, BucketError> {
        loop {
            let Some(newest) = self.list(timeline_id).await?.pop() else {
                return Ok(self.copy(timeline_id, String::new(), Bytes::new()).await);
            };
            match self.bucket.get(&newest).await {
                // A newer object has been stored since, and this one deleted.
                Err(BucketError::NotFound(_)) => {}
                found => return Ok(self.copy(timeline_id, newest, found?).await),
            }
        }
    }

    /// The name of each kept slot, and the oldest WAL that it needs. A slot that cannot be read
    /// needs none: no compute can restore it.
    pub async fn restart_lsns(
        &self,
        timeline_id: TimelineId,
    ) -> Result<Vec<(String, Lsn)>, BucketError> {
        let files = self.newest(timeline_id).await?;
        let mut archive = tar::Archive::new(&files[..]);
        let slots =
            archive.entries().into_iter().flatten().map_while(Result::ok).filter_map(|mut file| {
                let mut state = Vec::new();
                file.path_bytes()
                    .starts_with(b"pg_replslot/")
                    .then(|| file.read_to_end(&mut state))?
                    .ok()?;
                pgformat::slot::decode(&state).ok()
            });

        Ok(slots
            .filter(|slot| !slot.is_invalidated && slot.restart_lsn.is_valid())
            .map(|slot| (slot.name, slot.restart_lsn))
            .collect())
    }

    /// Keeps `files` in place of what was kept before in this term and earlier ones.
    pub async fn keep(
        &self,
        timeline_id: TimelineId,
        term: Term,
        files: Bytes,
    ) -> Result<(), BucketError> {
        let keys_of_this_term = format!("{}{:016x}-", self.folder(timeline_id), term.0);
        loop {
            let existing = self.list(timeline_id).await?;
            let number =
                |key: &String| u64::from_str_radix(key.strip_prefix(&keys_of_this_term)?, 16).ok();
            let next_number = existing.iter().rev().find_map(number).map_or(0, |last| last + 1);
            let key = format!("{keys_of_this_term}{next_number:016x}");

            if self.bucket.put_if_absent(&key, files.clone()).await? == Put::Created {
                self.copy(timeline_id, key.clone(), files).await;
                let older: Vec<String> =
                    existing.into_iter().filter(|other| *other < key).collect();
                return self.bucket.delete_all(&older).await;
            }
        }
    }

    /// Removes the copy that would stand in for a timeline's files during an outage.
    pub async fn remove_copy(&self, timeline_id: TimelineId) {
        if let Some(copies) = &self.copies {
            copies.remove(&copy_name(timeline_id)).await;
        }
    }

    /// Deletes the files of a timeline that is deleted.
    pub async fn delete(&self, timeline_id: TimelineId) -> Result<(), BucketError> {
        self.remove_copy(timeline_id).await;
        self.bucket.delete_all(&self.list(timeline_id).await?).await
    }
}

fn copy_name(timeline_id: TimelineId) -> String {
    format!("{timeline_id}.slots")
}

/// Compares the files of replication slots with their checksum, and with those of tar and of
/// Postgres.
pub fn check_slots(files: &[u8]) -> Result<(), String> {
    let text = |error: std::io::Error| error.to_string();
    for file in tar::Archive::new(wire::pages::checked_slots(files)?).entries().map_err(text)? {
        let mut file = file.map_err(text)?;
        let mut content = Vec::new();
        file.read_to_end(&mut content).map_err(text)?;
        let path = String::from_utf8_lossy(&file.path_bytes()).into_owned();
        if path.starts_with("pg_replslot/") && path.ends_with("/state") {
            pgformat::slot::decode(&content).map_err(|error| format!("{path}: {error}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_of_the_highest_term_counts() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket::open(dir.path().to_str().unwrap()).await.unwrap();
        let slots = KeptFiles::slots(bucket.clone(), TenantId([1; 16]));
        let id = TimelineId([2; 16]);
        assert_eq!(slots.newest(id).await.unwrap(), Bytes::new());

        for (term, files) in
            [(1, "one"), (1, "two"), (300, "three"), (2, "a predecessor that does not know it yet")]
        {
            slots.keep(id, Term(term), Bytes::from(files)).await.unwrap();
        }
        assert_eq!(slots.newest(id).await.unwrap(), "three");
        assert_eq!(slots.newest(TimelineId([3; 16])).await.unwrap(), Bytes::new());

        slots.keep(id, Term(301), Bytes::new()).await.unwrap();
        assert_eq!(slots.list(id).await.unwrap().len(), 1);
        slots.delete(id).await.unwrap();
        assert_eq!(bucket.list("", usize::MAX).await.unwrap(), Vec::<String>::new());
    }
}
