//! Creation, truncation and deletion of relations.

use pgformat::records::smgr;
use pgformat::wal::Record;
use pgformat::{Cursor, Short};
use redo::visibility_map as vm;
use types::{BlockNumber, FileTag, Fork};

use crate::changes::Changes;
use crate::error::Fault;
use crate::free_space_map::{self as fsm, SLOTS_PER_PAGE};
use crate::page::PageChange;

/// Reads a `RelFileLocator`: the main fork it names.
pub fn locator(fields: &mut Cursor<'_>) -> Result<FileTag, Short> {
    Ok(FileTag::new(fields.u32()?, fields.u32()?, fields.u32()?, Fork::Main))
}

/// Records about files: creation, `locator | fork i32`; truncation,
/// `blocks u32 | locator | which forks i32`.
pub fn smgr_redo(record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
    let mut fields = Cursor::new(&record.main);
    match record.kind() {
        smgr::CREATE => {
            let relation = locator(&mut fields)?;
            let fork = u8::try_from(fields.u32()?).ok().and_then(Fork::from_number);
            let fork = fork.ok_or(Fault::Malformed("an unknown fork"))?;
            changes.resize(relation.with_fork(fork), |size| size.extend(0))
        }
        smgr::TRUNCATE => {
            let blocks = fields.u32()?;
            truncate(changes, locator(&mut fields)?, blocks, fields.u32()?)
        }
        _ => Err(Fault::Unsupported),
    }
}

/// Which forks a truncation cuts off (`SMGR_TRUNCATE_..`).
const TRUNCATE_HEAP: u32 = 1 << 0;
const TRUNCATE_VM: u32 = 1 << 1;
const TRUNCATE_FSM: u32 = 1 << 2;

/// Cuts off a relation and what its maps say about the lost pages. The last page that a map keeps
/// changes too, without any other record about it (hazard H-P3).
fn truncate(
    changes: &mut Changes<'_>,
    relation: FileTag,
    blocks: BlockNumber,
    forks: u32,
) -> Result<(), Fault> {
    let start = changes.start;
    if forks & TRUNCATE_HEAP != 0 {
        changes.resize(relation, |size| size.truncate(blocks, start))?;
    }

    if forks & TRUNCATE_VM != 0 {
        let map = relation.with_fork(Fork::Vm);
        let page = vm::map_block(blocks);
        let keeps_part = !blocks.is_multiple_of(vm::HEAP_BLOCKS_PER_PAGE);
        if keeps_part && changes.blocks(map)? > page {
            changes.change_page(map, page, &PageChange::TruncateVisibility(blocks))?;
        }
        changes.resize(map, |size| size.truncate(page + u32::from(keeps_part), start))?;
    }

    if forks & TRUNCATE_FSM != 0 {
        let map = relation.with_fork(Fork::Fsm);
        let page = fsm::map_block(blocks);
        let slots = (blocks % SLOTS_PER_PAGE) as u16;
        if slots != 0 && changes.blocks(map)? > page {
            changes.change_page(map, page, &PageChange::TruncateFreeSpace(slots))?;
        }
        changes.resize(map, |size| size.truncate(page + u32::from(slots != 0), start))?;
    }
    Ok(())
}

/// Deletes all forks of a relation.
pub fn remove(changes: &mut Changes<'_>, relation: FileTag) -> Result<(), Fault> {
    [Fork::Main, Fork::Fsm, Fork::Vm, Fork::Init]
        .into_iter()
        .try_for_each(|fork| changes.remove_file(relation.with_fork(fork)))
}
