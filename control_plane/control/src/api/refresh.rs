//! Routes that show and schedule the refreshes of a project. An operation of the kind `refresh`
//! does one.

use axum::extract::State;
use wire::http::{Admin, ErrorBody, Json, Path};

use super::scope::InProject;
use super::{Answer, Shared, to_the_end};
use crate::refresh::{self, Copying, RefreshInfo, Schedule, switch};

/// How old the data of an imported project is, and when it is refreshed.
#[utoipa::path(
    get,
    path = "/v1/projects/{project}/refresh",
    responses((status = 200, body = RefreshInfo), (status = 400, body = ErrorBody))
)]
pub async fn get_refresh(InProject(name): InProject, State(state): Shared) -> Answer<RefreshInfo> {
    refresh::describe(&state, &*state.catalog.get().await?, &name).map(Json)
}

/// Sets or ends the schedule of its refreshes.
#[utoipa::path(
    put,
    path = "/v1/projects/{project}/refresh",
    request_body = Schedule,
    responses((status = 200, body = RefreshInfo), (status = 409, body = ErrorBody))
)]
pub async fn schedule_refresh(
    InProject(name): InProject,
    State(state): Shared,
    Json(new): Json<Schedule>,
) -> Answer<RefreshInfo> {
    refresh::schedule(&state, &name, new).await.map(Json)
}

/// For the worker of a refresh.
pub async fn begin_copy(_: Admin, State(state): Shared, Path(id): Path<String>) -> Answer<Copying> {
    to_the_end(async move { refresh::begin(&state, &id).await }).await.map(Json)
}

/// For the same worker.
pub async fn switch_to_copy(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
) -> Answer<Vec<String>> {
    to_the_end(async move { switch::switch(&state, &id).await }).await.map(Json)
}
