//! The data directory: whose disk this is, and which timelines it has or had.
//!
//! - `format.json`: node, tenant and incarnation; written last when an empty directory is formatted
//! - `registration.json`: proves that this is the newest state of this disk, see `registration`
//! - `lock`: locked for as long as a process uses the directory
//! - `known/ID`: a mark. If it is empty, this member belongs to that timeline's quorum. If it says
//!   `deleted` or `retired GENERATION`, it is a tombstone
//! - `known/catalog_version`: stands for the removed tombstones, see `timelines::tombstones`
//! - `timelines/ID/`: control file and WAL segments
//! - `earlier/INCARNATION/`: `known` and `timelines` of a member that this disk once was, until the
//!   quorum has given the disk newer copies
//!
//! A member that has lost a timeline must not take part as if it were new (hazard H-D2). So the
//! mark is written before a creation is acknowledged. A marked timeline without readable files is
//! quarantined, not made again.
//!
//! # Crash story
//! A directory below `timelines` without a mark was never acknowledged and never voted. If it has a
//! control file, which is written last, the next start finishes the creation; otherwise it removes
//! the directory. A tombstone is written before the files are removed.
//!
//! A disk that went back in time becomes another member: first its new incarnation is written, then
//! the old files are moved to `earlier`.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use consensus::Member;
use serde::{Deserialize, Serialize};
use types::{Generation, Incarnation, NodeId, TenantId, TimelineId};
use wire::durable_file;

use crate::config::Config;
use crate::storage::control_file::CONTROL_FILE;

/// How long a start waits for an earlier process to let go of the directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const FORMAT_FILE: &str = "format.json";
const TIMELINES: &str = "timelines";
const KNOWN: &str = "known";
const CATALOG_VERSION_FILE: &str = "catalog_version";
const EARLIER: &str = "earlier";
/// Content of a deleted timeline's mark.
const DELETED: &str = "deleted";
/// Beginning of a retired timeline's mark; the generation follows.
const RETIRED: &str = "retired ";

/// Content of `format.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Format {
    version: u32,
    node_id: NodeId,
    tenant_id: TenantId,
    incarnation: Incarnation,
    /// The member that this disk was before, while its files have not been moved away.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    before: Option<Incarnation>,
}

/// An open data directory. No other process can use it.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// What this disk is called in every quorum.
    pub member: Member,
    /// Whether the directory was empty, and has been formatted just now.
    pub is_new: bool,
    format: Format,
    _lock: File,
}

/// What the directory says about one timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// There is a directory for it.
    Present,
    /// This member belongs to its quorum, but its files are gone.
    Lost,
    /// It was deleted.
    Deleted,
    /// This member left its quorum. The generation is the last one that it knew.
    Retired(Generation),
}

impl DataDir {
    /// Opens the directory in `config`; formats it if it is empty.
    pub fn open(config: &Config) -> anyhow::Result<DataDir> {
        let path = &config.data_dir;
        fs::create_dir_all(path.join(TIMELINES))
            .with_context(|| format!("cannot make {}", path.display()))?;
        fs::create_dir_all(path.join(KNOWN))?;
        let lock = lock(path)?;

        let (format, is_new) = match fs::read(path.join(FORMAT_FILE)) {
            Ok(content) => {
                let format = serde_json::from_slice::<Format>(&content);
                (
                    format.with_context(|| format!("{}/format.json is damaged", path.display()))?,
                    false,
                )
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                (format_empty(config)?, true)
            }
            Err(error) => return Err(error).context("cannot read format.json"),
        };

        if format.version != 1
            || format.node_id != config.node_id
            || format.tenant_id != config.tenant_id
        {
            bail!(
                "{} belongs to safekeeper {} of tenant {}",
                path.display(),
                format.node_id,
                format.tenant_id
            );
        }

        let member = Member { node_id: format.node_id, incarnation: format.incarnation };
        let mut data_dir = DataDir { path: path.clone(), member, is_new, format, _lock: lock };
        data_dir.move_earlier_files()?;
        Ok(data_dir)
    }

