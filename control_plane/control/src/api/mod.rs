//! The control plane's management API.

pub(crate) mod access;
mod branches;
mod cluster;
mod endpoints;
mod history;
mod imports;
mod permissions;
mod postgres;
mod projects;
mod safekeepers;
mod scope;
mod service;
pub(crate) mod v2;

use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRef, State};
use axum::middleware::{from_fn, from_fn_with_state};
use node::shared::state::SharedState;
use utoipa::OpenApi;
use wire::auth::Verifier;
use wire::http::{
    ApiError, Conventions, ErrorBody, Json, Monitor, common_routes, to_the_end, with_errors,
};
use wire::routing::{delete, get, post, put};

pub use self::history::BranchLsn;
use self::scope::PROJECT_PREFIX;
pub use self::service::{Authority, Domain};
use crate::{console, status};

#[derive(Clone)]
pub(crate) struct AppState {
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

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Varve control plane",
        description = "Projects, branches, endpoints and the state of a cluster. Every call needs \
                       a token or an API key: `Authorization: Bearer ...`."
    ),
    paths(
        cluster::status,
        cluster::machine,
        cluster::up,
        projects::list_projects,
        projects::create_project,
        projects::get_project,
        projects::change_project,
        projects::delete_project,
        projects::recover_project,
        projects::make_storage,
        imports::begin_import,
        imports::get_import,
        imports::promote,
        imports::set_connect_out,
        imports::get_branch_script,
        imports::set_branch_script,
        imports::remove_branch_script,
        branches::list_branches,
        branches::create_branch,
        branches::delete_branch,
        branches::get_branch,
        branches::restore_branch,
        branches::reset_branch,
        branches::rename_branch,
        branches::set_expiry,
        branches::renew_branch,
        branches::set_protection,
        branches::branch_login,
        postgres::list_roles,
        postgres::create_role,
        postgres::delete_role,
        postgres::reveal_password,
        postgres::reset_password,
        postgres::list_databases,
        postgres::create_database,
        postgres::change_database,
        postgres::delete_database,
        postgres::diff,
        postgres::run_sql,
        cluster::branch_tree,
        cluster::branch_layers,
        history::branch_history,
        history::set_branch_history,
        cluster::branch_space,
        cluster::cluster_space,
        cluster::get_scrub,
        cluster::begin_scrub,
        history::cluster_history,
        history::set_cluster_history,
        history::branch_lsn,
        history::branch_page,
        endpoints::list_endpoints,
        endpoints::start_endpoint,
        endpoints::stop_endpoint,
        endpoints::restart_endpoint,
        endpoints::warm_endpoint,
        endpoints::get_warming,
        endpoints::endpoint_problems,
        endpoints::endpoint_log,
        endpoints::endpoint_connection,
        endpoints::set_sleep,
        endpoints::list_config,
        endpoints::set_config,
        service::get_domain,
        service::set_domain,
        service::get_authority,
        service::renew_authority,
        service::list_keys,
        service::create_key,
        service::revoke_key,
        service::audit_log,
        safekeepers::list_safekeepers,
        safekeepers::add_safekeeper,
        safekeepers::remove_safekeeper,
        safekeepers::replace_safekeeper,
        safekeepers::recover_safekeepers
    ),
    components(schemas(ErrorBody)),
    modifiers(&ForEachProject, &Conventions)
)]
struct ApiDoc;

/// What the paths within a project begin with.
pub const PROJECT_PATHS: [&str; 7] =
    ["status", "tree", "branches", "space", "history", "endpoints", "config"];

/// Describes the routes of the first project once more, for any project.
struct ForEachProject;

impl utoipa::Modify for ForEachProject {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        for (route, mut path) in api.paths.paths.clone() {
            let is_of_project = |rest: &&str| PROJECT_PATHS.iter().any(|own| rest.starts_with(own));
            let Some(rest) = route.strip_prefix("/v1/").filter(is_of_project) else { continue };

            let operations = [&mut path.get, &mut path.put, &mut path.post, &mut path.delete];
            for operation in operations.into_iter().flatten() {
                operation.operation_id.iter_mut().for_each(|id| *id += "_in_project");
            }
            api.paths.paths.insert(format!("{PROJECT_PREFIX}/{rest}"), path);
        }
    }
}

/// The API's description, as `docs/openapi/control-plane.json` has it.
pub fn openapi() -> String {
    wire::http::description::<ApiDoc>()
}

