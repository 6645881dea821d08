//! The management API of one compute, `/v1/...`, and its metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::{FromRef, State};
use axum::http::StatusCode;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use utoipa::{IntoParams, OpenApi};
use wire::auth::Verifier;
use wire::cache::{CacheShare, CacheStatus, Warming};
use wire::compute::{
    self, Activity, Handover, HandoverRequest, LeaseRequest, LoginAnswer, LoginRequest,
    PooledSessions, Reload, Status, Task, WarmingRequest,
};
use wire::http::{
    Admin, ApiError, Authenticated, Conventions, ErrorBody, ErrorCode, Json, Query, common_routes,
    with_errors,
};
use wire::listener::Listener;
use wire::routing::{get, post, put};

use crate::endpoint::status::Board;
use crate::files::handover::Asked;
use crate::supervisor::leadership::Leadership;
use crate::supervisor::logins::Logins;
use crate::supervisor::running::{Postgres, Running};
use crate::supervisor::{activity, tasks};

/// See [`StatusQuery::wait`].
const START_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct AppState {
    board: Arc<Board>,
    verifier: Verifier,
    stop: CancellationToken,
    /// Passes handover requests to the replica. `None` in a primary.
    handovers: Option<mpsc::Sender<Asked>>,
    running: Running,
    logins: Arc<Logins>,
    leadership: Arc<Leadership>,
}

impl AppState {
    /// Its Postgres, while that accepts connections.
    fn postgres(&self) -> Result<Arc<Postgres>, ApiError> {
        if self.board.status().state != compute::State::Running {
            return Err(unavailable(anyhow::anyhow!("Postgres is starting or stopping")));
        }
        self.running.get().map_err(unavailable)
    }
}

fn unavailable(error: anyhow::Error) -> ApiError {
    ApiError::unavailable(ErrorCode::EndpointStartFailed, format!("{error:#}"))
}

impl FromRef<AppState> for Verifier {
    fn from_ref(state: &AppState) -> Verifier {
        state.verifier.clone()
    }
}

/// Query of `put_cache`.
#[derive(Deserialize, IntoParams)]
struct CacheQuery {
    /// The node cannot reach the object store. Writers then do not wait for the pageserver.
    #[serde(default)]
    is_store_away: bool,
}

/// Query of `get_status`.
#[derive(Deserialize, IntoParams)]
struct StatusQuery {
    /// If the compute is starting, wait up to a second for the start to end before answering.
    wait: Option<bool>,
}

#[derive(OpenApi)]
#[openapi(
    info(title = "Varve compute", description = "One Postgres on Varve's storage."),
    paths(
        get_status, list_extensions, get_activity, look_up_login,
        has_room,
        close_pooled, renew_lease, put_cache, stop,
        hand_over, run_task,
        reload, warm
    ),
    modifiers(&Conventions)
)]
struct ApiDoc;

/// The API's description, as JSON.
pub fn openapi() -> String {
    wire::http::description::<ApiDoc>()
}

/// Serves the API, and the proxy's checks of logins, until dropped.
pub async fn serve(
    (listener, checks): (Listener, Option<Listener>),
    board: Arc<Board>,
    verifier: Verifier,
    stop: CancellationToken,
    handovers: Option<mpsc::Sender<Asked>>,
    running: Running,
) {
    let routes = common_routes(openapi, metrics)
        .route("/v1/status", get(get_status))
        .route("/v1/extensions", get(list_extensions))
        .route("/v1/activity", get(get_activity))
        .route("/v1/login", post(look_up_login))
        .route("/v1/room", get(has_room))
        .route("/v1/pooler/close", post(close_pooled))
        .route("/v1/lease", post(renew_lease))
        .route("/v1/tasks", post(run_task))
        .route("/v1/reload", post(reload))
        .route("/v1/warming", post(warm))
        .route("/v1/cache", put(put_cache))
        .route("/v1/stop", post(self::stop));
    let routes = routes.route("/v1/handover", post(hand_over));

    let (logins, leadership) = Default::default();
    let state = AppState { board, verifier, stop, handovers, running, logins, leadership };
    let router = with_errors(routes).with_state(state.clone());
    tokio::select! {
        () = wire::http_server::serve(listener, router, CancellationToken::new()) => {}
        () = serve_checks(checks, state) => {}
    }
}

