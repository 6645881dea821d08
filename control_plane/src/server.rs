//! A running control plane: its management API, and what it does in the background.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::state::SharedState;
use crate::{api, chores, expiry, status, supervision, up};

/// Runs the control plane until `shutdown`.
pub async fn run(cluster: Cluster, shutdown: CancellationToken) -> anyhow::Result<()> {
    let address = cluster.settings.api.clone();
    let state = Arc::new(SharedState::open(cluster).await?);
    if let Err(error) = state.catalog.migrate().await {
        // `varve up` tries again, and tells its user.
        tracing::error!("{error}");
    }
    up::protect_objects(&state);
    let supervising = tokio::spawn(supervision::supervise(state.clone(), shutdown.clone()));
    let mut background = JoinSet::new();
    background.spawn(chores::keep_doing(state.clone()));
    background.spawn(chores::keep_deleting_dropped(state.clone()));
    background.spawn(expiry::keep_looking(state.clone()));
    background.spawn(status::keep_looking(state.clone()));
    let router = api::router(state)?;
    // Last: whoever can connect may count on an answer.
    let listener = TcpListener::bind(&address).await.with_context(|| format!("cannot listen on {address}"))?;
    let serving = async { Ok(wire::http::serve(listener, router, shutdown.cancelled_owned()).await?) };
    let supervised = async { supervising.await.context("supervision failed") };
    // Background work that fails must not fail in silence: this process ends, and whoever watches it starts another.
    tokio::select! {
        served = async { tokio::try_join!(serving, supervised) } => served.map(drop),
        ended = background.join_next() => Err(anyhow!("background work failed: {ended:?}")),
    }
}