/// The API of a running control plane.
pub fn router(shared: Arc<SharedState>) -> anyhow::Result<Router> {
    let verifier = shared.cluster.verifier()?;
    let routes = common_routes(openapi, metrics)
        .nest("/v1", project_routes())
        .nest(PROJECT_PREFIX, project_routes())
        .route("/v1/projects", get(projects::list_projects).merge(post(projects::create_project)))
        .route(
            PROJECT_PREFIX,
            get(projects::get_project)
                .merge(put(projects::change_project))
                .merge(delete(projects::delete_project)),
        )
        .route("/v1/projects/{project}/recover", post(projects::recover_project))
        .route("/v1/projects/{project}/storage", post(projects::make_storage))
        .route("/v1/imports", post(imports::begin_import))
        .route("/v1/imports/leave", post(imports::leave_sources))
        .route("/v1/projects/{project}/import", get(imports::get_import))
        .route("/v1/projects/{project}/promote", post(imports::promote))
        .route("/v1/projects/{project}/import/begin", post(imports::begin_dump))
        .route("/v1/projects/{project}/import/end", post(imports::end_dump))
        .route(
            "/v1/projects/{project}/branch-script",
            get(imports::get_branch_script)
                .merge(put(imports::set_branch_script))
                .merge(delete(imports::remove_branch_script)),
        )
        .route("/v1/timelines/{id}/findings", post(imports::record_finding))
        .route("/v1/timelines/{id}/follower", put(imports::note_progress))
        .route("/metrics/node", get(node_metrics))
        .route("/v1/machine", get(cluster::machine))
        .route("/v1/machine/sleep", get(service::sleepers))
        .route("/v1/machine/sleep/{id}/wake", post(service::wake))
        .route(node::public::authority::KEY_PATH, get(service::authority_key))
        .route(permissions::TASKS_PATH, post(postgres::run_task))
        .route(permissions::WARMING_PATH, post(endpoints::warm_here))
        .merge(v2::routes())
        .merge(console::routes())
        .route("/v1/domain", get(service::get_domain).merge(put(service::set_domain)))
        .route("/v1/ca", get(service::get_authority).merge(post(service::renew_authority)))
        .route("/v1/api-keys", get(service::list_keys).merge(post(service::create_key)))
        .route("/v1/api-keys/{key}", delete(service::revoke_key))
        .route("/v1/audit", get(service::audit_log))
        .route("/v1/up", post(cluster::up))
        .route("/v1/scrub", get(cluster::get_scrub).merge(post(cluster::begin_scrub)))
        .route(
            "/v1/safekeepers",
            get(safekeepers::list_safekeepers).merge(post(safekeepers::add_safekeeper)),
        )
        .route("/v1/safekeepers/recover", post(safekeepers::recover_safekeepers))
        .route("/v1/safekeepers/{node_id}", delete(safekeepers::remove_safekeeper))
        .route("/v1/safekeepers/{node_id}/replace", post(safekeepers::replace_safekeeper));
    let app = AppState { shared, verifier };
    let guard = from_fn_with_state(app.clone(), access::guard);
    Ok(with_errors(routes).layer(guard).layer(from_fn(v2::errors::shape)).with_state(app))
}

/// The routes that each project has.
fn project_routes() -> Router<AppState> {
    Router::new()
        .route("/status", get(cluster::status))
        .route("/branches", get(branches::list_branches).merge(post(branches::create_branch)))
        .route("/branches/{name}", get(branches::get_branch).merge(delete(branches::delete_branch)))
        .route("/branches/{name}/restore", post(branches::restore_branch))
        .route("/branches/{name}/reset", post(branches::reset_branch))
        .route("/branches/{name}/rename", post(branches::rename_branch))
        .route("/branches/{name}/expiry", put(branches::set_expiry))
        .route("/branches/{name}/renew", post(branches::renew_branch))
        .route(
            "/branches/{name}/history",
            get(history::branch_history).merge(put(history::set_branch_history)),
        )
        .route("/branches/{name}/space", get(cluster::branch_space))
        .route("/space", get(cluster::cluster_space))
        .route("/history", get(history::cluster_history).merge(put(history::set_cluster_history)))
        .route("/branches/{name}/lsn", get(history::branch_lsn))
        .route("/branches/{name}/page", get(history::branch_page))
        .route("/endpoints", get(endpoints::list_endpoints))
        .route("/endpoints/{branch}/start", post(endpoints::start_endpoint))
        .route("/endpoints/{branch}/stop", post(endpoints::stop_endpoint))
        .route("/endpoints/{branch}/restart", post(endpoints::restart_endpoint))
        .route(
            "/endpoints/{branch}/warm",
            get(endpoints::get_warming).post(endpoints::warm_endpoint),
        )
        .route("/endpoints/{branch}/problems", get(endpoints::endpoint_problems))
        .route("/config", get(endpoints::list_config).merge(put(endpoints::set_config)))
        .route("/branches/{name}/protection", put(branches::set_protection))
        .route("/branches/{name}/connect-out", put(imports::set_connect_out))
        .route("/branches/{name}/storage", get(imports::get_storage))
        .route("/branches/{name}/login", get(branches::branch_login))
        .route(
            "/branches/{name}/roles",
            get(postgres::list_roles).merge(post(postgres::create_role)),
        )
        .route("/branches/{name}/roles/{role}", delete(postgres::delete_role))
        .route(
            "/branches/{name}/roles/{role}/password",
            get(postgres::reveal_password).merge(post(postgres::reset_password)),
        )
        .route(
            "/branches/{name}/databases",
            get(postgres::list_databases).merge(post(postgres::create_database)),
        )
        .route(
            "/branches/{name}/databases/{database}",
            put(postgres::change_database).merge(delete(postgres::delete_database)),
        )
        .route("/branches/{name}/diff", get(postgres::diff))
        .route("/branches/{name}/sql", post(postgres::run_sql))
        .route("/branches/{name}/layers", get(cluster::branch_layers))
        .route("/tree", get(cluster::branch_tree))
        .route("/endpoints/{branch}/place", post(endpoints::place_endpoint))
        .route("/endpoints/{branch}/connection", get(endpoints::endpoint_connection))
        .route("/endpoints/{branch}/sleep", put(endpoints::set_sleep))
        .route("/endpoints/{branch}/log", get(endpoints::endpoint_log))
}

async fn metrics(app: AppState) -> Result<String, ApiError> {
    status::metrics(&app.shared).await
}

async fn node_metrics(_: Monitor, State(state): Shared) -> Result<String, ApiError> {
    status::node_metrics::collect(&state).await
}
