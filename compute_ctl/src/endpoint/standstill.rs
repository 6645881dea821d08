//! Measuring waits on machines that can be suspended, as when a laptop is closed or a VM is paused.

use std::time::Duration;

use tokio::time::sleep;

/// The most that one suspension adds to a wait.
const STEP: Duration = Duration::from_secs(1);

/// Returns once this process has been awake for `time`.
///
/// Time during which the machine is suspended is not waiting time, whatever its clocks say
/// afterwards. Each suspension counts for a second at most.
pub async fn sleep_awake(time: Duration) {
    let mut left = time;
    while !left.is_zero() {
        let step = left.min(STEP);
        sleep(step).await;
        left -= step;
    }
}

/// Notices that this process, or the whole machine, was suspended.
pub struct StandstillDetector {
    gap_max: Duration,
    /// Time of the last check, on a clock that keeps running while the machine sleeps.
    asked_at: Duration,
}

impl StandstillDetector {
    /// Creates a detector for a caller that checks regularly. A gap of more than `gap_max`
    /// between two checks means that the process was suspended.
    pub fn new(gap_max: Duration) -> StandstillDetector {
        StandstillDetector { gap_max, asked_at: boot_time() }
    }

    /// Whether this process was suspended since the last call.
    pub fn has_stood_still(&mut self) -> bool {
        let now = boot_time();
        let pause = now.saturating_sub(self.asked_at);
        self.asked_at = now;
        pause > self.gap_max
    }
}

/// Time since the machine was started, including the time that it slept.
fn boot_time() -> Duration {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call fills `now`, which outlives it.
    if unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut now) } != 0 {
        return Duration::ZERO;
    }
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_standstill_is_no_waiting() {
        let mut waiting = std::pin::pin!(sleep_awake(Duration::from_secs(60)));
        for _ in 0..59 {
            assert!(futures::poll!(&mut waiting).is_pending());
            tokio::time::advance(Duration::from_secs(3600)).await;
        }
        assert!(futures::poll!(&mut waiting).is_pending());
        waiting.await;
    }
}
