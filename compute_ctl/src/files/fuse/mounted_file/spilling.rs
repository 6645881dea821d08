//! Moves blocks of a file to scratch objects, and reads them from there.

use std::sync::Arc;

use futures::future::try_join_all;
use pagefs::{CHUNK_BYTES, ChunkNumber, Contents, Damaged, Extent, ScratchId, Spill, Unpacked};
use types::{BLOCK_SIZE, BlockNumber};
use wire::pages::Reason;

use super::{MountedFile, ReadError, Reading};
use crate::page_client::PageClientError;

impl MountedFile {
    /// Whether its pages may go to scratch objects. The maps of logged relations and the files of
    /// transaction states are small, and must be read without a wait or an error.
    pub fn can_spill(&self) -> bool {
        self.is_logged() || self.is_unlogged()
    }

    /// Appends what a chunk has to spill to the bytes of an object. Blocks on the disk.
    pub fn pack(
        &self,
        number: ChunkNumber,
        object: (&Arc<ScratchId>, &mut Vec<u8>),
    ) -> Result<Option<Spill>, ReadError> {
        let start = u64::from(number) * CHUNK_BYTES;
        let (mut spill, kept) = {
            let contents = self.contents();
            let Some(spill) = contents.begin_spill(number) else { return Ok(None) };
            (spill, self.read_differences(&contents, &[(start / BLOCK_SIZE as u64) as u32])?)
        };

        spill.pack(object, &self.read_blocks(&spill.blocks())?, kept);
        Ok(Some(spill))
    }

    /// Frees the space of a chunk whose object is stored. Blocks on the disk.
    pub fn end_spill(&self, number: ChunkNumber, spill: Spill, object_len: u32) {
        self.evict(|contents| {
            let evicted = contents.end_spill(spill, object_len);
            self.punch(&self.local, &evicted.holes);
            if evicted.differences.is_some() {
                self.punch(&self.differences, &[Contents::slot(number)]);
            }
        });
    }

    /// Reads the live blocks of these extents. The pageserver's version is no substitute for one
    /// that is missing (hazard H-S35).
    pub(super) async fn unpack(&self, extents: &[Extent]) -> Result<Unpacked, ReadError> {
        let answers = try_join_all(extents.iter().map(|extent| self.store.scratch.get(extent)));
        let answers = answers.await.map_err(|error| match error {
            PageClientError::Refused { reason: Reason::NotFound, message, .. } => {
                tracing::error!("a scratch object is missing: {message}");
                ReadError::NotRestored(Damaged)
            }
            error => error.into(),
        })?;

        let mut found = Unpacked::default();
        for (extent, bytes) in extents.iter().zip(answers) {
            extent.unpack(&bytes, &mut found)?;
        }
        Ok(found)
    }

    /// Makes the live blocks of `extent` local and written, so that its object can be deleted.
    pub async fn take_back(self: Arc<Self>, extent: Extent) -> Result<(), ReadError> {
        let blocks: Vec<BlockNumber> = extent.blocks().collect();
        let start = u64::from(blocks[0]) * BLOCK_SIZE as u64;
        // This keeps them from being evicted again meanwhile.
        let _reading = Reading::begin(self.clone(), start..start + 1, 0);
        self.clone().warm(&blocks, 0).await?;
        self.change(|contents| contents.take_back(&extent));
        Ok(())
    }
}
