//! The port for Prometheus, load balancers and the probes of Kubernetes. It asks for no token, so
//! it is open only if the node's settings name its address, and it can change nothing.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use node::peers::readiness;
use node::shared::state::SharedState;
use tokio_util::sync::CancellationToken;
use wire::http::ApiError;
use wire::listener::Listener;
use wire::problems::ProblemCode;
use wire::routing::get;
use wire::sockets::Sockets;

use crate::status::node_metrics;

/// The delay before a port that is taken is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Serves `address` for as long as the future is polled.
pub async fn run(state: Arc<SharedState>, address: String) {
    let listener = loop {
        match Listener::bind(&address, &Sockets::default()).await {
            Ok(listener) => break listener,
            Err(error) => {
                let message = format!(
                    "it {error}. End the program that has it, or change monitoring_address"
                );
                state.problems.set(ProblemCode::PortTaken, &address, message);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    };
    state.problems.clear(ProblemCode::PortTaken, &address);

    let router = Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics));
    wire::http_server::serve(listener, router.with_state(state), CancellationToken::new()).await;
}

async fn ready(State(state): State<Arc<SharedState>>) -> (StatusCode, String) {
    match readiness::check_without_endpoints(&state).await {
        Ok(()) => (StatusCode::OK, "ready\n".into()),
        Err(lack) => (StatusCode::SERVICE_UNAVAILABLE, format!("{lack}\n")),
    }
}

async fn metrics(State(state): State<Arc<SharedState>>) -> Result<String, ApiError> {
    node_metrics::collect(&state).await
}
