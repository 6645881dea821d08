//! The step that empties the tables of a branch which is to have only its parent's schema.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::Lsn;
use wire::compute::SqlStep;

use super::{Descent, Point, Purpose, Step};
use crate::branch::{Branch, BranchId};
use crate::project::DatabaseSystem;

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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Emptying {
    /// The number of the branch, this one or one that its data comes from, that was made without
    /// the rows of its parent. The first start of each timeline makes sure that they are gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub schema_only: Option<BranchId>,
    /// Where and when that branch began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema_only_since: Option<Beginning>,
}

impl Step for Emptying {
    fn derive(_: &DatabaseSystem, own: &Branch, descent: Descent<'_>) -> Emptying {
        let inherited = descent.source.preparation.emptying;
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
            sql: EMPTY.into(),
            mark: format!("Varve has emptied all tables for branch {}.", self.schema_only?.0),
            failure: "its tables cannot be emptied".into(),
        })
    }
}
