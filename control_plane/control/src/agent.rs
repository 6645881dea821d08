//! A node's control plane, from its start to its end. `varve up` and `varve node` both run this,
//! and differ in how they make the node, and in its
//! [`Profile`](node::directory::settings::Profile).
//!
//! It has three sets of threads: one for heartbeats, one for the relay, and one for everything
//! else, which may wait for a disk.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{anyhow, bail};
use node::directory::cluster::Cluster;
use node::directory::password::PasswordKey;
use node::shared::threads::Threads;
use tokio::net::TcpListener;
use tokio::runtime::Handle;

use catalog::roles::{CONTROL_PLANE, PROXY, safekeeper_id};
use futures::FutureExt as _;
use node::directory::config::NodeConfig;
use node::peers::joining::{self, Joined};
use node::peers::polling::{REGISTRATION_INTERVAL, SHORT_INTERVAL, must_list_registrations};
use node::peers::routing::Routing;
use node::peers::{catalog_copy, following, founding, readiness, reports, signing_keys};
use node::processes::{CLUSTER, Process, Processes};
use node::public::{self, proxy_api, proxy_process};
use node::shared::blocking;
use node::shared::node::Node;
use node::shared::state::SharedState;
use node::supervisor::{
    caches, computes, hosting, pages, pageserver_links, probes, storage_roles, supervision, tokens,
    workers,
};
use planner::observed::view::View;
use safekeeper::{Registration, Verdict};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::safekeepers::copies;
use crate::{audit, executor, gateway, masking, monitoring, server, usage};

/// Longest that a node which is asked to end waits for endpoints that make no progress, and then
/// for each storage role.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(60);
const STORAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// It waits this many times as long for the endpoints of other nodes that stop too.
const ROUNDS_FOR_OTHERS: u32 = 5;
/// Longest wait for the object store while a key is exchanged at the start, or the registration is
/// renewed.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Nodes that are asked to end together get their signals within this time.
const SIGNAL_SPREAD: Duration = Duration::from_millis(500);

/// Runs the node of a cluster that `varve up` has made, until `shutdown`.
pub async fn run_founder(cluster: Cluster, shutdown: CancellationToken) -> anyhow::Result<()> {
    run(founding::found(cluster).await?, shutdown).await
}

/// Runs a node that `varve node add` has added, in `dir`, until `shutdown`. No other process uses
/// that directory.
pub async fn run_member(
    config: NodeConfig,
    dir: &Path,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    forget_processes(&Processes::new(dir))?;
    match shutdown.run_until_cancelled(Box::pin(joining::join(&config, dir))).await {
        Some(joined) => run(joined?, shutdown).await,
        None => Ok(()),
    }
}

/// Runs a node until `shutdown`, or until it is removed from the cluster.
async fn run(joined: Joined, shutdown: CancellationToken) -> anyhow::Result<()> {
    let Joined { node, cluster, listener, numbers, unrecorded_start } = joined;
    let node = Arc::new(node);
    prepare_keys(&cluster, &node).await?;
    let state = Arc::new(SharedState::new(cluster, node.clone()));
    catalog_copy::delete_if_unsafe(&state)?;

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let heartbeats = Threads::start("heartbeats", 1)?;
    let relay = Threads::start("relay", if node.is_standalone() { 1 } else { cores })?;
    let mut tasks = start_tasks(&state, listener, &heartbeats.handle, &relay.handle).await?;
    if let Some(start) = unrecorded_start {
        let node = node.clone();
        tasks.spawn(async move {
            start.record_later(&node).await;
            std::future::pending().await
        });
    }

    let closing = CancellationToken::new();
    let living = async {
        let is_gone = |view: &View| {
            let entry = view.roster.node(view.own_id);
            entry.is_none_or(|now| now.ticket_hash != node.entry.ticket_hash).then_some(())
        };
        let is_removed = shutdown.run_until_cancelled(node.until(is_gone)).await.is_some();
        if is_removed {
            tracing::info!("this node was removed from the cluster, or replaced");
            kill_roles(&state).await?;
        } else {
            tokio::join!(usage::save_last(&state), audit::save_last(&state));
        }
        if is_removed || !state.profile().roles_outlive_node {
            stop(&state).await?;
        }
        closing.cancel();
        Ok(())
    };

    let serving = async { tokio::try_join!(living, server::serve(state.clone(), closing.clone())) };

    // Background work must not fail silently. If it fails, this process exits, and is started
    // again.
    tokio::select! {
        ended = serving => ended.map(drop),
        overtaken = keep_renewing_registration(&state, numbers) => overtaken,
        ended = tasks.join_next() => Err(anyhow!("background work failed: {ended:?}")),
    }
}

