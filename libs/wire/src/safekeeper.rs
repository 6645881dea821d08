//! What a safekeeper's management API takes and answers. Computes, the pageserver, the control
//! plane and other safekeepers read it.

use std::collections::BTreeMap;

use consensus::{Configuration, Member, PeerState, Report, Standing};
use serde::{Deserialize, Serialize};
use types::{Generation, Incarnation, Lsn, Major, NodeId, PgTimelineId, Term, TimelineId};
use utoipa::ToSchema;
pub use values::{Ancestor, Boundary};

use crate::pageserver::Applied;
use crate::problems::Problem;

/// `GET /v1/status`: one safekeeper.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The safekeeper's number, unique in its cluster.
    #[schema(value_type = u32)]
    pub node_id: NodeId,
    /// Identifies one formatting of its disk. Together with `node_id` it names a member of a
    /// quorum.
    #[schema(value_type = String)]
    pub incarnation: Incarnation,
    /// How many timelines are in use.
    pub timelines: usize,
    /// Timelines that cannot be used, with the reason.
    #[serde(default)]
    pub quarantined: Vec<Quarantined>,
    /// Free space of its disk.
    pub disk_free_bytes: u64,
    /// Why new WAL is refused at the moment, if it is.
    pub refusing: Option<String>,
    /// What needs an operator's attention, with the next step.
    #[serde(default)]
    pub problems: Vec<Problem>,
}

/// A timeline that this safekeeper has and cannot use.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Quarantined {
    /// The timeline.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
    /// What is wrong with its files.
    pub reason: String,
}

/// `GET /v1/timelines/{id}`: one timeline on one safekeeper. All of it is durable.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TimelineState {
    /// The timeline.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
    /// The safekeeper that answers.
    #[schema(value_type = u32)]
    pub node_id: NodeId,
    /// The formatting of its disk.
    #[schema(value_type = String)]
    pub incarnation: Incarnation,
    /// Number of the quorum's configuration that this member knows; it grows with every change of
    /// members.
    #[schema(value_type = u32)]
    pub generation: Generation,
    /// Postgres's own number for this history.
    #[schema(value_type = u32)]
    pub pg_timeline_id: PgTimelineId,
    /// Highest term that it promised to a compute.
    #[schema(value_type = u64)]
    pub term: Term,
    /// Term in which the newest WAL on its disk was written.
    #[schema(value_type = u64)]
    pub last_log_term: Term,
    /// Term of the newest leader whose history it accepted, even if no WAL of that leader has
    /// arrived.
    #[schema(value_type = u64)]
    pub history_term: Term,
    /// Where the timeline's WAL begins.
    #[schema(value_type = String)]
    pub start_lsn: Lsn,
    /// End of the WAL that is durable here.
    #[schema(value_type = String)]
    pub flush_lsn: Lsn,
    /// End of the WAL that is known to be durable on a majority.
    #[schema(value_type = String)]
    pub commit_lsn: Lsn,
    /// Start of the oldest segment that may not be in the archive; zero if that is not known yet.
    #[serde(default)]
    #[schema(value_type = String)]
    pub archived_lsn: Lsn,
    /// Why WAL is not archived, if something is wrong.
    #[serde(default)]
    pub archive_trouble: Option<String>,
    /// Why more WAL would be refused at the moment, if it would.
    #[serde(default)]
    pub refusing: Option<String>,
    /// `InStep`, or why this member's vote counts only with help: `Listed` from a start until it
    /// has followed a leader, `Unknown` while the object store cannot tell whether its disk is the
    /// newest.
    #[serde(default)]
    #[schema(value_type = String)]
    pub standing: Standing,
    /// Start of the record that ends at `flush_lsn`, if it was asked for and was at hand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub last_record_lsn: Option<Lsn>,
}

impl TimelineState {
    /// Parses the answer to `GET /v1/timelines`. The list may be long, so it is parsed in this
    /// crate, which is optimised even in builds where its callers are not.
    pub fn read_list(json: &[u8]) -> serde_json::Result<BTreeMap<TimelineId, TimelineState>> {
        let states: Vec<TimelineState> = serde_json::from_slice(json)?;
        Ok(states.into_iter().map(|state| (state.timeline_id, state)).collect())
    }

    /// The disk that answers.
    pub const fn member(&self) -> Member {
        Member { node_id: self.node_id, incarnation: self.incarnation }
    }

