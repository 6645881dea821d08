//! Tells how to enable the subscriptions that Varve has disabled in a copy. Their slots are
//! production's, and only people know whether it has stopped using them.

use std::fmt::Display;

use catalog::{MAIN, branch_name};
use node::shared::state::SharedState;
use wire::http::ApiError;

use super::tasks;

/// Gives a line of statements for each of them.
pub const ENABLING: &str = "SELECT format('In %I: ALTER SUBSCRIPTION %2$I SET (slot_name = ...); \
    ALTER SUBSCRIPTION %2$I ENABLE;', datname, subname) \
    FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE NOT subenabled";

/// The warning for what [`ENABLING`] has given.
pub fn advice(statements: Result<String, impl Display>) -> Option<String> {
    match statements {
        Ok(statements) if statements.is_empty() => None,
        Ok(statements) => Some(format!(
            "subscriptions are disabled. Once nothing else uses their slots, which mostly have \
             their names:\n{statements}"
        )),
        Err(error) => Some(format!(
            "subscriptions, if there are any, are disabled. They cannot be listed: {error:#}"
        )),
    }
}

/// The same for the `main` of `project`.
pub async fn advice_for(state: &SharedState, project: &str) -> Option<String> {
    let listing = async {
        let catalog = state.catalog.get().await?;
        let main = catalog.live_branch(&branch_name::full(project, MAIN))?;
        let rows = tasks::read(state, main, None, &tasks::sql([ENABLING.into()])).await?;
        Ok::<_, ApiError>(Vec::from_iter(rows.into_iter().flatten().flatten()).join("\n"))
    };
    advice(listing.await)
}
