//! A cluster's directory that was renamed or copied.
//!
//! `cluster.toml` names the object store by its absolute path, also if the store lies inside the
//! directory. In a copy, that path leads into the original's store, and the two clusters would
//! overwrite each other's catalog and delete each other's layers. So objects that came along with
//! the directory take the place of those that the file names.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use types::TenantId;

/// The folder below a cluster's directory that is its object store, unless it was given another.
pub const OBJECTS_DIR: &str = "objects";

/// What a directory says about its cluster.
pub struct Place<'a> {
    /// Where the directory is now.
    pub dir: &'a Path,
    /// Where it was at its last start. Earlier versions did not record that.
    pub recorded_dir: Option<PathBuf>,
    /// The cluster's name in the object store.
    pub tenant_id: TenantId,
    /// The URL in its settings.
    pub object_store: &'a str,
}

impl Place<'_> {
    /// Where the directory was before, if it was elsewhere. `is_cluster` tells whether a directory
    /// holds a cluster.
    pub fn former_dir(&self, is_cluster: fn(&Path) -> bool) -> Option<PathBuf> {
        let former = self.recorded_dir.clone().or_else(|| {
            // A directory that exists and holds no cluster may be the mount point of a store to
            // which the objects were moved.
            let parent = self.folder().filter(|folder| folder.ends_with(OBJECTS_DIR))?.parent()?;
            let is_former = is_cluster(parent) || !parent.exists();
            (is_former && self.dir.join(OBJECTS_DIR).exists()).then(|| parent.to_owned())
        })?;
        (!is_same_dir(&former, self.dir)).then_some(former)
    }

    /// The URL of the objects that came along from `former_dir`, if any did.
    pub fn own_store(&self, former_dir: &Path) -> Option<String> {
        let named = self.folder()?;
        let own = self.dir.canonicalize().ok()?.join(named.strip_prefix(former_dir).ok()?);
        // A link to another disk is copied as a link.
        let has_objects =
            own.join(self.tenant_id.to_string()).is_dir() && !is_same_dir(&own, named);
        has_objects.then(|| format!("file://{}", own.display()))
    }

    fn folder(&self) -> Option<&Path> {
        self.object_store.strip_prefix("file://").map(Path::new)
    }
}

/// A folder of a role that `dir` has in common with `original`: a link to another disk is copied as
/// a link.
pub fn shared_folder(dir: &Path, original: &Path) -> Option<PathBuf> {
    let names = dir.read_dir().ok()?.flatten().map(|entry| PathBuf::from(entry.file_name()));
    let mut folders = names.flat_map(|name| [name.clone(), name.join("data")]);
    folders
        .find(|name| dir.join(name).is_dir() && is_same_dir(&dir.join(name), &original.join(name)))
}

/// Links and mounts can give one directory several paths.
fn is_same_dir(one: &Path, other: &Path) -> bool {
    let identity = |dir: &Path| dir.metadata().ok().map(|found| (found.dev(), found.ino()));
    identity(one).is_some_and(|found| Some(found) == identity(other))
}
