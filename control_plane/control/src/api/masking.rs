//! Routes for masked copies of projects. No key for a project may call any of them.

use std::collections::BTreeMap;

use axum::extract::State;
use catalog::{MAIN, branch_name};
use mask::schema::Schema;
use wire::http::{Admin, ErrorBody, Json, Path, Query};

use super::scope::InProject;
use super::{Answer, Shared, to_the_end};
use crate::masking::{self, MaskProject, Masking, NewRules, Secrets};

/// Whose schema is wanted.
#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SchemaQuery {
    /// The branch; `main` if absent.
    branch: Option<String>,
}

/// The source and the rules of a masked project, or `null` for any other.
#[utoipa::path(
    get,
    path = "/v1/projects/{project}/masking",
    responses((status = 200, body = Option<Masking>), (status = 404, body = ErrorBody))
)]
pub async fn get_masking(
    InProject(name): InProject,
    State(state): Shared,
) -> Answer<Option<Masking>> {
    masking::describe(&state, &name).await.map(Json)
}

/// The columns, settings and other things in a project that need a rule.
#[utoipa::path(
    get,
    path = "/v1/projects/{project}/masking/schema",
    params(SchemaQuery),
    responses((status = 200, body = Object), (status = 404, body = ErrorBody))
)]
pub async fn get_masking_schema(
    InProject(project): InProject,
    State(state): Shared,
    Query(query): Query<SchemaQuery>,
) -> Answer<Schema> {
    let name = branch_name::full(&project, query.branch.as_deref().unwrap_or(MAIN));
    let branch = state.catalog.get().await?.live_branch(&name)?.clone();
    to_the_end(async move { masking::schema_of(&state, &branch).await }).await.map(Json)
}

/// Stores rules for a project with real data. The answer has the parameters for an operation of the
/// kind `mask`, which has to begin within an hour.
#[utoipa::path(
    post,
    path = "/v1/projects/{project}/masking/rules",
    request_body = NewRules,
    responses((status = 200, body = MaskProject), (status = 400, body = ErrorBody))
)]
pub async fn store_masking_rules(
    InProject(name): InProject,
    State(state): Shared,
    Json(new): Json<NewRules>,
) -> Answer<MaskProject> {
    masking::store(&state, &name, new).await.map(Json)
}

/// For a worker.
pub async fn get_secrets(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
) -> Answer<Secrets> {
    masking::secrets(&state, &id).await.map(Json)
}

/// For a worker.
pub async fn set_up(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Json(settings): Json<BTreeMap<String, String>>,
) -> Answer<()> {
    masking::set_up(&state, &id, settings).await.map(Json)
}
