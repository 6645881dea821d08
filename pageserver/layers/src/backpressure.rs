//! Slows ingest down while merges fall behind, so that reads do not meet more and more layers.
//!
//! Ingest is delayed by a share of the time that merges have spent *computing*. A merge that waits
//! for the object store does not compute, so a slow store does not slow ingest (hazard H-S15).

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Backpressure starts when one read meets this many layers.
pub const SLOW_DEPTH: usize = 11;
/// The longest delay before one batch: ingest becomes slow, but never stops.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// The delay before a batch, if reads meet `depth` layers and merges have computed for `busy` since
/// the batch before. Each further layer halves the time that is left for ingest.
pub fn delay(depth: usize, busy: Duration) -> Duration {
    let halvings = (depth + 1).saturating_sub(SLOW_DEPTH).min(16);
    (busy - busy / (1 << halvings)).min(DELAY_MAX)
}

/// Adds up the time in which work keeps a thread busy.
#[derive(Default)]
pub struct BusyClock {
    nanos: AtomicU64,
}

impl BusyClock {
    /// The sum so far, in nanoseconds.
    pub fn nanos(&self) -> u64 {
        self.nanos.load(Relaxed)
    }

    /// Does `work` and counts its time.
    pub fn count<T>(&self, work: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = work();
        self.nanos.fetch_add(started.elapsed().as_nanos() as u64, Relaxed);
        result
    }

    /// Does `work` and counts the time in which it does not wait.
    pub async fn count_polls<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        std::future::poll_fn(|context| self.count(|| work.as_mut().poll(context))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingest_slows_down_step_by_step_and_only_for_merges_that_compute() {
        let millis = |depth, busy| delay(depth, Duration::from_millis(busy)).as_millis();
        assert_eq!([0, 10, 11, 12, 13].map(|depth| millis(depth, 80)), [0, 0, 40, 60, 70]);
        assert_eq!(millis(1000, 60_000), 250);
        assert_eq!(millis(1000, 0), 0);
    }
}
