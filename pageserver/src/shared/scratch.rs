//! The scratch objects of primaries: pages that a compute has no room for, and that WAL does not
//! describe (hazards H-S35, H-S36). The pageserver does not read them.
//!
//! ```text
//! TENANT/scratch/TIMELINE/ID    32 hexadecimal digits; the first 16 are a term of its writer
//! ```
//! A compute may write and delete only up to its own term. So a sweep that arrives late, or comes
//! from a compute that was replaced, deletes nothing that a later one has written.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bucket::{Bucket, BucketError};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use types::{HasCause as _, Message, TenantId, Term, TimelineId};
use wire::cache::disk_space;
use wire::scratch::{ScratchRequest, encode_ids};

use crate::error::ReadError;

/// A read that has no answer after this time counts as failing.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// A compute that still waits has asked again by then.
const FAILURE_TIME: Duration = Duration::from_secs(10);

/// The scratch objects of all timelines.
pub struct Scratch {
    bucket: Arc<dyn Bucket>,
    tenant_id: TenantId,
    /// Why the last read of a timeline has failed, and when.
    failures: Mutex<BTreeMap<TimelineId, (Instant, Message)>>,
}

impl Scratch {
    /// Reads nothing yet.
    pub fn new(bucket: Arc<dyn Bucket>, tenant_id: TenantId) -> Scratch {
        Scratch { bucket, tenant_id, failures: Mutex::default() }
    }

    /// Why the queries of a timeline wait for its objects, if they do.
    pub fn trouble(&self, timeline_id: TimelineId) -> Option<Message> {
        let mut failures = self.failures.lock();
        failures.retain(|_, (at, _)| at.elapsed() < FAILURE_TIME);
        failures.get(&timeline_id).map(|(_, why)| why.clone())
    }

    /// Waits for a request on which a query of the timeline waits, and notes its trouble.
    async fn watch<T>(
        &self,
        timeline_id: TimelineId,
        request: impl Future<Output = Result<T, BucketError>>,
    ) -> Result<T, BucketError> {
        let note = |why| self.failures.lock().insert(timeline_id, (Instant::now(), why));
        let mut request = std::pin::pin!(request);
        loop {
            let Ok(outcome) = timeout(ANSWER_TIME, &mut request).await else {
                note(bucket::outage::no_answer(&self.bucket.address(), ANSWER_TIME));
                continue;
            };
            match &outcome {
                Ok(_) | Err(BucketError::NotFound(_)) => self.failures.lock().remove(&timeline_id),
                Err(error) => note(error.to_message()),
            };
            return outcome;
        }
    }

    fn folder(&self, timeline_id: TimelineId) -> String {
        format!("{}/scratch/{timeline_id}/", self.tenant_id)
    }

    /// Answers the primary of a timeline, which has this `term`.
    pub async fn answer(
        &self,
        timeline_id: TimelineId,
        term: Term,
        request: ScratchRequest,
    ) -> Result<Bytes, ReadError> {
        if request.term() > term {
            return Err(ReadError::invalid("that scratch object is of a later term"));
        }
        let folder = self.folder(timeline_id);
        let key = |id: u128| format!("{folder}{id:032x}");
        match request {
            ScratchRequest::Put { id, bytes } => {
                self.check_room()?;
                // An object that is there already comes from a first attempt of this request.
                self.bucket.put_if_absent(&key(id), bytes).await?;
                Ok(Bytes::new())
            }
            ScratchRequest::Get { id, range } => {
                self.get(timeline_id, &key(id), range.start.into()..range.end.into()).await
            }
            ScratchRequest::Sweep { before, needed } => {
                let keys = self.bucket.list(&folder, usize::MAX).await?;
                let id_of =
                    |key: &String| u128::from_str_radix(key.strip_prefix(&folder)?, 16).ok();
                let stored = BTreeSet::from_iter(keys.iter().filter_map(id_of));
                let garbage = stored.range(..before).filter(|id| !needed.contains(id));
                self.bucket.delete_all(&Vec::from_iter(garbage.copied().map(key))).await?;
                Ok(encode_ids(needed.difference(&stored)))
            }
        }
    }

