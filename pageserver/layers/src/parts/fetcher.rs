//! Fetches parts of layers from the nodes that hold them or else from the object store, and puts
//! them into the cache.
//!
//! A query's range is requested at once. All others wait a moment for their neighbours, so that a
//! scan makes few large requests. Each [`Priority`] has its own limit on requests, so none waits
//! behind another (hazard H-S33).

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bucket::{Bucket, BucketError};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use types::{HasCause as _, Message, Priority};

use super::disk::PartCache;
use super::extents::{FileId, Seconds, Worth};
use super::object::{Object, aligned};
use super::peers::Sharing;
use super::requests::{self, Delays, REQUEST_BYTES_MAX};
use crate::StorageError;

/// Permits of each priority. A request takes one, and one more for each whole MiB.
const PERMITS: u32 = 128;
/// Ranges wait for their neighbours for an eighth of the store's delay, but no longer than this.
const GATHERING_MAX: Duration = Duration::from_millis(10);
/// A request of this age may hang. No further reader waits for it, and it ends with its last one.
const STALE: Duration = Duration::from_secs(2);
/// A layer that the object store has lost is copied ahead again after this long.
const LOST_SECONDS: Seconds = 3600;

type Answer = Option<Result<Bytes, StorageError>>;

/// Why a range is fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need {
    /// Who waits for it.
    pub priority: Priority,
    /// What it is worth to the cache; `None` if it is not to be cached.
    pub worth: Option<Worth>,
}

/// A range that has been asked for, and is not in the cache yet.
struct Wanted {
    range: Range<u64>,
    priority: Priority,
    since: Instant,
    answer: watch::Sender<Answer>,
}

/// A range that is on its way. Its bytes stay in memory for as long as this is held.
#[derive(Clone)]
pub struct Fetch {
    /// The layer.
    pub file: FileId,
    /// The bytes of the layer that it brings.
    pub range: Range<u64>,
    answer: watch::Receiver<Answer>,
}

impl Fetch {
    /// Whether it brings all of `range`.
    pub fn covers(&self, object: &Object, range: &Range<u64>) -> bool {
        self.file == object.file && self.range.start <= range.start && range.end <= self.range.end
    }

    /// Whether [`Fetch::bytes`] returns at once.
    pub fn has_ended(&self) -> bool {
        self.answer.borrow().is_some()
    }

    /// Waits for a `range` that it covers.
    pub async fn bytes(&mut self, range: &Range<u64>) -> Result<Bytes, StorageError> {
        let answer = self.answer.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let given_up = || StorageError::Unavailable("a read of a layer was given up".into());
        let at = |offset: u64| (offset - self.range.start) as usize;
        Ok(answer.ok_or_else(given_up)??.slice(at(range.start)..at(range.end)))
    }
}

/// What has been read since the process began.
#[derive(Default)]
pub struct Counters {
    /// Reads that a local file has answered.
    pub hits: AtomicU64,
    /// Reads that needed the object store.
    pub misses: AtomicU64,
    /// Those of them that no query waited for.
    pub bulk_misses: AtomicU64,
    /// Bytes that the object store has sent.
    pub fetched_bytes: AtomicU64,
    /// Slow requests that were sent a second time.
    pub repeats: AtomicU64,
    /// Requests that other nodes have answered in place of the object store.
    pub peer_hits: AtomicU64,
    /// Requests for shared layers that they have not.
    pub peer_misses: AtomicU64,
}

/// The way to the layers in one object store.
pub struct Fetcher {
    bucket: Arc<dyn Bucket>,
    /// What has been fetched.
    pub cache: Arc<PartCache>,
    /// For metrics.
    pub counters: Counters,
    /// The layers that nodes hold stripes of.
    pub sharing: Mutex<Option<Arc<Sharing>>>,
    wanted: Mutex<BTreeMap<FileId, Vec<Arc<Wanted>>>>,
    /// Those of `wanted` that wait for their neighbours.
    gathering: Mutex<Gathering>,
    permits: [Semaphore; 3],
    delays: Mutex<Delays>,
    silence: Mutex<Option<Silence>>,
}

/// The time since the first request after the store's last answer.
struct Silence {
    since: Instant,
    /// The last failure meanwhile.
    failure: Option<(Instant, Message)>,
}

type Gathering = BTreeMap<(FileId, Need), Vec<Arc<Wanted>>>;

impl Fetcher {
    /// Fetches from `bucket` into `cache`.
    pub fn new(bucket: Arc<dyn Bucket>, cache: Arc<PartCache>) -> Arc<Fetcher> {
        Arc::new(Fetcher {
            bucket,
            cache,
            counters: Counters::default(),
            sharing: Mutex::default(),
            wanted: Mutex::default(),
            gathering: Mutex::default(),
            permits: [(); 3].map(|()| Semaphore::new(PERMITS as usize)),
            delays: Mutex::default(),
            silence: Mutex::default(),
        })
    }

