//! Files on local disk that hold the bytes of mounted ones. They are made when they are first
//! needed, and only some are open at a time.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

/// All local files of a mount.
pub struct LocalFiles {
    directory: Arc<Path>,
    next_number: AtomicU64,
    /// Files with an open handle, oldest first.
    open: Mutex<VecDeque<Weak<LocalFile>>>,
    open_max: usize,
}

/// One local file. Its file, if it was ever made, is removed when this is dropped.
pub struct LocalFile {
    directory: Arc<Path>,
    /// The file's name.
    pub number: u64,
    /// `None` before it is first opened, and after it was closed in favour of others.
    handle: Mutex<Option<Arc<File>>>,
    /// The file has been on disk. If it is missing now, its bytes are lost, and a new file would
    /// show zeros in their place (hazard H-D45).
    is_made: AtomicBool,
}

impl LocalFiles {
    /// Uses `directory`, which must be empty or missing, and keeps at most `open_max` files open.
    pub fn new(directory: PathBuf, open_max: usize) -> io::Result<LocalFiles> {
        std::fs::create_dir_all(&directory)?;
        if std::fs::read_dir(&directory)?.next().is_some() {
            return Err(io::Error::other(format!(
                "{} is not empty: files of an earlier compute must not be used",
                directory.display()
            )));
        }

        Ok(LocalFiles {
            directory: directory.into(),
            next_number: AtomicU64::new(1),
            open: Mutex::default(),
            open_max,
        })
    }

    /// A new file, which does not exist on disk yet.
    pub fn add(&self) -> Arc<LocalFile> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        Arc::new(LocalFile {
            directory: self.directory.clone(),
            number,
            handle: Mutex::default(),
            is_made: AtomicBool::new(false),
        })
    }

    /// Opens `file`, if it is not open. If too many files are open then, the one that has been open
    /// longest is closed; it opens again when needed.
    pub fn open(&self, file: &Arc<LocalFile>) -> io::Result<Arc<File>> {
        let mut handle = file.handle();
        if let Some(opened) = &*handle {
            return Ok(opened.clone());
        }

        let is_new = !file.is_made.load(Ordering::Relaxed);
        let opened = Arc::new(
            OpenOptions::new()
                .read(true)
                .write(true)
                .create(is_new)
                .truncate(false)
                .open(file.path())?,
        );
        file.is_made.store(true, Ordering::Relaxed);
        *handle = Some(opened.clone());
        drop(handle);

        let mut open = self.open.lock();
        open.push_back(Arc::downgrade(file));
        let oldest = if open.len() > self.open_max { open.pop_front() } else { None };
        drop(open);
        if let Some(oldest) = oldest.and_then(|oldest| oldest.upgrade()) {
            oldest.handle().take();
        }
        Ok(opened)
    }
}

impl LocalFile {
    fn handle(&self) -> MutexGuard<'_, Option<Arc<File>>> {
        self.handle.lock()
    }

    /// Takes the file at `path` for its content.
    pub fn adopt(&self, path: &Path) -> io::Result<()> {
        self.is_made.store(true, Ordering::Relaxed);
        std::fs::rename(path, self.path())
    }

    /// Whether it has been on disk.
    pub fn is_made(&self) -> bool {
        self.is_made.load(Ordering::Relaxed)
    }

    /// Where it is, once it was opened.
    pub fn path(&self) -> PathBuf {
        self.directory.join(self.number.to_string())
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if self.is_made() {
            let _ = std::fs::remove_file(self.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// H-D45
    #[test]
    fn a_deleted_file_does_not_come_back_empty() {
        let dir = tempfile::tempdir().unwrap();
        let files = LocalFiles::new(dir.path().join("cache"), 1).unwrap();
        let closed = files.add();
        let other = files.add();
        let adopted = files.add();

        files.open(&closed).unwrap();
        files.open(&other).unwrap();
        std::fs::write(dir.path().join("warm"), "pages").unwrap();
        adopted.adopt(&dir.path().join("warm")).unwrap();

        for file in [closed, adopted] {
            std::fs::remove_file(file.path()).unwrap();
            assert_eq!(files.open(&file).unwrap_err().kind(), io::ErrorKind::NotFound);
        }
    }
}
