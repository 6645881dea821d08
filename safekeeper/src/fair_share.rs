//! Keeps one timeline's bulk writes from slowing down the commits of the others. Pure: the caller
//! brings the time.
//!
//! A small commit waits for the disk and the processors while a large append has them. So after a
//! large append its timeline pauses for a multiple of the time that the append took. The multiple
//! grows with the rate of the other timelines' small appends, and is zero without any. Since it is
//! a share of time, it fits a disk of any speed.

use std::time::{Duration, Instant};

/// Appends of this size are bulk writes. The commits of many clients together are smaller.
const BULK_BYTES: u64 = 128 << 10;
/// Beside busy neighbours, a pause lasts this many times as long as its append. The pageserver
/// then spends about ten times as long on that WAL as the append took, often on the same host.
const PAUSE_FACTOR_MAX: f64 = 64.0;
/// Neighbours count as busy from this number of small appends in a second.
const BUSY_APPENDS: f64 = 200.0;
/// A timeline may write this many bytes a second in bulk, however busy the others are.
const RATE_MIN: f64 = (4 << 20) as f64;
/// A proposer must hear from its safekeepers each second.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// An amount per second, in which older seconds count less and less.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rate(Option<(f64, Instant)>);

impl Rate {
    fn at(self, now: Instant) -> f64 {
        self.0.map_or(0.0, |(rate, at)| rate * (-(now - at).as_secs_f64()).exp())
    }

    fn add(&mut self, amount: f64, now: Instant) {
        self.0 = Some((self.at(now) + amount, now));
    }
}

/// What one timeline has written lately.
#[derive(Debug, Default)]
pub struct Share {
    small_appends: Rate,
    bulk_bytes: Rate,
}

impl Share {
    /// Notes an append of `bytes` that has taken from `began` to `now`, and returns how long the
    /// timeline has to pause. `all` counts the small appends of all timelines.
    pub fn pause_after(
        &mut self,
        all: &mut Rate,
        bytes: u64,
        began: Instant,
        now: Instant,
    ) -> Duration {
        // The small appends of a timeline that mostly writes in bulk are no reason to slow another.
        let is_bulk_writer = self.bulk_bytes.at(now) > RATE_MIN / 2.0;
        if bytes >= BULK_BYTES {
            self.bulk_bytes.add(bytes as f64, now);
        } else if bytes > 0 && !is_bulk_writer {
            self.small_appends.add(1.0, now);
            all.add(1.0, now);
        }

        let demand = (all.at(now) - self.small_appends.at(now)).round() / BUSY_APPENDS;
        if bytes < BULK_BYTES || !is_bulk_writer || demand <= 0.0 {
            return Duration::ZERO;
        }
        let took = now - began;
        let allowed = Duration::from_secs_f64(bytes as f64 / RATE_MIN).saturating_sub(took);
        took.mul_f64(PAUSE_FACTOR_MAX * demand.min(1.0)).min(allowed).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MiB a second of a timeline whose appends of 1 MiB each take `millis`, beside another
    /// with this many `commits` a second.
    fn bulk_rate(millis: u64, commits: u64) -> u64 {
        let start = Instant::now();
        let mut all = Rate::default();
        let [mut hog, mut other] = <[Share; 2]>::default();
        let took = Duration::from_millis(millis);
        let mut next = start + took;
        let mut appends = 0;
        for tick in 0..20_000 {
            let now = start + Duration::from_millis(tick);
            if tick * commits % 1000 < commits {
                assert_eq!(other.pause_after(&mut all, 500, now, now), Duration::ZERO);
            }
            if now >= next {
                next += took + hog.pause_after(&mut all, 1 << 20, now - took, now);
                appends += u64::from(tick >= 10_000);
            }
        }
        appends / 10
    }

    #[test]
    fn bulk_writes_give_way_as_far_as_others_commit() {
        assert_eq!(bulk_rate(4, 0), 250);
        assert!(bulk_rate(4, 1) > 180);
        assert_eq!(bulk_rate(2, 500), 7);
        assert_eq!(bulk_rate(100, 500), 4, "a slow disk does not starve them");
    }
}
