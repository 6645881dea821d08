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
use planner::host::duties::{self, PageserverMode};
use planner::host::health::Silence;
use planner::observed::report::PageserverReport;
use planner::observed::view::View;
use tokio::time::Instant;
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
    let mut known = BTreeSet::new();
    let mut running = FuturesUnordered::new();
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

/// What is remembered of a pageserver from one check to the next.
#[derive(Default)]
struct LastCheck {
    mode: Option<PageserverMode>,
    /// The sum of its positions in WAL.
    ingested: u64,
    /// The last process that has answered.
    pid: Option<u32>,
}

async fn follow_roster(state: &SharedState, id: PageserverId) {
    let node = &state.node;
    let duty = |view: &View| {
        (
            view.node_of_pageserver(id),
            duties::pageserver_mode(view, id),
            view.roster.history_seconds,
        )
    };
    let mut silence = Silence::default();
    let mut checked_at = Instant::now();
    let mut last = LastCheck::default();
    let mut job = state.jobs.add(&format!("supervise {}", pageserver_id(id)), POLL_INTERVAL);

    loop {
        let before = duty(&node.view());
        let (owner, mode, _) = before;
        let is_ours = owner == Some(node.id());
        let outcome = if is_ours {
            node.report(|own| own.set_pageserver(id, Some(own.pageserver(id).unwrap_or_default())));
            supervise(state, id, mode, &mut last).await
        } else {
            give_up(state, id).await.map(|()| None)
        };
        last.mode = mode;
        let log = |error: &ApiError| tracing::warn!("{}: {error}", pageserver_id(id));
        let history_seconds = outcome.inspect_err(log).ok().flatten();

        // Time without the object store is not held against it: all nodes may have been without.
        let elapsed = std::mem::replace(&mut checked_at, Instant::now()).elapsed();
        silence.note(
            elapsed,
            history_seconds.is_some() || mode != Some(PageserverMode::Online),
            false,
        );
        let is_failing = silence.unanswered > node.view().own().allowing_for_store(SILENCE_MAX);
        let report = PageserverReport { history_seconds, is_failing };
        node.report(|own| own.set_pageserver(id, is_ours.then_some(report)));

        let is_starting = !silence.unanswered.is_zero() && silence.unanswered < SILENCE_MAX;
        job.period = if is_starting { START_POLL_INTERVAL } else { POLL_INTERVAL };
        job.pause_until(node.until(|view| (duty(view) != before).then_some(()))).await;
    }
}

/// Starts or restarts a pageserver as needed. Returns its retention period if it answers and needs
/// no restart.
async fn supervise(
    state: &SharedState,
    id: PageserverId,
    mode: Option<PageserverMode>,
    last: &mut LastCheck,
) -> Result<Option<u64>, ApiError> {
    let node = &state.node;
    let role = StorageRole::Pageserver(id, state.own_pageserver(id));
    if mode.is_some() && last.mode.is_none() {
        // Supervision would do so too, a little later.
        storage_roles::start(state, &role).await.map_err(internal)?;
    }

    let running = state.processes.find(&role.id()).filter(|process| process.running);
    let pid = running.map(|process| process.record.pid);
    let configuration = process_start::last_configuration(&state.cluster, &role.id());
    let Some(configuration) = configuration.map_err(internal)? else { return Ok(None) };
    let history_seconds = history_in(&configuration);
    let is_offline = configuration.contains_key("is_offline");

    let Ok(report) = state.storage.pageserver(id).status().await else {
        // It was started before this node knew of the outage, and waits for the store.
        if mode == Some(PageserverMode::Offline) && !is_offline && pid.is_some() && pid != last.pid
        {
            restart(state, &role).await?;
        }
        return Ok(None);
    };
    last.pid = pid;
    let positions = report.timelines.values().filter_map(|timeline| timeline.positions);
    let sum = positions.map(|positions| positions.ingest_lsn.0).fold(0, u64::wrapping_add);
    node.writes
        .fetch_add(sum.wrapping_sub(std::mem::replace(&mut last.ingested, sum)), Ordering::Relaxed);

    // A standalone node has no predecessor, and must not fight a copy of its cluster.
    let is_moved = |timeline: &TimelineStatus| timeline.state == State::Moved;
    let is_fenced = !node.is_standalone() && report.timelines.values().any(is_moved);
    // Further projects have retention periods of their own.
    let is_right =
        !is_fenced && !is_offline && (!id.is_first() || history_seconds == state.history_seconds());
    if is_right || !node.view().own().reaches_store {
        return Ok(Some(history_seconds));
    }

    // If the pageserver has moved, it must not fence its successor by a new start.
    if node.roster.refresh().await.map_err(internal)?.node_of_pageserver(id) == Some(node.id()) {
        restart(state, &role).await?;
    }
    Ok(None)
}

async fn restart(state: &SharedState, role: &StorageRole) -> Result<(), ApiError> {
    let processes = state.processes.clone();
    let name = role.id();
    tracing::info!("{name} is being restarted");
    blocking::run(move || processes.stop(&name, STOP_TIMEOUT)).await?;
    storage_roles::start(state, role).await.map_err(internal)
}

/// Ends a pageserver that no longer belongs here. `successor` takes over its copies of layers. It
/// stops cleanly only for as long as it has no successor, which it could fence.
async fn give_up(state: &SharedState, id: PageserverId) -> Result<(), ApiError> {
    let processes = state.processes.clone();
    let name = pageserver_id(id);
    let _stopping = state.process_lock(&name).lock_owned().await;
    let stop = |timeout| {
        let processes = processes.clone();
        let name = name.clone();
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

    let copies = state.cluster.process_dir(&name).join("data").join(pageserver::OUTAGE_DIR);
    blocking::run(move || {
        processes.forget(&name);
        // Its successor makes them outdated.
        Ok(pageserver::OutageCopies::clear(&copies)?)
    })
    .await
}
