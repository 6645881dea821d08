//! Keeps the local pages of a primary from a clean stop to the next start on the same host (hazards
//! H-S4, H-S29). `pagefs::Seal` has the format.
//!
//! ```text
//! SEAL_DIR/seal         says what the files are, and where the log ended
//! SEAL_DIR/next         the same, with the boot record of a start as the end of the log
//! SEAL_DIR/term         the term of the primary that has left it, in decimal
//! SEAL_DIR/logged/N     pages of logged relations; the node deletes them to make room
//! SEAL_DIR/unlogged/N   the files of unlogged relations; the node spills them (`spilling`)
//! ```
//! The node and a start both lock the directory while they change the seal or rely on its files.
//!
//! # After a crash
//! The seal is written last, and a directory without one is deleted. Files of logged relations are
//! not synced, and a block that a power cut has damaged fails its checksum and is fetched. A start
//! removes the seal durably before it uses any file, so no file is ever taken twice.
//!
//! A start that ends before that may or may not have got its boot record into the log. If there are
//! unlogged tables, it therefore writes `next` first. The next start makes that the seal if the log
//! ends there.

pub mod spilling;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use pagefs::{BLOCKS_PER_SEGMENT, Contents, ScratchId, Seal};
use pgformat::control::ControlFile;
use types::{BlockNumber, FileTag, Fork, Lsn, Term, TimelineId};
use wire::durable_file;
use wire::pages::Snapshot;
use wire::task::spawn_blocking;

use crate::files::boot::Boot;
use crate::files::data_directory::{DataDirectory, WarmFile};
use crate::files::fuse::{self, Mounted};

const SEAL: &str = "seal";
const NEXT: &str = "next";
const TERM: &str = "term";
/// The directory in a seal's whose files may be deleted at any time, at the cost of speed.
pub const LOGGED: &str = "logged";
/// The directory in a seal's that holds unlogged tables.
pub const UNLOGGED: &str = "unlogged";

/// Seals the pages of `mount` in `dir`. Its Postgres has stopped cleanly with the control file
/// `control`, and the committed log ends with its `checkpoint`.
pub async fn write(
    dir: PathBuf,
    timeline_id: TimelineId,
    term: Term,
    mount: &Mounted,
    control: &ControlFile,
    checkpoint: Range<Lsn>,
) -> anyhow::Result<()> {
    let [logged_dir, unlogged_dir] = [LOGGED, UNLOGGED].map(|name| dir.join(name));
    for dir in [&logged_dir, &unlogged_dir] {
        let made = fs::DirBuilder::new().mode(0o700).recursive(true).create(dir);
        made.with_context(|| format!("cannot make {}", dir.display()))?;
    }

    let (logged, unlogged) = mount.seal(&logged_dir, &unlogged_dir).await?;
    let seal = Seal {
        timeline_id,
        end_lsn: checkpoint.end,
        checkpoint_lsn: checkpoint.start,
        checkpoint_time: control.check_point.time,
        unlogged_lsn: control.unlogged_lsn,
        logged,
        unlogged,
        slots: mount.kept_slots().map(Vec::from),
    };
    let storing = spawn_blocking(move || {
        durable_file::sync_dir(&unlogged_dir)?;
        if !seal.unlogged.is_empty() {
            durable_file::replace(&dir, TERM, term.0.to_string().as_bytes())?;
        }
        durable_file::replace(&dir, SEAL, &seal.encode())?;
        dir.ancestors().skip(1).take(2).try_for_each(durable_file::sync_dir)
    });
    Ok(storing.await??)
}

/// Reads the file `name` of a seal's `directory`.
fn read(directory: Option<&Path>, name: &str) -> anyhow::Result<Seal> {
    let bytes = directory.and_then(|directory| fs::read(directory.join(name)).ok()).context(
        "no primary has left them on this host: the branch is new, or its last primary did not \
         stop cleanly, ran elsewhere or had no FUSE",
    )?;
    Seal::decode(&bytes).context("the seal of the last stop is damaged")
}

/// Waits for the lock on a seal's `directory`, which lasts until the result is closed.
fn lock(directory: &Path) -> io::Result<File> {
    let opened = File::open(directory)?;
    opened.lock()?;
    Ok(opened)
}

/// Durably removes both descriptions of the files in `directory`.
fn remove(directory: &Path) -> io::Result<()> {
    let mut has_removed = false;
    for name in [NEXT, SEAL] {
        match fs::remove_file(directory.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => has_removed = removed.map(|()| true)?,
        }
    }
    if has_removed { durable_file::sync_dir(directory) } else { Ok(()) }
}

