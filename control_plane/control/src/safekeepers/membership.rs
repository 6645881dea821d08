//! Changes of the WAL quorum's members (`docs/internals/rfcs/0002-membership.md`).
//!
//! The catalog decides: first a joint quorum, then, once every branch can do without the old
//! members, the settled one. A crash at any point is harmless: the planner goes on from the
//! catalog.
//!
//! A safekeeper that was removed, or not admitted yet, is noted as disposable on this machine, and
//! is deleted. Any other that the catalog does not know stays, and is a problem: the catalog may be
//! an old one, from a restored object store, and the newest WAL be on that safekeeper.

use std::time::Duration;

use catalog::roles::safekeeper_id;
use consensus::{Configuration, Member};
use futures::future::join_all;
use node::directory::cluster::new_nodes;
use node::peers::founding;
use node::shared::blocking::{self, internal};
use node::shared::state::SharedState;
use node::supervisor::storage_roles::{self, StorageRole};
use serde::{Deserialize, Serialize};
use types::{Incarnation, NodeId};
use wire::http::{ApiError, ErrorCode};
use wire::nodes::Node;
use wire::problems::ProblemCode;

use crate::safekeepers::copies;
use crate::safekeepers::handover::{self, changed_elsewhere};

/// A removed safekeeper holds nothing that is needed: if it does not end by itself in this time, it
/// is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Fewer members do not survive the loss of one.
pub const MEMBERS_MIN: usize = 3;

/// Whether a safekeeper counts in the quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SafekeeperState {
    /// It answers, with the disk that the quorum knows.
    Member,
    /// It answers, with another disk.
    #[serde(rename = "stranger")]
    NotAdmitted,
    /// It does not answer.
    Unreachable,
}

/// One safekeeper and its part in the quorum.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Safekeeper {
    /// Its number.
    #[schema(value_type = u32)]
    pub node_id: NodeId,
    /// The disk that it has; absent if it does not answer.
    #[schema(value_type = Option<String>)]
    pub incarnation: Option<Incarnation>,
    /// `member`, `stranger` (its disk is not the one that was admitted) or `unreachable`.
    #[schema(value_type = String)]
    pub state: SafekeeperState,
}

/// All safekeepers.
pub async fn list(state: &SharedState) -> Result<Vec<Safekeeper>, ApiError> {
    let catalog = state.catalog.get().await?;
    let all = state.storage.safekeepers().into_iter().map(async |safekeeper| {
        let node_id = safekeeper.node.node_id;
        let incarnation = safekeeper.status().await.ok().map(|status| status.incarnation);
        let standing = match incarnation {
            None => SafekeeperState::Unreachable,
            Some(incarnation) if catalog.quorum.contains(Member { node_id, incarnation }) => {
                SafekeeperState::Member
            }
            Some(_) => SafekeeperState::NotAdmitted,
        };
        Safekeeper { node_id, incarnation, state: standing }
    });
    Ok(join_all(all).await)
}

/// Admits the disk that a safekeeper has now in place of the one that it lost. Branches can be
/// written all the time.
pub async fn replace(state: &SharedState, node_id: NodeId) -> Result<Vec<Safekeeper>, ApiError> {
    let _changing = state.locks.quorum().await;
    complete_change(state).await?;

    let new = state.storage.safekeeper(node_id)?.member().await?;
    change_members(state, |members| {
        if members.contains(&new) {
            let message = format!(
                "safekeeper {node_id} still has the disk that the quorum knows: there is nothing \
                 to replace"
            );
            return Err(ApiError::conflict(ErrorCode::SafekeeperIsMember, message));
        }
        members.retain(|member| member.node_id != node_id);
        members.push(new);
        Ok(())
    })
    .await
}

/// Starts one more safekeeper on this machine and admits it. Branches can be written all the time.
pub async fn add(state: &SharedState) -> Result<Vec<Safekeeper>, ApiError> {
    check_has_several(state)?;
    if state.node.roster.get().nodes.len() > 1 {
        let message = "other hosts have joined this cluster: 'varve node add' adds a safekeeper";
        return Err(ApiError::conflict(ErrorCode::ClusterHasNodes, message));
    }

    let _changing = state.locks.quorum().await;
    complete_change(state).await?;

    let mut nodes = state.cluster.safekeepers.all();
    let highest = nodes.iter().map(|node| node.node_id.0).max().unwrap_or_default();
    let node_id = NodeId(highest.max(state.node.roster.get().node_id_last.0) + 1);
    let new = new_nodes([node_id.0].into_iter()).map_err(internal)?;
    nodes.extend(new.clone());

    let id = safekeeper_id(node_id);
    state.processes.set_disposable(&id, true).map_err(internal)?;
    state.cluster.set_safekeepers(&nodes).map_err(internal)?;
    founding::register(&state.cluster, &state.node).await.map_err(internal)?;
    let new: Vec<StorageRole> = new.into_iter().map(StorageRole::Safekeeper).collect();
    storage_roles::start_all(state, &new).await?;

    let member = state.storage.safekeeper(node_id)?.member().await?;
    state.processes.set_disposable(&id, false).map_err(internal)?;
    change_members(state, |members| {
        members.push(member);
        Ok(())
    })
    .await
}

