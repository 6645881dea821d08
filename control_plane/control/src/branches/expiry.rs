//! Deletes branches whose time is over. `deadlines` says when that is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use jiff::Timestamp;
use node::shared::state::SharedState;
use planner::deadlines::{Now, POLL_INTERVAL, Verdict};
use wire::http::ApiError;
use wire::problems::ProblemCode;

use crate::branches::branch_reconciler;
use crate::endpoints;

/// A branch that has no more than this left is no problem worth naming.
const SOON: Duration = Duration::from_secs(5);

/// Reads both clocks.
pub fn now() -> Now {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: a plain system call that fills `time`. Every Linux has this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    Now { clock: Timestamp::now(), uptime: Duration::from_secs(time.tv_sec.unsigned_abs()) }
}

/// Polls the branches that expire, until the control plane exits.
pub async fn keep_polling(state: Arc<SharedState>) {
    let mut named = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(catalog) = state.catalog.get().await else { continue };
        let overdue = poll(&state, &catalog).await;
        named
            .difference(&overdue)
            .for_each(|name| state.problems.clear(ProblemCode::BranchExpired, name));
        named = overdue;
    }
}

/// Deletes expired branches, and returns the names of those that are still there.
async fn poll(state: &SharedState, catalog: &Catalog) -> BTreeSet<String> {
    let now = now();
    state.deadlines().keep(|id| catalog.branches.live(id).is_some());
    let mut overdue = BTreeSet::new();

    for branch in catalog.branches.watched() {
        if branch.deleting {
            continue;
        }
        let name = &branch.name;
        // If the client never renews, a running endpoint is the only sign of use.
        if branch.ephemeral
            && branch.lease_seconds.is_none()
            && EndpointKind::ALL.iter().any(|kind| endpoints::is_running(state, branch, *kind))
        {
            state.deadlines().renew(branch);
        }

        let verdict = state.deadlines().poll(branch, now);
        let message = match verdict {
            Verdict::Overdue(left) if left > SOON => format!(
                "'{name}' expired while the cluster was down, or the clock has jumped. It is \
                 deleted in {} min: 'varve branch set {name} --expires never' keeps it",
                left.as_secs().div_ceil(60)
            ),
            Verdict::Keep | Verdict::Overdue(_) => continue,
            Verdict::Expired => match delete(state, branch).await {
                Ok(()) => continue,
                Err(error) => {
                    format!("'{name}' has expired, and its deletion is being retried: {error}")
                }
            },
        };

        state.problems.set(ProblemCode::BranchExpired, name, message);
        overdue.insert(name.clone());
    }
    overdue
}

async fn delete(state: &SharedState, seen: &Branch) -> Result<(), ApiError> {
    let _changing = state.change_lock.lock().await;
    // The expiry may have been extended: while this task waited for the lock, through another
    // control plane, or by a put whose answer was lost. Storing a version reveals all three.
    let branch =
        state.catalog.update(|catalog| Ok(catalog.branches.live(seen.branch_id).cloned())).await?;

    let Some(branch) =
        branch.filter(|branch| state.deadlines().verdict(branch, now()) == Verdict::Expired)
    else {
        return Ok(());
    };

    tracing::info!(branch = branch.name, "it has expired");
    branch_reconciler::begin_deletion(state, &branch).await
}
