//! Routes of snapshots.

use axum::extract::State;
use catalog::branch::Schedule;
use serde::Deserialize;
use wire::http::{ErrorBody, Json, Path};

use super::scope::{BranchName, InProject};
use super::{Answer, Shared, to_the_end};
use crate::branches::Deleted;
use crate::branches::snapshots::{self, NewSnapshot, Snapshot};

/// The variable of a path that names a snapshot.
#[derive(Deserialize)]
pub struct Named {
    snapshot: String,
}

/// All snapshots of the project, the oldest first.
#[utoipa::path(get, path = "/v1/snapshots", responses((status = 200, body = Vec<Snapshot>)))]
pub async fn list_snapshots(
    InProject(project): InProject,
    State(state): Shared,
) -> Answer<Vec<Snapshot>> {
    Ok(Json(snapshots::list(&*state.catalog.get().await?, &project)))
}

/// Gives a moment of a branch a name, and keeps it beyond the retention period. No data is copied.
#[utoipa::path(
    post,
    path = "/v1/snapshots",
    request_body = NewSnapshot,
    responses((status = 200, body = Snapshot), (status = 409, body = ErrorBody))
)]
pub async fn create_snapshot(
    InProject(project): InProject,
    State(state): Shared,
    Json(new): Json<NewSnapshot>,
) -> Answer<Snapshot> {
    let creating = async move {
        let made = snapshots::create(&state, &project, new).await?;
        Ok(snapshots::describe(&*state.catalog.get().await?, &made))
    };
    to_the_end(creating).await.map(Json)
}

/// Deletes a snapshot. Branches that were made from it stay.
#[utoipa::path(
    delete,
    path = "/v1/snapshots/{snapshot}",
    params(("snapshot" = String, Path)),
    responses((status = 200, body = Deleted), (status = 404, body = ErrorBody))
)]
pub async fn delete_snapshot(
    InProject(project): InProject,
    State(state): Shared,
    Path(named): Path<Named>,
) -> Answer<Deleted> {
    to_the_end(async move { snapshots::delete(&state, &project, &named.snapshot).await })
        .await
        .map(Json)
}

/// Sets how many snapshots of a branch Varve makes and keeps. With none, those that it has made
/// stay.
#[utoipa::path(
    put,
    path = "/v1/branches/{name}/snapshot-schedule",
    params(("name" = String, Path)),
    request_body = Schedule,
    responses((status = 200, body = Schedule), (status = 404, body = ErrorBody))
)]
pub async fn schedule_snapshots(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(schedule): Json<Schedule>,
) -> Answer<Schedule> {
    snapshots::set_schedule(&state, &name, schedule).await.map(Json)
}
