//! One version of the catalog as an object in the bucket: JSON that later versions of Varve may add
//! to.
//!
//! A *snapshot* has all projects and branches. An *edit* has those that changed since the previous
//! version, and names that version's checksum, so a lost or substituted edit is detected (hazard
//! H-S12).
//!
//! ```text
//! {"checksum":"1a2b3c4d",   CRC-32C of everything after this comma, in hexadecimal
//!  "format":2,              raised when older programs would misunderstand what follows
//!  ...}                     the other fields of `Content`
//! ```
//! Fields that this program does not know are written back unchanged (hazard H-N18), so an older
//! control plane drops nothing that a newer one needs.
//!
//! In format 1 each version is a snapshot, with the fields of `Catalog` at the top and the branches
//! by name. The first release wrote that without checksum and format.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use catalog::Catalog;
use catalog::branch::{Branch, BranchId, Stage};
use catalog::branch_tree::BranchTree;
use catalog::project::{Project, Projects};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use types::TimelineId;

/// The newest format that this program understands.
pub const FORMAT: u64 = catalog::backup::FORMAT_WITH_BACKUPS;
/// The format for as long as some timeline waits for its recovery. Earlier versions would give that
/// timeline an empty log.
const FORMAT_WITH_RECOVERIES: u64 = 8;
/// It has no new fields, and keeps earlier versions of `varve up` away from a cluster whose
/// endpoints the catalog places (hazard H-N16).
pub const FORMAT_WITH_PLACEMENTS: u64 = 4;
/// [`FORMAT_FOR_17`] with a `postgres_version`.
const FORMAT_WITH_MAJOR: u64 = 3;
/// The format written for a cluster of PostgreSQL 17. Programs that know no other major version can
/// still use it.
const FORMAT_FOR_17: u64 = 2;
/// A snapshot follows after this number of edits, or after one edit for every [`BRANCHES_PER_EDIT`]
/// branches if that is more.
pub const EDITS_MIN: u64 = 64;
/// Amortized over all changes, snapshots add this number of branches to each, whatever the size of
/// the catalog. With a smaller number, a start has more edits to read.
const BRANCHES_PER_EDIT: u64 = 8;
/// How each catalog with a checksum begins. The checksum itself follows, then `",` and the content
/// that it covers.
const BEGINNING: &str = "{\"checksum\":\"";
const CHECKSUM_LEN: usize = 8;

/// Why a stored catalog cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CatalogFileError {
    /// It is not what was written.
    #[error(
        "the catalog is damaged: {0}. Put a copy of what is damaged or missing back into the \
         object store"
    )]
    Damaged(String),
    /// A newer program has written it, in a way that this one would misunderstand.
    #[error(
        "a newer Varve has written the catalog: its format is {0}, and this program knows up to \
         {FORMAT}. Use the newer one"
    )]
    Newer(u64),
}

fn damaged(reason: impl std::fmt::Display) -> CatalogFileError {
    CatalogFileError::Damaged(reason.to_string())
}

/// What an object holds after its checksum.
#[derive(Default, Serialize, Deserialize)]
struct Content {
    format: u64,
    /// The first release ignores `format`. It expects a number here, and quotes this text when it
    /// refuses to start (hazard H-S6).
    version: String,
    /// The checksum of the version before.
    previous: Option<String>,
    /// The version of the newest snapshot: this one's own, or the one that this edit builds on.
    snapshot: u64,
    /// The whole `Catalog` but its projects and branches.
    cluster: Value,
    /// In a snapshot all branches, in an edit those that are new or changed.
    branches: Vec<Branch>,
    /// In an edit, the timelines whose branches are gone.
    removed: Vec<TimelineId>,
    /// As `branches`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    projects: Vec<Project>,
    /// In an edit, the names of the projects that are gone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    removed_projects: Vec<String>,
    /// In a snapshot, the versions that can be deleted once the snapshot is committed.
    replaces: Vec<u64>,
    /// The writer keeps `Branch::retention` up to date. Earlier versions copy that field, and
    /// change the pageserver's retention regardless.
    #[serde(default)]
    notes_retention: bool,
}

