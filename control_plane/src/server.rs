//! A running control plane: its management API, and what it does in the background.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::state::SharedState;
use crate::{api, chores, expiry, status, supervision, tokens, up};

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
    // Background work that fails must not fail in silence: this process ends, and whoever watches it starts another.
    tokio::select! {
        served = serve(state, address, shutdown) => served,
        ended = background.join_next() => Err(anyhow!("background work failed: {ended:?}")),
    }
}

/// Starts what one control plane does for the whole cluster. It goes on until the set is dropped.
pub fn start_cluster_work(state: &Arc<SharedState>) -> JoinSet<()> {
    up::protect_objects(state);
    let mut tasks = JoinSet::new();
    tasks.spawn(chores::keep_doing(state.clone()));
    tasks.spawn(chores::keep_deleting_dropped(state.clone()));
    tasks.spawn(expiry::keep_looking(state.clone()));
    tasks.spawn(status::keep_looking(state.clone()));
    tasks
}

/// Looks after this machine's processes, and serves the management API at `address`, until `shutdown`.
pub async fn serve(state: Arc<SharedState>, address: String, shutdown: CancellationToken) -> anyhow::Result<()> {
    let supervising = tokio::spawn(supervision::supervise(state.clone(), shutdown.clone()));
    let renewing = tokens::keep_renewing(state.clone());
    let router = api::router(state)?;
    // Last: whoever can connect may count on an answer.
    let listener = TcpListener::bind(&address).await.with_context(|| format!("cannot listen on {address}"))?;
    let serving = async { Ok(wire::http::serve(listener, router, shutdown.cancelled_owned()).await?) };
    let supervised = async { supervising.await.context("supervision failed") };
    tokio::select! {
        served = async { tokio::try_join!(serving, supervised) } => served.map(drop),
        () = renewing => unreachable!("renewing never ends"),
    }
}
