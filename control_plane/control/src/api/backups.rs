//! Routes of backups. Those hold all data as it is, so no key for a project may call them.

use axum::Extension;
use axum::extract::State;
use backup::Access;
use wire::http::{Admin, ErrorBody, Json, Path};

use super::permissions::Rights;
use super::{Answer, Shared, to_the_end};
use crate::backups::hold::{self, Resume, Resumed};
use crate::backups::project::{self, Plan, RestoreProject};
use crate::backups::{self, BackUpNow, BackupEntry, BackupStatus, Damage, SetBackups, repair};

/// Where backups go, and how they stand.
#[utoipa::path(
    get,
    path = "/v1/backup",
    responses((status = 200, body = BackupStatus), (status = 409, body = ErrorBody))
)]
pub async fn get_backup(_: Admin, State(state): Shared) -> Answer<BackupStatus> {
    backups::get(&state).await.map(Json)
}

/// Names the store of the backups, after it has been tried, and asks for a backup.
#[utoipa::path(
    put,
    path = "/v1/backup",
    request_body = SetBackups,
    responses((status = 200, body = BackupStatus), (status = 409, body = ErrorBody))
)]
pub async fn set_backup(
    _: Admin,
    State(state): Shared,
    key: Option<Extension<Rights>>,
    Json(new): Json<SetBackups>,
) -> Answer<BackupStatus> {
    backups::set(&state, new, key.is_some()).await.map(Json)
}

/// Turns backups off. Those that exist stay in their store.
#[utoipa::path(
    delete,
    path = "/v1/backup",
    responses((status = 200), (status = 409, body = ErrorBody))
)]
pub async fn end_backups(_: Admin, State(state): Shared) -> Answer<()> {
    backups::turn_off(&state).await.map(Json)
}

/// Asks for a backup. It has ended once `answered` has reached the `requested` of this answer.
#[utoipa::path(
    post,
    path = "/v1/backup/now",
    request_body = BackUpNow,
    responses((status = 200, body = BackupStatus), (status = 409, body = ErrorBody))
)]
pub async fn request_backup(
    _: Admin,
    State(state): Shared,
    Json(now): Json<BackUpNow>,
) -> Answer<BackupStatus> {
    backups::request(&state, now).await.map(Json)
}

/// Turns on what a restore has left on hold, and restarts the endpoints that are awake.
#[utoipa::path(
    post,
    path = "/v1/backup/resume",
    request_body = Resume,
    responses((status = 200, body = Resumed))
)]
pub async fn resume(_: Admin, State(state): Shared, Json(resume): Json<Resume>) -> Answer<Resumed> {
    to_the_end(async move { hold::resume(&state, resume).await }).await.map(Json)
}

/// All backups, the oldest first.
#[utoipa::path(
    get,
    path = "/v1/backups",
    responses((status = 200, body = Vec<BackupEntry>), (status = 409, body = ErrorBody))
)]
pub async fn list_backups(_: Admin, State(state): Shared) -> Answer<Vec<BackupEntry>> {
    backups::list(&state).await.map(Json)
}

/// Replaces what the scrub has found damaged by its copy in the newest backup. Answers with the
/// keys of those objects.
#[utoipa::path(
    post,
    path = "/v1/scrub/repair",
    responses((status = 200, body = Vec<String>), (status = 409, body = ErrorBody))
)]
pub async fn repair_from_backup(_: Admin, State(state): Shared) -> Answer<Vec<String>> {
    to_the_end(async move { repair::now(&state).await }).await.map(Json)
}

/// For a worker, and for commands on the hosts.
pub async fn get_access(_: Admin, State(state): Shared) -> Answer<Access> {
    backups::access(&state).await.map(Json)
}

/// For `varve backup verify`.
pub async fn note_damage(_: Admin, State(state): Shared, Json(damage): Json<Damage>) -> Answer<()> {
    backups::note_damage(&state, damage).await.map(Json)
}

/// For a worker.
pub async fn plan_restore(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Json(wanted): Json<RestoreProject>,
) -> Answer<Plan> {
    project::plan(&state, &id, wanted).await.map(Json)
}

/// For a worker.
pub async fn add_restored(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Json(plan): Json<Plan>,
) -> Answer<()> {
    project::add(&state, &id, plan).await.map(Json)
}
