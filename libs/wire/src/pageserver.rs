//! What a pageserver's management API takes and answers. The control plane reads it.

use std::fmt;
use std::time::Duration;

use consensus::Committed;
use serde::{Deserialize, Serialize};
use types::{Lsn, Major, NodeId, PgTimelineId, Term, TimelineId};
use utoipa::ToSchema;

use crate::problems::Problem;

/// The default retention period: seven days.
pub const HISTORY_SECONDS_DEFAULT: u64 = 7 * 24 * 3600;
/// A pageserver that is faster than the object store applies no WAL during the upload of each
/// layer. A longer pause than this counts as a standstill, although a very slow link can cause it.
pub const INGEST_PAUSE_MAX: Duration = Duration::from_secs(30);

/// `GET /v1/status`: everything that one pageserver holds.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The pageserver's configured number.
    #[schema(value_type = u32)]
    pub node_id: NodeId,
    /// For how long it has run in all. Its timelines' history grows old by that. Absent while it
    /// runs without the object store.
    #[serde(default)]
    pub age_seconds: Option<u64>,
    /// The timelines that are awake or being woken. One that sleeps has all its WAL in the object
    /// store, as pages.
    pub timelines: Vec<TimelineStatus>,
    /// What needs an operator's attention, with the next step.
    #[serde(default)]
    pub problems: Vec<Problem>,
}

/// Whether a timeline works.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It is being opened, or cannot be: `trouble` says why.
    Attaching,
    /// It is read and ingests WAL.
    Active,
    /// A WAL record cannot be applied; everything before it can be read.
    Stuck,
    /// Its WAL contradicts what was ingested before; nothing is read until an operator has decided.
    Quarantined,
    /// Another pageserver has taken it over.
    Moved,
}

impl State {
    /// Whether the timeline works and needs no attention.
    pub fn is_healthy(self) -> bool {
        self == State::Active
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Attaching => "attaching",
            State::Active => "active",
            State::Stuck => "stuck",
            State::Quarantined => "quarantined",
            State::Moved => "moved",
        })
    }
}

/// How far a timeline has come.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct Positions {
    /// End of the WAL that is applied in memory; everything up to here can be read.
    #[schema(value_type = String)]
    pub ingest_lsn: Lsn,
    /// End of the WAL that is in local layers.
    #[schema(value_type = String)]
    pub disk_consistent_lsn: Lsn,
    /// End of the WAL that is in the object store.
    #[schema(value_type = String)]
    pub remote_consistent_lsn: Lsn,
}

/// `GET /v1/timelines/{id}`: one timeline on one pageserver.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TimelineStatus {
    /// The timeline.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
    /// Whether it works.
    pub state: State,
    /// Postgres's own number for this history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub pg_timeline_id: Option<PgTimelineId>,
    /// How far it has come; absent while it is being attached.
    #[serde(flatten)]
    pub positions: Option<Positions>,
    /// The safekeeper that its WAL comes from now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub safekeeper: Option<NodeId>,
    /// What is wrong, if something is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// Why the last upload of a layer has failed, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_trouble: Option<String>,
    /// Which pages cannot be read because an extension writes its own kind of WAL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<String>,
}

/// Body of `PUT /v1/timelines/{id}`: a timeline that is to exist.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NewTimeline {
    /// Postgres's own number for this history: no other branch of the same cluster has it (hazard
    /// H-P8).
    #[schema(value_type = u32)]
    pub pg_timeline_id: PgTimelineId,
    /// Where it leaves another one. A timeline without ancestor comes from an import.
    pub ancestor: Option<Ancestor>,
    /// Its retention period, in seconds; the cluster's if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_seconds: Option<u64>,
}

/// Where a timeline leaves another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ancestor {
    /// The older timeline.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
    /// The last position that both have: a record boundary.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// Start of the record that ends there.
    #[schema(value_type = String)]
    pub prev_record_lsn: Lsn,
}

/// Answer to `PUT /v1/timelines/{id}/import`: what the pageserver learned from a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Imported {
    /// End of the last record: the timeline begins here.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// Start of that record.
    #[schema(value_type = String)]
    pub prev_record_lsn: Lsn,
    /// Postgres's identifier of the database cluster.
    pub system_id: u64,
    /// Bytes in a WAL segment.
    pub wal_segment_size: u32,
    /// The major of Postgres; 17 if absent.
    #[serde(default, skip_serializing_if = "Major::is_implied")]
    #[schema(value_type = u32)]
    pub postgres_version: Major,
}

