//! Runs each pageserver while the roster gives it to this node, and ends it when it does not.
//!
//! A pageserver's writer epochs fence its predecessor. A predecessor that was only cut off may
//! open a timeline once more before it learns of the move, and so fence the rightful pageserver,
//! which is then restarted. Nothing here is durable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catalog::roles::pageserver_id;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use planner::host::duties;
use planner::host::health::Silence;
use planner::observed::report::PageserverReport;
use planner::observed::view::View;
use tokio::time::{Instant, timeout};
use types::PageserverId;
use wire::http::ApiError;
use wire::pageserver::{State, TimelineStatus};

use crate::directory::cluster::history_in;
use crate::shared::blocking::{self, internal};
use crate::shared::state::SharedState;
use crate::supervisor::process_start;
use crate::supervisor::storage_roles::{self, StorageRole};

/// The interval between checks of a pageserver.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while it does not answer yet.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A pageserver that has not answered for this long may do better on another node.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// For a clean stop, after which there is less WAL to read again.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Supervises the pageservers that the roster assigns to this node, removes the others, and reports
/// their health.
pub async fn run(state: Arc<SharedState>) {
    tokio::join!(for_each(&state, |id| follow_roster(&state, id)), flush_for_drains(&state));
}

/// Runs `work` once for each pageserver that the cluster has or gets. Never returns.
pub async fn for_each<F: Future<Output = ()>>(
    state: &SharedState,
    work: impl Fn(PageserverId) -> F,
) {
    let (mut known, mut running) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let find_new = |view: &View| view.pageservers().difference(&known).next().copied();
        let new = tokio::select! {
            new = state.node.until(find_new) => new,
            Some(()) = running.next() => continue,
        };
        known.insert(new);
        running.push(work(new));
    }
}

/// Lets the pageservers upload all that they have when this node is drained. The planner moves them
/// only after that, so queries do not wait for the upload, nor for a successor that reads WAL
/// again.
async fn flush_for_drains(state: &SharedState) {
    let node = &state.node;
    let until_drained = |is_wanted: bool| {
        node.until(move |view: &View| {
            (view.has_pageserver_to_drain(node.id()) == is_wanted).then_some(())
        })
    };
    let flush = async |id| {
        let name = pageserver_id(id);
        match state.storage.pageserver(id).flush().await {
            Ok(()) => tracing::info!("{name} has flushed for the drain"),
            Err(error) => tracing::warn!("{name} has not flushed for the drain: {error}"),
        }
    };

    loop {
        node.report(|report| report.must_flush = true);
        until_drained(true).await;
        let own = Vec::from_iter(node.roster.get().pageservers_on(node.id()));
        join_all(own.into_iter().map(flush)).await;
        node.report(|report| report.must_flush = false);
        until_drained(false).await;
    }
}

async fn follow_roster(state: &SharedState, id: PageserverId) {
    let node = &state.node;
    let duty = |view: &View| {
        let may_start = duties::may_start_pageserver(view, id);
        (view.node_of_pageserver(id), may_start, view.roster.history_seconds)
    };
    let (mut silence, mut checked_at, mut could_start, mut ingested) =
        (Silence::default(), Instant::now(), false, 0);

    loop {
        let before = duty(&node.view());
        let (owner, may_start, _) = before;
        let is_ours = owner == Some(node.id());
        let outcome = if is_ours {
            node.report(|own| own.set_pageserver(id, Some(own.pageserver(id).unwrap_or_default())));
            supervise(state, id, may_start && !could_start, &mut ingested).await
        } else {
            give_up(state, id).await.map(|()| None)
        };
        could_start = may_start;
        let log = |error: &ApiError| tracing::warn!("{}: {error}", pageserver_id(id));
        let history_seconds = outcome.inspect_err(log).ok().flatten();

        // Time without the object store is not held against it: all nodes may have been without.
        let elapsed = std::mem::replace(&mut checked_at, Instant::now()).elapsed();
        silence.note(elapsed, history_seconds.is_some() || !may_start, false);
        let report =
            PageserverReport { history_seconds, is_failing: silence.unanswered > SILENCE_MAX };
        node.report(|own| own.set_pageserver(id, is_ours.then_some(report)));

        let is_starting = !silence.unanswered.is_zero() && silence.unanswered < SILENCE_MAX;
        let interval = if is_starting { START_POLL_INTERVAL } else { POLL_INTERVAL };
        let _ = timeout(interval, node.until(|view| (duty(view) != before).then_some(()))).await;
    }
}

/// Starts or restarts a pageserver as needed. Returns its retention period if it answers and needs
/// no restart. `ingested` is the sum of its positions in WAL at the last check.
async fn supervise(
    state: &SharedState,
    id: PageserverId,
    is_new: bool,
    ingested: &mut u64,
) -> Result<Option<u64>, ApiError> {
    let (node, role) = (&state.node, StorageRole::Pageserver(id, state.own_pageserver(id)));
    if is_new {
        // Supervision would do so too, a little later.
        storage_roles::start(state, &role).await.map_err(internal)?;
    }

    let Ok(report) = state.storage.pageserver(id).status().await else { return Ok(None) };
    let positions = report.timelines.values().filter_map(|timeline| timeline.positions);
    let sum = positions.map(|positions| positions.ingest_lsn.0).fold(0, u64::wrapping_add);
    node.writes.fetch_add(sum.wrapping_sub(std::mem::replace(ingested, sum)), Ordering::Relaxed);

    let configuration =
        process_start::last_configuration(&state.cluster, &role.id()).map_err(internal)?;
    let Some(history_seconds) = configuration.map(|last| history_in(&last)) else {
        return Ok(None);
    };

    // A standalone node has no predecessor, and must not fight a copy of its cluster.
    let is_moved = |timeline: &TimelineStatus| timeline.state == State::Moved;
    let is_fenced = !node.is_standalone() && report.timelines.values().any(is_moved);
    // Further projects have retention periods of their own.
    let is_right = !is_fenced && (!id.is_first() || history_seconds == state.history_seconds());
    if is_right || !node.view().own().reaches_store {
        return Ok(Some(history_seconds));
    }

    // If the pageserver has moved, it must not fence its successor by a new start.
    if node.roster.refresh().await.map_err(internal)?.node_of_pageserver(id) == Some(node.id()) {
        let (processes, name) = (state.processes.clone(), role.id());
        tracing::info!(is_fenced, "{name} is being restarted");
        blocking::run(move || processes.stop(&name, STOP_TIMEOUT)).await?;
        storage_roles::start(state, &role).await.map_err(internal)?;
    }
    Ok(None)
}

/// Ends a pageserver that no longer belongs here. `successor` takes over its copies of layers. It
/// stops cleanly only for as long as it has no successor, which it could fence.
async fn give_up(state: &SharedState, id: PageserverId) -> Result<(), ApiError> {
    let (processes, name) = (state.processes.clone(), pageserver_id(id));
    let _stopping = state.process_lock(&name).lock_owned().await;
    let stop = |timeout| {
        let (processes, name) = (processes.clone(), name.clone());
        blocking::run(move || processes.stop(&name, timeout))
    };

    if processes.is_running(&name) {
        tokio::select! {
            biased;
            _ = state.node.until(|view| view.node_of_pageserver(id)) => stop(Duration::ZERO).await?,
            stopped = stop(STOP_TIMEOUT) => stopped?,
        }
        state.node.report(|report| report.set_pageserver(id, None));
    }

    blocking::run(move || {
        processes.forget(&name);
        Ok(())
    })
    .await
}
