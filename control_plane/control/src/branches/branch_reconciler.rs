//! Carries out the steps that make storage agree with the branches in the catalog.
//!
//! The catalog alone says what is left to do, so a branch at rest costs no request. Each step is
//! idempotent and is recorded in the catalog after it has been done. After a crash, the next
//! control plane repeats it.
//!
//! # Deleted parents (hazard H-S8)
//! A deleted branch with children is reduced on the pageserver to what they need, once all of them
//! exist there. Its WAL goes with its last child, or earlier if the pageserver has handed all its
//! pages down and deleted it: `garbage` notices that.

use std::time::Duration;

use axum::http::StatusCode;
use catalog::Catalog;
use catalog::branch::{Branch, BranchId, Recovery, Stage};

use node::shared::state::SharedState;
use planner::actions::Step;
use planner::decisions::steps::due;
use tokio::time::{Instant, sleep};
use types::{HasCause as _, TimelineId};
use wire::http::ApiError;
use wire::problems::ProblemCode;

use crate::branches::{first_data, retention_reconciler};
use crate::safekeepers::lost_quorum::Recovered;
use crate::safekeepers::{copies, recovery};
use crate::{endpoints, usage};

/// How long a request to delete a branch waits for the branch's data to be gone.
const TIMEOUT: Duration = Duration::from_secs(5);
/// While this many branches lack their storage, requests for further ones wait for theirs.
pub(super) const INCOMPLETE_MAX: usize = 64;
/// See [`await_pause`].
const PAUSE: Duration = Duration::from_millis(20);

/// Runs a step for the planner.
pub async fn attempt_in_background(
    state: &SharedState,
    id: TimelineId,
    step: Step,
) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let Some(branch) = catalog.branches.get(id) else { return Ok(()) };
    let (_quorum, _changing) = match step {
        // These may take long, and concern nothing that users can still change.
        Step::Delete | Step::Reduce | Step::Recover => (None, None),
        // The next branch need not wait for the storage of this one.
        Step::Complete => {
            await_pause(state).await?;
            (Some(state.locks.shared().await), None)
        }
        _ => (None, Some(state.locks.project(branch.project()).await)),
    };
    attempt(state, id, step).await
}

/// How many branches lack their storage.
pub(super) fn count_incomplete(catalog: &Catalog) -> usize {
    catalog.branches.watched().filter(|branch| branch.stage == Stage::Incomplete).count()
}

/// Waits until no further branch comes, or many wait. A branch's storage takes ten syncs, which
/// would delay the one put of the next branch. A request that needs the storage makes it at once.
async fn await_pause(state: &SharedState) -> Result<(), ApiError> {
    let mut before = 0;
    loop {
        let count = count_incomplete(&*state.catalog.get().await?);
        if count <= before || count >= INCOMPLETE_MAX / 2 {
            return Ok(());
        }
        before = count;
        sleep(PAUSE).await;
    }
}

/// Creates what storage lacks of a branch. Needs the lock of its project.
pub async fn complete(state: &SharedState, id: TimelineId) -> Result<(), ApiError> {
    recover(state, id).await?;
    first_data::make(state, id).await?;
    attempt(state, id, Step::Complete).await
}

/// Recovers a timeline and its ancestors now, if that is due. Its branch gets another timeline if
/// its branch point turns out to be lost.
pub async fn recover(state: &SharedState, id: TimelineId) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let Some(branch) = catalog.branches.get(id) else { return Ok(()) };
    let due = catalog.branches.lineage(branch).filter(|older| older.awaits_recovery());
    for timeline in Vec::from_iter(due).into_iter().rev() {
        attempt(state, timeline.timeline_id, Step::Recover).await.map_err(|error| {
            let [name, failed] = [branch, timeline].map(Branch::name_for_users);
            let message = if name == failed {
                format!("'{name}' is not recovered: {error}")
            } else {
                format!("'{name}' waits for its parent, and '{failed}' is not recovered: {error}")
            };
            // The branch exists, whatever storage lacks of it.
            let is_missing = error.status == StatusCode::NOT_FOUND;
            let status = if is_missing { StatusCode::INTERNAL_SERVER_ERROR } else { error.status };
            ApiError { message, status, ..error }
        })?;
    }
    Ok(())
}

