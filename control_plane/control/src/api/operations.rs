//! Routes of operations.

use axum::Extension;
use axum::extract::State;
use catalog::operation::Event;
use node::supervisor::workers::Output;
use wire::http::{Admin, ErrorBody, Json, Path, Query};

use super::permissions::Rights;
use super::{Answer, Shared, to_the_end};
use crate::operations::{self, Assignment, NewOperation, OperationInfo};

/// Which part of an operation's output is wanted.
#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct OutputQuery {
    /// The `next` of the last answer.
    #[serde(default)]
    from: u64,
}

/// The operations that are running, and the last ones that have ended.
#[utoipa::path(get, path = "/v1/operations", responses((status = 200, body = Vec<OperationInfo>)))]
pub async fn list_operations(_: Admin, State(state): Shared) -> Answer<Vec<OperationInfo>> {
    Ok(Json(operations::list(&state, &*state.catalog.get().await?)))
}

/// Begins an operation. If the same one is running already, answers with that.
#[utoipa::path(
    post,
    path = "/v1/operations",
    request_body = NewOperation,
    responses((status = 200, body = OperationInfo), (status = 409, body = ErrorBody))
)]
pub async fn begin_operation(
    _: Admin,
    State(state): Shared,
    key: Option<Extension<Rights>>,
    Json(new): Json<NewOperation>,
) -> Answer<OperationInfo> {
    operations::begin(&state, new, key.is_some()).await.map(Json)
}

/// One operation.
#[utoipa::path(
    get,
    path = "/v1/operations/{id}",
    params(("id" = String, Path)),
    responses((status = 200, body = OperationInfo), (status = 404, body = ErrorBody))
)]
pub async fn get_operation(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
) -> Answer<OperationInfo> {
    operations::get(&state, &id).await.map(Json)
}

/// Asks an operation to end. It cleans up first.
#[utoipa::path(
    post,
    path = "/v1/operations/{id}/cancel",
    params(("id" = String, Path)),
    responses((status = 200, body = OperationInfo), (status = 404, body = ErrorBody))
)]
pub async fn cancel_operation(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
) -> Answer<OperationInfo> {
    to_the_end(async move { operations::cancel(&state, &id).await }).await.map(Json)
}

/// The messages and the progress of an operation.
#[utoipa::path(
    get,
    path = "/v1/operations/{id}/output",
    params(("id" = String, Path), OutputQuery),
    responses((status = 200, body = Output), (status = 503, body = ErrorBody))
)]
pub async fn operation_output(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Query(query): Query<OutputQuery>,
) -> Answer<Output> {
    operations::output(&state, &id, query.from).await.map(Json)
}

/// For the node in control.
pub async fn output_here(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Query(query): Query<OutputQuery>,
) -> Answer<Output> {
    operations::output_here(&state, &id, query.from).await.map(Json)
}

/// For a worker.
pub async fn get_assignment(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
) -> Answer<Assignment> {
    operations::assignment(&state, &id).await.map(Json)
}

/// For a worker.
pub async fn record_event(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Json(event): Json<Event>,
) -> Answer<Assignment> {
    operations::step(&state, &id, event).await.map(Json)
}
