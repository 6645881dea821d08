//! Answers this node's proxy, at a socket in the private folder: see [`wire::proxy`].
//!
//! This runs on the relay's threads and writes no file, so a node whose disk hangs still leads its
//! clients to the other hosts.

use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use catalog::addresses::{POSTGRES_PORT, with_port};
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use wire::auth::Verifier;
use wire::http::{ApiError, Authenticated, Json, Path, with_errors};
use wire::listener::Listener;
use wire::proxy::{Awake, Location, NODE_API, Refusal, Settings, Wake};
use wire::routing::{get, post};

use super::endpoints;
use crate::shared::state::SharedState;
use crate::supervisor::computes::DIRECT_HOST;

#[derive(Clone)]
struct App {
    state: Arc<SharedState>,
    verifier: Verifier,
}

/// Extractor: the request has a proxy's token.
struct FromProxy;

impl FromRequestParts<App> for FromProxy {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<FromProxy, ApiError> {
        Authenticated::from_request_parts(parts, &app.verifier).await?.0.require_proxy()?;
        Ok(FromProxy)
    }
}

/// Opens the socket on the caller's runtime, and returns the work of serving it.
pub async fn open(state: Arc<SharedState>) -> anyhow::Result<BoxFuture<'static, ()>> {
    let listener = Listener::bind(NODE_API, &state.cluster.sockets()).await?;
    let routes = Router::new()
        .route("/v1/settings", get(settings))
        .route("/v1/moved", post(moved_away))
        .route("/v1/endpoints/{id}", get(locate))
        .route("/v1/endpoints/{id}/replicas", get(replicas))
        .route("/v1/endpoints/{id}/start", post(start))
        .route("/v1/endpoints/{id}/wake", post(wake));
    let router = with_errors(routes).with_state(App { verifier: state.cluster.verifier()?, state });
    Ok(Box::pin(wire::http_server::serve(listener, router, CancellationToken::new())))
}

async fn settings(_: FromProxy, State(App { state, .. }): State<App>) -> Json<Settings> {
    let side = state.node.public_side.borrow().clone();
    let mut listen = Vec::from_iter(side.addresses.iter().cloned().map(String::from));
    if let Some(public) = side.addresses.last().filter(|own| own.host != DIRECT_HOST) {
        let usual = with_port(&public.host, POSTGRES_PORT);
        listen.extend(Some(usual).filter(|usual| side.domain.is_some() && !listen.contains(usual)));
    }

    let roster = state.node.roster.get();
    let started = roster.nodes.iter().filter(|node| node.key.is_some()).map(|node| node.node_id);
    Json(Settings {
        listen,
        domain: side.domain,
        certificate: side.certificate,
        load_balancers: side.load_balancers,
        peers: started.filter(|id| *id != state.node.id()).collect(),
        is_standalone: state.node.is_standalone(),
        lacks_catalog: !side.has_catalog,
    })
}

async fn locate(
    _: FromProxy,
    State(app): State<App>,
    Path(id): Path<String>,
) -> Json<Result<Location, Refusal>> {
    Json(endpoints::locate(&app.state, &id).await)
}

async fn replicas(
    _: FromProxy,
    State(app): State<App>,
    Path(id): Path<String>,
) -> Json<Result<Vec<String>, Refusal>> {
    Json(endpoints::replicas(&app.state, &id).await)
}

async fn moved_away(
    _: FromProxy,
    State(app): State<App>,
    axum::Json(ids): axum::Json<Vec<String>>,
) -> Json<Vec<String>> {
    Json(endpoints::moved_away(&app.state, ids))
}

async fn start(
    _: FromProxy,
    State(app): State<App>,
    Path(id): Path<String>,
) -> Json<Result<(), Refusal>> {
    Json(endpoints::start(&app.state, &id).await)
}

async fn wake(
    _: FromProxy,
    State(app): State<App>,
    Path(id): Path<String>,
    axum::Json(how): axum::Json<Wake>,
) -> Json<Result<Option<Awake>, Refusal>> {
    Json(endpoints::wake(&app.state, &id, how).await)
}
