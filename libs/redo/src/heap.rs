//! Heap tuples (Postgres's `heapam.c`): insert, delete, update, lock.
//!
//! A tuple's header is followed by the null bitmap, padding up to `hoff`, and the attributes:
//!
//! ```text
//! 0 xmin | 4 xmax | 8 command id or xvac | 12 ctid (6 bytes)
//! 18 infomask2 u16 | 20 infomask u16 | 22 hoff u8
//! ```

use std::ops::Range;

use pgformat::records::INIT_PAGE;
use pgformat::records::heap::{CONFIRM, DELETE, HOT_UPDATE, INPLACE, INSERT, LOCK, UPDATE};
use pgformat::{Cursor, Page};
use types::{BlockNumber, Major, Xid};

use crate::bytes::{Fields as _, NO_BLOCK, TID_SIZE, tid};
use crate::page::{self, ItemState, Place};
use crate::visibility_map as vm;
use crate::{Change, Fault, Target, known_flags};

/// Bytes of a tuple's header up to the null bitmap (`SizeofHeapTupleHeader`).
const TUPLE_HEADER_SIZE: usize = 23;
const XMIN: usize = 0;
const XMAX: usize = 4;
const COMMAND_ID: usize = 8;
const CTID: usize = 12;
const INFOMASK2: usize = 18;
const INFOMASK: usize = 20;
const HOFF: usize = 22;

const XMAX_KEYSHR_LOCK: u16 = 0x0010;
const COMBOCID: u16 = 0x0020;
const XMAX_EXCL_LOCK: u16 = 0x0040;
const XMAX_LOCK_ONLY: u16 = 0x0080;
const XMIN_FROZEN: u16 = 0x0300;
const XMAX_IS_MULTI: u16 = 0x1000;
/// Everything about `xmax`, hints included, and the two bits of old `VACUUM FULL`.
const XMAX_BITS: u16 =
    0xC000 | 0x0C00 | XMAX_KEYSHR_LOCK | XMAX_EXCL_LOCK | XMAX_LOCK_ONLY | XMAX_IS_MULTI;
const KEYS_UPDATED: u16 = 0x2000;
const HOT_UPDATED: u16 = 0x4000;

/// Flag of insert, delete, lock, and of update for its old tuple: the page (or for locks, its
/// frozen bit) lost its mark in the visibility map.
const VM_CLEARED: u8 = 0x01;
/// The same for the page of an update's new tuple.
const NEW_VM_CLEARED: u8 = 0x02;
const DELETE_IS_SUPER: u8 = 0x08;
const DELETE_IS_PARTITION_MOVE: u8 = 0x10;
const UPDATE_PREFIX_FROM_OLD: u8 = 0x20;
const UPDATE_SUFFIX_FROM_OLD: u8 = 0x40;

/// Applies a record of the first heap resource manager.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    match (target.kind() & !INIT_PAGE, target.block.id) {
        (INSERT, 0) => insert(target, page),
        (INSERT | DELETE, 1) => clear_visibility(target, page, vm::ALL_BITS),
        (DELETE, 0) => delete(target, page),
        (UPDATE | HOT_UPDATE, id) => update(target, page, id),
        (CONFIRM, 0) => confirm(target, page),
        (LOCK, 0) => lock(target, page, true),
        (LOCK, 1) => clear_visibility(target, page, vm::ALL_FROZEN),
        (INPLACE, 0) => inplace(target, page),
        _ => Err(Fault::Unsupported),
    }
}

/// Clears the bits of the heap page that is the record's block 0. The map's LSN moves only if a bit
/// was set.
pub fn clear_visibility(target: &Target<'_>, page: &mut Page, bits: u8) -> Result<Change, Fault> {
    clear_bits(target, page, target.block_number(0)?, bits)
}

fn clear_bits(
    target: &Target<'_>,
    page: &mut Page,
    heap_block: BlockNumber,
    bits: u8,
) -> Result<Change, Fault> {
    if vm::map_block(heap_block) != target.block.block {
        return Err(Fault::Other("the page of the visibility map does not cover the heap page"));
    }
    Ok(if vm::clear(page, heap_block, bits) { Change::Stamp } else { Change::Keep })
}

/// What records keep of a new tuple's header (`xl_heap_header`):
/// `infomask2 u16 | infomask u16 | hoff u8`.
pub struct TupleHeader {
    infomask2: u16,
    infomask: u16,
    hoff: u8,
}

