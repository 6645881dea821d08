//! The step that empties the tables of a branch which is to have only its parent's schema.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::Lsn;
use values::SqlStep;

use super::{Descent, Point, Purpose, Step};
use crate::branch::{Branch, BranchId};
use crate::project::DatabaseSystem;

/// The tables that `{names}` means, each with its name there. That is a list of names in
/// hexadecimal digits, with or without their schemas. A table's partitions and children come with
/// it.
const KEPT: &str = "\
    WITH RECURSIVE t (id, named, given) AS (SELECT c.oid, c.oid, given \
        FROM unnest('{names}'::text[]) given, pg_class c, pg_namespace n \
        WHERE n.oid = relnamespace AND relkind IN ('r', 'p') AND c.oid >= 16384 \
            AND decode(given, 'hex') IN \
                (convert_to(relname, 'UTF8'), convert_to(nspname || '.' || relname, 'UTF8')) \
        UNION SELECT inhrelid, named, given FROM pg_inherits, t WHERE inhparent = id) TABLE t";

/// Fails if a name means several tables, or if a kept table has a foreign key to one that is
/// emptied.
const CHECK_KEYS: &str = "\
    DO $$DECLARE kept oid[] := ARRAY(SELECT id FROM ({kept}) k); one record; BEGIN \
        FOR one IN SELECT conrelid::regclass AS own, confrelid::regclass AS other \
            FROM pg_constraint WHERE contype = 'f' AND conrelid = ANY (kept) \
            AND confrelid <> ALL (kept) AND NOT EXISTS (SELECT FROM pg_depend \
                WHERE classid = 'pg_class'::regclass AND objid = confrelid AND deptype = 'e') \
        LOOP RAISE 'the table % refers to %: keep the rows of both', one.own, one.other; \
        END LOOP; \
        FOR one IN SELECT string_agg(DISTINCT named::regclass::text, ', ') AS tables \
            FROM ({kept}) k GROUP BY given HAVING count(DISTINCT named) > 1 \
        LOOP RAISE 'one name fits several tables, so give its schema too: %', one.tables; \
        END LOOP; END$$;";

/// One statement a line, for each database.
///
/// Each table has a transaction of its own, since one could not hold all locks. In it the table
/// counts as having no triggers. So no owner's code runs as a superuser (hazard H-V12), and no
/// foreign key draws other tables in. Earlier versions moved the bit for `TRUNCATE` in each trigger
/// instead, and may have been interrupted.
///
/// SQL functions in indexes get a setting meanwhile. That keeps Postgres from inlining them, for
/// which it would need the owner's `search_path`.
///
/// Tables of extensions keep their rows. Statistics have samples of the rows.
const EMPTY: &str = "\
SET allow_system_table_mods = on; SET client_min_messages = error;
UPDATE pg_trigger SET tgtype = tgtype - 1024 + 32 WHERE tgtype & 1024 <> 0;
UPDATE pg_proc SET proconfig = '{varve.emptying=on}' \
    WHERE oid >= 16384 AND prolang = 14 AND provolatile = 'i' AND proconfig IS NULL;
