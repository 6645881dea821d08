//! What all files of a mount share: local files, the disk's space, and the pageserver.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use types::{BlockNumber, FileTag, Lsn};

use super::disk_space::DiskSpace;
use super::local_files::LocalFiles;
use crate::page_client::{PageClientError, PageSource};

/// The local and remote storage behind the files of one mount.
pub struct Store {
    /// Where local bytes are.
    pub files: LocalFiles,
    /// How much room there is for more.
    pub space: DiskSpace,
    pages: Arc<dyn PageSource>,
    /// Files have their remote bytes as of this LSN.
    base_lsn: Lsn,
    pages_fetched: AtomicU64,
}

impl Store {
    /// Uses `directory`, which must be empty or missing, and keeps at most `open_max` files open
    /// there.
    pub fn new(
        directory: PathBuf,
        pages: Arc<dyn PageSource>,
        base_lsn: Lsn,
        open_max: usize,
    ) -> io::Result<Store> {
        let files = LocalFiles::new(directory.clone(), open_max)?;
        let space = DiskSpace::reserve(&directory)?;
        Ok(Store { files, space, pages, base_lsn, pages_fetched: AtomicU64::new(0) })
    }

    /// Asks the pageserver for pages.
    pub async fn get_pages(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
    ) -> Result<Bytes, PageClientError> {
        self.pages_fetched.fetch_add(blocks.len() as u64, Ordering::Relaxed);
        self.pages.get_pages(file, blocks, self.base_lsn).await
    }

    /// How many pages the pageserver was asked for.
    pub fn pages_fetched(&self) -> u64 {
        self.pages_fetched.load(Ordering::Relaxed)
    }
}
