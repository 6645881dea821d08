//! GIN indexes (Postgres's `ginxlog.c`): a tree of keys, for frequent keys a posting tree of tuple
//! ids, and a list of pending entries.
//!
//! A page's special space: `0 right link u32 | 4 items u16 | 6 flags u16`. Pages of posting trees
//! keep, after the header and eight bytes for their right bound, either downlinks
//! (`child 4 | tuple id 6`) or compressed posting lists.

mod posting;

use pgformat::records::gin::{
    CREATE_PTREE, DELETE_LISTPAGE, DELETE_PAGE, INSERT, INSERT_LISTPAGE, SPLIT, UPDATE_META_PAGE,
    VACUUM_DATA_LEAF_PAGE, VACUUM_PAGE,
};
use pgformat::{Cursor, Page};
use types::BlockNumber;

use crate::btree::tuple_size;
use crate::bytes::{Fields as _, NO_BLOCK};
use crate::page::{self, HEADER_SIZE, Place};
use crate::{Change, Fault, Target, known_flags};

const SPECIAL_SIZE: usize = 8;
const RIGHT: usize = 0;
const COUNT: usize = 4;
const FLAGS: usize = 6;

const DATA: u16 = 1 << 0;
const LEAF: u16 = 1 << 1;
const DELETED: u16 = 1 << 2;
const META: u16 = 1 << 3;
const LIST: u16 = 1 << 4;
const LIST_FULLROW: u16 = 1 << 5;
const INCOMPLETE_SPLIT: u16 = 1 << 6;
const COMPRESSED: u16 = 1 << 7;

/// Where a posting tree's page keeps its items.
const ITEMS: usize = HEADER_SIZE + 8;
const DOWNLINK_SIZE: usize = 10;
const META_SIZE: usize = 56;

const INSERT_IS_DATA: u8 = 0x01;
const INSERT_IS_LEAF: u8 = 0x02;

/// Applies a GIN record.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    match (target.kind(), target.block.id) {
        (CREATE_PTREE, 0) => {
            let mut main = target.main();
            let size = main.u32()? as usize;
            init(page, DATA | LEAF | COMPRESSED)?;
            set_items(page, main.take(size)?)?;
        }
        (INSERT, 0) => insert(target, page)?,
        (INSERT, 1) | (SPLIT, 3) => change_flags(page, INCOMPLETE_SPLIT, 0)?,
        (SPLIT, 0..=2) | (VACUUM_PAGE, 0) => {
            return Err(Fault::Other("the record lacks its full-page image"));
        }
        (VACUUM_DATA_LEAF_PAGE, 0) => posting::recompress(page, target.data())?,
        (DELETE_PAGE, id @ 0..=2) => delete_page(target, page, id)?,
        (UPDATE_META_PAGE, id @ 0..=1) => update_meta(target, page, id)?,
        (INSERT_LISTPAGE, 0) => init_list_page(target, page)?,
        (DELETE_LISTPAGE, 0) => init_meta(page, target.main().take(META_SIZE)?)?,
        (DELETE_LISTPAGE, _) => init(page, DELETED)?,
        _ => return Err(Fault::Unsupported),
    }
    Ok(Change::Stamp)
}

fn init(page: &mut Page, flags: u16) -> Result<(), Fault> {
    page::init(page, SPECIAL_SIZE);
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special + RIGHT, NO_BLOCK)?;
    page.put_u16(special + FLAGS, flags)
}

fn change_flags(page: &mut Page, clear: u16, set: u16) -> Result<(), Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.change_u16(special + FLAGS, clear, set)
}

fn relink(page: &mut Page, right: BlockNumber) -> Result<(), Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special + RIGHT, right)
}

/// Replaces all items of a posting tree's page.
fn set_items(page: &mut Page, items: &[u8]) -> Result<(), Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    if ITEMS + items.len() > special {
        return Err(Fault::NoRoom(items.len()));
    }
    page.put(ITEMS, items)?;
    page::set_lower(page, ITEMS + items.len());
    Ok(())
}

/// Main data: `flags u16`, and for an inner page `left child 4 | right child 4`, the halves of the
/// page whose split this completes.
fn insert(target: &Target<'_>, page: &mut Page) -> Result<(), Fault> {
    let mut main = target.main();
    let flags =
        known_flags(main.u16()?.try_into().unwrap_or(u8::MAX), INSERT_IS_DATA | INSERT_IS_LEAF)?;
    let mut right_child = None;
    if flags & INSERT_IS_LEAF == 0 {
        main.u32()?;
        right_child = Some(main.array::<4>()?);
    }

    match (flags & INSERT_IS_DATA != 0, right_child) {
        (true, None) => posting::recompress(page, target.data()),
        (true, Some(child)) => insert_downlink(page, target.data(), child),
        (false, child) => insert_entry(page, target.data(), child),
    }
}