/// Gives the node the keys that its roles need from their start on.
async fn prepare_keys(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    // Without the object store the old key has to do, if there is one.
    let exchanging = signing_keys::exchange(cluster, node);
    let exchanged = bucket::within(&**node.roster.bucket(), STORE_TIMEOUT, exchanging).await;
    exchanged
        .map_err(anyhow::Error::from)
        .flatten()
        .or_else(|error| cluster.admin_token().map(drop).map_err(|_| error))?;

    tokens::accept_keys(cluster, &node.roster.get().token_keys())?;
    tokens::renew(cluster)?;

    // What a wrong key encrypts is lost when the right one is back.
    let stored = PasswordKey::read(&cluster.dir);
    let roster = node.roster.get();
    let stored = stored.filter(|key| roster.encrypted_password.is_none() || key.fits(&roster));
    let mut password_key = node.password_key.lock();
    *password_key = password_key.or(stored);
    Ok(())
}

/// Starts all that a node does in the background. It goes on until the set is dropped.
async fn start_tasks(
    state: &Arc<SharedState>,
    listener: Option<std::net::TcpListener>,
    heartbeats: &Handle,
    relay: &Handle,
) -> anyhow::Result<JoinSet<()>> {
    let node = &state.node;
    let mut tasks = JoinSet::new();

    // A report without a capacity means that there is no limit.
    probes::report_capacity(state);
    let routing = relay.spawn(Routing::start(state.clone())).await?;
    tasks.spawn(routing.publish_safekeepers()?.boxed());
    tasks.spawn_on(routing.run().boxed(), relay);
    tasks.spawn_on(relay.spawn(proxy_api::open(state.clone())).await??.boxed(), relay);
    tasks.spawn_on(probes::run(state.clone(), Handle::current()).boxed(), heartbeats);

    if let Some(listener) = listener {
        let listener = relay.spawn(async { TcpListener::from_std(listener) }).await??;
        let services = reports::services(node.clone(), heartbeats.clone());
        tasks.spawn_on(node.relay.clone().accept_peers(listener, services).boxed(), relay);
        tasks.spawn_on(reports::keep_asking(node.clone()).boxed(), heartbeats);
        tasks.spawn(probes::report_disks(state.clone()).boxed());
        tasks.spawn(following::keep_reporting_delay(state.clone()).boxed());
        tasks.spawn(readiness::run(state.clone()).boxed());
    }

    tasks.spawn(catalog_copy::run(state.clone()).boxed());
    tasks.spawn(following::keep_viewing(state.clone()).boxed());
    tasks.spawn(following::keep_reading(state.clone()).boxed());
    tasks.spawn(signing_keys::run(state.clone()).boxed());
    tasks.spawn(signing_keys::keep_password_key(state.clone()).boxed());
    tasks.spawn(tokens::keep_renewing(state.clone()).boxed());
    tasks.spawn(supervision::supervise(state.clone()).boxed());
    tasks.spawn(pages::run(state.clone()).boxed());
    tasks.spawn(pageserver_links::run(state.clone()).boxed());
    tasks.spawn(hosting::run(state.clone()).boxed());
    tasks.spawn(workers::run(state.clone()).boxed());
    tasks.spawn(caches::run(state.clone()).boxed());
    tasks.spawn(hosting::keep_sweeping(state.clone()).boxed());
    tasks.spawn(public::run(state.clone()).boxed());
    tasks.spawn(proxy_process::supervise(state.clone()).boxed());
    tasks.spawn(gateway::run(state.clone()).boxed());
    if let Some(address) = state.cluster.settings.monitoring_address {
        tasks.spawn(monitoring::run(state.clone(), address.to_string()).boxed());
    }
    tasks.spawn(audit::run(state.clone()).boxed());
    tasks.spawn(masking::run(state.clone()).boxed());
    tasks.spawn(executor::run(state.clone()).boxed());
    tasks.spawn(copies::keep_filling_gaps_across_cuts(state.clone()).boxed());
    Ok(tasks)
}

/// Kills and forgets the processes of the node's last start. They exited with the node, so their
/// exits are no reason for a restart backoff.
fn forget_processes(processes: &Processes) -> anyhow::Result<()> {
    for process in processes.list().iter().filter(|process| process.record.id != CONTROL_PLANE) {
        processes.stop(&process.record.id, Duration::ZERO)?;
        processes.forget(&process.record.id);
    }
    Ok(())
}

