//! Takes the timelines through a joint quorum. `planner::timeline::handover` decides.

use std::time::Duration;

use catalog::Catalog;
use catalog::roles::{EndpointKind, safekeeper_id};
use consensus::NotYet;
use futures::future::join_all;
use node::shared::blocking::internal;
use node::shared::clock;
use node::shared::state::SharedState;
use node::shared::storage::damage_in;
use tokio::time::{Instant, sleep, timeout};
use types::TimelineId;
use wire::http::{ApiError, ErrorCode};

use crate::endpoints;
use crate::endpoints::placement::{self, Start};
use crate::safekeepers::copies::{self, PARALLEL};

/// Longest that a caller waits for the last timelines. The planner goes on after that.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The interval between checks of the new members' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longest that new branches are kept out, so that a change can end.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until every timeline can do without the old members of the joint quorum, and decides that
/// the successors go on alone. Needs the lock of the quorum.
pub async fn settle(state: &SharedState) -> Result<(), ApiError> {
    let joint = state.catalog.get().await?.quorum.clone();
    let mut deadline = None;
    loop {
        let catalog = state.catalog.get().await?;
        if catalog.quorum != joint {
            return Err(changed_elsewhere());
        }
        ask_members(state, &catalog).await;

        let first = state.node.storage.lock().handovers.waiting().next();
        if let Some((id, missing, _)) = first {
            if Instant::now() > *deadline.get_or_insert(Instant::now() + TIMEOUT) {
                let name = catalog.branches.get(id).map_or("", |branch| branch.name_for_users());
                let advice = state.cluster.deployment().retry_repair();
                let message =
                    format!("the safekeepers of '{name}' cannot change yet: {missing}; {advice}");
                return Err(ApiError::unavailable(ErrorCode::SafekeepersChanging, message));
            }
            sleep(POLL_INTERVAL).await;
            continue;
        }
        if try_to_settle(state, &catalog).await? {
            return Ok(());
        }

        // Branches may be made faster than they are handed over.
        let locked_round = timeout(LOCK_TIMEOUT, async {
            let lock = state.locks.all_projects().await;
            let newest = state.catalog.get().await.ok().filter(|newest| newest.quorum == joint)?;
            ask_members(state, &newest).await;
            Some(lock)
        });
        if let Ok(Some(_lock)) = locked_round.await
            && try_to_settle(state, &catalog).await?
        {
            return Ok(());
        }
    }
}

/// The error of a change that the planner has taken back, or that another has overtaken.
pub fn changed_elsewhere() -> ApiError {
    ApiError::unavailable(
        ErrorCode::SafekeepersChanging,
        "another control plane has changed the quorum or its branches meanwhile: try again",
    )
}

/// Takes one step with each timeline that is pending.
async fn ask_members(state: &SharedState, catalog: &Catalog) {
    let storage = &state.node.storage;
    let pending = storage.lock().handovers.pending(catalog);
    if storage.lock().handovers.waiting().any(|(_, missing, _)| missing == NotYet::OldMajority) {
        let reports = state.storage.safekeeper_reports_on(Some(&[])).await;
        storage.lock().handovers.damage = damage_in(&reports);
    }

    for some in pending.chunks(PARALLEL) {
        let asked = some.iter().map(async |branch| {
            copies::create_if_new(state, catalog, branch).await;
            let reports = copies::announce(state, &catalog.quorum, branch, None).await;
            let view = state.node.view();
            storage.lock().handovers.step(catalog, branch, &reports, &view, clock::now().uptime);
        });
        join_all(asked).await;
    }
}

/// Returns whether the joint quorum that was `seen` has settled.
async fn try_to_settle(state: &SharedState, seen: &Catalog) -> Result<bool, ApiError> {
    // The only safekeeper of a node comes and goes with that node.
    if state.node.entry.safekeepers.is_some() {
        for id in state.own_safekeepers().iter().map(|own| own.node_id) {
            if seen.quorum.has_node(id) && !seen.quorum.settled().has_node(id) {
                state.processes.set_disposable(&safekeeper_id(id), true).map_err(internal)?;
            }
        }
    }

    let handovers = state.node.storage.lock().handovers.clone();
    let has_settled = state.catalog.update_if(|catalog| Ok(handovers.settle(catalog))).await?;
    if has_settled {
        state.node.storage.lock().handovers = Default::default();
    }
    Ok(has_settled)
}

/// Runs a branch's primary until its timeline is handed over. Its last compute died before a
/// majority had the last WAL, and whether that counts is the next leader's decision. A crash in
/// between leaves the primary running.
pub async fn elect_leader(state: &SharedState, id: TimelineId) -> Result<(), ApiError> {
    let Some(seen) = state.catalog.get().await?.branches.get(id).cloned() else { return Ok(()) };
    // A start must not cross a restore, and without the operation the planner would stop the
    // endpoint of a deleted project.
    let Some(_changing) = state.locks.try_project(seen.project()) else { return Ok(()) };
    let _operation = state.node.begin_operation(id);
    let catalog = state.catalog.get().await?;
    let before = catalog.same_branch(&seen)?;
    endpoints::check_may_follow(&catalog, &before.name)?;

    // A script comes after the election, and may fail or take hours.
    let started = match catalog.script_due(before) {
        Some(_) => placement::begin_start(state, &before.name).await,
        None => {
            placement::start(state, &before.name, EndpointKind::Primary, Start::Temporary).await
        }
    };
    let deadline = Instant::now() + TIMEOUT;
    let is_waiting = || state.node.storage.lock().handovers.waiting().any(|(own, ..)| own == id);
    while started.is_ok() && is_waiting() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }

    if !before.placement.should_run {
        endpoints::stop_again(state, before).await?;
    }
    started
}
