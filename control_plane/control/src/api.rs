//! The control plane's management API.

use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRef, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::routing::{get, post, put};
use catalog::branch::{Branch, Position};
use catalog::roles::EndpointKind;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::{FileTag, FileTagError, Lsn, NodeId, TimelineId};
use utoipa::{IntoParams, OpenApi, ToSchema};
use wire::auth::Verifier;
use wire::http::{
    Admin, ApiError, Conventions, ErrorBody, ErrorCode, Json, Path, Query, common_routes,
    with_errors,
};
use wire::pageserver::{History, SetHistory};
use wire::problems::Problem;
use wire::scrub::Scrub;

use crate::branches::history::{self, Moment};
use crate::branches::restore::{self, Rename, Reset, Restore, Switched};
use crate::branches::retention_settings::{self, Period};
use crate::branches::space::{self, BranchSpace};
use crate::branches::{self, Deleted, Expiry, NewBranch};
use crate::endpoints::config::{self, ConfigChanged, SetConfig, Setting};
use crate::endpoints::{self, Endpoint};
use crate::safekeepers::lost_quorum::{self, Recovered};
use crate::safekeepers::membership::{self, Safekeeper};
use crate::startup::up;
use crate::status::machine_status::{self, MachineStatus};
use crate::status::{self, ClusterStatus};

#[derive(Clone)]
struct AppState {
    shared: Arc<SharedState>,
    verifier: Verifier,
}

impl FromRef<AppState> for Arc<SharedState> {
    fn from_ref(app: &AppState) -> Arc<SharedState> {
        app.shared.clone()
    }
}

impl FromRef<AppState> for Verifier {
    fn from_ref(app: &AppState) -> Verifier {
        app.verifier.clone()
    }
}

/// What handlers take to work on the cluster.
type Shared = State<Arc<SharedState>>;

type Answer<T> = Result<Json<T>, ApiError>;

/// Carries `work` through even if the client that asked for it goes away in the middle.
async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::spawn(work).await.map_err(|error| ApiError::internal(error.to_string()))?
}

/// A position in a branch's history.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BranchLsn {
    /// The branch.
    pub branch: String,
    /// The position.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// The timeline that holds it: an ancestor's, if the position is from before the branch.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
}

/// A moment in the past.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct At {
    /// An LSN or an RFC 3339 time; the present if absent.
    at: Option<String>,
}

/// How a branch is deleted.
#[derive(Deserialize, IntoParams)]
struct DeleteQuery {
    /// Delete the branch even if it has children. They stay, and keep what they need of its data.
    /// Without this, deleting such a branch is refused.
    #[serde(default)]
    keep_children: bool,
}

/// How the status is collected. Unknown parameters are ignored, for compatibility.
#[derive(Deserialize, IntoParams)]
struct StatusQuery {
    /// Make a request to the object store first, and wait up to 10 seconds for it.
    #[serde(default)]
    check_store: bool,
}

/// Which machine is meant. Unknown parameters are ignored, for compatibility.
#[derive(Deserialize, IntoParams)]
struct MachineQuery {
    /// That of this node, and not the one that answers.
    node_id: Option<u32>,
}

/// One of a branch's computes.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct EndpointQuery {
    /// The read replica instead of the one that writes.
    #[serde(default)]
    replica: bool,
    /// The read replica, as a standby. From a start with this flag until a stop with it, a new
    /// primary starts where the replica runs, and takes over its pages.
    #[serde(default)]
    standby: bool,
}

impl EndpointQuery {
    fn kind(&self) -> EndpointKind {
        if self.replica || self.standby { EndpointKind::Replica } else { EndpointKind::Primary }
    }
}

/// Whose settings are listed.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct ConfigQuery {
    /// Only those that count for this branch.
    branch: Option<String>,
}

