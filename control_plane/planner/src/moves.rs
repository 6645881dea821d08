//! Decides which endpoints and which pageserver have to leave their node, and how soon they may
//! move again.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::branch::Branch;
use catalog::roles::{EndpointKind, PAGESERVER};
use catalog::roster::SAFEKEEPERS_MIN;
use types::NodeId;

use crate::view::{Reason, View};

/// After a move, the same process stays where it is for this long. The backoff doubles with each
/// further move, up to [`DELAY_MAX`].
pub const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// After this long without a move, the backoff is reset.
const CALM: Duration = Duration::from_secs(60);

/// The last move of one process.
#[derive(Clone, Copy, Debug)]
struct Move {
    at: Duration,
    delay: Duration,
    /// The node that it left, and that node's [boot id](crate::view::Report::boot_id) then.
    origin: (NodeId, u64),
}

/// Keeps hosts that are only slow from passing their work around endlessly (hazard H-N9). No IO.
#[derive(Default)]
pub struct MoveBackoff {
    moves: BTreeMap<String, Move>,
    /// The last boot id that each node has reported.
    boot_ids: BTreeMap<NodeId, u64>,
}

impl MoveBackoff {
    /// Forgets moves that were long ago, and those that proved right: the node has come back as a
    /// new process.
    pub fn observe(&mut self, view: &View, now: Duration) {
        self.boot_ids.extend(view.reports.iter().map(|(id, report)| (*id, report.boot_id)));
        let had_died = |(id, boot_id): (NodeId, u64)| {
            self.boot_ids.get(&id).is_some_and(|now| *now != boot_id)
        };
        self.moves.retain(|_, last| now - last.at < CALM && !had_died(last.origin));
    }

    /// Whether `subject` may leave `origin` now. If so, the move is recorded.
    pub fn allow(&mut self, subject: &str, origin: NodeId, now: Duration) -> bool {
        let delay = match self.moves.get(subject) {
            Some(last) if now - last.at < last.delay => return false,
            Some(last) => (2 * last.delay).min(DELAY_MAX),
            None => DELAY_MIN,
        };

        let origin = (origin, self.boot_ids.get(&origin).copied().unwrap_or_default());
        self.moves.insert(subject.into(), Move { at: now, delay, origin });
        true
    }
}

/// A process that cannot stay on its node, or has no node.
pub struct Due {
    /// The id of its process.
    pub id: String,
    /// Absent for the pageserver.
    pub endpoint: Option<(Branch, EndpointKind)>,
    /// The node that it has to leave, and why; absent if it has no node.
    pub origin: Option<(NodeId, Reason)>,
    /// Where it can go; absent if no node can take it.
    pub target: Option<NodeId>,
}

/// Everything that has to move now, with the node to which it can go.
pub fn due(view: &View) -> Vec<Due> {
    if view.catalog.is_none() && view.reports.len() < SAFEKEEPERS_MIN {
        // The first node of a new cluster would get everything.
        return vec![];
    }

    // `None` if it can stay.
    let origin = |node_id: Option<NodeId>, is_failing| match node_id {
        None => Some(None),
        Some(id) => Some(Some((id, view.reason_to_leave(id, is_failing)?))),
    };

    let owner = view.roster.pageserver;
    let is_failing = owner
        .and_then(|id| view.reports.get(&id))
        .is_some_and(|report| report.is_pageserver_failing);
    let pageserver = origin(owner, is_failing).map(|origin| Due {
        id: PAGESERVER.into(),
        endpoint: None,
        origin,
        target: view.node_for_pageserver(),
    });

    let endpoints = view.wanted_endpoints().filter_map(|(branch, kind)| {
        let node_id = branch.placement(kind).node_id;
        let target = || view.node_for_endpoint(branch, kind);

        // A standby on its primary's node protects nothing. Once the primary serves, the standby
        // has handed over its pages and can move.
        let is_spent = kind == EndpointKind::Replica
            && branch.has_standby
            && node_id == branch.placement.node_id;
        let spent = || {
            node_id.filter(|_| {
                is_spent && view.is_serving(branch, EndpointKind::Primary) && target().is_some()
            })
        };

        let is_failing = view.endpoint(branch, kind).is_some_and(|report| report.is_failing);
        let origin =
            origin(node_id, is_failing).or_else(|| Some(Some((spent()?, Reason::Asked))))?;
        Some(Due {
            id: kind.process_id(&branch.name),
            endpoint: Some((branch.clone(), kind)),
            origin,
            target: target(),
        })
    });

    pageserver.into_iter().chain(endpoints).collect()
}

/// Names what has to move and cannot.
pub fn stranded(view: &View) -> Vec<(String, String)> {
    let stranded = due(view).into_iter().filter(|due| due.target.is_none());
    let describe = |Due { id, origin, .. }| {
        let place = origin.map_or_else(
            || "has no node".into(),
            |(node_id, _)| format!("has to leave {}", view.roster.name_of(node_id)),
        );
        (
            id,
            format!(
                "it {place}, and no other node can take it. A node needs the role, access to a \
                 majority and to the object store, and FUSE if any node has it"
            ),
        )
    };
    stranded.map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::tests::view;

    /// Hazard H-N9.
    #[test]
    fn delays_double_while_hosts_only_stand_still() {
        let mut backoff = MoveBackoff::default();
        let mut view = view(1, 3, &[]);
        let start = Duration::ZERO;
        let mut may_move = |view: &View, second: u64| {
            let now = start + Duration::from_secs(second);
            backoff.observe(view, now);
            backoff.allow("x", NodeId(2), now)
        };

        let moves: Vec<u64> = (0..100).filter(|second| may_move(&view, *second)).collect();
        assert_eq!(moves, [0, 1, 3, 7, 15, 31, 61, 91]);

        view.reports.entry(NodeId(2)).or_default().boot_id = 1;
        assert!(may_move(&view, 100), "that node had really died");
    }
}
