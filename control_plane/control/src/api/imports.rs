//! Routes that import projects, end following, and keep branches from harming their source.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use catalog::branch_name;
use catalog::project::BranchScript;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};
use types::TimelineId;
use utoipa::IntoParams;
use wire::http::{Admin, ApiError, Authenticated, ErrorBody, Json, Path, Query};
use wire::import::{Finding, Progress};
use wire::safekeeper::Boundary;

use super::scope::{BranchName, InProject};
use super::{Answer, Shared, to_the_end};
use crate::imports::dump::{self, LeftOut, Place, Restart, Restored, Restoring};
use crate::imports::promotion::{self, ConnectOut, Promote, Promoted};
use crate::imports::{self, ImportInfo, ImportState, NewImport, Storage, progress, script};
use crate::postgres::promotion_findings::PromotionCheck;
use crate::postgres::{promotion_check, subscriptions};

/// A follower reports its progress this often.
const COPY_WAIT_MAX: Duration = Duration::from_millis(500);

/// When the state of an import is told.
#[derive(Deserialize, IntoParams)]
pub struct ImportQuery {
    /// While it copies, wait up to half a second for the end of that.
    #[serde(default)]
    wait: bool,
}

/// Checks a source, and begins its import into a new project.
#[utoipa::path(
    post,
    path = "/v1/imports",
    request_body = NewImport,
    responses((status = 200, body = ImportInfo), (status = 409, body = ErrorBody))
)]
pub async fn begin_import(
    _: Admin,
    State(state): Shared,
    Json(new): Json<NewImport>,
) -> Answer<ImportInfo> {
    imports::begin(&state, new).await.map(Json)
}

/// How far the import of a project is, and how far behind its source.
#[utoipa::path(
    get,
    path = "/v1/projects/{project}/import",
    params(ImportQuery),
    responses((status = 200, body = ImportInfo), (status = 400, body = ErrorBody))
)]
pub async fn get_import(
    InProject(name): InProject,
    State(state): Shared,
    Query(query): Query<ImportQuery>,
) -> Answer<ImportInfo> {
    let mut changes = state.catalog.subscribe();
    let deadline = Instant::now() + COPY_WAIT_MAX;
    loop {
        let info = progress::describe(&state, &*state.catalog.get().await?, &name)?;
        if !query.wait || info.state != ImportState::Copying || Instant::now() >= deadline {
            return Ok(Json(info));
        }
        let _ = timeout_at(deadline, changes.changed()).await;
    }
}

/// Ends following. The project's `main` can be written, and may connect to other servers.
#[utoipa::path(
    post,
    path = "/v1/projects/{project}/promote",
    request_body = Promote,
    responses((status = 200, body = Promoted), (status = 409, body = ErrorBody))
)]
pub async fn promote(
    InProject(name): InProject,
    State(state): Shared,
    Json(how): Json<Promote>,
) -> Answer<Promoted> {
    let promoting = async move {
        let mut promoted = promotion::promote(&state, &name, how).await?;
        promoted.warnings.extend(subscriptions::advice_for(&state, &name).await);
        Ok(promoted)
    };
    to_the_end(promoting).await.map(Json)
}

/// What would break after a promotion, and what to do about it. It compares the project with its
/// source, and reads the data on a temporary branch.
#[utoipa::path(
    post,
    path = "/v1/projects/{project}/promote/check",
    responses((status = 200, body = PromotionCheck), (status = 409, body = ErrorBody))
)]
pub async fn check_promotion(
    InProject(name): InProject,
    State(state): Shared,
) -> Answer<PromotionCheck> {
    to_the_end(async move { promotion_check::check(&state, &name).await }).await.map(Json)
}

/// Lets a branch of an imported project connect to other servers, or not. Its endpoints restart;
/// the answer says why some do not.
#[utoipa::path(
    put,
    path = "/v1/branches/{name}/connect-out",
    params(("name" = String, Path)),
    request_body = ConnectOut,
    responses((status = 200, body = Vec<String>), (status = 409, body = ErrorBody))
)]
pub async fn set_connect_out(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(new): Json<ConnectOut>,
) -> Answer<Vec<String>> {
    to_the_end(async move { promotion::set_connect_out(&state, &name, new).await }).await.map(Json)
}

