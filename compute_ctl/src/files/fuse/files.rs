//! All files of a mount by name, made from the description of a data directory.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use pagefs::{BLOCKS_PER_SEGMENT, Contents, Object, TABLESPACES_DIRECTORY, Tree};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use types::{FileTag, Fork, Major};
use wire::compute::HandedFile;

use super::mounted_file::{MountedFile, Origin};
use super::store::Store;
use crate::files::data_directory::DataDirectory;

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

        for paged in directory.paged_files {
            for segment in 0..paged.blocks.div_ceil(BLOCKS_PER_SEGMENT).max(1) {
                let Some(path) = pagefs::path(files.major, paged.file, segment) else {
                    return Err(InvalidFile {
                        path: paged.file.to_string(),
                        reason: "Postgres has no such file".into(),
                    });
                };
                let blocks = (paged.blocks - segment * BLOCKS_PER_SEGMENT).min(BLOCKS_PER_SEGMENT);
                let origin = Origin { file: paged.source, segment };

                // Only logged files may be taken from a replica. WAL does not determine the other
                // forks, nor unlogged relations, and a standby maintains SLRUs differently.
                let is_logged = paged.file == paged.source
                    && paged.file.fork == Fork::Main
                    && paged.file.as_slru().is_none();
                let contents = Contents::remote(blocks);
                let warm = directory
                    .warm_files
                    .get(&path)
                    .filter(|warm| is_logged && warm.size == contents.size());
                let warm = warm.and_then(|warm| MountedFile::from_warm(store, origin, warm).ok());
                let file = warm.unwrap_or_else(|| MountedFile::new(store, Some(origin), contents));
                files.add(&path, Object::File(file), FILE_MODE)?;
            }
        }

        Ok(files)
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

    /// Links all files of pages into `directory`, each named by its index in the returned list.
    /// None of them may be used afterwards.
    pub fn hand_over(&self, directory: &Path) -> io::Result<Vec<HandedFile>> {
        let mut handed = Vec::new();
        for (path, file) in
            self.read().files().into_iter().filter(|(path, _)| pagefs::parse(path).is_some())
        {
            if let Some((size, remote)) =
                file.hand_over(&directory.join(handed.len().to_string()))?
            {
                handed.push(HandedFile {
                    path,
                    size,
                    remote: remote.into_iter().map(|range| [range.start, range.end]).collect(),
                });
            }
        }
        Ok(handed)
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
