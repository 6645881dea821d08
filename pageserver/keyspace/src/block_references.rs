//! Pages that a record names: the record is stored beside each of them. And the visibility map, whose pages older releases did not name.

use std::borrow::Cow;

use bytes::BytesMut;
use pgformat::Short;
use pgformat::v17::{CUSTOM_RMGR_MIN, INIT_PAGE, heap, heap2, rmgr, xlog};
use pgformat::wal::Record;
use redo::visibility_map as vm;
use types::{BlockNumber, FileTag, Fork, Value};

use crate::changes::Changes;
use crate::error::Fault;
use crate::page::PageChange;

/// Stores the record for each page that it names. `hints_are_logged`: the cluster has checksums or `wal_log_hints`.
pub fn store_record(record: &Record, hints_are_logged: bool, changes: &mut Changes<'_>) -> Result<(), Fault> {
    if record.blocks.is_empty() {
        return Ok(());
    }
    let stamps_heap_page = hints_are_logged && record.rmid == rmgr::HEAP2 && record.kind() == heap2::VISIBLE;
    let record = if stamps_heap_page { Cow::Owned(with_stamp(record)?) } else { without_old_tuple(record) };
    for block in &record.blocks {
        if record.rmid >= CUSTOM_RMGR_MIN {
            changes.change_page(block.file, block.block, &PageChange::Unreadable(changes.start, &record.name()))?;
            continue;
        }
        let has_image = block.image.as_ref().is_some_and(|image| image.apply);
        // A hint that is logged without its page changes nothing (`full_page_writes` is off).
        if !has_image && record.rmid == rmgr::XLOG && record.kind() == xlog::FPI_FOR_HINT {
            continue;
        }
        let stored = changes.encoder.encode(&record, block);
        // A record that brings the page's image, or initialises the page, does not need the old one.
        let value = if has_image || block.will_init { Value::Whole(stored) } else { Value::Delta(stored) };
        changes.put_page(block.file, block.block, value)?;
    }
    Ok(())
}

/// Behind their own data, deletes and updates may bring the old tuple for logical decoding: up to a gigabyte with `REPLICA IDENTITY FULL`.
/// No page needs it, so it is not stored.
fn without_old_tuple(record: &Record) -> Cow<'_, Record> {
    // Sizes of `xl_heap_delete` and `xl_heap_update`.
    let size = match (record.rmid, record.kind() & !INIT_PAGE) {
        (rmgr::HEAP, heap::DELETE) => 8,
        (rmgr::HEAP, heap::UPDATE | heap::HOT_UPDATE) => 14,
        _ => return Cow::Borrowed(record),
    };
    if record.main.len() <= size {
        return Cow::Borrowed(record);
    }
    Cow::Owned(Record { main: record.main.slice(..size), ..record.clone() })
}

/// With checksums or `wal_log_hints`, setting a page's bits in the visibility map moves the heap page's LSN too. The record does not say
/// which it was (hazards H-P1, H-P20e), so we note it in an unused bit of its flags.
fn with_stamp(record: &Record) -> Result<Record, Fault> {
    let mut main = BytesMut::from(&record.main[..]);
    *main.get_mut(4).ok_or(Short)? |= redo::VISIBLE_STAMPS_HEAP_PAGE;
    Ok(Record { main: main.freeze(), ..record.clone() })
}

/// Clears visibility map bits that a heap record only implies. Since 17.11 records name the map's page; earlier ones, and those that found
/// the bits clear already, have just a flag (`heap_xlog_vm_clear`, `heap_xlog_update`).
pub fn clear_visibility(record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
    let flags = |at: usize| record.main.get(at).copied().ok_or(Short);
    let kind = record.kind() & !INIT_PAGE;
    let (flags, bits) = match (record.rmid, kind) {
        (rmgr::HEAP, heap::INSERT) => (flags(2)?, vm::ALL_BITS),
        (rmgr::HEAP, heap::DELETE | heap::UPDATE | heap::HOT_UPDATE) => (flags(7)?, vm::ALL_BITS),
        (rmgr::HEAP, heap::LOCK) | (rmgr::HEAP2, heap2::LOCK_UPDATED) => (flags(7)?, vm::ALL_FROZEN),
        (rmgr::HEAP2, heap2::MULTI_INSERT) => (flags(0)?, vm::ALL_BITS),
        _ => return Ok(()),
    };
    // An update names the new page first and then the old one, if that is another. It has one flag for the old page and one for the new.
    let is_update = record.rmid == rmgr::HEAP && matches!(kind, heap::UPDATE | heap::HOT_UPDATE);
    let flag_of_first = if is_update { 0x02 } else { 0x01 };
    let clears_first = flags & flag_of_first != 0;
    let clears_old = is_update && flags & 0x01 != 0;
    let names_map = record.blocks.iter().any(|block| block.file.fork == Fork::Vm);
    if names_map || !(clears_first || clears_old) {
        return Ok(());
    }
    let first = record.block(0).ok_or(Fault::Malformed("a heap record without its page"))?;
    let map = first.file.with_fork(Fork::Vm);
    if clears_old {
        clear(changes, map, record.block(1).unwrap_or(first).block, bits)?;
    }
    if clears_first {
        clear(changes, map, first.block, bits)?;
    }
    Ok(())
}

fn clear(changes: &mut Changes<'_>, map: FileTag, heap_block: BlockNumber, bits: u8) -> Result<(), Fault> {
    let page = vm::map_block(heap_block);
    // A page that the map does not have yet has no bits to clear.
    if changes.blocks(map)? <= page {
        return Ok(());
    }
    changes.change_page(map, page, &PageChange::ClearVisibility(&[(heap_block, bits)]))
}
