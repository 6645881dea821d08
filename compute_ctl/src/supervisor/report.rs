//! Reports what a start could not do: what is missing, and what the user can do about it.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use wire::compute::LostSlot;
use wire::problems::ProblemCode;

use crate::configuration::settings::{self, LeftOut, Source, UserSetting};
use crate::endpoint::status::Board;
use crate::postgres::single_user::Locked;

/// A step of the start that takes longer is reported.
const SLOW_STEP: Duration = Duration::from_secs(5);
/// What a start waits for until it has its snapshot.
pub const SNAPSHOT: &str =
    "the pageserver, which needs the object store for whatever is not on its disk";

/// Reports the settings that Postgres runs without, replacing the reports of an earlier start. Each
/// name is one problem.
pub fn left_out_settings(board: &Board, left_out: Vec<LeftOut>) {
    for earlier in board.problems.list() {
        board.problems.clear(ProblemCode::SettingLeftOut, &earlier.subject);
    }

    let mut messages: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for LeftOut { setting, reason } in left_out {
        let message = left_out_message(&setting, &reason);
        tracing::warn!("{message}");
        messages.entry(setting.name).or_default().push(message);
    }

    for (name, messages) in messages {
        board.problems.set(ProblemCode::SettingLeftOut, name, messages.join(". Also, "));
    }
}

/// Adds to Postgres's `reason` why it may lack a file that the administrator can read.
fn with_cause(reason: &str) -> String {
    // Postgres quotes the names of files, and that of a library may lack its suffix.
    let exists_in_tmp = |name: &str| {
        (name.starts_with("/tmp/") || name.starts_with("/var/tmp/"))
            && !name.contains("..")
            && ["", ".so"].iter().any(|suffix| Path::new(&format!("{name}{suffix}")).exists())
    };
    if reason.contains("Permission denied") {
        format!("{reason}. Open that path to the user that runs Postgres. Otherwise")
    } else if reason.contains("No such file") && reason.split('"').any(exists_in_tmp) {
        format!("{reason}. A further project has its own /tmp, so move the file. Otherwise")
    } else {
        format!("{reason};")
    }
}

fn left_out_message(UserSetting { source, name, value }: &UserSetting, reason: &str) -> String {
    let reason = with_cause(reason);
    let remedy = match source {
        Source::Configuration => "change or remove it with 'varve config', or under \
                                  [configuration.compute.settings] in cluster.toml or in each \
                                  node.toml"
            .into(),
        Source::AlterSystem => format!(
            "change it with ALTER SYSTEM SET {name}, or drop it with ALTER SYSTEM RESET {name}"
        ),
    };
    if !settings::is_library_list(name) {
        return format!(
            "the setting {name} = '{value}' is left out: {reason} {remedy}, and restart the \
             endpoint"
        );
    }

    // An item has a comma only within double quotes. Single quotes mean nothing in a list, and stay
    // on its first and last items.
    let library = value.trim();
    let has_stray_quotes =
        library.contains(',') || library.starts_with('\'') || library.ends_with('\'');
    let hint = match source {
        _ if !has_stray_quotes => String::new(),
        Source::Configuration => format!(
            ". Postgres treats text in inner quotes as part of one name, so write {name} = \"a, \
             b\""
        ),
        Source::AlterSystem => format!(
            ". Postgres treats a list in quotes as one name, so write ALTER SYSTEM SET {name} = a, \
             b"
        ),
    };
    format!(
        "the library '{library}' of {name} is left out: {reason} {remedy}, and restart the \
         endpoint{hint}"
    )
}

/// Replication slots that the last compute had and this one has not.
pub fn lost_slots(board: &Board, lost: &[LostSlot]) {
    lost.iter().for_each(|slot| lost_slot(board, slot));
    board.update(|status| status.lost_slots = lost.to_vec());
}

/// A replication slot that its consumer will not find any more.
pub fn lost_slot(board: &Board, LostSlot { name, reason }: &LostSlot) {
    let message = format!(
        "the replication slot '{name}' is lost: {reason}. Create it again, and resynchronize its \
         consumer"
    );
    tracing::warn!("{message}");
    board.problems.set(ProblemCode::SlotLost, name, message);
}

/// The unlogged tables are empty, as after a crash of stock Postgres.
pub fn unlogged_emptied(board: &Board, reason: &str) {
    tracing::warn!("this start has emptied all unlogged tables: {reason}");
    board.update(|status| status.unlogged_emptied = Some(reason.to_owned()));
}

/// Subscriptions that came with the branch still have its parent's slots, because a prepared
/// transaction has locked or created one.
pub fn held_subscriptions(board: &Board) {
    let message = "the branch is read-only and no subscription runs: a prepared transaction has \
                   locked or created a subscription that came with the branch, so that \
                   subscription still uses its parent's slot. Commit or roll back the \
                   transactions that pg_prepared_xacts lists and restart the endpoint, which \
                   disables all subscriptions. Do not drop a subscription before then: that would \
                   drop the parent's slot";
    tracing::error!("{message}");
    board.problems.set(ProblemCode::SubscriptionsUnsafe, "", message);
}

