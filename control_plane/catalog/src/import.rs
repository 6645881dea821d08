//! What the catalog knows of a project that was imported.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::{Lsn, PgTimelineId, TimelineId};
use values::Ancestor;

/// The format of a catalog that has had an imported project. Earlier versions would start a primary
/// on a followed timeline.
pub const FORMAT_WITH_IMPORTS: u64 = 7;
/// The Postgres timeline ids of branches lie this far above the source's, which leaves room for its
/// failovers (hazard H-I13).
pub const TIMELINE_GAP: u32 = 65_536;
/// The superuser that each branch of an imported project gets.
pub const OWNER: &str = "varve_admin";
/// With a number, the name of a branch that keeps the commits which a source has lost.
pub const LOST_BY_FAILOVER: &str = "lost-by-failover-";

/// Where a project's data has come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The running server; absent for files, and after the promotion.
    pub source: Option<Source>,
    /// Whether `main` stays with the source after the base backup.
    pub follows: bool,
    /// Its data is restored from a dump: into an ordinary `main`, or into files that it imports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dump: bool,
    /// The random number of the last command that has begun to restore that dump.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restorer: Option<u32>,
    /// The source's Postgres timeline when the import began; after a refresh, the highest so far.
    pub timeline: PgTimelineId,
    /// The timelines before that one.
    pub history: Vec<Ancestor>,
    /// Where the project's history begins; absent until the base backup has ended.
    pub consistent: Option<Consistent>,
    /// Pages that had a wrong checksum, and that no image has replaced by then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_pages: Vec<String>,
    /// The objects that a dump has left out because they cannot be made here, in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
    /// What to do about each slot that Varve could not drop, and when that was.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slots_left: BTreeMap<String, Timestamp>,
    /// New branches may connect to other servers, as in the project that this one upgrades.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub branches_connect_out: bool,
    /// The settings that came with the copy, or with the last comparison if it follows its source.
    /// Where the project has other values, a user has set those.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub source_settings: BTreeMap<String, String>,
    /// When the source had this data; absent for a base backup of a server, which has it at its
    /// end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_time: Option<Timestamp>,
    /// Where the WAL that has restored a dump, or a refresh's copy, ends in `main`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<(TimelineId, Lsn)>,
}

/// What the branches that descend from an import need to know of it, also after a refresh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerImport {
    /// See [`Import::history`].
    pub history: Vec<Ancestor>,
    /// See [`Import::consistent`].
    pub consistent: Option<Consistent>,
}

impl Import {
    /// One that has not begun, of files whose WAL is on this `timeline`.
    pub const fn new(timeline: PgTimelineId, history: Vec<Ancestor>) -> Import {
        Import {
            source: None,
            follows: false,
            is_dump: false,
            restorer: None,
            timeline,
            history,
            consistent: None,
            damaged_pages: Vec::new(),
            left_out: Vec::new(),
            slots_left: BTreeMap::new(),
            branches_connect_out: false,
            source_settings: BTreeMap::new(),
            data_time: None,
            end: None,
        }
    }
}

/// The end of a base backup. Before it, pages may be torn or from the future (hazard H-I7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consistent {
    /// In the WAL.
    pub lsn: Lsn,
    /// When Varve had all up to there.
    pub time: Timestamp,
}

/// A running server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// Its role, hosts and database, for people.
    pub name: String,
    /// How to log in there, encrypted with a key that only nodes have (hazard H-I18).
    pub encrypted_address: String,
    /// The role that `initdb` has made there.
    pub superuser: String,
    /// The name of our replication slot.
    pub slot: String,
    /// Whether that slot outlasts the follower's connection (hazard H-I4).
    pub has_lasting_slot: bool,
    /// It does so even on a host that does not limit what a slot holds back.
    pub insists_on_slot: bool,
    /// The most bytes a second that the base backup may take.
    pub rate: Option<u64>,
}
