//! The management API, `/v1/...`, and the metrics for monitoring.
//!
//! Doc comments of handlers, parameters and answers appear in `docs/openapi/pageserver.json`.

mod backup;
mod moves;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, FromRef, State};
use axum::http::{HeaderMap, HeaderValue, header};
use bytes::Bytes;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::{BlockNumber, FileTag, Lsn, TimelineId};
use utoipa::{IntoParams, OpenApi, ToSchema};
use wire::auth::Verifier;
use wire::cache::{CacheShare, CacheStatus, PeerList};
use wire::http::{
    Admin, ApiError, Authenticated, Conventions, ErrorBody, ErrorCode, Json, Path, Query,
    common_routes, to_the_end, with_errors,
};
use wire::pageserver::{
    Applied, AtLsn, History, Imported, LayerExtent, LayerMap, NewTimeline, SetHistory, Space,
    Status, TimelineIds, TimelineStatus,
};
use wire::routing::{delete, get, post, put};
use wire::scrub::Scrub;

use crate::error::{ReadError, change_failed};
use crate::timeline::point_in_time;
use crate::timeline::resume_point::ResumePoint;
use crate::timeline::status::status_of;
use crate::timelines::Timelines;

#[derive(Clone)]
struct AppState(Arc<Timelines>);

impl FromRef<AppState> for Verifier {
    fn from_ref(state: &AppState) -> Verifier {
        state.0.context.verifier.clone()
    }
}

type Answer<T> = Result<Json<T>, ApiError>;

/// Query of `lsn_at`.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct AtTime {
    /// RFC 3339, for example `2026-11-22T10:00:00Z`.
    #[param(value_type = String)]
    at: Timestamp,
}

/// Query of `put_history`.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct FromCatalog {
    /// The version of the catalog from which the caller has computed the retention period.
    catalog_version: Option<u64>,
}

/// Query of `page`.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct PageQuery {
    /// `TABLESPACE/DATABASE/RELFILENODE`, with `/fsm`, `/vm` or `/init` for those forks.
    file: String,
    /// Block number.
    block: BlockNumber,
    /// The LSN at which to read; the newest that is ingested if absent.
    #[param(value_type = Option<String>)]
    lsn: Option<Lsn>,
}

/// Query of `files`.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct LsnQuery {
    /// The LSN at which to read; the newest that is ingested if absent.
    #[param(value_type = Option<String>)]
    lsn: Option<Lsn>,
}

/// A file of pages.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FileEntry {
    /// `TABLESPACE/DATABASE/RELFILENODE`, with `/fsm`, `/vm` or `/init` for those forks.
    pub file: String,
    /// Its size in blocks of 8192 bytes.
    pub blocks: BlockNumber,
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Varve pageserver",
        description = "Timelines and their pages at any LSN. Every call under /v1 needs a token: \
                       `Authorization: Bearer ...`."
    ),
    paths(
        status,
        put_cache,
        put_peers,
        flush,
        get_scrub,
        begin_scrub,
        get_timeline,
        put_timeline,
        delete_timeline,
        deleted_timelines,
        moves::hand_over,
        moves::take_over,
        import,
        backup::begin_backup,
        backup::add_files,
        backup::end_backup,
        backup::confirm_backup,
        lsn_at,
        page,
        files,
        position,
        get_history,
        put_history,
        hide,
        space,
        layer_map
    ),
    components(schemas(ErrorBody)),
    modifiers(&Conventions)
)]
struct ApiDoc;

/// The API's description, as `docs/openapi/pageserver.json` has it.
pub fn openapi() -> String {
    wire::http::description::<ApiDoc>()
}

/// The API for `timelines`.
pub fn router(timelines: Arc<Timelines>) -> Router {
    let routes = common_routes(openapi, metrics)
        .route("/v1/status", get(status))
        .route("/v1/cache", put(put_cache))
        .route("/v1/peers", put(put_peers))
        .route("/v1/flush", post(flush))
        .route("/v1/scrub", get(get_scrub).merge(post(begin_scrub)))
        .route("/v1/deleted_timelines", post(deleted_timelines))
        .route("/v1/hand_over", post(moves::hand_over))
        .route("/v1/take_over", post(moves::take_over))
        .route(
            "/v1/timelines/{id}",
            get(get_timeline).merge(put(put_timeline)).merge(delete(delete_timeline)),
        )
        .route("/v1/timelines/{id}/import", put(import).layer(DefaultBodyLimit::disable()))
        .route("/v1/timelines/{id}/backup", put(backup::begin_backup))
        .route("/v1/timelines/{id}/backup/files", post(backup::add_files))
        .route("/v1/timelines/{id}/backup/end", post(backup::end_backup))
        .route("/v1/timelines/{id}/backup/confirm", post(backup::confirm_backup))
        .route("/v1/timelines/{id}/history", get(get_history).merge(put(put_history)))
        .route("/v1/timelines/{id}/hidden", put(hide))
        .route("/v1/timelines/{id}/space", get(space))
        .route("/v1/timelines/{id}/layers", get(layer_map))
        .route("/v1/timelines/{id}/lsn", get(lsn_at))
        .route("/v1/timelines/{id}/page", get(page))
        .route("/v1/timelines/{id}/files", get(files))
        .route("/v1/timelines/{id}/position", get(position));
    with_errors(routes).with_state(AppState(timelines))
}

