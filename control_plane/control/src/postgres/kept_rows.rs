//! Checks the tables whose rows a schema-only branch is to keep, before that branch is made.

use catalog::branch::preparation::emptying;
use catalog::feature_level::FeatureLevel;
use catalog::{MAIN, branch_name};
use node::shared::state::SharedState;
use wire::http::{ApiError, ErrorCode};

use super::tasks::{self, name_in, sql_in};
use crate::branches::NewBranch;

/// Each change of a branch stores the names again.
const TABLES_MAX: usize = 1000;

/// Fails if the parent lacks one of the tables, or if a foreign key would be broken.
pub async fn check(state: &SharedState, project: &str, new: &NewBranch) -> Result<(), ApiError> {
    if new.keep_rows.is_empty() {
        return Ok(());
    }
    let invalid = |message| Err(ApiError::bad_request(ErrorCode::RequestMalformed, message));
    if !new.schema_only || new.keep_rows.len() > TABLES_MAX {
        return invalid(format!("keep_rows needs schema_only, and may name {TABLES_MAX} tables"));
    }
    state.require_level(FeatureLevel::SIZES)?;

    let catalog = state.catalog.get().await?;
    let parent =
        catalog.live_branch(&branch_name::full(project, new.from.as_deref().unwrap_or(MAIN)))?;
    let at = new.at.as_deref();
    let mut missing = new.keep_rows.clone();
    for database in tasks::open_databases(state, parent, at).await? {
        let task = sql_in(&database, emptying::check_kept(&new.keep_rows));
        for found in tasks::read(state, parent, at, &task).await?.iter().flatten().flatten() {
            missing.retain(|name| *name != name_in(found));
        }
    }
    match missing.first() {
        Some(name) => invalid(format!(
            "no database of '{}' has a table '{name}': write TABLE or SCHEMA.TABLE, without \
             quotes. For a view, name the tables that it reads",
            parent.name
        )),
        None => Ok(()),
    }
}
