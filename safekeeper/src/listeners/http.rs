//! The management API. This checks tokens and parameters, and leaves the work to `timelines` and
//! the jobs.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use archive::{Archive, ArchiveError};
use axum::Router;
use axum::extract::{FromRef, State};
use axum::http::StatusCode;
use consensus::{Committed, PeerState};
use serde::{Deserialize, Serialize};
use types::{HasCause as _, Lsn, Term, TimelineId};
use utoipa::{IntoParams, OpenApi, ToSchema};
use wire::auth::Verifier;
use wire::http::{
    Admin, ApiError, Authenticated, Conventions, ErrorBody, ErrorCode, Json, Path, Query,
    common_routes, with_errors,
};
use wire::pageserver::TimelineIds;
use wire::routing::{delete, get, post, put};
use wire::safekeeper::{
    Boundary, ForgetTombstones, Lease, LeaseRequest, LostTimeline, Membership, NewTimeline, Status,
    TimelineState, Tombstones,
};

use crate::jobs::membership::{self, Snapshot};
use crate::jobs::peers::Peers;
use crate::jobs::{leaderless_commit, lost_quorum};
use crate::listeners::metrics;
use crate::storage::record_boundary;
use crate::storage::wal_archive::expired_before;
use crate::timeline::Timeline;
use crate::timeline::lease::LeaseMark;
use crate::timeline::readers::Ending;
use crate::timelines::{Timelines, on_disk};

#[derive(Clone)]
struct AppState {
    timelines: Arc<Timelines>,
    peers: Peers,
    verifier: Verifier,
    lease_mark: Arc<LeaseMark>,
}

impl FromRef<AppState> for Verifier {
    fn from_ref(state: &AppState) -> Verifier {
        state.verifier.clone()
    }
}

type Answer<T> = Result<Json<T>, ApiError>;

/// Longest that an answer waits for the start of the last record, which may be far back.
const LAST_RECORD_TIMEOUT: Duration = Duration::from_millis(50);

/// Parameter of `GET /v1/timelines/{id}`.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Details {
    /// Asks for `last_record_lsn`.
    #[serde(default)]
    last_record: bool,
}

/// Parameter of `GET /v1/timelines/{id}/boundary`.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct At {
    /// Any position, for example `0/16B3748`.
    #[param(value_type = String)]
    lsn: Lsn,
}

/// Parameter of `PUT /v1/timelines/{id}`.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct FromCatalog {
    /// The version of the catalog in which the caller has found the timeline.
    catalog_version: Option<u64>,
}

/// Parameters of `GET /v1/timelines/{id}/wal`.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct Part {
    /// Position of the first byte.
    #[param(value_type = String)]
    from: Lsn,
    /// Position after the last byte, which must be in the same segment.
    #[param(value_type = String)]
    to: Lsn,
}

/// A physical replication slot.
#[derive(Serialize, ToSchema)]
struct Slot {
    /// Its name.
    name: String,
    /// The oldest WAL that it keeps; null until it is first used.
    #[schema(value_type = Option<String>)]
    restart_lsn: Option<Lsn>,
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Varve safekeeper",
        description = "One member of the WAL quorum. Every call needs a token: \
                       `Authorization: Bearer ...`."
    ),
    paths(
        status,
        list_timelines,
        select_timelines,
        get_timeline,
        create_timeline,
        delete_timeline,
        hide_timeline,
        list_tombstones,
        forget_tombstones,
        get_boundary,
        grant_lease,
        set_membership,
        retire_copy,
        get_snapshot,
        get_wal,
        get_archived,
        list_slots,
        get_remains,
        recover_timeline
    ),
    components(schemas(ErrorBody)),
    modifiers(&Conventions)
)]
struct ApiDoc;

/// The API's description, as `docs/openapi/safekeeper.json` has it.
pub fn openapi() -> String {
    wire::http::description::<ApiDoc>()
}

