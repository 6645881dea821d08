//! When an endpoint sleeps, and when one that sleeps gives up its place on its node.
//!
//! Sleep and wake are the node's business and write no catalog, so they work while the object store
//! is away. A sleeper counts against its node's capacity, though. On a node that is nearly full it
//! gives its placement up, and the next client gets the endpoint a new one. It does the same if
//! only other nodes have the memory for its wake.

use std::time::Duration;

use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::roster::NodeRole;

use crate::observed::report::Report;
use crate::observed::view::View;

/// The shortest time after which an endpoint can be told to sleep.
pub const PERIOD_MIN: Duration = Duration::from_secs(2);
/// What new projects begin with.
pub const PERIOD_DEFAULT: Duration = Duration::from_secs(300);
/// An endpoint that no client has logged in to since its start sleeps after this time at most
/// (hazard H-V11).
const UNUSED_MAX: Duration = Duration::from_secs(10);

/// Whether an endpoint has been idle for long enough. `since_use` is the time since the last login,
/// byte or work, if there was any since it has started.
pub fn is_due(period: Duration, since_start: Duration, since_use: Option<Duration>) -> bool {
    match since_use {
        Some(since_use) => since_use.min(since_start) >= period,
        None => since_start >= period.min(UNUSED_MAX),
    }
}

/// What keeps an endpoint awake, in words: its `work`, and those of its `sessions` whose bytes no
/// proxy sees.
pub fn reasons(mut work: Vec<String>, sessions: &[i32], proxied: &[i32]) -> Vec<String> {
    if sessions.iter().any(|pid| !proxied.contains(pid)) {
        work.push(
            "a session is open that is the pooler's or does not come through the proxy".into(),
        );
    }
    work
}

/// Whether a sleeper of this node should offer its placement. One of the first project keeps it,
/// since its port is open only meanwhile.
pub fn offers_placement(view: &View, branch: &Branch, kind: EndpointKind) -> bool {
    let own = view.own();
    let is_full = own.capacity.is_some_and(|capacity| 10 * own.load() >= 9 * capacity);
    let size = view.memory_of(branch, kind);
    let fits = |report: &Report| report.memory_bytes.map(|all| report.reserved_bytes + size <= all);
    let fits_elsewhere = size > 0
        && fits(own) == Some(false)
        && view
            .able(NodeRole::Compute)
            .any(|node| fits(&view.reports[&node.node_id]) == Some(true));
    (is_full || fits_elsewhere) && !branch.has_ports() && view.controller().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_earns_the_whole_period_and_a_wake_without_one_ten_seconds() {
        let due = |period, start, used: Option<u64>| {
            let seconds = Duration::from_secs;
            is_due(seconds(period), seconds(start), used.map(seconds))
        };
        assert!(!due(300, 9, None) && due(300, 10, None) && due(5, 5, None));
        assert!(!due(300, 1000, Some(299)) && due(300, 1000, Some(300)));
        assert!(!due(5, 1, Some(20)), "the time of a slow start is no idle time");
    }

    #[test]
    fn only_a_session_that_the_proxy_does_not_carry_is_a_reason() {
        assert!(reasons(vec![], &[7, 8], &[8, 7, 9]).is_empty());
        assert_eq!(reasons(vec![], &[7, 8], &[8]).len(), 1);
    }
}
