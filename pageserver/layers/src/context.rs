//! What all timelines of one storage share: settings, the object store, caches.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bucket::Bucket;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use types::TimelineId;

use crate::cache::Cache;
use crate::format::{Block, Index};
use crate::layer_meta::{LayerMeta, LayerName};
use crate::parts::disk::PartCache;
use crate::parts::fetcher::Fetcher;
use crate::parts::object::Object;
use crate::share::Shares;
use crate::{Materialize, StorageConfig};

/// Shared by all timelines of one storage.
pub struct Context {
    /// Settings.
    pub config: StorageConfig,
    /// The object store, which holds the long-term truth.
    pub bucket: Arc<dyn Bucket>,
    /// What the user knows about values.
    pub materialize: Arc<dyn Materialize>,
    /// Indexes of layers.
    pub indexes: Cache<Index>,
    /// Blocks of layers.
    pub blocks: Cache<Block>,
    /// What each project has of memory, disk and processors.
    pub shares: Shares,
    /// The permit for merges of layers that wait for the object store. It is separate because the
    /// holders of the other permits may be waiting for the object store, too.
    pub unsent_merges: Semaphore,
    /// How often a timeline has left its ancestor or lowered its pin. A read that failed meanwhile
    /// may have reached the ancestor too late.
    pub ancestors_left: AtomicU64,
    /// Reads layers, unless the object store is local.
    pub fetcher: Arc<Fetcher>,
    /// Nonces of the manifests with which this process attached timelines, or tried to.
    attempts: Mutex<BTreeSet<u64>>,
}

impl Context {
    /// With empty caches in memory. A quarter of that is for indexes: a fortieth of the data that
    /// they describe is then found with one read.
    pub async fn new(
        config: StorageConfig,
        bucket: Arc<dyn Bucket>,
        materialize: Arc<dyn Materialize>,
    ) -> Context {
        let quarter = config.cache_bytes / 4;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let parts = PartCache::open(config.dir.clone(), config.disk_bytes).await;
        Context {
            indexes: Cache::new(quarter),
            blocks: Cache::new(quarter * 3),
            shares: Shares::new(cores, config.layer_bytes),
            unsent_merges: Semaphore::new(1),
            ancestors_left: AtomicU64::new(0),
            fetcher: Fetcher::new(bucket.clone(), parts),
            attempts: Mutex::default(),
            config,
            bucket,
            materialize,
        }
    }

    /// The parts of layers on the local disk.
    pub fn parts(&self) -> &Arc<PartCache> {
        &self.fetcher.cache
    }

    /// Where the bytes of an uploaded layer are.
    pub fn object(&self, timeline: TimelineId, meta: &LayerMeta) -> Object {
        Object::new(&self.layers_prefix(timeline), &self.dir(timeline), meta)
    }

    /// Remembers an attaching manifest before it is put: it may land long after its attempt was
    /// given up.
    pub fn note_attempt(&self, nonce: u64) {
        self.attempts.lock().insert(nonce);
    }

    /// Whether this process put the attaching manifest with this nonce.
    pub fn is_attempt(&self, nonce: u64) -> bool {
        self.attempts.lock().contains(&nonce)
    }

    /// Where a timeline's objects lie, with a slash at the end.
    pub fn prefix(&self, timeline: TimelineId) -> String {
        format!("{}/timelines/{timeline}/", self.config.tenant_id)
    }

    /// Where a timeline's layers lie in the object store, with a slash at the end.
    pub fn layers_prefix(&self, timeline: TimelineId) -> String {
        format!("{}layers/", self.prefix(timeline))
    }

    /// The local directory for a timeline's layers.
    pub fn dir(&self, timeline: TimelineId) -> PathBuf {
        self.config.dir.join(timeline.to_string())
    }

    /// The local file of a layer that is not uploaded yet.
    pub fn layer_path(&self, timeline: TimelineId, layer: LayerName) -> PathBuf {
        self.dir(timeline).join(layer.to_string())
    }
}
