//! Routes to the state of the whole cluster: its status, its space and its scrub.

use axum::extract::State;
use catalog::DEFAULT_PROJECT;
use futures::future::try_join_all;
use node::shared::pageserver_client::PageserverClient;
use node::shared::state::SharedState;
use serde::Deserialize;
use types::NodeId;
use utoipa::IntoParams;
use wire::http::{Admin, ApiError, ErrorBody, ErrorCode, Json, Monitor, Query};
use wire::pageserver::LayerMap;
use wire::scrub::Scrub;

use super::scope::{BranchName, InProject};
use super::{Answer, Shared, to_the_end};
use crate::branches::branch_reconciler::await_storage;
use crate::branches::space::{self, BranchSpace};
use crate::startup::up;
use crate::status::machine_status::{self, MachineStatus};
use crate::status::tree::{self, TreeEntry};
use crate::status::{self, ClusterStatus, Scope};

/// How the status is collected. Unknown parameters are ignored, for compatibility.
#[derive(Deserialize, IntoParams)]
pub struct StatusQuery {
    /// Make a request to the object store first, and wait up to 10 seconds for it.
    #[serde(default)]
    check_store: bool,
}

/// What the answer to a start covers. Unknown parameters are ignored, for compatibility.
#[derive(Deserialize, IntoParams)]
pub struct UpQuery {
    /// Leave out the timelines that are not in use and have no known problem.
    #[serde(default)]
    only_active: bool,
}

/// Which machine is meant. Unknown parameters are ignored, for compatibility.
#[derive(Deserialize, IntoParams)]
pub struct MachineQuery {
    /// That of this node, and not the one that answers.
    node_id: Option<u32>,
}

/// Everything that runs, and how far each timeline has come.
#[utoipa::path(
    get,
    path = "/v1/status",
    params(StatusQuery),
    responses((status = 200, body = ClusterStatus), (status = 401, body = ErrorBody))
)]
pub async fn status(
    InProject(project): InProject,
    State(state): Shared,
    Query(query): Query<StatusQuery>,
) -> Answer<ClusterStatus> {
    let status = if query.check_store {
        status::collect_with_store(&state, Scope::Project(&project)).await?
    } else {
        status::collect(&state, Scope::Project(&project)).await?
    };
    Ok(Json(status.for_project(&project)))
}

/// What runs on one machine, and what is wrong there.
#[utoipa::path(
    get,
    path = "/v1/machine",
    params(MachineQuery),
    responses((status = 200, body = MachineStatus), (status = 404, body = ErrorBody))
)]
pub async fn machine(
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
    params(UpQuery),
    responses((status = 200, body = ClusterStatus), (status = 503, body = ErrorBody))
)]
pub async fn up(
    _: Admin,
    State(state): Shared,
    Query(query): Query<UpQuery>,
) -> Answer<ClusterStatus> {
    let shared = state.clone();
    to_the_end(async move { up::up(&shared).await }).await?;
    let scope = if query.only_active { Scope::Active } else { Scope::Project(DEFAULT_PROJECT) };
    let status = status::collect(&state, scope).await?;
    Ok(Json(status.for_project(DEFAULT_PROJECT)))
}

/// All branches of the project, with their parents, sizes and states. Wakes none of them.
#[utoipa::path(get, path = "/v1/tree", responses((status = 200, body = Vec<TreeEntry>)))]
pub async fn branch_tree(
    InProject(project): InProject,
    State(state): Shared,
) -> Answer<Vec<TreeEntry>> {
    Ok(Json(tree::of_project(&state, &*state.catalog.get().await?, &project).await))
}

/// Where a branch's own layers lie, by key and LSN.
#[utoipa::path(
    get, path = "/v1/branches/{name}/layers", responses((status = 200, body = LayerMap))
)]
pub async fn branch_layers(BranchName(name): BranchName, State(state): Shared) -> Answer<LayerMap> {
    await_storage(&state, &name).await?;
    let id = state.catalog.get().await?.live_branch(&name)?.timeline_id;
    state.pageserver_of(id).await?.layer_map(id).await.map(Json)
}

/// What a branch holds in the object store, followed by its deleted ancestors.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}/space",
    params(("name" = String, Path)),
    responses((status = 200, body = Vec<BranchSpace>))
)]
pub async fn branch_space(
    BranchName(name): BranchName,
    State(state): Shared,
) -> Answer<Vec<BranchSpace>> {
    await_storage(&state, &name).await?;
    space::of_branch(&state, &name).await.map(Json)
}

/// What each branch holds in the object store, deleted parents included. Wakes all of them.
#[utoipa::path(get, path = "/v1/space", responses((status = 200, body = Vec<BranchSpace>)))]
pub async fn cluster_space(
    InProject(project): InProject,
    State(state): Shared,
) -> Answer<Vec<BranchSpace>> {
    space::of_project(&state, &project).await.map(Json)
}

/// The newest scrub, and all damage that is known in the object store.
#[utoipa::path(get, path = "/v1/scrub", responses((status = 200, body = Scrub)))]
pub async fn get_scrub(_: Admin, State(state): Shared) -> Answer<Scrub> {
    of_all(&state, try_join_all(state.pageservers().iter().map(PageserverClient::scrub)).await?)
}

/// Begins a scrub at full speed, unless such a scrub is under way. Does not wait for its end.
#[utoipa::path(post, path = "/v1/scrub", responses((status = 200, body = Scrub)))]
pub async fn begin_scrub(_: Admin, State(state): Shared) -> Answer<Scrub> {
    let pageservers = state.pageservers();
    of_all(&state, try_join_all(pageservers.iter().map(PageserverClient::begin_scrub)).await?)
}

/// One result for all pageservers, which know no names of branches.
fn of_all(state: &SharedState, scrubs: Vec<Scrub>) -> Answer<Scrub> {
    let mut scrub = scrubs.into_iter().reduce(Scrub::merge).unwrap_or_default();
    let catalog = state.node.view().catalog;
    for damage in scrub.damaged.iter_mut().chain(&mut scrub.repaired) {
        let timeline = damage.timeline_id.and_then(|id| catalog.as_ref()?.branches.get(id));
        if let Some(branch) = timeline.filter(|branch| !branch.is_hidden()) {
            damage.message += &format!(" (branch '{}')", branch.name);
        }
    }
    Ok(Json(scrub))
}

pub async fn node_metrics(_: Monitor, State(state): Shared) -> Result<String, ApiError> {
    status::node_metrics::collect(&state).await
}
