//! All files of a mount by name, made from the description of a data directory.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use pagefs::{
    BLOCKS_PER_SEGMENT, Contents, Hottest, Inode, Object, Segment, TABLESPACES_DIRECTORY, Tree,
    WorkingSet,
};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Major};
use wire::compute::HandedFile;

use super::mounted_file::{MountedFile, Origin};
use super::store::Store;
use crate::files::data_directory::{DataDirectory, PagedFile, WarmFile};

/// Permissions of directories.
pub const DIRECTORY_MODE: u16 = 0o700;
const FILE_MODE: u16 = 0o600;
const LINK_MODE: u16 = 0o777;

/// A data directory that cannot be shown.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {reason}")]
pub struct InvalidFile {
    path: String,
    reason: String,
}

/// The mount's tree of names, with the file behind each name. Threads share it under a lock.
pub struct Files {
    /// The major of Postgres whose names they have.
    pub major: Major,
    tree: RwLock<Tree<Arc<MountedFile>>>,
}

/// Now, in nanoseconds since 1970.
pub fn now() -> u64 {
    nanoseconds(SystemTime::now())
}

/// `time` in nanoseconds since 1970.
pub fn nanoseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |age| age.as_nanos() as u64)
}

impl Files {
    /// No files.
    pub fn new(major: Major) -> Files {
        Files { major, tree: RwLock::new(Tree::new(DIRECTORY_MODE, now())) }
    }

    /// All of `directory`. Its paged files have nothing but remote bytes, except the warm ones.
    pub fn build(directory: DataDirectory, store: &Arc<Store>) -> Result<Files, InvalidFile> {
        let files = Files::new(directory.major);
        // Made now, so that the kernel never remembers that it does not exist.
        files.add(TABLESPACES_DIRECTORY, Object::Directory, DIRECTORY_MODE)?;
        for path in directory.directories {
            files.add(&path, Object::Directory, DIRECTORY_MODE)?;
        }
        for (path, target) in directory.links {
            let Some(target) = target.to_str() else {
                return Err(InvalidFile { path, reason: "its target is not UTF-8".into() });
            };
            files.add(&path, Object::Link(target.into()), LINK_MODE)?;
        }

        for (path, content) in directory.small_files {
            files.add_small_file(&path, &content, store)?;
        }

        // Kept files of unlogged relations take the place of the copies of their init forks.
        for (path, warm) in directory.unlogged_files.iter().flatten() {
            files.add_unlogged(path, warm, store)?;
        }
        for paged in directory.paged_files {
            if paged.file == paged.source || directory.unlogged_files.is_none() {
                files.add_paged(paged, &directory.warm_files, store)?;
            }
        }

        Ok(files)
    }

    /// Adds all segments of a fork.
    fn add_paged(
        &self,
        paged: PagedFile,
        warm_files: &BTreeMap<String, WarmFile>,
        store: &Arc<Store>,
    ) -> Result<(), InvalidFile> {
        for segment in 0..paged.blocks.div_ceil(BLOCKS_PER_SEGMENT).max(1) {
            let Some(path) = pagefs::path(self.major, paged.file, segment) else {
                return Err(InvalidFile {
                    path: paged.file.to_string(),
                    reason: "Postgres has no such file".into(),
                });
            };
            let blocks = (paged.blocks - segment * BLOCKS_PER_SEGMENT).min(BLOCKS_PER_SEGMENT);
            let origin = Origin { file: paged.source, segment };

            let mut file = MountedFile::new(store, Some(origin), Contents::remote(blocks));
            if paged.file != paged.source {
                file.set_unlogged();
            }
            let size = file.contents().size();
            if let Some(warm) = warm_files.get(&path)
                && file.is_logged()
                && warm.contents.size() == size
            {
                file = MountedFile::from_warm(store, origin, warm).unwrap_or(file);
            }
            self.add(&path, Object::File(file), FILE_MODE)?;
        }
        Ok(())
    }

    fn add_unlogged(
        &self,
        path: &str,
        warm: &WarmFile,
        store: &Arc<Store>,
    ) -> Result<(), InvalidFile> {
        let invalid = |reason: String| InvalidFile { path: path.into(), reason };
        let (tag, segment) =
            pagefs::parse(path).ok_or_else(|| invalid("it has no pages".into()))?;

        // Only a main fork has remote bytes: those that it has from the init fork.
        let origin = Origin { file: tag.with_fork(Fork::Init), segment };
        let file = MountedFile::from_warm(store, origin, warm)
            .map_err(|error| invalid(error.to_string()))?;
        file.set_unlogged();
        self.add(path, Object::File(file), FILE_MODE)
    }

    /// An empty file that is to be `name` in `parent`. If its name is that of a file of pages, the
    /// pageserver gets its pages from the WAL, unless the relation has an init fork.
    pub fn create(&self, parent: Inode, name: &str, store: &Arc<Store>) -> Arc<MountedFile> {
        let path = self.read().path_in(parent, name);
        let origin =
            path.as_deref().and_then(pagefs::parse).map(|(file, segment)| Origin { file, segment });
        let file = MountedFile::new(store, origin, Contents::created(store.read_lsn()));

        if pagefs::is_temporary(name) {
            file.set_unlogged();
        } else if !file.is_slru()
            && let Some(Origin { file: tag, .. }) = origin
        {
            let find = |fork, segment| self.find(&self.sibling(path.as_deref()?, fork, segment)?);
            if tag.fork == Fork::Init {
                (0..)
                    .map_while(|segment| find(Fork::Main, segment))
                    .for_each(|main| main.set_unlogged());
            } else if find(Fork::Init, 0).is_some() {
                file.set_unlogged();
            }
        }
        file
    }

