//! What the timelines of one project have of a storage, however many they are. So a project that
//! is busy on many branches takes no more from its neighbours than one that is busy on a few
//! (hazard H-V10).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::backpressure::BusyClock;

/// Merges at a time, in one project and in all. Each has one file on the local disk, and in memory
/// while it is uploaded. One project alone cannot make the merges of another one wait.
const MERGES_PER_PROJECT: usize = 2;
const MERGES_MAX: usize = MERGES_PER_PROJECT + 1;
/// Longest that ingest waits for its turn. Those that have the turns may be waiting for this
/// timeline, as a branch does for the WAL of its parent.
const INGEST_WAIT_MAX: Duration = Duration::from_millis(500);

/// One project's part of the processors, of the memory and of the local disk.
pub struct Share {
    /// Bytes that each of its timelines may gather in memory before it writes a layer. Updated each
    /// second.
    pub(crate) layer_bytes: AtomicUsize,
    /// The bytes of its layers that wait for the object store, once it may have no more; zero while
    /// there is room. Updated each second.
    pub(crate) unsent_at_limit: AtomicU64,
    /// How long its merges have been computing.
    pub(crate) merge_clock: BusyClock,
    merges: Semaphore,
    all_merges: Arc<Semaphore>,
    ingests: Semaphore,
    reads: Semaphore,
}

impl Share {
    /// Waits until the project may begin another merge.
    pub(crate) async fn merge_turn(&self) -> [Option<SemaphorePermit<'_>>; 2] {
        // No semaphore is ever closed.
        [self.merges.acquire().await.ok(), self.all_merges.acquire().await.ok()]
    }

    /// Waits until the project may use another thread to ingest a batch.
    pub async fn ingest_turn(&self) -> Option<SemaphorePermit<'_>> {
        timeout(INGEST_WAIT_MAX, self.ingests.acquire()).await.ok()?.ok()
    }

    /// Waits until the project may use another thread to build values for readers. That work must
    /// wait for nothing.
    pub async fn read_turn(&self) -> Option<SemaphorePermit<'_>> {
        self.reads.acquire().await.ok()
    }
}

/// The shares of the projects that have open timelines.
pub struct Shares {
    by_project: Mutex<BTreeMap<u64, Weak<Share>>>,
    merges: Arc<Semaphore>,
    /// Threads for each project and kind of work.
    threads: usize,
    layer_bytes: usize,
}

impl Shares {
    /// A project that is alone can use all `threads`. With the same number of threads for each
    /// project, the kernel then divides the processors evenly.
    pub fn new(threads: usize, layer_bytes: usize) -> Shares {
        let merges = Arc::new(Semaphore::new(MERGES_MAX));
        Shares { by_project: Mutex::default(), merges, threads, layer_bytes }
    }

    /// The share of a project, which lasts for as long as it is held.
    pub fn of(&self, project: u64) -> Arc<Share> {
        let mut all = self.by_project.lock();
        all.retain(|_, share| share.strong_count() > 0);
        if let Some(share) = all.get(&project).and_then(Weak::upgrade) {
            return share;
        }

        let share = Arc::new(Share {
            layer_bytes: AtomicUsize::new(self.layer_bytes),
            unsent_at_limit: AtomicU64::new(0),
            merge_clock: BusyClock::default(),
            merges: Semaphore::new(MERGES_PER_PROJECT),
            all_merges: self.merges.clone(),
            ingests: Semaphore::new(self.threads),
            reads: Semaphore::new(self.threads),
        });
        all.insert(project, Arc::downgrade(&share));
        share
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_project_that_takes_all_its_turns_leaves_its_neighbour_some() {
        let shares = Shares::new(1, 0);
        let [hog, its_branch, neighbour] = [1, 1, 2].map(|project| shares.of(project));
        let _merges = [hog.merge_turn().await, hog.merge_turn().await];
        let _threads = [hog.read_turn().await, hog.ingest_turn().await];

        for (share, has_turns) in [(&its_branch, false), (&neighbour, true)] {
            let turns = [
                share.merge_turn().now_or_never().is_some(),
                share.read_turn().now_or_never().is_some(),
                share.ingest_turn().now_or_never().is_some(),
            ];
            assert_eq!(turns, [has_turns; 3]);
        }
        assert!(its_branch.ingest_turn().await.is_none(), "ingest goes on without a turn");
    }
}
