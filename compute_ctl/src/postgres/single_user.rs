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

use anyhow::{Context as _, bail};
use pgformat::{Page, relmap};
use types::Oid;

use crate::postgres::pg_catalog::{self, PG_DATABASE};

/// What Postgres says of a statement that `lock_timeout` ended.
const LOCKED: &str = "due to lock timeout";

/// A prepared transaction is in the way. Either it holds a lock (nothing else can in single-user
/// mode), or it has written what is to be changed.
#[derive(Debug, thiserror::Error)]
#[error("a prepared transaction has locked or written what is to be changed")]
pub struct Locked;

/// Runs `sql`, one statement per line, in the first of `databases` that exists, or in any if none
/// is given, and returns what Postgres printed.
///
/// `command` makes a `postgres --single` to which only the name of a database is to be added.
pub fn run(
    command: impl Fn() -> std::io::Result<Command>,
    data_dir: &Path,
    databases: &[OsString],
    sql: &str,
) -> anyhow::Result<String> {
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
            bail!("postgres does not run in single-user mode: {errors}")
        };

        let output = run_in(command()?, &name, sql)?;
        errors = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if output.status.success() {
            if errors.contains(LOCKED) {
                tracing::warn!("single-user mode met a lock: {errors}");
                return Err(Locked.into());
            }
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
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

/// The bytes that Postgres printed for the column `name`. The query must give them in hexadecimal
/// digits, since they may contain anything.
pub fn hex_values(output: &str, name: &str) -> Vec<Vec<u8>> {
    let label = format!("{name} = \"");
    output.split(&label).skip(1).filter_map(|rest| parse_hex(rest.split('"').next()?)).collect()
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
        let sql = "SELECT 1;\n".repeat(100_000);
        assert!(
            run(|| Ok(shell("exec cat")), Path::new("/"), &["any".into()], &sql).unwrap() == sql
        );
    }

    #[test]
    fn a_statement_that_met_a_lock_has_failed() {
        let script = "echo 'ERROR:  canceling statement due to lock timeout' >&2";
        let error =
            run(|| Ok(shell(script)), Path::new("/"), &["any".into()], "SELECT 1;\n").unwrap_err();
        assert!(error.is::<Locked>(), "{error}");
    }
}
