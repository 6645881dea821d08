//! The cache of parts on the local disk: one sparse file for each layer. `extents` decides what
//! stays.
//!
//! # Crash story
//! Nothing is synced, and there is no record of the contents: the next process asks the file system
//! where the holes are. Whatever a crash or a bad disk leaves is harmless, because a reader checks
//! every byte against a checksum, and takes a mismatch for a miss.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use tokio::time::Instant;

use super::extents::{Extents, FileId, Seconds, Use, Worth};
use super::object::{Object, UNIT, aligned, file_id};
use crate::local_file::read_range;

/// After an eviction nothing is copied ahead for this long, unless the limit doubles. The room that
/// the budget leaves for growth would otherwise be filled and emptied in turns.
const EVICTION_PAUSE: Duration = Duration::from_secs(300);

/// The parts of layers that the local disk has.
pub struct PartCache {
    /// Never locked during IO, so readers do not wait for writers.
    extents: Mutex<Extents>,
    /// The files that have extents. Locked while a file is changed, so that the two agree.
    paths: Mutex<BTreeMap<FileId, PathBuf>>,
    /// The most bytes that the cache may take.
    pub limit: AtomicU64,
    /// The bytes that were removed to make room.
    pub evicted_bytes: AtomicU64,
    /// When that last happened, and the limit at that time.
    last_eviction: Mutex<Option<(Instant, u64)>>,
    opened_at: Instant,
}

impl PartCache {
    /// Finds what earlier processes have left in the timelines' folders in `dir`.
    pub async fn open(dir: PathBuf, limit: u64) -> Arc<PartCache> {
        let cache = Arc::new(PartCache {
            extents: Mutex::default(),
            paths: Mutex::default(),
            limit: AtomicU64::new(limit),
            evicted_bytes: AtomicU64::new(0),
            last_eviction: Mutex::default(),
            opened_at: Instant::now(),
        });
        let finding = cache.change(move |files| {
            for path in entries(&dir).flat_map(|timeline| entries(&timeline)) {
                let age =
                    path.metadata().ok().and_then(|file| file.modified().ok()?.elapsed().ok());
                let at = -age.map_or(0, |age| age.as_secs().min(1 << 30) as Seconds);
                // A file that cannot be read is removed when its timeline is opened.
                let _ = files.count(&path, Use { worth: Worth::ReadOnce, at });
            }
            Ok(())
        });
        finding.await;
        cache
    }

    /// Whether copying ahead has to pause: see [`EVICTION_PAUSE`].
    pub fn has_lately_evicted(&self) -> bool {
        let limit = self.limit.load(Relaxed);
        let last = *self.last_eviction.lock();
        last.is_some_and(|(at, then)| at.elapsed() < EVICTION_PAUSE && limit / 2 <= then)
    }

