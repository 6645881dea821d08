//! Recovery after a majority of the safekeepers' disks is gone, or was restored from old copies: no
//! member is left that knows all that was committed.
//!
//! Then nothing starts by itself, because it would start without acknowledged commits. People bring
//! the real disks back, or decide to go on with what is left (`varve safekeeper recover`). For each
//! branch that is the newest log that can be found: on members that are left, in the archive, in
//! old copies, or as far as the pageserver has applied it.
//!
//! A crash at any point is harmless: safekeepers get the timelines first, in a quorum that no
//! catalog names yet, and the catalog comes last. A repeated recovery finds those timelines. Disks
//! may have changed by then, so each attempt's quorum has its own generation, which the catalog
//! records before any safekeeper sees it.

use std::cmp::Reverse;

use axum::http::StatusCode;
use catalog::Catalog;
use catalog::branch::{Branch, Stage};
use catalog::placement::SeenEndpoint;
use catalog::roles::{EndpointKind, safekeeper_id};
use consensus::{Configuration, Member};
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::{Lsn, Term};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::Applied;

use crate::safekeepers::membership::{announce, knows_quorum};

/// A branch that goes on after its quorum was lost.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Recovered {
    /// Its name.
    pub branch: String,
    /// Where its history ends now. What was committed later is lost.
    #[schema(value_type = String)]
    pub lsn: Lsn,
}

/// What people should know if too few members of the quorum are left. `disks` are those that the
/// safekeepers have now; members that do not answer are not in it, and may come back.
pub fn describe_loss(quorum: &Configuration, disks: &[Member]) -> Option<String> {
    let is_lost = |member: Member| {
        !disks.contains(&member) && disks.iter().any(|disk| disk.node_id == member.node_id)
    };
    if quorum.has_majority(|member| !is_lost(member)) {
        return None;
    }

    let lost = quorum
        .voters()
        .into_iter()
        .filter(|member| is_lost(*member))
        .map(|member| safekeeper_id(member.node_id));
    Some(format!(
        "{} lost their disks, or have old copies of them: too few are left to know what was \
         committed. Bring the real disks back, or continue without the commits that only they \
         had: 'varve safekeeper recover'",
        lost.collect::<Vec<_>>().join(", ")
    ))
}

/// Refuses to go on if so many members are gone for good that the others cannot know what was
/// committed.
pub async fn check(state: &SharedState, quorum: &Configuration) -> Result<(), ApiError> {
    let has_none =
        quorum.voters().iter().all(|member| state.storage.safekeeper(member.node_id).is_err());
    let loss = if has_none && state.node.is_standalone() {
        Some(
            "this machine has none of the quorum's safekeepers. Bring them back, or continue \
              without the commits that only they had: 'varve safekeeper recover'"
                .into(),
        )
    } else {
        describe_loss(quorum, &state.storage.answering_members().await)
    };
    loss.map_or(Ok(()), |message| Err(ApiError::conflict(ErrorCode::QuorumLost, message)))
}

/// Makes a quorum of the disks that are there, with what is left of every branch.
pub async fn recover(state: &SharedState) -> Result<Vec<Recovered>, ApiError> {
    let _changing = state.locks.all().await;
    let catalog = state.catalog.get().await?;
    if check(state, &catalog.quorum).await.is_ok() {
        let advice = state.cluster.deployment().start_storage();
        let message = format!(
            "the safekeepers have not lost anything for good. 'varve safekeeper replace' admits a \
             new disk; {advice}"
        );
        return Err(ApiError::conflict(ErrorCode::QuorumNotLost, message));
    }

    let planned = plan_quorum(state).await?;
    let mut recovered = Vec::new();
    let mut terms = Vec::new();
    for branch in planned.needed_branches() {
        match recover_branch(state, &planned, branch).await {
            Ok((lsn, term)) => {
                tracing::warn!(
                    branch = branch.name,
                    %lsn,
                    "recovered from what was left of its quorum"
                );
                terms.push((branch.timeline_id, term));
                recovered.extend(
                    (!branch.deleting).then(|| Recovered { branch: branch.name.clone(), lsn }),
                );
            }
            // This deleted parent's children have their pages in the object store, and must not
            // stay down because its WAL is lost.
            Err(error) if branch.stage == Stage::Reduced => {
                tracing::error!(
                    branch = branch.name,
                    "no branch can begin in this deleted parent's part of history any more: \
                     {error}"
                );
            }
            Err(error) => return Err(error),
        }
    }

    state
        .catalog
        .update(|catalog| {
            if catalog.next_generation().0 != planned.quorum.generation.0 + 1 {
                let message = "the safekeepers were changed from another control plane meanwhile: \
                               'varve safekeeper list' shows them";
                return Err(ApiError::conflict(ErrorCode::QuorumChanged, message));
            }
            catalog.quorum = planned.quorum.clone();
            for (id, term) in &terms {
                catalog.branches.change(*id, |branch| branch.quorum_term = *term);
            }
            restart_replicas(catalog)
        })
        .await?;
    Ok(recovered)
}