/// A snapshot or an edit that was read.
pub struct Object {
    content: Content,
    /// `content.cluster`, as far as this program knows it.
    cluster: Catalog,
    checksum: String,
}

/// The catalog as of one stored version.
#[derive(Clone, Debug)]
pub struct CatalogFile {
    /// What this program knows of it.
    pub catalog: Arc<Catalog>,
    /// Versions that the newest snapshot has replaced. A crash may have left some of them.
    pub replaced: Vec<u64>,
    /// Versions that the next snapshot replaces.
    replaceable: Vec<u64>,
    /// The version of the newest snapshot.
    snapshot: u64,
    format: u64,
    checksum: String,
    /// Fields outside of the branches that only a newer program knows.
    unknown: Unknown,
}

/// The part of a JSON value that this program does not know.
#[derive(Clone, Debug, PartialEq)]
enum Unknown {
    /// The whole value.
    Whole(Value),
    /// The value is a known object, and something in these fields is unknown.
    Within(BTreeMap<String, Unknown>),
}

impl Object {
    /// Reads an object of any known format.
    pub fn decode(bytes: &[u8]) -> Result<Object, CatalogFileError> {
        #[derive(Deserialize)]
        struct Head {
            format: Option<u64>,
        }

        let after_beginning = bytes.strip_prefix(BEGINNING.as_bytes());
        let checked = after_beginning
            .and_then(|text| Some((text.get(..CHECKSUM_LEN)?, text.get(CHECKSUM_LEN + 2..)?)));
        let checksum = checksum(checked.map_or(bytes, |(_, content)| content));
        if checked.is_some_and(|(stored, _)| stored != checksum.as_bytes()) {
            return Err(damaged("its checksum does not match"));
        }

        let content = parse::<Content>(bytes);
        let format = match &content {
            Ok(content) => Some(content.format),
            Err(_) => parse::<Head>(bytes)?.format,
        };
        let content = match format {
            Some(newer) if newer > FORMAT => return Err(CatalogFileError::Newer(newer)),
            Some(_) if checked.is_none() => return Err(damaged("it has no checksum")),
            Some(FORMAT_FOR_17..=FORMAT) => content?,
            _ => from_format_1(parse(bytes)?)?,
        };
        let cluster = Catalog::deserialize(&content.cluster).map_err(damaged)?;
        Ok(Object { content, cluster, checksum })
    }

    /// The versions that must be read before this one; none if it is a snapshot.
    pub fn builds_on(&self) -> std::ops::Range<u64> {
        self.content.snapshot..self.cluster.version
    }

    /// Whether this is the last object that `file` was made of.
    pub fn is_last_of(&self, file: &CatalogFile) -> bool {
        self.checksum == file.checksum && self.cluster.nonce == file.catalog.nonce
    }

    /// Whether this object is the direct successor of `file`.
    pub fn follows(&self, file: &CatalogFile) -> bool {
        self.content.previous.as_ref() == Some(&file.checksum)
            && self.cluster.version == file.catalog.version + 1
    }
}