/// One page.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct PageQuery {
    /// `TABLESPACE/DATABASE/RELFILENODE`, with `/fsm`, `/vm` or `/init` for those forks.
    file: String,
    /// Block number.
    block: u32,
    /// An LSN or an RFC 3339 time; the present if absent.
    at: Option<String>,
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Varve control plane",
        description = "Branches, endpoints and the state of a cluster. Every call needs a token: \
                       `Authorization: Bearer ...`."
    ),
    paths(
        status,
        machine,
        up,
        list_branches,
        create_branch,
        delete_branch,
        get_branch,
        restore_branch,
        reset_branch,
        rename_branch,
        set_expiry,
        renew_branch,
        branch_history,
        set_branch_history,
        branch_space,
        cluster_space,
        get_scrub,
        begin_scrub,
        cluster_history,
        set_cluster_history,
        branch_lsn,
        branch_page,
        list_endpoints,
        start_endpoint,
        stop_endpoint,
        restart_endpoint,
        endpoint_problems,
        list_config,
        set_config,
        list_safekeepers,
        add_safekeeper,
        remove_safekeeper,
        replace_safekeeper,
        recover_safekeepers
    ),
    components(schemas(ErrorBody)),
    modifiers(&Conventions)
)]
struct ApiDoc;

/// The API's description, as `docs/openapi/control-plane.json` has it.
pub fn openapi() -> String {
    ApiDoc::openapi()
        .to_pretty_json()
        .unwrap_or_else(|error| unreachable!("a description is plain data: {error}"))
}

/// The API of a running control plane.
pub fn router(shared: Arc<SharedState>) -> anyhow::Result<Router> {
    let verifier = shared.cluster.verifier()?;
    let routes = common_routes(openapi, metrics)
        .route("/v1/status", get(status))
        .route("/v1/machine", get(machine))
        .route("/v1/up", post(up))
        .route("/v1/branches", get(list_branches).post(create_branch))
        .route("/v1/branches/{name}", get(get_branch).delete(delete_branch))
        .route("/v1/branches/{name}/restore", post(restore_branch))
        .route("/v1/branches/{name}/reset", post(reset_branch))
        .route("/v1/branches/{name}/rename", post(rename_branch))
        .route("/v1/branches/{name}/expiry", put(set_expiry))
        .route("/v1/branches/{name}/renew", post(renew_branch))
        .route("/v1/branches/{name}/history", get(branch_history).put(set_branch_history))
        .route("/v1/branches/{name}/space", get(branch_space))
        .route("/v1/space", get(cluster_space))
        .route("/v1/scrub", get(get_scrub).post(begin_scrub))
        .route("/v1/history", get(cluster_history).put(set_cluster_history))
        .route("/v1/branches/{name}/lsn", get(branch_lsn))
        .route("/v1/branches/{name}/page", get(branch_page))
        .route("/v1/endpoints", get(list_endpoints))
        .route("/v1/endpoints/{branch}/start", post(start_endpoint))
        .route("/v1/endpoints/{branch}/stop", post(stop_endpoint))
        .route("/v1/endpoints/{branch}/restart", post(restart_endpoint))
        .route("/v1/endpoints/{branch}/problems", get(endpoint_problems))
        .route("/v1/config", get(list_config).put(set_config))
        .route("/v1/safekeepers", get(list_safekeepers).post(add_safekeeper))
        .route("/v1/safekeepers/recover", post(recover_safekeepers))
        .route("/v1/safekeepers/{node_id}", axum::routing::delete(remove_safekeeper))
        .route("/v1/safekeepers/{node_id}/replace", post(replace_safekeeper));
    Ok(with_errors(routes).with_state(AppState { shared, verifier }))
}

async fn metrics(app: AppState) -> Result<String, ApiError> {
    status::metrics(&app.shared).await
}

/// Everything that runs, and how far each timeline has come.
#[utoipa::path(
    get,
    path = "/v1/status",
    params(StatusQuery),
    responses((status = 200, body = ClusterStatus), (status = 401, body = ErrorBody))
)]
async fn status(
    _: Admin,
    State(state): Shared,
    Query(query): Query<StatusQuery>,
) -> Answer<ClusterStatus> {
    if query.check_store {
        return status::collect_with_store(&state).await.map(Json);
    }
    status::collect(&state).await.map(Json)
}