    /// What is cached.
    pub fn extents(&self) -> MutexGuard<'_, Extents> {
        self.extents.lock()
    }

    /// The time by which uses are tracked.
    pub fn now(&self) -> Seconds {
        self.opened_at.elapsed().as_secs() as Seconds
    }

    /// The bytes that can be added without an eviction.
    pub fn room(&self) -> u64 {
        self.limit.load(Relaxed).saturating_sub(self.extents().bytes())
    }

    /// The parts of `range` that are not cached.
    pub fn missing(&self, object: &Object, range: &Range<u64>) -> Vec<Range<u64>> {
        self.extents().missing(object.file, range.clone())
    }

    /// How many bytes of `range` are not cached.
    pub fn missing_bytes(&self, object: &Object, range: &Range<u64>) -> u64 {
        self.missing(object, range).iter().map(|gap| gap.end - gap.start).sum()
    }

    /// Notes a use of what is cached of `range`.
    pub fn touch(&self, object: &Object, range: &Range<u64>, worth: Worth) {
        self.extents().raise(object.file, aligned(range), Use { worth, at: self.now() });
    }

    /// What the file has in `range`, with garbage where nothing is cached.
    async fn read_unchecked(object: &Object, range: Range<u64>) -> io::Result<Bytes> {
        let bytes = read_range(&object.path, None, range.clone()).await?;
        if range.end <= object.indexes.start {
            return Ok(bytes);
        }
        let mut bytes = BytesMut::from(bytes);
        object.mask(range.start, &mut bytes);
        Ok(bytes.freeze())
    }

    /// What `decode` makes of `range`; `None` if that is not cached or not intact.
    pub async fn read<T>(
        self: &Arc<Self>,
        object: &Object,
        range: &Range<u64>,
        decode: impl Fn(&Bytes) -> Result<T, String>,
    ) -> Option<T> {
        if !self.missing(object, range).is_empty() {
            return None;
        }
        let (lost, trouble) = match PartCache::read_unchecked(object, range.clone()).await {
            Err(error) if is_passing(&error) => return None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (object.all(), error.to_string())
            }
            Err(error) => (range.clone(), error.to_string()),
            Ok(bytes) => match decode(&bytes) {
                Ok(part) => return Some(part),
                Err(damage) => (range.clone(), damage),
            },
        };

        // If the range is missing now, it was only evicted during the read.
        if self.missing(object, range).is_empty() {
            let path = object.path.display();
            static BAD_PARTS: AtomicU64 = AtomicU64::new(0);
            let count = BAD_PARTS.fetch_add(1, Relaxed) + 1;
            if count.is_power_of_two() {
                tracing::warn!(%path, trouble, count, "fetching a bad part of the cache again");
            }
            let file = object.file;
            self.change(move |files| files.free(file, aligned(&lost))).await;
        }
        None
    }

    /// Keeps `bytes` of a layer, unless all that is cached is worth more. They must be whole units,
    /// except at the end of the layer.
    pub async fn store(
        self: &Arc<Self>,
        object: Arc<Object>,
        offset: u64,
        bytes: Bytes,
        worth: Worth,
    ) {
        let used = Use { worth, at: self.now() };
        if self.extents().admits(bytes.len() as u64, used, self.limit.load(Relaxed)) {
            self.change(move |files| files.write(&object, offset, bytes, used).and(files.evict()))
                .await;
        }
    }

    /// Takes over the whole file of a layer that has been uploaded.
    pub async fn adopt(self: &Arc<Self>, object: Arc<Object>, worth: Worth) {
        self.change(move |files| files.adopt(&object, worth).and(files.evict())).await;
    }

    /// Keeps a file that is no layer. Any part of it may be evicted.
    pub async fn store_file(self: &Arc<Self>, path: PathBuf, bytes: Bytes) {
        let used = Use { worth: Worth::Reused, at: self.now() };
        let storing = self.change(move |files| {
            fs::create_dir_all(path.parent().unwrap_or(&path))?;
            fs::write(&path, bytes).and(files.count(&path, used))
        });
        storing.await;
    }

    /// Removes all parts of a layer that is deleted.
    pub async fn remove(self: &Arc<Self>, object: &Object) {
        object.is_deleted.store(true, Relaxed);
        let path = object.path.clone();
        self.change(move |files| files.remove(&path)).await;
    }

    /// Removes what is cached in these `ranges` of a layer.
    pub async fn discard(self: &Arc<Self>, object: &Object, mut ranges: Vec<Range<u64>>) {
        let file = object.file;
        ranges.retain(|range| self.missing_bytes(object, range) < range.end - range.start);
        if !ranges.is_empty() {
            self.change(move |files| {
                ranges.iter().try_for_each(|one| files.free(file, aligned(one)))
            })
            .await;
        }
    }

    /// Removes all files in a timeline's `dir` but those of `objects`. Takes over whole files of
    /// these, which earlier versions keep.
    pub async fn sweep(self: &Arc<Self>, dir: PathBuf, objects: Vec<Arc<Object>>) {
        let sweeping = self.change(move |files| {
            let mut others = BTreeSet::from_iter(entries(&dir));
            let mut outcome = Ok(());
            for object in objects {
                if others.remove(&object.path) {
                    files.cache.touch(&object, &object.indexes, Worth::Index);
                } else if others.remove(&object.whole_path()) {
                    outcome = outcome.and(files.adopt(&object, Worth::ReadOnce));
                }
            }
            for path in others {
                outcome = outcome.and(files.remove(&path));
            }
            outcome
        });
        sweeping.await;
    }

    /// Forgets the parts of those `objects` whose files are gone.
    pub async fn forget_deleted(self: &Arc<Self>, objects: Vec<Arc<Object>>) {
        let forgetting = self.change(move |files| {
            let mut gone =
                objects.iter().filter(|object| matches!(object.path.try_exists(), Ok(false)));
            gone.try_for_each(|object| files.remove(&object.path))
        });
        forgetting.await;
    }

    /// Evicts until the cache is within its limit.
    pub async fn evict(self: &Arc<Self>) {
        if self.extents().bytes() > self.limit.load(Relaxed) {
            self.change(|files| files.evict()).await;
        }
    }

    /// Changes files on a thread that may block. A failure only means that less is cached.
    async fn change(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Files) -> io::Result<()> + Send + 'static,
    ) {
        static FAILURES: AtomicU64 = AtomicU64::new(0);
        let cache = self.clone();
        let work: Box<dyn FnOnce() -> io::Result<()> + Send> =
            Box::new(move || change(&mut Files { cache: &cache, paths: cache.paths.lock() }));
        if let Ok(Err(error)) = tokio::task::spawn_blocking(work).await {
            let failures = FAILURES.fetch_add(1, Relaxed) + 1;
            if failures.is_power_of_two() {
                tracing::warn!(%error, failures, "cannot write to the cache of layers");
            }
        }
    }
}

