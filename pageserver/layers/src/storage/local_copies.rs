//! Fills the cache ahead of reads: first with what every read of a timeline needs, and then with
//! whole layers as far as there is room, so that a database that fits outlasts an outage of the
//! object store.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::sleep;
use types::{Backoff, Priority, TimelineId};

use super::Storage;
use crate::context::Context;
use crate::layer::Layer;
use crate::layer_meta::LayerMeta;
use crate::parts::extents::{INDEX_SHARE_DIVISOR, Seconds, Worth};
use crate::parts::holders::Holders;
use crate::parts::object::{Object, UNIT};
use crate::parts::peers::{Announcement, Peers, SharedLayer, Sharing};
use crate::timeline::Timeline;

/// The interval between checks for layers to copy.
const INTERVAL: Duration = Duration::from_secs(1);
/// The delays after rounds that have failed.
const FAILURE_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// A timeline counts as in use for this long after [`Storage::want_copies`].
const WANTED_SECONDS: Seconds = 10;
/// One round in this many checks whether somebody has deleted files of the cache.
const ROUNDS_PER_CHECK: u64 = 10;
/// Layers whose indexes are fetched at the same time.
const LAYERS_AT_ONCE: usize = 64;
/// Whole layers are copied in pieces of this size, and this many pieces at the same time.
const PIECE_BYTES: u64 = 4 << 20;
const PIECES_AT_ONCE: usize = 12;

/// What the cache on the local disk takes, and how it has been used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyStats {
    /// Ages in seconds as they count for eviction, each with the bytes that have it.
    pub by_age: Vec<(u64, u64)>,
    /// The most that the cache may take.
    pub limit_bytes: u64,
    /// Reads of blocks that a local file has answered.
    pub hits: u64,
    /// Reads of blocks that went to an object store on another machine.
    pub misses: u64,
    /// The bytes that were removed to make room.
    pub evicted_bytes: u64,
    /// The bytes of layers that such an object store has sent.
    pub fetched_bytes: u64,
    /// Slow requests that were sent a second time.
    pub repeats: u64,
    /// Requests that other nodes have answered in place of the object store.
    pub peer_hits: u64,
    /// Requests for shared layers that they have not.
    pub peer_misses: u64,
}

impl Storage {
    /// Lets the cache take no more than `bytes`, nor more than the configuration allows. It takes
    /// effect within a second.
    pub fn limit_copies(&self, bytes: u64) {
        self.context.parts().limit.store(bytes.min(self.context.config.disk_bytes), Relaxed);
    }

    /// Says that a timeline is in use. For as long as this is repeated, its layers and those of its
    /// ancestors are copied to the local disk, as far as they fit.
    pub fn want_copies(&self, timeline: &Arc<Timeline>) {
        let until = self.context.parts().now() + WANTED_SECONDS;
        timeline.lineage().iter().for_each(|each| each.wants_copies_until.store(until, Relaxed));
    }

    /// What the cache takes, and how it has been used.
    pub fn copy_stats(&self) -> CopyStats {
        let cache = self.context.parts();
        let counters = &self.context.fetcher.counters;
        CopyStats {
            by_age: cache.extents().by_age(cache.now()).collect(),
            limit_bytes: cache.limit.load(Relaxed),
            hits: counters.hits.load(Relaxed),
            misses: counters.misses.load(Relaxed),
            evicted_bytes: cache.evicted_bytes.load(Relaxed),
            fetched_bytes: counters.fetched_bytes.load(Relaxed),
            repeats: counters.repeats.load(Relaxed),
            peer_hits: counters.peer_hits.load(Relaxed),
            peer_misses: counters.peer_misses.load(Relaxed),
        }
    }

    /// Asks `holders` for the layers in use from now on, if those exceed one host's `budget`. Below
    /// that they stay whole on this host and on its successor (hazard H-S37). Returns what the
    /// holders have to be told.
    pub fn share_layers(
        &self,
        peers: Arc<dyn Peers>,
        holders: Holders,
        budget: u64,
    ) -> Announcement {
        let mut wanted = if holders.0.len() > 1 { self.wanted_layers() } else { Vec::new() };
        if wanted.iter().map(|(_, layer)| layer.meta.size).sum::<u64>() <= budget {
            wanted.clear();
        }
        wanted.retain(|(_, layer)| !layer.object.avoids_peers.load(Relaxed));
        let shared = |(timeline_id, layer): &(TimelineId, Arc<Layer>)| {
            let LayerMeta { name, size, index_offset, .. } = *layer.meta;
            (layer.object.file, SharedLayer { timeline_id: *timeline_id, name, size, index_offset })
        };
        let layers = Vec::from_iter(wanted.iter().map(shared));
        let sharing =
            Sharing { peers, holders: holders.clone(), layers: layers.iter().copied().collect() };
        *self.context.fetcher.sharing.lock() = Some(Arc::new(sharing));
        Announcement { holders, layers: layers.into_iter().map(|(_, layer)| layer).collect() }
    }

