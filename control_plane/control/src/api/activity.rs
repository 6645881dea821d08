//! Routes to what an endpoint is doing: its clients, its statements and its load.

use axum::extract::State;
use serde::Deserialize;
use utoipa::IntoParams;
use wire::compute::LoadSample;
use wire::http::{Admin, ErrorBody, Json, Path, Query};
use wire::proxy::Client;

use super::scope::{EndpointQuery, InBranch};
use super::{Answer, Shared};
use crate::endpoints::options::kind_of;
use crate::postgres::clients::{self, ClientFilter};
use crate::postgres::top::{self, Cost, Top};

/// Which statements of which endpoint are wanted.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct TopQuery {
    /// Those of a read replica.
    #[serde(default)]
    replica: bool,
    /// The number of that replica; 1 if absent.
    number: Option<u8>,
    /// What they are sorted by.
    #[serde(default)]
    #[param(inline)]
    sort: Cost,
    /// How many; 10 if absent, and 1,000 at most.
    limit: Option<u32>,
}

/// The clients of an endpoint, the pooler's included. This does not wake it.
#[utoipa::path(
    get,
    path = "/v1/endpoints/{branch}/clients",
    params(("branch" = String, Path), EndpointQuery),
    responses((status = 200, body = Vec<Client>), (status = 409, body = ErrorBody))
)]
pub async fn list_clients(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
) -> Answer<Vec<Client>> {
    clients::of_endpoint(&state, &branch, query.kind()?, None).await.map(Json)
}

/// Disconnects clients, and answers with them. Their open transactions are rolled back.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/clients/end",
    params(("branch" = String, Path), EndpointQuery),
    request_body = ClientFilter,
    responses((status = 200, body = Vec<Client>), (status = 409, body = ErrorBody))
)]
pub async fn end_clients(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
    Json(filter): Json<ClientFilter>,
) -> Answer<Vec<Client>> {
    clients::of_endpoint(&state, &branch, query.kind()?, Some(filter)).await.map(Json)
}

/// An endpoint's costliest statements, what runs now, and who blocks whom. This wakes it.
#[utoipa::path(
    get,
    path = "/v1/endpoints/{branch}/top",
    params(("branch" = String, Path), TopQuery),
    responses((status = 200, body = Top), (status = 409, body = ErrorBody))
)]
pub async fn get_top(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Query(query): Query<TopQuery>,
) -> Answer<Top> {
    // The clients of a branch that follows its source are on its replica.
    let kind = kind_of(query.replica || branch.is_followed, query.number)?;
    top::read(&state, &branch, kind, query.sort, query.limit.unwrap_or(10)).await.map(Json)
}

/// Forgets the costs of all statements so far.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/top/reset",
    params(("branch" = String, Path), EndpointQuery),
    responses(
        (status = 200, body = bool, content_type = "application/json"),
        (status = 409, body = ErrorBody)
    )
)]
pub async fn reset_top(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
) -> Answer<bool> {
    top::reset(&state, &branch, query.kind()?).await.map(|()| Json(true))
}

/// The last hour of an endpoint's load on its present host. A sleeper has no samples.
#[utoipa::path(
    get,
    path = "/v1/endpoints/{branch}/load",
    params(("branch" = String, Path), EndpointQuery),
    responses((status = 200, body = Vec<LoadSample>), (status = 409, body = ErrorBody))
)]
pub async fn get_load(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
) -> Answer<Vec<LoadSample>> {
    top::load(&state, &branch, query.kind()?).await.map(Json)
}

/// For the other nodes: lists or ends the clients of an endpoint of this one.
pub async fn clients_here(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    axum::Json(end): axum::Json<Option<ClientFilter>>,
) -> Answer<Vec<Client>> {
    clients::here(&state, &id, end).await.map(Json)
}

/// For the other nodes: the load of an endpoint of this one.
pub async fn load_here(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
) -> Answer<Vec<LoadSample>> {
    top::load_here(&state, &id).await.map(Json)
}