/// Goes on without a safekeeper, dead or alive, and deletes what it has. Branches can be written
/// all the time.
pub async fn remove(state: &SharedState, node_id: NodeId) -> Result<Vec<Safekeeper>, ApiError> {
    check_has_several(state)?;
    let _changing = state.locks.quorum().await;
    complete_change(state).await?;
    state.storage.safekeeper(node_id)?;
    if state.own_safekeepers().iter().all(|own| own.node_id != node_id) {
        let message = format!(
            "safekeeper {node_id} is on another host: 'varve node remove' takes it out of the \
             quorum"
        );
        return Err(ApiError::conflict(ErrorCode::ClusterHasNodes, message));
    }

    let catalog = state.catalog.get().await?;
    let quorum = catalog.quorum.clone();
    // It may have the best copy of a branch that waits for a recovery.
    if state
        .storage
        .answering_members()
        .await
        .iter()
        .any(|disk| disk.node_id == node_id && quorum.contains(*disk))
    {
        catalog.unrecovered().try_for_each(|branch| catalog.check_no_recovery_due(branch))?;
    }

    if !quorum.has_node(node_id) {
        // The catalog does not know this safekeeper: by removing it, the user has decided that
        // nothing there is needed.
        state.processes.set_disposable(&safekeeper_id(node_id), true).map_err(internal)?;
        delete_disposable(state, &quorum).await?;
        return list(state).await;
    }

    change_members(state, |members| {
        members.retain(|member| member.node_id != node_id);
        if members.len() < MEMBERS_MIN {
            let message = format!(
                "without safekeeper {node_id} the quorum would have {} members and would stop if \
                 one more failed: add one first, with 'varve safekeeper add'",
                members.len()
            );
            return Err(ApiError::conflict(ErrorCode::TooFewSafekeepers, message));
        }
        Ok(())
    })
    .await
}

/// Refuses to add or remove a safekeeper on a node that has exactly one.
fn check_has_several(state: &SharedState) -> Result<(), ApiError> {
    if state.node.entry.safekeepers.is_some() {
        return Ok(());
    }
    let message = "in this cluster each node has one safekeeper: 'varve node add' and 'varve node \
                   remove' change the quorum";
    Err(ApiError::conflict(ErrorCode::ClusterHasNodes, message))
}

/// Decides on a joint quorum, whose successors are what `change` makes of the present members, and
/// brings that change to its end.
async fn change_members(
    state: &SharedState,
    change: impl Fn(&mut Vec<Member>) -> Result<(), ApiError> + Sync,
) -> Result<Vec<Safekeeper>, ApiError> {
    state
        .catalog
        .update(|catalog| {
            if !catalog.quorum.successors.is_empty() {
                return Err(changed_elsewhere());
            }
            let mut successors = catalog.quorum.members.clone();
            change(&mut successors)?;
            let begun = catalog.begin_quorum_change(successors);
            begun.map_err(|error| ApiError::conflict(ErrorCode::QuorumInvalid, error.to_string()))
        })
        .await?;

    complete_change(state).await?;
    list(state).await
}

/// Finishes a decided change if there is one, and announces the quorum to members that have not
/// learned of it. Needs the lock of the quorum.
pub async fn complete_change(state: &SharedState) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    if !catalog.quorum.successors.is_empty() {
        handover::settle(state).await?;
    }

    let catalog = state.catalog.get().await?;
    let quorum = &catalog.quorum;
    copies::spread_quorum(state, &catalog).await?;

    // The only safekeeper of a node comes and goes with that node.
    if state.node.entry.safekeepers.is_some() {
        delete_disposable(state, quorum).await
    } else {
        Ok(())
    }
}

/// Ends disposable safekeepers that are in no quorum, not even with another disk, and deletes what
/// they have. Others that are in no quorum are named as problems.
async fn delete_disposable(state: &SharedState, quorum: &Configuration) -> Result<(), ApiError> {
    let mut kept = Vec::new();
    let mut disposable = Vec::new();
    for node in state.cluster.safekeepers.all() {
        if state.node.loopback.is_relayed(&node) {
            kept.push(node);
            continue;
        }

        let id = safekeeper_id(node.node_id);
        let is_member = quorum.has_node(node.node_id);
        let is_disposable = state.processes.is_disposable(&id);

        if is_member || is_disposable {
            state.problems.clear(ProblemCode::SafekeeperUnknown, &id);
        } else {
            let message = format!(
                "the catalog does not know {id}, which may have the newest WAL: if the object \
                 store was restored from a copy, bring the right one back. If nothing there is \
                 needed, 'varve safekeeper remove {}' deletes it",
                node.node_id
            );
            state.problems.set(ProblemCode::SafekeeperUnknown, &id, message);
        }

        if is_member && is_disposable {
            state.processes.set_disposable(&id, false).map_err(internal)?;
        }
        if is_disposable && !is_member { disposable.push(id) } else { kept.push(node) }
    }

    if disposable.is_empty() { Ok(()) } else { delete_safekeepers(state, disposable, kept).await }
}

/// Ends the safekeepers `ids` and deletes what they have. They are taken off the list last, leaving
/// only `kept`, so after a crash they are found again.
async fn delete_safekeepers(
    state: &SharedState,
    ids: Vec<String>,
    kept: Vec<Node>,
) -> Result<(), ApiError> {
    // Wait for starts that are under way: a process that is forgotten in the middle of its start
    // would live on.
    let mut stopping = Vec::new();
    for id in &ids {
        stopping.push(state.process_lock(id).lock_owned().await);
    }

    let processes = state.processes.clone();
    let cluster = state.cluster.clone();
    let delete = move || {
        for id in &ids {
            // Prevent a restart while it is still on the list.
            processes.keep_stopped(id)?;
            processes.stop(id, STOP_TIMEOUT)?;
            match std::fs::remove_dir_all(cluster.process_dir(id)) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error.into());
                }
                _ => tracing::info!("{id} is gone"),
            }
        }

        cluster.set_safekeepers(&kept)?;
        ids.iter().for_each(|id| processes.forget(id));
        Ok(())
    };
    blocking::run(delete).await?;
    founding::register(&state.cluster, &state.node).await.map_err(internal)
}
