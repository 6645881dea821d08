//! Evicts the blocks of one chunk of a file. `pagefs::Contents` says what may go.
//!
//! A block is marked remote before its hole is punched. If punching fails, the bytes stay on disk
//! and are never read again.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use pagefs::{Candidate, ChunkNumber, Comparison, Contents, Unused, Verdict};
use rustix::fs::{FallocateFlags, fallocate};
use types::{BLOCK_SIZE, BlockNumber, Lsn};
use wire::pages::Versions;
use wire::task::spawn_blocking;

use super::{MountedFile, ReadError};
use crate::files::fuse::local_files::LocalFile;
use crate::page_client::PageClientError;

impl MountedFile {
    /// Evicts the clean blocks of a chunk. Blocks on the disk.
    pub fn evict_clean(&self, number: ChunkNumber) {
        self.evict(|contents| self.punch(&self.local, &contents.evict_clean(number)));
    }

    /// Compares the written blocks of a chunk with the pageserver's, and evicts those that differ
    /// by no more than WAL leaves out. It may wait for ingest, but never for a write.
    pub async fn evict_written(self: Arc<Self>, number: ChunkNumber) -> Result<(), ReadError> {
        let comparison = self.contents().begin_comparison(number);
        let (Some(comparison), Some(origin)) = (comparison, self.origin) else { return Ok(()) };

        let file = self.clone();
        let blocks = comparison.blocks.clone();
        let written = blocking(move || Ok(file.read_blocks(&blocks)?)).await?;

        let mut verdicts = Vec::new();
        let mut logged = Vec::new();
        let mut indexes = Vec::new();
        let mut lsn = self.contents().evicted_lsn();
        let read_lsn = self.store.read_lsn();
        for (index, block) in comparison.blocks.iter().copied().enumerate() {
            let page = &written.as_chunks().0[index];
            match Candidate::of(page, read_lsn, comparison.was_truncated) {
                Candidate::Zeros => verdicts.push((block, Verdict::Zeros)),
                Candidate::Logged(page_lsn) => {
                    logged.push(block);
                    indexes.push(index);
                    lsn = lsn.max(page_lsn);
                }
                Candidate::Stays => {}
            }
        }

        let stored = if logged.is_empty() {
            Versions::default()
        } else {
            match self.store.get_versions(origin.file, &origin.numbers(&logged), lsn).await {
                // These blocks stay, so that damage in their layer holds up no others.
                Err(error @ PageClientError::Refused { .. }) => {
                    tracing::debug!(%error, "pages cannot be compared");
                    Versions::default()
                }
                stored => stored?,
            }
        };

        blocking(move || {
            let pages = indexes.into_iter().zip(stored.changed_at).zip(stored.pages.as_chunks().0);
            // A block without a version is not a page of zeros: its WAL is still to come.
            for ((index, _), page) in pages.filter(|((_, version), _)| version.is_some()) {
                let verdict = Verdict::of(&written.as_chunks().0[index], page, stored.lsn);
                verdicts.extend(verdict.map(|verdict| (comparison.blocks[index], verdict)));
            }
            self.end_comparison(&comparison, verdicts, stored.lsn)
        })
        .await
    }

    /// Reads ascending `blocks`, and not the holes between them: the kernel would fill its cache
    /// with their zeros.
    pub(super) fn read_blocks(&self, blocks: &[BlockNumber]) -> io::Result<Vec<u8>> {
        let mut pages = vec![0; blocks.len() * BLOCK_SIZE];
        let mut done = 0;
        for run in blocks.chunk_by(|block, next| block + 1 == *next) {
            let len = run.len() * BLOCK_SIZE;
            self.read_local(u64::from(run[0]) * BLOCK_SIZE as u64, &mut pages[done..][..len])?;
            done += len;
        }
        Ok(pages)
    }

    fn end_comparison(
        &self,
        Comparison { chunk, blocks, .. }: &Comparison,
        verdicts: Vec<(BlockNumber, Verdict)>,
        lsn: Lsn,
    ) -> Result<(), ReadError> {
        self.evict(|contents| {
            let kept = self.read_differences(contents, blocks)?;
            let evicted =
                contents.evict_compared(*chunk, verdicts, lsn, kept, self.store.cache.now());

            // The holes come first: on a full disk they make room for the differences.
            self.punch(&self.local, &evicted.holes);
            if let Some(bytes) = evicted.differences {
                let slot = Contents::slot(chunk.number);
                let file = self.store.files.open(&self.differences)?;
                self.punch(&self.differences, std::slice::from_ref(&slot));
                self.store.reserve.write_with_reserve(|| file.write_all_at(&bytes, slot.start))?;
            }
            Ok(())
        })
    }

    /// The written blocks of a chunk whose WAL is committed, if it has any. Blocks on the disk.
    pub fn logged_blocks(&self, number: ChunkNumber) -> Option<Comparison> {
        let mut written = self.contents().begin_marking(number)?;
        let mut page = [0; BLOCK_SIZE];
        let commit_lsn = self.store.read_lsn();
        // Only a page's own LSN counts: a GiST build that fails never logs its pages.
        written.blocks.retain(|block| {
            self.read_local(u64::from(*block) * BLOCK_SIZE as u64, &mut page).is_ok()
                && matches!(Candidate::of(&page, commit_lsn, true), Candidate::Logged(_))
        });
        (!written.blocks.is_empty()).then_some(written)
    }

    /// See [`Contents::mark_clean`].
    pub fn mark_clean(&self, written: &Comparison, lsn: Lsn) {
        if self.is_logged() && self.change(|contents| contents.mark_clean(written, lsn)) {
            self.store.cache.count_marked((written.blocks.len() * BLOCK_SIZE) as u64);
        }
    }

    /// See [`Contents::forget`]. Blocks on the disk.
    pub fn forget_differences(&self, chunk: Unused, lsn: Lsn) {
        self.evict(|contents| {
            if contents.forget(chunk, lsn) {
                self.punch(&self.differences, &[Contents::slot(chunk.number)]);
            }
        });
    }

    /// As [`MountedFile::change`], and counts the space that was freed.
    pub(super) fn evict<T>(&self, evict: impl FnOnce(&mut Contents) -> T) -> T {
        self.change(|contents| {
            let before = contents.disk_bytes();
            let result = evict(contents);
            self.store.cache.count_evicted(before.saturating_sub(contents.disk_bytes()));
            result
        })
    }

    pub(super) fn punch(&self, file: &Arc<LocalFile>, holes: &[Range<u64>]) {
        let punch = |hole: &Range<u64>| -> io::Result<()> {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            Ok(fallocate(&*self.store.files.open(file)?, flags, hole.start, hole.end - hole.start)?)
        };
        if let Err(error) = holes.iter().try_for_each(punch) {
            static WARNING: std::sync::Once = std::sync::Once::new();
            WARNING.call_once(|| tracing::warn!(%error, "evicted pages do not free their space"));
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ReadError> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}
