//! What `varve up` does in the control plane: it starts the storage roles, bootstraps the cluster
//! if it has no data, and finishes interrupted operations.

use std::time::Duration;

use bucket::guard::Guard;
use catalog::branch::{Branch, Stage};
use catalog::roles::{EndpointKind, PROXY};
use catalog::roster::SAFEKEEPERS_MIN;
use catalog::{Catalog, MAIN};
use jiff::{SignedDuration, Timestamp};
use node::peers::following;
use node::processes::Process;
use node::public::{self, proxy_process};
use node::shared::state::SharedState;
use node::supervisor::{endpoint_files, storage_roles};
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

use crate::branches::{branch_reconciler, retention_settings};
use crate::safekeepers::{copies, lost_quorum, membership};
use crate::startup::bootstrap;

/// Longest that an ephemeral branch may wait for the first start of its endpoint.
const FIRST_START_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);
/// Longest that a start waits to learn whether the object store is the right one.
const STORE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest that a start waits for the other nodes.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(10);
/// With more branches than this, a start leaves the check of their storage to the planner.
const REPAIR_AT_START_MAX: usize = 500;

/// Starts what is not running, bootstraps the cluster if it has no data, and finishes interrupted
/// operations. Safe to repeat.
///
/// The node would do most of that by itself. This waits for it, returns its errors, and also starts
/// what was stopped on purpose.
pub async fn up(state: &SharedState) -> Result<(), ApiError> {
    // A proxy that does not start is a problem of the cluster, whose own ports work without it.
    let starting_proxy = async {
        state.processes.allow_start(PROXY)?;
        proxy_process::start(state).await
    };
    let (outcome, _) = tokio::join!(Box::pin(start_storage(state)), starting_proxy);
    outcome?;

    state.update_view().await;
    let _ = tokio::time::timeout(STORE_CHECK_TIMEOUT, public::refresh(state)).await;
    proxy_process::refresh(state).await;
    Ok(())
}

async fn start_storage(state: &SharedState) -> Result<(), ApiError> {
    refuse_older_store(state).await?;
    // A role that hangs must not hold up other commands.
    storage_roles::start_all(state, &storage_roles::all(state)).await?;
    let (_quorum, projects) = state.locks.all().await;
    following::read_now(state).await?;
    // That may have stopped the pageservers.
    let mut pageservers = storage_roles::all(state);
    pageservers.retain(|role| !role.is_safekeeper());
    storage_roles::start_all(state, &pageservers).await?;

    retention_settings::adopt_from_file(state).await?;
    protect_objects(state);
    if let Ok(catalog) = state.catalog.get().await {
        await_majority(state).await?;
        delete_abandoned(state, &catalog).await?;
        drop(projects);
        if catalog.branches.len() > REPAIR_AT_START_MAX {
            state.node.storage.lock().needs_repair = true;
            return lost_quorum::check(state, &catalog.quorum).await;
        }
        return repair(state).await;
    }

    // A cluster of several hosts waits until they have all started.
    if state.own_safekeepers().len() >= SAFEKEEPERS_MIN {
        bootstrap::create_unless_done(state, state.storage.members().await?).await?;
    }
    state.catalog.get().await.map(drop)
}

/// Fails if the object store is older than this machine has seen: the pageserver would wait for the
/// right one. A store that does not answer must not delay the safekeepers.
async fn refuse_older_store(state: &SharedState) -> Result<(), ApiError> {
    let tenant = state.cluster.settings.tenant_id.to_string();
    let guard = Guard::new(&tenant, &state.cluster.catalog_version_file());
    match tokio::time::timeout(STORE_CHECK_TIMEOUT, guard.find_older(&*state.bucket)).await {
        Ok(Ok(Some(_))) => state.catalog.refresh().await,
        _ => Ok(()),
    }
}

/// Fails if too few of the other hosts answer. The node goes on running, and waits for them.
async fn await_majority(state: &SharedState) -> Result<(), ApiError> {
    let waiting = state.node.until(|view| view.has_majority().then_some(()));
    tokio::time::timeout(MAJORITY_TIMEOUT, waiting).await.map_err(|_| {
        let message = "this node runs, but too few of the others answer: start them, and the \
                       cluster serves by itself. 'varve status' names them";
        ApiError::unavailable(ErrorCode::NoQuorum, message)
    })
}

/// Keeps the machine's other users out of an object store that is a folder. A failure is reported
/// as a problem, and stops nothing.
pub fn protect_objects(state: &SharedState) {
    match state.cluster.protect_objects() {
        Ok(()) => state.problems.clear(ProblemCode::ObjectsReadable, ""),
        Err(error) => {
            let message = format!(
                "other users of this machine may be able to read all data in {}: {error:#}. \
                 Revoke their access to that folder",
                state.cluster.settings.object_store
            );
            state.problems.set(ProblemCode::ObjectsReadable, "", message);
        }
    }
}

