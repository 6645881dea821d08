//! Routes that make, change and delete branches.

use axum::extract::State;
use catalog::branch::Branch;
use serde::Deserialize;
use utoipa::IntoParams;
use wire::http::{Admin, ErrorBody, Json, Path, Query};

use super::{Answer, Shared, to_the_end};
use crate::branches::restore::{self, Rename, Reset, Restore, Switched};
use crate::branches::retention_settings::Period;
use crate::branches::{self, Deleted, Expiry, NewBranch};

/// How a branch is deleted.
#[derive(Deserialize, IntoParams)]
pub struct DeleteQuery {
    /// Delete the branch even if it has children. They stay, and keep what they need of its data.
    /// Without this, deleting such a branch is refused.
    #[serde(default)]
    keep_children: bool,
}

/// All branches.
#[utoipa::path(get, path = "/v1/branches", responses((status = 200, body = Vec<Branch>)))]
pub async fn list_branches(_: Admin, State(state): Shared) -> Answer<Vec<Branch>> {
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
pub async fn create_branch(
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
pub async fn delete_branch(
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
pub async fn get_branch(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
) -> Answer<Branch> {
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
pub async fn restore_branch(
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
pub async fn reset_branch(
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
pub async fn rename_branch(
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
pub async fn set_expiry(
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
pub async fn renew_branch(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Json(lease): Json<Period>,
) -> Answer<Branch> {
    to_the_end(async move { branches::renew(&state, &name, lease.seconds).await }).await.map(Json)
}