/// Waits until these branches are recovered. One that fails holds up no other, and is named at the
/// end.
pub async fn await_recoveries(
    state: &SharedState,
    ids: Vec<BranchId>,
) -> Result<Vec<Recovered>, ApiError> {
    let mut recovered = Vec::new();
    let mut failures = Vec::new();
    for id in ids {
        let Some(seen) = state.catalog.get().await?.branches.live(id).cloned() else { continue };
        let outcome = recover(state, seen.timeline_id).await;
        let catalog = state.catalog.get().await?;
        let Some(now) = catalog.branches.live(id) else { continue };
        let branch = now.name.clone();
        match now.recovery {
            Some(Recovery::Resumed { lsn }) => {
                recovered.push(Recovered { branch, lsn, begins_again: false })
            }
            Some(Recovery::BeganAgain) => {
                recovered.push(Recovered { branch, lsn: now.start_lsn, begins_again: true })
            }
            // Nobody waits for a deleted project.
            _ if catalog.check_project(now.project()).is_err() => {}
            _ => failures.extend(outcome.err()),
        }
    }

    recovered.sort_by(|one, other| one.branch.cmp(&other.branch));
    let Some(first) = failures.first() else { return Ok(recovered) };
    let message = format!(
        "{} of {} branches are recovered. Varve keeps trying the others, which 'varve status' \
         names. {first}",
        recovered.len(),
        recovered.len() + failures.len()
    );
    Err(ApiError { message, ..first.clone() })
}

/// Returns once the branch `name` has its storage, for a request that needs that.
pub async fn await_storage(state: &SharedState, name: &str) -> Result<(), ApiError> {
    recover(state, state.catalog.get().await?.live_branch(name)?.timeline_id).await?;
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    if branch.stage == Stage::Complete {
        return Ok(());
    }
    let _changing = state.locks.project(branch.project()).await;
    complete(state, branch.timeline_id).await
}

/// Completes the new branches of a project before a retention period changes, since nothing pins
/// their branch points yet. One that cannot be completed is a problem of the cluster, and prevents
/// nothing.
pub async fn pin_new_branches(state: &SharedState, project: &str) {
    let Ok(catalog) = state.catalog.get().await else { return };
    let is_own = |id| catalog.branches.get(id).is_some_and(|branch| branch.project() == project);
    for (id, _) in
        due(&catalog).into_iter().filter(|(id, step)| *step == Step::Complete && is_own(*id))
    {
        let _ = attempt(state, id, Step::Complete).await;
    }
}

/// As [`complete`], for all branches that need it, and gives all timelines their retention. What
/// fails stays a problem of the cluster.
pub async fn complete_all(state: &SharedState, catalog: &Catalog) {
    for (id, _) in due(catalog).into_iter().filter(|(_, step)| *step == Step::Complete) {
        let _ = attempt(state, id, Step::Complete).await;
    }
    let _ = retention_reconciler::reconcile_and_report(state).await;
}

/// Deletes a branch for its users, and leaves its data to the planner. Needs the lock of its
/// project.
///
/// The branch is marked first, and loses its name when no process of it is left.
pub async fn begin_deletion(state: &SharedState, branch: &Branch) -> Result<(), ApiError> {
    state.catalog.update(|catalog| Ok(catalog.delete_branch(branch)?)).await?;
    free_name(state, branch).await
}

/// Removes the endpoints of a branch that has just been marked as deleted.
pub async fn free_name(state: &SharedState, branch: &Branch) -> Result<(), ApiError> {
    state.problems.clear_subject(&branch.name);
    attempt(state, branch.timeline_id, Step::FreeName).await
}