/// Inserts into the tree of keys: `offset u16 | replace the item there u8 | pad | index tuple`. The
/// old item at that offset now leads to the right child.
fn insert_entry(
    page: &mut Page,
    mut data: Cursor<'_>,
    right_child: Option<[u8; 4]>,
) -> Result<(), Fault> {
    let number = usize::from(data.u16()?);
    let replace = data.u8()? != 0;
    data.u8()?;

    if let Some(child) = right_child {
        page::item_mut(page, number)?.put(0, &child)?;
        // GinSetDownlink: an inner tuple's offset number has no meaning.
        page::item_mut(page, number)?.put_u16(4, 0)?;
    }
    if replace {
        page::delete_item(page, number)?;
    }

    page::add_item(page, number, data.take(tuple_size(data.rest())?)?, Place::Insert)
}

/// Items of an inner page of a posting tree. The count in the special space is authoritative,
/// because `pd_lower` was not reliable before Postgres 9.4.
fn downlinks(page: &Page) -> Result<&[u8], Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.part(ITEMS, usize::from(page.u16_at(special + COUNT)?) * DOWNLINK_SIZE)
}

fn set_downlinks(page: &mut Page, items: &[u8]) -> Result<(), Fault> {
    set_items(page, items)?;
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u16(special + COUNT, (items.len() / DOWNLINK_SIZE) as u16)
}

/// Inserts into an inner page of a posting tree: `offset u16 | downlink 10`. The old item there now
/// leads to the right child.
fn insert_downlink(
    page: &mut Page,
    mut data: Cursor<'_>,
    right_child: [u8; 4],
) -> Result<(), Fault> {
    let number = usize::from(data.u16()?);
    let new = data.take(DOWNLINK_SIZE)?;

    let mut items = downlinks(page)?.to_vec();
    let at = number.checked_sub(1).ok_or(Fault::Item(0))? * DOWNLINK_SIZE;
    items.put(at, &right_child)?;
    items.splice(at..at, new.iter().copied());
    set_downlinks(page, &items)
}

/// Blocks: 0 the deleted page of a posting tree, 1 its parent, 2 its left sibling.
///
/// `offset in the parent u16 | pad | right link u32 | deleting xid u32`
fn delete_page(target: &Target<'_>, page: &mut Page, id: u8) -> Result<(), Fault> {
    let mut main = target.main();
    let number = usize::from(main.u16()?);
    main.u16()?;
    let right = main.u32()?;
    let xid = main.u32()?;

    match id {
        0 => {
            page::set_prune_xid(page, xid);
            change_flags(page, 0, DELETED)
        }
        1 => {
            let mut items = downlinks(page)?.to_vec();
            let end = number * DOWNLINK_SIZE;
            if number == 0 || end > items.len() {
                return Err(Fault::Item(number));
            }
            items.drain(end - DOWNLINK_SIZE..end);
            set_downlinks(page, &items)
        }
        _ => relink(page, right),
    }
}

fn init_meta(page: &mut Page, content: &[u8]) -> Result<(), Fault> {
    init(page, META)?;
    page.put(HEADER_SIZE, content)?;
    page::set_lower(page, HEADER_SIZE + META_SIZE);
    Ok(())
}

/// Blocks: 0 the metapage, 1 the end of the pending list, which gets either more entries or a right
/// link.
///
/// `relation 12 | pad | content of the metapage 56 | previous end of the list u32 | its right link
/// u32 | entries i32`
fn update_meta(target: &Target<'_>, page: &mut Page, id: u8) -> Result<(), Fault> {
    let mut main = target.main();
    main.take(16)?;
    let content = main.take(META_SIZE)?;
    main.u32()?;
    let right = main.u32()?;
    let entries = main.i32()?;

    match id {
        0 => init_meta(page, content),
        _ if entries > 0 => {
            add_entries(page, target.data(), entries)?;
            let special = page::special(page, SPECIAL_SIZE)?;
            let rows = page.u16_at(special + COUNT)?;
            page.put_u16(special + COUNT, rows.wrapping_add(1))
        }
        _ => relink(page, right),
    }
}

fn add_entries(page: &mut Page, mut data: Cursor<'_>, count: i32) -> Result<(), Fault> {
    for _ in 0..count {
        let entry = data.take(tuple_size(data.rest())?)?;
        page::add_item(page, page::item_count(page) + 1, entry, Place::Insert)?;
    }
    if data.rest().is_empty() { Ok(()) } else { Err(Fault::Other("the record has data left over")) }
}

/// A page of the pending list: `right link u32 | entries i32`
fn init_list_page(target: &Target<'_>, page: &mut Page) -> Result<(), Fault> {
    let mut main = target.main();
    let right = main.u32()?;
    let entries = main.i32()?;

    let last = right == NO_BLOCK;
    init(page, LIST | if last { LIST_FULLROW } else { 0 })?;
    relink(page, right)?;
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u16(special + COUNT, last.into())?;
    add_entries(page, target.data(), entries)
}
