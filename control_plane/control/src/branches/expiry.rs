//! Deletes a branch whose time is over. The planner's `Deadlines` say when that is.

use catalog::branch::{Branch, BranchId};
use node::shared::clock;
use node::shared::state::SharedState;
use planner::observed::deadlines::Verdict;
use wire::http::ApiError;

use crate::branches::branch_reconciler;

/// Notes that a user has just said when `branch` expires.
pub fn note(state: &SharedState, branch: &Branch) {
    state.node.history.lock().deadlines.set(branch, clock::now());
}

/// Deletes a branch, or the deleted project whose `main` it is, unless it has been given more time
/// since the planner saw it.
pub async fn delete(state: &SharedState, id: BranchId) -> Result<(), ApiError> {
    let Some(seen) = state.catalog.get().await?.branches.live(id).cloned() else { return Ok(()) };
    let _changing = state.locks.project(seen.project()).await;

    // The expiry may have been extended: while this task waited for the lock, through another node,
    // or by a put whose answer was lost. Storing a version reveals all three.
    let branch = state.catalog.update(|catalog| Ok(catalog.branches.live(id).cloned())).await?;
    let has_expired = |branch: &Branch| {
        state.node.history.lock().deadlines.verdict(branch, clock::now()) == Verdict::Expired
    };
    let Some(branch) = branch.filter(has_expired) else { return Ok(()) };
    state.catalog.update(|catalog| Ok(catalog.expire(&branch)?)).await?;
    branch_reconciler::free_name(state, &branch).await
}
