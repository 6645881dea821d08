//! Runs the pageserver while the roster gives it to this node, and kills it when it does not.
//!
//! The pageserver's writer epochs fence its predecessor. A predecessor that was only cut off may
//! open a timeline once more before it learns of the move, and so fence the rightful pageserver,
//! which is then restarted. Nothing here is durable.

use std::sync::Arc;
use std::time::Duration;

use catalog::roles::PAGESERVER;
use tokio::time::{Instant, timeout};
use wire::http::ApiError;
use wire::pageserver::State;

use crate::directory::cluster::history_in;
use crate::shared::blocking::{self, internal};
use crate::shared::node::Node;
use crate::shared::state::SharedState;
use crate::supervisor::process_start;
use crate::supervisor::storage_roles::{self, StorageRole};

/// The interval between checks of the pageserver.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A pageserver that has not answered for this long, or has been without the object store, may do
/// better on another node.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// For a clean stop, after which there is less WAL to read again.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Supervises the pageserver while the roster assigns it to this node, removes it otherwise, and
/// reports its health.
pub async fn run(state: Arc<SharedState>, node: Arc<Node>) {
    let mut answered_at = Instant::now();
    let mut was_ours = false;
    loop {
        let is_ours = storage_roles::has_pageserver(&node.view());
        let is_moved =
            node.until(|view| (storage_roles::has_pageserver(view) != is_ours).then_some(()));
        let checking = async {
            let outcome = if is_ours {
                supervise(&state, &node, was_ours).await
            } else {
                give_up(&state, &node).await.map(|()| None)
            };

            let history_seconds = outcome
                .inspect_err(|error| tracing::warn!("the pageserver: {error}"))
                .ok()
                .flatten();
            if history_seconds.is_some() || node.roster.get().pageserver != Some(node.id()) {
                answered_at = Instant::now();
            }
            let is_failing = answered_at.elapsed() > SILENCE_MAX;
            node.report(|report| {
                (report.history_seconds, report.is_pageserver_failing) =
                    (history_seconds, is_failing)
            });
        };
        checking.await;

        was_ours = is_ours;
        let _ = timeout(POLL_INTERVAL, is_moved).await;
    }
}

/// Starts or restarts the pageserver as needed. Returns its retention period if it answers and
/// needs no restart.
async fn supervise(
    state: &SharedState,
    node: &Node,
    was_ours: bool,
) -> Result<Option<u64>, ApiError> {
    if !was_ours {
        tracing::info!("the pageserver is to run here");
        // Supervision would do so too, a little later.
        storage_roles::start(state, &StorageRole::Pageserver(node.loopback.pageserver()))
            .await
            .map_err(internal)?;
    }

    let Ok(report) = state.storage.pageserver_report().await else { return Ok(None) };
    let configuration =
        process_start::last_configuration(&state.cluster, PAGESERVER).map_err(internal)?;
    let history_seconds = history_in(&configuration.unwrap_or_default());
    let is_fenced = report.timelines.values().any(|timeline| timeline.state == State::Moved);
    if !is_fenced && history_seconds == node.roster.get().history_seconds {
        return Ok(Some(history_seconds));
    }

    // If the pageserver has moved, it must not fence its successor by a new start.
    if node.roster.refresh().await.map_err(internal)?.pageserver == Some(node.id()) {
        tracing::info!(is_fenced, "the pageserver is being restarted");
        let processes = state.processes.clone();
        blocking::run(move || processes.stop(PAGESERVER, STOP_TIMEOUT)).await?;
    }
    Ok(None)
}

/// Kills a pageserver that belongs to another node now, and deletes its copies of layers.
async fn give_up(state: &SharedState, node: &Node) -> Result<(), ApiError> {
    if node.roster.get().pageserver == Some(node.id()) {
        return Ok(());
    }
    let _stopping = state.process_lock(PAGESERVER).lock_owned().await;

    let processes = state.processes.clone();
    let data = state.cluster.process_dir(PAGESERVER).join("data");
    let end = move || {
        processes.stop(PAGESERVER, Duration::ZERO)?;
        processes.forget(PAGESERVER);
        if data.exists() { Ok(std::fs::remove_dir_all(data)?) } else { Ok(()) }
    };
    blocking::run(end).await
}
