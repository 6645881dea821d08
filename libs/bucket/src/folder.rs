//! A folder as an object store: the default, on one machine.
//!
//! An object is written to `.tmp/`, synced, and then gets its name by link(2), which refuses an
//! existing one; then the directory is synced. Dying or failing before the link leaves a temporary
//! file, which a later put of any process removes; dying after it leaves the whole object. A torn
//! object cannot hold a name (hazard H-D10). If the name is taken, the directory is synced as well,
//! so that "exists" stays true after a power cut.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::outage::Cause;
use crate::requests::{self, Kind};
use crate::{Bucket, BucketError, Put, cached};

/// A temporary file that is older than this and that no writer has locked is abandoned. This is
/// also the interval at which puts sweep for such files.
const ABANDONED: Duration = Duration::from_secs(5);
/// The same where the file system has no locks. Nothing writes one object for this long.
const ABANDONED_WITHOUT_LOCKS: Duration = Duration::from_secs(24 * 3600);
/// Most directories that are remembered as durable. Deleted timelines would fill the memory with
/// theirs.
const DURABLE_DIRS_MAX: usize = 50_000;
/// The folder for temporary files, which the first put makes.
pub const TEMPORARY: &str = ".tmp";
/// How much of a file is copied at a time.
const COPY_BYTES: usize = 256 << 10;

/// Objects as files below one folder. Several processes of one machine may share it.
pub struct Folder {
    shared: Arc<Shared>,
    /// Whether small reads may skip the blocking thread: see [`cached::is_on_local_disk`].
    is_on_local_disk: bool,
}

struct Shared {
    root: PathBuf,
    /// The folder was missing or empty when it was opened, and has not been seen with content
    /// since. It reads as an empty store, and the first put makes it.
    is_new: AtomicBool,
    /// Whether a put of this process has made sure that the folder for temporary files exists.
    is_prepared: AtomicBool,
    /// Directories whose names are durable in the directories above them.
    durable_dirs: Mutex<BTreeSet<PathBuf>>,
    /// When this process last swept for temporary files that are left over.
    swept_at: Mutex<Option<Instant>>,
}

