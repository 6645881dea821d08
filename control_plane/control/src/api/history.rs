//! Routes to a branch's past: its retention period, its LSNs and its pages.

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, header};
use catalog::branch::Position;
use catalog::{DEFAULT_PROJECT, branch_name};
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::{FileTag, FileTagError, Lsn, TimelineId};
use utoipa::{IntoParams, ToSchema};
use wire::http::{ApiError, ErrorBody, ErrorCode, Json, Query};
use wire::pageserver::{History, SetHistory};

use super::scope::{BranchName, InProject};
use super::{Answer, Shared, to_the_end};
use crate::branches::branch_reconciler::await_storage;
use crate::branches::history;
use crate::branches::retention_settings::{self, Period};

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
pub struct At {
    /// An LSN, an RFC 3339 time or `@SNAPSHOT`; the present if absent.
    at: Option<String>,
}

/// One page.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct PageQuery {
    /// `TABLESPACE/DATABASE/RELFILENODE`, with `/fsm`, `/vm` or `/init` for those forks.
    file: String,
    /// Block number.
    block: u32,
    /// An LSN, an RFC 3339 time or `@SNAPSHOT`; the present if absent.
    at: Option<String>,
}

/// A branch's retention period, and its oldest moment.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}/history",
    params(("name" = String, Path)),
    responses((status = 200, body = History))
)]
pub async fn branch_history(BranchName(name): BranchName, State(state): Shared) -> Answer<History> {
    await_storage(&state, &name).await?;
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
pub async fn set_branch_history(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(new): Json<SetHistory>,
) -> Answer<History> {
    to_the_end(async move { retention_settings::set_for_branch(&state, &name, new.seconds).await })
        .await
        .map(Json)
}

/// The retention period of branches that have none of their own.
#[utoipa::path(get, path = "/v1/history", responses((status = 200, body = Period)))]
pub async fn cluster_history(
    InProject(project): InProject,
    State(state): Shared,
) -> Answer<Period> {
    // The cluster has its period before it has a catalog.
    if project == DEFAULT_PROJECT {
        return Ok(Json(retention_settings::of_cluster(&state)));
    }
    Ok(Json(retention_settings::of_project(&state, &*state.catalog.get().await?, &project)))
}

/// Sets the project's retention period, and answers once it is in effect. For the first project
/// that restarts the pageserver.
#[utoipa::path(
    put,
    path = "/v1/history",
    request_body = Period,
    responses((status = 200, body = Period))
)]
pub async fn set_cluster_history(
    InProject(project): InProject,
    State(state): Shared,
    Json(new): Json<Period>,
) -> Answer<Period> {
    to_the_end(async move { retention_settings::set_for_project(&state, &project, new).await })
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
pub async fn branch_lsn(
    BranchName(name): BranchName,
    State(state): Shared,
    Query(query): Query<At>,
) -> Answer<BranchLsn> {
    let position = find_position(&state, &name, query.at.as_deref()).await?;
    let branch = branch_name::short(&name).into();
    Ok(Json(BranchLsn { branch, lsn: position.lsn, timeline_id: position.timeline_id }))
}

async fn find_position(
    state: &SharedState,
    branch: &str,
    at: Option<&str>,
) -> Result<Position, ApiError> {
    let (name, moment) = history::resolve(&*state.catalog.get().await?, branch, at)?;
    await_storage(state, &name).await?;
    let branch = state.catalog.get().await?.live_branch(&name)?.clone();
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
pub async fn branch_page(
    BranchName(name): BranchName,
    State(state): Shared,
    Query(query): Query<PageQuery>,
) -> Result<(HeaderMap, Vec<u8>), ApiError> {
    let file: Result<FileTag, FileTagError> = query.file.parse();
    let file =
        file.map_err(|error| ApiError::bad_request(ErrorCode::FileInvalid, error.to_string()))?;

    let position = find_position(&state, &name, query.at.as_deref()).await?;
    let page = state
        .pageserver_of(position.timeline_id)
        .await?
        .page(position.timeline_id, &file.to_string(), query.block, Some(position.lsn))
        .await?;

    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    if let Ok(lsn) = HeaderValue::from_str(&position.lsn.to_string()) {
        headers.insert("x-varve-lsn", lsn);
    }
    Ok((headers, page))
}