DO $$DECLARE kept oid[] := ARRAY(SELECT id FROM ({kept}) k); one record; BEGIN \
    kept := kept || ARRAY(SELECT objid FROM pg_depend \
            WHERE classid = 'pg_class'::regclass AND refclassid = classid \
            AND refobjid = ANY (kept) AND refobjsubid > 0 AND deptype IN ('a', 'i') \
        UNION SELECT seqrelid FROM pg_depend, pg_attrdef a, pg_sequence \
            WHERE classid = 'pg_attrdef'::regclass AND objid = a.oid AND refobjid = seqrelid \
            AND adrelid = ANY (kept)); \
    FOR one IN SELECT oid, relkind, relhastriggers FROM pg_class c \
        WHERE oid >= 16384 AND relkind IN ('r', 'm', 'S') AND relpersistence <> 't' \
        AND oid <> ALL (kept) AND NOT EXISTS (SELECT FROM pg_depend \
            WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') \
    LOOP \
        CONTINUE WHEN one.relkind = 'r' AND pg_relation_size(one.oid) = 0; \
        UPDATE pg_class SET relhastriggers = false WHERE oid = one.oid AND one.relhastriggers; \
        EXECUTE format(CASE one.relkind WHEN 'r' THEN 'TRUNCATE ONLY %s' \
            WHEN 'm' THEN 'REFRESH MATERIALIZED VIEW %s WITH NO DATA' \
            ELSE 'ALTER SEQUENCE %s RESTART' END, one.oid::regclass); \
        UPDATE pg_class SET relhastriggers = true WHERE oid = one.oid AND one.relhastriggers; \
        COMMIT; \
    END LOOP; END$$;
UPDATE pg_proc SET proconfig = NULL WHERE proconfig = '{varve.emptying=on}';
TRUNCATE pg_largeobject, pg_largeobject_metadata; \
    DELETE FROM pg_description WHERE classoid = 'pg_largeobject'::regclass; \
    DELETE FROM pg_shdepend WHERE classid = 'pg_largeobject'::regclass \
        AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database());
DELETE FROM pg_statistic WHERE starelid >= 16384; DELETE FROM pg_statistic_ext_data;
";

fn with_kept(sql: &str, tables: &[String]) -> String {
    let names = Vec::from_iter(tables.iter().map(hex::encode)).join(",");
    sql.replace("{kept}", &KEPT.replace("{names}", &format!("{{{names}}}")))
}

/// Statements that fail if a database cannot keep the rows of these `tables`. The last one lists
/// those that the database has, in hexadecimal digits.
pub fn check_kept(tables: &[String]) -> Vec<String> {
    [CHECK_KEYS, "SELECT DISTINCT given FROM ({kept}) k"].map(|sql| with_kept(sql, tables)).into()
}

/// Where and when a branch was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Beginning {
    /// Its branch point.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// The time of its creation.
    #[schema(value_type = String)]
    pub time: Timestamp,
}

/// Whether a branch is to be without the rows of an ancestor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Emptying {
    /// The number of the branch, this one or one that its data comes from, that was made without
    /// the rows of its parent. The first start of each timeline makes sure that they are gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub schema_only: Option<BranchId>,
    /// Where and when that branch began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema_only_since: Option<Beginning>,
    /// The tables whose rows that branch has kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keep_rows: Vec<String>,
}

impl Step for Emptying {
    fn derive(_: &DatabaseSystem, own: &Branch, descent: Descent<'_>) -> Emptying {
        let inherited = descent.source.preparation.emptying.clone();
        let is_before = |since: Beginning| match descent.point {
            Point::Present => false,
            Point::PastTime(time) => time < since.time,
            // This position is both the parent's end and that branch's beginning.
            Point::PastLsn if own.start_lsn == since.lsn => !descent.source.is_schema_only(),
            Point::PastLsn => own.start_lsn < since.lsn,
        };

        match descent.purpose {
            Purpose::Create { schema_only: true, .. } => Emptying {
                schema_only: Some(own.branch_id),
                schema_only_since: Some(Beginning { lsn: own.start_lsn, time: own.created_at }),
                keep_rows: own.preparation.emptying.keep_rows.clone(),
            },
            // Nobody has asked for the earlier branch point that a recovery takes.
            Purpose::Recover => inherited,
            _ if inherited.schema_only_since.is_some_and(is_before) => Emptying::default(),
            _ => inherited,
        }
    }

    fn is_needed(&self) -> bool {
        self.schema_only.is_some()
    }

    fn sql(&self) -> Option<SqlStep> {
        Some(SqlStep {
            sql: with_kept(&format!("{CHECK_KEYS}\n{EMPTY}"), &self.keep_rows),
            mark: format!("Varve has emptied all tables for branch {}.", self.schema_only?.0),
            failure: "its tables cannot be emptied".into(),
        })
    }
}
