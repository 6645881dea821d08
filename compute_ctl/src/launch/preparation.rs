//! Runs the steps of a branch's preparation that consist of SQL.
//!
//! # After a crash
//! A step's statements can be repeated, and after them it leaves a mark in the data. The first
//! start of every timeline that comes from such a branch looks for that mark. So a restore to the
//! middle of a step completes it, and no step runs on what was written after it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use anyhow::Context as _;
use wire::compute::SqlStep;

use super::Launch;
use crate::postgres::single_user::select;

const MARKS: &str = "SELECT description FROM pg_shdescription WHERE classoid = 0";
/// All but `template0` and those whose drop was interrupted.
const DATABASES: &str = "SELECT datname FROM pg_database WHERE oid <> 4 AND datconnlimit <> -2";

impl Launch<'_> {
    /// Runs `step` in each database, unless the data has its mark.
    pub async fn run_step(&mut self, step: &SqlStep) -> anyhow::Result<()> {
        let SqlStep { sql, mark, .. } = step;
        let mark = mark.replace('\'', "''");
        let look = select(&format!("SELECT '{mark}' IN ({MARKS})")) + &select(DATABASES);
        let databases = match self.single_user(&[], &look).await?.split_first() {
            Some((is_done, _)) if is_done == b"true" => return Ok(()),
            Some((_, databases @ [_, ..])) => databases.to_vec(),
            _ => anyhow::bail!("Postgres has not listed its databases"),
        };
        for database in databases.into_iter().map(OsString::from_vec) {
            let outcome = self.single_user_in(std::slice::from_ref(&database), sql).await;
            outcome.with_context(|| format!("in database '{}'", database.display()))?;
        }
        // A comment on nothing, so that no statement replaces it. Its key lies above the numbers of
        // branches, which earlier versions use as keys.
        let sql = format!(
            "INSERT INTO pg_shdescription SELECT greatest(max(objoid::int8) + 1, 1 << 30), 0, \
             '{mark}' FROM pg_shdescription WHERE classoid = 0;\n"
        );
        self.single_user(&[], &sql).await.map(drop)
    }
}