/// The branch's own subscriptions could not be given `synchronous_commit = on`.
pub fn unsafe_subscriptions(board: &Board, error: &anyhow::Error) {
    let first = if error.is::<Locked>() {
        "Commit or roll back the transactions that pg_prepared_xacts lists. Then restart"
    } else {
        "Restart"
    };
    let message = format!(
        "subscriptions may miss changes after a crash: {error:#}. {first} the endpoint, or use \
         ALTER SUBSCRIPTION ... SET (synchronous_commit = on)"
    );
    tracing::error!("{message}");
    board.problems.set(ProblemCode::SubscriptionsUnsafe, "", message);
}

/// Postgres refuses sessions with these words, because the machine lacks the cluster's locale.
pub fn missing_locale(board: &Board, refusal: &str) {
    let message = format!(
        "no client can connect: {refusal}. Install the locale C.UTF-8 on this machine, and \
         restart the endpoint"
    );
    tracing::error!("{message}");
    board.problems.set(ProblemCode::LocaleMissing, "", message);
}

/// The search for what the last compute left half done has failed.
pub fn repairs_unknown(board: &Board, error: &anyhow::Error) {
    let message = format!(
        "sequences may repeat values, and indexes on unlogged tables may be unusable: looking for \
         them failed: {error:#}. Restart the endpoint to try again"
    );
    tracing::error!("{message}");
    board.problems.set(ProblemCode::NotMended, "", message);
}

/// What the last compute left half done in `database` could not be repaired.
pub fn not_repaired(board: &Board, database: &str, error: &anyhow::Error) {
    let message = format!(
        "in database '{database}', sequences may repeat values, and indexes on unlogged tables \
         may be unusable: {error:#}. Restart the endpoint to repair them"
    );
    tracing::error!("{message}");
    board.problems.set(ProblemCode::NotMended, database, message);
}

/// An index on an unlogged table cannot be used.
pub fn unusable_index(board: &Board, database: &str, index: &str) {
    let message = format!(
        "the index {index} in database '{database}' is unusable, and rebuilding it failed: see \
         the log, then REINDEX INDEX {index}"
    );
    board.problems.set(ProblemCode::IndexUnusable, format!("{database}.{index}"), message);
}

/// Logical decoding is not held back to what the quorum has.
pub fn unprotected_slots(board: &Board) {
    let message = "logical replication slots may send what the quorum does not have yet, because \
                   Postgres cannot load a library from a disk that is mounted with noexec. Allow \
                   FUSE, or mount the disk without noexec, and restart the endpoint";
    board.problems.set(ProblemCode::SlotUnprotected, "", message);
}

/// Awaits a step of the start. While that is slow, the status says that the start waits `for_what`.
pub async fn if_slow<T>(board: &Board, for_what: &str, step: impl Future<Output = T>) -> T {
    let mut step = pin!(step);
    if let Ok(outcome) = tokio::time::timeout(SLOW_STEP, &mut step).await {
        return outcome;
    }
    board.problems.set(ProblemCode::Waiting, "", format!("its start waits for {for_what}"));
    let outcome = step.await;
    board.problems.clear(ProblemCode::Waiting, "");
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_step_is_a_problem_only_while_it_is_slow() {
        let board = Board::new(&crate::testing::config("/nonexistent".as_ref()));
        let step = async {
            tokio::time::sleep(SLOW_STEP / 2).await;
            assert!(board.status().problems.is_empty());
            tokio::time::sleep(SLOW_STEP).await;
            board.status().problems.remove(0).message
        };
        assert_eq!(if_slow(&board, "pages", step).await, "its start waits for pages");
        assert!(board.status().problems.is_empty());
    }

    fn message(source: Source, library: &str) -> String {
        let board = Board::new(&crate::testing::config("/nonexistent".as_ref()));
        let setting =
            UserSetting { source, name: settings::SHARED_LIBRARIES.into(), value: library.into() };
        left_out_settings(&board, vec![LeftOut { setting, reason: "no such file".into() }]);
        board.problems.list().remove(0).message
    }

    #[test]
    fn a_file_that_only_postgres_lacks_is_explained() {
        assert!(with_cause("could not open \"/root/a\": Permission denied").contains("the user"));
        let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        let reason = format!("could not open \"{}\": No such file", file.path().display());
        assert!(with_cause(&reason).contains("its own /tmp"));
        drop(file);
        assert_eq!(with_cause(&reason), format!("{reason};"));
    }

    #[test]
    fn quotes_around_a_list_of_libraries_are_named_as_the_cause() {
        // `ALTER SYSTEM SET shared_preload_libraries = 'a,b'` stores the first.
        for (source, library) in [
            (Source::AlterSystem, "\"a,b\""),
            (Source::Configuration, "'a"),
            (Source::Configuration, " b'"),
        ] {
            assert!(message(source, library).contains("quotes"), "{}", message(source, library));
        }
        assert!(!message(Source::AlterSystem, "\"$libdir/a\"").contains("quotes"));
    }
}
