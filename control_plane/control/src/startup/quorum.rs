//! Makes the quorum what the roster says: the first one, new and leaving nodes, and disks that were
//! lost or went back in time. The node that is in control does it.
//!
//! Each step is one that `membership` can repeat after a crash, on any node.

use std::sync::Arc;
use std::time::Duration;

use catalog::roster::{NodeState, Roster, SAFEKEEPERS_MIN};
use consensus::Member;
use node::shared::blocking::internal;
use node::shared::node::Node;
use node::shared::state::SharedState;
use planner::members::wanted_members;
use tokio::time::sleep;
use types::NodeId;
use wire::http::ApiError;
use wire::problems::ProblemCode;

use crate::safekeepers::membership;
use crate::startup::{bootstrap, up};

/// The interval between checks of the quorum.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after an error.
const ERROR_DELAY: Duration = Duration::from_secs(2);

/// Reconciles the quorum with the roster for as long as this node is in control, and lists failures
/// as a problem.
pub async fn run(state: Arc<SharedState>, node: Arc<Node>) {
    let mut repaired_with = None;
    loop {
        match step(&state, &node, &mut repaired_with).await {
            Ok(()) => state.problems.clear(ProblemCode::QuorumUnfinished, ""),
            Err(error) => {
                tracing::warn!("the quorum does not match its intended membership: {error}");
                state.problems.set(
                    ProblemCode::QuorumUnfinished,
                    "",
                    format!(
                        "the quorum does not match its intended membership, and Varve keeps \
                         retrying: {error}"
                    ),
                );
                sleep(ERROR_DELAY).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// `repaired_with` are the disks that answered when storage was last brought in line with the
/// catalog.
async fn step(
    state: &SharedState,
    node: &Node,
    repaired_with: &mut Option<Vec<Member>>,
) -> Result<(), ApiError> {
    let disks = state.storage.answering_members().await;
    let roster = node.roster.get();
    let Ok(catalog) = state.catalog.get().await else {
        return bootstrap_when_ready(state, node, wanted_members(&roster, &[], &disks)).await;
    };

    // A safekeeper that comes back may have missed branches, or a change of the quorum.
    let has_returned =
        repaired_with.as_ref().is_none_or(|before| disks.iter().any(|disk| !before.contains(disk)));
    let wanted = wanted_members(&roster, &catalog.quorum.members, &disks);
    let is_due = wanted.len() >= SAFEKEEPERS_MIN && !has_same(&wanted, &catalog.quorum.members);

    if has_returned || is_due || !catalog.quorum.successors.is_empty() {
        let _changing = state.change_lock.lock().await;
        // Hazard H-N17.
        state.catalog.refresh().await?;
        up::repair(state).await?;
        if is_due && state.catalog.get().await?.quorum == catalog.quorum {
            tracing::info!(
                members = ?wanted
                    .iter()
                    .map(|member| roster.name_of(member.node_id))
                    .collect::<Vec<_>>(),
                "changing the quorum"
            );
            membership::change_to(state, &catalog.quorum, &wanted).await?;
        }
    }

    *repaired_with = Some(disks);
    forget_leavers(state, node).await
}

fn has_same(some: &[Member], others: &[Member]) -> bool {
    some.len() == others.len() && some.iter().all(|member| others.contains(member))
}

/// Bootstraps the cluster, once there are enough safekeepers and a pageserver.
async fn bootstrap_when_ready(
    state: &SharedState,
    node: &Node,
    members: Vec<Member>,
) -> Result<(), ApiError> {
    let is_new = state.catalog.trouble().await.is_none()
        && node.view().reports.values().all(|report| report.catalog_version == 0);
    if !is_new
        || members.len() < SAFEKEEPERS_MIN
        || state.storage.pageserver_report().await.is_err()
    {
        return Ok(());
    }

    let _changing = state.change_lock.lock().await;
    state.catalog.refresh().await?;
    if !state.catalog.exists().await {
        tracing::info!("bootstrapping the cluster");
        bootstrap::create(state, members).await?;
    }
    Ok(())
}

/// Takes nodes off the roster that were to leave, and have nothing any more. From then on no node
/// accepts their keys.
async fn forget_leavers(state: &SharedState, node: &Node) -> Result<(), ApiError> {
    let view = node.view();
    let voters = state.catalog.get().await?.quorum.voters();
    let is_needed = |id: NodeId| {
        voters.iter().any(|member| member.node_id == id)
            || view
                .wanted_endpoints()
                .any(|(branch, kind)| branch.placement(kind).node_id == Some(id))
    };

    let forget = |roster: &mut Roster| {
        let pageserver = roster.pageserver;
        roster.nodes.retain(|node| {
            node.state != NodeState::Leaving
                || is_needed(node.node_id)
                || pageserver == Some(node.node_id)
        });
        Ok(())
    };

    if view.roster.nodes.iter().any(|node| node.state == NodeState::Leaving) {
        node.roster.update(forget).await.map_err(internal)
    } else {
        Ok(())
    }
}