/// The routes of the API.
pub fn router(
    timelines: Arc<Timelines>,
    peers: Peers,
    verifier: Verifier,
    lease_mark: LeaseMark,
) -> Router {
    let routes = common_routes(openapi, get_metrics)
        .route("/v1/status", get(status))
        .route("/v1/tombstones", get(list_tombstones))
        .route("/v1/tombstones/forget", post(forget_tombstones))
        .route("/v1/timelines", get(list_timelines))
        .route("/v1/timeline_states", post(select_timelines))
        .route(
            "/v1/timelines/{id}",
            get(get_timeline).merge(put(create_timeline)).merge(delete(delete_timeline)),
        )
        .route("/v1/timelines/{id}/hidden", put(hide_timeline))
        .route("/v1/timelines/{id}/boundary", get(get_boundary))
        .route("/v1/timelines/{id}/lease", post(grant_lease))
        .route("/v1/timelines/{id}/membership", put(set_membership).merge(delete(retire_copy)))
        .route("/v1/timelines/{id}/snapshot", get(get_snapshot))
        .route("/v1/timelines/{id}/wal", get(get_wal))
        .route("/v1/timelines/{id}/archived", get(get_archived))
        .route("/v1/timelines/{id}/slots", get(list_slots))
        .route("/v1/timelines/{id}/recovery", get(get_remains).merge(put(recover_timeline)));
    with_errors(routes).with_state(AppState {
        timelines,
        peers,
        verifier,
        lease_mark: Arc::new(lease_mark),
    })
}

/// Runs a change of a timeline to completion, even if the client disconnects.
async fn carry_through(
    change: impl Future<Output = Result<Arc<Timeline>, ApiError>> + Send + 'static,
) -> Answer<TimelineState> {
    let timeline = wire::http::to_the_end(change).await?;
    Ok(Json(timeline.state()))
}

/// How far WAL is committed. If that is not up to `wanted`, this asks the other members first: a
/// compute may have ended before it has announced its last commit.
async fn commit_lsn_for(state: &AppState, timeline: &Timeline, wanted: Lsn) -> Lsn {
    if wanted > timeline.commit_lsn() && timeline.has_uncommitted_wal() {
        leaderless_commit::learn_commit_lsn(&state.peers, timeline).await;
    }
    timeline.commit_lsn()
}

/// The answer if the WAL before `lsn` could not be read.
fn unreadable(lsn: Lsn, error: &std::io::Error) -> ApiError {
    match expired_before(error) {
        Some(_) => ApiError::new(
            StatusCode::GONE,
            ErrorCode::LsnExpired,
            format!("{lsn} is older than the branch's history: choose a later moment"),
        ),
        None => {
            let is_lost = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData);
            let code = if is_lost { ErrorCode::Unreadable } else { ErrorCode::Internal };
            let message = format!("cannot read WAL before {lsn}: {error}");
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, code, message)
        }
    }
}

fn store_failed(error: ArchiveError) -> ApiError {
    ApiError::unavailable(ErrorCode::ObjectStore, error.to_message())
}

async fn open_archive(state: &AppState) -> Result<&Archive, ApiError> {
    let archive = state
        .timelines
        .context
        .archive
        .as_ref()
        .ok_or_else(|| ApiError::not_found(ErrorCode::NoArchive, "WAL is not archived"))?;
    archive.open().await.map_err(store_failed)
}

async fn get_metrics(state: AppState) -> Result<String, ApiError> {
    metrics::render(&state.timelines).map_err(|error| ApiError::internal(error.to_string()))
}

/// Who this safekeeper is, and what is wrong with it.
#[utoipa::path(
    get, path = "/v1/status",
    responses((status = 200, body = Status), (status = 401, body = ErrorBody))
)]
async fn status(_: Authenticated, State(state): State<AppState>) -> Json<Status> {
    let timelines = &state.timelines;
    let (count, quarantined) = timelines.census();
    let disk_free_bytes = timelines.disk_free_bytes();
    let reserve = timelines.context.disk_reserve_bytes;
    let refusing = (disk_free_bytes <= reserve).then(|| {
        format!(
            "only {} MiB are free, and {} MiB are kept in reserve: make room on the disk",
            disk_free_bytes >> 20,
            reserve >> 20
        )
    });

    Json(Status {
        node_id: timelines.member().node_id,
        incarnation: timelines.member().incarnation,
        timelines: count,
        quarantined,
        disk_free_bytes,
        refusing,
        problems: timelines.context.problems.list(),
    })
}