async fn metrics(AppState(timelines): AppState) -> Result<String, ApiError> {
    let awake = timelines.awake();
    let stores: Vec<&layers::Timeline> =
        awake.iter().filter_map(|entry| Some(&*entry.timeline.get()?.store)).collect();
    timelines
        .context
        .metrics
        .render(&timelines.status(), &stores)
        .map(|text| text + &timelines.context.cache.metrics())
        .map(|text| text + &timelines.context.scrub.metrics())
        .map_err(|error| ApiError::internal(error.to_string()))
}

/// The timelines that are awake, the progress of each, and the problems that need attention. Wakes
/// no timeline.
#[utoipa::path(
    get,
    path = "/v1/status",
    responses((status = 200, body = Status), (status = 401, body = ErrorBody))
)]
async fn status(_: Admin, State(AppState(timelines)): State<AppState>) -> Json<Status> {
    Json(timelines.status())
}

/// Sets the share of the local disk that copies of layers may take. The pageserver's node does so
/// each second.
#[utoipa::path(put, path = "/v1/cache", request_body = CacheShare,
    responses((status = 200, body = CacheStatus), (status = 401, body = ErrorBody)))]
async fn put_cache(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Json(share): Json<CacheShare>,
) -> Json<CacheStatus> {
    timelines.context.cache.set_share(share.bytes);
    Json(timelines.context.cache.status())
}

/// Names the nodes that hold parts of layers which are too large for one host. The pageserver's
/// node does so each second.
#[utoipa::path(put, path = "/v1/peers", request_body = PeerList,
    responses((status = 200, body = PeerList), (status = 401, body = ErrorBody)))]
async fn put_peers(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Json(list): Json<PeerList>,
) -> Json<PeerList> {
    timelines.context.peers.set_list(list.clone());
    Json(list)
}

/// Uploads all that was ingested so far, and returns when the object store has it. The pageserver's
/// node does so when it is drained.
#[utoipa::path(post, path = "/v1/flush",
    responses((status = 200), (status = 503, body = ErrorBody)))]
async fn flush(_: Admin, State(AppState(timelines)): State<AppState>) -> Answer<serde_json::Value> {
    timelines.context.storage.flush().await.map_err(change_failed)?;
    Ok(Json(serde_json::json!({})))
}

/// The newest scrub, and all damage that is known.
#[utoipa::path(get, path = "/v1/scrub",
    responses((status = 200, body = Scrub), (status = 503, body = ErrorBody)))]
async fn get_scrub(_: Admin, State(AppState(timelines)): State<AppState>) -> Answer<Scrub> {
    let progress = timelines.context.scrub.progress().await;
    Ok(Json(progress.map_err(|error| change_failed(error.into()))?.lock().scrub.clone()))
}

/// Begins a scrub at full speed, unless such a scrub is under way. Does not wait for its end.
#[utoipa::path(post, path = "/v1/scrub",
    responses((status = 200, body = Scrub), (status = 503, body = ErrorBody)))]
async fn begin_scrub(_: Admin, State(AppState(timelines)): State<AppState>) -> Answer<Scrub> {
    timelines.context.scrub.request().await.map(Json).map_err(|error| change_failed(error.into()))
}

