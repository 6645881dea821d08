//! One file of the mount: its local bytes, and how the missing ones are fetched. `eviction` and
//! `spilling` have the ways back.
//!
//! [`pagefs::Contents`] makes the decisions, and this module does the IO. The lock on the contents
//! is held while the local file is changed, so that a page that arrives late never mixes with a
//! write or an eviction. The lock is never held while waiting for the pageserver.
//!
//! The local file may be shorter than the mounted one. The rest reads as zeros.

mod eviction;
mod spilling;

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use pagefs::{BLOCKS_PER_SEGMENT, Checks, Contents, Damaged, Differences, Millis, Plan};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::FallocateFlags;
use tokio::sync::Notify;
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Lsn};
use wire::pages::BLOCKS_PER_REQUEST_MAX;

use super::local_files::LocalFile;
use super::reserve::is_full;
use super::store::{Purpose, Store};
use crate::files::data_directory::WarmFile;
use crate::page_client::PageClientError;

/// Where a file's remote bytes come from.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The pageserver's file.
    pub file: FileTag,
    /// The number of the segment. Postgres splits a fork into files of 1 GiB.
    pub segment: u32,
}

impl Origin {
    fn is_init_fork(self) -> bool {
        self.file.fork == Fork::Init
    }

    fn is_relation(&self) -> bool {
        self.file.as_slru().is_none()
    }

    /// The pageserver's numbers for these blocks of the segment.
    fn numbers(self, blocks: &[BlockNumber]) -> Vec<BlockNumber> {
        blocks.iter().map(|block| self.segment * BLOCKS_PER_SEGMENT + block).collect()
    }
}

