//! What all files of a mount share: local files, the disk's space, and the pageserver.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pagefs::{Hottest, Millis};
use parking_lot::Mutex;
use types::{BlockNumber, FileTag, Fork, Lsn};
use wire::pages::Versions;

use super::local_files::LocalFiles;
use super::reserve::{Reserve, Room};
use super::scratch::Scratch;
use super::size_limit::SizeLimit;
use super::writeback::Writeback;
use crate::endpoint::cache::Cache;
use crate::page_client::{PageClientError, PageSource};

/// A scan counts as running for this long after it has asked for pages.
const SCAN_MILLIS: Millis = 400;

/// Why pages are fetched.
#[derive(Clone, Copy)]
pub enum Purpose {
    /// A read waits for them, or soon will.
    Read,
    /// No read waits for this request.
    Warming,
}

/// The local and remote storage behind the files of one mount.
pub struct Store {
    /// Where local bytes are.
    pub files: LocalFiles,
    /// Writes them to the disk.
    pub writeback: Writeback,
    /// How much they take, and may take.
    pub cache: Arc<Cache>,
    /// Lets writes succeed on a full disk.
    pub reserve: Reserve,
    /// Has what the disk has no room for.
    pub scratch: Scratch,
    /// The size of the relation files, and its limit.
    pub size: SizeLimit,
    /// How many files are init forks, or began as their copies. Only unlogged relations have them.
    pub init_forks: AtomicUsize,
    pages: Arc<dyn PageSource>,
    /// Files have their remote bytes as of this LSN, unless those were evicted later.
    base_lsn: Lsn,
    pages_fetched: AtomicU64,
    /// The chunks with the most hits in Postgres's buffers.
    pub hottest: Mutex<Arc<Hottest>>,
    /// When a scan has last asked for pages.
    scanned_at: AtomicU64,
}

impl Store {
    /// Uses `directory`, which must be empty or missing, and keeps at most `open_max` files open
    /// there.
    pub fn new(
        directory: PathBuf,
        cache: Arc<Cache>,
        pages: Arc<dyn PageSource>,
        base_lsn: Lsn,
        open_max: usize,
        room: Option<Room>,
    ) -> io::Result<Store> {
        let files = LocalFiles::new(directory.clone(), open_max)?;
        let reserve = Reserve::new(&directory, room)?;
        cache.update_limit(reserve.disk()?);
        let (size, init_forks, pages_fetched, hottest, scanned_at) = Default::default();
        Ok(Store {
            files,
            writeback: Writeback::default(),
            scratch: Scratch::new(pages.clone(), cache.clone()),
            cache,
            reserve,
            size,
            init_forks,
            pages,
            base_lsn,
            pages_fetched,
            hottest,
            scanned_at,
        })
    }

    /// Asks the pageserver for pages that have all changes up to `lsn`.
    pub async fn get_pages(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        lsn: Lsn,
        purpose: Purpose,
    ) -> Result<Bytes, PageClientError> {
        self.pages_fetched.fetch_add(blocks.len() as u64, Ordering::Relaxed);
        let lsn = self.base_lsn.max(lsn);
        match purpose {
            Purpose::Warming => self.pages.get_pages_ahead(file, blocks, lsn).await,
            Purpose::Read => self.pages.get_pages(file, blocks, lsn).await,
        }
    }

    /// The same, with their versions.
    pub async fn get_versions(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        lsn: Lsn,
    ) -> Result<Versions, PageClientError> {
        self.pages.get_versions(file, blocks, self.base_lsn.max(lsn)).await
    }

    /// Returns when the pageserver has ingested the WAL up to `lsn`, with how far it has come.
    pub async fn await_ingest(&self, lsn: Lsn) -> Result<Lsn, PageClientError> {
        Ok(self.get_versions(FileTag::new(0, 0, 0, Fork::Main), &[], lsn).await?.lsn)
    }

    /// See [`PageSource::get_past_page`].
    pub async fn get_past_page(
        &self,
        file: FileTag,
        block: BlockNumber,
        at: Lsn,
    ) -> Result<Option<Bytes>, PageClientError> {
        self.pages.get_past_page(file, block, at).await
    }

    /// The newest LSN as of which pages may be read.
    pub fn read_lsn(&self) -> Lsn {
        self.pages.read_lsn()
    }

    /// See [`PageSource::store_delay`].
    pub fn delay(&self) -> Duration {
        self.pages.store_delay()
    }

    /// Notes that a scan asks for pages.
    pub fn note_scan(&self) {
        self.scanned_at.store(self.cache.now(), Ordering::Relaxed);
    }

    /// Whether a scan is running.
    pub fn is_scanned(&self) -> bool {
        self.cache.now() < self.scanned_at.load(Ordering::Relaxed) + SCAN_MILLIS
    }

    /// Counts the time of a miss. It may wait for another read's request, so the object store gets
    /// the share that it has of all answers that arrive meanwhile.
    pub async fn count_wait<T>(&self, miss: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let before = self.pages.answer_times();
        let outcome = miss.await;
        let after = self.pages.answer_times();
        // If a read is cancelled before any answer, nobody knows what it has waited for.
        if after.all > before.all {
            self.cache.count_wait(began.elapsed(), after.store_share_since(before));
        }
        outcome
    }

    /// How many pages were fetched for reads.
    pub fn pages_fetched(&self) -> u64 {
        self.pages_fetched.load(Ordering::Relaxed)
    }
}
