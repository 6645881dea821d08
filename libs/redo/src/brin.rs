//! BRIN indexes (Postgres's `brin_xlog.c`): summaries of block ranges, and the revmap that says
//! where each range's summary lies.
//!
//! A page's special space: `4 flags u16 | 6 type of page u16`.

use pgformat::records::INIT_PAGE;
use pgformat::records::brin::{
    CREATE_INDEX, DESUMMARIZE, INSERT, REVMAP_EXTEND, SAMEPAGE_UPDATE, UPDATE,
};
use pgformat::{Cursor, Page};
use types::BlockNumber;

use crate::bytes::{Fields as _, NO_BLOCK, TID_SIZE, tid};
use crate::page::{self, HEADER_SIZE, Place};
use crate::{Change, Fault, Target};

const SPECIAL_SIZE: usize = 8;
const TYPE: usize = 6;
const META_PAGE: u16 = 0xF091;
const REVMAP_PAGE: u16 = 0xF092;
const REGULAR_PAGE: u16 = 0xF093;
/// Block ranges on a page of the revmap.
const RANGES_PER_PAGE: u32 = ((types::BLOCK_SIZE - HEADER_SIZE - SPECIAL_SIZE) / TID_SIZE) as u32;
/// Offset of the last revmap page in the metapage, and the end of its data.
const LAST_REVMAP_PAGE: usize = HEADER_SIZE + 12;
const META_END: usize = HEADER_SIZE + 16;

/// Applies a BRIN record.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    match (target.kind() & !INIT_PAGE, target.block.id) {
        (CREATE_INDEX, 0) => create(&mut main, page)?,
        (INSERT, id @ 0..=1) => insert(target, page, main, id)?,
        (UPDATE, 2) => page::free_item(page, main.u16()?.into())?,
        (UPDATE, id @ 0..=1) => {
            main.u32()?;
            insert(target, page, main, id)?;
        }
        (SAMEPAGE_UPDATE, 0) => page::replace_item(page, main.u16()?.into(), target.data().rest())?,
        (REVMAP_EXTEND, 0) => {
            page.put_u32(LAST_REVMAP_PAGE, main.u32()?)?;
            page::set_lower(page, META_END);
        }
        (REVMAP_EXTEND, 1) => init(page, REVMAP_PAGE)?,
        (DESUMMARIZE, 0) => {
            let pages_per_range = main.u32()?;
            let heap_block = main.u32()?;
            set_revmap_entry(page, heap_block, pages_per_range, tid(NO_BLOCK, 0))?;
        }
        (DESUMMARIZE, 1) => {
            main.u64()?;
            page::free_item(page, main.u16()?.into())?;
        }
        _ => return Err(Fault::Unsupported),
    }
    Ok(Change::Stamp)
}

fn init(page: &mut Page, page_type: u16) -> Result<(), Fault> {
    page::init(page, SPECIAL_SIZE);
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u16(special + TYPE, page_type)
}

/// `pages per range u32 | version u16`
fn create(main: &mut Cursor<'_>, page: &mut Page) -> Result<(), Fault> {
    init(page, META_PAGE)?;
    let pages_per_range = main.u32()?;
    let version = main.u16()?;

    page.put_u32(HEADER_SIZE, 0xA810_9CFA)?;
    page.put_u32(HEADER_SIZE + 4, version.into())?;
    page.put_u32(HEADER_SIZE + 8, pages_per_range)?;
    page::set_lower(page, META_END);
    Ok(())
}

/// Blocks: 0 the page that gets the summary, 1 the revmap's page.
/// `heap block u32 | pages per range u32 | offset u16`
fn insert(target: &Target<'_>, page: &mut Page, mut main: Cursor<'_>, id: u8) -> Result<(), Fault> {
    let heap_block = main.u32()?;
    let pages_per_range = main.u32()?;
    let number = main.u16()?;

    if id == 1 {
        return set_revmap_entry(
            page,
            heap_block,
            pages_per_range,
            tid(target.block_number(0)?, number),
        );
    }

    if target.kind() & INIT_PAGE != 0 {
        init(page, REGULAR_PAGE)?;
    }
    page::add_item(page, number.into(), target.data().rest(), Place::Free)
}

/// Lets the revmap point at a range's summary.
fn set_revmap_entry(
    page: &mut Page,
    heap_block: BlockNumber,
    pages_per_range: u32,
    summary: [u8; TID_SIZE],
) -> Result<(), Fault> {
    let range = heap_block
        .checked_div(pages_per_range)
        .ok_or(Fault::Other("block ranges without blocks"))?;
    page.put(HEADER_SIZE + (range % RANGES_PER_PAGE) as usize * TID_SIZE, &summary)
}
