//! Routes to the schema of a database.

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::json;
use types::Lsn;
use wire::http::{Json, Query};

use super::Answer;
use super::branches::moment;
use super::errors::malformed;
use super::scope::InProject;
use crate::postgres::schemas;

#[derive(Deserialize)]
pub struct SchemaQuery {
    db_name: String,
    lsn: Option<Lsn>,
    timestamp: Option<Timestamp>,
    format: Option<String>,
    base_branch_id: Option<String>,
    base_lsn: Option<Lsn>,
    base_timestamp: Option<Timestamp>,
}

pub async fn get(scope: InProject, Query(query): Query<SchemaQuery>) -> Answer {
    let branch = scope.branch()?;
    scope.rights.check_schema(&scope.catalog, &branch)?;
    let at = moment(query.lsn, query.timestamp)?;
    let state = &scope.state;
    let version = (&branch, at.as_deref());
    Ok(Json(match query.format.as_deref() {
        None | Some("sql") => {
            json!({ "sql": schemas::dump(state, version, &query.db_name).await? })
        }
        Some("json") => json!({ "json": schemas::tables(state, version, &query.db_name).await? }),
        Some(_) => return Err(malformed("the format is sql or json")),
    }))
}

pub async fn compare(scope: InProject, Query(query): Query<SchemaQuery>) -> Answer {
    let branch = scope.branch()?;
    let at = moment(query.lsn, query.timestamp)?;
    let base = match &query.base_branch_id {
        Some(id) => scope.branch_with(id)?,
        None => scope.parent(&branch).unwrap_or(&branch).clone(),
    };
    scope.rights.check_schema(&scope.catalog, &branch)?;
    scope.rights.check_schema(&scope.catalog, &base)?;
    let base_at = moment(query.base_lsn, query.base_timestamp)?;
    let base = (&base, base_at.as_deref());
    let own = (&branch, at.as_deref());
    Ok(Json(json!(schemas::compare(&scope.state, base, own, &query.db_name).await?)))
}
