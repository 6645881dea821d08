//! Bounds the objects that are on their way between two stores, and counts them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::error::BackupError;

/// The MiB of all objects that are in memory at once. A larger one is there alone.
const MEMORY_MIB: u32 = 384;
/// The most objects that are on their way at once.
pub const OBJECTS_MAX: usize = 48;

/// How far a backup or a restore has come.
#[derive(Debug, Default)]
pub struct Progress {
    /// The bytes that are known so far to need copying.
    pub total_bytes: AtomicU64,
    /// Those that are done.
    pub done_bytes: AtomicU64,
}

/// The turns of one backup or restore.
pub struct Transfers<'a> {
    memory: Semaphore,
    progress: &'a Progress,
}

/// An object counts as done when its turn ends.
pub struct Turn<'a> {
    _permit: Option<SemaphorePermit<'a>>,
    progress: &'a Progress,
    bytes: u64,
}

impl<'a> Transfers<'a> {
    /// None is under way.
    pub fn new(progress: &'a Progress) -> Transfers<'a> {
        Transfers { memory: Semaphore::new(MEMORY_MIB as usize), progress }
    }

    /// Announces objects that will need turns.
    pub fn expect(&self, bytes: u64) {
        self.progress.total_bytes.fetch_add(bytes, Relaxed);
    }

    /// Waits until an object with these `bytes` may be read.
    pub async fn turn(&self, bytes: u64) -> Turn<'_> {
        let least = u64::from(MEMORY_MIB) / OBJECTS_MAX as u64;
        let mib = (bytes >> 20).clamp(least, MEMORY_MIB.into()) as u32;
        // The semaphore is never closed.
        Turn { _permit: self.memory.acquire_many(mib).await.ok(), progress: self.progress, bytes }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.progress.done_bytes.fetch_add(self.bytes, Relaxed);
    }
}

/// Does work that takes too long for a thread that runs tasks.
pub async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, BackupError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| BackupError::Store(error.to_string()))
}
