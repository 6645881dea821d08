//! Scratch objects: where written pages and differences go if they cannot be evicted and the disk
//! is short (hazard H-S35).
//!
//! ```text
//! object       extents, end to end
//! extent       pages of one chunk, or its differences as `Differences::encode` makes them
//! pages        for each block, in order: 8192 bytes | CRC-32C u32, little-endian
//! ```
//! The checksum of a page also covers the object's id, the page's offset and its block's number. An
//! object has no index: only the compute that has written it, or its seal, knows what is where.
//! Pages are not compressed, so that one can be read alone.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use types::{BLOCK_SIZE, BlockNumber};

use crate::chunk::{self, ChunkNumber, Halves};
use crate::difference::{Damaged, Differences};

/// The bytes of a page with its checksum.
const STORED_PAGE: u32 = BLOCK_SIZE as u32 + 4;
/// This much garbage is never worth copying pages.
const GARBAGE_MIN: u64 = 64 << 20;
/// The most that one round takes back from sparse objects.
const TAKEN_BACK_MAX: u64 = 16 << 20;

/// Names a scratch object. The object is garbage once no extent shares its `Arc`.
pub type ScratchId = u128;

/// What an extent holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored {
    /// These blocks, whole.
    Pages(Halves),
    /// Differences with this many bytes.
    Differences(u32),
}

/// A part of a scratch object, with blocks of one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Its object.
    pub object: Arc<ScratchId>,
    /// The bytes of that object; zero until it is stored.
    pub object_len: u32,
    pub(crate) offset: u32,
    pub(crate) number: ChunkNumber,
    pub(crate) stored: Stored,
    /// The blocks that have not been evicted in another way since, or cut off.
    pub(crate) live: Halves,
}

/// What was read from extents.
#[derive(Debug, Default)]
pub struct Unpacked {
    /// Whole pages.
    pub pages: BTreeMap<BlockNumber, Vec<u8>>,
    /// Differences.
    pub differences: Differences,
}

fn checksum(object: ScratchId, offset: u32, block: BlockNumber, page: &[u8]) -> [u8; 4] {
    let place = [&object.to_le_bytes()[..], &offset.to_le_bytes(), &block.to_le_bytes()].concat();
    crc32c::crc32c_append(crc32c::crc32c(&place), page).to_le_bytes()
}

impl Extent {
    /// Appends the blocks `halves` of a chunk, whose bytes are `pages`, to the `bytes` of `object`.
    pub(crate) fn of_pages(
        (object, bytes): (&Arc<ScratchId>, &mut Vec<u8>),
        number: ChunkNumber,
        halves: Halves,
        pages: &[u8],
    ) -> Extent {
        let offset = bytes.len() as u32;
        for (index, block) in chunk::blocks(number, halves).enumerate() {
            let page = &pages[index * BLOCK_SIZE..][..BLOCK_SIZE];
            let sum = checksum(**object, bytes.len() as u32, block, page);
            bytes.extend_from_slice(page);
            bytes.extend(sum);
        }
        let stored = Stored::Pages(halves);
        Extent { object: object.clone(), object_len: 0, offset, number, stored, live: halves }
    }

    /// The same for the `differences` of a chunk.
    pub(crate) fn of_differences(
        (object, bytes): (&Arc<ScratchId>, &mut Vec<u8>),
        number: ChunkNumber,
        differences: &Differences,
    ) -> Extent {
        let offset = bytes.len() as u32;
        bytes.extend(differences.encode());
        let live = chunk::halves_of(differences.0.keys());
        let stored = Stored::Differences(bytes.len() as u32 - offset);
        Extent { object: object.clone(), object_len: 0, offset, number, stored, live }
    }

    /// Its live blocks.
    pub fn blocks(&self) -> impl Iterator<Item = BlockNumber> + use<> {
        chunk::blocks(self.number, self.live)
    }

    /// The bytes of its object that it still needs.
    pub fn live_bytes(&self) -> u64 {
        match self.stored {
            Stored::Pages(_) => u64::from(self.live.count_ones() / 2 * STORED_PAGE),
            Stored::Differences(len) => len.into(),
        }
    }

    /// Whether it holds differences.
    pub fn has_differences(&self) -> bool {
        matches!(self.stored, Stored::Differences(_))
    }

    /// The bytes of its object that have all its live blocks.
    pub fn range(&self) -> Range<u32> {
        match self.stored {
            Stored::Pages(stored) => {
                let last = Halves::BITS - 2 - self.live.leading_zeros();
                let first = self.live.trailing_zeros();
                self.offset_of(stored, first)..self.offset_of(stored, last) + STORED_PAGE
            }
            Stored::Differences(len) => self.offset..self.offset + len,
        }
    }

    /// Where the page with the first half `index` is, among the `stored` ones.
    fn offset_of(&self, stored: Halves, index: u32) -> u32 {
        self.offset + (stored & ((1 << index) - 1)).count_ones() / 2 * STORED_PAGE
    }

