//! Routes that change the quorum's members.

use axum::extract::State;
use types::NodeId;
use wire::http::{Admin, ErrorBody, Json, Path, Query};

use super::{Answer, Shared, to_the_end};
use crate::branches::branch_reconciler::await_recoveries;
use crate::safekeepers::lost_quorum::{self, Recovered};
use crate::safekeepers::membership::{self, Safekeeper};

/// All safekeepers, and whether they belong to the quorum.
#[utoipa::path(get, path = "/v1/safekeepers", responses((status = 200, body = Vec<Safekeeper>)))]
pub async fn list_safekeepers(_: Admin, State(state): Shared) -> Answer<Vec<Safekeeper>> {
    membership::list(&state).await.map(Json)
}

/// Starts one more safekeeper and admits it to the quorum.
#[utoipa::path(
    post,
    path = "/v1/safekeepers",
    responses((status = 200, body = Vec<Safekeeper>), (status = 503, body = ErrorBody))
)]
pub async fn add_safekeeper(_: Admin, State(state): Shared) -> Answer<Vec<Safekeeper>> {
    to_the_end(async move {
        lost_quorum::check(&state, &state.catalog.get().await?.quorum).await?;
        membership::add(&state).await
    })
    .await
    .map(Json)
}

/// Removes a safekeeper from the quorum, and deletes its data.
#[utoipa::path(
    delete,
    path = "/v1/safekeepers/{node_id}",
    params(("node_id" = u32, Path)),
    responses(
        (status = 200, body = Vec<Safekeeper>),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
pub async fn remove_safekeeper(
    _: Admin,
    State(state): Shared,
    Path(node_id): Path<NodeId>,
) -> Answer<Vec<Safekeeper>> {
    to_the_end(async move { membership::remove(&state, node_id).await }).await.map(Json)
}

/// Whether a recovery is waited for.
#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Waiting {
    /// Answer at once with an empty list. Each branch serves as soon as it is asked for.
    #[serde(default)]
    no_wait: bool,
}

/// Recovers from the loss of a majority of the safekeepers' disks, with what is left. Commits that
/// only the lost disks had are gone.
#[utoipa::path(
    post,
    path = "/v1/safekeepers/recover",
    params(Waiting),
    responses(
        (status = 200, body = Vec<Recovered>),
        (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
pub async fn recover_safekeepers(
    _: Admin,
    State(state): Shared,
    Query(query): Query<Waiting>,
) -> Answer<Vec<Recovered>> {
    let recover = async move {
        let branches = lost_quorum::begin(&state).await?;
        if query.no_wait { Ok(vec![]) } else { await_recoveries(&state, branches).await }
    };
    to_the_end(recover).await.map(Json)
}

/// Admits the disk that a safekeeper has now in place of the one that it lost.
#[utoipa::path(
    post,
    path = "/v1/safekeepers/{node_id}/replace",
    params(("node_id" = u32, Path)),
    responses(
        (status = 200, body = Vec<Safekeeper>),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
pub async fn replace_safekeeper(
    _: Admin,
    State(state): Shared,
    Path(node_id): Path<NodeId>,
) -> Answer<Vec<Safekeeper>> {
    to_the_end(async move {
        lost_quorum::check(&state, &state.catalog.get().await?.quorum).await?;
        membership::replace(&state, node_id).await
    })
    .await
    .map(Json)
}
