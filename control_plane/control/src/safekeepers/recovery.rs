//! Recovers one timeline. `planner::timeline::recovery` decides, and has the crash story.

use std::time::Duration;

use axum::http::StatusCode;
use catalog::Catalog;
use catalog::branch::{Branch, Stage};
use catalog::recovery::RecoveredLog;
use catalog::roles::EndpointKind;
use consensus::Committed;
use futures::future::try_join_all;
use jiff::Timestamp;
use node::shared::state::SharedState;
use planner::observed::view::View;
use planner::timeline::recovery::{Answer, RecoveryState};
use types::{Term, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::Applied;
use wire::safekeeper::Boundary;

use crate::safekeepers::copies::announce;

/// Longest wait for the nodes to kill the branch's endpoints, and for its pageserver to start.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Gives the quorum what is left of a timeline, and lets its endpoints run again.
pub async fn recover(
    state: &SharedState,
    catalog: &Catalog,
    branch: &Branch,
) -> Result<(), ApiError> {
    let id = branch.timeline_id;
    await_nodes(state, branch).await;
    let recovering = async {
        let applied = applied_wal(state, catalog, branch).await?;
        Ok::<_, ApiError>((make_log(state, catalog, branch, applied).await?, applied))
    };
    let (log, applied) = match recovering.await {
        // This deleted parent's children have their pages in the object store, and must not stay
        // down because its WAL is damaged.
        Err(error)
            if branch.stage == Stage::Reduced
                && error.status != StatusCode::SERVICE_UNAVAILABLE =>
        {
            tracing::error!(
                branch = branch.name,
                "no branch can begin in this deleted parent's part of history any more: {error}"
            );
            (RecoveredLog { end: branch.start_lsn, term: branch.quorum_term }, None)
        }
        outcome => outcome?,
    };

    if let Some(Applied { lsn, .. }) = applied.filter(|applied| applied.lsn > log.end) {
        return Err(ApiError::internal(format!(
            "its recovered log ends at {}, and the pageserver has applied WAL up to {lsn}",
            log.end
        )));
    }

    let new_branch_point = match applied {
        _ if catalog.branches_beyond(id, log.end).is_empty() => None,
        // The pageserver lets go of a deleted parent only when it has the pages at all branch
        // points.
        None if branch.deleting => None,
        // The last WAL may be lost while the pageserver has the pages.
        Some(Applied { lsn, prev_record_lsn, .. }) if lsn == log.end => {
            Some(Boundary { lsn, prev_record_lsn })
        }
        _ => Some(state.storage.boundary(id, log.end).await?),
    };
    let end = |newest: &mut Catalog| {
        newest.end_recovery(branch, &catalog.quorum, log)?;
        if let Some(point) = new_branch_point {
            newest.begin_again_at(id, point, || TimelineId(rand::random()), Timestamp::now())?;
        }
        Ok(())
    };
    state.catalog.update(end).await?;
    tracing::warn!(branch = branch.name, lsn = %log.end, "recovered from what was left");
    Ok(())
}

/// A compute that has outlived the disks has WAL that no safekeeper can get any more. If its node
/// does not follow the catalog, the recovered log deposes it.
async fn await_nodes(state: &SharedState, branch: &Branch) {
    let are_ready = |view: &View| {
        let has_process =
            |kind| view.reports.keys().any(|id| view.may_have_process(*id, branch, kind));
        let has_pages = view.has_pageserver(view.pageserver_of(branch));
        (has_pages && !EndpointKind::all().any(has_process)).then_some(())
    };
    let _ = tokio::time::timeout(TIMEOUT, state.node.until(are_ready)).await;
}

/// How far the pageserver has applied a branch's WAL. It applies no more WAL of a deleted parent
/// that it has hidden, and may not have a new branch yet.
async fn applied_wal(
    state: &SharedState,
    catalog: &Catalog,
    branch: &Branch,
) -> Result<Option<Applied>, ApiError> {
    let is_new = branch.stage == Stage::Incomplete || catalog.is_importing(branch);
    match state.storage.pageserver_of(catalog, branch).applied_wal(branch.timeline_id).await {
        Err(error) if error.status == StatusCode::GONE && branch.deleting => Ok(None),
        Err(error) if error.status == StatusCode::NOT_FOUND && is_new => Ok(None),
        applied => applied.map(Some),
    }
}

/// Runs the state machine. If nothing was `applied`, whatever is left will do.
async fn make_log(
    state: &SharedState,
    catalog: &Catalog,
    branch: &Branch,
    applied: Option<Applied>,
) -> Result<RecoveredLog, ApiError> {
    let Boundary { lsn, prev_record_lsn } = branch.start();
    let applied = applied.unwrap_or(Applied { lsn, prev_record_lsn, term: Term(0) });
    let storage = &state.storage;
    let mut first_refusal = None;
    let mut recovery = RecoveryState::Asking;
    loop {
        let answer = match recovery {
            RecoveryState::Asking | RecoveryState::Checking(..) => {
                let asked = catalog.quorum.voters().into_iter().map(async |member| {
                    let log = storage.newest_remains(member.node_id, branch.timeline_id).await;
                    log.map(|log| (member, log))
                });
                Answer::Logs(try_join_all(asked).await?)
            }
            RecoveryState::Making(attempt, _) => {
                match storage.recover_timeline(attempt, catalog, branch, applied).await {
                    Ok(made) => {
                        first_refusal = None;
                        Answer::Made(Committed { lsn: made.flush_lsn, term: made.last_log_term })
                    }
                    Err(error) if error.status == StatusCode::CONFLICT => {
                        first_refusal.get_or_insert(error);
                        Answer::Refused
                    }
                    Err(error) => return Err(error),
                }
            }
            RecoveryState::Copying(Committed { lsn, term }) => {
                let kept = Applied { lsn, term, ..applied };
                Answer::Told(announce(state, &catalog.quorum, branch, Some(kept)).await)
            }
            RecoveryState::Done(log) => return Ok(log),
            RecoveryState::Failed => {
                let message = "some safekeepers do not answer, or have damaged files of it. \
                               'varve status' names them";
                return Err(
                    first_refusal.unwrap_or(ApiError::unavailable(ErrorCode::NoQuorum, message))
                );
            }
        };
        recovery = recovery.step(&catalog.quorum, answer);
    }
}
