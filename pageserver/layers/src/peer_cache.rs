//! One node's stripes of the layers that are too large for a single host
//! (`docs/internals/rfcs/0014-reads.md`). Pageservers announce such layers, and the node copies its
//! stripes from the object store. It answers a request only from its disk.
//!
//! # Crash story
//! That of `parts::disk`: the pageserver checks every byte that it gets. The next process finds the
//! files, and serves them once their layers are announced again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bucket::Bucket;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::Instant;
use types::{NodeId, TenantId, TimelineId};

use crate::StorageError;
use crate::layer_meta::LayerName;
use crate::parts::disk::{PartCache, entries};
use crate::parts::fetcher::Fetcher;
use crate::parts::holders::{Holders, STRIPE_BYTES, in_stripes};
use crate::parts::object::{Object, aligned};
use crate::parts::peers::{Announcement, PartRequest, SharedLayer};

/// A timeline counts as in use for this long after its last announcement.
const ANNOUNCED_TIME: Duration = Duration::from_secs(60);
/// The stripes count as last used when the request this many before the newest came. So a few
/// requests displace nothing that is in use.
const REQUESTS_MAX: usize = 256;
/// Stripes that are copied in one update, and at the same time.
const STRIPES_PER_UPDATE: usize = 512;
const STRIPES_AT_ONCE: usize = 16;
/// No layer is larger. It bounds the memory that an announcement can take.
const LAYER_BYTES_MAX: u64 = 64 << 30;

/// What the stripes take, and how they have been used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerCacheStats {
    /// The space that they take.
    pub bytes: u64,
    /// All own stripes of the timelines in use, also those that are not copied yet.
    pub wanted_bytes: u64,
    /// How long ago those count as last used; `None` if they have had few requests.
    pub age: Option<Duration>,
    /// Requests that were answered.
    pub hits: u64,
    /// Requests for bytes that it lacked.
    pub misses: u64,
    /// The bytes that were removed to make room.
    pub evicted_bytes: u64,
}

/// A layer, and the stripes of it that belong to this node.
struct Held {
    object: Arc<Object>,
    stripes: Vec<Range<u64>>,
    /// The space that they take once they are copied.
    bytes: u64,
}

/// A timeline as it was last announced.
struct Announced {
    at: Instant,
    holders: Holders,
    layers: BTreeMap<LayerName, Arc<Held>>,
}

#[derive(Default)]
struct State {
    /// Announcements that the next update takes over.
    pending: BTreeMap<TimelineId, Announcement>,
    timelines: BTreeMap<TimelineId, Announced>,
    /// When the last requests came, the newest first.
    requests: VecDeque<Instant>,
}

/// The stripes of one node.
pub struct PeerCache {
    tenant_id: TenantId,
    node_id: NodeId,
    dir: PathBuf,
    fetcher: Arc<Fetcher>,
    state: Mutex<State>,
}

impl PeerCache {
    /// Finds what an earlier process has left in `dir`.
    pub async fn open(
        bucket: Arc<dyn Bucket>,
        tenant_id: TenantId,
        node_id: NodeId,
        dir: PathBuf,
    ) -> PeerCache {
        let fetcher = Fetcher::new(bucket, PartCache::open(dir.clone(), u64::MAX).await);
        PeerCache { tenant_id, node_id, dir, fetcher, state: Mutex::default() }
    }

    /// Takes an announcement, which counts from the next update on.
    pub fn announce(&self, Announcement { holders, layers }: Announcement) {
        let mut all = BTreeMap::new();
        let is_possible =
            |one: &SharedLayer| (one.index_offset..LAYER_BYTES_MAX).contains(&one.size);
        for layer in layers.into_iter().filter(is_possible) {
            let empty = || Announcement { holders: holders.clone(), layers: Vec::new() };
            all.entry(layer.timeline_id).or_insert_with(empty).layers.push(layer);
        }
        self.state.lock().pending.extend(all);
    }

    /// The bytes, if they are on the disk.
    pub async fn read(
        &self,
        PartRequest { timeline_id, name, range }: PartRequest,
    ) -> Option<Bytes> {
        let held = {
            let mut state = self.state.lock();
            state.requests.truncate(REQUESTS_MAX - 1);
            state.requests.push_front(Instant::now());
            state.timelines.get(&timeline_id).and_then(|own| own.layers.get(&name).cloned())
        };
        let is_possible = (1..=STRIPE_BYTES).contains(&range.end.saturating_sub(range.start));
        let bytes = match held {
            Some(held) if is_possible && range.end <= held.object.all().end => {
                self.fetcher.cache.read(&held.object, &range, |bytes| Ok(bytes.clone())).await
            }
            _ => None,
        };
        let counters = &self.fetcher.counters;
        if bytes.is_some() { &counters.hits } else { &counters.misses }.fetch_add(1, Relaxed);
        bytes
    }

    /// Its figures.
    pub fn stats(&self) -> PeerCacheStats {
        let Fetcher { cache, counters, .. } = &*self.fetcher;
        let age = self.state.lock().requests.get(REQUESTS_MAX - 1).map(Instant::elapsed);
        PeerCacheStats {
            bytes: cache.extents().bytes(),
            wanted_bytes: self.in_use().iter().map(|held| held.bytes).sum(),
            age,
            hits: counters.hits.load(Relaxed),
            misses: counters.misses.load(Relaxed),
            evicted_bytes: cache.evicted_bytes.load(Relaxed),
        }
    }

