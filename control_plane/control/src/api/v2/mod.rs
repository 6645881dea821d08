//! `/api/v2`: Neon's public API, as a translation to the operations that `/v1` calls.
//! `docs/neon.md` says where the two systems differ.
//!
//! Fields that Varve does not know are ignored, as Neon does. A known field that would change what
//! is safe, and that Varve cannot honour, is refused.
//!
//! # Crash story
//! Nothing is stored for a request. One that changes several things does so one after the other,
//! and each of them is whole. So a crash leaves what a shorter request would have made.

pub mod errors;
pub mod ids;
mod scope;

mod objects;
mod operations;
mod settings;

mod databases;
mod roles;

mod endpoints;

mod branches;
mod schemas;

mod account;
mod consumption;
mod projects;

use axum::Router;
use axum::http::StatusCode;
use serde_json::Value;
use wire::http::{ApiError, Json};
use wire::routing::{delete, get, patch, post};

use super::AppState;

/// What all paths begin with.
pub const PREFIX: &str = "/api/v2/";

type Answer = Result<Json<Value>, ApiError>;
type Created = Result<(StatusCode, Json<Value>), ApiError>;

fn created(body: Value) -> Created {
    Ok((StatusCode::CREATED, Json(body)))
}

/// All routes. Each handler takes one of the extractors in [`scope`], which check the caller.
pub fn routes() -> Router<AppState> {
    let branch = Router::new()
        .route(
            "/",
            get(branches::get).merge(patch(branches::change)).merge(delete(branches::delete)),
        )
        .route("/restore", post(branches::restore))
        .route("/finalize_restore", post(branches::finalize_restore))
        .route("/set_as_default", post(branches::set_as_default))
        .route("/set_as_primary", post(branches::set_as_default))
        .route("/schema", get(schemas::get))
        .route("/compare_schema", get(schemas::compare))
        .route("/endpoints", get(endpoints::list_of_branch))
        .route("/databases", get(databases::list).merge(post(databases::create)))
        .route(
            "/databases/{name}",
            get(databases::get).merge(patch(databases::change)).merge(delete(databases::delete)),
        )
        .route("/roles", get(roles::list).merge(post(roles::create)))
        .route("/roles/{name}", get(roles::get).merge(delete(roles::delete)))
        .route("/roles/{name}/reveal_password", get(roles::reveal).merge(post(roles::reveal)))
        .route("/roles/{name}/reset_password", post(roles::reset_password));
    let project = Router::new()
        .route(
            "/",
            get(projects::get).merge(patch(projects::change)).merge(delete(projects::delete)),
        )
        .route("/recover", post(projects::recover))
        .route("/available_preload_libraries", get(projects::preload_libraries))
        .route("/connection_uri", get(endpoints::connection_uri))
        .route("/operations", get(operations::list))
        .route("/operations/{name}", get(operations::get))
        .route("/branches", get(branches::list).merge(post(branches::create)))
        .route("/branches/count", get(branches::count))
        .nest("/branches/{branch_id}", branch)
        .route("/endpoints", get(endpoints::list).merge(post(endpoints::create)))
        .route(
            "/endpoints/{endpoint_id}",
            get(endpoints::get).merge(patch(endpoints::change)).merge(delete(endpoints::delete)),
        )
        .route("/endpoints/{endpoint_id}/start", post(endpoints::start))
        .route("/endpoints/{endpoint_id}/suspend", post(endpoints::suspend))
        .route("/endpoints/{endpoint_id}/restart", post(endpoints::restart));
    let all = Router::new()
        .route("/auth", get(account::auth))
        .route("/users/me", get(account::user))
        .route("/users/me/organizations", get(account::organizations))
        .route("/organizations/{name}", get(account::organization))
        .route("/regions", get(account::regions))
        .route("/api_keys", get(account::list_keys).merge(post(account::create_key)))
        .route("/api_keys/{name}", delete(account::revoke_key))
        .route("/consumption_history/projects", get(consumption::list))
        .route("/projects", get(projects::list).merge(post(projects::create)))
        .route("/projects/shared", get(projects::list_shared))
        .nest("/projects/{project_id}", project);
    Router::new().nest("/api/v2", all)
}