/// Checks the bytes of one object, without those that it builds on.
pub(super) fn check(bytes: &[u8]) -> Result<(), String> {
    Object::decode(bytes).map(drop).map_err(|error| match error {
        CatalogFileError::Damaged(reason) => reason,
        other => other.to_string(),
    })
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CatalogFileError> {
    serde_json::from_slice(bytes).map_err(damaged)
}

fn from_format_1(mut fields: serde_json::Map<String, Value>) -> Result<Content, CatalogFileError> {
    fields.remove("checksum");
    fields.remove("format");

    let by_name: BTreeMap<String, Branch> =
        serde_json::from_value(fields.remove("branches").unwrap_or_default()).map_err(damaged)?;
    let ids: BTreeMap<TimelineId, BranchId> = by_name
        .values()
        .map(|branch| (branch.timeline_id, BranchId(branch.pg_timeline_id.0)))
        .collect();
    let branches = by_name.into_values().map(|branch| Branch {
        branch_id: ids[&branch.timeline_id],
        parent_id: branch.ancestor.and_then(|ancestor| ids.get(&ancestor.timeline_id).copied()),
        // Format 1 does not record whether a branch's creation finished. Only the first branch had
        // its storage before it was in the catalog.
        stage: if branch.ancestor.is_some() { Stage::Incomplete } else { Stage::Complete },
        ..branch
    });

    let snapshot = fields.get("version").and_then(Value::as_u64).unwrap_or_default();
    Ok(Content {
        format: 1,
        snapshot,
        cluster: fields.into(),
        branches: branches.collect(),
        ..Content::default()
    })
}

impl CatalogFile {
    /// The catalog as of `object`, which is a snapshot if there is nothing `before` it, and
    /// otherwise the next edit.
    pub fn read(
        before: Option<CatalogFile>,
        object: Object,
    ) -> Result<CatalogFile, CatalogFileError> {
        let is_snapshot = object.content.snapshot == object.cluster.version;
        if !before.as_ref().map_or(is_snapshot, |before| !is_snapshot && object.follows(before)) {
            return Err(damaged(format_args!(
                "version {} does not follow the one before it",
                object.cluster.version
            )));
        }

        let Object { content, cluster, checksum } = object;
        let replaceable =
            before.as_ref().map(|before| before.replaceable_with(&cluster)).unwrap_or_default();
        let (mut projects, mut branches, replaced) = match before {
            Some(before) => {
                let Catalog { projects, branches, .. } = Arc::unwrap_or_clone(before.catalog);
                (projects, branches, before.replaced)
            }
            None => (Projects::default(), BranchTree::default(), content.replaces),
        };

        content.removed_projects.iter().for_each(|name| projects.remove(name));
        content.projects.into_iter().for_each(|project| projects.put(project));
        projects.take_changed();

        // Remove all changed branches before adding any, since a name may pass from one to another.
        content
            .branches
            .iter()
            .map(|branch| branch.timeline_id)
            .chain(content.removed)
            .for_each(|id| branches.remove(id));
        content.branches.into_iter().for_each(|branch| branches.put(branch));

        if !content.notes_retention {
            let noted: Vec<TimelineId> = branches
                .watched()
                .filter(|branch| branch.retention.is_some())
                .map(|branch| branch.timeline_id)
                .collect();
            noted
                .into_iter()
                .for_each(|id| branches.change(id, |branch| branch.note_retention(None)));
        }
        branches.take_changed();

        let unknown = Unknown::of(content.cluster, &value_of(&cluster)).unwrap_or_default();
        let catalog = Arc::new(Catalog { projects, branches, ..cluster });
        Ok(CatalogFile {
            catalog,
            replaced,
            replaceable,
            snapshot: content.snapshot,
            format: content.format,
            checksum,
            unknown,
        })
    }

    /// The object that makes `catalog` the version after `before`, and what reading it will give.
    pub fn write(before: Option<&CatalogFile>, mut catalog: Catalog) -> (CatalogFile, Bytes) {
        let unknown = before.map(|before| before.unknown.clone()).unwrap_or_default();
        let format = if catalog.branches.watched().any(Branch::awaits_recovery) {
            FORMAT_WITH_RECOVERIES
        } else if catalog.first.postgres_version.is_implied() {
            FORMAT_FOR_17
        } else {
            FORMAT_WITH_MAJOR
        };
        let format = format.max(catalog.format_min.unwrap_or_default());
        let mut content = Content {
            format,
            version: format!("the catalog has format {format}, and needs a newer Varve"),
            previous: before.map(|before| before.checksum.clone()),
            snapshot: catalog.version,
            cluster: value_of(&catalog),
            notes_retention: true,
            ..Content::default()
        };
        unknown.restore(&mut content.cluster);

        let changed = catalog.branches.take_changed();
        let changed_projects = catalog.projects.take_changed();
        let mut replaceable =
            before.map(|before| before.replaceable_with(&catalog)).unwrap_or_default();
        let edits_max = EDITS_MIN.max(catalog.branches.len() as u64 / BRANCHES_PER_EDIT);
        let replaced = match before.filter(|before| {
            before.format == format && catalog.version - before.snapshot <= edits_max
        }) {
            Some(before) => {
                content.snapshot = before.snapshot;
                content.branches =
                    changed.iter().filter_map(|id| catalog.branches.get(*id)).cloned().collect();
                content.removed =
                    changed.into_iter().filter(|id| catalog.branches.get(*id).is_none()).collect();
                for name in changed_projects {
                    match catalog.projects.get(&name) {
                        Some(project) => content.projects.push(project.clone()),
                        None => content.removed_projects.push(name),
                    }
                }
                before.replaced.clone()
            }
            None => {
                content.branches = catalog.branches.all().cloned().collect();
                content.projects = catalog.projects.all().cloned().collect();
                content.replaces = std::mem::take(&mut replaceable);
                content.replaces.clone()
            }
        };

        let text = serde_json::to_string(&content)
            .unwrap_or_else(|error| unreachable!("a catalog is plain data: {error}"));
        let fields =
            text.strip_prefix('{').unwrap_or_else(|| unreachable!("a catalog is an object"));
        let checksum = checksum(fields.as_bytes());
        let bytes = format!("{BEGINNING}{checksum}\",{fields}").into();

        let catalog = Arc::new(catalog);
        (
            CatalogFile {
                catalog,
                replaced,
                replaceable,
                snapshot: content.snapshot,
                format,
                checksum,
                unknown,
            },
            bytes,
        )
    }

    /// What a snapshot can replace once `next` follows this version. The first and the last version
    /// of an epoch stay for ever: see `catalog_store`.
    fn replaceable_with(&self, next: &Catalog) -> Vec<u64> {
        let mut versions = self.replaceable.clone();
        if self.catalog.version > next.epoch_start {
            versions.push(self.catalog.version);
        }
        versions
    }

    /// Whether older programs can still read this version.
    pub fn has_old_format(&self) -> bool {
        self.format < FORMAT_FOR_17
    }

    /// The version of the snapshot that it builds on.
    pub fn snapshot_version(&self) -> u64 {
        self.snapshot
    }

    /// Whether its last object has all branches.
    pub fn is_snapshot(&self) -> bool {
        self.snapshot == self.catalog.version
    }
}

fn checksum(content: &[u8]) -> String {
    format!("{:08x}", crc32c::crc32c(content))
}

fn value_of(catalog: &Catalog) -> Value {
    serde_json::to_value(catalog)
        .unwrap_or_else(|error| unreachable!("a catalog is plain data: {error}"))
}

impl Default for Unknown {
    fn default() -> Unknown {
        Unknown::Within(BTreeMap::new())
    }
}

impl Unknown {
    /// The fields that `stored` has and `known` lacks, where `known` is the same value as this
    /// program would write it. Arrays are not searched.
    fn of(stored: Value, known: &Value) -> Option<Unknown> {
        let (Value::Object(stored), Value::Object(known)) = (stored, known) else { return None };
        let fields = stored.into_iter().filter_map(|(name, value)| match known.get(&name) {
            None => Some((name, Unknown::Whole(value))),
            Some(known) => Some((name, Unknown::of(value, known)?)),
        });
        let fields: BTreeMap<String, Unknown> = fields.collect();
        (!fields.is_empty()).then_some(Unknown::Within(fields))
    }

    /// Puts the unknown fields back into `value`. Those of an object that is no longer there are
    /// dropped.
    fn restore(&self, value: &mut Value) {
        let (Unknown::Within(unknown), Value::Object(fields)) = (self, value) else { return };
        for (name, unknown) in unknown {
            match (unknown, fields.get_mut(name)) {
                (_, Some(value)) => unknown.restore(value),
                (Unknown::Whole(value), None) => drop(fields.insert(name.clone(), value.clone())),
                (Unknown::Within(_), None) => {}
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use catalog::FORMAT_WITH_PROJECTS;
    use serde_json::json;

    use super::*;
    use catalog::branch::Retention;
    use catalog::testing::{add_draft, add_project, catalog};

    /// As the first release wrote it.
    pub const FIRST: &str = r#"{
  "version": 16, "epoch": 1, "epoch_start": 1, "nonce": 10240166332769882101,
  "tenant_id": "f8db5da11bab5d6a487f4066b9a16615",
  "system_id": 7722351516503962353, "wal_segment_size": 16777216, "password": "HU7f",
  "quorum": {
    "generation": 1,
    "members": [{ "node_id": 1, "incarnation": "d3cfc218612136dcef05acb69bd33dc3" }]
  },
  "pg_timeline_id_last": 5,
  "branches": {
    "main": {
      "name": "main", "timeline_id": "0827f29edf145a0166dda93ea35dfa9c", "pg_timeline_id": 1,
      "ancestor": null, "start_lsn": "0/147D450", "prev_record_lsn": "0/147D3D8",
      "created_at": "2026-12-23T04:27:56.759692722Z", "ephemeral": false,
      "generation": 1, "quorum_term": 0,
      "port": 28537, "replica_port": 0, "deleting": false
    }
  }
}"#;

    fn read(before: Option<CatalogFile>, bytes: &[u8]) -> Result<CatalogFile, CatalogFileError> {
        CatalogFile::read(before, Object::decode(bytes)?)
    }

    fn change(before: &CatalogFile, change: impl FnOnce(&mut Catalog)) -> (CatalogFile, Bytes) {
        let mut catalog = Catalog::clone(&before.catalog);
        catalog.version += 1;
        change(&mut catalog);
        CatalogFile::write(Some(before), catalog)
    }

    #[test]
    fn format_1_is_read_with_and_without_checksum() {
        let fields = FIRST.replacen('{', "\"format\": 1,", 1);
        for text in
            [FIRST.to_owned(), format!("{BEGINNING}{}\",{fields}", checksum(fields.as_bytes()))]
        {
            let file = read(None, text.as_bytes()).unwrap();
            assert_eq!(
                (file.catalog.version, file.catalog.nonce, file.catalog.branches.len()),
                (16, 10_240_166_332_769_882_101, 1)
            );
            assert!(
                read(None, &change(&file, |_| {}).1)
                    .unwrap()
                    .catalog
                    .branches
                    .all()
                    .eq(file.catalog.branches.all())
            );
        }
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let (first, snapshot) = CatalogFile::write(None, catalog());
        for intact in [snapshot, change(&first, |_| {}).1] {
            assert_eq!(check(&intact), Ok(()));
            for bit in 0..8 * intact.len() {
                let mut damaged = intact.to_vec();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert!(check(&damaged).is_err(), "{}", String::from_utf8_lossy(&damaged));
            }
        }
    }

    #[test]
    fn an_edit_counts_only_behind_its_predecessor() {
        let (first, snapshot) = CatalogFile::write(None, catalog());
        let (second, edit) = change(&first, |catalog| {
            // The new timeline sorts before the old one, whose name it takes.
            let draft = add_draft(catalog, 0);
            catalog
                .switch_timeline(first.catalog.branch("main").unwrap(), draft, Some("old"))
                .unwrap();
            catalog.branches.remove(TimelineId([3; 16]));
        });

        let found = read(read(None, &snapshot).ok(), &edit).unwrap();
        assert!(found.catalog.branches.all().eq(second.catalog.branches.all()));

        let (another, _) = CatalogFile::write(None, Catalog { nonce: 1, ..catalog() });
        assert!(read(Some(another), &edit).is_err() && read(None, &edit).is_err());
    }

    /// H-V2
    #[test]
    fn projects_are_stored_in_a_format_that_earlier_versions_refuse() {
        let (mut file, bytes) = CatalogFile::write(None, catalog());
        let mut read_file = read(None, &bytes).unwrap();
        assert!(file.format < FORMAT_WITH_PROJECTS);

        let changes: [fn(&mut Catalog); 3] = [
            |catalog| add_project(catalog, "shop", TimelineId([10; 16])).unwrap(),
            |catalog| add_project(catalog, "blog", TimelineId([11; 16])).unwrap(),
            |catalog| catalog.forget_branch(TimelineId([10; 16])),
        ];
        for one in changes {
            let (next, bytes) = change(&file, one);
            read_file = read((!next.is_snapshot()).then_some(read_file), &bytes).unwrap();
            assert_eq!(read_file.format, FORMAT_WITH_PROJECTS);
            assert!(read_file.catalog.projects.all().eq(next.catalog.projects.all()));
            file = next;
        }
        assert!(file.catalog.projects.all().map(|project| &project.name).eq(["blog"]));
    }

    /// H-S55
    #[test]
    fn noted_retention_is_not_believed_after_an_earlier_version_has_written() {
        let main = TimelineId([1; 16]);
        let retention = Some(Retention { seconds: Some(60) });
        let mut catalog = catalog();
        catalog.branches.change(main, |main| main.note_retention(retention));
        let (first, snapshot) = CatalogFile::write(None, catalog);
        let edit = String::from_utf8(change(&first, |_| {}).1.into()).unwrap();

        let known_after = |edit: &str| {
            let file = read(read(None, &snapshot).ok(), edit.as_bytes()).unwrap();
            file.catalog.branches.get(main).unwrap().known_retention()
        };
        assert_eq!(known_after(&edit), retention);

        let fields =
            edit[BEGINNING.len() + CHECKSUM_LEN + 2..].replace(",\"notes_retention\":true", "");
        assert_eq!(
            known_after(&format!("{BEGINNING}{}\",{fields}", checksum(fields.as_bytes()))),
            None
        );
    }

    #[test]
    fn bytes_per_change_do_not_grow_with_the_branches() {
        let (mut file, _) = CatalogFile::write(None, catalog());
        let model = file.catalog.branch("dev").unwrap().clone();
        let mut written = 0;
        for number in 10..3010_u32 {
            let timeline_id = TimelineId(u128::from(number).to_le_bytes());
            let branch = Branch {
                name: number.to_string(),
                timeline_id,
                branch_id: BranchId(number),
                ..model.clone()
            };
            let (next, bytes) = change(&file, |catalog| catalog.branches.put(branch));
            assert!(next.is_snapshot() || bytes.len() < 1200, "{}", bytes.len());
            written += bytes.len();
            file = next;
        }

        assert!(written / 3000 < 5000, "{written}");
    }

    #[test]
    fn what_a_newer_program_added_outlives_a_change_by_this_one() {
        let newer = FIRST
            .replace("\"epoch\": 1,", "\"epoch\": 1, \"regions\": [1, 2],")
            .replace("\"port\": 28537", "\"port\": 28537, \"owner\": { \"node\": 3 }");

        let (_, snapshot) = change(&read(None, newer.as_bytes()).unwrap(), |_| {});
        let file = read(None, &snapshot).unwrap();
        let main = file.catalog.branch("main").unwrap().timeline_id;
        let (_, edit) =
            change(&file, |catalog| catalog.branches.change(main, |main| main.port = 1));
        let written: Value = serde_json::from_slice(&edit).unwrap();

        assert_eq!(
            (&written["cluster"]["regions"], &written["branches"][0]["owner"]),
            (&json!([1, 2]), &json!({ "node": 3 }))
        );
    }

    #[test]
    fn earlier_versions_are_kept_out_only_while_a_timeline_awaits_its_recovery() {
        use catalog::branch::Recovery::{BeganAgain, Due, LeftBehind};
        let needs_new_format = |recovery| {
            let mut catalog = catalog();
            let id = catalog.branch(catalog::MAIN).unwrap().timeline_id;
            catalog.branches.change(id, |main| main.recovery = Some(recovery));
            CatalogFile::write(None, catalog).0.format == FORMAT_WITH_RECOVERIES
        };
        assert_eq!([LeftBehind, Due, BeganAgain].map(needs_new_format), [true, true, false]);
    }

    #[test]
    fn newer_formats_and_damage_are_refused_by_name() {
        let written = String::from_utf8(CatalogFile::write(None, catalog()).1.into()).unwrap();
        for at in 0..written.len() {
            let mut damaged = written.clone().into_bytes();
            damaged[at] ^= 1;
            assert!(read(None, &damaged).is_err(), "a changed byte at {at}");
        }

        assert!(read(None, &written.as_bytes()[..written.len() - 1]).is_err());
        let newer = FIRST.replace("\"epoch\": 1,", "\"epoch\": 1, \"format\": 99,");
        let message = read(None, newer.as_bytes()).unwrap_err().to_string();
        assert!(message.contains("format is 99") && message.contains("newer"), "{message}");
    }
}