/// Waits briefly until no step is left for a branch and its ancestors. Returns whether that
/// happened in time.
pub async fn await_done(state: &SharedState, branch: &Branch) -> Result<bool, ApiError> {
    let ids: Vec<TimelineId> = state
        .catalog
        .get()
        .await?
        .branches
        .lineage(branch)
        .map(|branch| branch.timeline_id)
        .collect();

    let began = Instant::now();
    loop {
        let catalog = state.catalog.get().await?;
        let is_done = ids
            .iter()
            .filter_map(|id| catalog.branches.get(*id))
            .all(|branch| Step::of(&catalog, branch).is_none());
        // A deletion needs every safekeeper.
        let is_blocked = state.storage.has_silent_safekeeper() && began.elapsed() > TIMEOUT / 10;
        if is_done || is_blocked || began.elapsed() > TIMEOUT {
            return Ok(is_done);
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Runs a step if it is still the branch's next one. A failure is listed as a problem of the
/// cluster until the step succeeds.
async fn attempt(state: &SharedState, id: TimelineId, step: Step) -> Result<(), ApiError> {
    let _turn = copies::lock_timeline(state, id).await;
    let catalog = state.catalog.get().await?;
    let Some(branch) =
        catalog.branches.get(id).filter(|branch| Step::of(&catalog, branch) == Some(step))
    else {
        return Ok(());
    };

    let name = branch.name_for_users();
    let (code, mut meaning) = problem_of(step, name);
    if step == Step::Recover
        && let names @ [_, ..] = &catalog.branches.descendant_names(id)[..]
    {
        meaning += &format!(", which also holds up '{}'", names.join("', '"));
    }
    // The timeline that an import has filled loses nothing by its reduction.
    if step == Step::Delete || (step == Step::Reduce && !branch.is_followed) {
        state.problems.set(code, name, format!("{meaning}, and is being deleted"));
    }

    let outcome = perform(state, &catalog, branch, step).await;
    match &outcome {
        Ok(()) => state.problems.clear(code, name),
        Err(error) => {
            tracing::warn!("{meaning}: {error}");
            state.problems.set(
                code,
                name,
                error.explain(format!("{meaning}. Varve keeps retrying: {error}")),
            );
        }
    }

    outcome
}

async fn perform(
    state: &SharedState,
    catalog: &Catalog,
    branch: &Branch,
    step: Step,
) -> Result<(), ApiError> {
    let id = branch.timeline_id;
    match step {
        Step::GiveUp => advance(state, id, Stage::Draft, Stage::Incomplete).await,
        Step::FreeName => {
            endpoints::remove(state, &branch.name).await?;
            state.catalog.update_branch(id, Branch::hide).await
        }
        Step::Delete => {
            usage::count_last_wal(state, catalog, branch).await;
            state.storage.delete_timeline(catalog, branch).await?;
            let forget = |catalog: &mut Catalog| {
                catalog.forget_branch(id);
                Ok(())
            };
            state.catalog.update(forget).await
        }
        Step::Complete => {
            // An importer makes its timeline there itself.
            if !catalog.is_importing(branch) {
                state.storage.pageserver_of(catalog, branch).create_timeline(branch).await?;
            }
            copies::create_missing_timelines(state, catalog, branch).await?;
            // Answers only if a majority has the timeline.
            state.storage.commit_lsn(id, &catalog.quorum).await?;
            advance(state, id, Stage::Incomplete, Stage::Complete).await
        }
        Step::Recover => Box::pin(recovery::recover(state, catalog, branch)).await,
        Step::Reduce => {
            state.storage.hide(catalog, branch).await?;
            advance(state, id, Stage::Complete, Stage::Reduced).await
        }
        Step::MergeGone => {
            let merge = |catalog: &mut Catalog| {
                catalog.branches.merge_gone_ancestors(id);
                Ok(())
            };
            state.catalog.update(merge).await
        }
    }
}

/// Records a branch's next stage, unless another control plane has already advanced the branch.
pub async fn advance(
    state: &SharedState,
    id: TimelineId,
    from: Stage,
    to: Stage,
) -> Result<(), ApiError> {
    state
        .catalog
        .update_branch(id, |branch| {
            branch.stage = if branch.stage == from { to } else { branch.stage }
        })
        .await
}

/// The code of the problem while this step fails, and what the failure means for the branch
/// `name`.
fn problem_of(step: Step, name: &str) -> (ProblemCode, String) {
    match step {
        Step::Complete => (
            ProblemCode::BranchIncomplete,
            format!("the storage of '{name}' is not complete ('varve branch delete' abandons it)"),
        ),
        Step::Recover => (ProblemCode::BranchIncomplete, format!("'{name}' is not recovered")),
        Step::GiveUp | Step::FreeName | Step::Delete | Step::Reduce | Step::MergeGone => (
            ProblemCode::Deletion,
            format!(
                "data of the deleted branch '{name}', or from before it was restored or \
                 refreshed, is still there"
            ),
        ),
    }
}
