//! Forgets what WAL leaves out of written pages, as a restart does (hazard H-S26). That frees the
//! differences of evicted pages, and lets local ones go without a comparison, for which the
//! pageserver may need the object store.
//!
//! 1. [`Forgetting::begin`] has the kernel drop the pages. From then on, any use of them reaches
//!    the mount, and takes them out of this round.
//! 2. The caller waits for the end of all running transactions. Those may need command ids, or be
//!    in the middle of reading one of the pages from the kernel.
//! 3. [`Forgetting::end`] gives up the pages that are still unused.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use fuser::{INodeNo, Notifier};
use pagefs::{CHUNK_BYTES, ChunkNumber, Comparison, Inode, Unused};
use types::{BLOCK_SIZE, Lsn};
use wire::task::spawn_blocking;

use super::files::Files;
use super::mounted_file::MountedFile;
use super::store::Store;

/// What the evictor would like to have forgotten.
#[derive(Default)]
pub struct Wanted {
    /// Differences take too much of the cache.
    pub differences: bool,
    /// These chunks have written blocks, and are evicted soon.
    pub written: Vec<(Inode, ChunkNumber)>,
}

/// Pages that the kernel has dropped. A round may be long, so it keeps no deleted file alive.
pub struct Forgetting {
    store: Arc<Store>,
    differences: Vec<(Weak<MountedFile>, Unused)>,
    written: Vec<(Weak<MountedFile>, Comparison)>,
}

impl Forgetting {
    /// Returns `None` if there is nothing to forget.
    ///
    /// This blocks, and may wait for the mount's own answers. No signal ends that wait, so a
    /// process that is killed meanwhile exits only after [`crate::abort_mount`].
    pub(super) fn begin(
        files: &Files,
        store: Arc<Store>,
        kernel: &Notifier,
        wanted: Wanted,
    ) -> Option<Forgetting> {
        let drop_bytes = |inode, start: u64, len: u64| {
            kernel.inval_inode(INodeNo(inode), start as i64, len as i64).is_ok()
        };
        let on_disk = BTreeMap::from_iter(files.on_disk());

        let mut differences = Vec::new();
        if wanted.differences {
            for (inode, file) in on_disk.iter() {
                let mut chunks = file.contents().forgettable();
                chunks.retain(|chunk| {
                    drop_bytes(*inode, u64::from(chunk.number) * CHUNK_BYTES, CHUNK_BYTES)
                });
                differences.extend(chunks.into_iter().map(|chunk| (Arc::downgrade(file), chunk)));
            }
        }

        let written = Vec::from_iter(wanted.written.into_iter().filter_map(|(inode, number)| {
            let file = on_disk.get(&inode)?;
            let written = file.logged_blocks(number)?;
            let is_dropped = written.blocks.chunk_by(|one, next| one + 1 == *next).all(|run| {
                let start = u64::from(run[0]) * BLOCK_SIZE as u64;
                drop_bytes(inode, start, (run.len() * BLOCK_SIZE) as u64)
            });
            is_dropped.then(|| (Arc::downgrade(file), written))
        }));

        let has_any = !differences.is_empty() || !written.is_empty();
        has_any.then_some(Forgetting { store, differences, written })
    }

    /// Leaves the local pages to comparisons.
    pub fn keep_written(&mut self) {
        self.written.clear();
    }

    /// All transactions that ran after the beginning must have ended before `lsn`, which must be
    /// committed.
    pub async fn end(self, lsn: Lsn) -> anyhow::Result<()> {
        // Later reads of these files wait for ingest up to `lsn`, so that has to happen first.
        self.store.await_ingest(lsn).await?;
        let forgetting = spawn_blocking(move || {
            for (file, chunk) in self.differences {
                file.upgrade().inspect(|file| file.forget_differences(chunk, lsn));
            }
            for (file, written) in self.written {
                file.upgrade().inspect(|file| file.mark_clean(&written, lsn));
            }
        });
        Ok(forgetting.await?)
    }
}
