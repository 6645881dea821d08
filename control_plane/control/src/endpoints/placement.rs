//! Starts and stops endpoints for commands: it writes into the catalog where they are to run, and
//! waits until their nodes report so.
//!
//! # Crash story
//! Each step is one change of the catalog, which nodes follow by themselves. An endpoint that
//! should run and has no node gets one from the planner. A change counts only if the placement
//! still is what its author saw.

use std::net::TcpListener;
use std::time::Duration;

use catalog::branch::Branch;
use catalog::placement::SeenEndpoint;
use catalog::roles::EndpointKind;
use catalog::roster::NodeState;
use catalog::{Catalog, CatalogError, MAIN};
use node::shared::blocking::internal;
use node::shared::state::SharedState;
use node::supervisor::computes;
use planner::decisions::placement::{Placer, Subject};
use planner::observed::history::History;
use planner::observed::report::{EndpointReport, ScriptState};
use planner::observed::view::View;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout};
use types::{Generation, NodeId};
use wire::http::{ApiError, ErrorCode};

use super::sleep;

/// Longer than a node waits for a start, or for a stop that makes no progress.
const TIMEOUT: Duration = Duration::from_secs(75);
/// A start that has waited this long is given up once the cluster is being stopped.
const GOING_DOWN_DELAY: Duration = Duration::from_secs(10);
/// The wait for a node that is at work on a stop. It is shorter than that of the `varve` command.
const SLOW_STOP_TIMEOUT: Duration = Duration::from_secs(270);
/// How long a start waits for the last nodes to open the endpoint's port.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a start waits for the newest roster. After that it goes by the one that it has.
const ROSTER_TIMEOUT: Duration = Duration::from_secs(2);
/// The poll interval while the view does not change.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many ports a new endpoint tries, if other programs have them on other hosts.
const PORT_ATTEMPTS: usize = 20;
/// How often a change is made again because the planner has changed the placement meanwhile.
const ATTEMPTS: usize = 5;

/// Why an endpoint is started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// A command or a client wants it.
    Wanted,
    /// The same, and the caller has seen to it that it has stopped on its last node.
    AfterStop,
    /// For Varve's own work, which ends with a [`Stop::UnlessWanted`].
    Temporary,
}

impl Start {
    /// The start that follows a [`stop`] with this result.
    pub const fn after(has_stopped_it: bool) -> Start {
        if has_stopped_it { Start::AfterStop } else { Start::Wanted }
    }
}

/// For how long an endpoint is stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// It still should run.
    ForNow,
    /// Until a command or a client of the proxy starts it.
    UntilNeeded,
    /// The same, but not at all if one of them has asked for it since a [`Start::Temporary`].
    UnlessWanted,
    /// Until a command starts it.
    OnPurpose,
    /// The same, and the branch counts as having no such endpoint.
    Removed,
}

impl Stop {
    /// The stop that leaves open whether the endpoint `should_run`.
    pub fn as_before(should_run: bool) -> Stop {
        if should_run { Stop::ForNow } else { Stop::UntilNeeded }
    }
}

/// Keeps this node's other requests from starting or stopping an endpoint.
pub async fn lock(state: &SharedState, branch: &str, kind: EndpointKind) -> OwnedMutexGuard<()> {
    state.process_lock(&format!("placing {}", kind.process_id(branch))).lock_owned().await
}

/// Gives an endpoint a node unless it has one, and returns once it accepts connections. One that is
/// on its way to another node first has to stop on its last, except in a
/// [`Start::AfterStop`].
pub async fn start(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
    why: Start,
) -> Result<(), ApiError> {
    start_if(state, name, kind, why, |_, _| Ok(())).await
}

/// As [`start`], if `check` allows it. No stop of this node comes between the two.
pub async fn start_if(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
    why: Start,
    check: fn(&Branch, EndpointKind) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let placing = lock(state, name, kind).await;
        if let Ok(branch) = state.catalog.get().await?.live_branch(name) {
            check(branch, kind)?;
        }
        let branch = retry_if_changed(|| place_if_needed(state, name, kind, why)).await?;
        drop(placing);
        // The planner would not place it during an operation, so this looks again.
        if branch.placement(kind).node_id.is_none() && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL / 5).await;
            continue;
        }

        await_serving(state, &branch, kind, deadline).await?;
        sleep::wake(state, &branch, kind).await?;
        // A report may be older than the death of its process.
        let is_here = state.node.view().own().endpoints.contains_key(&kind.process_id(name));
        if !is_here
            || Instant::now() > deadline
            || computes::await_ready(state, &branch, kind).await?.is_some()
        {
            return Ok(());
        }
    }
}