    /// What other members want to know of it.
    pub const fn peer_state(&self) -> PeerState {
        PeerState {
            member: self.member(),
            generation: self.generation,
            last_log_term: self.last_log_term,
            history_term: self.history_term,
            flush_lsn: self.flush_lsn,
            commit_lsn: self.commit_lsn,
            standing: self.standing,
        }
    }

    /// What a change of the quorum's members wants to know of it.
    pub const fn report(&self) -> Report {
        Report {
            member: self.member(),
            generation: self.generation,
            term: self.term,
            log_position: (self.last_log_term, self.flush_lsn),
        }
    }
}

/// Body of `PUT /v1/timelines/{id}`: a timeline that is to exist.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NewTimeline {
    /// Where its WAL begins: a record boundary.
    #[schema(value_type = String)]
    pub start_lsn: Lsn,
    /// Start of the record that ends there.
    #[schema(value_type = String)]
    pub prev_record_lsn: Lsn,
    /// Postgres's identifier of the database cluster.
    pub system_id: u64,
    /// Postgres's own number for this history.
    #[schema(value_type = u32)]
    pub pg_timeline_id: PgTimelineId,
    /// Bytes in a WAL segment.
    pub wal_segment_size: u32,
    /// The major of Postgres; 17 if absent.
    #[serde(default, skip_serializing_if = "Major::is_implied")]
    #[schema(value_type = u32)]
    pub postgres_version: Major,
    /// The quorum, by disks: a safekeeper with another disk is no member.
    #[schema(value_type = Object)]
    pub configuration: Configuration,
    /// Every term up to this one may have had a leader before the quorum last changed (hazard
    /// H-D16).
    #[serde(default)]
    #[schema(value_type = u64)]
    pub term: Term,
    /// Postgres timelines that hold this one's past, oldest first.
    #[serde(default)]
    pub ancestors: Vec<Ancestor>,
}

/// `GET /v1/tombstones`: what a safekeeper remembers of deleted timelines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tombstones {
    /// The timelines that cannot be made again.
    #[schema(value_type = Vec<String>)]
    pub timeline_ids: Vec<TimelineId>,
    /// No timeline is made for an older version of the catalog than this.
    pub catalog_version_min: u64,
}

/// Body of `POST /v1/tombstones/forget`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ForgetTombstones {
    /// The timelines whose tombstones are to go.
    #[schema(value_type = Vec<String>)]
    pub timeline_ids: Vec<TimelineId>,
    /// A version of the catalog that was read after the tombstones, and has none of these
    /// timelines. It is the next `catalog_version_min`.
    pub catalog_version: u64,
    /// The `catalog_version_min` that came with the tombstones. The request is refused if that has
    /// changed.
    pub replaces: u64,
}

/// Body of `PUT /v1/timelines/{id}/membership`: a change of the quorum that the catalog has
/// decided.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Membership {
    /// The quorum, with its generation.
    #[schema(value_type = Object)]
    pub configuration: Configuration,
    /// Every term up to this one may have had a leader before.
    #[schema(value_type = u64)]
    pub term: Term,
    /// The safekeeper to copy the timeline from if it is not here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub donor: Option<NodeId>,
    /// After the loss of a quorum: the end of the WAL that the pageserver has applied. A member
    /// that has less copies the timeline again, since the WAL in between may no longer exist
    /// anywhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<Applied>,
}

/// Body of `PUT /v1/timelines/{id}/recovery`: a timeline that is to be made again from what is
/// left.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LostTimeline {
    /// What the catalog knows of it, with the new quorum.
    pub timeline: NewTimeline,
    /// The end of the WAL that the pageserver has applied.
    pub applied: Applied,
    /// A copy from an earlier quorum that has less than the pageserver or the archive is deleted,
    /// and the timeline is made from those. Otherwise such a copy makes the request fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces_lagging_copy: bool,
}

/// For how long a [`Lease`] holds. A new leader waits this long at most for its votes.
pub const LEASE_TIME: std::time::Duration = std::time::Duration::from_millis(500);

/// Body of `POST /v1/timelines/{id}/lease`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct LeaseRequest {
    /// The term that the caller leads.
    #[schema(value_type = u64)]
    pub term: Term,
}

/// A member's promise to help no other leader for [`LEASE_TIME`].
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Lease {
    /// The member that promises.
    #[schema(value_type = Object)]
    pub member: Member,
    /// The quorum in which it does.
    #[schema(value_type = Object)]
    pub configuration: Configuration,
}
