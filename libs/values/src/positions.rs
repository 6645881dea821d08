//! Positions in a branch's WAL.

use serde::{Deserialize, Serialize};
use types::{Lsn, PgTimelineId};
use utoipa::ToSchema;

/// A part of a branch's past that another Postgres timeline holds: a line of Postgres's timeline
/// history file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Ancestor {
    /// Postgres's number of the older timeline.
    #[schema(value_type = u32)]
    pub pg_timeline_id: PgTimelineId,
    /// Where the next timeline left it.
    #[schema(value_type = String)]
    pub lsn: Lsn,
}

/// `GET /v1/timelines/{id}/boundary`: a position between two WAL records, where a branch can begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Boundary {
    /// The position.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// Start of the record that ends there.
    #[schema(value_type = String)]
    pub prev_record_lsn: Lsn,
}