/// What runs on one machine, and what is wrong there.
#[utoipa::path(
    get,
    path = "/v1/machine",
    params(MachineQuery),
    responses((status = 200, body = MachineStatus), (status = 404, body = ErrorBody))
)]
async fn machine(
    _: Admin,
    State(state): Shared,
    Query(query): Query<MachineQuery>,
) -> Answer<MachineStatus> {
    let id = query.node_id.map_or(state.node.id(), NodeId);
    if id != state.node.id() && !state.node.view().can_call(id) {
        let message = format!("this node cannot reach a node {id}: 'varve node list' shows all");
        return Err(ApiError::not_found(ErrorCode::NodeNotFound, message));
    }
    Ok(Json(machine_status::collect_of(&state, id).await))
}

/// Starts what is not running and finishes what was interrupted.
#[utoipa::path(
    post,
    path = "/v1/up",
    responses((status = 200, body = ClusterStatus), (status = 503, body = ErrorBody))
)]
async fn up(_: Admin, State(state): Shared) -> Answer<ClusterStatus> {
    let shared = state.clone();
    to_the_end(async move { up::up(&shared).await }).await?;
    status::collect(&state).await.map(Json)
}

/// All branches.
#[utoipa::path(get, path = "/v1/branches", responses((status = 200, body = Vec<Branch>)))]
async fn list_branches(_: Admin, State(state): Shared) -> Answer<Vec<Branch>> {
    Ok(Json(state.catalog.get().await?.live_branches().cloned().collect()))
}

/// Makes a branch; no data is copied.
#[utoipa::path(
    post,
    path = "/v1/branches",
    request_body = NewBranch,
    responses(
        (status = 200, body = Branch),
        (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn create_branch(
    _: Admin,
    State(state): Shared,
    Json(new): Json<NewBranch>,
) -> Answer<Branch> {
    to_the_end(async move { branches::create(&state, &new).await }).await.map(Json)
}

/// Deletes a branch and its data.
#[utoipa::path(
    delete,
    path = "/v1/branches/{name}",
    params(("name" = String, Path), DeleteQuery),
    responses(
        (status = 200, body = Deleted),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn delete_branch(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Query(query): Query<DeleteQuery>,
) -> Answer<Deleted> {
    to_the_end(async move { branches::delete(&state, &name, query.keep_children).await })
        .await
        .map(Json)
}

/// One branch.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}",
    params(("name" = String, Path)),
    responses((status = 200, body = Branch))
)]
async fn get_branch(_: Admin, State(state): Shared, Path(name): Path<String>) -> Answer<Branch> {
    Ok(Json(state.catalog.get().await?.live_branch(&name)?.clone()))
}

/// Puts a branch back to a moment. It keeps its name and ports; endpoints that ran are running
/// again when this answers.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/restore",
    params(("name" = String, Path)),
    request_body = Restore,
    responses(
        (status = 200, body = Switched),
        (status = 409, body = ErrorBody),
        (status = 410, body = ErrorBody)
    )
)]
async fn restore_branch(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Json(body): Json<Restore>,
) -> Answer<Switched> {
    to_the_end(async move { restore::restore(&state, &name, &body).await }).await.map(Json)
}

/// Resets a branch to its parent's current state, in the same way as a restore.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/reset",
    params(("name" = String, Path)),
    request_body = Reset,
    responses((status = 200, body = Switched), (status = 409, body = ErrorBody))
)]
async fn reset_branch(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Json(body): Json<Reset>,
) -> Answer<Switched> {
    to_the_end(async move { restore::reset(&state, &name, &body).await }).await.map(Json)
}

/// Gives a branch another name. Endpoints that run are restarted on the same ports.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/rename",
    params(("name" = String, Path)),
    request_body = Rename,
    responses((status = 200, body = Switched), (status = 409, body = ErrorBody))
)]
async fn rename_branch(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Json(new): Json<Rename>,
) -> Answer<Switched> {
    to_the_end(async move { restore::rename(&state, &name, &new.name).await }).await.map(Json)
}

