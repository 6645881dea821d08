//! Reads the clocks for the planner, which has none.

use std::time::Duration;

use jiff::Timestamp;
use planner::observed::deadlines::Now;

/// The present, by both clocks.
pub fn now() -> Now {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: a plain system call that fills `time`. Every Linux has this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };

    let uptime = Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32);
    Now { clock: Timestamp::now(), uptime }
}
