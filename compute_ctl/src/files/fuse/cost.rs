//! What rounds of background work cost. They are repeated less often the more that is.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Does `work`, and returns the processor time that it took. Waits do not count: one second behind
/// a lock would otherwise put the next round off for a minute.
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