/// Renews the node's registration every [`REGISTRATION_INTERVAL`]. Returns when a copy of this node
/// has taken a start number (hazard H-N2).
async fn keep_renewing_registration(
    state: &SharedState,
    numbers: Option<(Registration, Verdict)>,
) -> anyhow::Result<()> {
    let Some((numbers, verdict)) = numbers else { return std::future::pending().await };
    let mut is_registered = !matches!(verdict, Verdict::Unknown(_));
    // When the last renewal started, by both clocks: only the wall clock counts the time in which
    // a machine was suspended.
    let mut last: Option<(Instant, SystemTime)> = None;
    let mut unlisted = 0;
    let node = &state.node;
    let mut job = state.jobs.add("renew this node's registration", SHORT_INTERVAL);

    loop {
        let started = (Instant::now(), SystemTime::now());
        let last_age = last
            .map(|(instant, time)| instant.elapsed().max(time.elapsed().unwrap_or(Duration::MAX)));
        let lists = must_list_registrations(last_age, unlisted, node.view().is_degraded());
        let renewing = async {
            match (is_registered, lists) {
                (false, _) => numbers.check().await.ok(),
                (true, true) => numbers.renew().await.ok(),
                (true, false) => numbers.advance().await.ok(),
            }
        };

        // A failure is counted, which makes the node read the store and report what is wrong.
        match bucket::within(&**node.roster.bucket(), STORE_TIMEOUT, renewing).await.ok().flatten()
        {
            Some(Verdict::Superseded { newest }) => {
                bail!(
                    "another copy of this node has taken registration number {newest}: this copy \
                     is exiting"
                )
            }
            Some(Verdict::Unknown(_)) | None => {
                last = None;
                job.period = SHORT_INTERVAL;
            }
            Some(Verdict::Newest | Verdict::StoreOutdated(_)) => {
                (is_registered, last) = (true, Some(started));
                unlisted = if lists { 0 } else { unlisted + 1 };
                job.period = REGISTRATION_INTERVAL.saturating_sub(started.0.elapsed());
            }
        }
        job.pause().await;
    }
}

/// Ends the roles of a node that has no place in the cluster any more. A clean stop would write
/// WAL, and archive it beside that of the node's successor (hazard H-N89).
async fn kill_roles(state: &SharedState) -> anyhow::Result<()> {
    let processes = state.processes.clone();
    let cluster = state.cluster.clone();
    let kill = move || {
        processes.keep_stopped(CLUSTER)?;
        let mut roles = processes.list();
        roles.retain(|process| process.record.id != CONTROL_PLANE);
        roles.iter().try_for_each(|process| processes.stop(&process.record.id, Duration::ZERO))?;
        computes::clean_up_after_all(&cluster);
        Ok(())
    };
    Ok(blocking::run(kill).await?)
}

/// Stops computes first, so that their last WAL finds its quorum, and the safekeeper last (hazard
/// H-N21).
async fn stop(state: &SharedState) -> anyhow::Result<()> {
    let node = &state.node;
    node.report(|report| (report.is_stopping, report.is_ready) = (true, false));

    // Also wait for the computes of other nodes that stop at the same time: they need this node's
    // safekeeper.
    sleep(SIGNAL_SPREAD).await;

    let have_stopped = |view: &View| {
        view.reports.values().all(|report| !report.is_stopping || report.load() == 0).then_some(())
    };
    // Another node that is still there after that time has a compute that makes progress.
    let is_other_at_work = || {
        let view = node.view();
        let mut others = view.reports.iter().filter(|(id, _)| **id != view.own_id);
        others.any(|(_, report)| report.is_stopping && report.load() > 0)
    };
    let mut rounds = 0;
    while timeout(ENDPOINTS_TIMEOUT, node.until(have_stopped)).await.is_err() {
        rounds += 1;
        let is_at_work = state.processes.list().iter().any(Process::needs_time_to_stop);
        if !(is_at_work || (rounds < ROUNDS_FOR_OTHERS && is_other_at_work())) {
            break;
        }
    }

    let processes = state.processes.clone();
    let safekeepers = state.own_safekeepers().into_iter().map(|own| safekeeper_id(own.node_id));
    let pageservers = storage_roles::running_pageservers(state);
    let ids = Vec::from_iter([PROXY.into()].into_iter().chain(pageservers).chain(safekeepers));
    let stop = move || {
        processes.keep_stopped(CLUSTER)?;
        ids.iter().try_for_each(|id| processes.stop(id, STORAGE_TIMEOUT))
    };
    Ok(blocking::run(stop).await?)
}