impl TupleHeader {
    /// Reads the five bytes.
    pub fn read(data: &mut Cursor<'_>) -> Result<TupleHeader, Fault> {
        Ok(TupleHeader { infomask2: data.u16()?, infomask: data.u16()?, hoff: data.u8()? })
    }
}

/// Adds a tuple by its header; returns where the `size` bytes after the header go.
pub fn add_tuple(
    page: &mut Page,
    number: u16,
    header: &TupleHeader,
    (xmin, xmax): (Xid, Xid),
    block: BlockNumber,
    size: usize,
) -> Result<Range<usize>, Fault> {
    if usize::from(number) > page::HEAP_TUPLES_MAX {
        return Err(Fault::Item(number.into()));
    }

    let range = page::reserve_item(page, number.into(), TUPLE_HEADER_SIZE + size, Place::Free)?;
    let tuple = &mut page[range.clone()];
    tuple.put_u32(XMIN, xmin)?;
    tuple.put_u32(XMAX, xmax)?;
    tuple.put_u32(COMMAND_ID, 0)?;
    tuple.put(CTID, &tid(block, number))?;
    tuple.put_u16(INFOMASK2, header.infomask2)?;
    tuple.put_u16(INFOMASK, header.infomask & !COMBOCID)?;
    tuple.put(HOFF, &[header.hoff])?;
    Ok(range.start + TUPLE_HEADER_SIZE..range.end)
}

/// An ordinary tuple, to change its header.
pub fn tuple_mut(page: &mut Page, number: u16) -> Result<&mut [u8], Fault> {
    let number = usize::from(number);
    if page::item_id(page, number)?.state != ItemState::Normal {
        return Err(Fault::Item(number));
    }
    page::item_mut(page, number)
}

/// `offset u16 | flags u8`
fn insert(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    let number = main.u16()?;
    let flags = known_flags(main.u8()?, 0x1F)?;

    if target.kind() & INIT_PAGE != 0 {
        page::init(page, 0);
    }
    let mut data = target.data();
    let header = TupleHeader::read(&mut data)?;

    let body = add_tuple(
        page,
        number,
        &header,
        (target.record.xid, 0),
        target.block.block,
        data.rest().len(),
    )?;
    page[body].copy_from_slice(data.rest());

    if header.infomask & XMIN_FROZEN != XMIN_FROZEN {
        note_new_tuple(target, page);
    }
    if flags & VM_CLEARED != 0 {
        page::change_flags(page, page::ALL_VISIBLE, 0);
    }
    Ok(Change::Stamp)
}

/// From Postgres 19 on, a new tuple makes its page worth pruning, so that a reader marks it
/// all-visible.
fn note_new_tuple(target: &Target<'_>, page: &mut Page) {
    // Ids below 3 are no transactions.
    if target.major() >= Major::V19 && target.record.xid >= 3 {
        page::set_prunable(page, target.record.xid);
    }
}

/// Sets a tuple's `xmax` with the five bits that records keep of its meaning
/// (`fix_infomask_from_infobits`).
fn set_xmax(tuple: &mut [u8], xmax: Xid, infobits: u8) -> Result<(), Fault> {
    known_flags(infobits, 0x1F)?;
    let bit = |number: u8, mask: u16| if infobits >> number & 1 != 0 { mask } else { 0 };
    let set = bit(0, XMAX_IS_MULTI)
        | bit(1, XMAX_LOCK_ONLY)
        | bit(2, XMAX_EXCL_LOCK)
        | bit(3, XMAX_KEYSHR_LOCK);

    tuple.change_u16(INFOMASK, XMAX_BITS, set)?;
    tuple.change_u16(INFOMASK2, KEYS_UPDATED, bit(4, KEYS_UPDATED))?;
    tuple.put_u32(XMAX, xmax)
}

/// Clears the tuple's command id. The command that changed the tuple has ended before any redo.
fn clear_command_id(tuple: &mut [u8]) -> Result<(), Fault> {
    tuple.put_u32(COMMAND_ID, 0)?;
    tuple.change_u16(INFOMASK, COMBOCID, 0)
}

