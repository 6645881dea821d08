//! Answers reads. Local bytes are returned on the threads that receive the kernel's requests.
//! Remote bytes are fetched in tasks, so that a miss never delays another read.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use fuser::{Errno, ReplyData};
use pagefs::{Misses, REQUEST_BLOCKS};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use types::{BLOCK_SIZE, BlockNumber, FileTag};

use super::cancel::Cancellations;
use super::cost;
use super::files::Files;
use super::health::Health;
use super::mounted_file::{MountedFile, ReadError, Reading};
use super::store::Store;
use crate::page_client::PageClientError;
use crate::replication::old_wal::OldWal;

/// Size of the largest read or write, in bytes. Larger requests are slower because they overlap
/// less.
pub const REQUEST_LEN_MAX: u32 = 1 << 20;
/// Limit on concurrent read-ahead requests of that size, over all files.
const AHEAD_REQUESTS_MAX: usize = 128;
/// A longer read belongs to a scan.
const LOOKUP_BYTES_MAX: u64 = 64 << 10;
/// Reading this far ahead shows a scan.
const SCAN_BYTES_MIN: u64 = 1 << 20;

/// Serves the reads of a mount, and reads ahead of them.
pub struct Reader {
    health: Arc<Health>,
    store: Arc<Store>,
    runtime: Handle,
    /// Permits to read ahead.
    ahead: Arc<Semaphore>,
    /// Permits to fetch busy regions. Those have the lower priority, so a scan must not wait for
    /// them.
    regions: Arc<Semaphore>,
    cancellations: Arc<Cancellations>,
    misses: Mutex<Misses>,
}

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl Reader {
    /// Creates a reader that runs its fetches as tasks of `runtime`.
    pub fn new(health: Arc<Health>, store: Arc<Store>, runtime: Handle) -> Reader {
        Reader {
            health,
            store,
            runtime,
            ahead: Arc::new(Semaphore::new(AHEAD_REQUESTS_MAX)),
            regions: Arc::new(Semaphore::new(AHEAD_REQUESTS_MAX)),
            cancellations: Arc::default(),
            misses: Mutex::default(),
        }
    }

    /// Answers a read of `range` by the process `pid`.
    pub fn read(&self, pid: u32, file: &Arc<MountedFile>, range: Range<u64>, reply: ReplyData) {
        let ahead = file.contents().read_ahead(
            range.clone(),
            self.store.cache.limit() / 4,
            self.store.delay(),
        );
        let reading = Reading::begin(file.clone(), range.clone(), self.store.cache.now());

        BUFFER.with_borrow_mut(|buffer| {
            let answer = reading.local(buffer);
            self.store.cache.count_read(!matches!(answer, Ok(None)));
            match answer {
                Ok(Some(bytes)) => reply.data(bytes),
                Ok(None) => {
                    let health = self.health.clone();
                    let cancellations = self.cancellations.clone();
                    let store = self.store.clone();
                    let miss = read_remote(health, cancellations, pid, reading, reply);
                    cost::spawn(&self.runtime, async move { store.count_wait(miss).await });
                    self.note_miss(file, range);
                }
                Err(error) => fail_locally(&self.health, &error, reply),
            }
        });

        if let Some(ahead) = ahead {
            if ahead.end - ahead.start >= SCAN_BYTES_MIN {
                self.store.note_scan();
            }
            self.read_ahead(file, ahead);
        }
    }

    /// Answers a read of `range` in the segment of old WAL with this `number`.
    pub fn read_wal(
        &self,
        pid: u32,
        old_wal: Arc<OldWal>,
        number: u64,
        range: Range<u64>,
        reply: ReplyData,
    ) {
        let health = self.health.clone();
        let cancellations = self.cancellations.clone();
        cost::spawn(&self.runtime, async move {
            tokio::select! {
                outcome = old_wal.read(number, range) => match outcome {
                    Ok(bytes) => reply.data(&bytes),
                    Err(_) => reply.error(Errno::EIO),
                },
                () = health.stopped() => reply.error(Errno::EIO),
                () = cancellations.cancelled(pid) => reply.error(Errno::ECANCELED),
            }
        });
    }

    /// Fetches the region around a miss if that is a busy one.
    fn note_miss(&self, file: &Arc<MountedFile>, range: Range<u64>) {
        if range.end - range.start > LOOKUP_BYTES_MAX {
            return;
        }
        let Some(origin) = file.origin() else { return };
        let segment = (origin.file, origin.segment);
        let region = self.misses.lock().note(segment, range.start, self.store.cache.limit());
        if self.store.cache.excess() != 0 {
            return;
        }
        let Some(region) = region else { return };

        // This is warming, so that no query waits for it (hazard H-S33).
        let missing = file.contents().missing(region);
        for blocks in missing.chunks(REQUEST_BLOCKS as usize).map(<[_]>::to_vec) {
            let Ok(permit) = self.regions.clone().try_acquire_owned() else { return };
            let file = file.clone();
            let now = self.store.cache.now();
            cost::spawn(&self.runtime, async move {
                let _permit = permit;
                if let Err(error) = file.warm(&blocks, now).await {
                    tracing::debug!(%error, "a busy region was not fetched");
                }
            });
        }
    }

    /// Prefetches `range` of `file`. An error is only logged: a real read will run into it again.
    fn read_ahead(&self, file: &Arc<MountedFile>, range: Range<u64>) {
        for start in range.clone().step_by(REQUEST_LEN_MAX as usize) {
            let end = range.end.min(start + u64::from(REQUEST_LEN_MAX));
            let blocks = (start / BLOCK_SIZE as u64) as u32..end.div_ceil(BLOCK_SIZE as u64) as u32;
            let file = file.clone();
            let permits = self.ahead.clone();
            cost::spawn(&self.runtime, async move {
                let _permit = permits.acquire().await;
                if let Err(error) = file.prefetch(blocks).await {
                    tracing::debug!(%error, "reading ahead failed");
                }
            });
        }
    }

    /// Fetches what Postgres will need to start. `sizes` lists the size of every paged file.
    pub fn warm_up(&self, files: &Files, sizes: &[(FileTag, BlockNumber)]) {
        for (file, blocks) in pagefs::needed_first(sizes) {
            if let Some(file) = files.find_segment((file, 0)) {
                self.read_ahead(
                    &file,
                    u64::from(blocks.start) * BLOCK_SIZE as u64
                        ..u64::from(blocks.end) * BLOCK_SIZE as u64,
                );
            }
        }
    }
}

