//! A running control plane: its management API, and what it does in the background.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use node::directory::cluster::Cluster;
use node::shared::state::SharedState;
use node::supervisor::{supervision, tokens};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use wire::listener::Listener;
use wire::sockets::Sockets;

use crate::branches::{branch_reconciler, expiry, garbage};
use crate::startup::up;
use crate::{api, status};

/// How often sockets left by killed computes are deleted. Each start of a compute creates a new
/// socket.
const STALE_SOCKETS_INTERVAL: Duration = Duration::from_secs(600);

/// Runs the control plane of a cluster on one machine until `shutdown`.
pub async fn run(cluster: Cluster, shutdown: CancellationToken) -> anyhow::Result<()> {
    tokens::renew(&cluster)?;
    let address = cluster.settings.api.clone();
    let state = Arc::new(SharedState::open(cluster, None).await?);

    if let Err(error) = state.catalog.migrate().await {
        // `varve up` tries again, and tells its user.
        tracing::error!("{error}");
    }

    let mut background = start_cluster_work(&state);
    // Background work must not fail silently. If it fails, this process exits, and its supervisor
    // starts another.
    tokio::select! {
        served = serve(state, address, shutdown) => served,
        ended = background.join_next() => Err(anyhow!("background work failed: {ended:?}")),
    }
}

/// Starts what one control plane does for the whole cluster. It goes on until the set is dropped.
pub fn start_cluster_work(state: &Arc<SharedState>) -> JoinSet<()> {
    up::protect_objects(state);
    let mut tasks = JoinSet::new();
    tasks.spawn(branch_reconciler::keep_reconciling(state.clone()));
    tasks.spawn(garbage::keep_collecting(state.clone()));
    tasks.spawn(expiry::keep_polling(state.clone()));
    tasks.spawn(status::keep_polling(state.clone()));
    tasks
}

/// Supervises this machine's processes, and serves the management API at `address`, until
/// `shutdown`.
pub async fn serve(
    state: Arc<SharedState>,
    address: String,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let supervising = tokio::spawn(supervision::supervise(state.clone(), shutdown.clone()));
    let renewing = tokens::keep_renewing(state.clone());
    let sockets = state.cluster.sockets();
    let router = api::router(state)?;

    // Bind last, so that a client that can connect can count on an answer.
    let listener = Listener::bind(&address, &sockets).await?;
    let serving = async {
        wire::http_server::serve(listener, router, shutdown).await;
        Ok(())
    };
    let supervised = async { supervising.await.context("supervision failed") };
    tokio::select! {
        served = async { tokio::try_join!(serving, supervised) } => served.map(drop),
        () = renewing => unreachable!("renewing never ends"),
        () = keep_deleting_stale(&sockets) => unreachable!("deleting sockets never ends"),
    }
}

async fn keep_deleting_stale(sockets: &Sockets) {
    loop {
        if let Err(error) = sockets.delete_stale().await {
            tracing::warn!("sockets of processes that have ended are not deleted: {error}");
        }
        tokio::time::sleep(STALE_SOCKETS_INTERVAL).await;
    }
}
