//! Turns the results of probes into verdicts.
//!
//! A probe is late on a host that hangs, and also on one that is only busy. So lateness alone names
//! a problem, and work moves only if it lasts (`decisions::placement`).

use std::time::Duration;

use types::DiskSpace;

/// How often each probe runs.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A probe that has not succeeded for this long is a problem.
pub const LATE: Duration = Duration::from_secs(6);
/// A compute that has neither answered nor run for this long hangs, and is killed.
pub const HUNG: Duration = Duration::from_secs(12);
/// A primary that has found no quorum for this long may do better on another node.
pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(12);
/// After this number of early exits or failed starts in a row, another node may try.
pub const FAILURES_MAX: u32 = 3;

/// Clocks that differ by more than this disagree. Tokens, expiry and the times of commits bear that
/// much, and a heartbeat is never so late.
const CLOCK_TOLERANCE_SECONDS: i64 = 30;

/// The most endpoints for a host with `memory_bytes`, unless its owner sets another number. An idle
/// endpoint takes about half of what is counted for it here.
pub fn default_capacity(memory_bytes: u64) -> usize {
    (memory_bytes / (64 << 20)).max(16) as usize
}

/// Whether a disk is full: Postgres is stopped with a little less. One that was full needs twice
/// the room to count as usable again, so that deleting an endpoint's cache does not bring the
/// endpoint back.
pub fn is_full(disk: DiskSpace, was_full: bool) -> bool {
    disk.free < if was_full { disk.reserve() } else { disk.reserve() / 2 }
}

/// By how many seconds this node's clock is ahead, if most nodes agree on another time.
///
/// `offsets` says how far each other node's clock is ahead of this one. While no time has a
/// majority, the `last` verdict stays, unless no clock confirms it any more.
pub fn clock_error(offsets: &[i64], last: Option<i64>) -> Option<i64> {
    let agree = |one: i64, other: i64| one.abs_diff(other) <= CLOCK_TOLERANCE_SECONDS as u64;
    let all = || std::iter::once(&0).chain(offsets);
    let has_majority = |time: &&i64| {
        let agreeing = all().filter(|other| agree(**other, **time));
        2 * agreeing.count() > offsets.len() + 1
    };

    match all().find(has_majority) {
        _ if offsets.is_empty() => last,
        Some(0) => None,
        // Offsets jitter by a second, and each new number would be news for all nodes.
        Some(offset) => Some(last.filter(|last| last.abs_diff(-offset) <= 2).unwrap_or(-offset)),
        None => last.filter(|last| offsets.iter().any(|other| agree(*other, -last))),
    }
}

/// For how long something has not answered its probes, and for how long it has not run either.
#[derive(Clone, Copy, Debug, Default)]
pub struct Silence {
    /// Since its last answer.
    pub unanswered: Duration,
    /// Since its last answer or sign of work.
    pub idle: Duration,
}

impl Silence {
    /// Notes a probe that ended `elapsed` after the one before it.
    ///
    /// A longer gap than a probe can take means that the prober itself stood still, as when a
    /// laptop sleeps. That says nothing about what is probed.
    pub fn note(&mut self, elapsed: Duration, has_answered: bool, has_run: bool) {
        let step = elapsed.min(2 * PROBE_INTERVAL);
        self.unanswered = if has_answered { Duration::ZERO } else { self.unanswered + step };
        self.idle = if has_answered || has_run { Duration::ZERO } else { self.idle + step };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_wrong_only_against_a_majority() {
        assert_eq!(clock_error(&[7200, 7201], None), Some(-7200));
        assert_eq!(clock_error(&[7201, 7201], Some(-7200)), Some(-7200));
        assert_eq!(clock_error(&[-7200, 1], Some(5000)), None);
        assert_eq!(clock_error(&[7200], None), None);
        assert_eq!(clock_error(&[7200], Some(-7200)), Some(-7200));
        assert_eq!(clock_error(&[500], Some(-7200)), None);
        assert_eq!(clock_error(&[100, 200], None), None);
    }

    #[test]
    fn a_process_that_is_busy_or_whose_machine_slept_does_not_hang() {
        let mut silence = Silence::default();
        (0..100).for_each(|_| silence.note(PROBE_INTERVAL, false, true));
        assert!(silence.unanswered > LATE && silence.idle < HUNG);

        silence.note(Duration::from_secs(3600), false, false);
        assert!(silence.idle < HUNG);

        (0..4).for_each(|_| silence.note(PROBE_INTERVAL, false, false));
        assert!(silence.idle >= HUNG);
    }
}
