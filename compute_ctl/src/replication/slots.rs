//! Logical replication slots that outlive their compute, and `ALTER SYSTEM`'s settings with them.
//!
//! A slot is more than its own file: decoding goes on from the snapshot that Postgres wrote for its
//! `restart_lsn`, and needs the WAL since then (hazard H-P5).
//!
//! While Postgres runs, every change of a slot waits until the pageserver has stored the files of
//! all slots (`fuse::kept_files`). So a slot never promises its consumer, or VACUUM, what the next
//! compute does not know (hazard H-D12). The next compute restores the slots that are known to be
//! correct, and reports the others as lost.
//!
//! Two things make a slot uncertain:
//! - Nothing held it back to what the quorum has: neither `decoding` ([`HELD_BACK`]) nor its flag
//!   `failover`. Then its consumer may have got what a crash undid. After a clean stop, when
//!   everything is committed, the slot is right all the same ([`STOPPED`]).
//! - A compute ran without FUSE, and saw no changes. What was kept before is outdated
//!   ([`UNWATCHED`]) until that compute stops cleanly.
//!
//! This module is pure: its callers read and write the files.

use std::io::{self, Read as _};

use bytes::Bytes;
use pgformat::slot::{self, Slot};
use types::Lsn;
use wire::compute::LostSlot;
use wire::pages::Snapshot;

use crate::configuration::settings::AUTO_CONF;

/// One directory for each slot.
pub const SLOTS_DIRECTORY: &str = "pg_replslot";
/// When a system catalog is rewritten, Postgres notes here where its rows went, for slots that are
/// behind.
pub const MAPPINGS_DIRECTORY: &str = "pg_logical/mappings";

/// A mark among the files: the compute stopped cleanly, and none has run since.
const STOPPED: &str = "varve/stopped";
/// A mark among the files: all these slots have sent only what was committed.
const HELD_BACK: &str = "varve/held-back";
/// A mark among the files: they are from before a compute that cannot report changes.
const UNWATCHED: &str = "varve/unwatched";

/// Files with their paths below PGDATA.
pub type Files = Vec<(String, Bytes)>;

/// What a new compute takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Files for its data directory.
    pub files: Files,
    /// How many slots these files make up.
    pub count: usize,
    /// The oldest WAL that these slots need.
    pub wal_from: Option<Lsn>,
    /// Slots that could not be restored.
    pub lost: Vec<LostSlot>,
    /// `ALTER SYSTEM`'s file, if it was kept.
    pub settings: Option<Bytes>,
}

impl Restored {
    /// What the pageserver is to keep from the start of this compute on. `is_watched`: the data
    /// directory will report changes.
    pub fn to_keep(&self, is_watched: bool) -> io::Result<Bytes> {
        let mut files = self.files.clone();
        if !files.is_empty() {
            files.push((if is_watched { HELD_BACK } else { UNWATCHED }.into(), Bytes::new()));
        }
        files.extend(self.settings.clone().map(|settings| (AUTO_CONF.to_owned(), settings)));

        pack(&files)
    }

    /// Restores a slot from its `state` at `path`, and what else of `files` belongs to it.
    fn add(&mut self, path: &str, state: &Bytes, slot: &Slot, files: &Files) {
        self.files.push((path.to_owned(), state.clone()));

        // Several slots may share a snapshot.
        let snapshot = snapshot_path(slot);
        if !self.files.iter().any(|(path, _)| *path == snapshot) {
            self.files.extend(files.iter().find(|(path, _)| *path == snapshot).cloned());
        }

        self.count += 1;
        self.wal_from =
            Some(self.wal_from.map_or(slot.restart_lsn, |lsn| lsn.min(slot.restart_lsn)));
    }

    /// Gives up all slots.
    pub fn lose_all(&mut self, reason: &str) {
        let names = self.files.iter().filter_map(|(path, _)| slot_name(path));
        self.lost.extend(names.map(|name| LostSlot { name: name.into(), reason: reason.into() }));
        self.files.clear();
        (self.count, self.wal_from) = (0, None);
    }

    /// Whether there were any slots.
    pub fn had_slots(&self) -> bool {
        self.count > 0 || !self.lost.is_empty()
    }
}

