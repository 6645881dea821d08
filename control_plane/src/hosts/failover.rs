//! Gives the pageserver and the endpoints another node when theirs is lost, drained or failing. The
//! node that is in control does it.
//!
//! A move is one conditional put, and copies nothing. It is safe at any time, also if the old node
//! lives: the next compute has a higher term, and the next pageserver a higher writer epoch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, timeout};
use types::NodeId;
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

use crate::blocking::internal;
use crate::branch::Branch;
use crate::hosts::node::Node;
use crate::hosts::placement;
use crate::hosts::roster::SAFEKEEPERS_MIN;
use crate::hosts::view::{Reason, View};
use crate::roles::{EndpointKind, PAGESERVER};
use crate::state::SharedState;

/// The poll interval while nothing changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After a move, the same process stays where it is for this long. The backoff doubles with each
/// further move, up to [`DELAY_MAX`].
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// After this long without a move, the backoff is reset.
const CALM: Duration = Duration::from_secs(60);
/// After a partition heals, nodes that were isolated still report the others as unreachable for a
/// moment. For this long, no node counts as lost.
const REUNION: Duration = Duration::from_secs(3);

/// The last move of one process.
#[derive(Clone, Copy, Debug)]
struct Move {
    at: Instant,
    delay: Duration,
    /// The node that it left, and that node's [boot id](crate::hosts::view::Report::boot_id) then.
    origin: (NodeId, u64),
}

/// Keeps hosts that are only slow from passing their work around endlessly (hazard H-N9). No IO.
#[derive(Default)]
struct MoveBackoff {
    moves: BTreeMap<String, Move>,
    /// The last boot id that each node has reported.
    boot_ids: BTreeMap<NodeId, u64>,
}

impl MoveBackoff {
    /// Forgets moves that were long ago, and those that proved right: the node has come back as a
    /// new process.
    fn observe(&mut self, view: &View, now: Instant) {
        self.boot_ids.extend(view.reports.iter().map(|(id, report)| (*id, report.boot_id)));
        let had_died = |(id, boot_id): (NodeId, u64)| {
            self.boot_ids.get(&id).is_some_and(|now| *now != boot_id)
        };
        self.moves.retain(|_, last| now - last.at < CALM && !had_died(last.origin));
    }

    /// Whether `subject` may leave `origin` now. If so, the move is recorded.
    fn allow(&mut self, subject: &str, origin: NodeId, now: Instant) -> bool {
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
struct Due {
    /// The id of its process.
    id: String,
    /// Absent for the pageserver.
    endpoint: Option<(Branch, EndpointKind)>,
    origin: Option<(NodeId, Reason)>,
    target: Option<NodeId>,
}

fn due(view: &View) -> Vec<Due> {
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
                "it {place}, and no other node can take it. One needs the role, a majority, the \
                 object store, and FUSE if any node has it"
            ),
        )
    };
    stranded.map(describe).collect()
}

/// Starts the moves that are due whenever the view changes, for as long as this node is in control.
pub async fn run(state: Arc<SharedState>, node: Arc<Node>) {
    let mut changes = node.subscribe();
    let mut backoff = MoveBackoff::default();
    let mut tasks = JoinSet::new();
    let mut moving: BTreeMap<String, Id> = BTreeMap::new();
    loop {
        while let Some(ended) = tasks.try_join_next_with_id() {
            let ended = ended.map_or_else(|error| error.id(), |(id, ())| id);
            moving.retain(|_, task| *task != ended);
        }

        let view = changes.borrow_and_update().clone();
        backoff.observe(&view, Instant::now());
        let is_settled = view.majority_since.is_some_and(|since| since.elapsed() > REUNION);
        let is_certain =
            |due: &Due| is_settled || due.origin.is_none_or(|(_, reason)| reason != Reason::Lost);
        for due in due(&view).into_iter().filter(|due| due.target.is_some() && is_certain(due)) {
            let unasked = due.origin.filter(|(_, reason)| *reason != Reason::Asked);
            if moving.contains_key(&due.id)
                || unasked
                    .is_some_and(|(origin, _)| !backoff.allow(&due.id, origin, Instant::now()))
            {
                continue;
            }
            let (state, node) = (state.clone(), node.clone());
            moving.insert(
                due.id.clone(),
                tasks.spawn(async move { attempt(&state, &node, &due).await }).id(),
            );
        }

        let _ = timeout(POLL_INTERVAL, changes.changed()).await;
    }
}

async fn attempt(state: &SharedState, node: &Node, due: &Due) {
    let moved = match &due.endpoint {
        Some((branch, kind)) => move_endpoint(state, node, branch, *kind, due.origin).await,
        None => move_pageserver(node, due).await,
    };
    match moved {
        Ok(()) => state.problems.clear(ProblemCode::MoveFailed, &due.id),
        Err(error) => {
            tracing::warn!("{} is not moved: {error}", due.id);
            // `branch_changed` is no problem: a concurrent change has already moved the endpoint.
            if error.code != ErrorCode::BranchChanged {
                state.problems.set(
                    ProblemCode::MoveFailed,
                    &due.id,
                    format!("{} cannot be moved, and that is tried again: {error}", due.id),
                );
            }
            tokio::time::sleep(DELAY_MIN).await;
        }
    }
}

fn log_move(node: &Node, id: &str, origin: Option<(NodeId, Reason)>, target: NodeId) {
    let roster = node.roster.get();
    let origin = origin
        .map(|(origin, reason)| format!(" from {} ({reason:?})", roster.name_of(origin)))
        .unwrap_or_default();
    tracing::info!("{id} goes{origin} to {}", roster.name_of(target));
}

async fn move_pageserver(node: &Node, due: &Due) -> Result<(), ApiError> {
    let origin = due.origin.map(|(id, _)| id);
    let change = node.roster.update(|roster| {
        let target = due
            .target
            .filter(|target| roster.pageserver == origin && roster.node(*target).is_some());
        roster.pageserver = target.or(roster.pageserver);
        Ok(target)
    });
    change
        .await
        .map_err(internal)?
        .inspect(|target| log_move(node, PAGESERVER, due.origin, *target));
    Ok(())
}

async fn move_endpoint(
    state: &SharedState,
    node: &Node,
    seen: &Branch,
    kind: EndpointKind,
    origin: Option<(NodeId, Reason)>,
) -> Result<(), ApiError> {
    let _placing = placement::lock(state, &seen.name, kind).await;
    // The previous holder of the lock may have placed the endpoint, or renamed or restored the
    // branch.
    let catalog = state.catalog.get().await?;
    let Some(mut branch) = catalog
        .same_branch(seen)
        .ok()
        .filter(|now| now.placement(kind) == seen.placement(kind))
        .cloned()
    else {
        return Ok(());
    };

    if origin.is_some_and(|(_, reason)| reason == Reason::Asked) {
        // A clean stop keeps statistics and sequences exact.
        branch = placement::stop(state, node, &branch, kind, true).await?;
    }

    // Chosen only now, with the loads after all earlier moves.
    let view = View {
        catalog: Some(state.catalog.get().await?),
        roster: node.roster.get(),
        ..node.view()
    };
    let Some(target) = view.node_for_endpoint(seen, kind) else { return Ok(()) };
    placement::place(state, &branch, kind, true, Some(target)).await?;
    log_move(node, &kind.process_id(&seen.name), origin, target);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::view::tests::view;

    /// Hazard H-N9.
    #[test]
    fn pauses_double_while_hosts_only_stand_still() {
        let mut backoff = MoveBackoff::default();
        let mut view = view(1, 3, &[]);
        let start = Instant::now();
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