    /// Begins to fetch `request`, unless its part `range` is on its way with at least this
    /// priority.
    pub fn fetch(
        self: &Arc<Self>,
        object: &Arc<Object>,
        range: &Range<u64>,
        request: &Range<u64>,
        need: Need,
    ) -> Fetch {
        let fetch_of = |wanted: &Wanted| Fetch {
            file: object.file,
            range: wanted.range.clone(),
            answer: wanted.answer.subscribe(),
        };
        let [range, request] = [range, request]
            .map(|bytes| aligned(bytes).start..aligned(bytes).end.min(object.all().end));
        let brings_it = |other: &&Arc<Wanted>| {
            let is_timely = || other.priority <= need.priority && other.since.elapsed() < STALE;
            other.range.start <= range.start
                && range.end <= other.range.end
                && other.answer.borrow().as_ref().map_or_else(is_timely, Result::is_ok)
        };

        let mut all = self.wanted.lock();
        let of_layer = all.entry(object.file).or_default();
        if let Some(other) = of_layer.iter().find(brings_it) {
            return fetch_of(other);
        }
        let answer = watch::Sender::new(None);
        let wanted = Arc::new(Wanted {
            range: request,
            priority: need.priority,
            since: Instant::now(),
            answer,
        });
        let fetch = fetch_of(&wanted);
        of_layer.push(wanted.clone());
        drop(all);

        if need.priority == Priority::Query {
            tokio::spawn(self.clone().send(
                object.clone(),
                fetch.range.clone(),
                vec![wanted],
                need,
            ));
            return fetch;
        }
        let mut gathering = self.gathering.lock();
        let neighbours = gathering.entry((object.file, need)).or_default();
        neighbours.push(wanted);
        if neighbours.len() == 1 {
            tokio::spawn(self.clone().send_gathered(object.clone(), need));
        }
        fetch
    }

    /// Brings all of `range` into the cache, as far as that admits it.
    pub async fn fill(
        self: &Arc<Self>,
        object: &Arc<Object>,
        range: Range<u64>,
        priority: Priority,
        worth: Worth,
    ) -> Result<(), StorageError> {
        let pieces = self.cache.missing(object, &aligned(&range)).into_iter().flat_map(|gap| {
            let starts = gap.clone().step_by(REQUEST_BYTES_MAX as usize);
            starts.map(move |start| start..gap.end.min(start + REQUEST_BYTES_MAX))
        });
        let need = Need { priority, worth: Some(worth) };
        for mut fetch in
            Vec::from_iter(pieces.map(|piece| self.fetch(object, &piece, &piece, need)))
        {
            fetch.bytes(&fetch.range.clone()).await?;
            // The sender is dropped when the bytes are on the disk.
            while fetch.answer.changed().await.is_ok() {}
        }
        self.cache.touch(object, &range, worth);
        Ok(())
    }

    /// The same for bytes that no reader has asked for. Fails if the cache does not take them.
    pub async fn copy_ahead(
        self: &Arc<Self>,
        object: &Arc<Object>,
        range: Range<u64>,
    ) -> Result<(), StorageError> {
        match self.fill(object, range.clone(), Priority::Background, Worth::Spare).await {
            // A merge has replaced it since, or it is lost, which the scrub reports. It must not
            // hold up the others.
            Err(StorageError::Corrupt(_)) => {
                object.postponed_until.store(self.cache.now() + LOST_SECONDS, Relaxed);
                Ok(())
            }
            Ok(()) if self.cache.missing_bytes(object, &range) > 0 => {
                let message = format!("{} takes no more bytes", object.path.display());
                Err(StorageError::Unavailable(message.into()))
            }
            outcome => outcome,
        }
    }

    /// Why reads get nothing from the object store, if they are trying.
    pub fn trouble(&self) -> Option<Message> {
        let is_asking = !self.wanted.lock().is_empty();
        match self.silence.lock().as_ref()? {
            Silence { failure: Some((at, error)), .. } if at.elapsed() < STALE => {
                Some(error.clone())
            }
            Silence { since, .. } if is_asking && since.elapsed() > STALE => {
                Some(bucket::outage::no_answer(&self.bucket.address(), STALE))
            }
            _ => None,
        }
    }

    fn note_outcome(&self, error: Option<&BucketError>) {
        let mut silence = self.silence.lock();
        match (error, &mut *silence) {
            (None | Some(BucketError::NotFound(_)), _) => *silence = None,
            (Some(error), Some(silence)) => {
                silence.failure = Some((Instant::now(), error.to_message()))
            }
            (Some(_), None) => {}
        }
    }

