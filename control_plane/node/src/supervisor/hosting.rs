//! Runs the endpoints that the catalog places on this node, and no others.
//!
//! Nothing here is durable. A node that comes back with an old catalog starts endpoints with old
//! generations, which depose no successor (hazard H-N10). Computes that have outlived the node's
//! last process are taken over as they are, or stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::placement::SeenEndpoint;
use catalog::roles::EndpointKind;
use planner::host::{duties, omissions};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use types::TimelineId;

use crate::directory::local_dirs;
use crate::shared::blocking;
use crate::shared::state::SharedState;
use crate::supervisor::compute_start::StartQueue;
use crate::supervisor::endpoint_files;
use crate::supervisor::hosted::{Age, Hosted};

/// The poll interval while the view does not change: some duties depend on time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between sweeps for files of endpoints that are not here any more.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Stands for the placement of a compute that should not run.
const NO_PLACEMENT: u64 = u64::MAX;

/// Starts and stops this node's endpoints as their placements in the view change.
pub async fn run(state: Arc<SharedState>) {
    let node = &state.node;
    let starts = Arc::new(StartQueue::default());
    let mut changes = node.subscribe();
    // By the id of its process, the placement for which each task runs, and how to end it.
    let mut tasks: BTreeMap<String, (SeenEndpoint, CancellationToken)> = BTreeMap::new();
    let mut age = Age::Resumed;

    let mut job = state.jobs.add("start and stop endpoints", POLL_INTERVAL);
    loop {
        changes.mark_unchanged();
        let (wanted, omissions, view) = node.decide(|view, history, now| {
            let omissions = omissions::decide(view, history, now);
            (duties::endpoints(view, history, now), omissions, view.clone())
        });
        if view.own().omissions != omissions {
            node.report(|report| report.omissions = omissions);
        }

        if let Some(wanted) = wanted {
            tasks.retain(|id, _| view.own().endpoints.contains_key(id));
            let survivors = if age == Age::Resumed { running_endpoints(&state) } else { vec![] };

            for (id, seen) in wanted.clone().into_iter().chain(survivors) {
                tasks.entry(id).or_insert_with(|| {
                    let stop = CancellationToken::new();
                    if seen.placed_at == NO_PLACEMENT {
                        stop.cancel();
                    }
                    Hosted::spawn(state.clone(), seen.clone(), age, starts.clone(), stop.clone());
                    (seen, stop)
                });
            }

            let is_outdated = |id: &str, seen: &SeenEndpoint| wanted.get(id) != Some(seen);
            tasks
                .iter()
                .filter(|(id, (seen, _))| is_outdated(id, seen))
                .for_each(|(_, (_, stop))| stop.cancel());
            age = Age::New;
        }

        let version = view.catalog.as_ref().map_or(0, |catalog| catalog.version);
        if view.own().catalog_version != version {
            node.report(|report| report.catalog_version = version);
        }
        job.pause_until(changes.changed()).await;
    }
}

/// The computes that run on this host, each with a placement that no catalog has.
fn running_endpoints(state: &SharedState) -> Vec<(String, SeenEndpoint)> {
    let running = state.processes.list().into_iter().filter(|process| process.running);
    let endpoints = running.filter_map(|process| {
        let (kind, branch) = EndpointKind::of_process(&process.record.id)?;
        let seen = SeenEndpoint {
            branch,
            timeline_id: TimelineId([0; 16]),
            kind,
            placed_at: NO_PLACEMENT,
        };
        Some((process.record.id, seen))
    });
    endpoints.collect()
}

/// Deletes the pages of endpoints that are not here any more, and their logs once their branches
/// are gone. A standalone node leaves that to the commands that delete and rename branches.
pub async fn keep_sweeping(state: Arc<SharedState>) {
    let mut job = state.jobs.add("delete the files of endpoints that have left", SWEEP_INTERVAL);
    sleep(SWEEP_INTERVAL).await;
    loop {
        job.round(sweep_all(&state)).await;
    }
}

async fn sweep_all(state: &Arc<SharedState>) -> anyhow::Result<()> {
    let mut outcome = Ok(());
    if !state.node.is_standalone() {
        for entry in Vec::from_iter(std::fs::read_dir(&state.cluster.dir)?.flatten()) {
            outcome = outcome.and(sweep(state, &entry.file_name().to_string_lossy()).await);
        }
    }
    outcome
}

async fn sweep(state: &SharedState, id: &str) -> anyhow::Result<()> {
    let Some((_, branch)) = EndpointKind::of_process(id) else { return Ok(()) };
    // A renaming copies files to a name that the catalog does not have yet.
    let Some(_unchanged) = state.locks.try_project(catalog::branch_name::project(&branch)) else {
        return Ok(());
    };
    let _starting = state.process_lock(id).lock_owned().await;

    let view = state.node.view();
    let Some(catalog) = &view.catalog else { return Ok(()) };
    if view.own().endpoints.contains_key(id) || state.processes.is_running(id) {
        return Ok(());
    }

    state.processes.forget(id);
    let cluster = state.cluster.clone();
    let id = id.to_owned();
    blocking::run(move || local_dirs::delete_of_compute(&cluster, &id)).await?;

    if catalog.branch(&branch).is_err() {
        endpoint_files::delete(state, &branch).await?;
    }
    Ok(())
}