/// The seal that a start has found, before it is compared with the branch.
pub struct Found {
    seal: anyhow::Result<Seal>,
    directory: Option<PathBuf>,
}

/// What a start can use of the last primary. After [`Sealed::take_into`], the files that it has not
/// used are deleted when this is dropped.
pub struct Sealed {
    /// The pages of logged relations, by their paths in the data directory.
    pub logged: BTreeMap<String, WarmFile>,
    /// The files of all unlogged relations, or why there are none.
    pub unlogged: Result<BTreeMap<String, WarmFile>, String>,
    /// The counter that goes with them.
    pub unlogged_lsn: Lsn,
    seal: Option<Seal>,
    directory: Directory,
}

/// The directory of a seal. Once that is taken, it is deleted with its owner.
struct Directory {
    path: Option<PathBuf>,
    is_taken: bool,
    _lock: Option<File>,
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.is_taken
            && let Some(path) = &self.path
        {
            let _ = fs::remove_dir_all(path);
        }
    }
}

impl Found {
    /// Reads the seal in `directory`, for a log that ends at `end_lsn`. Blocks on the disk.
    pub fn read(directory: Option<PathBuf>, end_lsn: Lsn) -> Found {
        let _lock = directory.as_deref().map(lock);
        if let Some(dir) = &directory
            && read(Some(dir), NEXT).is_ok_and(|next| next.end_lsn == end_lsn)
        {
            // The directory is synced before this start appends to the log.
            let _ = fs::rename(dir.join(NEXT), dir.join(SEAL));
        }
        Found { seal: read(directory.as_deref(), SEAL), directory }
    }

    /// Whether it probably has the slots of a log that ends at `end_lsn`. Only [`Found::slots`]
    /// can tell for certain.
    pub fn may_have_slots(&self, end_lsn: Lsn) -> bool {
        self.seal.as_ref().is_ok_and(|seal| seal.end_lsn == end_lsn && seal.slots.is_some())
    }

    /// The files of replication slots that the pageserver has, if the seal has them and describes
    /// the state in `snapshot`.
    pub fn slots(&self, timeline_id: TimelineId, snapshot: &Snapshot) -> Option<Bytes> {
        let seal = self.seal.as_ref().ok()?;
        check_current(seal, timeline_id, snapshot).ok()?;
        seal.slots.clone().map(Bytes::from)
    }

    /// Its directory, if it has unlogged tables and describes the state in `snapshot`.
    pub fn unlogged_dir(&self, timeline_id: TimelineId, snapshot: &Snapshot) -> Option<&Path> {
        let seal = self.seal.as_ref().ok().filter(|seal| !seal.unlogged.is_empty())?;
        check_current(seal, timeline_id, snapshot).ok()?;
        self.directory.as_deref()
    }

    /// What the seal describes, if that is the state in `snapshot`. Blocks on the disk, and reads
    /// all unlogged relations.
    pub fn check(self, timeline_id: TimelineId, snapshot: &Snapshot) -> Sealed {
        let Found { mut seal, directory } = self;
        let path = directory.clone().unwrap_or_default();
        let directory = Directory { path: directory, is_taken: false, _lock: lock(&path).ok() };
        if seal.as_ref().is_ok_and(|seal| !seal.unlogged.is_empty()) {
            // The node may have spilled some of them.
            seal = read(Some(&path), SEAL);
        }
        match seal.and_then(|seal| check_current(&seal, timeline_id, snapshot).map(|()| seal)) {
            Ok(seal) => Sealed {
                logged: logged(&seal, &path, snapshot),
                unlogged: unlogged(&seal, &path, snapshot).map_err(|error| format!("{error:#}")),
                unlogged_lsn: seal.unlogged_lsn,
                seal: Some(seal),
                directory,
            },
            Err(error) => Sealed {
                logged: BTreeMap::new(),
                unlogged: Err(error.to_string()),
                unlogged_lsn: Lsn::INVALID,
                seal: None,
                directory,
            },
        }
    }
}

impl Sealed {
    /// Whether it has unlogged tables, of which there is no other copy.
    pub fn has_unlogged(&self) -> bool {
        self.unlogged.as_ref().is_ok_and(|files| !files.is_empty())
    }

