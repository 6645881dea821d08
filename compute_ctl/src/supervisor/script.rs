//! Runs the project's branch script on a new branch (hazard H-I10).
//!
//! Postgres runs and its WAL is streamed, so the script may write any amount. Until it has ended,
//! `pg_hba.conf` lets only compute_ctl in. The script has a session of the project's owner, and no
//! right beyond that role's.
//!
//! # After a crash
//! The mark is written last. Without it, the next start runs the whole script again.

use anyhow::Context as _;
use types::Lsn;
use wire::client::Client;
use wire::frame::WireError;
use wire::task::spawn_blocking;

use super::compute::Compute;
use super::outcome::ScriptFailed;
use super::start::Started;
use crate::Script;
use crate::configuration::{access, parameters};
use crate::postgres::owner::replace_file;
use crate::proposer::Leader;

/// An error may quote a value of any size, and the node reads only the end of the log.
const ERROR_CHARS_MAX: usize = 500;
/// How the SQLSTATEs of a deadlock, a shutdown and an I/O error begin.
const TRANSIENT_ERRORS: [&str; 3] = ["40P01", "57P", "58030"];

const PREPARED: &str = "\
SELECT database, format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts";
/// Statistics have samples of the old values, and `ANALYZE` keeps those of an empty table.
const FORGET_STATISTICS: &str =
    "DELETE FROM pg_statistic WHERE starelid >= 16384; DELETE FROM pg_statistic_ext_data";
/// `ANALYZE`, without the tables for which it fails: it cannot reach foreign partitions. A
/// partitioned table takes its partitions along, so they get a turn only if it has failed.
pub const ANALYZE_ALL: &str = "\
DO $$ DECLARE one oid; root oid; done oid; BEGIN
    FOR one, root IN SELECT oid, pg_catalog.pg_partition_root(oid)::oid FROM pg_catalog.pg_class
        WHERE relkind IN ('r', 'm', 'p') AND oid >= 16384 ORDER BY 2, relispartition
    LOOP
        CONTINUE WHEN root = done;
        BEGIN
            EXECUTE 'ANALYZE ' || one::regclass::text;
            done := one;
        EXCEPTION WHEN OTHERS THEN END;
        COMMIT;
    END LOOP;
END $$";

/// Makes sure that the script has run and that the quorum has its WAL, and then lets clients in.
pub async fn run(compute: &Compute, leader: &Leader, started: &Started) -> anyhow::Result<()> {
    let Some(script) = &compute.config.script else { return Ok(()) };
    let mut own = access::connect_for_sql(&started.socket, &started.role, "").await?;

    let mark = format!(
        "Varve has run the script for branch {} of {}.",
        script.mark, compute.config.tenant_id
    );
    let look = format!("SELECT FROM pg_shdescription WHERE description = '{mark}'");
    if own.query(&look).await?.is_empty() {
        compute.board.update(|status| status.runs_script = true);
        change_data(script, started, &mut own).await.map_err(name_failure)?;
        // The script may have ended the other sessions.
        own = access::connect_for_sql(&started.socket, &started.role, "").await?;
        // A comment on nothing, so that no statement replaces it. Data that another cluster has
        // exported may have one of this number.
        let number = script.mark;
        own.query(&format!(
            "DELETE FROM pg_shdescription WHERE objoid = {number} AND classoid = 1;
             INSERT INTO pg_shdescription VALUES ({number}, 1, '{mark}')"
        ))
        .await?;
        compute.board.step("script");
    }
    // A replica opens at the last checkpoint.
    own.query("CHECKPOINT").await?;
    // With `synchronous_commit = off`, nothing has waited for the quorum so far.
    let rows = own.query("SELECT checkpoint_lsn FROM pg_control_checkpoint()").await?;
    let checkpoint: Lsn =
        rows.concat().pop().flatten().context("there is no checkpoint")?.parse()?;
    if leader.commit_lsn().wait_for(|lsn| *lsn > checkpoint).await.is_err() {
        // The proposer has ended, and that ends the compute.
        return std::future::pending().await;
    }

    let files = access::configuration(&compute.config.superuser, access::own_login().as_deref());
    let owner = started.local.owner();
    let data = started.local.data();
    let write = move || {
        files.iter().try_for_each(|(name, text)| replace_file(&data, name, text.as_bytes()))
    };
    spawn_blocking(move || owner.impersonate(write)).await??;
    own.query("SELECT pg_reload_conf()").await?;
    Ok(())
}

