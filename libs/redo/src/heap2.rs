//! The heap's second resource manager: bulk insertion and the visibility map. Pruning and freezing
//! are in `prune`.

use pgformat::Page;
use pgformat::records::INIT_PAGE;
use pgformat::records::heap2::{
    LOCK_UPDATED, MULTI_INSERT, PRUNE_ON_ACCESS, PRUNE_VACUUM_CLEANUP, PRUNE_VACUUM_SCAN, VISIBLE,
};
use pgformat::records::{old_heap2, rmgr};
use pgformat::wal::Record;
use types::{BlockNumber, Major};

use crate::heap::{self, TupleHeader};
use crate::{Change, Fault, Target, known_flags, page, prune, visibility_map as vm};

const INSERT_VM_CLEARED: u8 = 0x01;
const INSERT_ALL_FROZEN: u8 = 0x20;

/// Applies a record of the second heap resource manager.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let prunes_apart = target.major() < Major::V17;
    // Postgres 19 has no `VISIBLE`: the record that makes a page all-visible sets the bits itself.
    let sets_bits_itself = target.major() >= Major::V19;
    match (target.kind() & !INIT_PAGE, target.block.id) {
        (old_heap2::PRUNE, 0) if prunes_apart => prune::old_prune(target, page),
        (old_heap2::VACUUM, 0) if prunes_apart => prune::old_vacuum(target, page),
        (old_heap2::FREEZE_PAGE, 0) if prunes_apart => prune::old_freeze(target, page),
        (PRUNE_ON_ACCESS | PRUNE_VACUUM_SCAN | PRUNE_VACUUM_CLEANUP, 0) => {
            prune::prune_and_freeze(target, page)
        }
        (PRUNE_ON_ACCESS | PRUNE_VACUUM_SCAN | PRUNE_VACUUM_CLEANUP, 1) if sets_bits_itself => {
            set_visibility(target, page, target.block_number(0)?, prune::visibility(target)?)
        }
        (VISIBLE, 0) if !sets_bits_itself => set_visibility(
            target,
            page,
            target.block_number(1)?,
            visible_flags(target)? & vm::ALL_BITS,
        ),
        (VISIBLE, 1) if !sets_bits_itself => mark_all_visible(target, page),
        (MULTI_INSERT, 0) => multi_insert(target, page),
        (MULTI_INSERT, 1) if sets_bits_itself && target.main().u8()? & INSERT_ALL_FROZEN != 0 => {
            set_visibility(target, page, target.block_number(0)?, vm::ALL_BITS)
        }
        (MULTI_INSERT, 1) => heap::clear_visibility(target, page, vm::ALL_BITS),
        (LOCK_UPDATED, 0) => heap::lock(target, page, false),
        (LOCK_UPDATED, 1) => heap::clear_visibility(target, page, vm::ALL_FROZEN),
        _ => Err(Fault::Unsupported),
    }
}

/// The record as it must be applied in a cluster with data checksums or `wal_log_hints`, or `None`
/// if those settings make no difference to it.
///
/// In such a cluster, marking a heap page all-visible moves the page's LSN. The record does not say
/// which kind of cluster wrote it (hazards H-P1, H-P20e). The caller, which knows the settings at
/// the record's LSN, therefore uses this function to note them in an unused bit of the flags.
pub fn with_logged_hints(record: &Record) -> Option<Record> {
    let flags_at = match (record.rmid, record.kind()) {
        (rmgr::HEAP2, VISIBLE) if record.major < Major::V19 => 4,
        (rmgr::HEAP2, PRUNE_ON_ACCESS | PRUNE_VACUUM_SCAN | PRUNE_VACUUM_CLEANUP)
            if record.major >= Major::V19 =>
        {
            1
        }
        _ => return None,
    };

    let mut main = record.main.to_vec();
    *main.get_mut(flags_at)? |= vm::STAMPS_HEAP_PAGE;
    Some(Record { main: main.into(), ..record.clone() })
}

/// `conflict horizon u32 | flags u8`
fn visible_flags(target: &Target<'_>) -> Result<u8, Fault> {
    let mut main = target.main();
    main.u32()?;
    known_flags(main.u8()?, vm::ALL_BITS | 0x04 | vm::STAMPS_HEAP_PAGE)
}

fn set_visibility(
    target: &Target<'_>,
    page: &mut Page,
    heap_block: BlockNumber,
    bits: u8,
) -> Result<Change, Fault> {
    if vm::map_block(heap_block) != target.block.block {
        return Err(Fault::Other("the page of the visibility map does not cover the heap page"));
    }

    // The map grows without a record.
    if page::is_new(page) {
        page::init(page, 0);
    }
    Ok(if vm::set(page, heap_block, bits) { Change::Stamp } else { Change::Keep })
}

fn mark_all_visible(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let flags = visible_flags(target)?;
    page::bounds(page)?;
    page::change_flags(page, 0, page::ALL_VISIBLE);
    Ok(if flags & vm::STAMPS_HEAP_PAGE != 0 { Change::Stamp } else { Change::Keep })
}

/// Main data: `flags u8 | pad | tuples u16`, then an offset number each, unless the page is
/// initialised. The block's data holds for each tuple, two-byte aligned: `size u16`, header, `size`
/// bytes.
fn multi_insert(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    let flags = known_flags(main.u8()?, 0x3F)?;
    main.u8()?;
    let count = main.u16()?;

    let init = target.kind() & INIT_PAGE != 0;
    if init {
        page::init(page, 0);
    }

    let mut data = target.data();
    let size = data.rest().len();
    for index in 1..=count {
        let number = if init { index } else { main.u16()? };
        if (size - data.rest().len()) % 2 != 0 {
            data.u8()?;
        }
        let length = data.u16()?.into();
        let header = TupleHeader::read(&mut data)?;
        let body = heap::add_tuple(
            page,
            number,
            &header,
            (target.record.xid, 0),
            target.block.block,
            length,
        )?;
        page[body].copy_from_slice(data.take(length)?);
    }
    if !data.rest().is_empty() {
        return Err(Fault::Other("the record has data left over"));
    }

    if flags & INSERT_VM_CLEARED != 0 {
        page::change_flags(page, page::ALL_VISIBLE, 0);
    }
    if flags & INSERT_ALL_FROZEN != 0 {
        page::change_flags(page, 0, page::ALL_VISIBLE);
    }
    if target.major() >= Major::V19 {
        if flags & INSERT_ALL_FROZEN != 0 {
            page::set_prune_xid(page, 0)
        } else {
            page::set_prunable(page, target.record.xid)
        }
    }
    Ok(Change::Stamp)
}
