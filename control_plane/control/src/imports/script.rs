//! Sets the SQL that runs on each new branch of a project. `catalog::branch_script` says where it
//! runs.

use catalog::Catalog;
use catalog::project::BranchScript;
use node::shared::state::SharedState;
use wire::http::ApiError;

use super::checks::require_format;
use crate::projects::invalid;

/// Each node keeps the catalog in memory. A longer script can call functions.
const SCRIPT_BYTES_MAX: usize = 256 << 10;

/// Gives a project a branch script, or takes it away. Branches that have run one stay as they are.
pub async fn set(
    state: &SharedState,
    project: &str,
    script: Option<BranchScript>,
) -> Result<(), ApiError> {
    script.iter().try_for_each(check)?;
    let set = |catalog: &mut Catalog| {
        if script.is_some() {
            require_format(state, catalog)?;
        }
        Ok(catalog.set_branch_script(project, script.clone())?)
    };
    state.catalog.update(set).await
}

fn check(BranchScript { database, sql }: &BranchScript) -> Result<(), ApiError> {
    let reason = if sql.trim().is_empty() || database.is_empty() {
        "a branch script needs statements and a database".into()
    } else if sql.contains('\0') || database.contains('\0') {
        "a branch script is text, and this has a zero byte".into()
    } else if sql.len() + database.len() > SCRIPT_BYTES_MAX {
        format!("a branch script may have {} KiB: let it call functions", SCRIPT_BYTES_MAX >> 10)
    } else {
        return Ok(());
    };
    Err(invalid(reason))
}
