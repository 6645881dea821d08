//! Serves a node's management API.

use std::sync::Arc;
use std::time::Duration;

use node::shared::state::SharedState;
use tokio_util::sync::CancellationToken;
use wire::listener::Listener;

use crate::api;

/// How often sockets left by killed computes are deleted. Each start of a compute creates a new
/// socket.
const STALE_SOCKETS_INTERVAL: Duration = Duration::from_secs(600);
/// Longest that the API stays closed while the catalog is read for the first time.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the API until `shutdown`.
pub async fn serve(state: Arc<SharedState>, shutdown: CancellationToken) -> anyhow::Result<()> {
    let has_read = async {
        while !state.node.view().own().reaches_store && state.node.problems.list().is_empty() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let _ = tokio::time::timeout(FIRST_READ_TIMEOUT, shutdown.run_until_cancelled(has_read)).await;

    let sockets = state.cluster.sockets();
    let address = state.own_api();
    let router = api::router(state.clone())?;
    // Bind last, so that a client that can connect can count on an answer.
    let listener = Listener::bind(&address, &sockets).await?;

    tokio::select! {
        () = wire::http_server::serve(listener, router, shutdown) => Ok(()),
        () = keep_deleting_stale(&state) => unreachable!("deleting sockets never ends"),
    }
}

async fn keep_deleting_stale(state: &SharedState) {
    let mut job = state.jobs.add("delete the sockets of ended processes", STALE_SOCKETS_INTERVAL);
    loop {
        job.round(async { state.cluster.sockets().delete_stale() }).await;
    }
}