/// All timelines in use.
#[utoipa::path(
    get, path = "/v1/timelines",
    responses((status = 200, body = Vec<TimelineState>), (status = 403, body = ErrorBody))
)]
async fn list_timelines(_: Admin, State(state): State<AppState>) -> Answer<Vec<TimelineState>> {
    let list = move || {
        state.timelines.check_all(|| false)?;
        Ok(state.timelines.states())
    };
    on_disk(list).await.map(Json)
}

/// The timelines that are awake, and those of the given ones that this safekeeper has. Wakes none.
#[utoipa::path(
    post, path = "/v1/timeline_states", request_body = TimelineIds,
    responses((status = 200, body = Vec<TimelineState>), (status = 403, body = ErrorBody))
)]
async fn select_timelines(
    _: Admin,
    State(state): State<AppState>,
    Json(asked): Json<TimelineIds>,
) -> Answer<Vec<TimelineState>> {
    on_disk(move || state.timelines.awake_states_and(asked.timeline_ids)).await.map(Json)
}

/// One timeline.
#[utoipa::path(
    get, path = "/v1/timelines/{id}", params(Details),
    responses(
        (status = 200, body = TimelineState),
        (status = 404, body = ErrorBody),
        (status = 410, body = ErrorBody)
    )
)]
async fn get_timeline(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(details): Query<Details>,
) -> Answer<TimelineState> {
    claims.require_timeline(id)?;
    let mut answer = state.timelines.state(id)?;
    if details.last_record
        && let Some(timeline) = state.timelines.get_if_awake(id)
    {
        answer.last_record_lsn = find_last_record(timeline, answer.peer_state()).await;
    }
    Ok(Json(answer))
}

async fn find_last_record(timeline: Arc<Timeline>, state: PeerState) -> Option<Lsn> {
    if let Some(known) = timeline.known_last_record_of(&state) {
        return Some(known);
    }
    let reading = on_disk(move || Ok(timeline.last_record_of(&state)));
    tokio::time::timeout(LAST_RECORD_TIMEOUT, reading).await.ok()?.ok()?
}

/// Makes a timeline. Repeating it changes nothing.
#[utoipa::path(
    put, path = "/v1/timelines/{id}", params(FromCatalog), request_body = NewTimeline,
    responses(
        (status = 200, body = TimelineState),
        (status = 400, body = ErrorBody),
        (status = 409, body = ErrorBody),
        (status = 410, body = ErrorBody)
    )
)]
async fn create_timeline(
    _: Admin,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(FromCatalog { catalog_version }): Query<FromCatalog>,
    Json(new): Json<NewTimeline>,
) -> Answer<TimelineState> {
    let timeline =
        on_disk(move || state.timelines.create_for_catalog(id, new, catalog_version)).await?;
    Ok(Json(timeline.state()))
}

/// Deletes a timeline for ever. Repeating it changes nothing.
#[utoipa::path(
    delete, path = "/v1/timelines/{id}",
    responses((status = 200), (status = 403, body = ErrorBody))
)]
async fn delete_timeline(
    _: Admin,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<serde_json::Value> {
    on_disk(move || state.timelines.delete(id)).await?;
    Ok(Json(serde_json::json!({})))
}

/// Disconnects the stock readers of a timeline that the pageserver has hidden. Repeating it changes
/// nothing.
#[utoipa::path(
    put, path = "/v1/timelines/{id}/hidden",
    responses((status = 200), (status = 403, body = ErrorBody))
)]
async fn hide_timeline(
    _: Admin,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Json<serde_json::Value> {
    state.timelines.end_readers(id, Ending::NoBranch);
    Json(serde_json::json!({}))
}

/// The timelines that are remembered as deleted.
#[utoipa::path(
    get, path = "/v1/tombstones",
    responses((status = 200, body = Tombstones), (status = 403, body = ErrorBody))
)]
async fn list_tombstones(_: Admin, State(state): State<AppState>) -> Answer<Tombstones> {
    on_disk(move || Ok(state.timelines.tombstones())).await.map(Json)
}

/// Forgets deleted timelines that the catalog has forgotten. From then on no timeline is made for
/// an older catalog.
#[utoipa::path(
    post, path = "/v1/tombstones/forget", request_body = ForgetTombstones,
    responses((status = 200), (status = 409, body = ErrorBody))
)]
async fn forget_tombstones(
    _: Admin,
    State(state): State<AppState>,
    Json(request): Json<ForgetTombstones>,
) -> Answer<serde_json::Value> {
    on_disk(move || state.timelines.forget(&request)).await?;
    Ok(Json(serde_json::json!({})))
}