/// `GET /v1/timelines/{id}/position`: the end of the WAL that the pageserver has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Applied {
    /// A record boundary.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// Start of the record that ends there.
    #[schema(value_type = String)]
    pub prev_record_lsn: Lsn,
    /// The term in which that record was written; zero where the timeline begins.
    #[schema(value_type = u64)]
    pub term: Term,
}

impl From<Applied> for Committed {
    fn from(applied: Applied) -> Committed {
        Committed { lsn: applied.lsn, term: applied.term }
    }
}

/// `GET /v1/timelines/{id}/lsn`: the position that a moment means.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct AtLsn {
    /// The position.
    #[schema(value_type = String)]
    pub lsn: Lsn,
}

/// Body of `POST /v1/hand_over`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HandOver {
    /// The timelines of one project.
    #[schema(value_type = Vec<String>)]
    pub timeline_ids: Vec<TimelineId>,
    /// The number of the pageserver that gets them.
    #[schema(value_type = u32)]
    pub to: types::PageserverId,
    /// The age in that one's status.
    pub its_age_seconds: u64,
    /// Each move of a project has a higher number, so that a request which comes late is refused.
    pub number: u64,
}

/// Some timelines, as a body or an answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimelineIds {
    /// The timelines.
    #[schema(value_type = Vec<String>)]
    pub timeline_ids: Vec<TimelineId>,
}

/// Body of `PUT /v1/timelines/{id}/history`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetHistory {
    /// The timeline's retention period, in seconds; the cluster's if absent.
    #[serde(default)]
    pub seconds: Option<u64>,
}

/// `GET /v1/timelines/{id}/history`: how far back a timeline can be read, through its ancestors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// The retention period that applies, in seconds for which the cluster has run.
    pub seconds: u64,
    /// The oldest position that can be read.
    #[schema(value_type = String)]
    pub oldest_lsn: Lsn,
    /// The oldest moment that can be read, in RFC 3339; absent if it is not known.
    pub oldest_time: Option<String>,
    /// The time of the last commit that the pageserver has applied, in RFC 3339 and to the second;
    /// absent if there was none.
    #[serde(default)]
    pub last_commit_time: Option<String>,
}

/// `GET /v1/timelines/{id}/space`: what a timeline holds in the object store, without its
/// ancestors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Space {
    /// Bytes of its layers. The next four are estimates that add up to this.
    pub layer_bytes: u64,
    /// Bytes of layers for the data as it is now.
    pub present_bytes: u64,
    /// Bytes of layers for earlier moments inside the retention period.
    pub history_bytes: u64,
    /// Bytes of layers that only its branches need.
    pub branch_bytes: u64,
    /// Bytes of layers that are no longer needed: merges reclaim them.
    pub reclaimable_bytes: u64,
    /// Bytes of its archived WAL.
    pub wal_bytes: u64,
    /// Bytes of all files of pages as Postgres sees them now, inherited ones included.
    pub logical_bytes: u64,
    /// Why history beyond the retention period is kept, for people: a replica, a replication slot,
    /// an upload.
    pub held_by: Vec<String>,
}

/// `GET /v1/timelines/{id}/layers`: where a timeline's own layers lie, by key and LSN.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LayerMap {
    /// The layers, or the largest 10,000.
    pub layers: Vec<LayerExtent>,
    /// How many there are.
    pub count: u64,
    /// End of the WAL that is applied. What follows the newest layer is still in memory.
    #[schema(value_type = String)]
    pub ingest_lsn: Lsn,
}

/// The keys and LSNs between which all entries of one layer lie.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LayerExtent {
    /// Its name in the object store.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// Its first key, in hexadecimal digits that sort as keys do.
    pub first_key: String,
    /// Its last key.
    pub last_key: String,
    /// Its lowest LSN.
    #[schema(value_type = String)]
    pub min_lsn: Lsn,
    /// Its highest LSN.
    #[schema(value_type = String)]
    pub max_lsn: Lsn,
    /// Whether it is the result of a merge within a range of keys.
    pub is_merged: bool,
}
