//! Pages of the visibility map (Postgres's `visibilitymap.c`): two bits for each heap page, from
//! byte 24 on, lowest bits first.
//!
//! Records clear bits in three ways: with a reference to the map's page (from 17.11 and 18.6),
//! without one (older releases, and when the bits were clear already), and as a side effect of
//! truncation. Only the first reaches [`crate::apply`]; `pageserver/keyspace` does the others with
//! these functions.

use pgformat::records::{INIT_PAGE, heap, heap2, rmgr};
use pgformat::wal::Record;
use pgformat::{Page, Short};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Major};

use crate::page::HEADER_SIZE;

/// Bit: every tuple of the heap page is visible to everyone.
pub const ALL_VISIBLE: u8 = 0x01;
/// Bit: every tuple of the heap page is frozen.
pub const ALL_FROZEN: u8 = 0x02;
/// Both bits.
pub const ALL_BITS: u8 = ALL_VISIBLE | ALL_FROZEN;
/// A flag that Varve adds beside these bits in a record, and Postgres never writes. See
/// [`crate::with_logged_hints`].
pub(crate) const STAMPS_HEAP_PAGE: u8 = 0x80;
/// Heap pages that one page of the map covers.
pub const HEAP_BLOCKS_PER_PAGE: u32 = (BLOCK_SIZE - HEADER_SIZE) as u32 * 4;

/// Page of the map that holds the bits of `heap_block`.
pub const fn map_block(heap_block: BlockNumber) -> BlockNumber {
    heap_block / HEAP_BLOCKS_PER_PAGE
}

/// Byte of the page, and shift within it.
const fn position(heap_block: BlockNumber) -> (usize, u32) {
    let index = heap_block % HEAP_BLOCKS_PER_PAGE;
    (HEADER_SIZE + index as usize / 4, index % 4 * 2)
}

/// Both bits of `heap_block` in its page of the map.
pub fn get(page: &Page, heap_block: BlockNumber) -> u8 {
    let (byte, shift) = position(heap_block);
    page[byte] >> shift & ALL_BITS
}

/// Adds `bits` to those of `heap_block`. Returns whether its bits differed from `bits` before.
pub fn set(page: &mut Page, heap_block: BlockNumber, bits: u8) -> bool {
    let (byte, shift) = position(heap_block);
    let changed = get(page, heap_block) != bits;
    page[byte] |= bits << shift;
    changed
}

/// Clears `bits` of `heap_block`; says whether any was set.
pub fn clear(page: &mut Page, heap_block: BlockNumber, bits: u8) -> bool {
    let (byte, shift) = position(heap_block);
    let changed = get(page, heap_block) & bits != 0;
    page[byte] &= !(bits << shift);
    changed
}

/// Clears everything from `heap_blocks` on: what truncating the heap to that many blocks does to
/// the last page that its map keeps, without any record that says so (hazard H-P3). Changes no LSN.
pub fn truncate(page: &mut Page, heap_blocks: BlockNumber) {
    let (byte, shift) = position(heap_blocks);
    page[byte] &= (1u8 << shift) - 1;
    page[byte + 1..].fill(0);
}

/// Bits that a record clears without naming the map's page. That page keeps its LSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImpliedClear {
    /// The visibility map.
    pub map: FileTag,
    /// The heap page whose bits are cleared.
    pub heap_block: BlockNumber,
    /// The bits that are cleared.
    pub bits: u8,
}

/// The bits that a heap record clears by a flag alone (`heap_xlog_vm_clear`, `heap_xlog_update`).
/// For an update, those of the old tuple's page come first. In Postgres 19 a record that names no
/// page of the map clears nothing.
pub fn implied_clears(record: &Record) -> Result<[Option<ImpliedClear>; 2], Short> {
    let flags = |at: usize| record.main.get(at).copied().ok_or(Short);
    let kind = record.kind() & !INIT_PAGE;
    let (flags, bits) = match (record.rmid, kind) {
        (rmgr::HEAP, heap::INSERT) => (flags(2)?, ALL_BITS),
        (rmgr::HEAP, heap::DELETE | heap::UPDATE | heap::HOT_UPDATE) => (flags(7)?, ALL_BITS),
        (rmgr::HEAP, heap::LOCK) | (rmgr::HEAP2, heap2::LOCK_UPDATED) => (flags(7)?, ALL_FROZEN),
        (rmgr::HEAP2, heap2::MULTI_INSERT) => (flags(0)?, ALL_BITS),
        _ => return Ok([None; 2]),
    };

    // An update names the new page first and then the old one, if that is another. It has one flag
    // for the old page and one for the new.
    let is_update = record.rmid == rmgr::HEAP && matches!(kind, heap::UPDATE | heap::HOT_UPDATE);
    let clears_first = flags & if is_update { 0x02 } else { 0x01 } != 0;
    let clears_old = is_update && flags & 0x01 != 0;
    if !(clears_first || clears_old)
        || record.major >= Major::V19
        || record.blocks.iter().any(|block| block.file.fork == Fork::Vm)
    {
        return Ok([None; 2]);
    }

    let first = record.block(0).ok_or(Short)?;
    let of = |heap_block| ImpliedClear { map: first.file.with_fork(Fork::Vm), heap_block, bits };
    Ok([
        clears_old.then(|| of(record.block(1).unwrap_or(first).block)),
        clears_first.then(|| of(first.block)),
    ])
}
