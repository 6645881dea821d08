//! Waiting, on machines that sleep: a laptop is closed, a VM is paused.

use std::time::Duration;

use tokio::time::sleep;

/// Most that one standstill counts for.
const STEP: Duration = Duration::from_secs(1);

/// Returns once this process has been awake for `time`.
///
/// Nobody waits while the machine sleeps, whatever its clocks say afterwards: of each such time at
/// most a second counts.
pub async fn sleep_awake(time: Duration) {
    let mut left = time;
    while !left.is_zero() {
        let step = left.min(STEP);
        sleep(step).await;
        left -= step;
    }
}

/// Notices that this process, or the whole machine, stood still.
pub struct StandstillDetector {
    pause_max: Duration,
    /// When it was asked last, on a clock that goes on while the machine sleeps.
    asked_at: Duration,
}

impl StandstillDetector {
    /// For whoever asks at regular times: with more than `pause_max` in between, the process must
    /// have stood still.
    pub fn new(pause_max: Duration) -> StandstillDetector {
        StandstillDetector { pause_max, asked_at: boot_time() }
    }

    /// Whether this process stood still since the last call.
    pub fn has_stood_still(&mut self) -> bool {
        let now = boot_time();
        let pause = now.saturating_sub(self.asked_at);
        self.asked_at = now;
        pause > self.pause_max
    }
}

/// Time since the machine was started, with the time that it slept.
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
