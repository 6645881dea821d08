//! How blocks that the pageserver cannot give back go to scratch objects, and come back.
//!
//! 1. [`Contents::begin_spill`] names the written blocks of a chunk.
//! 2. [`Spill::pack`] appends them and the chunk's differences to an object, which is then stored.
//! 3. [`Contents::end_spill`] makes them remote, unless the chunk was used in between.
//!
//! Such a block is fetched from its [`Extent`], and is clean afterwards. The extent keeps it until
//! the block is cut off, or is written and evicted again.

use std::ops::Range;
use std::sync::Arc;

use types::BlockNumber;

use super::Contents;
use super::eviction::{Comparison, Evicted, Unused};
use crate::chunk::{self, ChunkNumber, Halves, halves_of};
use crate::difference::Differences;
use crate::scratch::{Extent, ScratchId};

/// What of one chunk is on its way to a scratch object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spill {
    chunk: Unused,
    /// The written blocks that are wholly local.
    pages: Halves,
    /// Where they and the differences are, once they are packed.
    extents: Vec<Extent>,
}

impl Spill {
    /// Its written blocks, in order.
    pub fn blocks(&self) -> Vec<BlockNumber> {
        chunk::blocks(self.chunk.number, self.pages).collect()
    }

    /// Appends it to the `bytes` of `object`. `local` has the bytes of its blocks and `kept` the
    /// chunk's local differences, both as they were after [`Contents::begin_spill`].
    pub fn pack(
        &mut self,
        (object, bytes): (&Arc<ScratchId>, &mut Vec<u8>),
        local: &[u8],
        mut kept: Differences,
    ) {
        let number = self.chunk.number;
        if self.pages != 0 {
            self.extents.push(Extent::of_pages((object, bytes), number, self.pages, local));
        }
        kept.0.retain(|block, _| self.pages & chunk::locate(*block).1 == 0);
        if !kept.0.is_empty() {
            self.extents.push(Extent::of_differences((object, bytes), number, &kept));
        }
    }
}

impl Contents {
    /// What a chunk has to spill, unless that is nothing or the chunk is in use.
    pub fn begin_spill(&self, number: ChunkNumber) -> Option<Spill> {
        let Comparison { chunk, blocks, .. } = self.begin_comparison(number)?;
        let has_any = !blocks.is_empty() || self.chunks.get(number)?.changes.differences_len > 0;
        has_any.then(|| Spill { chunk, pages: halves_of(&blocks), extents: Vec::new() })
    }

    /// The object into which `spill` was packed is stored, with `object_len` bytes.
    pub fn end_spill(
        &mut self,
        Spill { chunk, pages, extents }: Spill,
        object_len: u32,
    ) -> Evicted {
        if !self.is_unused(chunk) {
            return Evicted::default();
        }

        extents.into_iter().for_each(|extent| self.extents.add(Extent { object_len, ..extent }));
        let holes = chunk::ranges(chunk.number, pages);
        holes.iter().for_each(|hole| self.remote.insert(hole.clone()));
        let had_differences = self.change_and_stamp(chunk.number, |chunk| {
            chunk.release(pages);
            chunk.changes.with_difference &= !pages;
            std::mem::take(&mut chunk.changes.differences_len) > 0
        });
        Evicted { holes, differences: had_differences.then(Vec::new) }
    }

    /// The extents that have some of the ascending `blocks`, each with only those as live.
    pub fn spilled(&self, blocks: &[BlockNumber]) -> Vec<Extent> {
        let mut found = Vec::new();
        for neighbours in blocks.chunk_by(|a, b| chunk::locate(*a).0 == chunk::locate(*b).0) {
            let wanted = halves_of(neighbours);
            let own = self.extents.of(chunk::locate(neighbours[0]).0).iter();
            let needed = own.filter(|extent| extent.live & wanted != 0);
            found.extend(needed.map(|one| Extent { live: one.live & wanted, ..one.clone() }));
        }
        found
    }

    /// All its extents.
    pub fn extents(&self) -> &[Extent] {
        &self.extents.0
    }

    /// As [`Contents::handed_over`], with remote blocks that are in these `extents`.
    pub fn with_extents(size: u64, remote: &[Range<u64>], extents: &[Extent]) -> Contents {
        let mut contents = Contents::handed_over(size, remote);
        extents.iter().for_each(|extent| contents.extents.add(extent.clone()));
        contents
    }

    /// Has each extent name its object by what `share` returns for it.
    pub fn share_objects(&mut self, mut share: impl FnMut(&Extent) -> Arc<ScratchId>) {
        self.extents.0.iter_mut().for_each(|extent| extent.object = share(extent));
    }

    /// Lets the blocks of `extent` that are local count as written, so that it need not keep them.
    pub fn take_back(&mut self, extent: &Extent) {
        let number = extent.number;
        let is_same = |own: &Extent| (&own.object, own.offset) == (&extent.object, extent.offset);
        let resident = self.chunks.get(number).map_or(0, |own| chunk::whole_blocks(own.resident));
        let blocks = chunk::blocks(number, self.extents.live(number, is_same) & resident);
        let halves = halves_of(&Vec::from_iter(blocks.filter(|block| self.has_whole(*block))));

        self.extents.remove(number, halves);
        self.change_and_stamp(number, |chunk| {
            chunk.changes.written |= halves;
            // Whether their halves were written together is no longer known.
            chunk.changes.split |= halves;
            chunk.changes.with_difference &= !halves;
        });
    }
}