    /// The uploaded layers of the timelines in use, the smallest first.
    fn wanted_layers(&self) -> Vec<(TimelineId, Arc<Layer>)> {
        let mut layers = Vec::new();
        for timeline in self.open_timelines() {
            if timeline.wants_copies_until.load(Relaxed) > self.context.parts().now() {
                let files = timeline.files();
                layers.extend(files.layers.values().map(|layer| (timeline.id(), layer.clone())));
            }
        }
        layers.retain(|(_, layer)| layer.local().is_none() && layer.damage().is_empty());
        layers.sort_by_key(|(_, layer)| layer.meta.size);
        layers
    }
}

/// How many of the first `layers` fit into `room`.
fn count_fitting(layers: &[Arc<Layer>], room: u64, bytes_of: impl Fn(&Layer) -> u64) -> usize {
    let mut left = Some(room);
    let fits = |layer: &&Arc<Layer>| {
        left = left.and_then(|left| left.checked_sub(bytes_of(layer)));
        left.is_some()
    };
    layers.iter().take_while(fits).count()
}

/// Fetches the indexes of the first `layers`, up to `bytes`. Returns whether all have arrived.
async fn fetch_indexes(context: &Context, layers: &[Arc<Layer>], bytes: u64) -> bool {
    let room = bytes.min(context.parts().limit.load(Relaxed) / INDEX_SHARE_DIVISOR);
    let count = count_fitting(layers, room, |layer| layer.meta.size - layer.meta.index_offset);
    let fetches = Vec::from_iter(layers[..count].iter().map(|layer| layer.fetch_indexes()));
    let outcomes: Vec<_> = stream::iter(fetches).buffer_unordered(LAYERS_AT_ONCE).collect().await;
    outcomes.iter().all(Result::is_ok)
}

/// Copies the smallest layers of a timeline that is being opened, and the indexes of the next ones.
/// A failure only leaves a layer to [`copy_ahead`].
pub async fn copy_small(timeline: &Timeline) {
    let context = &timeline.context;
    if context.bucket.is_local() {
        return;
    }
    let mut layers = Vec::from_iter(timeline.files().layers.values().cloned());
    layers.sort_by_key(|layer| layer.meta.size);

    let room = context.config.small_layers_bytes.min(context.parts().limit.load(Relaxed));
    let (small, large) = layers.split_at(count_fitting(&layers, room, |layer| layer.meta.size));
    let copying = join_all(small.iter().map(|layer| {
        context.fetcher.fill(&layer.object, layer.object.all(), Priority::Scan, Worth::ReadOnce)
    }));
    tokio::join!(copying, fetch_indexes(context, large, room));
}

/// Copies indexes and layers for as long as storage is open.
pub async fn copy_ahead(storage: Weak<Storage>, context: Arc<Context>) {
    let cache = context.parts();
    // Copying gives way to scans and warming, which would fetch the same bytes a second time.
    let activity = || context.fetcher.counters.bulk_misses.load(Relaxed);
    let mut delays = FAILURE_DELAYS;
    for round in 1.. {
        let before = activity();
        sleep(INTERVAL).await;
        let Some(layers) = storage.upgrade().map(|storage| storage.wanted_layers()) else { return };
        let layers = Vec::from_iter(layers.into_iter().map(|(_, layer)| layer));
        if round % ROUNDS_PER_CHECK == 0 && !layers.is_empty() {
            cache.forget_deleted(layers.iter().map(|layer| layer.object.clone()).collect()).await;
        }
        let mut has_succeeded = fetch_indexes(&context, &layers, u64::MAX).await;

        let may_go_on =
            || !cache.has_lately_evicted() && activity() == before && storage.strong_count() > 0;
        has_succeeded &= copy_layers(&context, layers, &may_go_on).await;
        if has_succeeded {
            delays.reset();
        } else {
            sleep(delays.next_delay()).await;
        }
    }
}

/// Copies the first `layers`, as far as they fit into the free room. Gives up and returns `false`
/// if the object store fails, or the cache does not take a piece.
async fn copy_layers(
    context: &Context,
    mut layers: Vec<Arc<Layer>>,
    may_go_on: &(dyn Fn() -> bool + Sync),
) -> bool {
    if !may_go_on() {
        return true;
    }
    let cache = context.parts();
    let missing = |layer: &Layer| {
        layer
            .meta
            .size
            .next_multiple_of(UNIT)
            .saturating_sub(cache.extents().bytes_of(layer.object.file))
    };
    layers.retain(|layer| {
        missing(layer) > 0 && layer.object.postponed_until.load(Relaxed) <= cache.now()
    });
    layers.truncate(count_fitting(&layers, cache.room(), missing));

    // Holding the layers meanwhile would keep those that a merge replaces from being deleted.
    let mut pieces = Vec::new();
    for layer in layers {
        let starts = layer.object.all().step_by(PIECE_BYTES as usize);
        pieces.extend(starts.map(|start| (layer.object.clone(), start)));
    }
    let copy = async |(object, start): (Arc<Object>, u64)| {
        let piece = start..object.all().end.min(start + PIECE_BYTES);
        if !may_go_on() || object.is_deleted.load(Relaxed) {
            return true;
        }
        context.fetcher.copy_ahead(&object, piece).await.is_ok()
    };
    let copies = Vec::from_iter(pieces.into_iter().map(|piece| copy(piece).boxed()));
    stream::iter(copies).buffer_unordered(PIECES_AT_ONCE).all(std::future::ready).await
}