/// `xmax u32 | offset u16 | infobits u8 | flags u8`
fn delete(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    let xmax = main.u32()?;
    let number = main.u16()?;
    let infobits = main.u8()?;
    // Postgres 19 has one more flag, which is for logical decoding.
    let flags = known_flags(main.u8()?, if target.major() >= Major::V19 { 0x3F } else { 0x1F })?;

    let tuple = tuple_mut(page, number)?;
    // A failed speculative insertion is undone by clearing the tuple's xmin.
    if flags & DELETE_IS_SUPER != 0 {
        let old_xmax = tuple.u32_at(XMAX)?;
        set_xmax(tuple, old_xmax, infobits)?;
        tuple.put_u32(XMIN, 0)?;
    } else {
        set_xmax(tuple, xmax, infobits)?;
    }

    tuple.change_u16(INFOMASK2, HOT_UPDATED, 0)?;
    clear_command_id(tuple)?;
    let moved = flags & DELETE_IS_PARTITION_MOVE != 0;
    tuple
        .put(CTID, &if moved { tid(NO_BLOCK, 0xFFFD) } else { tid(target.block.block, number) })?;

    page::set_prunable(page, target.record.xid);
    if flags & VM_CLEARED != 0 {
        page::change_flags(page, page::ALL_VISIBLE, 0);
    }
    Ok(Change::Stamp)
}

struct Update {
    old_xmax: Xid,
    old_number: u16,
    old_infobits: u8,
    flags: u8,
    new_xmax: Xid,
    new_number: u16,
}

/// Blocks: 0 the new tuple's page; 1 the old tuple's, if another; 2 and 3 their pages of the
/// visibility map.
///
/// `old xmax u32 | old offset u16 | old infobits u8 | flags u8 | new xmax u32 | new offset
/// u16`, then the old tuple for logical decoding
fn update(target: &Target<'_>, page: &mut Page, id: u8) -> Result<Change, Fault> {
    let mut main = target.main();
    let record = Update {
        old_xmax: main.u32()?,
        old_number: main.u16()?,
        old_infobits: main.u8()?,
        flags: known_flags(main.u8()?, 0x7F)?,
        new_xmax: main.u32()?,
        new_number: main.u16()?,
    };

    let same_page = !target.has_block(1);
    let new_block = target.block_number(0)?;
    let old_block = if same_page { new_block } else { target.block_number(1)? };

    match id {
        0 if same_page => {
            update_old(target, page, &record, new_block)?;
            let old = page::item_range(page, record.old_number.into())?;
            update_new(target, page, &record, Some(old))
        }
        0 => {
            if target.kind() & INIT_PAGE != 0 {
                page::init(page, 0);
            }
            update_new(target, page, &record, None)
        }
        1 => update_old(target, page, &record, new_block),
        2 => {
            let mut change = clear_bits(target, page, new_block, vm::ALL_BITS)?;
            // If this page of the map also covers the old tuple's heap page, clear those bits too.
            if record.flags & VM_CLEARED != 0
                && vm::map_block(old_block) == target.block.block
                && vm::clear(page, old_block, vm::ALL_BITS)
            {
                change = Change::Stamp;
            }
            Ok(change)
        }
        3 => clear_bits(target, page, old_block, vm::ALL_BITS),
        _ => Err(Fault::Unsupported),
    }
}

fn update_old(
    target: &Target<'_>,
    page: &mut Page,
    record: &Update,
    new_block: BlockNumber,
) -> Result<Change, Fault> {
    let tuple = tuple_mut(page, record.old_number)?;
    set_xmax(tuple, record.old_xmax, record.old_infobits)?;
    let hot = if target.kind() & !INIT_PAGE == HOT_UPDATE { HOT_UPDATED } else { 0 };
    tuple.change_u16(INFOMASK2, HOT_UPDATED, hot)?;
    clear_command_id(tuple)?;
    tuple.put(CTID, &tid(new_block, record.new_number))?;

    page::set_prunable(page, target.record.xid);
    if record.flags & VM_CLEARED != 0 {
        page::change_flags(page, page::ALL_VISIBLE, 0);
    }
    Ok(Change::Stamp)
}