/// The last record boundary at or below a position.
#[utoipa::path(
    get, path = "/v1/timelines/{id}/boundary", params(At),
    responses(
        (status = 200, body = Boundary),
        (status = 404, body = ErrorBody, description = "`lsn_before_start` or `lsn_not_committed`"),
        (status = 410, body = ErrorBody, description = "`lsn_expired`")
    )
)]
async fn get_boundary(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(at): Query<At>,
) -> Answer<Boundary> {
    claims.require_timeline(id)?;
    let timeline = state.timelines.get(id)?;

    let start_lsn = timeline.identity.start_lsn;
    if at.lsn < start_lsn {
        return Err(ApiError::not_found(
            ErrorCode::LsnBeforeStart,
            format!("{} lies before this timeline, which begins at {start_lsn}", at.lsn),
        ));
    }

    let commit_lsn = commit_lsn_for(&state, &timeline, at.lsn).await;
    if at.lsn > commit_lsn {
        let message = format!(
            "WAL is committed up to {commit_lsn} as far as safekeeper {} knows, not up to {}",
            state.timelines.member().node_id,
            at.lsn
        );
        return Err(ApiError::not_found(ErrorCode::LsnNotCommitted, message));
    }

    let found = on_disk(move || {
        record_boundary::find(&timeline.reader(), &timeline.identity, at.lsn)
            .map_err(|error| unreadable(at.lsn, &error))
    });
    found.await.map(Json)
}

/// Tells this safekeeper that the members of a timeline's quorum have changed.
///
/// If it does not have the timeline yet, it copies it from the donor first. Repeating it changes
/// nothing. The answer says what is on disk, in the new generation or in a later one.
#[utoipa::path(
    put, path = "/v1/timelines/{id}/membership", request_body = Membership,
    responses(
        (status = 200, body = TimelineState),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn set_membership(
    _: Admin,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
    Json(new): Json<Membership>,
) -> Answer<TimelineState> {
    carry_through(
        async move { membership::reconfigure(&state.timelines, &state.peers, id, new).await },
    )
    .await
}

/// Removes this safekeeper's copy of a timeline, because the quorum goes on without it. Repeating
/// it changes nothing.
///
/// Only for safekeepers that do not belong to the quorum any more, once a change of its members is
/// complete.
#[utoipa::path(
    delete, path = "/v1/timelines/{id}/membership",
    responses((status = 200), (status = 403, body = ErrorBody))
)]
async fn retire_copy(
    _: Admin,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<serde_json::Value> {
    on_disk(move || state.timelines.retire(id)).await?;
    Ok(Json(serde_json::json!({})))
}

/// What a new member needs to know before it copies the WAL.
#[utoipa::path(
    get, path = "/v1/timelines/{id}/snapshot",
    responses((status = 200, body = Object), (status = 404, body = ErrorBody))
)]
async fn get_snapshot(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<Snapshot> {
    claims.require_timeline(id)?;
    let timeline = state.timelines.get(id)?;
    let snapshot = on_disk(move || {
        Snapshot::of(&timeline).map_err(|error| ApiError::internal(error.to_string()))
    });
    Ok(Json(snapshot.await?))
}

/// Committed WAL of one segment, as bytes.
#[utoipa::path(
    get, path = "/v1/timelines/{id}/wal", params(Part),
    responses(
        (status = 200, body = Vec<u8>),
        (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody)
    )
)]
async fn get_wal(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
    Query(part): Query<Part>,
) -> Result<axum::body::Bytes, ApiError> {
    claims.require_timeline(id)?;
    let timeline = state.timelines.get(id)?;

    let size = timeline.identity.wal_segment_size;
    let commit_lsn = commit_lsn_for(&state, &timeline, part.to).await;
    let in_one_segment = part.from < part.to
        && Lsn(part.to.0 - 1).segment_number(size) == part.from.segment_number(size);
    if !in_one_segment || part.to > commit_lsn {
        let message = format!(
            "{} to {} is not within one segment of WAL that ends at {commit_lsn}",
            part.from, part.to
        );
        return Err(ApiError::bad_request(ErrorCode::InvalidPart, message));
    }

    on_disk(move || {
        let read = timeline.reader().read(part.from, part.to.bytes_since(part.from) as usize);
        read.map_err(|error| unreadable(part.to, &error))
    })
    .await
}