/// One timeline. Wakes it if it sleeps.
#[utoipa::path(
    get,
    path = "/v1/timelines/{id}",
    params(("id" = String, Path)),
    responses((status = 200, body = TimelineStatus), (status = 404, body = ErrorBody))
)]
async fn get_timeline(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<TimelineStatus> {
    let timeline = timelines.follow(id).await?;
    Ok(Json(status_of(&timeline)))
}

/// Makes a branch. Waits until its ancestor has ingested the WAL that it begins with. Repeating it
/// changes nothing.
#[utoipa::path(
    put,
    path = "/v1/timelines/{id}",
    params(("id" = String, Path)),
    request_body = NewTimeline,
    responses(
        (status = 200, body = TimelineStatus),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody),
        (status = 410, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn put_timeline(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Json(new): Json<NewTimeline>,
) -> Answer<TimelineStatus> {
    let timeline = to_the_end(async move { timelines.create(id, new).await }).await?;
    Ok(Json(status_of(&timeline)))
}

/// Deletes a timeline and its data. Succeeds if it is deleted already.
#[utoipa::path(
    delete,
    path = "/v1/timelines/{id}",
    params(("id" = String, Path)),
    responses((status = 200), (status = 409, body = ErrorBody))
)]
async fn delete_timeline(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<serde_json::Value> {
    to_the_end(async move { timelines.delete(id).await }).await?;
    Ok(Json(serde_json::json!({ "deleted": id })))
}

/// Which of these timelines were deleted. A hidden timeline is deleted once no branch depends on
/// it. Wakes no timeline.
#[utoipa::path(
    post,
    path = "/v1/deleted_timelines",
    request_body = TimelineIds,
    responses((status = 200, body = TimelineIds), (status = 503, body = ErrorBody))
)]
async fn deleted_timelines(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Json(asked): Json<TimelineIds>,
) -> Answer<TimelineIds> {
    to_the_end(async move {
        let mut timeline_ids = Vec::new();
        for id in asked.timeline_ids {
            if timelines.is_deleted(id).await? {
                timeline_ids.push(id);
            }
        }
        Ok(Json(TimelineIds { timeline_ids }))
    })
    .await
}

/// Takes a timeline away from its users. It keeps what its branches need, and is deleted once it
/// has none. Succeeds if it is gone.
#[utoipa::path(
    put,
    path = "/v1/timelines/{id}/hidden",
    params(("id" = String, Path)),
    responses((status = 200), (status = 503, body = ErrorBody))
)]
async fn hide(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<serde_json::Value> {
    to_the_end(async move { timelines.hide(id).await }).await?;
    Ok(Json(serde_json::json!({ "hidden": id })))
}

/// The retention period, and the oldest moment that can be read.
#[utoipa::path(
    get,
    path = "/v1/timelines/{id}/history",
    params(("id" = String, Path)),
    responses((status = 200, body = History), (status = 404, body = ErrorBody))
)]
async fn get_history(
    Authenticated(claims): Authenticated,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<History> {
    claims.require_timeline(id)?;
    Ok(Json(point_in_time::history(&timelines.lineage(id).await?, &timelines.context).await?))
}

/// Sets the retention period. A shorter one drops history at once, and a longer one brings none
/// back. Refused (`old_catalog`) if the timeline has its retention period from a newer catalog.
#[utoipa::path(
    put,
    path = "/v1/timelines/{id}/history",
    params(("id" = String, Path), FromCatalog),
    request_body = SetHistory,
    responses(
        (status = 200, body = History),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn put_history(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(FromCatalog { catalog_version }): Query<FromCatalog>,
    Json(SetHistory { seconds }): Json<SetHistory>,
) -> Answer<History> {
    to_the_end(async move {
        let lineage = timelines.lineage(id).await?;
        let context = &timelines.context;

        let mut outcome = Ok(());
        let changed = lineage[0].change_retention(context, |retention| {
            outcome = retention.set_seconds(seconds, catalog_version);
            retention.move_to(
                context.age.seconds(),
                retention.seconds.unwrap_or(context.history_seconds),
            );
        });
        changed.await.map_err(change_failed)?;

        if let Err(newest) = outcome {
            let message = format!(
                "timeline {id} has its retention from version {newest} of the catalog, and this \
                 request is older: try again"
            );
            return Err(ApiError::conflict(ErrorCode::OldCatalog, message));
        }
        Ok(Json(point_in_time::history(&lineage, context).await?))
    })
    .await
}

/// What a timeline holds in the object store, and why.
#[utoipa::path(
    get,
    path = "/v1/timelines/{id}/space",
    params(("id" = String, Path)),
    responses((status = 200, body = Space), (status = 404, body = ErrorBody))
)]
async fn space(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<Space> {
    Ok(Json(timelines.get(id).await?.space(&timelines.context).await?))
}

/// Where a timeline's own layers lie, by key and LSN.
#[utoipa::path(
    get,
    path = "/v1/timelines/{id}/layers",
    params(("id" = String, Path)),
    responses((status = 200, body = LayerMap), (status = 404, body = ErrorBody))
)]
async fn layer_map(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<LayerMap> {
    const LAYERS_MAX: usize = 10_000;
    let timeline = timelines.get(id).await?;
    let mut extents = timeline.store.extents();
    extents.sort_by_key(|extent| std::cmp::Reverse(extent.bytes));

    let count = extents.len() as u64;
    let layers = extents.into_iter().take(LAYERS_MAX).map(|extent| {
        let [first_key, last_key] = extent.keys.map(hex::encode);
        let [min_lsn, max_lsn] = extent.lsns;
        let name = extent.name;
        let bytes = extent.bytes;
        let is_merged = extent.is_partitioned;
        LayerExtent { name, bytes, first_key, last_key, min_lsn, max_lsn, is_merged }
    });
    Ok(Json(LayerMap { layers: layers.collect(), count, ingest_lsn: timeline.ingest_lsn() }))
}

/// Makes a timeline from a cleanly stopped data directory, given as a tar archive. Answers once
/// everything is in the object store.
#[utoipa::path(
    put,
    path = "/v1/timelines/{id}/import",
    params(("id" = String, Path)),
    request_body(content = Vec<u8>, content_type = "application/x-tar"),
    responses(
        (status = 200, body = Imported),
        (status = 400, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn import(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    body: Body,
) -> Answer<Imported> {
    to_the_end(async move { timelines.import(id, body.into_data_stream()).await }).await.map(Json)
}

/// The LSN that a moment means. In the order of the WAL, find the first commit that is newer than
/// `at`: the answer is the end of the last commit before that one. Refuses a moment in the future
/// (`time_in_future`) and one before the history begins (`time_before_history`).
#[utoipa::path(
    get,
    path = "/v1/timelines/{id}/lsn",
    params(("id" = String, Path), AtTime),
    responses((status = 200, body = AtLsn), (status = 404, body = ErrorBody))
)]
async fn lsn_at(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(AtTime { at }): Query<AtTime>,
) -> Answer<AtLsn> {
    let lineage = timelines.lineage(id).await?;
    Ok(Json(AtLsn {
        lsn: point_in_time::lsn_at(&lineage, at, &timelines.context.safekeepers).await?,
    }))
}

/// One page: 8192 bytes. The header `x-varve-lsn` names the LSN at which it was read.
#[utoipa::path(
    get,
    path = "/v1/timelines/{id}/page",
    params(("id" = String, Path), PageQuery),
    responses(
        (status = 200, content_type = "application/octet-stream"),
        (status = 404, body = ErrorBody),
        (status = 410, body = ErrorBody)
    )
)]
async fn page(
    Authenticated(claims): Authenticated,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(query): Query<PageQuery>,
) -> Result<(HeaderMap, Bytes), ApiError> {
    claims.require_timeline(id)?;
    let file: FileTag = query
        .file
        .parse()
        .map_err(|error: types::FileTagError| ReadError::invalid(error.to_string()))?;

    let timeline = timelines.follow(id).await?;
    let lsn = timeline.wait_for_or_newest(query.lsn).await?;
    let _lease = timeline.leases.take(lsn);
    let mut pages =
        timeline.pages(&[(file, query.block)], lsn, Some(&timelines.context.page_cache)).await?;
    let page = pages.pop().unwrap_or_else(|| Err(ReadError::busy("no answer")))?;

    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    if let Ok(lsn) = HeaderValue::from_str(&lsn.to_string()) {
        headers.insert("x-varve-lsn", lsn);
    }
    Ok((headers, page))
}