/// Answers a read that failed on the local disk. A deleted file fails the whole mount, because only
/// a new compute can get its bytes back.
fn fail_locally(health: &Health, error: &io::Error, reply: ReplyData) {
    if error.kind() == io::ErrorKind::NotFound {
        health.fail("files in the compute's local directory were deleted".into());
    } else {
        tracing::error!(%error, "reading a local file failed");
    }
    reply.error(Errno::EIO);
}

/// Answers a read by the process `pid` that needs the pageserver.
async fn read_remote(
    health: Arc<Health>,
    cancellations: Arc<Cancellations>,
    pid: u32,
    reading: Reading,
    reply: ReplyData,
) {
    let mut buffer = Vec::new();
    let outcome = tokio::select! {
        biased;
        // Pages that arrive after the mount has stopped may belong to a compute that took over.
        () = health.stopped() => return reply.error(Errno::EIO),
        outcome = reading.remote(&mut buffer) => outcome,
        () = cancellations.cancelled(pid), if !reading.file.is_slru() => {
            return reply.error(Errno::ECANCELED);
        }
    };

    match outcome {
        Ok(bytes) => reply.data(bytes),
        Err(
            error @ (ReadError::NotRestored(_)
            | ReadError::Remote(PageClientError::Fenced(_) | PageClientError::Expired(_))),
        ) => {
            health.fail(error.to_string());
            reply.error(Errno::EIO);
        }
        Err(ReadError::Local(error)) => fail_locally(&health, &error, reply),
        Err(error) => {
            tracing::error!(%error, "a page could not be read");
            reply.error(Errno::EIO);
        }
    }
}