/// Begins a [`Start::Temporary`] of a primary, and does not wait for it.
pub async fn begin_start(state: &SharedState, name: &str) -> Result<(), ApiError> {
    let _placing = lock(state, name, EndpointKind::Primary).await;
    retry_if_changed(|| place_if_needed(state, name, EndpointKind::Primary, Start::Temporary))
        .await
        .map(drop)
}

/// Fails if a client of the proxy may not start an endpoint.
pub fn check_startable(branch: &Branch, kind: EndpointKind) -> Result<(), ApiError> {
    if branch.placement(kind).should_run || branch.is_startable_by_clients(kind) {
        return Ok(());
    }
    let what = match kind.number() {
        0 => "the endpoint".into(),
        1 => "the read replica".into(),
        number => format!("read replica {number}"),
    };
    let message = format!("{what} of '{}' is stopped", branch.name);
    Err(ApiError::conflict(ErrorCode::EndpointStopped, message))
}

/// Gives an endpoint a node, unless it should run already or was stopped on purpose.
pub async fn place_for_client(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    let _placing = lock(state, name, kind).await;
    let attempt = || async {
        let branch = state.catalog.get().await?.live_branch(name)?.clone();
        check_startable(&branch, kind)?;
        if branch.placement(kind).should_run && !branch.placement(kind).is_temporary {
            return Ok(branch);
        }
        place_if_needed(state, name, kind, Start::Wanted).await
    };
    retry_if_changed(attempt).await.map(drop)
}

async fn retry_if_changed<T, F: Future<Output = Result<T, ApiError>>>(
    attempt: impl Fn() -> F,
) -> Result<T, ApiError> {
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(error) if error.code == ErrorCode::BranchChanged => {}
            outcome => return outcome,
        }
    }
    attempt().await
}

/// Places an endpoint that is stopped, and one whose node would not start it now. Needs the
/// [`lock`].
async fn place_if_needed(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
    why: Start,
) -> Result<Branch, ApiError> {
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    // The node that has its unlogged tables may have been resumed a moment ago.
    let roster = &state.node.roster;
    let is_drained = |id| roster.get().node(id).is_some_and(|node| node.state != NodeState::Active);
    if branch.placement(kind).last_node_id.is_some_and(is_drained) {
        let _ = timeout(ROSTER_TIMEOUT, roster.refresh()).await;
    }
    state.update_view().await;
    let view = state.node.view();
    let placement = branch.placement(kind);
    let id = kind.process_id(name);

    let has_died = |report: &EndpointReport| {
        placement.node_id == Some(view.own_id)
            && report.boot_id.is_some()
            && !report.is_asleep
            && !state.processes.is_running(&id)
    };
    let is_marked = placement.node_id == Some(view.own_id) && state.processes.is_stopped_alone(&id);
    let is_down = view
        .endpoint(&branch, kind)
        .is_some_and(|report| report.is_down || is_marked || has_died(report));
    let is_moving = placement.should_run
        && why != Start::AfterStop
        && view.reports.keys().any(|node_id| view.may_have_process(*node_id, &branch, kind));
    let is_under_way = if placement.node_id.is_some() { !is_down } else { is_moving };
    // Clients must not keep an endpoint running that was stopped on purpose.
    let is_temporary = why == Start::Temporary
        && (placement.is_temporary || !(placement.should_run || placement.is_stopped));
    if is_under_way {
        if placement.is_temporary && !is_temporary {
            let seen = SeenEndpoint::of(&branch, kind);
            let keep = |catalog: &mut Catalog| {
                catalog.same_endpoint(&seen)?;
                catalog.set_temporary(&seen, false);
                Ok::<(), ApiError>(())
            };
            state.catalog.update(keep).await?;
        }
        return Ok(branch);
    }

    let choose = |view: &View, history: &History, now| {
        let placer = Placer::new(view, history, now);
        let lack_of_room = || placer.lack_of_room(Subject::Endpoint(&branch, kind));
        let target = placer.choose_for_start(&branch, kind).ok_or_else(lack_of_room)?;
        let capacity = view.reports[&target].capacity.unwrap_or(usize::MAX);
        Ok::<_, Option<String>>((target, capacity.max(placer.load(target) + 1)))
    };
    let (target, load_max) = state.node.decide(choose).map_err(|lack_of_room| {
        let reason = lack_of_room.as_deref().unwrap_or("'varve status' shows what they lack");
        let message = format!("no node can run the endpoint of '{name}' now: {reason}");
        ApiError::unavailable(ErrorCode::NoNode, message)
    })?;
    place(state, &branch, kind, (target, load_max), is_temporary).await
}