/// Every relation fork and SLRU segment with its size.
#[utoipa::path(
    get,
    path = "/v1/timelines/{id}/files",
    params(("id" = String, Path), LsnQuery),
    responses((status = 200, body = Vec<FileEntry>), (status = 404, body = ErrorBody))
)]
async fn files(
    Authenticated(claims): Authenticated,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(query): Query<LsnQuery>,
) -> Answer<Vec<FileEntry>> {
    claims.require_timeline(id)?;
    let timeline = timelines.follow(id).await?;
    let lsn = timeline.wait_for_or_newest(query.lsn).await?;
    let _lease = timeline.leases.take(lsn);

    let files = timeline.files(lsn).await?;
    Ok(Json(
        files
            .into_iter()
            .map(|(file, blocks)| FileEntry { file: file.to_string(), blocks })
            .collect(),
    ))
}

/// The end of the WAL that is applied, and the term that wrote it. The log of a new compute must
/// hold both.
#[utoipa::path(
    get,
    path = "/v1/timelines/{id}/position",
    params(("id" = String, Path)),
    responses((status = 200, body = Applied), (status = 404, body = ErrorBody))
)]
async fn position(
    Authenticated(claims): Authenticated,
    State(AppState(timelines)): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<Applied> {
    claims.require_timeline(id)?;
    let timeline = timelines.follow(id).await?;
    timeline.check_visible()?;
    let lsn = timeline.ingest_lsn();
    let ResumePoint { prev_record_lsn, term } = ResumePoint::load(&timeline, lsn).await?;
    Ok(Json(Applied { lsn, prev_record_lsn, term }))
}
