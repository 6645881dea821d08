//! `varve node`: the control plane of one host among several, from its start to its end.
//!
//! Its roles reach other hosts only through it, so they end with it. That makes a killed node the
//! same as a lost host, and one start enough to bring all of it to a new version.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{anyhow, bail};
use catalog::addresses::REPORTS;
use catalog::roles::{CONTROL_PLANE, PAGESERVER, safekeeper_id};
use node::directory::config::NodeConfig;
use node::peers::joining::{self, Joined};
use node::peers::polling::{REGISTRATION_INTERVAL, SHORT_INTERVAL, must_list_registrations};
use node::peers::routing::Routing;
use node::peers::{following, readiness, reports, signing_keys};
use node::processes::{CLUSTER, Processes};
use node::shared::blocking;
use node::shared::node::Node;
use node::shared::state::SharedState;
use node::supervisor::{hosting, pages};
use planner::view::View;
use safekeeper::{Registration, Verdict};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::endpoints::failover;
use crate::server;
use crate::startup::quorum;

/// Longest that a node which is asked to end waits for endpoints, and then for each storage role.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(60);
const STORAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for the object store while a key is exchanged at the start, or the registration is
/// renewed.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Nodes that are asked to end together get their signals within this time.
const SIGNAL_SPREAD: Duration = Duration::from_millis(500);

/// Runs a node in `dir` until `shutdown`, or until it is removed from the cluster. No other process
/// uses that directory.
pub async fn run(
    config: NodeConfig,
    dir: &Path,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    forget_processes(&Processes::new(dir))?;
    let Some(joined) = shutdown.run_until_cancelled(Box::pin(joining::join(&config, dir))).await
    else {
        return Ok(());
    };
    let Joined { node, cluster, listener, numbers } = joined?;

    let node = Arc::new(node);
    // Without the object store the old key has to do, if there is one.
    let exchanged = bucket::within(
        &**node.roster.bucket(),
        STORE_TIMEOUT,
        signing_keys::exchange(&cluster, &node),
    )
    .await;
    let exchanged = exchanged.map_err(anyhow::Error::from).flatten();
    exchanged.or_else(|error| cluster.admin_token().map(drop).map_err(|_| error))?;
    let state = Arc::new(SharedState::open(cluster, Some(node.clone())).await?);

    let mut tasks = JoinSet::new();
    tasks.spawn(Routing::start(state.clone(), node.clone()).await?.run());
    tasks.spawn(node.relay.clone().accept_peers(listener, REPORTS, reports::handler(node.clone())));
    tasks.spawn(reports::keep_asking(node.clone()));
    tasks.spawn(following::keep_viewing(state.clone(), node.clone()));
    tasks.spawn(following::keep_reading(state.clone(), node.clone()));
    tasks.spawn(signing_keys::run(state.clone(), node.clone()));
    tasks.spawn(pages::run(state.clone(), node.clone()));
    tasks.spawn(hosting::run(state.clone(), node.clone()));
    tasks.spawn(hosting::keep_sweeping(state.clone(), node.clone()));
    tasks.spawn(readiness::run(state.clone(), node.clone()));
    tasks.spawn(control(state.clone(), node.clone()));

    let living = async {
        let is_removed = node.until(|view| {
            view.roster
                .node(view.own_id)
                .is_none_or(|now| now.ticket_hash != node.entry.ticket_hash)
                .then_some(())
        });
        if shutdown.run_until_cancelled(is_removed).await.is_some() {
            tracing::info!("this node was removed from the cluster, or replaced");
        }
        stop(&state, &node).await
    };

    tokio::select! {
        stopped = living => stopped,
        served = server::serve(state.clone(), node.loopback.api(), CancellationToken::new()) => {
            served
        }
        overtaken = keep_renewing_registration(&node, numbers) => overtaken,
        ended = tasks.join_next() => Err(anyhow!("background work failed: {ended:?}")),
    }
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

/// Does the work of the whole cluster whenever this node is in control. Losing control in the
/// middle of a step has the same effect as a crash there.
async fn control(state: Arc<SharedState>, node: Arc<Node>) {
    loop {
        node.until(|view| view.is_in_control().then_some(())).await;
        tracing::info!("this node is in control");
        let mut tasks = server::start_cluster_work(&state);
        tasks.spawn(failover::run(state.clone(), node.clone()));
        tasks.spawn(quorum::run(state.clone(), node.clone()));
        tokio::select! {
            () = node.until(|view| (!view.is_in_control()).then_some(())) => {
                tracing::info!("this node is not in control any more")
            }
            ended = tasks.join_next() => {
                return tracing::error!("background work failed: {ended:?}");
            }
        }
        tasks.shutdown().await;
        state.problems.clear_all();
    }
}

/// Renews the node's registration every [`REGISTRATION_INTERVAL`]. Returns when a copy of this node
/// has taken a start number (hazard H-N2).
async fn keep_renewing_registration(
    node: &Node,
    (numbers, verdict): (Registration, Verdict),
) -> anyhow::Result<()> {
    let mut is_registered = !matches!(verdict, Verdict::Unknown(_));
    // When the last renewal started, by both clocks: only the wall clock counts the time in which
    // a machine was suspended.
    let mut last: Option<(Instant, SystemTime)> = None;
    let mut unlisted = 0;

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
                sleep(SHORT_INTERVAL).await;
            }
            Some(Verdict::Newest | Verdict::StoreOutdated(_)) => {
                (is_registered, last) = (true, Some(started));
                unlisted = if lists { 0 } else { unlisted + 1 };
                sleep_until(started.0 + REGISTRATION_INTERVAL).await;
            }
        }
    }
}

/// Stops computes first, so that their last WAL finds its quorum, and the safekeeper last (hazard
/// H-N21).
async fn stop(state: &SharedState, node: &Node) -> anyhow::Result<()> {
    node.report(|report| (report.is_stopping, report.is_ready) = (true, false));

    // Also wait for the computes of other nodes that stop at the same time: they need this node's
    // safekeeper.
    sleep(SIGNAL_SPREAD).await;

    let have_stopped = |view: &View| {
        view.reports
            .values()
            .all(|report| !report.is_stopping || report.endpoints.is_empty())
            .then_some(())
    };
    let _ = timeout(ENDPOINTS_TIMEOUT, node.until(have_stopped)).await;

    let processes = state.processes.clone();
    let ids = [PAGESERVER.to_owned(), safekeeper_id(node.id())];
    let stop = move || {
        processes.keep_stopped(CLUSTER)?;
        ids.iter().try_for_each(|id| processes.stop(id, STORAGE_TIMEOUT))
    };
    Ok(blocking::run(stop).await?)
}
