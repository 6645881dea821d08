//! The routes by which an importer stores a base backup.

use std::sync::{Arc, Weak};

use axum::body::Body;
use axum::extract::State;
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use serde::Deserialize;
use types::{BufferPool, TimelineId};
use utoipa::IntoParams;
use wire::http::{ApiError, Authenticated, ErrorBody, ErrorCode, Json, Path, Query};
use wire::import::{BODY_BYTES, BODY_BYTES_MAX, BackupEnd, NewBackup, StoredBackup};
use wire::pages::Reason;

use super::{Answer, AppState, LsnQuery, to_the_end};
use crate::error::change_failed;

const NAMES_MAX: usize = 100;

/// Parameter of `POST /v1/timelines/{id}/backup/files`.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Turn {
    /// How many bodies the sender knows to be stored.
    bodies: u64,
}

/// Makes a timeline for a base backup, or tells what it has of one. Nothing can be read there
/// before the backup's end.
#[utoipa::path(
    put,
    path = "/v1/timelines/{id}/backup",
    params(("id" = String, Path)),
    request_body = NewBackup,
    responses((status = 200, body = StoredBackup), (status = 409, body = ErrorBody))
)]
pub async fn begin_backup(
    Authenticated(claims): Authenticated,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Json(new): Json<NewBackup>,
) -> Answer<StoredBackup> {
    claims.require_writer(id)?;
    let work = async move {
        timelines.with_backup(id, Some(new), async |backup| backup.stored().await).await
    };
    to_the_end(work).await.map(Json)
}

/// Stores parts of the backup's files.
#[utoipa::path(
    post,
    path = "/v1/timelines/{id}/backup/files",
    params(("id" = String, Path), Turn),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses((status = 200), (status = 409, body = ErrorBody))
)]
pub async fn add_files(
    Authenticated(claims): Authenticated,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(Turn { bodies }): Query<Turn>,
    body: Body,
) -> Answer<()> {
    claims.require_writer(id)?;
    let body = receive(body).await?;
    let work = async move {
        timelines.with_backup(id, None, async move |backup| backup.add(bodies, body).await).await
    };
    to_the_end(work).await.map(Json)
}

type Pool = Mutex<BufferPool<BODY_BYTES>>;

/// The memory of a body, in which its pages stay until they are in a layer file. The pool lives
/// as long as any buffer does, so its memory is given back when no import is under way.
struct Buffer {
    bytes: BytesMut,
    _pool: Arc<Pool>,
}

impl Buffer {
    fn take() -> Buffer {
        static SHARED: Mutex<Weak<Pool>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock();
        let pool = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&pool);
        let bytes = pool.lock().take();
        Buffer { bytes, _pool: pool }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Copies each piece of a body as it arrives, so that the connection can use its buffer again.
async fn receive(body: Body) -> Result<Bytes, ApiError> {
    // A sender gives up after a 400, and a connection that breaks is no reason for that.
    let broken = |error| ApiError::internal(format!("the parts have not arrived: {error}"));
    let mut pieces = body.into_data_stream();
    let mut whole = Buffer::take();
    while let Some(piece) = pieces.try_next().await.map_err(broken)? {
        if whole.bytes.len() + piece.len() > BODY_BYTES_MAX {
            let message = format!("a body may have {} MiB at most", BODY_BYTES_MAX >> 20);
            return Err(ApiError::bad_request(ErrorCode::DataDirectoryRefused, message));
        }
        whole.bytes.extend_from_slice(&piece);
    }
    Ok(Bytes::from_owner(whole))
}

/// Ends the backup, durably.
#[utoipa::path(
    post,
    path = "/v1/timelines/{id}/backup/end",
    params(("id" = String, Path)),
    request_body = BackupEnd,
    responses((status = 200), (status = 409, body = ErrorBody))
)]
pub async fn end_backup(
    Authenticated(claims): Authenticated,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Json(end): Json<BackupEnd>,
) -> Answer<()> {
    claims.require_writer(id)?;
    let work = async move {
        timelines.with_backup(id, None, async move |backup| backup.end(&end).await).await
    };
    to_the_end(work).await.map(Json)
}

/// Returns once the object store has the pages as of `lsn`, where the backup is consistent. Names
/// up to 100 that had a wrong checksum, and still cannot be read there.
#[utoipa::path(
    post,
    path = "/v1/timelines/{id}/backup/confirm",
    params(("id" = String, Path), LsnQuery),
    responses((status = 200, body = Vec<String>), (status = 404, body = ErrorBody))
)]
pub(super) async fn confirm_backup(
    Authenticated(claims): Authenticated,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(query): Query<LsnQuery>,
) -> Answer<Vec<String>> {
    claims.require_writer(id)?;
    let suspects = timelines.with_backup(id, None, async |backup| backup.suspects().await).await?;
    let timeline = timelines.follow(id).await?;
    let lsn = timeline.wait_for_or_newest(query.lsn).await?;
    let _lease = timeline.leases.take(lsn);
    timeline.store.flush().await.map_err(change_failed)?;

    let pages = timeline.pages(&suspects, lsn, None).await?;
    let damaged = suspects
        .iter()
        .zip(pages)
        .filter(|(_, page)| page.as_ref().is_err_and(|error| error.reason == Reason::Unreadable));
    let names = damaged.map(|((file, block), _)| format!("block {block} of {file}"));
    Ok(Json(names.take(NAMES_MAX).collect()))
}
