//! The routes by which a project moves from one pageserver to another.

use axum::extract::State;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use layers::StorageError;
use serde_json::Value;
use wire::http::{Admin, ErrorBody, Json};
use wire::pageserver::{HandOver, TimelineIds};

use super::{Answer, AppState, to_the_end};
use crate::error::{ReadError, change_failed};
use crate::timeline::change_retention_in;

/// Notes that are put on the agenda at the same time.
const NOTES_AT_ONCE: usize = 32;

/// Gives timelines with all their ancestors and branches to another pageserver, and returns those
/// that exist. Their connections end. The call can be repeated.
#[utoipa::path(post, path = "/v1/hand_over", request_body = HandOver,
    responses((status = 200, body = TimelineIds), (status = 409, body = ErrorBody)))]
pub async fn hand_over(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Json(HandOver { timeline_ids, to, its_age_seconds, number }): Json<HandOver>,
) -> Answer<TimelineIds> {
    let handing = async move {
        let context = &timelines.context;
        let own_age = context.age.seconds();
        let translate = |attributes: &Value| {
            change_retention_in(attributes, |retention| {
                retention.hand_over(number, own_age, its_age_seconds).map_err(|newer| {
                    StorageError::Conflict(format!(
                        "move {number} is over, and {newer} has followed"
                    ))
                })
            })
        };
        let outcome = context.storage.hand_over(&timeline_ids, to, &translate).await;

        // Also after an error, storage may have closed timelines.
        let open = context.storage.open_ids();
        for entry in timelines.awake() {
            if entry.timeline.get().is_some() && !open.contains(&entry.id) {
                timelines.forget(&entry);
            }
        }
        for id in outcome.iter().flatten() {
            timelines.note_moved(*id).await;
        }
        Ok(TimelineIds { timeline_ids: outcome.map_err(change_failed)? })
    };
    to_the_end(handing).await.map(Json)
}

/// Puts timelines that another pageserver has handed over on the agenda. They may have work due,
/// and readers that will come back.
#[utoipa::path(post, path = "/v1/take_over", request_body = TimelineIds,
    responses((status = 200, body = TimelineIds), (status = 401, body = ErrorBody)))]
pub async fn take_over(
    _: Admin,
    State(AppState(timelines)): State<AppState>,
    Json(all): Json<TimelineIds>,
) -> Answer<TimelineIds> {
    // A compute that knocked after an earlier move has had slots copied, which are stale by now.
    for id in &all.timeline_ids {
        timelines.note_moved(*id).await;
    }
    let agenda = &timelines.context.agenda;
    let notes = Vec::from_iter(all.timeline_ids.iter().map(|id| agenda.begin_work(*id).boxed()));
    let noting = stream::iter(notes).buffer_unordered(NOTES_AT_ONCE).try_collect::<()>();
    noting.await.map_err(ReadError::from)?;
    Ok(Json(all))
}
