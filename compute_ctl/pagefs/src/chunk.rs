//! What is known about the local bytes of 32 neighbouring blocks. A *chunk* is the unit in which
//! use is tracked and pages are evicted.
//!
//! The kernel caches and writes *halves* of blocks, 4 KiB each. So a chunk has 64 halves, and a set
//! of them is a `u64`.

use std::ops::{Deref, DerefMut, Range};

use smallvec::SmallVec;
use types::{BLOCK_SIZE, BlockNumber};

/// Bytes in a block.
pub const BLOCK: u64 = BLOCK_SIZE as u64;
/// Bytes in half a block.
pub const HALF: u64 = BLOCK / 2;
/// Bytes in a chunk.
pub const CHUNK_BYTES: u64 = 64 * HALF;
/// The first half of each block.
const FIRST_HALVES: u64 = 0x5555_5555_5555_5555;
/// Limits the delay between two comparisons to about a minute.
const FAILURES_MAX: u8 = 10;

/// Counts the chunks of a file from zero.
pub type ChunkNumber = u32;
/// A time, in milliseconds since the mount.
pub type Millis = u64;
/// A set of the halves of one chunk.
pub type Halves = u64;

/// One chunk that takes space on the local disk, or has differences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    /// Which chunk of its file it is.
    pub number: ChunkNumber,
    /// Take space in the local file.
    pub resident: Halves,
    /// Have their checksum in `sums`.
    pub summed: Halves,
    /// Have not been read since they came from a seal, or were marked as clean. The next read
    /// compares them with their checksums.
    pub unverified: Halves,
    /// The CRC-32C of each half in `summed`, in their order.
    pub sums: SmallVec<u32, 4>,
    /// When the chunk was last read or written.
    pub used_at: Millis,
    /// The low half of its file's count of uses, as of its own last use.
    pub stamp: u32,
    /// What Postgres has changed in it.
    pub changes: BoxedChanges,
}

/// How a chunk differs from the pageserver's version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// May differ in a way that no kept difference describes.
    pub written: Halves,
    /// Were last written without the other half of their block, which may still be on its way.
    pub split: Halves,
    /// Belong to blocks that have a kept difference, on the local disk or in a scratch object.
    pub with_difference: Halves,
    /// Bytes of the kept differences, as they are stored on the local disk.
    pub differences_len: u32,
    /// How many comparisons since the last write have left a written block here.
    pub failures: u8,
    /// When the last of them has ended, in tenths of a second. It wraps around after 109 minutes,
    /// which at worst delays a comparison once more.
    failed_at: u16,
}

/// [`Changes`] that take memory only while there are some. Most chunks of a large cache were only
/// read, and scattered reads take one chunk for each page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoxedChanges(Option<Box<Changes>>);

impl BoxedChanges {
    /// Frees the memory if no change is left.
    pub fn shrink(&mut self) {
        self.0.take_if(|own| own.written | own.with_difference == 0 && own.differences_len == 0);
    }
}

impl Deref for BoxedChanges {
    type Target = Changes;

