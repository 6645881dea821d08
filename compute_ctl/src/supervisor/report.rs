//! What people are told about a start that could not do everything: what is missing, and what to do about it.

use wire::compute::LostSlot;

use crate::boot::Subscriptions;
use crate::settings::{LeftOut, Source, UserSetting};
use crate::status::Board;

/// Settings that Postgres runs without.
pub fn left_out_settings(board: &Board, left_out: Vec<LeftOut>) {
    for LeftOut { setting: UserSetting { source, name, value }, reason } in left_out {
        let remedy = match source {
            Source::Configuration => "change it in cluster.toml, or in each node.toml".to_owned(),
            Source::AlterSystem => format!("change it with ALTER SYSTEM SET {name}, or drop it with ALTER SYSTEM RESET {name}"),
        };
        let message = format!("the setting {name} = '{value}' is left out: {reason}; {remedy}, and restart the endpoint");
        tracing::warn!("{message}");
        board.problems.set("setting-left-out", name, message);
    }
}

/// Replication slots that the last compute had and this one has not.
pub fn lost_slots(board: &Board, lost: &[LostSlot]) {
    for LostSlot { name, reason } in lost {
        let message = format!("the replication slot '{name}' is lost: {reason}. Make it again, and have its consumer begin anew");
        tracing::warn!("{message}");
        board.problems.set("slot-lost", name, message);
    }
    board.update(|status| status.lost_slots = lost.to_vec());
}

/// Subscriptions that could not be made safe.
pub fn unsafe_subscriptions(board: &Board, subscriptions: Subscriptions, error: &anyhow::Error) {
    let message = if subscriptions == Subscriptions::Inherited {
        format!(
            "no subscription runs: those that came with the branch would take changes from the one that it left, and cannot be disabled: {error:#}. \
             End what pg_prepared_xacts lists, and restart the endpoint, which disables all that there are then. Drop none of them before: \
             their slots belong to the other branch"
        )
    } else {
        format!(
            "subscriptions may miss changes after a crash: {error:#}. End what pg_prepared_xacts lists, and restart the endpoint, \
             or use ALTER SUBSCRIPTION ... SET (synchronous_commit = on)"
        )
    };
    tracing::error!("{message}");
    board.problems.set("subscriptions-unsafe", "", message);
}

/// Nobody knows what the last compute left half done.
pub fn mending_unknown(board: &Board, error: &anyhow::Error) {
    let message = format!(
        "sequences may give numbers again, and indexes on unlogged tables be unusable: looking for them failed: {error:#}. Restart the endpoint to try again"
    );
    tracing::error!("{message}");
    board.problems.set("not-mended", "", message);
}

/// What the last compute left half done in `database` stays so.
pub fn not_mended(board: &Board, database: &str, error: &anyhow::Error) {
    let message = format!(
        "in database '{database}', sequences may give numbers again, and indexes on unlogged tables be unusable: {error:#}. Restart the endpoint to have it mended"
    );
    tracing::error!("{message}");
    board.problems.set("not-mended", database, message);
}

/// An index on an unlogged table cannot be used.
pub fn unusable_index(board: &Board, database: &str, index: &str) {
    let message = format!(
        "the index {index} in database '{database}' is unusable, and building it anew failed: see the log, then REINDEX INDEX {index}"
    );
    board.problems.set("index-unusable", format!("{database}.{index}"), message);
}
