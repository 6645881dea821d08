//! How much of the local disk a compute's pages take, and how much they may. The mount keeps
//! count, the node sets the share, and `files::fuse::evictor` makes the two agree.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use pagefs::{Millis, Survey};
use parking_lot::Mutex;
use tokio::sync::Notify;
use types::DiskSpace;
use wire::cache::{AgedBytes, CacheStatus};

/// The figures of one compute's cache.
#[derive(Debug)]
pub struct Cache {
    began: Instant,
    /// What the node has given it.
    share: AtomicU64,
    /// No share is larger than this.
    share_max: u64,
    /// What it may take now: see [`Cache::update_limit`].
    limit: AtomicU64,
    bytes: AtomicU64,
    /// Grows whenever the use of the cache changes.
    changes: AtomicU64,
    /// As of the last survey.
    unevictable: AtomicU64,
    by_last_use: Mutex<Vec<(Millis, u64)>>,
    hits: AtomicU64,
    misses: AtomicU64,
    evicted: AtomicU64,
    /// Wakes the evictor.
    pub needs_room: Notify,
}

impl Cache {
    /// An empty cache with this share, and no bound on later ones.
    #[cfg(test)]
    pub fn new(share: u64) -> Cache {
        Cache::bounded(share, u64::MAX)
    }

    /// An empty cache with this share. No share counts for more than `share_max`.
    pub fn bounded(share: u64, share_max: u64) -> Cache {
        let share = share.min(share_max);
        Cache {
            share_max,
            began: Instant::now(),
            share: AtomicU64::new(share),
            limit: AtomicU64::new(share),
            bytes: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            unevictable: AtomicU64::new(0),
            by_last_use: Mutex::default(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
            needs_room: Notify::new(),
        }
    }

    /// The time by which the use of pages is tracked.
    pub fn now(&self) -> Millis {
        self.began.elapsed().as_millis() as Millis
    }

    /// What the node has given it.
    pub fn share(&self) -> u64 {
        self.share.load(Relaxed)
    }

    /// Takes a new share.
    pub fn set_share(&self, bytes: u64) {
        let bytes = bytes.min(self.share_max);
        if self.share.swap(bytes, Relaxed) != bytes {
            self.needs_room.notify_one();
        }
    }

    /// The space that it takes.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// The space that it may take.
    pub fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// Sets the limit to the share, as far as `disk` has room. Pages that cannot be evicted may
    /// take more than the share, and then the others still get a quarter of it.
    pub fn update_limit(&self, disk: DiskSpace) {
        let share = self.share();
        let wanted = share.max(self.unevictable.load(Relaxed).saturating_add(share / 4));
        self.limit.store(wanted.min(disk.room_for_caches(self.bytes())), Relaxed);
    }

    /// By how much it is above its limit, not counting a margin in which the evictor catches up.
    pub fn excess(&self) -> u64 {
        self.bytes().saturating_sub(self.limit().saturating_add(self.limit() / 8))
    }

    /// One of its files took `before` bytes, and takes `after` now.
    pub fn resize(&self, before: u64, after: u64) {
        self.changes.fetch_add(1, Relaxed);
        self.bytes.fetch_add(after.wrapping_sub(before), Relaxed);
        if after > before && self.bytes() > self.limit() {
            self.needs_room.notify_one();
        }
    }

    /// Counts a read of the kernel.
    pub fn count_read(&self, is_hit: bool) {
        self.changes.fetch_add(1, Relaxed);
        if is_hit { &self.hits } else { &self.misses }.fetch_add(1, Relaxed);
    }

    /// How many reads of the kernel had to wait for the pageserver.
    pub fn misses(&self) -> u64 {
        self.misses.load(Relaxed)
    }

    /// The space that all evictions so far have freed.
    pub fn evicted_bytes(&self) -> u64 {
        self.evicted.load(Relaxed)
    }

    /// Counts space that an eviction has freed.
    pub fn count_evicted(&self, bytes: u64) {
        self.evicted.fetch_add(bytes, Relaxed);
    }

    /// A number that stays the same for as long as nothing is read, written or evicted.
    pub fn changes(&self) -> u64 {
        self.changes.load(Relaxed)
    }

    /// Notes what a survey of all files has found.
    pub fn note_survey<F>(&self, survey: &Survey<F>) {
        self.unevictable.store(survey.unevictable_bytes, Relaxed);
        *self.by_last_use.lock() = survey.by_last_use();
    }

    /// Its figures, for people and monitoring.
    pub fn status(&self) -> CacheStatus {
        CacheStatus {
            bytes: self.bytes(),
            // JSON's readers take no larger numbers.
            limit_bytes: self.limit().min(1 << 53),
            unevictable_bytes: self.unevictable.load(Relaxed).min(self.bytes()),
            hits: self.hits.load(Relaxed),
            misses: self.misses.load(Relaxed),
            evicted_bytes: self.evicted.load(Relaxed),
            by_age: Vec::new(),
        }
    }

    /// Its figures, with all that the node needs to share out the budget.
    pub fn status_with_ages(&self) -> CacheStatus {
        let now = self.now();
        let aged = |(used_at, bytes): &(Millis, u64)| AgedBytes {
            age_millis: now.saturating_sub(*used_at),
            bytes: *bytes,
        };
        CacheStatus { by_age: self.by_last_use.lock().iter().map(aged).collect(), ..self.status() }
    }
}
