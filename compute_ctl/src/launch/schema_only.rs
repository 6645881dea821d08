//! Empties the tables of a branch that is to have only the schema of its parent.
//!
//! # After a crash
//! Each step can be repeated, and the last one leaves a mark in the data. The first start of every
//! timeline that comes from such a branch looks for that mark. So a restore to the middle of this
//! work completes it, and nothing empties what was written after it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use anyhow::Context as _;

use super::Launch;
use crate::postgres::single_user::select;

const MARKS: &str = "SELECT description FROM pg_shdescription WHERE classoid = 0";
/// All but `template0` and those whose drop was interrupted.
const DATABASES: &str = "SELECT datname FROM pg_database WHERE oid <> 4 AND datconnlimit <> -2";

/// One statement a line, for each database.
///
/// A trigger on `TRUNCATE` would run its owner's code as a superuser (hazard H-V12). So the bit for
/// that event moves to an unused place meanwhile, from where a later attempt brings it back too.
/// Each table has a transaction of its own, since one could not hold all locks. Tables of
/// extensions keep their rows. Statistics have samples of the rows.
const EMPTY: &str = "\
SET allow_system_table_mods = on; SET client_min_messages = error;
UPDATE pg_trigger SET tgtype = tgtype - 32 + 1024 WHERE tgtype & 32 <> 0;
DO $$DECLARE one record; BEGIN \
    FOR one IN SELECT oid, relkind FROM pg_class c \
        WHERE oid >= 16384 AND relkind IN ('r', 'm', 'S') AND relpersistence <> 't' \
        AND NOT EXISTS (SELECT FROM pg_depend \
            WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') \
    LOOP \
        CONTINUE WHEN one.relkind = 'r' AND pg_relation_size(one.oid) = 0; \
        EXECUTE format(CASE one.relkind WHEN 'r' THEN 'TRUNCATE ONLY %s CASCADE' \
            WHEN 'm' THEN 'REFRESH MATERIALIZED VIEW %s WITH NO DATA' \
            ELSE 'ALTER SEQUENCE %s RESTART' END, one.oid::regclass); \
        COMMIT; \
    END LOOP; END$$;
UPDATE pg_trigger SET tgtype = tgtype - 1024 + 32 WHERE tgtype & 1024 <> 0;
TRUNCATE pg_largeobject, pg_largeobject_metadata; \
    DELETE FROM pg_description WHERE classoid = 'pg_largeobject'::regclass; \
    DELETE FROM pg_shdepend WHERE classid = 'pg_largeobject'::regclass \
        AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database());
DELETE FROM pg_statistic WHERE starelid >= 16384; DELETE FROM pg_statistic_ext_data;
";

impl Launch<'_> {
    /// Empties all tables, unless that was done for the branch with this `number`.
    pub async fn empty_tables(&mut self, number: u32) -> anyhow::Result<()> {
        let mark = format!("Varve has emptied all tables for branch {number}.");
        let look = select(&format!("SELECT '{mark}' IN ({MARKS})")) + &select(DATABASES);
        let databases = match self.single_user(&[], &look).await?.split_first() {
            Some((is_done, _)) if is_done == b"true" => return Ok(()),
            Some((_, databases @ [_, ..])) => databases.to_vec(),
            _ => anyhow::bail!("Postgres has not listed its databases"),
        };
        for database in databases.into_iter().map(OsString::from_vec) {
            let emptying = self.single_user_in(std::slice::from_ref(&database), EMPTY).await;
            emptying.with_context(|| format!("in database '{}'", database.display()))?;
        }
        // A comment on nothing, so that no statement replaces it.
        let sql = format!("INSERT INTO pg_shdescription VALUES ({number}, 0, '{mark}');\n");
        self.single_user(&[], &sql).await.map(drop)
    }
}