    /// The path of another file of the relation that `path` belongs to. The directory of a
    /// tablespace that was made in place is not where a start would put it.
    pub fn sibling(&self, path: &str, fork: Fork, segment: u32) -> Option<String> {
        let usual = pagefs::path(self.major, pagefs::parse(path)?.0.with_fork(fork), segment)?;
        Some(format!("{}/{}", path.rsplit_once('/')?.0, usual.rsplit_once('/')?.1))
    }

    fn add(
        &self,
        path: &str,
        object: Object<Arc<MountedFile>>,
        mode: u16,
    ) -> Result<(), InvalidFile> {
        let added = self.write().add_path(path, object, mode, DIRECTORY_MODE, now());
        added
            .map(drop)
            .map_err(|error| InvalidFile { path: path.into(), reason: error.to_string() })
    }

    /// Adds a file with this `content`.
    pub fn add_small_file(
        &self,
        path: &str,
        content: &[u8],
        store: &Arc<Store>,
    ) -> Result<(), InvalidFile> {
        let file = MountedFile::new(store, None, Contents::default());
        file.write(0, content)
            .map_err(|error| InvalidFile { path: path.into(), reason: error.to_string() })?;
        self.add(path, Object::File(file), FILE_MODE)
    }

    /// The tree of names, to read.
    pub fn read(&self) -> RwLockReadGuard<'_, Tree<Arc<MountedFile>>> {
        self.tree.read()
    }

    /// The tree of names, to change.
    pub fn write(&self) -> RwLockWriteGuard<'_, Tree<Arc<MountedFile>>> {
        self.tree.write()
    }

    /// The file at `path`, if there is one.
    pub fn find(&self, path: &str) -> Option<Arc<MountedFile>> {
        let tree = self.read();
        match &tree.node(tree.resolve(path)?)?.object {
            Object::File(file) => Some(file.clone()),
            Object::Directory | Object::Link(_) => None,
        }
    }

    /// The content of the file at `path`, if there is one. Every byte must be local.
    pub fn read_small_file(&self, path: &str) -> io::Result<Option<Bytes>> {
        self.find(path).map(|file| file.read_whole()).transpose()
    }

    /// Links the files of pages into `directory`, each named by its index in the returned list.
    /// None of them may be used afterwards.
    ///
    /// Files are left out if the list would get more than `gaps_max` gaps between local pages.
    pub fn hand_over(&self, directory: &Path, gaps_max: usize) -> io::Result<Vec<HandedFile>> {
        let mut handed = Vec::new();
        let mut gaps_left = gaps_max;
        for (path, file) in
            self.read().files().into_iter().filter(|(path, _)| pagefs::parse(path).is_some())
        {
            let link = directory.join(handed.len().to_string());
            let linked = file.hand_over(&link, |contents| (contents.size(), contents.hand_over()));
            let Some((size, remote)) = linked? else { continue };
            if let Some(left) = gaps_left.checked_sub(remote.len()) {
                gaps_left = left;
                let remote = remote.into_iter().map(|range| [range.start, range.end]).collect();
                handed.push(HandedFile { path, size, remote });
            } else {
                std::fs::remove_file(link)?;
            }
        }
        Ok(handed)
    }

    /// The files that take space on the local disk, or in scratch objects.
    pub fn on_disk(&self) -> Vec<(Inode, Arc<MountedFile>)> {
        // A file's lock may be held for a write to the disk, and the tree's must not wait for that.
        let mut all: Vec<_> =
            self.read().inodes().map(|(inode, file)| (inode, file.clone())).collect();
        all.retain(|(_, file)| {
            let contents = file.contents();
            contents.disk_bytes() > 0 || !contents.extents().is_empty()
        });
        all
    }

    /// The file that holds a segment.
    pub fn find_segment(&self, (tag, number): Segment) -> Option<Arc<MountedFile>> {
        self.find(&pagefs::path(self.major, tag, number)?)
    }

    /// All segments that the pageserver has, each with its number of blocks.
    pub fn segments(&self) -> Vec<(Segment, BlockNumber)> {
        let all = Vec::from_iter(self.read().inodes().map(|(_, file)| file.clone()));
        let logged = all.into_iter().filter(|file| !file.is_unlogged());
        let segment = |file: Arc<MountedFile>| {
            let origin = file.origin()?;
            Some((
                (origin.file, origin.segment),
                (file.contents().size() / BLOCK_SIZE as u64) as BlockNumber,
            ))
        };
        logged.filter_map(segment).collect()
    }

    /// The blocks that were used last, of those that the pageserver has.
    pub fn working_set(&self, hottest: Hottest) -> WorkingSet {
        let of_file = |(_, file): (Inode, Arc<MountedFile>)| {
            let Origin { file: tag, segment } = file.origin()?;
            let chunks = Vec::from_iter(file.contents().in_use());
            Some(chunks.into_iter().map(move |chunk| ((tag, segment), chunk)))
        };
        let logged = self.on_disk().into_iter().filter(|(_, file)| !file.is_unlogged());
        WorkingSet::new(hottest, logged.filter_map(of_file).flatten())
    }

    /// Files of pages in which anything was written since the mount.
    ///
    /// The kernel tells of writes with a delay, but at the latest when the last process that has a
    /// file open closes it.
    pub fn written(&self) -> Vec<FileTag> {
        let tree = self.read();
        let changed = tree.files().into_iter().filter(|(_, file)| file.contents().has_changed());

        let mut written: Vec<FileTag> =
            changed.filter_map(|(path, _)| pagefs::parse(&path).map(|(file, _)| file)).collect();
        written.sort_unstable();
        written.dedup();
        written
    }
}
