//! Recovery after a majority of the safekeepers' disks is gone, or was restored from old copies: no
//! member is left that knows all that was committed.
//!
//! Then nothing starts by itself, because it would start without acknowledged commits. People bring
//! the real disks back, or decide to go on with what is left (`varve safekeeper recover`). For each
//! branch that is the newest log that can be found: on members that are left, in the archive, in
//! old copies, or as far as the pageserver has applied it.
//!
//! A branch whose branch point lies beyond what is left of its parent begins again where the parent
//! now ends. The parent will write other WAL there, which the branch would take for its own past.
//!
//! No endpoint runs from the first put of a recovery to its last. A parent that wrote in between
//! would hide that its child's branch point was lost, and a compute that has outlived the disks has
//! WAL that no safekeeper can get any more.
//!
//! A crash at any point is harmless: safekeepers get the timelines first, in a quorum that no
//! catalog names yet, and the catalog comes last. A repeated recovery finds those timelines. Disks
//! may have changed by then, so each attempt's quorum has its own generation, which the catalog
//! records before any safekeeper sees it.
//!
//! If the quorum is intact and only some timelines were left behind by its last changes, just those
//! are recovered, into the quorum that the catalog has. They count as left behind until the last
//! put, and none of their endpoints starts, so this recovery can be repeated too. All other
//! branches may run again if it fails.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use catalog::Catalog;
use catalog::branch::{Branch, Position, Stage};
use catalog::roles::safekeeper_id;
use consensus::{Configuration, Member};
use jiff::Timestamp;
use node::shared::state::SharedState;
use planner::observed::report::Report;
use serde::{Deserialize, Serialize};
use types::{Lsn, NodeId, Term, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::Applied;
use wire::safekeeper::{Boundary, TimelineState};

use crate::safekeepers::damage::Damage;
use crate::safekeepers::membership::{announce, knows_quorum};

/// Longest that a recovery waits for the nodes to kill their endpoints.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// A branch that goes on after its quorum was lost.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Recovered {
    /// Its name.
    pub branch: String,
    /// Where its history ends now. What was committed later is lost.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// Its branch point was lost. It has lost all its own changes, and begins again where its
    /// parent ends.
    #[serde(default)]
    pub begins_again: bool,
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

/// Refuses a recovery of the branches that were left behind if it is not needed, or if it could not
/// end. It would stop all endpoints for nothing.
async fn check_left_behind(state: &SharedState, catalog: &Catalog) -> Result<(), ApiError> {
    if catalog.branches_left_behind().next().is_none() {
        let advice = state.cluster.deployment().start_storage();
        let message = format!(
            "the safekeepers have not lost anything for good. 'varve safekeeper replace' admits a \
             new disk; {advice}"
        );
        return Err(ApiError::conflict(ErrorCode::QuorumNotLost, message));
    }

    let (quorum, reports) = (&catalog.quorum, state.storage.safekeeper_reports().await);
    let answers = |member: &Member| reports.iter().any(|report| report.member() == Some(*member));
    if !quorum.successors.is_empty() || !quorum.members.iter().all(answers) {
        let message = "a recovery needs all safekeepers of the quorum: start or replace those that \
                       'varve status' names, and repeat the command";
        return Err(ApiError::unavailable(ErrorCode::NoQuorum, message));
    }

    let damage = Damage::of(&reports);
    for branch in catalog.branches_left_behind() {
        if !quorum.has_majority(|member| damage.is_intact(member, branch.timeline_id)) {
            let message = format!(
                "most safekeepers have damaged files of '{}': replace one of their disks as \
                 'varve status' says, and repeat the command",
                branch.name_for_users()
            );
            return Err(ApiError::conflict(ErrorCode::NoQuorum, message));
        }
    }
    Ok(())
}

/// Makes a quorum of the disks that are there, with what is left of every branch. If the quorum is
/// not lost, recovers the branches that it has left behind.
pub async fn recover(state: &SharedState) -> Result<Vec<Recovered>, ApiError> {
    let _changing = state.locks.all().await;
    let outcome = try_to_recover(state).await;
    if outcome.is_err() {
        end_needless_recovery(state, &*state.catalog.get().await?).await?;
    }
    outcome
}

async fn try_to_recover(state: &SharedState) -> Result<Vec<Recovered>, ApiError> {
    let catalog = state.catalog.get().await?;
    let is_lost = check(state, &catalog.quorum).await.is_err();
    let planned = if is_lost {
        plan_quorum(state).await?
    } else {
        check_left_behind(state, &catalog).await?;
        let begin = |catalog: &mut Catalog| {
            catalog.begin_recovery()?;
            Ok(catalog.clone())
        };
        state.catalog.update(begin).await?
    };
    await_no_endpoints(state).await;
    let Remains { mut recovered, kept, lost } = recover_all(state, &planned, is_lost).await?;
    let mut new_starts = Vec::new();
    for (branch, at) in lost.into_iter().filter(|(branch, _)| !branch.deleting) {
        tracing::warn!(branch = branch.name, lsn = %at.lsn, "its branch point is lost");
        let start = last_boundary(state, at).await?;
        let (name, lsn) = (branch.name.clone(), start.lsn);
        recovered.push(Recovered { branch: name, lsn, begins_again: true });
        new_starts.push((branch, TimelineId(rand::random()), at.timeline_id, start));
    }
    recovered.sort_by(|one, other| one.branch.cmp(&other.branch));

    state
        .catalog
        .update(|catalog| {
            if !catalog.is_recovering
                || catalog.next_generation() != planned.next_generation()
                || !(is_lost || catalog.quorum == planned.quorum)
            {
                let message = "the safekeepers were changed from another control plane meanwhile: \
                               'varve safekeeper list' shows them";
                return Err(ApiError::conflict(ErrorCode::QuorumChanged, message));
            }
            catalog.quorum = planned.quorum.clone();
            for (id, term, end_lsn) in &kept {
                catalog.branches.change(*id, |branch| {
                    branch.quorum_term = *term;
                    branch.preparation.note_lost_wal(branch.pg_timeline_id, *end_lsn);
                });
            }
            for (branch, id, ancestor, start) in &new_starts {
                catalog.begin_again(branch, *id, *ancestor, *start, Timestamp::now())?;
            }
            for branch in planned.branches_left_behind() {
                catalog.left_behind.remove(&branch.timeline_id);
            }
            catalog.is_recovering = false;
            Ok(())
        })
        .await?;
    Ok(recovered)
}

/// The record boundary at the end of a recovered timeline. Its last WAL may be lost while the
/// pageserver has the pages.
async fn last_boundary(state: &SharedState, end: Position) -> Result<Boundary, ApiError> {
    let applied = state.pageserver_of(end.timeline_id).await?.applied_wal(end.timeline_id).await;
    match applied.ok().filter(|applied| applied.lsn == end.lsn) {
        Some(Applied { lsn, prev_record_lsn, .. }) => Ok(Boundary { lsn, prev_record_lsn }),
        None => state.storage.boundary(end.timeline_id, end.lsn).await,
    }
}

/// What is left of all branches.
#[derive(Default)]
struct Remains<'a> {
    recovered: Vec<Recovered>,
    /// Each timeline that goes on, with its highest term and the end of its WAL.
    kept: Vec<(TimelineId, Term, Lsn)>,
    /// The branches whose branch points are lost, each with the end of what is left of its past.
    lost: Vec<(&'a Branch, Position)>,
}

/// Recovers every branch if the quorum `is_lost`, and otherwise those that were left behind.
async fn recover_all<'a>(
    state: &SharedState,
    planned: &'a Catalog,
    is_lost: bool,
) -> Result<Remains<'a>, ApiError> {
    let mut branches = Vec::from_iter(planned.needed_branches());
    // Ancestors first.
    branches.sort_by_key(|branch| (branch.pg_timeline_id, branch.start_lsn));

    let mut remains = Remains::default();
    // For each timeline: how far its WAL is left, and where a child that leaves it later has to
    // begin instead.
    let mut ends: BTreeMap<TimelineId, (Lsn, Position)> = BTreeMap::new();
    for branch in branches {
        let timeline_id = branch.timeline_id;
        let beyond =
            |at: Position| ends.get(&at.timeline_id).filter(|(end, _)| at.lsn > *end).copied();
        if let Some((_, instead)) = branch.ancestor.and_then(beyond) {
            ends.insert(timeline_id, (Lsn::INVALID, instead));
            remains.lost.push((branch, instead));
            continue;
        }
        if !is_lost && !planned.left_behind.contains(&timeline_id) {
            continue;
        }

        let recovering = async {
            let applied = applied_wal(state, branch).await?;
            let (made, term) = recover_branch(state, planned, branch, applied).await?;
            Ok::<_, ApiError>((made, term, applied))
        };
        match recovering.await {
            Ok((made, term, applied)) => {
                let lsn = made.commit_lsn;
                tracing::warn!(branch = branch.name, %lsn, "recovered from what was left");
                remains.kept.push((timeline_id, term, made.flush_lsn));
                // The pageserver lets go of a deleted parent only when it has the pages at all
                // branch points.
                if !branch.deleting || applied.is_some() {
                    ends.insert(timeline_id, (made.flush_lsn, Position { timeline_id, lsn }));
                }
                if !branch.deleting {
                    let branch = branch.name.clone();
                    remains.recovered.push(Recovered { branch, lsn, begins_again: false });
                }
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
            Err(error) => {
                let message = format!("'{}' is not recovered: {error}", branch.name_for_users());
                return Err(ApiError { message, ..error });
            }
        }
    }
    Ok(remains)
}

