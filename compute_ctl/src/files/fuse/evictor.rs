//! Keeps a mount's cache within its limit, and slows writers down while it cannot.
//!
//! Eviction needs nothing from Postgres: no connection, no flush and no write (hazard H-S27). A
//! written page can go as soon as its WAL is committed and ingested. While the object store is
//! waited for, `forgetting` makes written pages clean before their turn comes. What cannot be
//! evicted goes to `spiller` once the disk has no room for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures::future::OptionFuture;
use futures::{StreamExt as _, stream};
use pagefs::{ChunkNumber, ChunkUse, Extent, HOTTEST, Inode, Survey};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use types::{DiskSpace, Lsn};
use wire::problems::{ProblemCode, Problems};
use wire::task::spawn_blocking;

use super::cache_full::{CacheFull, Figures};
use super::cost;
use super::files::Files;
use super::forgetting::Wanted;
use super::health::Health;
use super::mounted_file::{MountedFile, ReadError};
use super::spiller::Spiller;
use super::store::Store;
use crate::endpoint::backpressure::Backpressure;
use crate::page_client::PageClientError;

/// Chunks that are compared at the same time, and as many while the object store is waited for.
const COMPARISONS_MAX: usize = 8;
const FAR_COMPARISONS_MAX: usize = 128;
/// If a comparison takes longer, the pageserver is behind or away.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);
/// A round frees a 128th of the limit beyond what it must, within these bounds. A tiny cache frees
/// a sixteenth.
const MARGIN_MIN: u64 = 8 << 20;
const MARGIN_MAX: u64 = 256 << 20;
/// The interval between checks of the disk, while it has room and while it has little.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SHORT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Writes are not slowed down for less than this, which one writeback of the kernel can bring.
const EXCESS_MAX: u64 = 8 << 20;
/// How long the answer to a write waits while the disk is short, and nothing can be evicted.
const WRITE_DELAY: Duration = Duration::from_millis(250);
/// Longest that it waits for the next eviction while the disk is short. With room on the disk that
/// is [`COMPARISON_TIMEOUT`].
const WRITE_DELAY_MAX: Duration = Duration::from_secs(5);
/// Longest that it waits in all. A trickle of evictions must not hold a write for ever.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The files that take space, and a survey that names each by its index.
struct Chunks {
    files: Vec<(Inode, Arc<MountedFile>)>,
    survey: Survey<usize>,
}

impl Chunks {
    fn numbers<'a>(
        &self,
        chunks: impl Iterator<Item = &'a (usize, ChunkUse)>,
    ) -> Vec<(Arc<MountedFile>, ChunkNumber)> {
        chunks.map(|(index, chunk)| (self.files[*index].1.clone(), chunk.number)).collect()
    }
}

/// Evicts pages of one mount.
pub struct Evictor {
    files: Arc<Files>,
    store: Arc<Store>,
    health: Arc<Health>,
    problems: Problems,
    full: Mutex<CacheFull>,
    backpressure: Arc<Backpressure>,
    /// `None` for a replica.
    pub spiller: Option<Spiller>,
    /// As of the last check.
    disk: Mutex<DiskSpace>,
    /// The last round has found written pages that it can compare.
    has_backlog: AtomicBool,
    /// The pageserver has not answered the last comparison in time.
    is_stalled: AtomicBool,
    /// The count of evicted bytes for which the newest write that is held back waits.
    promised: Mutex<u64>,
    /// As of the last survey that has found something to forget.
    wanted: Mutex<Wanted>,
    has_wanted: Notify,
    /// Notified after each step that may have made room.
    progress: Notify,
}

impl Evictor {
    /// Evicts nothing before [`Evictor::run`].
    pub fn new(
        files: Arc<Files>,
        store: Arc<Store>,
        health: Arc<Health>,
        problems: Problems,
        backpressure: Arc<Backpressure>,
        spiller: Option<Spiller>,
    ) -> Evictor {
        Evictor {
            files,
            store,
            health,
            problems,
            full: Mutex::default(),
            backpressure,
            spiller,
            disk: Mutex::new(DiskSpace { size: u64::MAX, free: u64::MAX }),
            has_backlog: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            promised: Mutex::new(0),
            wanted: Mutex::default(),
            has_wanted: Notify::new(),
            progress: Notify::new(),
        }
    }