/// Takes all replicas from their nodes, so that they start again. They may have replayed WAL that
/// is lost now, or have started without any.
fn restart_replicas(catalog: &mut Catalog) -> Result<(), ApiError> {
    let placed = catalog
        .live_branches()
        .filter(|branch| branch.placement(EndpointKind::Replica).node_id.is_some());
    let replicas: Vec<SeenEndpoint> =
        placed.map(|branch| SeenEndpoint::of(branch, EndpointKind::Replica)).collect();
    for replica in &replicas {
        catalog.release(replica, true)?;
    }
    Ok(())
}

/// The catalog as it will be with a quorum of all safekeepers. Only the number of that quorum is
/// stored yet.
async fn plan_quorum(state: &SharedState) -> Result<Catalog, ApiError> {
    let members = state.storage.members().await?;
    state
        .catalog
        .update(|catalog| {
            let generation = catalog.next_generation();
            catalog.recovery_generation = Some(generation);
            let quorum = Configuration::new(generation, members.clone())
                .map_err(|error| ApiError::internal(error.to_string()))?;
            Ok(Catalog { quorum, ..catalog.clone() })
        })
        .await
}

/// Lets the member with the newest remains make the timeline, and the others copy it. Returns where
/// the timeline ends, and the highest term that a member knows.
async fn recover_branch(
    state: &SharedState,
    planned: &Catalog,
    branch: &Branch,
) -> Result<(Lsn, Term), ApiError> {
    let quorum = &planned.quorum;
    let applied = match state.storage.applied_wal(branch.timeline_id).await {
        // The pageserver applies no more WAL of a deleted parent: whatever is left will do.
        Err(error) if branch.deleting && error.status == StatusCode::GONE => Applied {
            lsn: branch.start_lsn,
            prev_record_lsn: branch.prev_record_lsn,
            term: Term(0),
        },
        applied => applied?,
    };

    let mut candidates = Vec::new();
    for member in quorum.voters() {
        let remains = state.storage.newest_remains(member.node_id, branch.timeline_id).await?;
        candidates.push((remains, member.node_id));
    }
    candidates.sort_by_key(|(remains, _)| Reverse(*remains));

    let mut made = Err(ApiError::internal("there is no safekeeper"));
    for (_, node_id) in candidates {
        made = state.storage.recover_timeline(node_id, planned, branch, applied).await;
        // A disk that was not lost may have less than the page store: then the next one makes a
        // newer log.
        if !made.as_ref().is_err_and(|error| error.status == StatusCode::CONFLICT) {
            break;
        }
    }
    let made = made?;

    let reports = announce(state, quorum, branch, Some(applied)).await;
    let knows = |member| knows_quorum(&reports, member, quorum);
    let mut is_recovered = quorum.has_majority(knows);
    for member in quorum.voters().into_iter().filter(|member| !knows(*member)) {
        // No member may go on with an old log. A member that cannot read its copy counts as having
        // none.
        is_recovered &= matches!(
            state.storage.newest_remains(member.node_id, branch.timeline_id).await,
            Ok(None)
        );
    }

    if !is_recovered {
        let message = format!(
            "not all safekeepers have received '{}': repeat the command once they answer",
            branch.name
        );
        return Err(ApiError::unavailable(ErrorCode::NoQuorum, message));
    }
    Ok((made.commit_lsn, reports.iter().map(|report| report.term).max().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use types::{Generation, Incarnation, NodeId};

    use super::*;

    #[test]
    fn those_who_are_away_are_not_lost() {
        let member =
            |node, disk| Member { node_id: NodeId(node), incarnation: Incarnation([disk; 16]) };
        let quorum =
            Configuration::new(Generation(1), (1..=3).map(|node| member(node, 0)).collect())
                .unwrap();

        assert_eq!(describe_loss(&quorum, &[]), None);
        assert_eq!(describe_loss(&quorum, &[member(1, 9), member(2, 0)]), None);
        let message = describe_loss(&quorum, &[member(1, 9), member(3, 9)]).unwrap();
        assert!(message.starts_with("safekeeper-1, safekeeper-3 lost"), "{message}");
    }
}
