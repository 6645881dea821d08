//! What a backup consists of. No IO.
//!
//! ```text
//! RecordName ─ Record ─┬─ ProjectEntry ─ Index ─ TimelineCopy ─ Object
//!                      └─ the objects of the cluster itself ─── Object
//! ```
//! Records and indexes are JSON in a zstd frame.

use std::collections::BTreeMap;

use catalog::Catalog;
use catalog::backup_changes::ProjectPart;
use catalog::branch::{Branch, Recovery, Retention, Stage};
use catalog::project::Move;
use catalog::roster::Roster;
use jiff::Timestamp;
use layers::Outline;
use serde::{Deserialize, Serialize};
use types::{Lsn, PageserverId, Term, TimelineId};

/// The format of the records that this program writes, and the newest that it reads.
pub const FORMAT: u32 = 1;
/// The folder of all records.
pub const RECORDS: &str = "records/";
/// The folder of all that they name.
pub const DATA: &str = "data/";

/// The folders whose objects have data.
pub const FOLDERS: [&str; 2] = [RECORDS, DATA];

/// What a listing tells of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordName {
    /// When it began, in microseconds since 1970, and higher than that of each earlier one.
    pub number: u64,
    /// The number of the backup from which it has taken over objects, or 0.
    pub base: u64,
    /// When it ended. It has nothing that happened later.
    pub ended_at: Timestamp,
    /// All its projects have all commits up to this moment.
    pub moment: Timestamp,
    /// The bytes that it has added to the second store.
    pub copied_bytes: u64,
    /// The projects that it has from an earlier backup, because they could not be copied.
    pub outdated: u64,
    /// The projects that it lacks.
    pub missing: u64,
}

impl RecordName {
    /// Its key. The newest sorts first.
    pub fn key(&self) -> String {
        let RecordName { base, copied_bytes, outdated, missing, .. } = self;
        let [ended_at, moment] = [self.ended_at, self.moment].map(Timestamp::as_millisecond);
        let position = u64::MAX - self.number;
        format!(
            "{RECORDS}{position:020}.{base}.{ended_at}.{moment}.{copied_bytes}.{outdated}.{missing}"
        )
    }

    /// The inverse of [`RecordName::key`].
    pub fn parse(key: &str) -> Option<RecordName> {
        let parts = key.strip_prefix(RECORDS)?.split('.').map(|part| part.parse().ok());
        let parts: Vec<u64> = parts.collect::<Option<_>>()?;
        let [position, base, ended_at, moment, copied_bytes, outdated, missing] = parts[..] else {
            return None;
        };
        let time = |millis: u64| Timestamp::from_millisecond(millis.try_into().ok()?).ok();
        Some(RecordName {
            number: u64::MAX - position,
            base,
            ended_at: time(ended_at)?,
            moment: time(moment)?,
            copied_bytes,
            outdated,
            missing,
        })
    }
}

/// One backup.
#[derive(Clone, Serialize, Deserialize)]
pub struct Record {
    /// See [`FORMAT`].
    pub format: u32,
    /// See [`catalog::backup::Backups::series`].
    pub series: u64,
    /// See [`Catalog::cluster_part`].
    pub catalog: Catalog,
    /// The first project's `main`. No catalog can be without it, even if that project is lost.
    pub main: Branch,
    /// The nodes, and what else the roster has.
    pub roster: Roster,
    /// Present only if the backup is encrypted.
    pub node_keys: Option<NodeKeys>,
    /// All projects.
    pub projects: Vec<ProjectEntry>,
    /// A list of the [objects](Object) that belong to no timeline.
    pub others: Stored,
}

/// The private keys that only nodes have, as their files have them.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct NodeKeys {
    /// That of generated passwords.
    pub password_key: Option<String>,
    /// That of the certificate authority.
    pub authority_key: Option<String>,
}

/// What a record says of one project.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProjectEntry {
    /// Its name.
    pub name: String,
    /// Its number, which tells it from an earlier project with that name.
    pub number: u32,
    /// Absent if no backup has it.
    pub copy: Option<ProjectCopy>,
    /// Why this backup could not copy it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// A project as one backup has copied it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProjectCopy {
    /// Its [`Index`].
    pub index: Stored,
    /// A hash of its part of the catalog, and of the ends of its timelines.
    pub digest: String,
    /// It has all commits up to this moment.
    pub moment: Timestamp,
    /// When all its timelines were last read, in seconds since 1970.
    pub read_at: i64,
    /// The bytes of its objects.
    pub bytes: u64,
}

/// Where an object of the backups is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stored {
    /// The [base](RecordName::base) of the backup that has written it.
    pub folder: u64,
    /// A hash of what it is.
    pub name: String,
}

impl Stored {
    /// Its key.
    pub fn key(&self) -> String {
        format!("{}{}", Stored::folder_key(self.folder), self.name)
    }

    /// The beginning of the keys in a folder.
    pub fn folder_key(folder: u64) -> String {
        format!("{DATA}{folder:020}/")
    }
}

/// All that a backup has of one project.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Index {
    /// Its part of the catalog.
    pub part: ProjectPart,
    /// Those of its timelines that have had storage.
    pub timelines: BTreeMap<TimelineId, TimelineCopy>,
}

impl Index {
    /// All its objects.
    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        self.timelines.values().flat_map(|copy| copy.objects.iter().chain(&copy.manifest))
    }
}

/// All that a backup has of one timeline.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TimelineCopy {
    /// What the catalog said before it was read.
    pub basis: Basis,
    /// What its manifest says, if it has one.
    pub outline: Option<Outline>,
    /// Its layers and its WAL together reach this far.
    pub end_lsn: Lsn,
    /// Its manifest as one snapshot, in a zstd frame.
    pub manifest: Option<Object>,
    /// Its layers, its archive and its replication slots.
    pub objects: Vec<Object>,
}

/// What the catalog counts on in the storage of a timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Basis {
    pub project: u32,
    pub stage: Stage,
    pub deleting: bool,
    pub recovery: Option<Recovery>,
    pub quorum_term: Term,
    pub retention: Option<Retention>,
    pub pageserver: PageserverId,
    pub moving: Option<Move>,
    pub moved_at: Option<u64>,
}

/// One object of the first store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Object {
    /// Its key below the cluster's folder.
    pub key: String,
    /// Its length.
    pub bytes: u64,
    /// Its copy. An empty object has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<Stored>,
    /// Without it, a restore would lose commits and not notice that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_essential: bool,
}