    /// Evicts, and watches how far the pageserver is behind, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        // A lag that comes from an outage slows nobody down (hazard H-S15).
        let ingest_lsn = || async {
            if self.store.cache.is_store_away() {
                return None;
            }
            self.store.await_ingest(Lsn::INVALID).await.ok()
        };
        let spilling = OptionFuture::from(self.spiller.as_ref().map(Spiller::run));
        tokio::join!(self.keep_evicting(), self.backpressure.follow_ingest(ingest_lsn), spilling);
    }

    async fn keep_evicting(&self) {
        let cache = &self.store.cache;
        let mut surveyed = None;
        let mut next_survey = Instant::now();
        loop {
            let interval = self.check_disk();
            let is_over = cache.bytes() > cache.limit();
            // Pages that cannot be evicted raise the limit. Their WAL may come at any time.
            let exceeds_share = cache.bytes() > cache.share();
            let state = Some((cache.changes(), cache.share()));

            if is_over || ((exceeds_share || surveyed != state) && Instant::now() >= next_survey) {
                let began = Instant::now();
                let (chunks, cost) = self.survey(is_over).await;
                // With many files a survey takes a while. Statistics may take 2 % of the time.
                (surveyed, next_survey) = (state, began + POLL_INTERVAL.max(50 * cost));

                self.check_disk();
                if is_over && !self.make_room(&chunks).await {
                    sleep(SHORT_POLL_INTERVAL.max(4 * cost)).await;
                } else if !is_over && exceeds_share {
                    self.evict_written(chunks.numbers(chunks.survey.retries())).await;
                }
            }

            self.progress.notify_waiters();
            if cache.bytes() <= cache.limit() {
                let _ = timeout(interval, cache.needs_room.notified()).await;
            }
        }
    }

    /// Returns when something should be forgotten.
    pub async fn wanted(&self) -> Wanted {
        self.has_wanted.notified().await;
        std::mem::take(&mut self.wanted.lock())
    }

    /// The disk as it was a moment ago.
    pub fn disk(&self) -> DiskSpace {
        *self.disk.lock()
    }

    /// Adapts the limit to the disk. Returns when that should be done again.
    fn check_disk(&self) -> Duration {
        // If the disk cannot be asked, its trouble will show soon enough.
        let Ok(disk) = self.store.reserve.disk() else { return POLL_INTERVAL };
        self.store.cache.update_limit(disk);
        *self.disk.lock() = disk;

        // Temporary files grow by up to two gigabytes in a second.
        if disk.room_for_caches(0) < 2 << 30 { SHORT_POLL_INTERVAL } else { POLL_INTERVAL }
    }

    /// Where a round of eviction ends.
    fn goal(&self) -> u64 {
        let limit = self.store.cache.limit();
        limit - (limit / 128).clamp(MARGIN_MIN, MARGIN_MAX).min(limit / 16)
    }

    /// Returns the chunks of all files, and what it has cost to list them. Victims are chosen only
    /// if the cache `is_over` its limit.
    async fn survey(&self, is_over: bool) -> (Chunks, Duration) {
        let cache = &self.store.cache;
        let files = self.files.clone();
        let now = cache.now();
        let hottest = self.store.hottest.lock().clone();
        let to_free = if is_over { cache.bytes().saturating_sub(self.goal()).max(1) } else { 0 };
        let list = move || {
            let files = files.on_disk();
            let uses = |(index, (_, file)): (usize, &(Inode, Arc<MountedFile>))| {
                let segment = file.origin().map(|origin| (origin.file, origin.segment));
                let mut chunks = Vec::from_iter(file.contents().uses(file.is_logged(), now));
                for chunk in &mut chunks {
                    if segment.is_some_and(|own| hottest.contains_key(&(own, chunk.number))) {
                        chunk.used_at = HOTTEST;
                    }
                    if !file.can_spill() {
                        chunk.spillable = 0;
                    }
                }
                chunks.into_iter().map(move |chunk| (index, chunk))
            };
            let mut survey = Survey::new(files.iter().enumerate().flat_map(uses), to_free);
            let of_file = |(_, file): &(Inode, Arc<MountedFile>)| {
                let contents = file.contents();
                let own = contents.extents().iter().filter(|extent| extent.has_differences());
                own.map(Extent::live_bytes).sum::<u64>()
            };
            // Those are worth forgetting too.
            survey.difference_bytes += files.iter().map(of_file).sum::<u64>();
            Chunks { files, survey }
        };
        let listed = spawn_blocking(|| cost::measure(list)).await;
        let none = |_| (Chunks { files: Vec::new(), survey: Survey::new([], 0) }, Duration::ZERO);
        let (chunks, cost) = listed.unwrap_or_else(none);

        let Chunks { files, survey } = &chunks;
        cache.note_survey(survey);
        let differences = survey.difference_bytes > cache.share().min(cache.limit()) / 4;
        // Without the object store a comparison is better: it keeps hint bits and the kernel's
        // copy.
        let needs_store = cache.bytes() > cache.limit() && !self.store.delay().is_zero();
        let next = survey.next_written().take_while(|_| needs_store);
        let written = Vec::from_iter(next.map(|(index, chunk)| (files[*index].0, chunk.number)));
        if differences || !written.is_empty() {
            *self.wanted.lock() = Wanted { differences, written };
            self.has_wanted.notify_one();
        }
        self.report(survey.unevictable_bytes);
        (chunks, cost)
    }

    fn report(&self, unevictable: u64) {
        let cache = &self.store.cache;
        let figures = Figures {
            room: cache.share().min(cache.limit()),
            unevictable,
            excess: cache.excess(),
            is_stalled: self.is_stalled.load(Relaxed),
            spilled: cache.spilled_bytes(),
            spill_failure: self.spiller.as_ref().and_then(Spiller::failure),
        };
        let Some(message) = self.full.lock().check(&figures, Instant::now()) else {
            return self.problems.clear(ProblemCode::CacheFull, "");
        };
        self.problems.set(ProblemCode::CacheFull, "", message);
    }

    /// Evicts what was used longest ago. Returns whether that has freed anything.
    async fn make_room(&self, chunks: &Chunks) -> bool {
        let cache = &self.store.cache;
        let evicted_before = cache.evicted_bytes();
        let goal = self.goal();
        let victims = chunks.survey.victims(cache.bytes().saturating_sub(goal));
        let written = chunks.numbers(victims.iter().filter(|(_, chunk)| chunk.comparable > 0));
        self.has_backlog.store(!written.is_empty(), Relaxed);
        self.spill_if_short(chunks, victims);

        // While the pageserver is away, no page could be fetched again. So only those go whose
        // space the disk needs (hazard H-S15).
        let answer = timeout(COMPARISON_TIMEOUT, self.store.await_ingest(Lsn::INVALID)).await;
        if matches!(answer, Ok(Ok(_))) {
            let clean = chunks.numbers(victims.iter().filter(|(_, chunk)| chunk.clean > 0));
            self.evict_clean(clean, 0).await;
            self.evict_written(written).await;
        } else {
            self.is_stalled.store(true, Relaxed);
        }

        if self.is_stalled.load(Relaxed) || self.disk().is_short() {
            self.check_disk();
            let room = self.disk().room_for_caches(cache.bytes());
            self.evict_clean(chunks.numbers(chunks.survey.clean()), room).await;
        }
        cache.evicted_bytes() > evicted_before
    }

    /// Has what cannot be evicted spilled if the disk limits the cache. The written blocks of the
    /// `victims` go too if it is urgent, and the pageserver is behind.
    fn spill_if_short(&self, Chunks { files, survey }: &Chunks, victims: &[(usize, ChunkUse)]) {
        let disk = self.disk();
        let (Some(spiller), 0) = (&self.spiller, disk.room_for_caches(0)) else { return };
        let is_urgent = disk.is_short() && self.is_stalled.load(Relaxed);
        let waiting = victims.iter().filter(|(_, chunk)| is_urgent && chunk.comparable > 0);
        let all = survey.to_spill(self.store.cache.limit()).chain(waiting);
        let victim = |(index, chunk): &(usize, ChunkUse)| {
            (files[*index].1.clone(), chunk.number, chunk.spillable.max(chunk.comparable))
        };
        spiller.want(all.map(victim).collect());
    }

    fn is_spilling(&self) -> bool {
        self.spiller.as_ref().is_some_and(Spiller::is_busy)
    }

    /// Evicts the clean blocks of these chunks, until the cache takes no more than `goal`.
    async fn evict_clean(&self, chunks: Vec<(Arc<MountedFile>, ChunkNumber)>, goal: u64) {
        let cache = self.store.cache.clone();
        let evicting = spawn_blocking(move || {
            let needed = chunks.iter().take_while(|_| cache.bytes() > goal);
            needed.for_each(|(file, number)| file.evict_clean(*number));
        });
        if let Err(error) = evicting.await {
            self.health.fail(format!("evicting pages failed: {error}"));
        }
    }

    async fn evict_written(&self, chunks: Vec<(Arc<MountedFile>, ChunkNumber)>) {
        let comparisons =
            Vec::from_iter(chunks.into_iter().map(|(file, number)| file.evict_written(number)));
        let at_once =
            if self.store.delay().is_zero() { COMPARISONS_MAX } else { FAR_COMPARISONS_MAX };
        let mut comparisons = stream::iter(comparisons).buffer_unordered(at_once);
        loop {
            let outcome = timeout(COMPARISON_TIMEOUT, comparisons.next()).await;
            self.is_stalled.store(!matches!(outcome, Ok(None | Some(Ok(())))), Relaxed);
            match outcome {
                Ok(Some(Ok(()))) => {
                    self.check_disk();
                    self.progress.notify_waiters();
                }
                Ok(None) | Err(_) => return,
                Ok(Some(Err(ReadError::Remote(error @ PageClientError::Unreachable { .. })))) => {
                    return tracing::debug!(%error, "pages cannot be compared");
                }
                // Differences may be lost, or the compute has been replaced.
                Ok(Some(Err(error))) => {
                    return self.health.fail(format!("evicting pages failed: {error}"));
                }
            }
        }
    }

    /// How long the answer to a write that has taken space may wait for an eviction now. The kernel
    /// then slows down the processes that write, and never stops them (hazard H-S28).
    pub fn write_delay(&self) -> Option<Duration> {
        let has_backlog = self.has_backlog.load(Relaxed);
        if self.disk().is_short() {
            return Some(if has_backlog || self.is_spilling() {
                WRITE_DELAY_MAX
            } else {
                WRITE_DELAY
            });
        }

        // Without the pageserver, the cache grows for as long as the disk has room (hazard H-S15).
        let is_over = self.store.cache.excess() > EXCESS_MAX;
        let will_evict = has_backlog && !self.is_stalled.load(Relaxed);
        (is_over && (will_evict || self.is_spilling())).then_some(COMPARISON_TIMEOUT)
    }

    /// Returns when a write of `len` bytes that was held back should be answered: once evictions
    /// have freed twice as much as it and the writes before it have taken, or have freed nothing
    /// for `delay`. The kernel keeps many writes under way, so a fixed delay would let them outrun
    /// the evictions. A write that nothing can make up for waits briefly.
    pub async fn await_room(&self, len: u64, file: &MountedFile, delay: Duration) {
        if !(file.is_logged() || (file.can_spill() && self.is_spilling())) {
            return sleep(WRITE_DELAY).await;
        }

        let evicted = || self.store.cache.evicted_bytes();
        let due = {
            let mut promised = self.promised.lock();
            *promised = evicted().max(*promised) + 2 * len;
            *promised
        };

        let waiting = async {
            let began = Instant::now();
            let mut seen = evicted();
            let mut deadline = began + delay;
            while evicted() < due {
                if self.write_delay().is_none() || Instant::now() >= deadline {
                    // Later writes do not wait for what this one has not waited for.
                    return *self.promised.lock() = 0;
                }
                let _ = timeout_at(deadline, self.progress.notified()).await;
                if evicted() > seen {
                    seen = evicted();
                    deadline = (Instant::now() + delay).min(began + WRITE_TIMEOUT);
                }
            }
        };
        tokio::select! {
            () = waiting => {}
            () = self.health.stopped() => {}
        }
    }
}
