//! Routes to what is inside a branch: roles, databases, schemas, and SQL. They start or wake its
//! endpoint.

use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use catalog::roles::EndpointKind;
use catalog::{branch_name, settings};
use node::processes::api_client::ApiClient;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use wire::client::Row;
use wire::compute::Task;
use wire::http::{Admin, ApiError, ErrorBody, ErrorCode, Json, Path, Query};
use wire::proxy::{PROXY_API, Script, ScriptOutcome};

use super::access::ADDRESS_HEADER;
use super::permissions::Rights;
use super::scope::InBranch;
use super::{Answer, Shared};
use crate::branches::history;
use crate::postgres::databases::{self, ChangeDatabase, Database, NewDatabase, Publication};
use crate::postgres::roles::{self, ChangeRole, NewRole, Role};
use crate::postgres::schemas::{self, Diff};
use crate::postgres::tasks;

/// Longest that all statements of a script may take.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(240);

/// What a branch's schema is compared with.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct DiffQuery {
    /// The other branch. The difference turns its schema into this one's.
    base: String,
    /// An LSN or an RFC 3339 time of that branch; the present if absent.
    base_at: Option<String>,
    /// The same for this branch.
    at: Option<String>,
    /// The database; if absent, the one that the project was made with, or `postgres`.
    database: Option<String>,
}

/// Statements, and who runs them.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Statements {
    /// Any number of statements. They are one transaction, unless they say otherwise.
    sql: String,
    /// The database; if absent, the one that the project was made with, or `postgres`.
    database: Option<String>,
    /// The role; the project's owner if absent.
    role: Option<String>,
    /// Its password, if Varve has not generated it.
    password: Option<String>,
    /// The session's `application_name` becomes `varve console LABEL`. Ending that client cancels
    /// the statements.
    label: Option<String>,
}

/// The roles of a branch.
#[utoipa::path(
    get, path = "/v1/branches/{name}/roles", responses((status = 200, body = Vec<Role>))
)]
pub async fn list_roles(InBranch(branch, _): InBranch, State(state): Shared) -> Answer<Vec<Role>> {
    roles::list(&state, &branch).await.map(Json)
}

/// Makes a role with a generated password.
#[utoipa::path(
    post, path = "/v1/branches/{name}/roles", request_body = NewRole,
    responses((status = 200, body = Role), (status = 409, body = ErrorBody))
)]
pub async fn create_role(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Json(new): Json<NewRole>,
) -> Answer<Role> {
    roles::create(&state, &branch, &new).await.map(Json)
}

/// Lets a role read or write all tables, or store an application's settings.
#[utoipa::path(
    put,
    path = "/v1/branches/{name}/roles/{role}",
    request_body = ChangeRole,
    responses((status = 200, body = Role), (status = 409, body = ErrorBody))
)]
pub async fn change_role(
    InBranch(branch, role): InBranch,
    State(state): Shared,
    rights: Rights,
    Json(change): Json<ChangeRole>,
) -> Answer<Role> {
    if let Some(name) = change.allow_settings.iter().find(|name| !settings::is_of_application(name))
    {
        let prefixes = settings::APPLICATION_PREFIXES.join(", ");
        rights.require_cluster(&format!("{name} has none of the prefixes {prefixes}"))?;
    }
    roles::change(&state, &branch, &role, &change).await.map(Json)
}

/// Drops a role.
#[utoipa::path(
    delete, path = "/v1/branches/{name}/roles/{role}",
    responses((status = 200, body = Role), (status = 409, body = ErrorBody))
)]
pub async fn delete_role(InBranch(branch, role): InBranch, State(state): Shared) -> Answer<Role> {
    roles::delete(&state, &branch, &role).await.map(Json)
}

/// A role with its password, if Varve has generated the present one.
#[utoipa::path(
    get, path = "/v1/branches/{name}/roles/{role}/password",
    responses((status = 200, body = Role), (status = 412, body = ErrorBody))
)]
pub async fn reveal_password(
    InBranch(branch, role): InBranch,
    State(state): Shared,
) -> Answer<Role> {
    roles::reveal(&state, &branch, &role).await.map(Json)
}

/// Gives a role a new password.
#[utoipa::path(
    post, path = "/v1/branches/{name}/roles/{role}/password",
    responses((status = 200, body = Role), (status = 409, body = ErrorBody))
)]
pub async fn reset_password(
    InBranch(branch, role): InBranch,
    State(state): Shared,
) -> Answer<Role> {
    roles::reset_password(&state, &branch, &role).await.map(Json)
}

/// The databases of a branch.
#[utoipa::path(
    get, path = "/v1/branches/{name}/databases",
    responses((status = 200, body = Vec<Database>))
)]
pub async fn list_databases(
    InBranch(branch, _): InBranch,
    State(state): Shared,
) -> Answer<Vec<Database>> {
    databases::list(&state, &branch).await.map(Json)
}

