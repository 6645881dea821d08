//! Reconciles storage with the branches in the catalog, and retries until the two agree.
//!
//! The catalog alone says what is left to do, so a branch at rest costs no request. Each step is
//! idempotent and is recorded in the catalog after it has been done. After a crash, the next
//! control plane repeats it.
//!
//! # Deleted parents (hazard H-S8)
//! A deleted branch with children is reduced on the pageserver to what they need, once all of them
//! exist there. Its WAL goes with its last child, or earlier if the pageserver has handed all its
//! pages down and deleted it: `garbage` notices that.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::{Instant, sleep};
use types::TimelineId;
use wire::http::ApiError;
use wire::problems::ProblemCode;

use crate::branch::{Branch, Stage};
use crate::catalog::Catalog;
use crate::retention::reconciler;
use crate::state::SharedState;
use crate::{endpoints, membership};

/// How long a request to delete a branch waits for the branch's data to be gone.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The delay between two attempts.
const DELAY: Duration = Duration::from_secs(10);
/// The number of steps that run at the same time.
const PARALLEL: usize = 16;

/// The next thing to do about one branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Take a draft away from its restore, which has failed or died.
    GiveUp,
    /// Remove the endpoints of a deleted branch, and free its name.
    FreeName,
    /// Delete its timeline everywhere, and forget it.
    Delete,
    /// Make its timeline where that is missing.
    Complete,
    /// Tell the pageserver to keep only what its children need.
    Reduce,
    /// Let one entry of the catalog stand for this timeline and its ancestor, which are both gone.
    MergeGone,
}

impl Step {
    fn of(catalog: &Catalog, branch: &Branch) -> Option<Step> {
        let children = || catalog.branches.children(branch.timeline_id);
        let may_lack_storage =
            |child: &Branch| matches!(child.stage, Stage::Draft | Stage::Incomplete);
        match branch.stage {
            Stage::Draft => Some(Step::GiveUp),
            _ if branch.deleting && !branch.is_hidden() => Some(Step::FreeName),
            _ if branch.deleting && children().next().is_none() => Some(Step::Delete),
            Stage::Incomplete => Some(Step::Complete),
            Stage::Complete if branch.deleting && !children().any(may_lack_storage) => {
                Some(Step::Reduce)
            }
            Stage::Gone if catalog.branches.gone_ancestor(branch).is_some() => {
                Some(Step::MergeGone)
            }
            _ => None,
        }
    }

    /// The code of the problem while this step fails, and what the failure means for the branch
    /// `name`.
    fn problem(self, name: &str) -> (ProblemCode, String) {
        match self {
            Step::Complete => (
                ProblemCode::BranchIncomplete,
                format!(
                    "the storage of '{name}' is not complete ('varve branch delete' gives it up)"
                ),
            ),
            Step::GiveUp | Step::FreeName | Step::Delete | Step::Reduce | Step::MergeGone => (
                ProblemCode::Deletion,
                format!(
                    "data of the deleted branch '{name}', or from before it was restored, is \
                     still there"
                ),
            ),
        }
    }
}

/// What is to be done now, ancestors first.
fn due(catalog: &Catalog) -> Vec<(TimelineId, Step)> {
    let mut due: Vec<(&Branch, Step)> = catalog
        .branches
        .watched()
        .filter_map(|branch| Some((branch, Step::of(catalog, branch)?)))
        .collect();
    due.sort_by_key(|(branch, _)| branch.pg_timeline_id);
    due.into_iter().map(|(branch, step)| (branch.timeline_id, step)).collect()
}

/// Runs the steps that are due, until the control plane exits.
///
/// The loop also polls without being woken: a change whose put seemed to have failed may appear in
/// the catalog later.
pub async fn keep_reconciling(state: Arc<SharedState>) {
    loop {
        if let Err(error) = state.catalog.settle().await {
            tracing::warn!("a change of the catalog is still open: {error}");
        }

        let due = state.catalog.get().await.map(|catalog| due(&catalog)).unwrap_or_default();
        let attempts =
            futures::stream::iter(due).map(|(id, step)| attempt_in_background(&state, id, step));
        let succeeded: Vec<bool> = attempts.buffer_unordered(PARALLEL).collect().await;

        if let Err(error) = reconciler::reconcile_in_background(&state).await {
            // The failure is already listed as a problem of the branch or of the object store.
            tracing::debug!("retention is reconciled later: {error}");
        }

        // One step may unblock the next: a parent is deleted after its children.
        let delay = if succeeded.contains(&true) { Duration::ZERO } else { DELAY };
        tokio::select! {
            () = state.reconciler_wakeup.notified() => {}
            () = sleep(delay) => {}
        }
    }
}

async fn attempt_in_background(state: &SharedState, id: TimelineId, step: Step) -> bool {
    // These two may take long, and concern nothing that users can still change.
    let _changing = if matches!(step, Step::Delete | Step::Reduce) {
        None
    } else {
        Some(state.change_lock.lock().await)
    };
    attempt(state, id, step).await.is_ok()
}

/// Creates what storage lacks of a branch. Needs the change lock.
pub async fn complete(state: &SharedState, id: TimelineId) -> Result<(), ApiError> {
    attempt(state, id, Step::Complete).await
}

/// As [`complete`], for all branches that need it, and gives all timelines their retention. What
/// fails stays a problem of the cluster.
pub async fn complete_all(state: &SharedState, catalog: &Catalog) {
    for (id, _) in due(catalog) {
        let _ = complete(state, id).await;
    }
    let _ = reconciler::reconcile_and_report(state).await;
}

