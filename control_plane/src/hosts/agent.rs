//! `varve node`: the control plane of one host among several, from its start to its end.
//!
//! Its roles reach other hosts only through it, so they end with it. That makes a killed node the same as a lost host, and one start
//! enough to bring all of it to a new version.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use safekeeper::{Registration, Verdict};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::hosts::addresses::REPORTS;
use crate::hosts::config::NodeConfig;
use crate::hosts::joining::{self, BEAT, Joined};
use crate::hosts::node::Node;
use crate::hosts::routing::Routing;
use crate::hosts::view::View;
use crate::hosts::{failover, following, hosting, pages, quorum, readiness, reports, signing_keys};
use crate::processes::{CLUSTER, Processes};
use crate::roles::{CONTROL_PLANE, PAGESERVER, safekeeper_id};
use crate::state::SharedState;
use crate::{blocking, server};

/// Longest that a node which is asked to end waits for endpoints, and then for each storage role.
const ENDPOINTS_PATIENCE: Duration = Duration::from_secs(60);
const STORAGE_PATIENCE: Duration = Duration::from_secs(10);
/// Nodes that are asked to end together get their signals within this time.
const SIGNAL_SPREAD: Duration = Duration::from_millis(500);

/// Runs a node in `dir` until `shutdown`, or until it is removed from the cluster. No other process uses that directory.
pub async fn run(config: NodeConfig, dir: &Path, shutdown: CancellationToken) -> anyhow::Result<()> {
    forget_processes(&Processes::new(dir))?;
    let Some(joined) = shutdown.run_until_cancelled(Box::pin(joining::join(&config, dir))).await else { return Ok(()) };
    let Joined { node, cluster, listener, numbers } = joined?;
    let node = Arc::new(node);
    // Without the object store the old key has to do, if there is one.
    let exchanged = timeout(BEAT, signing_keys::exchange(&cluster, &node)).await.context("the object store does not answer").flatten();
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
        let is_removed =
            node.until(|view| view.roster.node(view.own_id).is_none_or(|now| now.ticket_hash != node.entry.ticket_hash).then_some(()));
        if shutdown.run_until_cancelled(is_removed).await.is_some() {
            tracing::info!("this node was removed from the cluster, or replaced");
        }
        stop(&state, &node).await
    };
    tokio::select! {
        stopped = living => stopped,
        served = server::serve(state.clone(), node.loopback.api(), CancellationToken::new()) => served,
        beaten = keep_beating(numbers) => beaten,
        ended = tasks.join_next() => Err(anyhow!("background work failed: {ended:?}")),
    }
}

/// Ends what is left of the last start. Its ends were the node's, and are no reason to wait before a role is started.
fn forget_processes(processes: &Processes) -> anyhow::Result<()> {
    for process in processes.list().iter().filter(|process| process.record.id != CONTROL_PLANE) {
        processes.stop(&process.record.id, Duration::ZERO)?;
        processes.forget(&process.record.id);
    }
    Ok(())
}

/// Does the work of the whole cluster whenever this node is in control. To lose control in the middle of a step is like a crash there.
async fn control(state: Arc<SharedState>, node: Arc<Node>) {
    loop {
        node.until(|view| view.is_in_control().then_some(())).await;
        tracing::info!("this node is in control");
        let mut tasks = server::start_cluster_work(&state);
        tasks.spawn(failover::run(state.clone(), node.clone()));
        tasks.spawn(quorum::run(state.clone(), node.clone()));
        tokio::select! {
            () = node.until(|view| (!view.is_in_control()).then_some(())) => tracing::info!("this node is not in control any more"),
            ended = tasks.join_next() => return tracing::error!("background work failed: {ended:?}"),
        }
        tasks.shutdown().await;
        state.problems.clear_all();
    }
}

/// Takes a number with each beat. Returns when a copy of this node has taken one (hazard H-N2).
async fn keep_beating((numbers, mut verdict): (Registration, Verdict)) -> anyhow::Result<()> {
    loop {
        sleep(BEAT).await;
        let latest = match verdict {
            Verdict::Unknown(_) => numbers.check().await.ok(),
            _ => numbers.renew().await.ok(),
        };
        match latest {
            Some(Verdict::Stranger { newest }) => bail!("another copy of this node has taken start number {newest}: this one ends"),
            Some(Verdict::Unknown(_)) | None => {}
            Some(latest) => verdict = latest,
        }
    }
}

/// Stops computes first, so that their last WAL finds its quorum, and the safekeeper last (hazard H-N21).
async fn stop(state: &SharedState, node: &Node) -> anyhow::Result<()> {
    node.report(|report| (report.is_stopping, report.is_ready) = (true, false));
    // Also those of other nodes that stop at the same time: they need this one's safekeeper.
    sleep(SIGNAL_SPREAD).await;
    let have_stopped = |view: &View| view.reports.values().all(|report| !report.is_stopping || report.endpoints.is_empty()).then_some(());
    let _ = timeout(ENDPOINTS_PATIENCE, node.until(have_stopped)).await;
    let (processes, ids) = (state.processes.clone(), [PAGESERVER.to_owned(), safekeeper_id(node.id())]);
    let stop = move || {
        processes.keep_stopped(CLUSTER)?;
        ids.iter().try_for_each(|id| processes.stop(id, STORAGE_PATIENCE))
    };
    Ok(blocking::run(stop).await?)
}
