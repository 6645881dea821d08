//! One file of the mount: its local bytes, and how the missing ones are fetched.
//!
//! [`pagefs::Contents`] makes the decisions, and this module does the IO. The lock on the contents
//! is held while bytes are written into the local file, so that a page that arrives late never
//! mixes with a write. The lock is never held while waiting for the pageserver.
//!
//! The local file may be shorter than the mounted one. The rest reads as zeros.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use pagefs::{BLOCKS_PER_SEGMENT, Contents, Plan};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::FallocateFlags;
use tokio::sync::Notify;
use types::{BLOCK_SIZE, BlockNumber, FileTag};
use wire::pages::BLOCKS_PER_REQUEST_MAX;

use super::disk_space::is_full;
use super::local_files::LocalFile;
use super::store::Store;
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

/// Why bytes cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The pageserver did not return them.
    #[error(transparent)]
    Remote(#[from] PageClientError),
    /// The local disk failed.
    #[error("local file: {0}")]
    Local(#[from] io::Error),
}

/// A file of the mount, backed by a local file into which remote pages are fetched on demand.
pub struct MountedFile {
    /// `None` if no byte was ever remote.
    origin: Option<Origin>,
    store: Arc<Store>,
    contents: Mutex<Contents>,
    local: Arc<LocalFile>,
    /// Notified when a fetch ends, whether or not its blocks have arrived.
    fetch_ended: Notify,
}

impl MountedFile {
    /// A file with these `contents`, of which nothing is on local disk yet.
    pub fn new(store: &Arc<Store>, origin: Option<Origin>, contents: Contents) -> Arc<MountedFile> {
        let local = store.files.add();
        let store = store.clone();
        Arc::new(MountedFile {
            origin,
            store,
            contents: Mutex::new(contents),
            local,
            fetch_ended: Notify::new(),
        })
    }

    /// As [`MountedFile::new`], with bytes that another mount has handed over.
    pub fn from_warm(
        store: &Arc<Store>,
        origin: Origin,
        warm: &WarmFile,
    ) -> io::Result<Arc<MountedFile>> {
        let file =
            MountedFile::new(store, Some(origin), Contents::handed_over(warm.size, &warm.remote));
        file.local.adopt(&warm.content).map(|()| file)
    }

    /// Hard-links the local file to `to`, for another mount. Returns the file's size and the ranges
    /// that it lacks, or `None` if there is no local file. `self` must not be used afterwards.
    pub fn hand_over(&self, to: &Path) -> io::Result<Option<(u64, Vec<Range<u64>>)>> {
        let mut contents = self.contents();
        match std::fs::hard_link(self.local.path(), to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            linked => linked.map(|()| Some((contents.size(), contents.hand_over()))),
        }
    }

    /// Whether the file holds transaction states. Postgres reads those at points where it cannot
    /// tolerate an error.
    pub fn is_slru(&self) -> bool {
        self.origin.is_some_and(|origin| origin.file.as_slru().is_some())
    }

    /// Locks the record of the file's size and of which bytes are local.
    pub fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }

    /// Reads the whole file. Every byte must be local.
    pub fn read_whole(&self) -> io::Result<Bytes> {
        let mut content = vec![0; self.contents().size() as usize];
        let len = self.read(0, &mut content)?;
        content.truncate(len);
        Ok(content.into())
    }

    /// Fills `buffer` from `offset` on with local bytes, and returns how many of them lie within
    /// the file.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let size = self.contents().size();
        self.read_within(size, offset, buffer)
    }

    fn read_within(&self, size: u64, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let len = (buffer.len() as u64).min(size.saturating_sub(offset)) as usize;
        let file = self.store.files.open(&self.local)?;

        let mut done = 0;
        while done < len {
            match file.read_at(&mut buffer[done..len], offset + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        buffer[done..len].fill(0);
        Ok(len)
    }

    /// Writes `data` at `offset`.
    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut contents = self.contents();
        let file = self.store.files.open(&self.local)?;

        self.store.space.write_with_reserve(|| file.write_all_at(data, offset))?;
        contents.written(offset..offset + data.len() as u64);
        Ok(())
    }

    /// Truncates the file to `size`, or extends it with zeros.
    pub fn resize(&self, size: u64) -> io::Result<()> {
        let mut contents = self.contents();
        let file = self.store.files.open(&self.local)?;
        self.store.space.write_with_reserve(|| file.set_len(size))?;
        contents.resized(size);
        Ok(())
    }

    /// Reserves disk space for `range`. Unless `keep_size` is set, the file grows to cover the
    /// range.
    pub fn allocate(&self, range: Range<u64>, keep_size: bool) -> io::Result<()> {
        let mut contents = self.contents();
        self.store.space.check_not_low()?;

        let file = self.store.files.open(&self.local)?;
        rustix::fs::fallocate(
            &*file,
            FallocateFlags::KEEP_SIZE,
            range.start,
            range.end - range.start,
        )?;

        if !keep_size && range.end > contents.size() {
            contents.resized(range.end);
        }
        Ok(())
    }

    async fn get_pages(&self, blocks: &[BlockNumber]) -> Result<Bytes, ReadError> {
        let Some(origin) = self.origin else {
            unreachable!("a file without an origin has no remote bytes")
        };

        let first = origin.segment * BLOCKS_PER_SEGMENT;
        let numbers: Vec<BlockNumber> = blocks.iter().map(|block| first + block).collect();
        Ok(self.store.get_pages(origin.file, &numbers).await?)
    }

    /// Fetches the missing parts of `range`. Returns `true` when all of it can be read from the
    /// local file, or `false` if the disk is too full to keep more pages.
    pub async fn fetch(&self, range: Range<u64>) -> Result<bool, ReadError> {
        loop {
            // Subscribe before planning, so that a fetch that ends in between is not missed.
            let mut fetch_ended = std::pin::pin!(self.fetch_ended.notified());
            fetch_ended.as_mut().enable();

            let plan = self.contents().plan(range.clone());
            let fetching = match plan {
                Plan::Local => return Ok(true),
                Plan::Wait => {
                    fetch_ended.await;
                    continue;
                }
                Plan::Fetch(blocks) => Fetching { file: self, blocks },
            };

            for blocks in fetching.blocks.chunks(BLOCKS_PER_REQUEST_MAX) {
                if !self.store.space.may_keep_pages((blocks.len() * BLOCK_SIZE) as u64) {
                    return Ok(false);
                }
                let pages = self.get_pages(blocks).await?;
                match self.keep(blocks, &pages) {
                    Err(error) if is_full(&error) => return Ok(false),
                    kept => kept?,
                }
            }
        }
    }

    /// Puts fetched pages into the local file, except where something was written meanwhile.
    fn keep(&self, blocks: &[BlockNumber], pages: &[u8]) -> io::Result<()> {
        let mut contents = self.contents();
        let file = self.store.files.open(&self.local)?;
        for (from, part) in contents.wanted(blocks) {
            let data = &pages[from as usize..][..(part.end - part.start) as usize];
            file.write_all_at(data, part.start)?;
        }
        contents.arrived(blocks);
        Ok(())
    }

    /// Reads `range` without keeping what has to be fetched for it. Returns how much of it lies
    /// within the file.
    pub async fn read_through(
        &self,
        range: Range<u64>,
        buffer: &mut [u8],
    ) -> Result<usize, ReadError> {
        let blocks = self.contents().missing(range.clone());
        let mut pages = Vec::with_capacity(blocks.len() * BLOCK_SIZE);
        for blocks in blocks.chunks(BLOCKS_PER_REQUEST_MAX) {
            pages.extend_from_slice(&self.get_pages(blocks).await?);
        }

        // What is no longer remote was written or fetched meanwhile, and the local file has it.
        let contents = self.contents();
        let len = self.read_within(contents.size(), range.start, buffer)?;
        let end = range.start + len as u64;

        for (from, part) in contents.wanted(&blocks) {
            let start = part.start.max(range.start);
            let stop = part.end.min(end);
            if start < stop {
                let from = (from + start - part.start) as usize;
                let at = (start - range.start) as usize;
                let count = (stop - start) as usize;
                buffer[at..at + count].copy_from_slice(&pages[from..from + count]);
            }
        }
        Ok(len)
    }
}

/// Blocks that are being fetched. Dropping this wakes their waiters, however the fetch ended.
struct Fetching<'a> {
    file: &'a MountedFile,
    blocks: Vec<BlockNumber>,
}

impl Drop for Fetching<'_> {
    fn drop(&mut self) {
        self.file.contents().give_up(&self.blocks);
        self.file.fetch_ended.notify_waiters();
    }
}