/// Sets when a branch is deleted automatically.
#[utoipa::path(
    put,
    path = "/v1/branches/{name}/expiry",
    params(("name" = String, Path)),
    request_body = Expiry,
    responses((status = 200, body = Branch), (status = 409, body = ErrorBody))
)]
async fn set_expiry(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Json(expiry): Json<Expiry>,
) -> Answer<Branch> {
    to_the_end(async move { branches::set_expiry(&state, &name, expiry).await }).await.map(Json)
}

/// Renews the lease of an ephemeral branch. From the first call on, the branch is deleted unless
/// the next call comes in time.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/renew",
    params(("name" = String, Path)),
    request_body = Period,
    responses((status = 200, body = Branch), (status = 409, body = ErrorBody))
)]
async fn renew_branch(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Json(lease): Json<Period>,
) -> Answer<Branch> {
    to_the_end(async move { branches::renew(&state, &name, lease.seconds).await }).await.map(Json)
}

/// A branch's retention period, and its oldest moment.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}/history",
    params(("name" = String, Path)),
    responses((status = 200, body = History))
)]
async fn branch_history(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
) -> Answer<History> {
    retention_settings::of_branch(&state, &name).await.map(Json)
}

/// Sets a branch's retention period, and answers once it is in effect. A longer period does not
/// bring back history that is already gone.
#[utoipa::path(
    put,
    path = "/v1/branches/{name}/history",
    params(("name" = String, Path)),
    request_body = SetHistory,
    responses((status = 200, body = History))
)]
async fn set_branch_history(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Json(new): Json<SetHistory>,
) -> Answer<History> {
    to_the_end(async move { retention_settings::set_for_branch(&state, &name, new.seconds).await })
        .await
        .map(Json)
}

/// What a branch holds in the object store, followed by its deleted ancestors.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}/space",
    params(("name" = String, Path)),
    responses((status = 200, body = Vec<BranchSpace>))
)]
async fn branch_space(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
) -> Answer<Vec<BranchSpace>> {
    space::collect(&state, Some(&name)).await.map(Json)
}

/// What each branch holds in the object store, deleted parents included. Wakes all of them.
#[utoipa::path(get, path = "/v1/space", responses((status = 200, body = Vec<BranchSpace>)))]
async fn cluster_space(_: Admin, State(state): Shared) -> Answer<Vec<BranchSpace>> {
    space::collect(&state, None).await.map(Json)
}

/// The newest scrub, and all damage that is known in the object store.
#[utoipa::path(get, path = "/v1/scrub", responses((status = 200, body = Scrub)))]
async fn get_scrub(_: Admin, State(state): Shared) -> Answer<Scrub> {
    state.storage.scrub().await.map(Json)
}

/// Begins a scrub at full speed, unless such a scrub is under way. Does not wait for its end.
#[utoipa::path(post, path = "/v1/scrub", responses((status = 200, body = Scrub)))]
async fn begin_scrub(_: Admin, State(state): Shared) -> Answer<Scrub> {
    state.storage.begin_scrub().await.map(Json)
}

/// The retention period of branches that have none of their own.
#[utoipa::path(get, path = "/v1/history", responses((status = 200, body = Period)))]
async fn cluster_history(_: Admin, State(state): Shared) -> Answer<Period> {
    Ok(Json(retention_settings::of_cluster(&state)))
}

/// Sets the cluster's retention period, which restarts the pageserver. Answers once it is in
/// effect.
#[utoipa::path(
    put,
    path = "/v1/history",
    request_body = Period,
    responses((status = 200, body = Period))
)]
async fn set_cluster_history(
    _: Admin,
    State(state): Shared,
    Json(new): Json<Period>,
) -> Answer<Period> {
    to_the_end(async move { retention_settings::set_for_cluster(&state, new).await })
        .await
        .map(Json)
}

/// The end of a branch's WAL, or where it was at a moment.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}/lsn",
    params(("name" = String, Path), At),
    responses((status = 200, body = BranchLsn), (status = 404, body = ErrorBody))
)]
async fn branch_lsn(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Query(query): Query<At>,
) -> Answer<BranchLsn> {
    let position = find_position(&state, &name, query.at.as_deref()).await?;
    Ok(Json(BranchLsn { branch: name, lsn: position.lsn, timeline_id: position.timeline_id }))
}