/// Why bytes cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The pageserver did not return them.
    #[error(transparent)]
    Remote(#[from] PageClientError),
    /// The local disk failed.
    #[error("local file: {0}")]
    Local(#[from] io::Error),
    /// Only a new compute can go on (hazard H-S25).
    #[error("an evicted page cannot be restored: {0}")]
    NotRestored(#[from] Damaged),
}

/// A file of the mount, backed by a local file into which remote pages are fetched on demand.
pub struct MountedFile {
    /// `None` if it is no file of pages.
    origin: Option<Origin>,
    /// Whether it belongs to an unlogged or temporary relation.
    is_unlogged: AtomicBool,
    store: Arc<Store>,
    contents: Mutex<Contents>,
    local: Arc<LocalFile>,
    /// Holds the differences of evicted pages.
    differences: Arc<LocalFile>,
    /// Notified when a fetch ends, whether or not its blocks have arrived.
    fetch_ended: Notify,
}

impl MountedFile {
    /// A file with these `contents`, of which nothing is on local disk yet.
    pub fn new(store: &Arc<Store>, origin: Option<Origin>, contents: Contents) -> Arc<MountedFile> {
        store.cache.resize(0, contents.disk_bytes());
        if origin.is_some_and(|origin| origin.is_relation()) {
            store.size.resize(0, contents.size());
        }
        if origin.is_some_and(Origin::is_init_fork) {
            store.init_forks.fetch_add(1, Ordering::Relaxed);
        }

        Arc::new(MountedFile {
            origin,
            is_unlogged: AtomicBool::new(false),
            store: store.clone(),
            contents: Mutex::new(contents),
            local: store.files.add(),
            differences: store.files.add(),
            fetch_ended: Notify::new(),
        })
    }

    /// As [`MountedFile::new`], with bytes that another mount has left.
    pub fn from_warm(
        store: &Arc<Store>,
        origin: Origin,
        warm: &WarmFile,
    ) -> io::Result<Arc<MountedFile>> {
        let file = MountedFile::new(store, Some(origin), warm.contents.clone());
        file.contents().share_objects(|extent| store.scratch.inherit(extent));
        file.local.adopt(&warm.content)?;

        // What lies past its end must not show if it grows.
        let local = store.files.open(&file.local)?;
        if local.metadata()?.len() > warm.contents.size() {
            local.set_len(warm.contents.size())?;
        }
        Ok(file)
    }

    /// Hard-links the local file to `to`, for another mount, and returns what `describe` makes of
    /// the contents. Returns `None` if there is no local file. `self` must not be used afterwards.
    pub fn hand_over<T>(
        &self,
        to: &Path,
        describe: impl FnOnce(&mut Contents) -> T,
    ) -> io::Result<Option<T>> {
        self.change(|contents| match std::fs::hard_link(self.local.path(), to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            linked => linked.map(|()| Some(describe(contents))),
        })
    }

    /// Creates the local file if that has not happened yet.
    pub fn make_local_file(&self) -> io::Result<()> {
        self.store.files.open(&self.local).map(drop)
    }

    /// Where its remote bytes come from, if it is a file of pages.
    pub fn origin(&self) -> Option<Origin> {
        self.origin
    }

    /// The same, if it is a file of a relation. Only those count towards the branch's size.
    pub fn relation(&self) -> Option<Origin> {
        self.origin.filter(Origin::is_relation)
    }

    /// Whether the file holds transaction states. Postgres reads those at points where it cannot
    /// tolerate an error.
    pub fn is_slru(&self) -> bool {
        self.origin.is_some_and(|origin| origin.file.as_slru().is_some())
    }

    /// Notes that it belongs to an unlogged or temporary relation.
    pub fn set_unlogged(&self) {
        self.is_unlogged.store(true, Ordering::Relaxed);
    }

    /// Whether it belongs to an unlogged or temporary relation.
    pub fn is_unlogged(&self) -> bool {
        self.is_unlogged.load(Ordering::Relaxed)
    }

    /// Whether it is part of the main fork of a logged relation. WAL does not determine the other
    /// forks, and SLRU pages change after their records.
    pub fn is_logged(&self) -> bool {
        let is_main = |origin: Origin| origin.file.fork == Fork::Main;
        self.origin.is_some_and(is_main) && !self.is_slru() && !self.is_unlogged()
    }

    /// Locks the record of the file's size and of which bytes are local. Whatever may change the
    /// space that the file takes goes through [`MountedFile::change`].
    pub fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }

    /// Changes the contents under their lock, and keeps count of the space.
    fn change<T>(&self, change: impl FnOnce(&mut Contents) -> T) -> T {
        let mut contents = self.contents();
        let disk_bytes = contents.disk_bytes();
        let size = contents.size();
        let result = change(&mut contents);
        self.store.cache.resize(disk_bytes, contents.disk_bytes());
        if self.relation().is_some() {
            self.store.size.resize(size, contents.size());
        }
        result
    }

    /// Reads the whole file. Every byte must be local.
    pub fn read_whole(&self) -> io::Result<Bytes> {
        let mut content = vec![0; self.contents().size() as usize];
        self.read_local(0, &mut content)?;
        Ok(content.into())
    }

    /// Shows each written block that is wholly local to `visit`. Blocks on the disk.
    pub fn visit_written(&self, mut visit: impl FnMut(BlockNumber, &[u8])) -> io::Result<()> {
        let blocks = Vec::from_iter(self.contents().written_blocks());
        let mut page = [0; BLOCK_SIZE];
        for block in blocks {
            self.read_local(u64::from(block) * BLOCK_SIZE as u64, &mut page)?;
            visit(block, &page);
        }
        Ok(())
    }

    /// Fills `buffer` with what the local file has from `offset` on.
    fn read_local(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let file = self.store.files.open(&self.local)?;

        let mut done = 0;
        while done < buffer.len() {
            match file.read_at(&mut buffer[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        buffer[done..].fill(0);
        Ok(())
    }

    /// Writes `data` at `offset`. Returns whether the file takes more space than before.
    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<bool> {
        self.change(|contents| {
            let write = || self.store.files.open(&self.local)?.write_all_at(data, offset);
            self.store.reserve.write_with_reserve(write)?;
            // The others are small, or often gone before the kernel would write them.
            if self.is_logged() {
                self.store.writeback.note(&self.local, offset..offset + data.len() as u64);
            }

            let before = contents.disk_bytes();
            contents.written(offset, data, self.store.cache.now());
            Ok(contents.disk_bytes() > before)
        })
    }

    /// Truncates the file to `size`, or extends it with zeros.
    pub fn resize(&self, size: u64) -> io::Result<()> {
        self.change(|contents| {
            let resize = || self.store.files.open(&self.local)?.set_len(size);
            self.store.reserve.write_with_reserve(resize)?;
            contents.resized(size, self.store.cache.now());

            let first_cut = size.div_ceil(pagefs::CHUNK_BYTES).try_into();
            match first_cut {
                Ok(number) if self.differences.is_made() => {
                    self.store.files.open(&self.differences)?.set_len(Contents::slot(number).start)
                }
                _ => Ok(()),
            }
        })
    }

    /// Reserves disk space for `range`. Unless `keep_size` is set, the file grows to cover the
    /// range.
    pub fn allocate(&self, range: Range<u64>, keep_size: bool) -> io::Result<()> {
        self.store.reserve.check_not_low()?;
        if !self.is_logged() && self.store.reserve.disk()?.is_left_to_wal() {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        if self.relation().is_some_and(|origin| self.store.size.refuses_allocation(origin.file)) {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }

        self.change(|contents| {
            let file = self.store.files.open(&self.local)?;
            // Space for the pages of a relation is taken when they are written: writes can be
            // slowed down until others are evicted or spilled, and reservations cannot.
            if self.can_spill() && !keep_size {
                if range.end > contents.size() {
                    contents.resized(range.end, self.store.cache.now());
                }
                return Ok(());
            }

            let len = range.end - range.start;
            rustix::fs::fallocate(&*file, FallocateFlags::KEEP_SIZE, range.start, len)?;
            contents.allocated(range, keep_size, self.store.cache.now());
            Ok(())
        })
    }

    /// Fetches remote `blocks`, and makes evicted ones what they were. They must be part of a read
    /// or a fetch that [`Contents`] knows of.
    async fn get_pages(
        &self,
        blocks: &[BlockNumber],
        purpose: Purpose,
    ) -> Result<Bytes, ReadError> {
        let (lsn, mut kept, extents) = {
            let contents = self.contents();
            let kept = self.read_differences(&contents, blocks)?;
            (contents.evicted_lsn(), kept, contents.spilled(blocks))
        };
        if extents.is_empty() {
            return self.get_stored_pages(blocks, lsn, &kept, purpose).await;
        }

        let spilled = self.unpack(&extents).await?;
        kept.0.extend(spilled.differences.0);
        let others = blocks.iter().copied().filter(|block| !spilled.pages.contains_key(block));
        let stored = self.get_stored_pages(&Vec::from_iter(others), lsn, &kept, purpose).await?;
        let mut stored = stored.chunks(BLOCK_SIZE);
        let page = |block| spilled.pages.get(block).map(Vec::as_slice).or_else(|| stored.next());
        Ok(Vec::from_iter(blocks.iter().filter_map(page)).concat().into())
    }

    /// The pageserver's `blocks` from `lsn` on, with the `kept` differences.
    async fn get_stored_pages(
        &self,
        blocks: &[BlockNumber],
        lsn: Lsn,
        kept: &Differences,
        purpose: Purpose,
    ) -> Result<Bytes, ReadError> {
        if blocks.is_empty() {
            return Ok(Bytes::new());
        }
        let Some(origin) = self.origin else {
            unreachable!("a file without an origin has remote bytes only in scratch objects")
        };
        let pages =
            self.store.get_pages(origin.file, &origin.numbers(blocks), lsn, purpose).await?;
        if kept.0.is_empty() {
            return Ok(pages);
        }

        let mut pages = Vec::from(pages);
        for (block, page) in blocks.iter().zip(pages.as_chunks_mut().0) {
            let Some(difference) = kept.0.get(block) else { continue };
            if let Some(written) = difference.apply(page) {
                *page = written;
                continue;
            }

            let numbers = origin.numbers(&[*block]);
            let past = self.store.get_past_page(origin.file, numbers[0], difference.lsn()).await?;
            if let Some(written) = past.and_then(|past| difference.apply(past.first_chunk()?)) {
                *page = written;
                continue;
            }

            let stored = self.store.get_versions(origin.file, &numbers, lsn).await?;
            // The block is gone only if its relation was truncated or dropped meanwhile.
            if let (Some(version), Some(stored)) =
                (stored.changed_at[0], stored.pages.first_chunk())
            {
                let has_first_half = self.contents().has_only_first_half(*block);
                *page = difference.substitute(stored, version, has_first_half)?;
            }
        }
        Ok(pages.into())
    }

    fn read_differences(
        &self,
        contents: &Contents,
        blocks: &[BlockNumber],
    ) -> Result<Differences, ReadError> {
        contents.differences(blocks, |range| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            match self.store.files.open(&self.differences)?.read_exact_at(&mut bytes, range.start) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(Damaged.into()),
                read => read.map(|()| bytes).map_err(ReadError::from),
            }
        })
    }

    /// Fetches the missing parts of `range`. Returns `false` if the cache has no room for them.
    pub async fn fetch(&self, range: Range<u64>) -> Result<bool, ReadError> {
        loop {
            // Subscribe before planning, so that a fetch that ends in between is not missed.
            let mut fetch_ended = std::pin::pin!(self.fetch_ended.notified());
            fetch_ended.as_mut().enable();

            let plan = self.contents().plan(range.clone());
            match plan {
                Plan::Local => return Ok(true),
                Plan::Wait => fetch_ended.await,
                Plan::Fetch(blocks) => {
                    if !self.fetch_planned(blocks).await? {
                        return Ok(false);
                    }
                }
            }
        }
    }

    /// Fetches those of `blocks` that are neither local nor on their way. Returns `false` if the
    /// cache has no room for them.
    pub async fn prefetch(
        &self,
        blocks: impl Iterator<Item = BlockNumber>,
    ) -> Result<bool, ReadError> {
        let planned = self.contents().plan_blocks(blocks);
        self.fetch_planned(planned).await
    }

    /// Fetches ascending `blocks` for warming. They count as being read and not as being fetched,
    /// so nobody waits for them, and no eviction overtakes the answer (hazard H-S24).
    pub async fn warm(
        self: Arc<Self>,
        blocks: &[BlockNumber],
        used_at: Millis,
    ) -> Result<(), ReadError> {
        let (Some(first), Some(last)) = (blocks.first(), blocks.last()) else { return Ok(()) };
        let range = u64::from(*first) * BLOCK_SIZE as u64..u64::from(last + 1) * BLOCK_SIZE as u64;
        let _reading = Reading::begin(self.clone(), range, used_at);

        let blocks =
            Vec::from_iter(blocks.iter().copied().filter(|block| self.contents().needs(*block)));
        let pages = self.get_pages(&blocks, Purpose::Warming).await?;
        Ok(self.keep(&blocks, &pages, used_at)?)
    }

    async fn fetch_planned(&self, blocks: Vec<BlockNumber>) -> Result<bool, ReadError> {
        let fetching = Fetching { file: self, blocks };
        for blocks in fetching.blocks.chunks(BLOCKS_PER_REQUEST_MAX) {
            if self.store.cache.excess() > 0 {
                return Ok(false);
            }
            let pages = self.get_pages(blocks, Purpose::Read).await?;
            match self.keep(blocks, &pages, self.store.cache.now()) {
                Err(error) if is_full(&error) => return Ok(false),
                kept => kept?,
            }
        }
        Ok(true)
    }

    /// Puts fetched pages into the local file, except where something was written meanwhile.
    fn keep(&self, blocks: &[BlockNumber], pages: &[u8], used_at: Millis) -> io::Result<()> {
        self.change(|contents| {
            let file = self.store.files.open(&self.local)?;
            for (from, part) in contents.wanted(blocks) {
                let data = &pages[from as usize..][..(part.end - part.start) as usize];
                file.write_all_at(data, part.start)?;
                self.store.writeback.note(&self.local, part);
            }
            contents.arrived(blocks, pages, used_at);
            Ok(())
        })
    }
}

impl Drop for MountedFile {
    fn drop(&mut self) {
        self.store.cache.resize(self.contents.get_mut().disk_bytes(), 0);
        if self.relation().is_some() {
            self.store.size.resize(self.contents.get_mut().size(), 0);
        }
        if self.origin.is_some_and(Origin::is_init_fork) {
            self.store.init_forks.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// A read of the kernel. Nothing that it needs is evicted until it is dropped, which must be after
/// the kernel has its answer.
pub struct Reading {
    /// The file that is read.
    pub file: Arc<MountedFile>,
    range: Range<u64>,
    /// The whole blocks that `range` lies in.
    blocks: Range<u64>,
}

impl Reading {
    /// Begins a read of `range`, which counts as a use at the time `used_at`.
    pub fn begin(file: Arc<MountedFile>, range: Range<u64>, used_at: Millis) -> Reading {
        let blocks = file.contents().begin_read(range.clone(), used_at);
        Reading { file, range, blocks }
    }

    /// The answer, if the local file has all of it. It is a part of `buffer`.
    pub fn local<'a>(&self, buffer: &'a mut Vec<u8>) -> io::Result<Option<&'a [u8]>> {
        let (size, checks) = {
            let contents = self.file.contents();
            if !contents.is_local(self.blocks.clone()) {
                return Ok(None);
            }
            (contents.size(), contents.checks(&self.blocks))
        };
        Ok(self.read_checked(&checks, buffer)?.then(|| self.answer(size, buffer)))
    }

    /// Fetches what is missing, and returns the answer. It is a part of `buffer`.
    pub async fn remote<'a>(&self, buffer: &'a mut Vec<u8>) -> Result<&'a [u8], ReadError> {
        let file = &self.file;
        // From here on, no byte of the read becomes remote.
        let checks = file.contents().checks(&self.blocks);
        if !checks.is_empty() {
            self.read_checked(&checks, buffer)?;
        }

        if file.fetch(self.blocks.clone()).await? {
            let size = file.contents().size();
            self.read_checked(&Checks::default(), buffer)?;
            return Ok(self.answer(size, buffer));
        }

        // The cache has no room, so the pages go to the kernel only.
        let blocks = file.contents().missing(self.blocks.clone());
        let mut pages = Vec::with_capacity(blocks.len() * BLOCK_SIZE);
        for blocks in blocks.chunks(BLOCKS_PER_REQUEST_MAX) {
            pages.extend_from_slice(&file.get_pages(blocks, Purpose::Read).await?);
        }

        // What is no longer remote was written or fetched meanwhile, and the local file has it.
        let contents = file.contents();
        self.read_checked(&Checks::default(), buffer)?;
        for (from, part) in contents.wanted(&blocks) {
            let at = (part.start - self.blocks.start) as usize;
            let len = (part.end - part.start) as usize;
            buffer[at..at + len].copy_from_slice(&pages[from as usize..][..len]);
        }
        Ok(self.answer(contents.size(), buffer))
    }

    /// Reads the blocks from the local file. Returns whether they pass these `checks`.
    fn read_checked(&self, checks: &Checks, buffer: &mut Vec<u8>) -> io::Result<bool> {
        let len = (self.blocks.end - self.blocks.start) as usize;
        buffer.resize(buffer.len().max(len), 0);
        self.file.read_local(self.blocks.start, &mut buffer[..len])?;
        if checks.is_empty() {
            return Ok(true);
        }

        let failed = checks.failed(self.blocks.start, buffer);
        if !failed.is_empty() {
            tracing::warn!(file = ?self.file.origin, "fetching damaged local pages again");
        }
        self.file.change(|contents| contents.checked(&self.blocks, &failed));
        Ok(failed.is_empty())
    }

    /// The part of the blocks that was asked for, and that lies within a file of `size` bytes.
    fn answer<'a>(&self, size: u64, blocks: &'a [u8]) -> &'a [u8] {
        let len = self.range.end.min(size).saturating_sub(self.range.start);
        &blocks[(self.range.start - self.blocks.start) as usize..][..len as usize]
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.file.contents().end_read(&self.blocks);
    }
}

/// Blocks that are being fetched. Dropping this wakes their waiters, however the fetch ended.
struct Fetching<'a> {
    file: &'a MountedFile,
    blocks: Vec<BlockNumber>,
}

impl Drop for Fetching<'_> {
    fn drop(&mut self) {
        self.file.contents().end_fetch(&self.blocks);
        self.file.fetch_ended.notify_waiters();
    }
}