/// Whether an error is about this process, and says nothing about the file.
fn is_passing(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

/// The paths in a folder; none if it cannot be read.
pub fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The right to change the cache's files. All methods block.
struct Files<'a> {
    cache: &'a PartCache,
    paths: MutexGuard<'a, BTreeMap<FileId, PathBuf>>,
}

impl Files<'_> {
    /// Adds all of a file but its holes to the extents.
    fn count(&mut self, path: &Path, used: Use) -> io::Result<()> {
        let file = File::open(path)?;
        let id = file_id(path);
        self.paths.insert(id, path.to_owned());
        let mut end = 0;
        while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
            end = seek(&file, SeekFrom::Hole(start))?.clamp(start + 1, u64::MAX / 4);
            self.cache.extents().insert(id, aligned(&(start..end)), used);
        }
        Ok(())
    }

    /// Writes only what is missing: if the object is damaged, a repair needs the cached bytes.
    fn write(
        &mut self,
        object: &Object,
        offset: u64,
        mut bytes: Bytes,
        used: Use,
    ) -> io::Result<()> {
        if object.is_deleted.load(Relaxed) {
            return Ok(());
        }
        let range = offset..offset + bytes.len() as u64;
        if range.end > object.indexes.start {
            let mut masked = bytes.to_vec();
            object.mask(offset, &mut masked);
            bytes = masked.into();
        }

        let file = match File::options().write(true).open(&object.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.remove(&object.path)?;
                fs::create_dir_all(object.path.parent().unwrap_or(&object.path))?;
                File::create(&object.path)?
            }
            opened => opened?,
        };
        self.paths.entry(object.file).or_insert_with(|| object.path.clone());
        for gap in self.cache.missing(object, &range) {
            let part = &bytes[(gap.start - offset) as usize..(gap.end - offset) as usize];
            if let Err(error) = file.write_all_at(part, gap.start) {
                return self.free(object.file, aligned(&gap)).and(Err(error));
            }
            self.cache.extents().insert(object.file, aligned(&gap), used);
        }
        self.cache.touch(object, &range, used.worth);
        Ok(())
    }

    /// The file is renamed first, so that a whole file never has masked indexes.
    fn adopt(&mut self, object: &Object, worth: Worth) -> io::Result<()> {
        fs::rename(object.whole_path(), &object.path)?;
        self.remove(&object.whole_path())?;

        let masking = || {
            let file = File::options().read(true).write(true).open(&object.path)?;
            if file.metadata()?.len() != object.indexes.end {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut indexes = vec![0; (object.indexes.end - object.indexes.start) as usize];
            file.read_exact_at(&mut indexes, object.indexes.start)?;
            object.mask(object.indexes.start, &mut indexes);
            file.write_all_at(&indexes, object.indexes.start)
        };
        if let Err(error) = masking() {
            return self.remove(&object.path).and(Err(error));
        }
        self.count(&object.path, Use { worth, at: self.cache.now() })?;
        self.cache.touch(object, &object.indexes, Worth::Index);
        Ok(())
    }

    fn evict(&mut self) -> io::Result<()> {
        let limit = self.cache.limit.load(Relaxed);
        // Larger holes take fewer calls, and cut through fewer blocks.
        let step = (limit / 256).clamp(UNIT, 1 << 20).next_multiple_of(UNIT);
        loop {
            let Some((file, range)) = self.cache.extents().evict(limit, step) else {
                return Ok(());
            };
            self.cache.evicted_bytes.fetch_add(range.end - range.start, Relaxed);
            *self.cache.last_eviction.lock() = Some((Instant::now(), limit));
            self.free(file, range)?;
        }
    }

    /// Gives the space of `range` back. Where holes cannot be punched, the whole file goes.
    fn free(&mut self, file: FileId, range: Range<u64>) -> io::Result<()> {
        self.cache.extents().remove(file, range.clone());
        let Some(path) = self.paths.get(&file).cloned() else { return Ok(()) };
        let punch = || -> io::Result<()> {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let file = File::options().write(true).open(&path)?;
            Ok(fallocate(file, flags, range.start, range.end - range.start)?)
        };
        let has_more = self.cache.extents().bytes_of(file) > 0;
        match has_more.then(punch) {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) if is_passing(&error) => {
                self.cache.extents().insert(file, range, Use { worth: Worth::Spare, at: 0 });
                Err(error)
            }
            _ => self.remove(&path),
        }
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        let file = file_id(path);
        self.cache.extents().remove(file, 0..u64::MAX);
        self.paths.remove(&file);
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            outcome => outcome,
        }
    }
}