    fn deref(&self) -> &Changes {
        const NONE: Changes = Changes {
            written: 0,
            split: 0,
            with_difference: 0,
            differences_len: 0,
            failures: 0,
            failed_at: 0,
        };
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl DerefMut for BoxedChanges {
    fn deref_mut(&mut self) -> &mut Changes {
        self.0.get_or_insert_default()
    }
}

impl Chunk {
    /// One that takes no space yet.
    pub fn new(number: ChunkNumber) -> Chunk {
        Chunk { number, ..Chunk::default() }
    }

    /// Notes that a comparison has left a written block here.
    pub fn note_failure(&mut self, now: Millis) {
        self.changes.failures = FAILURES_MAX.min(self.changes.failures + 1);
        self.changes.failed_at = (now / 100) as u16;
    }

    /// Whether it may be compared. The delay after a failure is a tenth of a second, and doubles
    /// with each further one.
    pub fn is_due(&self, now: Millis) -> bool {
        ((now / 100) as u16).wrapping_sub(self.changes.failed_at)
            >= (1 << self.changes.failures) / 2
    }

    /// Whether it was used after its file's count of uses was `then`, if that is `now` now. Once in
    /// four billion uses it wrongly says so, and it never wrongly denies it.
    pub fn was_used_since(&self, then: u64, now: u64) -> bool {
        u64::from((now as u32).wrapping_sub(self.stamp)) < now - then
    }

    /// The space that it takes on disk.
    pub fn disk_bytes(&self) -> u64 {
        bytes_in(self.resident) + self.difference_bytes()
    }

    /// Whether there is nothing to know of it.
    pub fn is_empty(&self) -> bool {
        self.disk_bytes() == 0 && self.changes.with_difference == 0
    }

    /// The space that its differences take on disk.
    pub fn difference_bytes(&self) -> u64 {
        u64::from(self.changes.differences_len).next_multiple_of(HALF)
    }

    /// The blocks that can be evicted without a comparison. They include written blocks from a
    /// seal, and those that were marked as clean, until they are read.
    pub fn clean(&self) -> Halves {
        whole_blocks(self.resident) & !touched_blocks(self.changes.written & !self.unverified)
    }

    /// Notes the checksum of the half with this index.
    pub fn set_sum(&mut self, index: u32, sum: u32) {
        let position = self.position_of_sum(index);
        match self.summed & 1 << index {
            0 => self.sums.insert(position, sum),
            _ => self.sums[position] = sum,
        }
        self.summed |= 1 << index;
    }

    /// The checksum of a half that is in `summed`.
    pub fn sum(&self, index: u32) -> u32 {
        self.sums[self.position_of_sum(index)]
    }

    fn position_of_sum(&self, index: u32) -> usize {
        (self.summed & ((1 << index) - 1)).count_ones() as usize
    }

    /// `halves` take no space any more.
    pub fn release(&mut self, halves: Halves) {
        if self.summed & halves != 0 {
            let mut summed = indexes(self.summed);
            self.sums.retain(|_| summed.next().is_some_and(|index| halves & 1 << index == 0));
            if self.sums.len() <= self.sums.capacity() / 4 {
                self.sums.shrink_to_fit();
            }
        }
        self.resident &= !halves;
        self.changes.written &= !halves;
        self.changes.split &= !halves;
        self.summed &= !halves;
        self.unverified &= !halves;
    }
}

/// The blocks of which both halves are in the set.
pub const fn whole_blocks(halves: Halves) -> Halves {
    (halves & halves >> 1 & FIRST_HALVES) * 3
}

/// The blocks of which at least one half is in the set.
pub const fn touched_blocks(halves: Halves) -> Halves {
    ((halves | halves >> 1) & FIRST_HALVES) * 3
}

/// How many bytes these halves have.
pub const fn bytes_in(halves: Halves) -> u64 {
    halves.count_ones() as u64 * HALF
}

/// The indexes of the halves in a set, in order.
pub fn indexes(halves: Halves) -> impl Iterator<Item = u32> {
    let without_first = |rest: &Halves| Some(rest & rest.wrapping_sub(1));
    std::iter::successors(Some(halves), without_first)
        .take_while(|rest| *rest != 0)
        .map(Halves::trailing_zeros)
}

/// The bytes of the file that a chunk covers.
pub fn bytes_of_chunk(number: ChunkNumber) -> Range<u64> {
    let start = u64::from(number) * CHUNK_BYTES;
    start..start + CHUNK_BYTES
}

/// The bytes of the file that a block covers.
pub fn bytes_of_block(block: BlockNumber) -> Range<u64> {
    u64::from(block) * BLOCK..(u64::from(block) + 1) * BLOCK
}

/// The chunk that a block lies in, and the block's two halves.
pub const fn locate(block: BlockNumber) -> (ChunkNumber, Halves) {
    (block / 32, 3 << (block % 32 * 2))
}

/// The halves of some blocks of one chunk.
pub fn halves_of<'a>(blocks: impl IntoIterator<Item = &'a BlockNumber>) -> Halves {
    blocks.into_iter().fold(0, |halves, block| halves | locate(*block).1)
}

/// The blocks of a chunk whose first halves are in the set.
pub fn blocks(number: ChunkNumber, halves: Halves) -> impl Iterator<Item = BlockNumber> {
    indexes(halves & FIRST_HALVES).map(move |index| number * 32 + index / 2)
}

/// The chunks that `range` has a byte of.
pub fn chunks_in(range: &Range<u64>) -> Range<ChunkNumber> {
    let number = |index: u64| ChunkNumber::try_from(index).unwrap_or(ChunkNumber::MAX);
    let first = number(range.start / CHUNK_BYTES);
    first..if range.is_empty() { first } else { number(range.end.div_ceil(CHUNK_BYTES)) }
}

/// The halves of a chunk that `range` has a byte of.
pub fn touched_halves(number: ChunkNumber, range: &Range<u64>) -> Halves {
    if range.is_empty() {
        return 0;
    }
    halves_between(number, range.start / HALF, range.end.div_ceil(HALF))
}

/// The halves of a chunk that lie wholly in `range`.
pub fn covered_halves(number: ChunkNumber, range: &Range<u64>) -> Halves {
    halves_between(number, range.start.div_ceil(HALF), range.end / HALF)
}

/// `start` and `end` count the halves of the whole file.
fn halves_between(number: ChunkNumber, start: u64, end: u64) -> Halves {
    let below = |half: u64| match half.saturating_sub(u64::from(number) * 64) {
        index @ ..64 => (1 << index) - 1,
        _ => Halves::MAX,
    };
    below(end) & !below(start)
}

/// The bytes of the file that these halves cover, in as few ranges as possible.
pub fn ranges(number: ChunkNumber, halves: Halves) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for index in indexes(halves) {
        let start = bytes_of_chunk(number).start + u64::from(index) * HALF;
        match ranges.last_mut() {
            Some(last) if last.end == start => last.end += HALF,
            _ => ranges.push(start..start + HALF),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_was_only_read_takes_72_bytes() {
        assert_eq!(size_of::<Chunk>(), 72);
        let mut chunk = Chunk::new(0);
        chunk.changes.written = 3;
        chunk.release(3);
        chunk.changes.shrink();
        assert_eq!(chunk, Chunk::new(0));
    }

    #[test]
    fn a_use_is_noticed_although_the_stamp_wraps_around() {
        let used_at = |stamp: u64| Chunk { stamp: stamp as u32, ..Chunk::new(0) };
        let then = (1 << 32) - 2;
        let was_used = |stamp| used_at(stamp).was_used_since(then, then + 5);
        assert_eq!([then - 1, then, then + 1, then + 5].map(was_used), [false, false, true, true]);
        assert!(used_at(then + (1 << 32)).was_used_since(then, then + (1 << 33)));
    }
}
