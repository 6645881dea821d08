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

/// Deletes a branch, unless it has been given more time since the planner saw it.
pub async fn delete(state: &SharedState, id: BranchId) -> Result<(), ApiError> {
    let _changing = state.change_lock.lock().await;

    // The expiry may have been extended: while this task waited for the lock, through another node,
    // or by a put whose answer was lost. Storing a version reveals all three.
    let branch = state.catalog.update(|catalog| Ok(catalog.branches.live(id).cloned())).await?;
    let has_expired = |branch: &Branch| {
        state.node.history.lock().deadlines.verdict(branch, clock::now()) == Verdict::Expired
    };
    match branch.filter(has_expired) {
        Some(branch) => branch_reconciler::begin_deletion(state, &branch).await,
        None => Ok(()),
    }
}