async fn serve_checks(listener: Option<Listener>, state: AppState) {
    let Some(mut listener) = listener else { return std::future::pending().await };
    loop {
        let accepted = listener.accept().await;
        let state = state.clone();
        // After a failure the proxy logs in anew, and Postgres tells the client what is wrong.
        wire::task::spawn(async move {
            state.logins.check_repeatedly(accepted, &state.verifier, &state.running).await
        });
    }
}

async fn metrics(state: AppState) -> Result<String, ApiError> {
    state.board.metrics().map_err(|error| ApiError::internal(error.to_string()))
}

/// What this compute is doing and, if it is waiting, why.
#[utoipa::path(
    get,
    path = "/v1/status",
    params(StatusQuery),
    responses((status = 200, body = Status), (status = 401, body = ErrorBody))
)]
async fn get_status(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Query(query): Query<StatusQuery>,
) -> Result<Json<Status>, ApiError> {
    claims.require_timeline(state.board.status().timeline_id)?;

    if query.wait == Some(true) {
        let _ = tokio::time::timeout(START_WAIT, state.board.started()).await;
    }
    Ok(Json(state.board.status()))
}

/// The names of the extensions that exist in some database.
#[utoipa::path(
    get,
    path = "/v1/extensions",
    responses((status = 200, body = Vec<String>), (status = 503, body = ErrorBody))
)]
async fn list_extensions(
    _: Admin,
    State(state): State<AppState>,
) -> Result<Json<Vec<String>>, ApiError> {
    let names = state.postgres()?.extensions().await.map_err(unavailable)?;
    Ok(Json(names.into_iter().collect()))
}

/// What would be interrupted or lost if Postgres stopped now.
#[utoipa::path(get, path = "/v1/activity", responses((status = 200, body = Activity)))]
async fn get_activity(_: Admin, State(state): State<AppState>) -> Result<Json<Activity>, ApiError> {
    let has_unlogged = state.board.has_unlogged.load(Ordering::Relaxed);
    let mut activity =
        activity::find(&*state.postgres()?, has_unlogged).await.map_err(unavailable)?;
    if state
        .board
        .cache
        .status()
        .warming
        .is_some_and(|warming| warming.running && warming.whole_branch)
    {
        activity.work.push("its pages are being fetched".into());
    }
    Ok(Json(activity))
}

/// For a proxy: how a role logs in now.
#[utoipa::path(post, path = "/v1/login", request_body = LoginRequest,
    responses((status = 200, body = LoginAnswer)))]
async fn look_up_login(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Json(request): Json<LoginRequest>,
) -> Result<Json<LoginAnswer>, ApiError> {
    claims.require_proxy()?;
    let answer = state.logins.answer(&*state.postgres()?, &request, &state.board.problems).await?;
    Ok(Json(LoginAnswer { lags: state.board.excessive_lag().is_some(), ..answer }))
}

/// For a proxy: whether Postgres has a free connection.
#[utoipa::path(get, path = "/v1/room",
    responses((status = 200, body = bool, content_type = "application/json")))]
async fn has_room(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
) -> Result<Json<bool>, ApiError> {
    claims.require_proxy()?;
    state.logins.has_room(&*state.postgres()?).await.map(Json).map_err(unavailable)
}

/// For a proxy: has the pooler close sessions within a second. Answers at once.
#[utoipa::path(
    post,
    path = "/v1/pooler/close",
    request_body = PooledSessions,
    responses((status = 200, body = bool, content_type = "application/json"))
)]
async fn close_pooled(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Json(which): Json<PooledSessions>,
) -> Result<Json<bool>, ApiError> {
    claims.require_proxy()?;
    let postgres = state.postgres()?;
    wire::task::spawn(async move {
        if let Err(error) = state.logins.close_pooled(&postgres, which).await {
            tracing::warn!("cannot change the pooler's settings: {error:#}");
        }
    });
    Ok(Json(true))
}

/// For a proxy: succeeds if Postgres runs, and no successor is elected within half a second.
#[utoipa::path(post, path = "/v1/lease", request_body = LeaseRequest,
    responses((status = 200, body = bool, content_type = "application/json")))]
async fn renew_lease(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Json(request): Json<LeaseRequest>,
) -> Result<Json<bool>, ApiError> {
    claims.require_proxy()?;
    let postgres = state.postgres()?;
    if request.asks_quorum {
        let confirming = state.leadership.confirm(&postgres.config, state.board.status().term);
        let no_quorum = |error| ApiError::unavailable(ErrorCode::NoQuorum, format!("{error:#}"));
        confirming.await.map_err(no_quorum)?;
    }
    Ok(Json(true))
}

