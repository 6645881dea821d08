//! Notices that the quorum stalls again and again, each time too briefly to count as missing. No
//! IO.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use types::NodeId;

/// The quorum stalls when the safekeepers that have been silent for this long leave no majority.
pub const STALL_MIN: Duration = Duration::from_secs(1);
/// This many stalls within [`PERIOD`] are a problem.
const COUNT_MIN: usize = 4;
const PERIOD: Duration = Duration::from_secs(40);

/// The stalls of the last [`PERIOD`].
#[derive(Debug, Default)]
pub struct Stalls {
    /// When each was first seen, and which safekeepers were silent then.
    recent: VecDeque<(Instant, Vec<NodeId>)>,
    is_stalling: bool,
}

impl Stalls {
    /// Notes the safekeepers for which commits are waiting now: none unless the quorum stalls.
    pub fn observe(&mut self, now: Instant, awaited: Vec<NodeId>) {
        let was_stalling = std::mem::replace(&mut self.is_stalling, !awaited.is_empty());
        if self.is_stalling && !was_stalling {
            self.recent.push_back((now, awaited));
        }
        self.recent.retain(|(began, _)| now - *began < PERIOD);
    }

    /// What to tell people, if there were too many.
    pub fn problem(&self) -> Option<String> {
        if self.recent.len() < COUNT_MIN {
            return None;
        }

        let silent = BTreeSet::from_iter(self.recent.iter().flat_map(|(_, silent)| silent));
        let names = Vec::from_iter(silent.iter().map(|node_id| format!("safekeeper {node_id}")));
        Some(format!(
            "no commit was possible for more than {} s because of {}, {} times in the last {} s. \
             Check their disks, their load and the network",
            STALL_MIN.as_secs(),
            names.join(", "),
            self.recent.len(),
            PERIOD.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The problem after one observation for each second in `seconds`; `x` is a stall.
    fn problem_after(seconds: &str) -> Option<String> {
        let mut stalls = Stalls::default();
        let start = Instant::now();
        for (second, mark) in (0..).zip(seconds.chars()) {
            let awaited = if mark == 'x' { vec![NodeId(2), NodeId(3)] } else { vec![] };
            stalls.observe(start + Duration::from_secs(second), awaited);
        }
        stalls.problem()
    }

    #[test]
    fn repeated_stalls_are_named_and_one_long_outage_is_not() {
        let problem = problem_after("x..x..xx..x").unwrap();
        assert!(problem.contains("safekeeper 2, safekeeper 3, 4 times"), "{problem}");

        assert_eq!(problem_after("xxxxxxxxxxxx."), None);
        assert_eq!(problem_after(&format!("x..x..x..x{}", ".".repeat(31))), None);
    }
}
