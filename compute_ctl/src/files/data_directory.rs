//! A data directory before it exists: everything that Postgres finds when it starts, described but
//! not written.
//!
//! It is made from the pageserver's snapshot. `fuse` shows it lazily, `eager` writes it into a
//! plain directory; neither knows of WAL, checkpoints or configuration.
//!
//! Pure: no IO.

mod uncommitted;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use pagefs::{Contents, TABLESPACES_DIRECTORY};
use pgformat::control::{ControlFile, DbState};
use pgformat::layout::tablespace_directory;
use types::{BlockNumber, FileTag, Fork, Lsn, Major, Oid};
use wire::pages::Snapshot;

pub use self::uncommitted::Uncommitted;

/// Every directory that Postgres needs at some time, even if only at the first checkpoint.
pub const DIRECTORIES: &[&str] = &[
    "base",
    "global",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_logical/mappings",
    "pg_logical/snapshots",
    "pg_multixact",
    "pg_multixact/members",
    "pg_multixact/offsets",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_tblspc",
    "pg_twophase",
    "pg_xact",
    TABLESPACES_DIRECTORY,
];

/// The snapshot contradicts itself, or wants a file outside the data directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the snapshot is damaged: {0}")]
pub struct DamagedSnapshot(pub String);

/// All of PGDATA. Paths are relative to it, without a leading slash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataDirectory {
    /// The major of Postgres that it is for.
    pub major: Major,
    /// Paged files have their content as of this LSN.
    pub base_lsn: Lsn,
    /// Every directory, parents before what is in them. Mode 0700.
    pub directories: Vec<String>,
    /// Symbolic links, and the absolute paths to which they lead.
    pub links: Vec<(String, PathBuf)>,
    /// Ordinary files with their whole content. Mode 0600.
    pub small_files: Vec<(String, Bytes)>,
    /// Relation forks and SLRU segments.
    pub paged_files: Vec<PagedFile>,
    /// What a replica or the last primary had of them as of `base_lsn`, by path.
    pub warm_files: BTreeMap<String, WarmFile>,
    /// All files of all unlogged relations but their init forks, if the last primary has left them.
    pub unlogged_files: Option<BTreeMap<String, WarmFile>>,
}

/// A file of which some bytes are on local disk already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WarmFile {
    /// The file that holds those bytes. The code that uses them moves this file.
    pub content: PathBuf,
    /// Its size, and which bytes are there.
    pub contents: Contents,
}

/// A file of pages whose content the pageserver has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PagedFile {
    /// Which file Postgres sees.
    pub file: FileTag,
    /// Which file's pages it has to begin with. Another one only for unlogged relations, whose main
    /// fork starts as a copy of their init fork.
    pub source: FileTag,
    /// Its size. A fork is cut into segment files of 131072 blocks (1 GiB), as Postgres does.
    pub blocks: BlockNumber,
}

impl DataDirectory {
    /// The data directory that `snapshot` describes, with `control` as its control file and the
    /// files of `configuration` in place of its own. A primary, whose control file says "shut
    /// down", gets no [`Uncommitted`] files: its boot record comes with their deletion.
    ///
    /// It will stand at `data_dir`. `links` say what is elsewhere on plain disk: `pg_wal` and
    /// temporary files.
    pub fn from_snapshot(
        snapshot: &Snapshot,
        control: &ControlFile,
        data_dir: &Path,
        links: Vec<(String, PathBuf)>,
        configuration: Vec<(String, Bytes)>,
    ) -> Result<DataDirectory, DamagedSnapshot> {
        // A replica must see these files: their transactions may still commit.
        let is_primary = control.state == DbState::ShutDown;
        let deleted = if is_primary {
            Uncommitted::of(snapshot).map_err(DamagedSnapshot)?
        } else {
            Uncommitted::default()
        };

        let (mut small_files, mut tablespaces) =
            small_files(snapshot, |path| deleted.has_small_file(path, control.major))?;
        small_files
            .insert("global/pg_control".into(), Bytes::copy_from_slice(&control.encode()[..]));
        small_files.extend(configuration);

        let mut paged_files = paged_files(&snapshot.files);
        paged_files.retain(|paged| !deleted.has_file(paged.file));

        let is_builtin =
            |spc| matches!(spc, 0 | FileTag::DEFAULT_TABLESPACE | FileTag::GLOBAL_TABLESPACE);
        tablespaces
            .extend(paged_files.iter().map(|paged| paged.file.spc).filter(|spc| !is_builtin(*spc)));
        let mut links = links;
        links.extend(tablespaces.iter().map(|oid| {
            let target = data_dir.join(TABLESPACES_DIRECTORY).join(oid.to_string());
            (format!("pg_tblspc/{oid}"), target)
        }));

        let mut directories: BTreeSet<String> =
            DIRECTORIES.iter().map(|path| (*path).to_owned()).collect();
        for oid in tablespaces {
            let path =
                format!("{TABLESPACES_DIRECTORY}/{oid}/{}", tablespace_directory(control.major));
            directories.extend(parents(&path).map(str::to_owned));
            directories.insert(path);
        }
        for path in small_files.keys() {
            directories.extend(parents(path).map(str::to_owned));
        }
        // One file for each directory. Postgres has all files of a database or none; of SLRUs, not
        // every fork.
        let is_beside = |a: &PagedFile, b: &PagedFile| {
            a.file.spc != 0 && (a.file.spc, a.file.db) == (b.file.spc, b.file.db)
        };
        for paged in paged_files.chunk_by(is_beside).flat_map(<[PagedFile]>::first) {
            let path = pagefs::path(control.major, paged.file, 0)
                .ok_or_else(|| DamagedSnapshot(format!("it has a file {}", paged.file)))?;
            directories.extend(parents(&path).map(str::to_owned));
        }

        Ok(DataDirectory {
            major: control.major,
            base_lsn: snapshot.lsn,
            directories: directories.into_iter().collect(),
            links,
            small_files: small_files.into_iter().collect(),
            paged_files,
            warm_files: BTreeMap::new(),
            unlogged_files: None,
        })
    }
}