    /// Follows the announcements, keeps within `limit` bytes, and copies some of what is missing.
    /// It drops the stripes of a timeline that no longer `exists`. Returns whether it has copied as
    /// much as one update may.
    pub async fn update(
        &self,
        limit: u64,
        exists: &(dyn Fn(TimelineId) -> bool + Sync),
    ) -> Result<bool, StorageError> {
        let cache = &self.fetcher.cache;
        cache.limit.store(limit, Relaxed);
        let pending = std::mem::take(&mut self.state.lock().pending);
        for (id, announcement) in pending {
            self.take_over(id, announcement).await;
        }
        self.state.lock().timelines.retain(|id, _| exists(*id));

        let missing = self.missing();
        let needed: u64 = missing.iter().map(|(_, stripe)| stripe.end - stripe.start).sum();
        for id in self.folders().await {
            let is_in_use = self.state.lock().timelines.get(&id).is_some_and(Announced::is_in_use);
            let lacks_room = cache.extents().bytes() + needed > limit;
            if !exists(id) || (lacks_room && !is_in_use) {
                cache.sweep(self.folder(id), Vec::new()).await;
                let _ = tokio::fs::remove_dir(self.folder(id)).await;
            }
        }
        cache.evict().await;

        if cache.has_lately_evicted() && needed > cache.room() {
            return Ok(false);
        }
        let mut room = Some(cache.room());
        let fitting = missing.into_iter().take(STRIPES_PER_UPDATE).take_while(|(_, stripe)| {
            room = room.and_then(|left| left.checked_sub(stripe.end - stripe.start));
            room.is_some()
        });
        let copy = async |(object, stripe)| self.fetcher.copy_ahead(&object, stripe).await;
        let copies = Vec::from_iter(fitting.map(|piece| copy(piece).boxed()));
        let is_full_batch = copies.len() == STRIPES_PER_UPDATE;
        stream::iter(copies).buffer_unordered(STRIPES_AT_ONCE).try_collect::<()>().await?;
        Ok(is_full_batch)
    }

    fn folder(&self, id: TimelineId) -> PathBuf {
        self.dir.join(id.to_string())
    }

    /// The timelines that have a folder.
    async fn folders(&self) -> Vec<TimelineId> {
        let dir = self.dir.clone();
        let id_of = |path: PathBuf| path.file_name()?.to_str()?.parse().ok();
        let listing =
            tokio::task::spawn_blocking(move || entries(&dir).filter_map(id_of).collect());
        listing.await.unwrap_or_default()
    }

    /// The layers of the timelines in use.
    fn in_use(&self) -> Vec<Arc<Held>> {
        let state = self.state.lock();
        let timelines = state.timelines.values().filter(|timeline| timeline.is_in_use());
        timelines.flat_map(|timeline| timeline.layers.values().cloned()).collect()
    }

    /// Their stripes that are to be copied, in whole units of the cache.
    fn missing(&self) -> Vec<(Arc<Object>, Range<u64>)> {
        let cache = &self.fetcher.cache;
        let mut missing = Vec::new();
        for held in self.in_use() {
            let Held { object, stripes, bytes } = &*held;
            let is_whole = cache.extents().bytes_of(object.file) >= *bytes;
            if !is_whole && object.postponed_until.load(Relaxed) <= cache.now() {
                let gaps = stripes.iter().flat_map(|own| cache.missing(object, &aligned(own)));
                missing.extend(gaps.map(|gap| (object.clone(), gap)));
            }
        }
        missing
    }

    /// Drops what the timeline no longer has, and the stripes that now belong to other nodes.
    async fn take_over(&self, id: TimelineId, Announcement { holders, layers }: Announcement) {
        let cache = &self.fetcher.cache;
        let known =
            self.state.lock().timelines.get(&id).and_then(|timeline| {
                (timeline.holders == holders).then(|| timeline.layers.clone())
            });
        let prefix = format!("{}/timelines/{id}/layers/", self.tenant_id);
        let mut all = BTreeMap::new();
        for SharedLayer { name, size, index_offset, .. } in layers {
            if let Some(held) = known.as_ref().and_then(|known| known.get(&name)) {
                all.insert(name, held.clone());
                continue;
            }
            let object =
                Arc::new(Object::named(&prefix, &self.folder(id), name, index_offset..size));
            let is_own = |stripe: &Range<u64>| holders.at(name, stripe.start) == Some(self.node_id);
            let (stripes, others): (Vec<_>, _) = in_stripes(object.all()).partition(is_own);
            let bytes = stripes.iter().map(aligned).map(|stripe| stripe.end - stripe.start).sum();
            cache.discard(&object, others).await;
            all.insert(name, Arc::new(Held { object, stripes, bytes }));
        }

        if known.is_none_or(|known| known.keys().any(|name| !all.contains_key(name))) {
            let objects = all.values().map(|held| held.object.clone());
            cache.sweep(self.folder(id), objects.collect()).await;
        }
        self.state
            .lock()
            .timelines
            .insert(id, Announced { at: Instant::now(), holders, layers: all });
    }
}

impl Announced {
    fn is_in_use(&self) -> bool {
        self.at.elapsed() < ANNOUNCED_TIME
    }
}
