//! What the mount's work costs in processor time and in memory.

use std::time::Duration;

use futures::FutureExt as _;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;

/// Does `work`, and returns the processor time that it took. Waits do not count: rounds are
/// repeated less often the more they cost, so one second behind a lock would put the next off for a
/// minute.
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let began = now();
    (work(), now() - began)
}

/// Has the allocator give back what a round has built and dropped, which it would otherwise keep.
pub fn return_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it touches no memory that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Runs the `work` for one request as a task. It is boxed because tokio aligns its tasks, and glibc
/// cannot put an aligned allocation into the hole that an equal one has left. Each large task would
/// leave such a hole between what the cache keeps.
pub fn spawn(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    runtime.spawn(work.boxed());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_costs_next_to_nothing() {
        let wait = Duration::from_millis(200);
        let ((), cost) = measure(|| std::thread::sleep(wait));
        assert!(Duration::ZERO < cost && cost < wait / 2, "{cost:?}");
    }
}