/// The small files with the paths that they will have, and the tablespaces that show in the
/// snapshot's paths.
fn small_files(
    snapshot: &Snapshot,
    is_left_out: impl Fn(&str) -> bool,
) -> Result<(BTreeMap<String, Bytes>, BTreeSet<Oid>), DamagedSnapshot> {
    let mut files = BTreeMap::new();
    let mut tablespaces = BTreeSet::new();
    for (path, content) in snapshot.small_files.iter().filter(|(path, _)| !is_left_out(path)) {
        let path = checked_path(path)?;
        let Some(in_tablespaces) = path.strip_prefix("pg_tblspc/") else {
            files.insert(path.to_owned(), content.clone());
            continue;
        };
        match in_tablespaces.split_once('/') {
            // A tablespace itself comes as a file with its location, which is ignored here
            // (hazard H-P9).
            None => drop(tablespaces.insert(parse_oid(in_tablespaces)?)),
            Some((oid, below)) => {
                tablespaces.insert(parse_oid(oid)?);
                files.insert(format!("{TABLESPACES_DIRECTORY}/{oid}/{below}"), content.clone());
            }
        }
    }
    Ok((files, tablespaces))
}

/// A path below PGDATA that cannot lead out of it.
fn checked_path(path: &str) -> Result<&str, DamagedSnapshot> {
    let is_plain = !path.is_empty()
        && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
        && !path.contains('\0');
    if is_plain { Ok(path) } else { Err(DamagedSnapshot(format!("it has a file {path:?}"))) }
}

fn parse_oid(text: &str) -> Result<Oid, DamagedSnapshot> {
    text.parse().map_err(|_| DamagedSnapshot(format!("it has a tablespace {text:?}")))
}

/// Every directory above `path`, outermost first.
fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(at, _)| &path[..at])
}

/// Unlogged relations start empty: as a copy of their init fork, without free space and visibility
/// maps (hazard H-P15).
fn paged_files(files: &[(FileTag, u32)]) -> Vec<PagedFile> {
    let unlogged: BTreeSet<FileTag> = files
        .iter()
        .filter(|(file, _)| file.fork == Fork::Init)
        .map(|(file, _)| file.with_fork(Fork::Main))
        .collect();

    let mut paged = Vec::with_capacity(files.len());
    for &(file, blocks) in files {
        if file.fork == Fork::Init {
            paged.push(PagedFile { file: file.with_fork(Fork::Main), source: file, blocks });
        } else if unlogged.contains(&file.with_fork(Fork::Main)) {
            continue;
        }
        paged.push(PagedFile { file, source: file, blocks });
    }

    paged.sort_unstable();
    paged
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: FileTag = FileTag::new(1663, 5, 16384, Fork::Main);

    /// H-P15: a main fork of size zero makes every use of an unlogged index fail.
    #[test]
    fn unlogged_relations_begin_as_their_init_fork() {
        let files = [
            (TABLE, 0),
            (TABLE.with_fork(Fork::Fsm), 3),
            (TABLE.with_fork(Fork::Vm), 1),
            (TABLE.with_fork(Fork::Init), 2),
        ];
        let other = FileTag { rel: 1, ..TABLE };
        let files = [&files[..], &[(other, 9), (other.with_fork(Fork::Fsm), 3)]].concat();
        let mine = |file, source, blocks| PagedFile { file, source, blocks };

        assert_eq!(
            paged_files(&files),
            [
                mine(other, other, 9),
                mine(other.with_fork(Fork::Fsm), other.with_fork(Fork::Fsm), 3),
                mine(TABLE, TABLE.with_fork(Fork::Init), 2),
                mine(TABLE.with_fork(Fork::Init), TABLE.with_fork(Fork::Init), 2),
            ]
        );
    }

    /// H-D5: what tenants can influence never names a file outside the data directory.
    #[test]
    fn no_file_leaves_the_data_directory() {
        for path in ["", "/etc/passwd", "../x", "base/../../x", "a//b", "./a", "a/", "a\0"] {
            assert!(checked_path(path).is_err(), "{path:?}");
        }
        assert_eq!(checked_path("base/5/PG_VERSION"), Ok("base/5/PG_VERSION"));
        assert_eq!(parents("base/5/PG_VERSION").collect::<Vec<_>>(), ["base", "base/5"]);
    }
}