async fn find_position(
    state: &SharedState,
    branch: &str,
    at: Option<&str>,
) -> Result<Position, ApiError> {
    let branch = state.catalog.get().await?.live_branch(branch)?.clone();
    let moment: Option<Moment> = at.map(str::parse).transpose()?;
    history::position_at(state, &branch, moment).await
}

/// One page as the pageserver has it: 8192 bytes.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}/page",
    params(("name" = String, Path), PageQuery),
    responses(
        (status = 200, content_type = "application/octet-stream"),
        (status = 404, body = ErrorBody)
    )
)]
async fn branch_page(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Query(query): Query<PageQuery>,
) -> Result<(HeaderMap, Vec<u8>), ApiError> {
    let file: Result<FileTag, FileTagError> = query.file.parse();
    let file =
        file.map_err(|error| ApiError::bad_request(ErrorCode::FileInvalid, error.to_string()))?;

    let position = find_position(&state, &name, query.at.as_deref()).await?;
    let page = state
        .storage
        .page(position.timeline_id, &file.to_string(), query.block, Some(position.lsn))
        .await?;

    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    if let Ok(lsn) = HeaderValue::from_str(&position.lsn.to_string()) {
        headers.insert("x-varve-lsn", lsn);
    }
    Ok((headers, page))
}

/// The compute of each branch, and those read replicas that were ever started.
#[utoipa::path(get, path = "/v1/endpoints", responses((status = 200, body = Vec<Endpoint>)))]
async fn list_endpoints(_: Admin, State(state): Shared) -> Answer<Vec<Endpoint>> {
    let mut endpoints = Vec::new();
    for branch in state.catalog.get().await?.live_branches() {
        endpoints.push(endpoints::describe(&state, branch, EndpointKind::Primary));
        if branch.port_of(EndpointKind::Replica) != 0 {
            endpoints.push(endpoints::describe(&state, branch, EndpointKind::Replica));
        }
    }
    Ok(Json(endpoints))
}

/// Starts a branch's compute if needed; answers once it accepts connections.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/start",
    params(("branch" = String, Path), EndpointQuery),
    responses(
        (status = 200, body = Endpoint),
        (status = 404, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn start_endpoint(
    _: Admin,
    State(state): Shared,
    Path(branch): Path<String>,
    Query(query): Query<EndpointQuery>,
) -> Answer<Endpoint> {
    let start = async move {
        if query.standby {
            endpoints::set_standby(&state, &branch, true).await?;
        }
        endpoints::start(&state, &branch, query.kind()).await
    };
    to_the_end(start).await.map(Json)
}

/// Stops a branch's compute cleanly.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/stop",
    params(("branch" = String, Path), EndpointQuery),
    responses((status = 200, body = Endpoint), (status = 404, body = ErrorBody))
)]
async fn stop_endpoint(
    _: Admin,
    State(state): Shared,
    Path(branch): Path<String>,
    Query(query): Query<EndpointQuery>,
) -> Answer<Endpoint> {
    let stop = async move {
        if query.standby {
            endpoints::set_standby(&state, &branch, false).await?;
        }
        endpoints::stop(&state, &branch, query.kind()).await
    };
    to_the_end(stop).await.map(Json)
}

/// Stops a branch's compute cleanly and starts it again. If something that a start needs is
/// missing, the compute keeps running.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/restart",
    params(("branch" = String, Path), EndpointQuery),
    responses(
        (status = 200, body = Endpoint),
        (status = 404, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn restart_endpoint(
    _: Admin,
    State(state): Shared,
    Path(branch): Path<String>,
    Query(query): Query<EndpointQuery>,
) -> Answer<Endpoint> {
    to_the_end(async move { endpoints::restart(&state, &branch, query.kind()).await })
        .await
        .map(Json)
}

/// What is wrong with a branch's compute, for example a setting that its start left out.
#[utoipa::path(
    get,
    path = "/v1/endpoints/{branch}/problems",
    params(("branch" = String, Path), EndpointQuery),
    responses((status = 200, body = Vec<Problem>), (status = 404, body = ErrorBody))
)]
async fn endpoint_problems(
    _: Admin,
    State(state): Shared,
    Path(branch): Path<String>,
    Query(query): Query<EndpointQuery>,
) -> Answer<Vec<Problem>> {
    state.catalog.get().await?.branch(&branch)?;
    let id = query.kind().process_id(&branch);

    // Among nodes, a process is called "ID on NODE".
    let status = machine_status::collect_all(&state).await;
    let all = status.problems.into_iter().chain(status.notices);
    let own = all.filter(|found| found.process.split(' ').next() == Some(id.as_str()));
    Ok(Json(own.map(|found| found.problem).collect()))
}

