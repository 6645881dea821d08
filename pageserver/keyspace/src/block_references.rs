//! Stores a record beside each page that it names. Also clears bits of the visibility map, whose
//! pages older releases of Postgres did not name.

use std::borrow::Cow;

use pgformat::records::{CUSTOM_RMGR_MIN, INIT_PAGE, heap, rmgr, xlog};
use pgformat::wal::Record;
use redo::visibility_map as vm;
use types::Value;

use crate::changes::Changes;
use crate::error::Fault;
use crate::page::PageChange;

/// Stores the record for each page that it names. `hints_are_logged`: the cluster has checksums or
/// `wal_log_hints`.
pub fn store_record(
    record: &Record,
    hints_are_logged: bool,
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    if record.blocks.is_empty() {
        return Ok(());
    }

    let stamping = hints_are_logged.then(|| redo::with_logged_hints(record)).flatten();
    let record = stamping.map_or_else(|| without_old_tuple(record), Cow::Owned);
    for block in &record.blocks {
        if record.rmid >= CUSTOM_RMGR_MIN {
            changes.change_page(
                block.file,
                block.block,
                &PageChange::Unreadable(changes.start, &record.name()),
            )?;
            continue;
        }

        let has_image = block.image.as_ref().is_some_and(|image| image.apply);
        // A hint that is logged without its page changes nothing (`full_page_writes` is off).
        if !has_image && record.rmid == rmgr::XLOG && record.kind() == xlog::FPI_FOR_HINT {
            continue;
        }

        let stored = changes.encoder.encode(&record, block);
        // A record that brings the page's image, or initialises the page, does not need the old
        // one.
        let value =
            if has_image || block.will_init { Value::Whole(stored) } else { Value::Delta(stored) };
        changes.put_page(block.file, block.block, value)?;
    }
    Ok(())
}

/// After their own data, deletes and updates may bring the old tuple for logical decoding: up to a
/// gigabyte with `REPLICA IDENTITY FULL`. No page needs it, so it is not stored.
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

/// Clears the bits of the visibility map that a heap record only implies.
pub fn clear_visibility(record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
    for vm::ImpliedClear { map, heap_block, bits } in
        vm::implied_clears(record)?.into_iter().flatten()
    {
        let page = vm::map_block(heap_block);
        // A page that the map does not have yet has no bits to clear.
        if page < changes.blocks(map)? {
            changes.change_page(map, page, &PageChange::ClearVisibility(&[(heap_block, bits)]))?;
        }
    }
    Ok(())
}