    async fn send_gathered(self: Arc<Self>, object: Arc<Object>, need: Need) {
        let delay = GATHERING_MAX.min(self.delays.lock().usual() / 8);
        sleep(delay).await;
        let gathered = self.gathering.lock().remove(&(object.file, need)).unwrap_or_default();
        for (range, members) in requests::join(gathered, |wanted| wanted.range.clone()) {
            tokio::spawn(self.clone().send(object.clone(), range, members, need));
        }
    }

    /// Makes one request for `members`, which lie in `range`.
    async fn send(
        self: Arc<Self>,
        object: Arc<Object>,
        range: Range<u64>,
        members: Vec<Arc<Wanted>>,
        need: Need,
    ) {
        let fetching = async {
            let weight = PERMITS.min(1 + ((range.end - range.start) >> 20) as u32);
            let permit = self.permits[need.priority as usize].acquire_many(weight).await;
            (permit, self.get(&object, &range, need.priority).await.map_err(StorageError::from))
        };
        let abandoned = async {
            sleep(STALE).await;
            join_all(members.iter().map(|member| member.answer.closed())).await;
        };

        tokio::select! {
            // The permit is held until the bytes are written, which bounds their memory.
            (_permit, outcome) = fetching => {
                let at = |offset: u64| (offset - range.start) as usize;
                for Wanted { range, answer, .. } in members.iter().map(Arc::as_ref) {
                    let own = |bytes: Bytes| bytes.slice(at(range.start)..at(range.end));
                    answer.send_replace(Some(outcome.clone().map(own)));
                }
                if let (Ok(bytes), Some(worth)) = (outcome, need.worth) {
                    self.cache.store(object.clone(), range.start, bytes, worth).await;
                }
            }
            () = abandoned => {}
        }

        let mut all = self.wanted.lock();
        let of_layer = all.entry(object.file).or_default();
        of_layer.retain(|wanted| !members.iter().any(|member| Arc::ptr_eq(member, wanted)));
        if of_layer.is_empty() {
            all.remove(&object.file);
        }
    }

    /// Asks the holders of a shared layer first. If they are as slow as the store, that is asked
    /// too.
    async fn get(
        &self,
        object: &Object,
        range: &Range<u64>,
        priority: Priority,
    ) -> Result<Bytes, BucketError> {
        let from_store = self.get_from_store(&object.key, range, priority);
        let is_shared = |sharing: &Arc<Sharing>| {
            sharing.layers.contains_key(&object.file) && !object.avoids_peers.load(Relaxed)
        };
        let Some(sharing) = self.sharing.lock().clone().filter(is_shared) else {
            return from_store.await;
        };

        let mut from_peers = pin!(async {
            let bytes = sharing.read(object.file, range.clone()).await;
            object.is_sent_by_peers.fetch_or(bytes.is_some(), Relaxed);
            let Counters { peer_hits, peer_misses, .. } = &self.counters;
            if bytes.is_some() { peer_hits } else { peer_misses }.fetch_add(1, Relaxed);
            bytes
        });
        let limit = self.delays.lock().usual() * if priority == Priority::Query { 1 } else { 10 };
        match timeout(limit, &mut from_peers).await {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) => from_store.await,
            Err(_) => tokio::select! {
                Some(bytes) = from_peers => {
                    // A request that is given up early does not show that the store is silent.
                    self.silence.lock().take_if(|silence| silence.since.elapsed() < STALE);
                    Ok(bytes)
                }
                outcome = from_store => outcome,
            },
        }
    }

    async fn get_from_store(
        &self,
        key: &str,
        range: &Range<u64>,
        priority: Priority,
    ) -> Result<Bytes, BucketError> {
        self.silence.lock().get_or_insert(Silence { since: Instant::now(), failure: None });
        let outcome = match priority {
            Priority::Query => self.get_or_repeat(key, range).await,
            _ => self.bucket.get_range(key, range.clone()).await,
        };
        self.note_outcome(outcome.as_ref().err());
        let count =
            |bytes: &Bytes| self.counters.fetched_bytes.fetch_add(bytes.len() as u64, Relaxed);
        outcome.inspect(|bytes| _ = count(bytes))
    }

    /// Sends a slow request a second time, and takes the first good answer.
    async fn get_or_repeat(&self, key: &str, range: &Range<u64>) -> Result<Bytes, BucketError> {
        let began = Instant::now();
        let slow = self.delays.lock().slow();
        let mut first = pin!(self.bucket.get_range(key, range.clone()));
        let bytes = match timeout(slow, &mut first).await {
            Ok(outcome) => outcome?,
            Err(_) if self.bucket.is_throttling() || !self.delays.lock().take_repeat() => {
                first.await?
            }
            Err(_) => {
                self.counters.repeats.fetch_add(1, Relaxed);
                tokio::select! {
                    outcome = first => outcome?,
                    Ok(bytes) = self.bucket.get_range(key, range.clone()) => bytes,
                }
            }
        };
        self.delays.lock().add(began.elapsed());
        Ok(bytes)
    }
}
