//! Runs the pageserver while the roster gives it to this node, and ends it when it does not.
//!
//! The pageserver's writer epochs fence its predecessor. A predecessor that was only cut off may
//! open a timeline once more before it learns of the move, and so fence the rightful pageserver,
//! which is then restarted. Nothing here is durable.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catalog::roles::PAGESERVER;
use planner::host::duties;
use planner::host::health::Silence;
use planner::observed::view::View;
use tokio::time::{Instant, timeout};
use wire::http::ApiError;
use wire::pageserver::{State, TimelineStatus};

use crate::directory::cluster::history_in;
use crate::shared::blocking::{self, internal};
use crate::shared::state::SharedState;
use crate::supervisor::process_start;
use crate::supervisor::storage_roles::{self, StorageRole};

/// The interval between checks of the pageserver.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while it does not answer yet.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A pageserver that has not answered for this long may do better on another node.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// For a clean stop, after which there is less WAL to read again.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Supervises the pageserver while the roster assigns it to this node, removes it otherwise, and
/// reports its health.
pub async fn run(state: Arc<SharedState>) {
    tokio::join!(follow_roster(&state), flush_for_drains(&state));
}

/// Lets the pageserver upload all that it has when this node is drained. The planner moves it only
/// after that, so queries do not wait for the upload, nor for a successor that reads WAL again.
async fn flush_for_drains(state: &SharedState) {
    let node = &state.node;
    let until_drained = |is_wanted: bool| {
        node.until(move |view: &View| {
            ((view.drained_pageserver() == Some(node.id())) == is_wanted).then_some(())
        })
    };

    loop {
        node.report(|report| report.must_flush = true);
        until_drained(true).await;
        match state.storage.flush_pageserver().await {
            Ok(()) => tracing::info!("the pageserver has flushed for the drain"),
            Err(error) => tracing::warn!("the pageserver has not flushed for the drain: {error}"),
        }
        node.report(|report| report.must_flush = false);
        until_drained(false).await;
    }
}

async fn follow_roster(state: &SharedState) {
    let node = &state.node;
    let duty = |view: &View| {
        (view.pageserver(), duties::may_start_pageserver(view), view.roster.history_seconds)
    };
    let (mut silence, mut checked_at, mut could_start) =
        (Silence::default(), Instant::now(), false);

    loop {
        let before = duty(&node.view());
        let (owner, may_start, _) = before;
        let is_ours = owner == Some(node.id());
        let outcome = if is_ours {
            node.report(|report| report.runs_pageserver = true);
            supervise(state, may_start && !could_start).await
        } else {
            give_up(state).await.map(|()| None)
        };
        could_start = may_start;
        let history_seconds =
            outcome.inspect_err(|error| tracing::warn!("the pageserver: {error}")).ok().flatten();

        // Time without the object store is not held against it: all nodes may have been without.
        let elapsed = std::mem::replace(&mut checked_at, Instant::now()).elapsed();
        silence.note(elapsed, history_seconds.is_some() || !may_start, false);
        node.report(|report| {
            report.runs_pageserver = is_ours;
            report.history_seconds = history_seconds;
            report.is_pageserver_failing = silence.unanswered > SILENCE_MAX;
        });

        let is_starting = !silence.unanswered.is_zero() && silence.unanswered < SILENCE_MAX;
        let interval = if is_starting { START_POLL_INTERVAL } else { POLL_INTERVAL };
        let _ = timeout(interval, node.until(|view| (duty(view) != before).then_some(()))).await;
    }
}

/// Starts or restarts the pageserver as needed. Returns its retention period if it answers and
/// needs no restart.
async fn supervise(state: &SharedState, is_new: bool) -> Result<Option<u64>, ApiError> {
    let (node, role) = (&state.node, StorageRole::Pageserver(state.own_pageserver()));
    if is_new {
        // Supervision would do so too, a little later.
        storage_roles::start(state, &role).await.map_err(internal)?;
    }

    let Ok(report) = state.storage.pageserver_report().await else { return Ok(None) };
    let positions = report.timelines.values().filter_map(|timeline| timeline.positions);
    let sum = positions.map(|positions| positions.ingest_lsn.0).fold(0, u64::wrapping_add);
    node.writes.store(sum, Ordering::Relaxed);

    let configuration =
        process_start::last_configuration(&state.cluster, PAGESERVER).map_err(internal)?;
    let Some(history_seconds) = configuration.map(|last| history_in(&last)) else {
        return Ok(None);
    };

    // A standalone node has no predecessor, and must not fight a copy of its cluster.
    let is_moved = |timeline: &TimelineStatus| timeline.state == State::Moved;
    let is_fenced = !node.is_standalone() && report.timelines.values().any(is_moved);
    let is_right = !is_fenced && history_seconds == state.history_seconds();
    if is_right || !node.view().own().reaches_store {
        return Ok(Some(history_seconds));
    }

    // If the pageserver has moved, it must not fence its successor by a new start.
    if node.roster.refresh().await.map_err(internal)?.pageserver == Some(node.id()) {
        tracing::info!(is_fenced, "the pageserver is being restarted");
        let processes = state.processes.clone();
        blocking::run(move || processes.stop(PAGESERVER, STOP_TIMEOUT)).await?;
        storage_roles::start(state, &role).await.map_err(internal)?;
    }
    Ok(None)
}

/// Ends a pageserver that no longer belongs here. `successor` takes over its copies of layers. It
/// stops cleanly only for as long as it has no successor, which it could fence.
async fn give_up(state: &SharedState) -> Result<(), ApiError> {
    let _stopping = state.process_lock(PAGESERVER).lock_owned().await;
    let processes = state.processes.clone();
    let stop = |timeout| {
        let processes = processes.clone();
        blocking::run(move || processes.stop(PAGESERVER, timeout))
    };

    if processes.is_running(PAGESERVER) {
        tokio::select! {
            biased;
            _ = state.node.until(View::pageserver) => stop(Duration::ZERO).await?,
            stopped = stop(STOP_TIMEOUT) => stopped?,
        }
        state.node.report(|report| report.runs_pageserver = false);
    }

    blocking::run(move || {
        processes.forget(PAGESERVER);
        Ok(())
    })
    .await
}