    /// Makes this disk another member, which has no vote until a change of the quorum admits it.
    pub fn become_another_member(&mut self) -> std::io::Result<()> {
        self.format.before = Some(self.member.incarnation);
        self.format.incarnation = Incarnation(rand::random());
        self.write_format()?;

        self.member.incarnation = self.format.incarnation;
        self.move_earlier_files()
    }

    fn write_format(&self) -> std::io::Result<()> {
        durable_file::replace(&self.path, FORMAT_FILE, &serde_json::to_vec(&self.format)?)
    }

    /// Moves the files of the member that this disk was before to `earlier`. After a crash in the
    /// middle it does what is left.
    fn move_earlier_files(&mut self) -> std::io::Result<()> {
        let Some(before) = self.format.before else { return Ok(()) };

        let target = self.path.join(EARLIER).join(before.to_string());
        fs::create_dir_all(&target)?;
        for name in [TIMELINES, KNOWN] {
            if !target.join(name).exists() {
                fs::rename(self.path.join(name), target.join(name))?;
            }
            fs::create_dir_all(self.path.join(name))?;
        }

        durable_file::sync_dir(&target)?;
        durable_file::sync_dir(&self.path.join(EARLIER))?;
        durable_file::sync_dir(&self.path)?;

        self.format.before = None;
        self.write_format()
    }

    /// Directories with what earlier members on this disk had of a timeline.
    pub fn earlier_copies(&self, id: TimelineId) -> Vec<PathBuf> {
        let members = fs::read_dir(self.path.join(EARLIER)).into_iter().flatten().flatten();
        members
            .map(|member| member.path().join(TIMELINES).join(id.to_string()))
            .filter(|dir| dir.exists())
            .collect()
    }

    /// Deletes those copies: the quorum has given this disk a newer one, or needs none.
    fn remove_earlier_copies(&self, id: TimelineId) -> std::io::Result<()> {
        for dir in self.earlier_copies(id) {
            fs::remove_dir_all(&dir)?;
            let timelines = dir.parent().unwrap_or(&dir);
            if fs::read_dir(timelines)?.next().is_none()
                && let Some(member) = timelines.parent()
            {
                fs::remove_dir_all(member)?;
            }
        }
        Ok(())
    }