/// The SQL that runs on each new branch of a project, or `null`.
#[utoipa::path(
    get,
    path = "/v1/projects/{project}/branch-script",
    responses((status = 200, body = Option<BranchScript>), (status = 404, body = ErrorBody))
)]
pub async fn get_branch_script(
    InProject(name): InProject,
    State(state): Shared,
) -> Answer<Option<BranchScript>> {
    let catalog = state.catalog.get().await?;
    catalog.check_project(&name)?;
    Ok(Json(catalog.system(&name).branch_script.clone()))
}

/// Sets that SQL.
#[utoipa::path(
    put,
    path = "/v1/projects/{project}/branch-script",
    request_body = BranchScript,
    responses((status = 200, body = BranchScript), (status = 409, body = ErrorBody))
)]
pub async fn set_branch_script(
    InProject(name): InProject,
    State(state): Shared,
    Json(new): Json<BranchScript>,
) -> Answer<BranchScript> {
    script::set(&state, &name, Some(new.clone())).await.map(|()| Json(new))
}

/// Removes that SQL. The past of masked branches is then no longer masked.
#[utoipa::path(
    delete,
    path = "/v1/projects/{project}/branch-script",
    responses((status = 204), (status = 404, body = ErrorBody))
)]
pub async fn remove_branch_script(
    InProject(name): InProject,
    State(state): Shared,
) -> Result<StatusCode, ApiError> {
    script::set(&state, &name, None).await.map(|()| StatusCode::NO_CONTENT)
}

/// For the command that restores a cluster.
pub async fn leave_sources(_: Admin, State(state): Shared) -> Answer<Vec<String>> {
    promotion::leave_sources(&state).await.map(Json)
}

/// For the command that restores a dump.
pub async fn begin_dump(
    InProject(name): InProject,
    State(state): Shared,
    Json(Restoring { restorer, previous }): Json<Restoring>,
) -> Answer<()> {
    state
        .catalog
        .update(|catalog| Ok(catalog.begin_dump(&name, previous, restorer)?))
        .await
        .map(Json)
}

/// For the same command.
pub async fn end_dump(
    InProject(name): InProject,
    State(state): Shared,
    Json(restored): Json<Restored>,
) -> Answer<()> {
    dump::end(&state, &name, restored).await.map(Json)
}

/// For the same command.
pub async fn get_dump_place(InProject(name): InProject, State(state): Shared) -> Answer<Place> {
    dump::place(&*state.catalog.get().await?, &name).map(Json)
}

/// For the same command.
pub async fn restart_dump(
    InProject(name): InProject,
    State(state): Shared,
    Json(new): Json<Restart>,
) -> Answer<()> {
    dump::restart(&state, &name, new).await.map(Json)
}

/// For the same command.
pub async fn note_left_out(
    InProject(name): InProject,
    State(state): Shared,
    Json(LeftOut { objects }): Json<LeftOut>,
) -> Answer<()> {
    dump::note_left_out(&state, &name, objects).await.map(Json)
}

/// For the commands that import and export files.
pub async fn get_storage(BranchName(name): BranchName, State(state): Shared) -> Answer<Storage> {
    let catalog = state.catalog.get().await?;
    catalog.check_project(branch_name::project(&name))?;
    Ok(Json(imports::storage_of(&catalog, catalog.live_branch(&name)?)))
}

/// For an importer.
pub async fn record_finding(
    Authenticated(claims): Authenticated,
    State(state): Shared,
    Path(id): Path<TimelineId>,
    Json(finding): Json<Finding>,
) -> Answer<Boundary> {
    claims.require_writer(id)?;
    to_the_end(async move { imports::record(&state, id, finding).await }).await.map(Json)
}

/// For a follower, and for the command that imports files or a dump.
pub async fn note_progress(
    Authenticated(claims): Authenticated,
    State(state): Shared,
    Path(id): Path<TimelineId>,
    Json(progress): Json<Progress>,
) -> Answer<()> {
    claims.require_writer(id)?;
    progress::note_progress(&state, id, progress).await.map(Json)
}