/// The files that make up the logical slots of a data directory. `list` gives the names in a
/// directory, `read` a file's content, if there is such a file. Of mappings only the names are
/// taken: all that counts is whether there are any.
pub fn collect(
    list: impl Fn(&str) -> Vec<String>,
    read: impl Fn(&str) -> io::Result<Option<Bytes>>,
) -> io::Result<Files> {
    let mut files = Files::new();
    // While a slot is being made or dropped, its directory's name ends in `.tmp`.
    for name in list(SLOTS_DIRECTORY).into_iter().filter(|name| !name.contains('.')) {
        let path = format!("{SLOTS_DIRECTORY}/{name}/state");
        let Some(state) = read(&path)? else { continue };
        // A state that cannot be read is kept as it is, so that the next compute can report it.
        let snapshot = match slot::decode(&state) {
            Ok(slot) if slot.database == 0 || !slot.is_persistent => continue,
            Ok(slot) => Some(snapshot_path(&slot)),
            Err(_) => None,
        };

        files.push((path, state));
        if let Some(snapshot) = snapshot
            && let Some(content) = read(&snapshot)?
            && !files.iter().any(|(path, _)| *path == snapshot)
        {
            files.push((snapshot, content));
        }
    }

    if !files.is_empty() {
        files.extend(
            list(MAPPINGS_DIRECTORY)
                .into_iter()
                .map(|name| (format!("{MAPPINGS_DIRECTORY}/{name}"), Bytes::new())),
        );
    }
    Ok(files)
}

/// The name of the slot to which a file belongs, if it is a slot's.
fn slot_name(path: &str) -> Option<&str> {
    path.strip_prefix(SLOTS_DIRECTORY)?.split('/').nth(1)
}

/// Where Postgres writes the state of decoding at a slot's `restart_lsn` (`SnapBuildSerialize`).
/// The file does not exist until the slot has advanced.
fn snapshot_path(slot: &Slot) -> String {
    format!(
        "pg_logical/snapshots/{:X}-{:X}.snap",
        slot.restart_lsn.0 >> 32,
        slot.restart_lsn.0 as u32
    )
}

/// What is to be kept of the `files` of a compute that holds decoding back.
pub fn held_back(mut files: Files) -> Files {
    if !files.is_empty() {
        files.push((HELD_BACK.into(), Bytes::new()));
    }
    files
}

/// What is to be kept of `files` when Postgres has stopped, and all its WAL is committed.
pub fn stopped(mut files: Files) -> Files {
    let is_unprotected = |(path, content): &(String, Bytes)| {
        path.starts_with(SLOTS_DIRECTORY) && slot::decode(content).is_ok_and(|slot| !slot.failover)
    };
    if files.iter().any(is_unprotected) {
        files.push((STOPPED.into(), Bytes::new()));
    }
    files
}

/// `ALTER SYSTEM`'s file, if the pageserver has `kept` it.
pub fn settings(kept: &Bytes) -> Option<Bytes> {
    unpack(kept).ok()?.into_iter().find(|(path, _)| path == AUTO_CONF).map(|(_, content)| content)
}

/// Puts the settings that the pageserver has kept in place of those of the last clean stop.
pub fn restore_settings(snapshot: &mut Snapshot) {
    if let Some(settings) = settings(&snapshot.slots) {
        snapshot.small_files.retain(|(path, _)| path != AUTO_CONF);
        snapshot.small_files.push((AUTO_CONF.into(), settings));
    }
}

/// Packs `files` into one blob for the pageserver to store. The blob is a deterministic tar
/// archive with a checksum, or empty if there are no files.
pub fn pack(files: &Files) -> io::Result<Bytes> {
    if files.is_empty() {
        return Ok(Bytes::new());
    }

    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, path, &content[..])?;
    }
    Ok(wire::pages::slots_with_checksum(archive.into_inner()?))
}

fn unpack(kept: &Bytes) -> io::Result<Files> {
    let mut files = Files::new();
    if kept.is_empty() {
        return Ok(files);
    }

    let archive = wire::pages::checked_slots(kept).map_err(io::Error::other)?;
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.to_str().map(str::to_owned).ok_or(io::ErrorKind::InvalidData)?;
        let mut content = Vec::new();
        entry.read_to_end(&mut content)?;
        files.push((path, content.into()));
    }
    Ok(files)
}

/// What decides whether slots can be restored.
struct Conditions {
    /// End of the branch's WAL.
    end_lsn: Lsn,
    /// Postgres will run with `wal_level = logical`.
    is_logical: bool,
    /// A system catalog was rewritten.
    was_rewritten: bool,
    /// See [`UNWATCHED`].
    was_unwatched: bool,
    /// See [`STOPPED`].
    has_stopped: bool,
    /// See [`HELD_BACK`].
    was_held_back: bool,
}

