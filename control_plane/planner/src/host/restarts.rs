//! Decides when a process that died is started again, and what `varve status` says about it. No IO.
//!
//! After its first failure a process is restarted at once. If it keeps failing soon after its
//! start, the backoff grows each time, so that it neither takes all processor time nor fills the
//! disk with logs. A longer uptime resets the backoff.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

/// How often supervision checks which processes are running. A check costs a few file locks.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Delay after a start that failed before a process was spawned.
pub const ERROR_DELAY: Duration = Duration::from_secs(5);

/// A process with this much uptime was healthy, and is restarted without backoff.
pub const HEALTHY_UPTIME: SignedDuration = SignedDuration::from_secs(30);
/// Longest backoff before a start.
const DELAY_MAX: Duration = Duration::from_secs(60);
/// Failures are remembered, and reported, for this long.
const MEMORY: SignedDuration = SignedDuration::from_hours(1);
/// How many of the newest failures are kept. More would say nothing new.
const FAILURES_MAX: usize = 100;
/// This many failures within [`MEMORY`] are reported even while the process runs.
const FREQUENT: usize = 3;

/// An unexpected exit of a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// When that process had started.
    pub started_at: Timestamp,
    /// When its exit was noticed.
    pub ended_at: Timestamp,
    /// `None` if the process was killed.
    pub exit_code: Option<u8>,
    /// The end of its log.
    pub last_words: String,
}

/// What is to be done about a process that should run, and does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Start it now.
    Start,
    /// Start it after this time.
    Wait(Duration),
    /// Start it only when a user asks: it is a compute, and another one has taken over its branch.
    /// With automatic restarts the two would depose each other for ever (hazard H-D26).
    Leave,
}

/// Decides from all failures of a process, oldest first.
pub fn decide(failures: &[Failure], now: Timestamp) -> Decision {
    let Some(last) = failures.last() else { return Decision::Start };
    if last.exit_code == Some(types::EXIT_FENCED) {
        return Decision::Leave;
    }

    let ended_early =
        |failure: &&Failure| failure.ended_at.duration_since(failure.started_at) < HEALTHY_UPTIME;
    let early_ends = failures.iter().rev().take_while(ended_early).count();
    let backoff = match u32::try_from(early_ends).unwrap_or(u32::MAX) {
        0 | 1 => Duration::ZERO,
        // 1 s after the second early exit, then twice as long each time.
        count => Duration::from_secs(1 << (count - 2).min(10)).min(DELAY_MAX),
    };

    // If the clock was set back, count the backoff as over rather than wait for ever.
    let waited = Duration::try_from(now.duration_since(last.ended_at)).unwrap_or(DELAY_MAX);
    if waited >= backoff { Decision::Start } else { Decision::Wait(backoff - waited) }
}

/// Drops failures that are too old or too many.
pub fn forget_old(failures: &mut Vec<Failure>, now: Timestamp) {
    let surplus = failures.len().saturating_sub(FAILURES_MAX);
    failures.drain(..surplus);
    failures.retain(|failure| now.duration_since(failure.ended_at) < MEMORY);
}

/// What people should know about a process's failures, if anything.
pub fn problem(is_running: bool, failures: &[Failure], now: Timestamp) -> Option<String> {
    // A fenced compute is not restarted, so it is reported until a user decides.
    let awaits_decision =
        |failure: &Failure| !is_running && failure.exit_code == Some(types::EXIT_FENCED);
    let is_reported = |failure: &&Failure| {
        awaits_decision(failure) || now.duration_since(failure.ended_at) < MEMORY
    };
    let recent: Vec<&Failure> = failures.iter().filter(is_reported).collect();
    let first = recent.first()?;
    let last = recent.last()?;

    let reason = match last.exit_code {
        None => "it was killed".to_owned(),
        Some(code) => format!("exit code {code}"),
    };
    let times = match recent.len() {
        1 => format!("ended at {:.0}", last.ended_at),
        count => {
            format!("ended {count} times since {:.0}, last at {:.0}", first.ended_at, last.ended_at)
        }
    };
    let consequence = match decide(failures, now) {
        _ if is_running && recent.len() < FREQUENT => return None,
        _ if is_running => "its process has been started again".to_owned(),
        Decision::Start => "it is being started again".to_owned(),
        Decision::Wait(delay) => format!("it is started again in {} s", delay.as_secs() + 1),
        Decision::Leave => "another compute has taken over its branch. If no other compute should \
                            serve it, start it with 'varve endpoint start BRANCH'; if the \
                            takeover is intended, run 'varve endpoint stop BRANCH'"
            .to_owned(),
    };

    let log = if last.last_words.is_empty() {
        String::new()
    } else {
        format!(". Its log ended with:\n{}", last.last_words)
    };
    Some(format!("it {times} ({reason}): {consequence}{log}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + seconds).unwrap()
    }

    fn failure(started: i64, ended: i64, exit_code: Option<u8>) -> Failure {
        Failure {
            started_at: at(started),
            ended_at: at(ended),
            exit_code,
            last_words: "why".into(),
        }
    }

    #[test]
    fn the_first_failure_is_repaired_at_once_and_later_ones_after_growing_delays() {
        let mut failures = Vec::new();
        let mut now = 0;
        let mut delays = Vec::new();
        assert_eq!(decide(&failures, at(now)), Decision::Start);

        for _ in 0..10 {
            failures.push(failure(now, now + 1, Some(1)));
            now += 1;
            let delay = match decide(&failures, at(now)) {
                Decision::Start => 0,
                Decision::Wait(delay) => delay.as_secs() as i64,
                Decision::Leave => unreachable!("nobody took over"),
            };
            delays.push(delay);
            now += delay;
            assert_eq!(decide(&failures, at(now)), Decision::Start);
        }
        assert_eq!(delays, [0, 1, 2, 4, 8, 16, 32, 60, 60, 60]);

        failures.push(failure(now, now + 30, None));
        assert_eq!(decide(&failures, at(now + 30)), Decision::Start, "it had lived long enough");
    }

    #[test]
    fn a_clock_that_was_set_back_stops_nobody() {
        let failures = vec![failure(0, 1, None), failure(1, 2, None), failure(2, 3, None)];
        assert_eq!(decide(&failures, at(-100_000)), Decision::Start);
    }

    /// H-D26
    #[test]
    fn a_fenced_compute_is_left_alone() {
        let failures = [failure(0, 100, Some(types::EXIT_FENCED))];
        assert_eq!(decide(&failures, at(100_000)), Decision::Leave);
        for now in [101, 100_000] {
            assert!(problem(false, &failures, at(now)).unwrap().contains("varve endpoint start"));
        }
        assert_eq!(problem(true, &failures, at(101)), None);
    }

    #[test]
    fn a_problem_says_how_often_since_when_and_why() {
        let mut failures = vec![failure(0, 1, Some(1)), failure(1, 2, None)];
        assert_eq!(
            problem(true, &failures, at(3)),
            None,
            "it came back, which is what it should do"
        );

        let text = problem(false, &failures, at(2)).unwrap();
        assert!(
            text.contains("2 times since 1970-01-12T13:46:41Z")
                && text.contains("killed")
                && text.ends_with("why"),
            "{text}"
        );

        failures.push(failure(2, 3, Some(1)));
        assert!(problem(true, &failures, at(4)).unwrap().contains("been started again"));
        assert_eq!(problem(true, &failures, at(5000)), None);

        forget_old(&mut failures, at(5000));
        assert!(failures.is_empty());
    }
}