    /// Adds its live blocks to `found`, from the `bytes` in its [range](Extent::range).
    pub fn unpack(&self, bytes: &[u8], found: &mut Unpacked) -> Result<(), Damaged> {
        let Stored::Pages(stored) = self.stored else {
            let mut all = Differences::decode(bytes)?;
            for block in self.blocks() {
                found.differences.0.insert(block, all.0.remove(&block).ok_or(Damaged)?);
            }
            return Ok(());
        };

        for block in self.blocks() {
            let offset = self.offset_of(stored, chunk::locate(block).1.trailing_zeros());
            let at = (offset - self.range().start) as usize;
            let with_sum = bytes.get(at..at + STORED_PAGE as usize).ok_or(Damaged)?;
            let (page, sum) = with_sum.split_at(BLOCK_SIZE);
            if sum != checksum(*self.object, offset, block, page) {
                return Err(Damaged);
            }
            found.pages.insert(block, page.to_vec());
        }
        Ok(())
    }
}

/// The extents of one file, in the order of their chunks. No block is live in two of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extents(pub Vec<Extent>);

impl Extents {
    fn indexes(&self, number: ChunkNumber) -> Range<usize> {
        let start = self.0.partition_point(|extent| extent.number < number);
        start..self.0.partition_point(|extent| extent.number <= number)
    }

    /// Those of one chunk.
    pub fn of(&self, number: ChunkNumber) -> &[Extent] {
        &self.0[self.indexes(number)]
    }

    /// The live blocks of those of a chunk's extents that are `chosen`.
    pub fn live(&self, number: ChunkNumber, chosen: impl Fn(&Extent) -> bool) -> Halves {
        self.of(number).iter().filter(|one| chosen(one)).fold(0, |all, extent| all | extent.live)
    }

    /// Adds one, in place of what others have of its blocks.
    pub fn add(&mut self, extent: Extent) {
        self.remove(extent.number, extent.live);
        self.0.insert(self.indexes(extent.number).end, extent);
    }

    /// These blocks of a chunk are no longer needed.
    pub fn remove(&mut self, number: ChunkNumber, halves: Halves) {
        let is_dead = |extent: &mut Extent| {
            extent.live &= !halves;
            extent.live == 0
        };
        self.0.extract_if(self.indexes(number), is_dead).for_each(drop);
    }

    /// Neither are the blocks that lie wholly in the bytes `cut` of the file.
    pub fn cut(&mut self, cut: &Range<u64>) {
        self.0.retain_mut(|extent| {
            extent.live &= !chunk::covered_halves(extent.number, cut);
            extent.live != 0
        });
    }
}

/// The objects whose live blocks should be taken back, so that the objects can be deleted. There
/// are some while less than half of all bytes are live. `objects` has the stored and the live bytes
/// of each.
pub fn sparsest(objects: &BTreeMap<ScratchId, (u64, u64)>) -> BTreeSet<ScratchId> {
    let mut used = Vec::from_iter(objects.iter().filter(|(_, (_, live))| *live > 0));
    let sum = |(stored, live), (_, own): &(_, &(u64, u64))| (stored + own.0, live + own.1);
    let (stored, live) = used.iter().fold((0, 0), sum);
    if stored <= 2 * live + GARBAGE_MIN {
        return BTreeSet::new();
    }

    used.retain(|(_, (stored, live))| 2 * live < *stored);
    used.sort_by_key(|(_, (stored, live))| live * 1024 / stored);
    let mut taken = 0;
    let first = used.into_iter().take_while(|(_, (_, live))| {
        let has_room = taken < TAKEN_BACK_MAX;
        taken += live;
        has_room
    });
    first.map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_page_is_read_alone_and_only_from_its_own_place() {
        let pages = [0, 5, 31].map(|block| [block; BLOCK_SIZE]).concat();
        let mut bytes = vec![9; 100];
        let halves = 0b11 | 0b11 << 10 | 0b11 << 62;
        let whole = Extent::of_pages((&Arc::new(7), &mut bytes), 2, halves, &pages);
        let read = |extent: &Extent, bytes: &[u8]| {
            let Range { start, end } = extent.range();
            let mut found = Unpacked::default();
            extent.unpack(&bytes[start as usize..end as usize], &mut found)?;
            Ok(Vec::from_iter(found.pages.into_iter().map(|(block, page)| (block, page[8191]))))
        };
        assert_eq!(read(&whole, &bytes), Ok(vec![(64, 0), (69, 5), (95, 31)]));

        let one = Extent { live: 0b11 << 10, ..whole };
        assert_eq!((one.range().len(), read(&one, &bytes)), (8196, Ok(vec![(69, 5)])));
        assert_eq!(read(&Extent { object: Arc::new(8), ..one.clone() }, &bytes), Err(Damaged));
        assert_eq!(read(&Extent { offset: 100 + 8196, ..one.clone() }, &bytes), Err(Damaged));
        bytes[9000] ^= 1;
        assert_eq!(read(&one, &bytes), Err(Damaged));
    }

    #[test]
    fn the_sparsest_objects_are_emptied_while_most_is_garbage() {
        let objects = |live: &[u64]| {
            BTreeMap::from_iter((0..).zip(live.iter().map(|mib| (8 * MIB, mib * MIB))))
        };
        assert!(sparsest(&objects(&[1; 10])).is_empty(), "it is little");
        assert!(sparsest(&objects(&[4; 1000])).is_empty(), "half of it is live");
        let mixed = [&[3; 100][..], &[1; 10], &[0, 8]].concat();
        assert!(sparsest(&objects(&mixed)).into_iter().eq([0, 1].into_iter().chain(100..110)));
    }
}