async fn change_data(script: &Script, started: &Started, own: &mut Client) -> anyhow::Result<()> {
    let Started { socket, role, .. } = started;
    // If one were committed later, its rows would not have been masked.
    for row in own.query(PREPARED).await? {
        let [Some(database), Some(statement)] = &row[..] else { continue };
        access::connect_to_database(socket, role, database, "").await?.query(statement).await?;
    }

    let superusers = own.query("SELECT rolname FROM pg_roles WHERE rolsuper").await?;
    let is_superuser = superusers.contains(&vec![Some(script.role.clone())]);
    // A policy that hides rows from the script then makes it fail.
    let options = parameters::session_options(socket.major, is_superuser) + " -c row_security=off";
    let parameters = [
        ("user", script.role.as_str()),
        ("database", &script.database),
        ("application_name", "branch script"),
        ("client_encoding", "UTF8"),
        ("options", &options),
    ];
    run_as_owner(Client::connect(&socket.address, &parameters, "").await?, &script.sql).await?;

    let mut own = access::connect_to_database(socket, role, &script.database, "").await?;
    own.query(FORGET_STATISTICS).await?;
    own.query(ANALYZE_ALL).await?;
    Ok(())
}

/// Runs `script` and commits. An error says where it has come from.
async fn run_as_owner(mut client: Client, script: &str) -> anyhow::Result<()> {
    let statements = pgformat::sql::statements(script);
    // The script may leave its transaction open. A single statement is sent as it is, since only
    // then can a procedure commit in between.
    let commit = if statements.len() > 1 { "\n;COMMIT" } else { "" };
    let mut completed = 0;
    let Err(error) = client.run_script(&format!("{script}{commit}"), &mut completed).await else {
        // The count of statements is not certain.
        return Ok(client.query("COMMIT").await.map(drop)?);
    };

    // Postgres gives a position only for the errors that it finds before it runs a statement.
    let line = match error {
        WireError::Server { position: Some(position), .. } => {
            let before = script.trim_end().chars().take(position.saturating_sub(1));
            Some(1 + before.filter(|letter| *letter == '\n').count())
        }
        _ => statements.get(completed).map(|statement| statement.line),
    };
    let place = line.map_or_else(|| "at its commit".into(), |line| format!("line {line}"));
    Err(error).context(place)
}

/// Tells an error that the next attempt would have too from one that may pass.
fn name_failure(error: anyhow::Error) -> anyhow::Error {
    let text = format!("{error:#}").replace(['\n', '\r'], " ");
    let text = format!("{text:.ERROR_CHARS_MAX$}");
    let is_transient = |code: &str| TRANSIENT_ERRORS.iter().any(|start| code.starts_with(start));
    match error.downcast_ref() {
        Some(WireError::Server { code, .. }) if !is_transient(code) => ScriptFailed(text).into(),
        _ => anyhow::anyhow!("its branch script was interrupted: {text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_that_would_come_again_counts_as_the_scripts() {
        let counts = |error: WireError| {
            name_failure(anyhow::Error::from(error).context("line 1")).is::<ScriptFailed>()
        };
        let of_server = |code: &str| {
            counts(WireError::Server {
                code: code.into(),
                message: "no".into(),
                detail: None,
                position: None,
            })
        };
        assert_eq!(["22012", "3D000", "57014", "58P01"].map(of_server), [true; 4]);
        assert_eq!(["40P01", "57P01", "58030"].map(of_server), [false; 3]);
        assert!(!counts(std::io::Error::other("closed").into()));
    }
}