    /// An object that ends too early counts as missing, since asking again would not help.
    async fn get(
        &self,
        timeline_id: TimelineId,
        key: &str,
        range: Range<u64>,
    ) -> Result<Bytes, ReadError> {
        let error = match self.watch(timeline_id, self.bucket.get_range(key, range.clone())).await {
            Ok(bytes) => return Ok(bytes),
            Err(error) => error,
        };
        let sizes = self.bucket.sizes(&self.folder(timeline_id)).await?;
        if sizes.iter().any(|(other, len)| other == key && *len >= range.end) {
            return Err(ReadError::busy(error.to_string()));
        }
        Err(ReadError::not_found(format!("the object '{key}' is missing or cut short")))
    }

    /// A store that is a folder may be on the very disk that the compute wants to relieve.
    pub fn check_room(&self) -> Result<(), ReadError> {
        let address = self.bucket.address();
        let disk = self.bucket.is_local().then(|| disk_space(Path::new(&address)).ok()).flatten();
        if disk.is_some_and(|disk| disk.room_for_caches(0) < 2 * disk.reserve()) {
            return Err(ReadError::invalid(format!("the disk of {address} is short of space")));
        }
        Ok(())
    }

    /// Deletes the objects of a timeline on which no primary will run again.
    pub async fn delete(&self, timeline_id: TimelineId) -> Result<(), BucketError> {
        let keys = self.bucket.list(&self.folder(timeline_id), usize::MAX).await?;
        self.bucket.delete_all(&keys).await
    }
}

#[cfg(test)]
mod tests {
    use wire::pages::Reason;
    use wire::scratch::{decode_ids, first_id};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_read_that_waits_is_trouble_until_one_succeeds_or_nobody_asks() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket::open(dir.path().to_str().unwrap()).await.unwrap();
        let scratch = Scratch::new(bucket, TenantId([1; 16]));
        let [own, other] = [2, 3].map(|byte| TimelineId([byte; 16]));
        let wait = async || {
            let silent = std::future::pending::<Result<(), _>>();
            timeout(FAILURE_TIME * 2, scratch.watch(own, silent)).await.unwrap_err();
            assert!(scratch.trouble(own).is_some() && scratch.trouble(other).is_none());
        };

        wait().await;
        scratch.watch(own, async { Ok(()) }).await.unwrap();
        assert!(scratch.trouble(own).is_none());
        wait().await;
        tokio::time::sleep(FAILURE_TIME).await;
        assert!(scratch.trouble(own).is_none());
    }

    /// Hazard H-S36.
    #[tokio::test]
    async fn a_late_sweep_deletes_nothing_newer_and_no_timeline_reads_anothers_objects() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket::open(dir.path().to_str().unwrap()).await.unwrap();
        let scratch = Scratch::new(bucket.clone(), TenantId([1; 16]));
        let [own, other] = [2, 3].map(|byte| TimelineId([byte; 16]));
        let ask = |term, request| scratch.answer(own, Term(term), request);
        let [old, sealed, new] = [first_id(Term(1)), first_id(Term(1)) + 1, first_id(Term(2))];
        for id in [old, sealed, new] {
            ask(2, ScratchRequest::Put { id, bytes: "pages".into() }).await.unwrap();
        }

        let sweep = |before| ScratchRequest::Sweep { before, needed: [sealed, 5].into() };
        assert_eq!(ask(1, sweep(new + 1)).await.unwrap_err().reason, Reason::Invalid);
        assert_eq!(decode_ids(&ask(1, sweep(sealed + 9)).await.unwrap()), Some([5].into()));
        let get = |id| ScratchRequest::Get { id, range: 1..4 };
        assert_eq!(ask(2, get(old)).await.unwrap_err().reason, Reason::NotFound);
        let beyond = ScratchRequest::Get { id: new, range: 1..9 };
        assert_eq!(ask(2, beyond).await.unwrap_err().reason, Reason::NotFound);
        for id in [sealed, new] {
            assert_eq!(ask(2, get(id)).await.unwrap(), "age");
            assert!(scratch.answer(other, Term(2), get(id)).await.is_err());
        }

        scratch.delete(own).await.unwrap();
        assert_eq!(bucket.list("", usize::MAX).await.unwrap(), Vec::<String>::new());
    }
}
