//! Does what one action of a plan says.

use catalog::Catalog;
use node::shared::blocking::internal;
use node::shared::state::SharedState;
use planner::actions::{Action, CatalogChange, RosterChange, Step, StorageWork};
use wire::http::ApiError;
use wire::problems::ProblemCode;

use crate::branches::{branch_reconciler, expiry, fence, garbage, retention_reconciler};
use crate::safekeepers::{copies, handover, membership};
use crate::startup::{bootstrap, up};
use crate::{endpoints, project_moves, refresh};

/// Makes those of `changes` that still fit the newest catalog, in one put.
pub async fn change_catalog(
    state: &SharedState,
    changes: &[CatalogChange],
) -> Result<(), ApiError> {
    let apply = |catalog: &mut Catalog| {
        let mut has_changed = false;
        for change in changes {
            has_changed |= change.apply(catalog)?;
        }
        Ok(has_changed)
    };
    // If somebody else was faster, the next plan goes by what they did.
    state.catalog.update_if(apply).await.map(drop)
}

/// Makes a change of the roster, if it still fits the newest one.
pub async fn change_roster(state: &SharedState, change: &RosterChange) -> Result<(), ApiError> {
    let update = state.node.roster.update(|roster| {
        change.apply(roster);
        Ok(())
    });
    update.await.map_err(internal)
}

/// Does work on the storage roles.
pub async fn work(state: &SharedState, work: StorageWork) -> Result<(), ApiError> {
    match work {
        StorageWork::Bootstrap(members) => {
            let _changing = state.locks.all().await;
            state.catalog.refresh().await?;
            bootstrap::create_unless_done(state, members).await
        }
        StorageWork::FinishQuorumChange => {
            let _changing = state.locks.quorum().await;
            // Hazard H-N17.
            state.catalog.refresh().await?;
            membership::complete_change(state).await
        }
        StorageWork::ElectLeader(id) => handover::elect_leader(state, id).await,
        StorageWork::Repair => {
            let _changing = state.locks.quorum().await;
            if !state.node.storage.lock().needs_repair {
                // `varve up` has just done it.
                return Ok(());
            }
            state.catalog.refresh().await?;
            up::repair(state).await
        }
        StorageWork::FillGaps => {
            // If it fails, the next check of the safekeepers asks for it again.
            state.node.storage.lock().has_gaps = false;
            copies::fill_gaps(state).await
        }
        StorageWork::Fence(seen) => {
            let branch = state.catalog.get().await?.same_endpoint(&seen)?.clone();
            fence::depose_computes(state, &branch).await.map(drop)
        }
        StorageWork::WriteCheckpoint(name) => endpoints::write_checkpoint(state, &name).await,
        StorageWork::Branch(id, step) => {
            branch_reconciler::attempt_in_background(state, id, step).await
        }
        StorageWork::Expire(id) => expiry::delete(state, id).await,
        StorageWork::DeleteCopy(name) => refresh::delete_copy(state, &name).await,
        StorageWork::MoveProject(name, moving) => {
            project_moves::carry_out(state, &name, moving).await
        }
        StorageWork::SetRetention => {
            let _changing = state.locks.retention.lock().await;
            retention_reconciler::reconcile_and_report(state).await
        }
        StorageWork::DeleteDroppedParent(id) => {
            garbage::delete_dropped_parent(state, id).await.map_err(internal)
        }
        StorageWork::RemoveTombstones => {
            garbage::remove_tombstones(state).await.map_err(internal)?;
            state.node.storage.lock().has_old_tombstones = false;
            Ok(())
        }
    }
}

/// The problem that a failure of `action` is.
pub fn problem_code(action: &Action) -> ProblemCode {
    use CatalogChange::{AbortQuorumChange, BeginQuorumChange};
    use StorageWork as Work;

    match action {
        Action::Catalog(BeginQuorumChange(..) | AbortQuorumChange(_))
        | Action::Roster(RosterChange::Forget(_))
        | Action::Storage(
            Work::Bootstrap(_)
            | Work::FinishQuorumChange
            | Work::ElectLeader(_)
            | Work::Repair
            | Work::FillGaps,
        ) => ProblemCode::QuorumUnfinished,
        Action::Catalog(CatalogChange::BeginRefresh(..)) => ProblemCode::RefreshFailed,
        Action::Catalog(_)
        | Action::Roster(_)
        | Action::Storage(Work::Fence(_) | Work::WriteCheckpoint(_) | Work::MoveProject(..)) => {
            ProblemCode::MoveFailed
        }
        Action::Storage(Work::Branch(_, Step::Complete | Step::Recover)) => {
            ProblemCode::BranchIncomplete
        }
        Action::Storage(Work::Branch(..) | Work::DeleteCopy(_)) => ProblemCode::Deletion,
        Action::Storage(Work::Expire(_)) => ProblemCode::BranchExpired,
        Action::Storage(Work::SetRetention) => ProblemCode::HistoryPending,
        Action::Storage(Work::DeleteDroppedParent(_) | Work::RemoveTombstones) => {
            ProblemCode::GarbageCollection
        }
    }
}

/// Whether `action` reports its own failures, because commands run it too.
pub fn names_its_failures(action: &Action) -> bool {
    matches!(action, Action::Storage(StorageWork::Branch(..) | StorageWork::SetRetention))
}