/// Waits until all nodes have ended their endpoints. The computes of a node that does not follow
/// the catalog are deposed by the next starts.
async fn await_no_endpoints(state: &SharedState) {
    state.update_view().await;
    let version = state.node.view().catalog.as_ref().map_or(0, |catalog| catalog.version);
    let is_idle = |report: &Arc<Report>| report.catalog_version >= version && report.load() == 0;
    let all_are_idle = state.node.until(|view| view.reports.values().all(is_idle).then_some(()));
    if tokio::time::timeout(STOP_TIMEOUT, all_are_idle).await.is_err() {
        tracing::warn!("the recovery goes on although some node has not ended its endpoints");
    }
}

/// Lets endpoints run again if a recovery has not ended, and the quorum has a majority of its real
/// disks.
pub async fn end_needless_recovery(state: &SharedState, seen: &Catalog) -> Result<(), ApiError> {
    if !seen.is_recovering {
        return Ok(());
    }

    let disks = state.storage.answering_members().await;
    let end = |catalog: &mut Catalog| {
        catalog.is_recovering &= !catalog.quorum.has_majority(|member| disks.contains(&member));
        Ok(())
    };
    state.catalog.update(end).await
}

/// The catalog as it will be with a quorum of all safekeepers. Only the number of that quorum is
/// stored yet.
async fn plan_quorum(state: &SharedState) -> Result<Catalog, ApiError> {
    let members = state.storage.members().await?;
    state
        .catalog
        .update(|catalog| {
            let quorum = Configuration::new(catalog.begin_recovery()?, members.clone())
                .map_err(|error| ApiError::internal(error.to_string()))?;
            Ok(Catalog { quorum, ..catalog.clone() })
        })
        .await
}