/// Gives an endpoint to `target`, unless other starts have brought that to `load_max`. At its first
/// start it also gets a port that is free on all hosts: nobody knows that port until this returns.
async fn place(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    (target, load_max): (NodeId, usize),
    is_temporary: bool,
) -> Result<Branch, ApiError> {
    let seen = SeenEndpoint::of(branch, kind);
    let needs_port = branch.has_ports()
        && branch.port_of(kind) == 0
        && (branch.name != MAIN || kind != EndpointKind::Primary);
    let give_port = |catalog: &mut Catalog| {
        let host = if state.profile().listens_directly { "127.0.0.1" } else { &state.node.listen };
        let is_taken = |error: std::io::Error| error.kind() == std::io::ErrorKind::AddrInUse;
        // An endpoint that is starting may have been given a port on which it does not listen yet.
        let port = catalog.take_port(|port| {
            !TcpListener::bind((host, port)).is_err_and(is_taken) && wire::port::claim(port)
        })?;
        catalog.branches.change(seen.timeline_id, |branch| branch.set_port_of(kind, port));
        Ok::<u16, ApiError>(port)
    };

    let placed = state.catalog.update(|catalog| {
        if catalog.load_of(target) >= load_max {
            return Err(CatalogError::Changed(branch.name.clone()).into());
        }
        if needs_port {
            give_port(catalog)?;
        }
        let placed = catalog.place(&seen, target, Generation(0))?;
        catalog.set_temporary(&seen, is_temporary);
        Ok(placed)
    });
    let placed = placed.await?;

    let mut port = placed.port_of(kind);
    for _ in 0..if needs_port { PORT_ATTEMPTS } else { 0 } {
        await_ports(state).await?;
        if state.node.view().reports.values().all(|report| !report.taken_ports.contains(&port)) {
            break;
        }
        port = state.catalog.update(give_port).await?;
    }
    Ok(placed)
}

/// Waits briefly until all nodes have opened the ports of the newest catalog.
async fn await_ports(state: &SharedState) -> Result<(), ApiError> {
    let version = state.catalog.get().await?.version;
    let has_spread = |view: &View| {
        let mut reports = view.reports.values().filter(|report| report.reaches_store);
        reports
            .all(|report| report.routed_version.unwrap_or(report.catalog_version) >= version)
            .then_some(())
    };
    let _ = timeout(SPREAD_TIMEOUT, state.node.until(has_spread)).await;
    Ok(())
}

/// Waits until an endpoint accepts connections, or a start of it has failed.
async fn await_serving(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    deadline: Instant,
) -> Result<(), ApiError> {
    let name = &branch.name;
    state.update_view().await;
    // A start that takes long has failed once, and may still succeed.
    let old_failure = state
        .node
        .view()
        .endpoint(branch, kind)
        .filter(|report| !report.is_down)
        .and_then(|report| report.failure.clone());

    let failed = |reason| ApiError::unavailable(ErrorCode::EndpointStartFailed, reason);
    let outcome = |view: &View| {
        let now = view.catalog.as_ref()?.same_branch(branch).ok();
        let Some(branch) = now.filter(|branch| branch.placement(kind).should_run) else {
            let what = if kind.is_replica() { "replica" } else { "endpoint" };
            let reason = format!("the {what} of '{name}' was stopped while it started");
            return Some(Err(failed(reason)));
        };

        let report = view.endpoint(branch, kind)?;
        if report.boot_id.is_some() {
            return Some(Ok(()));
        }
        let failure = report.failure.clone()?;
        if report.script == Some(ScriptState::Failed) {
            return Some(Err(ApiError::unavailable(ErrorCode::ScriptFailed, failure)));
        }
        (report.is_down || report.failure != old_failure).then(|| Err(failed(failure)))
    };
    // `varve down` waits for the answer to this request.
    let going_down = async {
        tokio::time::sleep(GOING_DOWN_DELAY).await;
        while !state.processes.is_stopped(catalog::roles::CONTROL_PLANE) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(failed(format!("the cluster is being stopped, and '{name}' has not started yet")))
    };
    let ending = async {
        tokio::select! {
            outcome = state.node.until(outcome) => outcome,
            outcome = going_down => outcome,
        }
    };
    if let Ok(outcome) = tokio::time::timeout_at(deadline, ending).await {
        outcome?;
        return await_ports(state).await;
    }

    if let Some(script @ ScriptState::Running) = state.node.view().script_state(branch) {
        let message = format!("the endpoint of '{name}' is not ready yet: {}", script.in_words());
        return Err(ApiError::unavailable(ErrorCode::ScriptRunning, message));
    }
    let unknown = || format!("the endpoint of '{name}' does not start: 'varve status' tells why");
    Err(failed(old_failure.clone().unwrap_or_else(unknown)))
}

