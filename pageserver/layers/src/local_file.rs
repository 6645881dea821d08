//! The whole file of a layer that the object store does not have yet. It is no part of the cache,
//! so it is never evicted (hazard H-S32).

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

/// A file that is removed with its owner, so that a half-written layer leaves nothing behind.
pub struct LocalFile {
    /// Where the file is.
    pub path: PathBuf,
    /// Stays open, so that nothing is lost if somebody deletes the file (hazard H-D45).
    pub file: Arc<File>,
}

impl LocalFile {
    /// Creates an empty file.
    pub fn create(path: PathBuf) -> io::Result<LocalFile> {
        Ok(LocalFile { file: Arc::new(File::create_new(&path)?), path })
    }

    /// Reads a part of the file.
    pub async fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        read_range(&self.path, Some(self.file.clone()), range).await
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        // The file is gone if the cache has taken it over.
        if let Err(error) = fs::remove_file(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a layer's file");
        }
    }
}

/// Reads a part of the file at `path`, which may be `open` already.
pub async fn read_range(
    path: &Path,
    open: Option<Arc<File>>,
    range: Range<u64>,
) -> io::Result<Bytes> {
    if let Some(bytes) = bucket::cached::read(path, &range) {
        return Ok(bytes);
    }

    let path = path.to_owned();
    let read = move || {
        let file = open.map_or_else(|| File::open(path).map(Arc::new), Ok)?;
        let mut bytes =
            vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes.into())
    };
    tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
}