/// Deletes a branch for its users, and leaves its data to [`keep_reconciling`]. Needs the change
/// lock.
///
/// The branch is marked first, and loses its name when no process of it is left.
pub async fn begin_deletion(state: &SharedState, branch: &Branch) -> Result<(), ApiError> {
    let mark =
        |catalog: &mut Catalog| Ok(catalog.change_branch(branch, |branch| branch.deleting = true)?);
    state.catalog.update(mark).await?;
    state.problems.clear_subject(&branch.name);
    let freed = attempt(state, branch.timeline_id, Step::FreeName).await;
    state.reconciler_wakeup.notify_one();
    freed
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

    let deadline = Instant::now() + TIMEOUT;
    loop {
        let catalog = state.catalog.get().await?;
        let is_done = ids
            .iter()
            .filter_map(|id| catalog.branches.get(*id))
            .all(|branch| Step::of(&catalog, branch).is_none());
        if is_done || Instant::now() > deadline {
            return Ok(is_done);
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Runs a step if it is still the branch's next one. A failure is listed as a problem of the
/// cluster until the step succeeds.
async fn attempt(state: &SharedState, id: TimelineId, step: Step) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let Some(branch) =
        catalog.branches.get(id).filter(|branch| Step::of(&catalog, branch) == Some(step))
    else {
        return Ok(());
    };

    let name = branch.name_for_users();
    let (code, meaning) = step.problem(name);
    if matches!(step, Step::Delete | Step::Reduce) {
        state.problems.set(code, name, format!("{meaning}, and is being deleted"));
    }

    let outcome = perform(state, &catalog, branch, step).await;
    match &outcome {
        Ok(()) => state.problems.clear(code, name),
        Err(error) => {
            tracing::warn!("{meaning}: {error}");
            state.problems.set(code, name, format!("{meaning}. It is tried again: {error}"));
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
            state.storage.delete_timeline(id).await?;
            let forget = |catalog: &mut Catalog| {
                catalog.branches.remove(id);
                Ok(())
            };
            state.catalog.update(forget).await
        }
        Step::Complete => {
            state.storage.create_on_pageserver(branch).await?;
            membership::create_missing_timelines(state, catalog, branch).await?;
            // Answers only if a majority has the timeline.
            state.storage.commit_lsn(id, &catalog.quorum).await?;
            advance(state, id, Stage::Incomplete, Stage::Complete).await
        }
        Step::Reduce => {
            state.storage.hide(id).await?;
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

#[cfg(test)]
mod tests {
    use types::Lsn;
    use wire::safekeeper::Boundary;

    use super::*;
    use crate::catalog::tests::{add_draft, catalog};

    /// H-S8
    #[test]
    fn a_deleted_parent_waits_for_its_children() {
        let mut catalog = catalog();
        let (dev, test) = (TimelineId([2; 16]), TimelineId([3; 16]));
        assert_eq!(due(&catalog), []);

        let mut after = |id, change: fn(&mut Branch)| {
            catalog.branches.change(id, change);
            due(&catalog)
        };

        after(test, |test| test.stage = Stage::Incomplete);
        assert_eq!(
            after(dev, |dev| dev.deleting = true),
            [(dev, Step::FreeName), (test, Step::Complete)]
        );
        assert_eq!(
            after(dev, Branch::hide),
            [(test, Step::Complete)],
            "the pageserver does not know yet what the child needs"
        );
        assert_eq!(after(test, |test| test.stage = Stage::Complete), [(dev, Step::Reduce)]);
        assert_eq!(after(dev, |dev| dev.stage = Stage::Reduced), []);
        assert_eq!(after(test, Branch::hide), [(test, Step::Delete)]);

        catalog.branches.remove(test);
        assert_eq!(due(&catalog), [(dev, Step::Delete)]);
    }

    /// H-S58
    #[test]
    fn the_catalog_keeps_one_entry_for_timelines_that_are_gone() {
        let mut catalog = catalog();
        for round in 4..=40 {
            // `test` is restored to its present, and the pageserver drops what it was before.
            let test = catalog.branch("test").unwrap().clone();
            let start = Boundary { lsn: Lsn(100 * u64::from(round)), prev_record_lsn: Lsn(0) };
            let mut draft = catalog.next_branch(
                "test",
                TimelineId([round; 16]),
                test.timeline_id,
                start,
                test.created_at,
            );

            draft.hide();
            catalog.branches.put(Branch { stage: Stage::Draft, ..draft });
            catalog.switch_timeline(&test, TimelineId([round; 16]), None).unwrap();
            catalog.branches.change(test.timeline_id, |old| old.stage = Stage::Gone);

            while let Some((id, step)) = due(&catalog).pop() {
                match step {
                    Step::MergeGone => catalog.branches.merge_gone_ancestors(id),
                    Step::Delete => catalog.branches.remove(id),
                    other => panic!("{other:?}"),
                }
            }
        }

        assert_eq!(catalog.branches.len(), 4);
        let history = catalog.branches.history(catalog.branch("test").unwrap());
        let ends: Vec<(u32, u64)> =
            history.iter().map(|entry| (entry.pg_timeline_id.0, entry.lsn.0)).collect();
        assert_eq!(
            ends,
            [(1, 200), (2, 300), (39, 4000)],
            "the WAL of 'dev' counts only up to where 'test' left it"
        );
    }

    #[test]
    fn a_draft_is_deleted_only_when_no_restore_can_switch_to_it() {
        let mut catalog = catalog();
        let draft = add_draft(&mut catalog, 4);
        assert_eq!(due(&catalog), [(draft, Step::GiveUp)]);

        catalog.branches.change(draft, |draft| draft.stage = Stage::Incomplete);
        assert_eq!(due(&catalog), [(draft, Step::Delete)]);
    }
}