/// Makes an empty database.
#[utoipa::path(
    post, path = "/v1/branches/{name}/databases", request_body = NewDatabase,
    responses((status = 200, body = Database), (status = 409, body = ErrorBody))
)]
pub async fn create_database(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Json(new): Json<NewDatabase>,
) -> Answer<Database> {
    databases::create(&state, &branch, &new).await.map(Json)
}

/// Gives a database another name or owner.
#[utoipa::path(
    put, path = "/v1/branches/{name}/databases/{database}", request_body = ChangeDatabase,
    responses((status = 200, body = Database), (status = 409, body = ErrorBody))
)]
pub async fn change_database(
    InBranch(branch, name): InBranch,
    State(state): Shared,
    Json(change): Json<ChangeDatabase>,
) -> Answer<Database> {
    databases::change(&state, &branch, &name, &change).await.map(Json)
}

/// Drops a database, and ends its sessions.
#[utoipa::path(
    delete, path = "/v1/branches/{name}/databases/{database}",
    responses((status = 200, body = Database), (status = 409, body = ErrorBody))
)]
pub async fn delete_database(
    InBranch(branch, name): InBranch,
    State(state): Shared,
) -> Answer<Database> {
    databases::delete(&state, &branch, &name).await.map(Json)
}

/// Makes or drops a publication of all tables of a database.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/databases/{database}/publish",
    request_body = Publication,
    responses((status = 200, body = Database), (status = 409, body = ErrorBody))
)]
pub async fn publish(
    InBranch(branch, name): InBranch,
    State(state): Shared,
    rights: Rights,
    Json(publication): Json<Publication>,
) -> Answer<Database> {
    let may_harm = |table: &str| {
        rights.require_cluster(&format!(
            "the publication would stop updates of an administrator's table {table}, which has no \
             replica identity"
        ))
    };
    databases::publish(&state, &branch, &name, &publication, may_harm).await.map(Json)
}

/// How the schema of a database differs from that on another branch, or at another moment. In a
/// project with a branch script, a key for own branches may compare only those.
#[utoipa::path(
    get, path = "/v1/branches/{name}/diff", params(DiffQuery),
    responses((status = 200, body = Diff), (status = 410, body = ErrorBody))
)]
pub async fn diff(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    rights: Rights,
    Query(query): Query<DiffQuery>,
) -> Answer<Diff> {
    let catalog = state.catalog.get().await?;
    let base = catalog.live_branch(&branch_name::full(branch.project(), &query.base))?;
    for (name, at) in [(&branch.name, &query.at), (&base.name, &query.base_at)] {
        let (read, _) = history::resolve(&catalog, name, at.as_deref())?;
        rights.check_schema(&catalog, catalog.live_branch(&read)?)?;
    }
    let base = (base, query.base_at.as_deref());
    let own = (&branch, query.at.as_deref());
    let database = query.database.as_deref().unwrap_or(catalog.database_of(branch.project()));
    schemas::compare(&state, base, own, database).await.map(Json)
}

/// Runs statements as a role that logs in with its password, for the console. An error of Postgres
/// is part of the answer. Each result has up to 1,000 rows.
#[utoipa::path(
    post, path = "/v1/branches/{name}/sql", request_body = Statements,
    responses((status = 200, body = ScriptOutcome), (status = 412, body = ErrorBody))
)]
pub async fn run_sql(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    headers: HeaderMap,
    Json(Statements { sql, database, role, password, label }): Json<Statements>,
) -> Answer<ScriptOutcome> {
    let catalog = state.catalog.get().await?;
    let password = match (password, &role) {
        (Some(given), _) => Some(given),
        (None, Some(role)) => roles::reveal(&state, &branch, role).await?.password,
        (None, None) => roles::owner(&state, &catalog, &branch).await.password,
    };
    let password = password.ok_or_else(|| {
        let message = "no node knows the owner's password: give it";
        ApiError::new(StatusCode::PRECONDITION_FAILED, ErrorCode::PasswordUnknown, message)
    })?;

    let script = Script {
        endpoint: catalog.endpoint_id(branch.branch_id, EndpointKind::Primary),
        role: role.unwrap_or_else(|| catalog.owner_of(branch.project()).into()),
        password,
        database: database.unwrap_or_else(|| catalog.database_of(branch.project()).into()),
        address: headers.get(ADDRESS_HEADER).and_then(|value| value.to_str().ok()?.parse().ok()),
        sql,
        label,
    };
    let proxy = ApiClient::new(PROXY_API, &state.cluster, SCRIPT_TIMEOUT);
    proxy.post("/v1/script", &script).await.map(Json).map_err(|error| {
        let message = format!("the statements may or may not have run: {error}");
        ApiError::unavailable(ErrorCode::EndpointStartFailed, message)
    })
}

/// For the other nodes: runs a task on an endpoint of this one.
pub async fn run_task(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Json(task): Json<Task>,
) -> Answer<Vec<Row>> {
    tasks::run_here(&state, &id, &task).await.map(Json)
}