/// The block's data: length of the prefix and of the suffix that the new tuple shares with the old
/// one (each u16, if flagged), the header, bitmap and padding up to `hoff`, and the attributes
/// between prefix and suffix.
fn update_new(
    target: &Target<'_>,
    page: &mut Page,
    record: &Update,
    old: Option<Range<usize>>,
) -> Result<Change, Fault> {
    let mut data = target.data();
    let prefix = if record.flags & UPDATE_PREFIX_FROM_OLD != 0 { data.u16()?.into() } else { 0 };
    let suffix = if record.flags & UPDATE_SUFFIX_FROM_OLD != 0 { data.u16()?.into() } else { 0 };
    let header = TupleHeader::read(&mut data)?;
    let bitmap = if prefix == 0 {
        &[]
    } else {
        data.take(usize::from(header.hoff).saturating_sub(TUPLE_HEADER_SIZE))?
    };

    let size = bitmap.len() + prefix + data.rest().len() + suffix;
    let xids = (target.record.xid, record.new_xmax);
    let body = add_tuple(page, record.new_number, &header, xids, target.block.block, size)?;

    let prefix_at = body.start + bitmap.len();
    let suffix_at = body.end - suffix;
    page.put(body.start, bitmap)?;
    page.put(prefix_at + prefix, data.rest())?;

    if prefix + suffix > 0 {
        let old =
            old.ok_or(Fault::Other("an update to another page shares bytes with the old tuple"))?;
        let old_hoff = usize::from(page[old.start + HOFF]);
        if old_hoff + prefix > old.len() || suffix > old.len() {
            return Err(Fault::Short);
        }
        page.copy_within(old.start + old_hoff..old.start + old_hoff + prefix, prefix_at);
        page.copy_within(old.end - suffix..old.end, suffix_at);
    }

    note_new_tuple(target, page);
    if record.flags & NEW_VM_CLEARED != 0 {
        page::change_flags(page, page::ALL_VISIBLE, 0);
    }
    Ok(Change::Stamp)
}

/// `offset u16`: a speculative insertion succeeded, so the tuple's `ctid` no longer holds its
/// token.
fn confirm(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let number = target.main().u16()?;
    tuple_mut(page, number)?.put(CTID, &tid(target.block.block, number))?;
    Ok(Change::Stamp)
}

/// `xmax u32 | offset u16 | infobits u8 | flags u8`. Locking an updated version of a row (`newest`
/// is false) changes nothing but `xmax`.
pub fn lock(target: &Target<'_>, page: &mut Page, newest: bool) -> Result<Change, Fault> {
    let mut main = target.main();
    let xmax = main.u32()?;
    let number = main.u16()?;
    let infobits = main.u8()?;
    known_flags(main.u8()?, VM_CLEARED)?;

    let tuple = tuple_mut(page, number)?;
    set_xmax(tuple, xmax, infobits)?;

    if newest {
        let infomask = tuple.u16_at(INFOMASK)?;
        let lock_bits = XMAX_IS_MULTI | XMAX_EXCL_LOCK | XMAX_KEYSHR_LOCK;
        if infomask & XMAX_LOCK_ONLY != 0 || infomask & lock_bits == XMAX_EXCL_LOCK {
            tuple.change_u16(INFOMASK2, HOT_UPDATED, 0)?;
            tuple.put(CTID, &tid(target.block.block, number))?;
        }
        clear_command_id(tuple)?;
    }
    Ok(Change::Stamp)
}

/// `offset u16`; the block's data replaces the tuple's attributes.
fn inplace(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let tuple = tuple_mut(page, target.main().u16()?)?;
    let hoff = usize::from(tuple.array_at::<1>(HOFF)?[0]);
    let new = target.data().rest();
    if hoff + new.len() != tuple.len() {
        return Err(Fault::Other("an in-place update of another length than the tuple"));
    }

    tuple.put(hoff, new)?;
    Ok(Change::Stamp)
}

/// Freezes a tuple: sets `xmax` and both masks as planned, and the old `VACUUM FULL`'s transaction
/// id if the plan says so.
pub fn freeze(
    tuple: &mut [u8],
    xmax: Xid,
    infomask2: u16,
    infomask: u16,
    xvac: Option<Xid>,
) -> Result<(), Fault> {
    tuple.put_u32(XMAX, xmax)?;
    if let Some(xvac) = xvac {
        tuple.put_u32(COMMAND_ID, xvac)?;
    }
    tuple.put_u16(INFOMASK2, infomask2)?;
    tuple.put_u16(INFOMASK, infomask)
}

const _: () = assert!(CTID + TID_SIZE == INFOMASK2);
