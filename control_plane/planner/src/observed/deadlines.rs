//! When branches expire, whatever the machine's clock does (hazard H-S46). No IO.
//!
//! A branch expires when the clock has passed its `expires_at` *and* the time that it had left when
//! this process first saw it has really gone by. So a clock that jumps ahead deletes nothing early,
//! and one that jumps back keeps the branch longer. A branch that is overdue when first seen may be
//! so because of a wrong clock. It gets a grace period, during which it is listed as a problem.
//!
//! An ephemeral branch expires after a time without use (hazard H-S21). That time is counted in
//! polls, so it does not advance while the machine sleeps.
//!
//! Nothing here is durable: after a crash all waiting starts again.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::branch::{Branch, BranchId};
use jiff::Timestamp;

/// The interval between two calls of [`Deadlines::poll`] for one branch.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The grace period of an overdue branch, unless the branch's whole lifetime was shorter. It is
/// long enough for a clock to be corrected.
const GRACE: Duration = Duration::from_secs(15 * 60);
/// How long an ephemeral branch whose client never renews it may be without endpoint and requests.
const UNUSED_MAX: Duration = Duration::from_secs(3600);

/// The present, by two clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// What the machine takes for date and time.
    pub clock: Timestamp,
    /// The time since the machine booted, sleep included. It cannot be set.
    pub uptime: Duration,
}

/// The result of checking a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It stays.
    Keep,
    /// The clock says that it has expired, and it stays for this much longer.
    Overdue(Duration),
    /// It is to be deleted.
    Expired,
}

/// What this process has seen of branches that expire.
#[derive(Debug, Default)]
pub struct Deadlines {
    /// Each branch's `expires_at`, and the uptime before which it is not deleted.
    earliest: BTreeMap<BranchId, (Timestamp, Duration)>,
    /// For how long each ephemeral branch has shown no sign of use.
    silence: BTreeMap<BranchId, Duration>,
}

impl Deadlines {
    /// A user has just said when the branch expires: it gets no more time than that.
    pub fn set(&mut self, branch: &Branch, now: Now) {
        if let Some(at) = branch.expires_at {
            self.earliest.insert(
                branch.branch_id,
                (at, now.uptime + time_until(at, now.clock).unwrap_or_default()),
            );
        }
    }

    /// Records that the branch is in use.
    pub fn renew(&mut self, branch: &Branch) {
        self.silence.remove(&branch.branch_id);
    }

    /// Checks a branch, [`POLL_INTERVAL`] after its last poll.
    pub fn poll(&mut self, branch: &Branch, now: Now) -> Verdict {
        if branch.ephemeral {
            *self.silence.entry(branch.branch_id).or_default() += POLL_INTERVAL;
        }
        self.verdict(branch, now)
    }

    /// Checks a branch between two polls, without counting any time as unused.
    pub fn verdict(&mut self, branch: &Branch, now: Now) -> Verdict {
        let lease = branch.lease_seconds.map_or(UNUSED_MAX, Duration::from_secs);
        if self.silence.get(&branch.branch_id).is_some_and(|silence| *silence > lease) {
            return Verdict::Expired;
        }

        let Some(at) = branch.expires_at else { return Verdict::Keep };
        let earliest = match self.earliest.get(&branch.branch_id) {
            Some((known, earliest)) if *known == at => *earliest,
            _ => {
                let grace =
                    time_until(at, branch.created_at).map_or(GRACE, |lifetime| lifetime.min(GRACE));
                let earliest = now.uptime + time_until(at, now.clock).unwrap_or(grace);
                self.earliest.insert(branch.branch_id, (at, earliest));
                earliest
            }
        };

        match earliest.saturating_sub(now.uptime) {
            _ if now.clock < at => Verdict::Keep,
            Duration::ZERO => Verdict::Expired,
            left => Verdict::Overdue(left),
        }
    }

    /// Forgets branches that no longer exist.
    pub fn keep(&mut self, exists: impl Fn(BranchId) -> bool) {
        self.earliest.retain(|id, _| exists(*id));
        self.silence.retain(|id, _| exists(*id));
    }
}

fn time_until(later: Timestamp, earlier: Timestamp) -> Option<Duration> {
    later.duration_since(earlier).try_into().ok()
}

#[cfg(test)]
mod tests {
    use catalog::testing::catalog;

    use super::*;

    const YEAR: i64 = 365 * 86_400;

    fn now(clock: i64, uptime: u64) -> Now {
        Now { clock: Timestamp::from_second(clock).unwrap(), uptime: Duration::from_secs(uptime) }
    }

    #[test]
    fn a_clock_that_jumps_deletes_nothing_early() {
        let branch = Branch {
            expires_at: Some(now(5000, 0).clock),
            ..catalog().branch("dev").unwrap().clone()
        };
        let mut deadlines = Deadlines::default();

        assert_eq!(deadlines.poll(&branch, now(0, 0)), Verdict::Keep);
        assert_eq!(
            deadlines.poll(&branch, now(YEAR, 1)),
            Verdict::Overdue(Duration::from_secs(4999))
        );
        assert_eq!(deadlines.poll(&branch, now(5000, 5000)), Verdict::Expired);

        let mut started_wrong = Deadlines::default();
        assert_eq!(started_wrong.poll(&branch, now(YEAR, 0)), Verdict::Overdue(GRACE));
        assert_eq!(
            started_wrong.poll(&branch, now(1000, 1000)),
            Verdict::Keep,
            "the clock was set meanwhile"
        );
        assert_eq!(started_wrong.poll(&branch, now(5000, 5000)), Verdict::Expired);
    }

    #[test]
    fn an_ephemeral_branch_lives_while_it_is_renewed() {
        let branch = Branch {
            ephemeral: true,
            lease_seconds: Some(2),
            ..catalog().branch("dev").unwrap().clone()
        };
        let mut deadlines = Deadlines::default();

        for _ in 0..3 {
            deadlines.renew(&branch);
            assert_eq!(
                [deadlines.poll(&branch, now(0, 0)), deadlines.poll(&branch, now(YEAR, 9999))],
                [Verdict::Keep; 2]
            );
        }

        assert_eq!(deadlines.poll(&branch, now(0, 0)), Verdict::Expired);
        assert_eq!(
            deadlines.poll(&Branch { lease_seconds: None, ..branch }, now(0, 0)),
            Verdict::Keep,
            "its client promised nothing"
        );
    }
}
