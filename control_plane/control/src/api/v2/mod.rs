//! `/api/v2`: Neon's public API, as a translation to the operations that `/v1` calls.
//! `docs/neon.md` says where the two systems differ.
//!
//! A field that has no effect draws a warning. One that would change what is safe, and that Varve
//! cannot honour, is refused.
//!
//! # Crash story
//! Nothing is stored for a request. One that changes several things does so one after the other,
//! and each of them is whole. So a crash leaves what a shorter request would have made.

mod warnings;

pub mod errors;
pub mod ids;
mod scope;

mod objects;
pub(super) mod operations;
mod settings;

pub(super) mod databases;
pub(super) mod roles;

pub(super) mod endpoints;

pub(super) mod branches;
pub(super) mod schemas;

pub(super) mod account;
pub(super) mod consumption;
pub(super) mod projects;
pub(super) mod snapshots;

use axum::http::StatusCode;
use serde_json::Value;
use wire::http::{ApiError, Json};

/// What all paths begin with.
pub const PREFIX: &str = "/api/v2/";

type Answer = Result<Json<Value>, ApiError>;
type Created = Result<(StatusCode, Json<Value>), ApiError>;

fn created(body: Value) -> Created {
    Ok((StatusCode::CREATED, Json(body)))
}