/// For the control plane: does a superuser's work. It goes on if the caller leaves.
#[utoipa::path(post, path = "/v1/tasks", request_body = Task,
    responses((status = 200, body = Vec<Vec<Option<String>>>), (status = 409, body = ErrorBody)))]
async fn run_task(
    _: Admin,
    State(state): State<AppState>,
    Json(task): Json<Task>,
) -> Result<Json<Vec<Vec<Option<String>>>>, ApiError> {
    let postgres = state.postgres()?;
    let running = wire::task::spawn(async move { tasks::run(&postgres, &task).await });
    running.await.map_err(|error| ApiError::internal(error.to_string()))?.map(Json)
}

/// For the control plane: changes settings of the running Postgres until its next start.
#[utoipa::path(
    post,
    path = "/v1/reload",
    request_body = Reload,
    responses((status = 200, body = Vec<String>), (status = 503, body = ErrorBody))
)]
async fn reload(
    _: Admin,
    State(state): State<AppState>,
    Json(Reload { settings }): Json<Reload>,
) -> Result<Json<Vec<String>>, ApiError> {
    tasks::reload(&*state.postgres()?, settings).await.map(Json).map_err(unavailable)
}

/// How far this compute has come with fetching pages ahead of their use.
#[utoipa::path(post, path = "/v1/warming", request_body = WarmingRequest,
    responses((status = 200, body = Warming), (status = 503, body = ErrorBody)))]
async fn warm(
    _: Admin,
    State(state): State<AppState>,
    Json(request): Json<WarmingRequest>,
) -> Result<Json<Warming>, ApiError> {
    // Without a mount, the start has copied all pages.
    if !state.postgres()?.is_mounted {
        return Ok(Json(Warming { whole_branch: true, ..Warming::default() }));
    }
    if request.begin {
        state.board.cache.ask_for_whole_branch();
    }
    Ok(Json(state.board.cache.warming.lock().clone().unwrap_or_default()))
}

/// Sets the share of the local disk that this compute's pages may take. Its node does so each
/// second.
#[utoipa::path(put, path = "/v1/cache", params(CacheQuery), request_body = CacheShare,
    responses((status = 200, body = CacheStatus), (status = 401, body = ErrorBody)))]
async fn put_cache(
    _: Admin,
    State(state): State<AppState>,
    Query(query): Query<CacheQuery>,
    Json(share): Json<CacheShare>,
) -> Json<CacheStatus> {
    state.board.cache.set_share(share.bytes);
    state.board.cache.set_store_away(query.is_store_away);
    Json(state.board.cache.status_with_ages())
}

/// Stops Postgres cleanly, and then this process. Answers at once. The API disappears when the stop
/// is complete.
#[utoipa::path(
    post,
    path = "/v1/stop",
    responses((status = 202, body = Status), (status = 401, body = ErrorBody))
)]
async fn stop(_: Admin, State(state): State<AppState>) -> (StatusCode, Json<Status>) {
    state.stop.cancel();
    (StatusCode::ACCEPTED, Json(state.board.status()))
}

/// For a new primary on this machine: the replica replays the whole log, hands over its pages, and
/// starts again.
#[utoipa::path(post, path = "/v1/handover", request_body = HandoverRequest,
    responses((status = 200, body = Handover), (status = 409, body = ErrorBody)))]
async fn hand_over(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Json(request): Json<HandoverRequest>,
) -> Result<Json<Handover>, ApiError> {
    let status = state.board.status();
    claims.require_timeline(status.timeline_id)?;
    if !claims.can_write() {
        claims.require_admin()?;
    }

    let refused = |reason: String| ApiError::conflict(ErrorCode::NoHandover, reason);
    let (sender, answer) = oneshot::channel();
    let replica = if status.state == compute::State::Running { state.handovers } else { None };
    replica
        .and_then(|replica| replica.try_send((request, sender)).ok())
        .ok_or_else(|| refused("this is not a running replica".into()))?;

    answer
        .await
        .map_err(anyhow::Error::from)
        .flatten()
        .map(Json)
        .map_err(|error| refused(format!("{error:#}")))
}