/// How far the pageserver has applied a branch's WAL. It applies no more WAL of a deleted parent
/// that it has hidden, and may not have a new branch yet.
async fn applied_wal(state: &SharedState, branch: &Branch) -> Result<Option<Applied>, ApiError> {
    let is_new =
        branch.stage == Stage::Incomplete || state.catalog.get().await?.is_importing(branch);
    let has_none = |error: &ApiError| match error.status {
        StatusCode::GONE => branch.deleting,
        status => status == StatusCode::NOT_FOUND && is_new,
    };
    match state.pageserver_of(branch.timeline_id).await?.applied_wal(branch.timeline_id).await {
        Err(error) if has_none(&error) => Ok(None),
        applied => applied.map(Some),
    }
}

/// Lets the member with the newest remains make the timeline, and the others copy it. Returns the
/// timeline, and the highest term that a member knows. If nothing was `applied`, whatever is left
/// will do.
async fn recover_branch(
    state: &SharedState,
    planned: &Catalog,
    branch: &Branch,
    applied: Option<Applied>,
) -> Result<(TimelineState, Term), ApiError> {
    let quorum = &planned.quorum;
    let applied = applied.unwrap_or(Applied {
        lsn: branch.start_lsn,
        prev_record_lsn: branch.prev_record_lsn,
        term: Term(0),
    });

    let mut candidates = Vec::new();
    for member in quorum.voters() {
        let remains = state.storage.newest_remains(member.node_id, branch.timeline_id).await?;
        candidates.push((remains, member.node_id));
    }
    candidates.sort_by_key(|(remains, _)| Reverse(*remains));

    let candidates = candidates.into_iter().map(|(_, node_id)| node_id).collect();
    let made = make_timeline(state, planned, branch, applied, candidates).await?;

    // All of this log counts as committed, so no member may go on with a shorter one.
    let kept = Applied { lsn: made.flush_lsn, term: made.last_log_term, ..applied };
    let reports = announce(state, quorum, branch, Some(kept)).await;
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
    Ok((made, reports.iter().map(|report| report.term).max().unwrap_or_default()))
}

/// Has the first of the `candidates` that can do so make the timeline.
///
/// A disk that was not lost may have a damaged copy, or less than the page store or the archive.
/// Then the next one makes a newer log. If no other is left, a lagging copy has to give way.
async fn make_timeline(
    state: &SharedState,
    planned: &Catalog,
    branch: &Branch,
    applied: Applied,
    candidates: Vec<NodeId>,
) -> Result<TimelineState, ApiError> {
    let mut first_refusal = None;
    for replaces_lagging_copy in [false, true] {
        for node_id in &candidates {
            let storage = &state.storage;
            match storage
                .recover_timeline(*node_id, planned, branch, applied, replaces_lagging_copy)
                .await
            {
                Err(error) if error.status == StatusCode::CONFLICT => {
                    first_refusal.get_or_insert(error);
                }
                made => return made,
            }
        }
    }
    Err(first_refusal.unwrap_or_else(|| ApiError::internal("there is no safekeeper")))
}

#[cfg(test)]
mod tests {
    use types::{Generation, Incarnation};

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