/// Postgres's settings that are set for the cluster and for branches. Those in a host's files and
/// by `ALTER SYSTEM` are not listed.
#[utoipa::path(
    get,
    path = "/v1/config",
    params(ConfigQuery),
    responses((status = 200, body = Vec<Setting>), (status = 404, body = ErrorBody))
)]
async fn list_config(
    _: Admin,
    State(state): Shared,
    Query(query): Query<ConfigQuery>,
) -> Answer<Vec<Setting>> {
    config::list(&state, query.branch.as_deref()).await.map(Json)
}

/// Sets or removes one of Postgres's settings. Endpoints take it at their next start.
#[utoipa::path(
    put,
    path = "/v1/config",
    request_body = SetConfig,
    responses(
        (status = 200, body = ConfigChanged),
        (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn set_config(
    _: Admin,
    State(state): Shared,
    Json(change): Json<SetConfig>,
) -> Answer<ConfigChanged> {
    to_the_end(async move { config::set(&state, &change).await }).await.map(Json)
}

/// All safekeepers, and whether they belong to the quorum.
#[utoipa::path(get, path = "/v1/safekeepers", responses((status = 200, body = Vec<Safekeeper>)))]
async fn list_safekeepers(_: Admin, State(state): Shared) -> Answer<Vec<Safekeeper>> {
    membership::list(&state).await.map(Json)
}

/// Starts one more safekeeper and admits it to the quorum.
#[utoipa::path(
    post,
    path = "/v1/safekeepers",
    responses((status = 200, body = Vec<Safekeeper>), (status = 503, body = ErrorBody))
)]
async fn add_safekeeper(_: Admin, State(state): Shared) -> Answer<Vec<Safekeeper>> {
    to_the_end(async move {
        lost_quorum::check(&state, &state.catalog.get().await?.quorum).await?;
        membership::add(&state).await
    })
    .await
    .map(Json)
}

/// Removes a safekeeper from the quorum, and deletes its data.
#[utoipa::path(
    delete,
    path = "/v1/safekeepers/{node_id}",
    params(("node_id" = u32, Path)),
    responses(
        (status = 200, body = Vec<Safekeeper>),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn remove_safekeeper(
    _: Admin,
    State(state): Shared,
    Path(node_id): Path<NodeId>,
) -> Answer<Vec<Safekeeper>> {
    to_the_end(async move { membership::remove(&state, node_id).await }).await.map(Json)
}

/// Recovers from the loss of a majority of the safekeepers' disks, with what is left. Commits that
/// only the lost disks had are gone.
#[utoipa::path(
    post,
    path = "/v1/safekeepers/recover",
    responses(
        (status = 200, body = Vec<Recovered>),
        (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn recover_safekeepers(_: Admin, State(state): Shared) -> Answer<Vec<Recovered>> {
    to_the_end(async move { lost_quorum::recover(&state).await }).await.map(Json)
}

/// Admits the disk that a safekeeper has now in place of the one that it lost.
#[utoipa::path(
    post,
    path = "/v1/safekeepers/{node_id}/replace",
    params(("node_id" = u32, Path)),
    responses(
        (status = 200, body = Vec<Safekeeper>),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn replace_safekeeper(
    _: Admin,
    State(state): Shared,
    Path(node_id): Path<NodeId>,
) -> Answer<Vec<Safekeeper>> {
    to_the_end(async move {
        lost_quorum::check(&state, &state.catalog.get().await?.quorum).await?;
        membership::replace(&state, node_id).await
    })
    .await
    .map(Json)
}