    /// The scratch objects that those tables need.
    pub fn scratch_objects(&self) -> BTreeSet<ScratchId> {
        let files = self.unlogged.iter().flat_map(BTreeMap::values);
        files.flat_map(|file| file.contents.extents()).map(|extent| *extent.object).collect()
    }

    /// Keeps the unlogged tables valid for a log that ends with the record of `boot`. That changes
    /// no page, and no Postgres runs before [`Sealed::take_into`].
    pub async fn extend_to(&mut self, boot: &Boot) -> anyhow::Result<()> {
        let seal = self.seal.take();
        let seal = if self.has_unlogged() { seal } else { None };
        let (Some(seal), Some(dir)) = (seal, self.directory.path.clone()) else { return Ok(()) };
        let next = Seal {
            end_lsn: boot.checkpoint.end,
            checkpoint_lsn: boot.checkpoint.lsn,
            checkpoint_time: boot.control.check_point.time,
            ..seal
        };

        let writing = spawn_blocking(move || durable_file::replace(&dir, NEXT, &next.encode()));
        writing.await?.context("cannot extend the seal of the last stop")
    }

    /// Removes the seal, and moves its files into `data`. Until then, a start that is given up
    /// leaves all of it to the next one.
    pub async fn take_into(&mut self, data: &mut DataDirectory) -> anyhow::Result<()> {
        if let Some(dir) = self.directory.path.clone() {
            let removing = spawn_blocking(move || remove(&dir));
            removing.await?.context("cannot remove the seal of the last stop")?;
        }

        self.directory.is_taken = true;
        data.warm_files = std::mem::take(&mut self.logged);
        data.unlogged_files = self.unlogged.as_mut().ok().map(std::mem::take);
        Ok(())
    }
}

fn check_current(seal: &Seal, timeline_id: TimelineId, snapshot: &Snapshot) -> anyhow::Result<()> {
    let time = ControlFile::decode(&snapshot.control_file)?.check_point.time;
    ensure!(
        (seal.timeline_id, seal.end_lsn, seal.checkpoint_lsn, seal.checkpoint_time)
            == (timeline_id, snapshot.lsn, snapshot.prev_record_lsn, time),
        "the branch has changed since its last clean stop on this host"
    );
    Ok(())
}

fn logged(seal: &Seal, directory: &Path, snapshot: &Snapshot) -> BTreeMap<String, WarmFile> {
    let sizes: BTreeMap<FileTag, BlockNumber> = snapshot.files.iter().copied().collect();
    let files = seal.logged.iter().enumerate().filter_map(|(index, file)| {
        let (tag, segment) = pagefs::parse(&file.path)?;
        let blocks = sizes.get(&tag)?.checked_sub(segment * BLOCKS_PER_SEGMENT)?;
        let warm = WarmFile {
            content: directory.join(LOGGED).join(index.to_string()),
            contents: Contents::sealed(blocks.min(BLOCKS_PER_SEGMENT), &file.chunks),
        };
        Some((file.path.clone(), warm))
    });
    files.collect()
}

/// All files of unlogged relations, or none: a table without its index would give wrong results.
fn unlogged(
    seal: &Seal,
    directory: &Path,
    snapshot: &Snapshot,
) -> anyhow::Result<BTreeMap<String, WarmFile>> {
    let relation = |tag: FileTag| tag.with_fork(Fork::Main);
    let inits = snapshot.files.iter().map(|(tag, _)| *tag).filter(|tag| tag.fork == Fork::Init);
    let expected: BTreeSet<FileTag> = inits.map(relation).collect();
    let mut missing = expected.clone();

    let mut files = BTreeMap::new();
    for (index, file) in seal.unlogged.iter().enumerate() {
        let (tag, segment) = pagefs::parse(&file.path).context("the seal names a wrong file")?;
        if !expected.contains(&relation(tag)) {
            continue;
        }
        if segment == 0 {
            missing.remove(&tag);
        }

        let content = directory.join(UNLOGGED).join(index.to_string());
        let has_its_sum = || fuse::checksum(&content).is_ok_and(|sum| sum == file.sum);
        // The node may have died before it had freed what it has spilled.
        let is_intact = has_its_sum() || (spilling::free(&content, file).is_ok() && has_its_sum());
        ensure!(is_intact, "the local copy of {} is damaged or missing", file.path);
        let contents = Contents::with_extents(file.size, &file.remote, &file.extents);
        files.insert(file.path.clone(), WarmFile { content, contents });
    }

    ensure!(missing.is_empty(), "the last stop has not kept all of them");
    Ok(files)
}
