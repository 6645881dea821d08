//! The pageserver's part of its node's budget of local disk: copies of layers that the object store
//! has. See `wire::cache`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use layers::{CopyStats, CopyUse, Storage};
use wire::cache::{AgedBytes, CacheStatus, disk_space};

/// The most parts that the node is told of.
const PARTS_MAX: usize = 64;

/// Tells storage how much its copies may take.
pub struct Cache {
    storage: Arc<Storage>,
    /// A directory on the disk that the copies are on.
    dir: PathBuf,
    share: AtomicU64,
}

impl Cache {
    /// Until it gets a share, only the configuration and the disk limit it.
    pub fn new(storage: Arc<Storage>, dir: PathBuf) -> Cache {
        Cache { storage, dir, share: AtomicU64::new(u64::MAX) }
    }

    /// Takes a new share. It counts from the next [`Cache::update_limit`] on.
    pub fn set_share(&self, bytes: u64) {
        self.share.store(bytes, Relaxed);
    }

    /// Sets the limit to the share, as far as the disk has room. Blocks on the disk.
    pub fn update_limit(&self) {
        let room = disk_space(&self.dir)
            .map_or(u64::MAX, |disk| disk.room_for_caches(self.status().bytes));
        self.storage.limit_copies(room.min(self.share.load(Relaxed)));
    }

    /// Its figures.
    pub fn status(&self) -> CacheStatus {
        let CopyStats { mut copies, limit_bytes, hits, misses, evicted_bytes } =
            self.storage.copy_stats();
        copies.sort_unstable_by_key(|copy| copy.age_millis);
        let part = |copies: &[CopyUse]| AgedBytes {
            age_millis: copies[0].age_millis,
            bytes: copies.iter().map(|copy| copy.bytes).sum(),
        };
        let by_age: Vec<AgedBytes> =
            copies.chunks(copies.len() / PARTS_MAX + 1).map(part).collect();

        let bytes = by_age.iter().map(|part| part.bytes).sum();
        CacheStatus {
            bytes,
            limit_bytes,
            unevictable_bytes: 0,
            hits,
            misses,
            evicted_bytes,
            by_age,
        }
    }
}