/// Brings storage in line with the catalog. Only the branch `main` must succeed; what is wrong with
/// another one stays a problem of the cluster. Needs the lock of the quorum.
pub async fn repair(state: &SharedState) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    if catalog.live_branch(MAIN).is_err() {
        // Earlier versions deleted it when they were asked to, and every other branch had to be
        // gone by then.
        let message = "the branch 'main' was deleted, and this cluster cannot start without it: \
                       'varve down --delete' deletes what is left, and the next 'varve up' makes \
                       a new cluster";
        return Err(ApiError::not_found(ErrorCode::BranchNotFound, message));
    }

    lost_quorum::check(state, &catalog.quorum).await?;
    // A safekeeper that comes back from now on asks for the next repair.
    state.node.storage.lock().needs_repair = false;
    branch_reconciler::complete_all(state, &catalog).await;
    let repaired = async {
        create_missing_timelines(state).await?;
        membership::complete_change(state).await
    };
    repaired.await.inspect_err(|_| state.node.storage.lock().needs_repair = true)
}

/// Makes timelines on safekeepers that were down when their branches were made, and those that a
/// copy of the object store lacks. One list from each safekeeper and one from the store tell which
/// those are.
async fn create_missing_timelines(state: &SharedState) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let safekeepers = state.storage.safekeeper_reports().await;
    let stored = state.catalog.stored_timelines().await?;
    let complete: Vec<&Branch> = catalog
        .live_branches()
        .filter(|branch| branch.stage == Stage::Complete && !branch.awaits_recovery())
        .collect();

    let mut main = Ok(());
    for branch in complete {
        let name = &branch.name;
        let is_known = copies::is_known(&safekeepers, &catalog.quorum, branch);
        let has_pages = branch.ancestor.is_none() || stored.contains(&branch.timeline_id);
        let _turn = copies::lock_timeline(state, branch.timeline_id).await;
        if state.catalog.get().await?.same_branch(branch).is_err() {
            continue;
        }

        let created = if is_known {
            Ok(())
        } else {
            copies::create_missing_timelines(state, &catalog, branch).await
        };

        let pageserver = state.storage.pageserver_of(&catalog, branch);
        let pages = if has_pages { Ok(()) } else { pageserver.create_timeline(branch).await };

        match pages.and(created) {
            Ok(()) => state.problems.clear(ProblemCode::BranchIncomplete, name),
            Err(error) => {
                tracing::error!(
                    branch = name,
                    "its storage cannot be completed: {}",
                    error.message
                );
                let message = format!(
                    "the storage of '{name}' cannot be completed: {}; {}",
                    error.message,
                    state.cluster.deployment().retry_repair()
                );
                state.problems.set(ProblemCode::BranchIncomplete, name, message);
                if name == MAIN {
                    main = Err(error);
                }
            }
        }
    }
    main
}

/// Deletes ephemeral branches that are no longer used, and the files of endpoints that have no
/// branch.
async fn delete_abandoned(state: &SharedState, catalog: &Catalog) -> Result<(), ApiError> {
    let is_elsewhere =
        |branch: &Branch| branch.placement.node_id.is_some_and(|id| id != state.node.id());
    let ephemeral: Vec<&Branch> = catalog
        .branches
        .watched()
        .filter(|branch| branch.ephemeral && !branch.deleting && !is_elsewhere(branch))
        .collect();
    for branch in ephemeral {
        let endpoint = state.processes.find(&EndpointKind::Primary.process_id(&branch.name));
        if is_abandoned(branch, endpoint.as_ref(), Timestamp::now())
            && let Err(error) = branch_reconciler::begin_deletion(state, branch).await
        {
            tracing::warn!(branch = branch.name, "it stays until it expires: {error}");
        }
    }

    let catalog = state.catalog.get().await?;
    for process in state.processes.list() {
        if let Some((_, name)) = EndpointKind::of_process(&process.record.id)
            && catalog.branch(&name).is_err()
        {
            endpoint_files::delete_leftovers(state, &name).await?;
        }
    }
    Ok(())
}

/// Whether an ephemeral branch is no longer used. The endpoint of a new one may be about to start.
fn is_abandoned(branch: &Branch, endpoint: Option<&Process>, now: Timestamp) -> bool {
    match endpoint {
        Some(process) => !process.running,
        // The age may be negative if the clock was set back, which must not keep the branch for
        // long.
        None => now.duration_since(branch.created_at).abs() > FIRST_START_TIMEOUT,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use types::{Lsn, PgTimelineId, TimelineId};
    use wire::safekeeper::Boundary;

    use catalog::roles::Role;
    use node::processes::ProcessRecord;

    use super::*;

    #[test]
    fn a_new_look_at_the_past_has_time_to_begin() {
        let created_at = Timestamp::from_second(1_000_000).unwrap();
        let start = Boundary { lsn: Lsn(0), prev_record_lsn: Lsn(0) };
        let branch =
            Branch::new("past-1".into(), TimelineId([1; 16]), PgTimelineId(2), start, created_at);
        let after = |seconds| created_at + SignedDuration::from_secs(seconds);

        assert!(!is_abandoned(&branch, None, after(1)));
        assert!(
            is_abandoned(&branch, None, after(1000)) && is_abandoned(&branch, None, after(-1000))
        );

        let endpoint = |running| Process {
            record: ProcessRecord::own("endpoint-past-1", Role::Compute, "", "", Path::new("/x")),
            running,
            node: None,
        };
        assert!(!is_abandoned(&branch, Some(&endpoint(true)), after(1000)));
        assert!(is_abandoned(&branch, Some(&endpoint(false)), after(1)));
    }
}
