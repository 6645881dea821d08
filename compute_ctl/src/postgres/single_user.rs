//! Runs SQL that must succeed before any client can connect, in Postgres's single-user mode.
//!
//! In that mode the session belongs to the cluster's first superuser, whatever that role's name and
//! rights. No worker runs, and settings of roles and databases do not apply. Those of
//! `postgresql.conf` and `ALTER SYSTEM` do, so `launch` leaves only the ones on which stored state
//! depends. The remaining requirement is that the database must exist. A user may have dropped or
//! renamed the usual ones, so the names are looked up in the files of `pg_database`.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, bail, ensure};
use pgformat::{Page, relmap};
use types::Oid;

use crate::postgres::pg_catalog::{self, PG_DATABASE};

/// Settings that each run needs: Postgres stops at the first error, and names its SQLSTATE.
pub const SETTINGS: [&str; 2] = ["exit_on_error=on", "log_line_prefix=%e "];
/// After this line, a statement that fails does not end the run.
pub const TOLERATE_ERRORS: &str = "SET exit_on_error = off;\n";
/// Postgres prints this before it reads a statement.
const PROMPT: &str = "backend> ";
const LOCK_NOT_AVAILABLE: &str = "55P03";
const INVALID_CATALOG_NAME: &str = "3D000";

/// The rows of all statements that [`select`] has made, each with one value.
pub type Rows = Vec<Vec<u8>>;

/// None of the named databases exists.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoDatabase(String);

/// A statement has failed. This is what Postgres has logged, with the SQLSTATE.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StatementFailed(String);

/// A prepared transaction is in the way. Either it holds a lock (nothing else can in single-user
/// mode), or it has written what is to be changed.
#[derive(Debug, thiserror::Error)]
#[error("a prepared transaction has locked or written what is to be changed")]
pub struct Locked;

/// Runs `sql`, one statement per line, in the first of `databases` that exists, or in any if none
/// is given, and returns its rows.
///
/// `command` makes a `postgres --single` with [`SETTINGS`], to which only the name of a database is
/// to be added.
pub fn run(
    command: impl Fn() -> std::io::Result<Command>,
    data_dir: &Path,
    databases: &[OsString],
    sql: &str,
) -> anyhow::Result<Rows> {
    let is_any = databases.is_empty();
    let mut names = if is_any {
        vec![OsString::from("template1")]
    } else {
        databases.iter().rev().cloned().collect()
    };

    let mut tried: Vec<OsString> = Vec::new();
    let mut errors = String::new();
    loop {
        let Some(name) = names.pop() else {
            ensure!(!has_error(&errors, INVALID_CATALOG_NAME), NoDatabase(errors));
            bail!("postgres does not run in single-user mode: {errors}")
        };

        let output = run_in(command()?, &name, sql)?;
        errors = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        let printed = String::from_utf8_lossy(&output.stdout);
        if has_error(&errors, LOCK_NOT_AVAILABLE) {
            tracing::warn!("single-user mode met a lock: {errors}");
            bail!(Locked);
        }
        if printed.contains(PROMPT) {
            ensure!(output.status.success(), StatementFailed(errors));
            return rows_in(&printed).context("postgres has printed a malformed row");
        }

        // `template1` may have been dropped. There is always some database: dropping one requires a
        // connection to another.
        if is_any && tried.is_empty() {
            names = find_databases(data_dir)?.into_iter().map(OsString::from).collect();
        }
        tried.push(name);
        names.retain(|name| !tried.contains(name));
    }
}

fn run_in(mut command: Command, database: &OsStr, sql: &str) -> anyhow::Result<Output> {
    // A database's name may begin with a dash.
    command
        .arg("--")
        .arg(database)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot run postgres --single")?;
    let stdin = child.stdin.take();

    // Postgres stops reading statements while its output is not read, so writing and reading must
    // be concurrent.
    let output = std::thread::scope(|scope| {
        // Writing fails if Postgres cannot start. Then its output says why.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(sql.as_bytes())));
        child.wait_with_output()
    });
    Ok(output?)
}

fn has_error(log: &str, sqlstate: &str) -> bool {
    log.lines().any(|line| line.starts_with(sqlstate))
}

/// A line that adds the values in the first column of `query` to the [`Rows`] of a run, except for
/// nulls. They are printed in hexadecimal digits, since they may contain anything.
pub fn select(query: &str) -> String {
    format!("SELECT encode(textsend(value::text), 'hex') AS varve_row FROM ({query}) q (value);\n")
}

fn rows_in(output: &str) -> Option<Rows> {
    output.split("varve_row = \"").skip(1).map(|rest| parse_hex(rest.split_once('"')?.0)).collect()
}

/// Rows as text.
pub fn texts(rows: &Rows) -> Vec<String> {
    rows.iter().map(|row| String::from_utf8_lossy(row).into_owned()).collect()
}

fn parse_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |digit: u8| char::from(digit).to_digit(16).map(|value| value as u8);
    text.as_bytes()
        .chunks(2)
        .map(|pair| Some(digit(pair[0])? << 4 | digit(*pair.get(1)?)?))
        .collect()
}

/// The pages of a small catalog that all databases share, from the files of a Postgres that is not
/// running.
pub fn read_shared_catalog(data_dir: &Path, catalog: Oid) -> anyhow::Result<Vec<Page>> {
    let global = data_dir.join("global");
    let map = relmap::decode(&fs::read(global.join("pg_filenode.map"))?)?;
    let (_, file) = map
        .into_iter()
        .find(|(oid, _)| *oid == catalog)
        .with_context(|| format!("the cluster has no catalog {catalog}"))?;

    let content = fs::read(global.join(file.to_string()))
        .with_context(|| format!("cannot read catalog {catalog}"))?;
    Ok(content.as_chunks().0.to_vec())
}

/// Names of databases, among them perhaps some that are gone: only Postgres itself can tell.
fn find_databases(data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let pages = read_shared_catalog(data_dir, PG_DATABASE)?;
    let databases = (0..).zip(&pages).flat_map(|(block, page)| pg_catalog::databases(page, block));

    let mut names: Vec<String> =
        databases.map(|database| database.name).filter(|name| !name.is_empty()).collect();
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_are_found_without_asking_postgres() {
        let files = crate::testing::stock_initdb();
        assert_eq!(find_databases(&files.0).unwrap(), ["postgres", "template0", "template1"]);
    }

    fn shell(script: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn many_statements_may_have_many_answers() {
        let rows = "backend> varve_row = \"0a22\"\n".repeat(100_000);
        let echoed = run(|| Ok(shell("exec cat")), Path::new("/"), &["any".into()], &rows);
        assert!(echoed.unwrap() == vec![b"\n\""; 100_000]);
    }
}
