//! The pageserver's part of its node's budget of local disk: parts of layers that the object store
//! has. See `wire::cache`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use layers::{CopyStats, Storage};
use wire::cache::{AgedBytes, CacheStatus, disk_space, render_metrics};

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
        let CopyStats { by_age: mut all, limit_bytes, hits, misses, evicted_bytes, .. } =
            self.storage.copy_stats();
        all.sort_unstable();
        // Ages that differ by up to an eighth are reported together.
        let mut by_age: Vec<AgedBytes> = Vec::new();
        for (seconds, bytes) in all {
            let age_millis = 1000 * seconds;
            match by_age.last_mut() {
                Some(last) if age_millis <= last.age_millis / 8 * 9 => last.bytes += bytes,
                _ => by_age.push(AgedBytes { age_millis, bytes }),
            }
        }

        let bytes = by_age.iter().map(|part| part.bytes).sum();
        CacheStatus {
            bytes,
            limit_bytes,
            hits,
            misses,
            evicted_bytes,
            by_age,
            ..CacheStatus::default()
        }
    }

    /// Its figures for Prometheus.
    pub fn metrics(&self) -> String {
        const PREFIX: &str = "varve_pageserver";
        let CopyStats { fetched_bytes, repeats, peer_hits, peer_misses, .. } =
            self.storage.copy_stats();
        let own = [
            ("fetched_bytes_total", "Bytes of layers that were fetched", fetched_bytes),
            ("repeated_requests_total", "Slow requests that were sent again", repeats),
            ("peer_hits_total", "Requests that nodes have answered for the store", peer_hits),
            ("peer_misses_total", "Requests that they have not", peer_misses),
        ];
        self.status().metrics(PREFIX) + &render_metrics(PREFIX, &own)
    }
}