    /// Where a timeline's files are, or will be.
    pub fn timeline_dir(&self, id: TimelineId) -> PathBuf {
        self.path.join(TIMELINES).join(id.to_string())
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// All timelines, after interrupted creations and deletions have been finished.
    pub fn timelines(&self) -> anyhow::Result<BTreeMap<TimelineId, Found>> {
        let ids_in = |dir: &str| -> anyhow::Result<Vec<TimelineId>> {
            let names = fs::read_dir(self.path.join(dir))?
                .map(|entry| Ok(entry?.file_name()))
                .collect::<std::io::Result<Vec<_>>>()?;
            Ok(names.iter().filter_map(|name| name.to_str()?.parse().ok()).collect())
        };

        let mut timelines = BTreeMap::new();
        for id in ids_in(KNOWN)? {
            timelines.insert(id, parse_mark(&fs::read_to_string(self.mark_path(id))?));
        }

        for id in ids_in(TIMELINES)? {
            match timelines.get(&id) {
                // A deletion was interrupted, or an attempt to join that quorum again.
                Some(Found::Deleted | Found::Retired(_)) => self.remove_files(id)?,
                // A creation was interrupted before the control file was written, or after that.
                None if !self.timeline_dir(id).join(CONTROL_FILE).exists() => {
                    self.remove_files(id)?
                }
                None => self.mark_as_known(id)?,
                Some(_) => {}
            }
            if self.timeline_dir(id).exists() {
                timelines.insert(id, Found::Present);
            }
        }

        Ok(timelines)
    }

    fn mark_path(&self, id: TimelineId) -> PathBuf {
        self.path.join(KNOWN).join(id.to_string())
    }

    /// Remembers for ever that this disk belongs to a timeline's quorum. To be called when its
    /// files are complete, and before they are reported to any other process.
    pub fn mark_as_known(&self, id: TimelineId) -> std::io::Result<()> {
        durable_file::sync_dir(&self.path.join(TIMELINES))?;
        // If the timeline was here before, its tombstone is overwritten. That must be durable, or
        // the next start would delete the new files.
        File::create(self.mark_path(id))?.sync_all()?;
        durable_file::sync_dir(&self.path.join(KNOWN))?;
        self.remove_earlier_copies(id)
    }

    /// Deletes a timeline for ever.
    pub fn delete(&self, id: TimelineId) -> std::io::Result<()> {
        self.write_tombstone(id, DELETED)
    }

    /// Ends this disk's part in a timeline's quorum, for that generation and all before it.
    /// Repeating it is harmless.
    pub fn retire(&self, id: TimelineId, generation: Generation) -> std::io::Result<()> {
        self.write_tombstone(id, &format!("{RETIRED}{generation}"))
    }

    /// Removes the tombstone of a deleted timeline. If a crash brings it back, it is removed again.
    pub fn forget(&self, id: TimelineId) -> std::io::Result<()> {
        // The deletion may have failed half-way, and a start would take files without a mark for a
        // new timeline.
        if self.timeline_dir(id).exists() {
            self.remove_files(id)?;
        }
        match fs::remove_file(self.mark_path(id)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            outcome => outcome,
        }
    }

    /// The oldest version of the catalog for which timelines are made. A damaged file refuses all,
    /// until the control plane replaces it.
    pub fn catalog_version_min(&self) -> std::io::Result<u64> {
        match fs::read(self.path.join(KNOWN).join(CATALOG_VERSION_FILE)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            content => Ok(String::from_utf8_lossy(&content?).parse().unwrap_or(u64::MAX)),
        }
    }

    /// Sets [`DataDir::catalog_version_min`] durably.
    pub fn set_catalog_version_min(&self, version: u64) -> std::io::Result<()> {
        durable_file::replace(
            &self.path.join(KNOWN),
            CATALOG_VERSION_FILE,
            version.to_string().as_bytes(),
        )
    }

    fn write_tombstone(&self, id: TimelineId, tombstone: &str) -> std::io::Result<()> {
        durable_file::replace(&self.path.join(KNOWN), &id.to_string(), tombstone.as_bytes())?;
        self.remove_earlier_copies(id)?;
        self.remove_files(id)
    }

    /// Removes a timeline's files, and leaves its mark. Only for timelines that are not in use.
    pub fn remove_files(&self, id: TimelineId) -> std::io::Result<()> {
        match fs::remove_dir_all(self.timeline_dir(id)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => durable_file::sync_dir(&self.path.join(TIMELINES)),
        }
    }
}

/// Locks the data directory. A process that has just ended, or was killed, keeps its lock until its
/// last thread is gone, so this waits for a while.
fn lock(path: &Path) -> anyhow::Result<File> {
    let lock =
        OpenOptions::new().write(true).create(true).truncate(false).open(path.join("lock"))?;

    let deadline = Instant::now() + LOCK_TIMEOUT;
    while let Err(error) = lock.try_lock() {
        if Instant::now() > deadline {
            return Err(error)
                .with_context(|| format!("another safekeeper uses {}", path.display()));
        }
        std::thread::sleep(Duration::from_millis(10));
    }

    Ok(lock)
}

/// Makes a new member of an empty directory.
fn format_empty(config: &Config) -> anyhow::Result<Format> {
    let path = &config.data_dir;
    if fs::read_dir(path.join(KNOWN))?.next().is_some() {
        bail!(
            "{} holds timelines but no format.json: it is no longer known which member of the \
             quorum this disk was. Restore that file, or empty the directory and replace the \
             member",
            path.display()
        );
    }

    let incarnation = Incarnation(rand::random());
    let format = Format {
        version: 1,
        node_id: config.node_id,
        tenant_id: config.tenant_id,
        incarnation,
        before: None,
    };
    durable_file::replace(path, FORMAT_FILE, &serde_json::to_vec(&format)?)?;

    tracing::info!(%incarnation, "formatted {}", path.display());
    Ok(format)
}

/// What a file below `known` says, if nothing else is left of its timeline.
fn parse_mark(mark: &str) -> Found {
    if mark == DELETED {
        return Found::Deleted;
    }
    let generation = mark.strip_prefix(RETIRED).and_then(|generation| generation.parse().ok());
    generation.map_or(Found::Lost, |generation| Found::Retired(Generation(generation)))
}
