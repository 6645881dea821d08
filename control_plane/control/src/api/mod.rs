//! The control plane's management API.

pub(crate) mod access;
mod activity;
mod backups;
mod branches;
mod changes;
mod cluster;
mod endpoints;
mod history;
mod imports;
mod masking;
mod operations;
mod permissions;
mod postgres;
mod projects;
mod refresh;
mod routes;
mod safekeepers;
mod scope;
mod service;
mod snapshots;
pub(crate) mod v2;

use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRef, State};
use axum::middleware::{from_fn, from_fn_with_state};
use node::shared::state::SharedState;
use utoipa::OpenApi;
use wire::auth::Verifier;
use wire::http::{ApiError, Conventions, ErrorBody, Json, common_routes, to_the_end, with_errors};

pub use self::history::BranchLsn;
use self::scope::PROJECT_PREFIX;
pub use self::service::{Authority, Domain};
use crate::{console, status};

#[derive(Clone)]
pub(crate) struct AppState {
    shared: Arc<SharedState>,
    verifier: Verifier,
    rules: Arc<access::Rules>,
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
        projects::move_project,
        projects::make_storage,
        imports::begin_import,
        imports::get_import,
        imports::promote,
        imports::check_promotion,
        imports::set_connect_out,
        imports::get_branch_script,
        imports::set_branch_script,
        imports::remove_branch_script,
        masking::get_masking,
        masking::get_masking_schema,
        masking::store_masking_rules,
        operations::list_operations,
        refresh::get_refresh,
        refresh::schedule_refresh,
        operations::begin_operation,
        operations::get_operation,
        operations::cancel_operation,
        operations::operation_output,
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
        changes::list_commits,
        changes::show_commit,
        changes::undo_commit,
        changes::diff_rows,
        changes::bisect,
        changes::writes_over_time,
        cluster::branch_tree,
        cluster::branch_layers,
        history::branch_history,
        history::set_branch_history,
        cluster::branch_space,
        cluster::cluster_space,
        cluster::get_scrub,
        cluster::begin_scrub,
        backups::repair_from_backup,
        backups::get_backup,
        backups::set_backup,
        backups::end_backups,
        backups::request_backup,
        backups::resume,
        backups::list_backups,
        snapshots::list_snapshots,
        snapshots::create_snapshot,
        snapshots::delete_snapshot,
        snapshots::schedule_snapshots,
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
        endpoints::list_problems,
        endpoints::endpoint_log,
        endpoints::endpoint_connection,
        endpoints::set_sleep,
        endpoints::change_endpoint,
        activity::list_clients,
        activity::end_clients,
        activity::get_top,
        activity::reset_top,
        activity::get_load,
        postgres::change_role,
        postgres::publish,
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
pub const PROJECT_PATHS: [&str; 9] = [
    "status",
    "tree",
    "branches",
    "space",
    "history",
    "endpoints",
    "config",
    "problems",
    "snapshots",
];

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
    let (routes, rules) = routes::all();
    let routes = routes.merge(common_routes(openapi, metrics)).merge(console::routes());
    let app = AppState { shared, verifier, rules: Arc::new(rules) };
    let guard = from_fn_with_state(app.clone(), access::guard);
    Ok(with_errors(routes).layer(guard).layer(from_fn(v2::errors::shape)).with_state(app))
}

async fn metrics(app: AppState) -> Result<String, ApiError> {
    status::metrics(&app.shared).await
}