impl Conditions {
    /// Why a slot is lost, if it is.
    fn loss(&self, slot: &Slot) -> Option<&'static str> {
        if slot.is_invalidated {
            Some("Postgres had invalidated it")
        } else if !self.is_logical {
            Some("wal_level is not 'logical' any more")
        } else if self.was_rewritten {
            Some("a system catalog was rewritten, by VACUUM FULL or CLUSTER, while it was behind")
        } else if self.was_unwatched {
            Some(
                "the last compute ran without FUSE and did not stop cleanly, so the slot's \
                 position is unknown",
            )
        } else if !(self.was_held_back || slot.failover || self.has_stopped) {
            Some("its consumer may have received transactions that were lost with the compute")
        } else if slot.restart_lsn.max(slot.confirmed_flush_lsn) > self.end_lsn {
            Some("it is ahead of what was committed")
        } else {
            None
        }
    }
}

/// Takes over what the pageserver has `kept`. The branch's WAL ends at `end_lsn`. `is_logical`:
/// Postgres will run with `wal_level = logical`, without which it does not even start with such
/// slots.
pub fn restore(kept: &Bytes, end_lsn: Lsn, is_logical: bool) -> Restored {
    let files = match unpack(kept) {
        Ok(files) => files,
        Err(error) => {
            let lost = LostSlot {
                name: "*".into(),
                reason: format!(
                    "their saved state cannot be read: {error}. What ALTER SYSTEM has set since \
                     the last clean stop is lost with it"
                ),
            };
            return Restored { lost: vec![lost], ..Restored::default() };
        }
    };

    let has = |mark| files.iter().any(|(path, _)| path == mark);
    let conditions = Conditions {
        end_lsn,
        is_logical,
        was_rewritten: files.iter().any(|(path, _)| path.starts_with(MAPPINGS_DIRECTORY)),
        was_unwatched: has(UNWATCHED),
        has_stopped: has(STOPPED),
        was_held_back: has(HELD_BACK),
    };

    let settings =
        files.iter().find(|(path, _)| path == AUTO_CONF).map(|(_, content)| content.clone());
    let mut restored = Restored { settings, ..Restored::default() };
    for (path, state) in &files {
        let Some(name) = slot_name(path) else { continue };
        let outcome =
            slot::decode(state).map_err(|error| error.to_string()).and_then(
                |slot| match conditions.loss(&slot) {
                    Some(reason) => Err(reason.to_owned()),
                    None => Ok(slot),
                },
            );
        match outcome {
            Ok(slot) => restored.add(path, state, &slot, &files),
            Err(reason) => restored.lost.push(LostSlot { name: name.into(), reason }),
        }
    }

    restored
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// The state of a slot as Postgres writes it.
    fn state(name: &str, restart_lsn: u64, failover: bool) -> Bytes {
        let mut file = vec![0; 200];
        file[..4].copy_from_slice(&0x0105_1CA1_u32.to_le_bytes());
        file[8] = 5;
        file[16..16 + name.len()].copy_from_slice(name.as_bytes());
        file[80] = 5;
        file[96..104].copy_from_slice(&restart_lsn.to_le_bytes());
        file[112..120].copy_from_slice(&restart_lsn.to_le_bytes());
        file[194] = u8::from(failover);
        let checksum = crc32c::crc32c(&file[8..]);
        file[4..8].copy_from_slice(&checksum.to_le_bytes());
        file.into()
    }

    #[test]
    fn settings_are_as_they_were_last() {
        let file =
            |content: &'static str| (AUTO_CONF.to_owned(), Bytes::from_static(content.as_bytes()));
        let slots = pack(&vec![file("work_mem = '2MB'")]).unwrap();
        let mut snapshot =
            Snapshot { small_files: vec![file("work_mem = '1MB'")], slots, ..Snapshot::default() };

        restore_settings(&mut snapshot);
        assert_eq!(snapshot.small_files, [file("work_mem = '2MB'")]);

        let restored = restore(&snapshot.slots, Lsn::MAX, true);
        assert!(
            !restored.had_slots()
                && restored.files.is_empty()
                && settings(&restored.to_keep(true).unwrap()).is_some()
        );

        snapshot.slots = Bytes::new();
        restore_settings(&mut snapshot);
        assert_eq!(snapshot.small_files.len(), 1);
    }

    #[test]
    fn no_flipped_byte_is_restored_and_files_without_a_checksum_are_still_read() {
        let files = vec![
            ("pg_replslot/one/state".to_owned(), state("one", 100, true)),
            (AUTO_CONF.to_owned(), Bytes::from_static(b"work_mem = '2MB'")),
        ];
        let packed = pack(&files).unwrap();
        assert_eq!(unpack(&packed.slice(..packed.len() - 4)).unwrap(), files);

        for at in 0..packed.len() {
            let mut damaged = packed.to_vec();
            damaged[at] ^= 1;
            assert!(wire::pages::checked_slots(&damaged).is_err(), "the scrub would miss it");
            let restored = restore(&damaged.into(), Lsn::MAX, true);
            assert_eq!((restored.count, restored.settings, restored.lost.len()), (0, None, 1));
        }
    }

    fn collect_from(directory: &BTreeMap<&str, Bytes>) -> Files {
        let list = |parent: &str| {
            let names = directory
                .keys()
                .filter_map(|path| path.strip_prefix(parent)?.strip_prefix('/')?.split('/').next());
            let mut names: Vec<String> = names.map(str::to_owned).collect();
            names.dedup();
            names
        };
        collect(list, |path| Ok(directory.get(path).cloned())).unwrap()
    }

    #[test]
    fn a_slot_comes_back_with_all_that_it_needs() {
        let snapshot = Bytes::from_static(b"running transactions");
        let mut directory = BTreeMap::from([
            ("pg_replslot/one/state", state("one", 0x1_0000_0028, true)),
            ("pg_replslot/two/state", state("two", 0x1_0000_0028, true)),
            ("pg_replslot/new.tmp/state", state("new", 0x1_0000_0028, true)),
            ("pg_logical/snapshots/1-28.snap", snapshot.clone()),
            ("pg_logical/snapshots/0-28.snap", snapshot),
        ]);

        let files = collect_from(&directory);
        let kept = pack(&files).unwrap();
        assert_eq!(kept, pack(&collect_from(&directory)).unwrap());

        let mut restored = restore(&kept, Lsn(0x1_0000_0028), true);
        assert_eq!(
            (restored.count, restored.wal_from, &restored.lost),
            (2, Some(Lsn(0x1_0000_0028)), &vec![])
        );
        assert_eq!(restored.files.len(), 3, "{:?}", restored.files);

        restored.lose_all("its WAL is gone");
        assert_eq!((restored.count, restored.wal_from, restored.lost.len()), (0, None, 2));
        assert!(restored.had_slots() && restored.to_keep(true).unwrap().is_empty());

        let reason = |kept: &Bytes, end: u64, decodes| {
            restore(kept, Lsn(end), decodes).lost.pop().map(|lost| lost.reason).unwrap_or_default()
        };
        assert!(reason(&kept, 0x28, true).contains("ahead"));
        assert!(reason(&kept, u64::MAX, false).contains("wal_level"));
        directory.insert("pg_logical/mappings/map-5-4eb-1_28", Bytes::from_static(b"x"));
        assert!(
            reason(&pack(&collect_from(&directory)).unwrap(), u64::MAX, true)
                .contains("VACUUM FULL")
        );
    }

    #[test]
    fn what_is_not_surely_right_is_lost() {
        let damaged = collect_from(&BTreeMap::from([(
            "pg_replslot/one/state",
            Bytes::from_static(b"damage"),
        )]));
        assert_eq!(restore(&pack(&damaged).unwrap(), Lsn::MAX, true).lost[0].name, "one");

        let files =
            collect_from(&BTreeMap::from([("pg_replslot/one/state", state("one", 0x28, false))]));
        let restored = restore(&pack(&files).unwrap(), Lsn::MAX, true);
        assert!(
            restored.files.is_empty() && restored.lost[0].reason.contains("lost with the compute")
        );

        assert_eq!(restore(&pack(&held_back(files.clone())).unwrap(), Lsn::MAX, true).count, 1);

        let restored = restore(&pack(&stopped(files.clone())).unwrap(), Lsn::MAX, true);
        assert_eq!(restored.files, files, "nothing is lost by a clean stop");
        assert_eq!(restore(&restored.to_keep(true).unwrap(), Lsn::MAX, true).count, 1);

        let restored = restore(&restored.to_keep(false).unwrap(), Lsn::MAX, true);
        assert!(restored.files.is_empty() && restored.lost[0].reason.contains("FUSE"));

        assert_eq!(restore(&Bytes::from_static(b"damage"), Lsn::MAX, true).lost[0].name, "*");
        assert_eq!(restore(&pack(&vec![]).unwrap(), Lsn::MAX, true), Restored::default());
    }
}
