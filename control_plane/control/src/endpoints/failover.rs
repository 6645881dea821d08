//! Gives the pageserver and the endpoints another node when theirs is lost, drained or failing. The
//! node that is in control does it.
//!
//! A move is one conditional put, and copies nothing. It is safe at any time, also if the old node
//! lives: the next compute has a higher term, and the next pageserver a higher writer epoch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::branch::Branch;
use catalog::roles::{EndpointKind, PAGESERVER};
use node::shared::blocking::internal;
use node::shared::node::Node;
use node::shared::state::SharedState;
use planner::moves::{DELAY_MIN, Due, MoveBackoff, due};
use planner::view::{Reason, View};
use tokio::task::{Id, JoinSet};
use tokio::time::timeout;
use types::NodeId;
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

use crate::endpoints::placement;

/// The poll interval while nothing changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After a partition heals, nodes that were isolated still report the others as unreachable for a
/// moment. For this long, no node counts as lost.
const REUNION: Duration = Duration::from_secs(3);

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
        backoff.observe(&view, node.uptime());
        let is_settled =
            view.majority_since.is_some_and(|since| node.uptime().saturating_sub(since) > REUNION);
        let is_certain =
            |due: &Due| is_settled || due.origin.is_none_or(|(_, reason)| reason != Reason::Lost);
        for due in due(&view).into_iter().filter(|due| due.target.is_some() && is_certain(due)) {
            let unasked = due.origin.filter(|(_, reason)| *reason != Reason::Asked);
            if moving.contains_key(&due.id)
                || unasked.is_some_and(|(origin, _)| !backoff.allow(&due.id, origin, node.uptime()))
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
                    format!("{} cannot be moved, and Varve keeps retrying: {error}", due.id),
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