/// Takes an endpoint from its node, and returns once that node has stopped the endpoint, or cannot.
/// Returns whether it had a node. Needs the [`lock`].
pub async fn stop(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
    how: Stop,
) -> Result<bool, ApiError> {
    let should_run = how == Stop::ForNow;
    let release = || async {
        let before = state.catalog.get().await?.branch(name)?.clone();
        let placement = before.placement(kind);
        let seen = SeenEndpoint::of(&before, kind);
        if how == Stop::UnlessWanted {
            let release = |catalog: &mut Catalog| {
                let is_temporary = catalog.same_endpoint(&seen)?.placement(kind).is_temporary;
                Ok(is_temporary && catalog.release(&seen, false).is_ok())
            };
            // Without a change, this must not fail for an outage of the store.
            let is_released = placement.is_temporary && state.catalog.update_if(release).await?;
            return Ok(is_released.then_some(before));
        } else if how == Stop::Removed && !placement.is_removed {
            state.catalog.update(|catalog| Ok(catalog.remove_endpoint(&seen)?)).await?;
        } else if how == Stop::OnPurpose && !placement.is_stopped {
            state.catalog.update(|catalog| Ok(catalog.stop_on_purpose(&seen)?)).await?;
        } else if placement.node_id.is_some() || placement.should_run != should_run {
            state.catalog.update(|catalog| Ok(catalog.release(&seen, should_run)?)).await?;
        }
        Ok(Some(before))
    };
    let Some(before) = retry_if_changed(release).await? else { return Ok(false) };

    // Somebody has to depose a primary whose node does not learn of the change. If it is to run
    // again, its next start does that; if it is deleted, the end of its timeline; and otherwise the
    // planner.
    let needs_fence = kind == EndpointKind::Primary && !should_run && !before.deleting;
    let node_id = before.placement(kind).node_id;
    await_stopped(state, &kind.process_id(name), node_id, needs_fence).await?;
    Ok(node_id.is_some())
}

/// Waits until no node that acts on the catalog has the process `id`. `last_node` is where it was
/// placed.
async fn await_stopped(
    state: &SharedState,
    id: &str,
    last_node: Option<NodeId>,
    needs_fence: bool,
) -> Result<(), ApiError> {
    let node = &state.node;
    let version = state.catalog.get().await?.version;
    let mut changes = node.subscribe();
    let began = Instant::now();

    loop {
        changes.mark_unchanged();
        let lagging = node.decide(|view, history, now| {
            let placer = Placer::new(view, history, now);
            view.reports.iter().find_map(|(node_id, report)| {
                let endpoint = report.endpoints.get(id);
                let may_have_it = endpoint.is_some()
                    || (last_node == Some(*node_id) && report.catalog_version < version);
                let serves = endpoint.is_some_and(|endpoint| endpoint.boot_id.is_some())
                    && !report.health.hangs();
                let is_awaited = placer.follows_catalog(*node_id)
                    || (needs_fence && serves)
                    || view.roster.is_standalone();
                let is_at_work =
                    report.catalog_version >= version && placer.follows_catalog(*node_id);
                let limit = if is_at_work { SLOW_STOP_TIMEOUT } else { TIMEOUT };
                (may_have_it && is_awaited).then_some((*node_id, limit))
            })
        });

        let Some((node_id, limit)) = lagging else { return Ok(()) };
        if began.elapsed() > limit {
            let host = if node.is_standalone() {
                "Varve".into()
            } else {
                node.roster.get().name_of(node_id)
            };
            let message = format!("{host} has not stopped {id} yet: 'varve status' tells why");
            return Err(ApiError::unavailable(ErrorCode::EndpointStopFailed, message));
        }
        let _ = timeout(POLL_INTERVAL, changes.changed()).await;
    }
}

/// Stops an endpoint of this node without the object store, as `varve down PROCESS` does. The
/// planner records that once it can. Needs the [`lock`].
pub async fn stop_by_hand(state: &SharedState, id: &str) -> Result<(), ApiError> {
    state.processes.keep_stopped(id).map_err(internal)?;
    computes::stop(state, id).await
}