/// Last term and end of the newest log that this safekeeper has of a timeline; null if it has none.
///
/// If its disk went back in time, that is the log from before.
#[utoipa::path(
    get, path = "/v1/timelines/{id}/recovery",
    responses((status = 200, body = Option<Object>), (status = 403, body = ErrorBody))
)]
async fn get_remains(
    _: Admin,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<Option<(Term, Lsn)>> {
    on_disk(move || Ok(lost_quorum::newest_log_here(&state.timelines, id))).await.map(Json)
}

/// Rebuilds a timeline after a majority of its quorum was lost. Repeating it changes nothing.
///
/// It is made from the archive, from earlier copies on this disk and from what the pageserver has
/// applied. Commits that none of them has are gone.
#[utoipa::path(
    put, path = "/v1/timelines/{id}/recovery", request_body = LostTimeline,
    responses(
        (status = 200, body = TimelineState),
        (status = 400, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
async fn recover_timeline(
    _: Admin,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
    Json(lost): Json<LostTimeline>,
) -> Answer<TimelineState> {
    carry_through(async move { lost_quorum::recover(&state.timelines, id, lost).await }).await
}

/// How far WAL is archived, and in which term the end of that was written. The log of a new compute
/// must hold it.
#[utoipa::path(
    get, path = "/v1/timelines/{id}/archived",
    responses(
        (status = 200, body = Object),
        (status = 404, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn get_archived(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<Committed> {
    claims.require_timeline(id)?;
    let whole_segments_lsn = state.timelines.state(id)?.archived_lsn;
    let archive = open_archive(&state).await?;

    let (terms, pieces) = futures::future::try_join(archive.terms(id), archive.pieces(id))
        .await
        .map_err(store_failed)?;

    // The first release archived WAL without its terms. Until they have been added, the end of such
    // WAL would be taken for an earlier leader's.
    let pieces = pieces.iter().filter(|piece| piece.has_known_writer());
    let lsn = pieces.map(|piece| piece.end_lsn).max().unwrap_or_default().max(whole_segments_lsn);

    let writer = terms.iter().rev().find(|(_, start_lsn)| *start_lsn < lsn);
    let (term, _) = writer.ok_or_else(|| {
        ApiError::not_found(
            ErrorCode::NotArchived,
            "the archive has no WAL whose writer is recorded",
        )
    })?;
    Ok(Json(Committed { lsn, term: *term }))
}

/// A timeline's physical replication slots, in the order of their names. All safekeepers have the
/// same.
#[utoipa::path(
    get, path = "/v1/timelines/{id}/slots",
    responses(
        (status = 200, body = Vec<Slot>),
        (status = 404, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
async fn list_slots(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
) -> Answer<Vec<Slot>> {
    claims.require_timeline(id)?;
    state.timelines.state(id)?;

    let slots = open_archive(&state).await?.slots(id).await.map_err(store_failed)?;
    Ok(Json(slots.into_iter().map(|(name, restart_lsn)| Slot { name, restart_lsn }).collect()))
}

/// Promises the leader of a term that no other one gets this member's vote for half a second.
#[utoipa::path(
    post, path = "/v1/timelines/{id}/lease", request_body = LeaseRequest,
    responses((status = 200, body = Lease), (status = 409, body = ErrorBody))
)]
async fn grant_lease(
    Authenticated(claims): Authenticated,
    State(state): State<AppState>,
    Path(id): Path<TimelineId>,
    Json(LeaseRequest { term }): Json<LeaseRequest>,
) -> Answer<Lease> {
    claims.require_timeline(id)?;
    if !claims.can_write() {
        claims.require_admin()?;
    }

    let timeline = state.timelines.get(id)?;
    state.lease_mark.write().await.map_err(|error| {
        ApiError::unavailable(ErrorCode::DiskFull, format!("cannot record a lease: {error}"))
    })?;
    let configuration = timeline.lease.grant(term).ok_or_else(|| {
        ApiError::conflict(ErrorCode::Fenced, format!("{term} is not this member's term"))
    })?;
    Ok(Json(Lease { member: state.timelines.member(), configuration }))
}