/// Every part of a key must be a plain name, so that no key leads out of the folder or into `.tmp`.
fn check_key(key: &str) -> Result<(), BucketError> {
    let plain = |part: &str| {
        !part.is_empty()
            && !part.starts_with('.')
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    if key.len() <= 1000 && key.split('/').all(plain) {
        Ok(())
    } else {
        Err(BucketError::Refused(format!("'{key}' is not a valid key").into()))
    }
}

impl Folder {
    /// Opens the folder, and changes nothing there: it may be the bare mount point of a store.
    pub async fn open(root: &Path) -> Result<Folder, BucketError> {
        let shared = Arc::new(Shared {
            root: root.into(),
            is_new: AtomicBool::new(false),
            is_prepared: AtomicBool::new(false),
            durable_dirs: Mutex::default(),
            swept_at: Mutex::default(),
        });
        let mut folder = Folder { shared, is_on_local_disk: false };
        let inspect = |shared: &Shared, _: &str| {
            // A folder that cannot be read is an outage, which each request reports.
            shared
                .is_new
                .store(shared.has_content().is_ok_and(|has_any| !has_any), Ordering::Relaxed);
            let nearest = shared.root.ancestors().find(|dir| dir.exists());
            Ok(nearest.is_some_and(cached::is_on_local_disk))
        };
        folder.is_on_local_disk = folder.run("", inspect).await?;
        Ok(folder)
    }

    async fn run<T: Send + 'static>(
        &self,
        key: &str,
        work: impl FnOnce(&Shared, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<T, BucketError> {
        let shared = self.shared.clone();
        let key = key.to_owned();
        let task = tokio::task::spawn_blocking(move || {
            work(&shared, &key).map_err(|error| shared.bucket_error(&key, &error))
        });
        let outcome =
            task.await.map_err(|error| BucketError::Unavailable(error.to_string().into()));
        outcome?.map_err(BucketError::counted)
    }

    async fn run_put<T: Send + 'static>(
        &self,
        key: &str,
        work: impl FnOnce(&Shared, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<T, BucketError> {
        check_key(key)?;
        requests::count(Kind::Put);
        // "Not found" here means that the folder itself went away.
        self.run(key, work).await.map_err(|error| match error {
            BucketError::NotFound(_) => self.shared.gone().counted(),
            error => error,
        })
    }
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

impl Shared {
    /// Sorts an error by what the caller can do about it.
    fn bucket_error(&self, key: &str, error: &io::Error) -> BucketError {
        let address = self.root.display().to_string();
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory if self.is_gone() => self.gone(),
            ErrorKind::NotFound => BucketError::NotFound(key.into()),
            ErrorKind::PermissionDenied => {
                BucketError::Refused(Cause::FolderDenied.sentence(&address, key))
            }
            ErrorKind::ReadOnlyFilesystem => {
                BucketError::Refused(Cause::FolderReadOnly.sentence(&address, ""))
            }
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                BucketError::Unavailable(Cause::Full.sentence(&address, ""))
            }
            // These concern one object.
            ErrorKind::UnexpectedEof | ErrorKind::IsADirectory => BucketError::Unavailable(
                format!("'{key}' cannot be read from the object store {address}: {error}").into(),
            ),
            _ => BucketError::Unavailable(
                Cause::FolderFailed.sentence(&address, format!("{error} {key}").trim_end()),
            ),
        }
    }

    fn has_content(&self) -> io::Result<bool> {
        match fs::read_dir(&self.root) {
            Ok(mut entries) => Ok(entries.next().is_some()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether the folder was moved away, or is a bare mount point. In that case "no such object"
    /// would be a lie. A store that was written to is never empty: it holds at least the folder for
    /// temporary files.
    fn is_gone(&self) -> bool {
        // In this order: the flag falls only after a first put has made the folder.
        let is_new = self.is_new.load(Ordering::Acquire);
        match self.has_content() {
            Ok(true) => {
                self.is_new.store(false, Ordering::Release);
                false
            }
            Ok(false) => !is_new,
            Err(_) => true,
        }
    }

    fn gone(&self) -> BucketError {
        BucketError::Unavailable(Cause::FolderGone.sentence(&self.root.display().to_string(), ""))
    }

    /// Before the first put, makes the folder with the one for temporary files. If that is missing
    /// later, the whole store is gone, and nothing must be created in its place.
    fn prepare(&self) -> io::Result<()> {
        let temporary = self.root.join(TEMPORARY);
        if self.is_prepared.load(Ordering::Acquire) {
            return fs::metadata(&temporary).map(drop);
        }
        if self.is_gone() {
            return Err(ErrorKind::NotFound.into());
        }

        fs::create_dir_all(&temporary)?;
        self.is_new.store(false, Ordering::Release);

        // The folders above an object decide who may read it, but temporary files lie in none of
        // those, so this folder is closed to all who may not write to it. With those who may, it is
        // shared on purpose.
        let mode = fs::metadata(&temporary)?.permissions().mode();
        let closed = match (mode & 0o020, mode & 0o002) {
            (0, 0) => 0o077,
            (_, 0) => 0o007,
            _ => 0,
        };
        if mode & closed != 0 {
            // Another user's folder is that user's to guard.
            let _ = fs::set_permissions(&temporary, fs::Permissions::from_mode(mode & !closed));
        }

        self.is_prepared.store(true, Ordering::Release);
        Ok(())
    }

    /// Removes the temporary files of puts that died or failed. Removing one too many is harmless:
    /// its put fails, and is repeated.
    fn sweep(&self) {
        let mut swept_at = self.swept_at.lock();
        if swept_at.is_some_and(|swept_at| swept_at.elapsed() < ABANDONED) {
            return;
        }
        *swept_at = Some(Instant::now());
        drop(swept_at);

        // Errors do not count: another process may finish and remove its file at any moment, and
        // the next sweep tries again.
        for path in fs::read_dir(self.root.join(TEMPORARY))
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
        {
            if is_abandoned(&path).unwrap_or(false) {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// Makes `path` below the root with all its parents, each name durable in the directory above
    /// it.
    fn make_dir(&self, path: &Path) -> io::Result<()> {
        let is_durable = |path: &Path| self.durable_dirs.lock().contains(path);
        if path == self.root || is_durable(path) {
            return Ok(());
        }

        let parent = path.parent().unwrap_or(&self.root);
        self.make_dir(parent)?;
        match fs::create_dir(path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => sync_dir(parent)?,
        }

        self.durable_dirs.lock().insert(path.into());
        Ok(())
    }

    /// Forgets which directories are durable, if another process has removed `path` or there are
    /// too many.
    fn check_durable_dirs(&self, path: &Path) {
        let mut dirs = self.durable_dirs.lock();
        let was_removed = dirs.contains(path) && !path.is_dir();
        if was_removed || dirs.len() > DURABLE_DIRS_MAX {
            dirs.clear();
        }
    }

    /// `fill` writes the content.
    fn put(&self, key: &str, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<Put> {
        self.prepare()?;
        self.sweep();

        let path = self.root.join(key);
        let parent = path.parent().unwrap_or(&self.root);
        self.check_durable_dirs(parent);
        self.make_dir(parent)?;

        if path.exists() {
            return sync_dir(parent).map(|()| Put::Exists);
        }

        let temporary = self.root.join(TEMPORARY).join(format!("{:032x}", rand::random::<u128>()));
        let written = write_new(&temporary, fill).and_then(|_locked| {
            match fs::hard_link(&temporary, &path) {
                Ok(()) => Ok(Put::Created),
                Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(Put::Exists),
                Err(error) => Err(error),
            }
        });
        let removed = fs::remove_file(&temporary);

        let put = written?;
        sync_dir(parent)?;
        removed?;
        Ok(put)
    }

    /// Adds the keys below `folder` whose next part starts with `start`, in the order of their
    /// bytes.
    fn walk(
        &self,
        folder: &str,
        start: &str,
        limit: usize,
        keys: &mut Vec<String>,
    ) -> io::Result<()> {
        for name in self.names(folder)? {
            if keys.len() >= limit {
                break;
            }
            if !name.starts_with(start) {
                continue;
            }
            let path = format!("{folder}{name}");
            if name.ends_with('/') { self.walk(&path, "", limit, keys)? } else { keys.push(path) }
        }
        Ok(())
    }

    fn sizes(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let mut keys = Vec::new();
        self.walk(folder, "", usize::MAX, &mut keys)?;

        let mut sizes = Vec::new();
        for key in keys {
            match fs::metadata(self.root.join(&key)) {
                Ok(file) => sizes.push((key, file.len())),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(sizes)
    }

    fn remove_empty_folders(&self, folder: &str) -> io::Result<()> {
        for name in self.names(folder)?.iter().filter(|name| name.ends_with('/')) {
            self.remove_empty_folders(&format!("{folder}{name}"))?;
        }
        match fs::remove_dir(self.root.join(folder)) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) =>
            {
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// What lies directly in `folder`; folders end in `/`, so that the names sort as whole keys do.
    fn names(&self, folder: &str) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.root.join(folder)) {
            Err(error) if error.kind() == ErrorKind::NotFound && !self.is_gone() => {
                return Ok(Vec::new());
            }
            entries => entries?,
        };

        let mut names = Vec::new();
        for entry in entries {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            if !name.starts_with('.') {
                names.push(if entry.file_type()?.is_dir() { name + "/" } else { name });
            }
        }
        names.sort_unstable();
        Ok(names)
    }
}

/// Writes a temporary file, which stays locked while the result is open.
fn write_new(path: &Path, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create_new(true).open(path)?;
    // Without locks, its age alone protects it.
    let _ = file.try_lock();
    fill(&file)?;
    file.sync_all().map(|()| file)
}

/// Copies the first `len` bytes of a file. `is_unreadable` tells whose fault an error is.
fn copy(from: &File, len: u64, mut to: &File, is_unreadable: &mut bool) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BYTES];
    for offset in (0..len).step_by(COPY_BYTES) {
        let part = &mut buffer[..(len - offset).min(COPY_BYTES as u64) as usize];
        from.read_exact_at(part, offset).inspect_err(|_| *is_unreadable = true)?;
        to.write_all(part)?;
    }
    Ok(())
}

fn is_abandoned(temporary: &Path) -> io::Result<bool> {
    let age = fs::metadata(temporary)?.modified()?.elapsed().unwrap_or_default();
    if age <= ABANDONED {
        return Ok(false);
    }

    Ok(match File::open(temporary)?.try_lock_shared() {
        Ok(()) => true,
        Err(TryLockError::WouldBlock) => false,
        Err(TryLockError::Error(_)) => age > ABANDONED_WITHOUT_LOCKS,
    })
}

#[async_trait]
impl Bucket for Folder {
    async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<Put, BucketError> {
        self.run_put(key, move |shared, key| shared.put(key, |mut file| file.write_all(&bytes)))
            .await
    }

    async fn put_file_if_absent(
        &self,
        key: &str,
        file: Arc<File>,
        len: u64,
    ) -> Result<Option<Put>, BucketError> {
        self.run_put(key, move |shared, key| {
            let mut is_unreadable = false;
            let put = shared.put(key, |to| copy(&file, len, to, &mut is_unreadable));
            if is_unreadable { Ok(None) } else { put.map(Some) }
        })
        .await
    }

    async fn get(&self, key: &str) -> Result<Bytes, BucketError> {
        check_key(key)?;
        requests::count(Kind::Get);
        self.run(key, |shared, key| fs::read(shared.root.join(key)).map(Bytes::from)).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        check_key(key)?;
        requests::count(Kind::Get);

        if self.is_on_local_disk
            && let Some(bytes) = cached::read(&self.shared.root.join(key), &range)
        {
            return Ok(bytes);
        }

        self.run(key, move |shared, key| {
            let file = File::open(shared.root.join(key))?;
            if range.start > range.end || range.end > file.metadata()?.len() {
                return Err(io::Error::new(
                    ErrorKind::UnexpectedEof,
                    format!("bytes {}..{} are not there", range.start, range.end),
                ));
            }

            let mut bytes =
                vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
            file.read_exact_at(&mut bytes, range.start)?;
            Ok(Bytes::from(bytes))
        })
        .await
    }

    /// Not counted as a request: a guard asks around each of them.
    async fn contains(&self, key: &str) -> Result<bool, BucketError> {
        check_key(key)?;
        if self.is_on_local_disk && self.shared.root.join(key).exists() {
            return Ok(true);
        }

        match self.run(key, |shared, key| fs::metadata(shared.root.join(key))).await {
            Ok(_) => Ok(true),
            Err(BucketError::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn list(&self, prefix: &str, limit: usize) -> Result<Vec<String>, BucketError> {
        let split = prefix.rfind('/').map_or(0, |slash| slash + 1);
        if split > 0 {
            check_key(&prefix[..split - 1])?;
        }

        requests::count(Kind::List);
        self.run(prefix, move |shared, prefix| {
            let mut keys = Vec::new();
            shared.walk(&prefix[..split], &prefix[split..], limit, &mut keys)?;
            Ok(keys)
        })
        .await
    }

    async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError> {
        if let Some(folder) = folder.strip_suffix('/') {
            check_key(folder)?;
        }

        requests::count(Kind::List);
        let names = self.run(folder, |shared, folder| shared.names(folder)).await?;
        Ok(names.iter().filter_map(|name| name.strip_suffix('/')).map(str::to_owned).collect())
    }

    async fn sizes(&self, folder: &str) -> Result<Vec<(String, u64)>, BucketError> {
        check_key(folder.trim_end_matches('/'))?;
        requests::count(Kind::List);
        self.run(folder, Shared::sizes).await
    }

    async fn remove_empty_folders(&self, folder: &str) -> Result<(), BucketError> {
        check_key(folder.trim_end_matches('/'))?;
        self.run(folder, Shared::remove_empty_folders).await
    }

    async fn delete(&self, key: &str) -> Result<(), BucketError> {
        self.delete_all(&[key.to_owned()]).await
    }

    async fn delete_all(&self, keys: &[String]) -> Result<(), BucketError> {
        if !keys.is_empty() {
            requests::count(Kind::Delete);
        }

        for key in keys {
            check_key(key)?;
            match self.run(key, |shared, key| fs::remove_file(shared.root.join(key))).await {
                Ok(()) | Err(BucketError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn is_local(&self) -> bool {
        true
    }

    fn address(&self) -> String {
        self.shared.root.display().to_string()
    }
}
