//! How much of the local disk a compute's pages take, and how much they may. The mount keeps
//! count, the node sets the share, and `files::fuse::evictor` makes the two agree.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use pagefs::{Millis, Survey};
use parking_lot::Mutex;
use tokio::sync::Notify;
use types::DiskSpace;
use wire::cache::{AgedBytes, CacheStatus, Waits, Warming};

/// A page that was sealed or is fetched ahead counts as last used this many milliseconds ago, until
/// it is read. So a start displaces nothing that other endpoints are using.
pub const AGE_OF_UNUSED: u64 = 300_000;
/// What the node says about the object store counts for this long, since the node may die.
const NEWS_LIFETIME: Duration = Duration::from_secs(30);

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
    /// The WAL that a replica has yet to replay, which counts in its share.
    wal_bytes: AtomicU64,
    /// Grows whenever the use of the cache changes.
    changes: AtomicU64,
    /// As of the last survey.
    unevictable: AtomicU64,
    by_last_use: Mutex<Vec<(Millis, u64)>>,
    hits: AtomicU64,
    misses: AtomicU64,
    writes: AtomicU64,
    evicted: AtomicU64,
    marked: AtomicU64,
    spilled: AtomicU64,
    /// When the node has last said that the object store is away, unless it is back.
    store_away_at: Mutex<Option<Instant>>,
    /// Wakes the evictor.
    pub needs_room: Notify,
    /// The share with which it began: the node's whole budget.
    pub first_share: u64,
    /// How many shares it has got while it was not empty.
    rounds: AtomicU64,
    /// The time that misses have taken without the object store, and the object store's.
    waits: Mutex<(Duration, Duration)>,
    /// The newest run of warming.
    pub warming: Mutex<Option<Warming>>,
    /// Notified when a user asks for the whole branch.
    pub wants_whole_branch: Notify,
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
            wal_bytes: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            unevictable: AtomicU64::new(0),
            by_last_use: Mutex::default(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
            marked: AtomicU64::new(0),
            spilled: AtomicU64::new(0),
            store_away_at: Mutex::default(),
            needs_room: Notify::new(),
            first_share: share,
            rounds: AtomicU64::new(0),
            waits: Mutex::default(),
            warming: Mutex::default(),
            wants_whole_branch: Notify::new(),
        }
    }

    /// The time by which the use of pages is tracked.
    pub fn now(&self) -> Millis {
        AGE_OF_UNUSED + self.began.elapsed().as_millis() as Millis
    }

    /// What the node has given it for pages. WAL leaves them at least a quarter of its share.
    pub fn share(&self) -> u64 {
        let share = self.share.load(Relaxed);
        share.saturating_sub(self.wal_bytes.load(Relaxed)).max(share / 4)
    }

    /// Notes how much WAL a replica has yet to replay. The node counts that as not evictable.
    pub fn set_wal_bytes(&self, bytes: u64) {
        self.wal_bytes.store(bytes, Relaxed);
    }

    /// Takes a new share.
    pub fn set_share(&self, bytes: u64) {
        let bytes = bytes.min(self.share_max);
        self.rounds.fetch_add((self.bytes() > 0).into(), Relaxed);
        if self.share.swap(bytes, Relaxed) != bytes {
            self.needs_room.notify_one();
        }
    }

    /// Notes what the node says about the object store.
    pub fn set_store_away(&self, is_away: bool) {
        *self.store_away_at.lock() = is_away.then(Instant::now);
    }

    /// Whether the node has lately said that the object store is away.
    pub fn is_store_away(&self) -> bool {
        self.store_away_at.lock().is_some_and(|at| at.elapsed() < NEWS_LIFETIME)
    }

    /// Counts the shares that it gets.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Relaxed)
    }

    /// The space that warming may still fill. Until the node has seen this cache and shared out its
    /// budget again, the limit is the whole budget, most of which may be taken.
    pub fn room_for_warming(&self) -> u64 {
        let share = if self.rounds() < 2 { self.first_share / 16 } else { self.share() };
        self.limit().min(share).saturating_sub(self.bytes())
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

    /// Counts a write of the kernel.
    pub fn count_write(&self) {
        self.writes.fetch_add(1, Relaxed);
    }

    /// How many reads and writes the kernel has sent.
    pub fn requests(&self) -> u64 {
        [&self.hits, &self.misses, &self.writes].iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Counts the `time` of a miss, of which the object store has caused `store_share`.
    pub fn count_wait(&self, time: Duration, store_share: f64) {
        let store = time.mul_f64(store_share);
        let mut waits = self.waits.lock();
        *waits = (waits.0 + time.saturating_sub(store), waits.1 + store);
    }

    /// Notes that Postgres has used pages without reading them from the mount.
    pub fn note_use(&self) {
        self.changes.fetch_add(1, Relaxed);
    }

    /// Has all pages of the branch fetched, unless that is under way.
    pub fn ask_for_whole_branch(&self) {
        let mut warming = self.warming.lock();
        if !warming.as_ref().is_some_and(|warming| warming.running && warming.whole_branch) {
            *warming = Some(Warming { running: true, whole_branch: true, ..Warming::default() });
            self.wants_whole_branch.notify_one();
        }
    }

    /// The space that all evictions so far have freed.
    pub fn evicted_bytes(&self) -> u64 {
        self.evicted.load(Relaxed)
    }

    /// Counts space that an eviction has freed.
    pub fn count_evicted(&self, bytes: u64) {
        self.evicted.fetch_add(bytes, Relaxed);
    }

    /// The bytes of written pages that have been marked as clean, so that they need no comparison.
    pub fn marked_bytes(&self) -> u64 {
        self.marked.load(Relaxed)
    }

    /// Counts such bytes.
    pub fn count_marked(&self, bytes: u64) {
        self.marked.fetch_add(bytes, Relaxed);
    }

    /// The bytes of its scratch objects.
    pub fn spilled_bytes(&self) -> u64 {
        self.spilled.load(Relaxed)
    }

    /// Notes how many those are.
    pub fn set_spilled_bytes(&self, bytes: u64) {
        self.spilled.store(bytes, Relaxed);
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
        let (pageserver, store) = *self.waits.lock();
        let wal_bytes = self.wal_bytes.load(Relaxed);
        CacheStatus {
            waits: Some(Waits {
                pageserver_millis: pageserver.as_millis() as u64,
                store_millis: store.as_millis() as u64,
                uptime_millis: self.began.elapsed().as_millis() as u64,
            }),
            warming: self.warming.lock().clone(),
            bytes: self.bytes() + wal_bytes,
            // JSON's readers take no larger numbers.
            limit_bytes: self.limit().saturating_add(wal_bytes).min(1 << 53),
            unevictable_bytes: self.unevictable.load(Relaxed).min(self.bytes()) + wal_bytes,
            hits: self.hits.load(Relaxed),
            misses: self.misses.load(Relaxed),
            evicted_bytes: self.evicted.load(Relaxed),
            spilled_bytes: Some(self.spilled_bytes()).filter(|bytes| *bytes > 0),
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
        let mut status = self.status();
        status.by_age.extend(self.by_last_use.lock().iter().map(aged));
        // The node makes room for all that warming will fetch at once, and not a little in each
        // round. What has come since the last survey is mostly warming's too.
        if let Some(warming) = status.warming.as_ref().filter(|warming| warming.running) {
            let listed =
                status.by_age.iter().map(|part| part.bytes).sum::<u64>() + status.unevictable_bytes;
            // Queries may have fetched some of the remaining pages.
            let at_end = (warming.total_bytes + status.unevictable_bytes)
                .clamp(status.bytes, status.bytes + warming.remaining_bytes());
            let wanted = self.share_max.min(at_end);
            status.by_age.push(AgedBytes {
                age_millis: AGE_OF_UNUSED,
                bytes: wanted.saturating_sub(listed),
            });
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_yield_to_the_wal_of_a_replica() {
        let cache = Cache::new(1000);
        cache.set_wal_bytes(300);
        cache.update_limit(DiskSpace { size: 0, free: u64::MAX });
        let CacheStatus { bytes, unevictable_bytes, limit_bytes, .. } = cache.status();
        assert_eq!([cache.limit(), bytes, unevictable_bytes, limit_bytes], [700, 300, 300, 1000]);
    }

    #[test]
    fn warming_claims_no_room_for_what_queries_have_fetched() {
        let cache = Cache::new(1000);
        *cache.warming.lock() =
            Some(Warming { running: true, total_bytes: 100, ..Warming::default() });
        cache.resize(0, 90);
        assert_eq!(cache.status_with_ages().by_age.iter().map(|part| part.bytes).sum::<u64>(), 100);
    }

    #[test]
    fn warming_asks_for_no_more_than_it_may_have_and_waits_until_it_gets_that() {
        let cache = Cache::bounded(5000, 1600);
        *cache.warming.lock() =
            Some(Warming { running: true, total_bytes: 9000, ..Warming::default() });
        cache.resize(0, 10);
        cache.set_share(5000);
        assert_eq!(
            cache.status_with_ages().by_age,
            [AgedBytes { age_millis: AGE_OF_UNUSED, bytes: 1600 }]
        );
        assert_eq!(cache.room_for_warming(), 90);
        cache.set_share(800);
        assert_eq!(cache.room_for_warming(), 790);
    }
}
