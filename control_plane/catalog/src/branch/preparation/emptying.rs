//! The step that empties the tables of a branch which is to have only its parent's schema.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::Lsn;

use super::{Descent, Point, Purpose, Step};
use crate::branch::{Branch, BranchId};
use crate::project::DatabaseSystem;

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
}
