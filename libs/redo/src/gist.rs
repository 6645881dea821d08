//! GiST indexes (Postgres's `gistxlog.c`).
//!
//! A page's special space:
//!
//! ```text
//! 0 node sequence number (an LSN, high half first) | 8 right link u32
//! 12 flags u16 | 14 page id u16
//! ```

use pgformat::Page;
use pgformat::records::gist::{DELETE, PAGE_DELETE, PAGE_SPLIT, PAGE_UPDATE};
use types::{BlockNumber, Lsn};

use crate::btree::tuple_size;
use crate::bytes::{Fields as _, NO_BLOCK, numbers};
use crate::page::{self, HEADER_SIZE, Place};
use crate::{Change, Fault, Target};

const SPECIAL_SIZE: usize = 16;
const RIGHT: usize = 8;
const FLAGS: usize = 12;
const PAGE_ID: usize = 14;
/// What each GiST page has at `PAGE_ID`.
const ID: u16 = 0xFF81;

const LEAF: u16 = 1 << 0;
const DELETED: u16 = 1 << 1;
const TUPLES_DELETED: u16 = 1 << 2;
const FOLLOW_RIGHT: u16 = 1 << 3;
const HAS_GARBAGE: u16 = 1 << 4;

const ROOT: BlockNumber = 0;

/// Applies a GiST record.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    match (target.kind(), target.block.id) {
        (PAGE_UPDATE, 0) => update(target, page),
        (PAGE_UPDATE, 1) | (PAGE_SPLIT, 0) => clear_follow_right(target, page),
        (DELETE, 0) => delete(target, page),
        (PAGE_SPLIT, id) => split(target, page, id),
        (PAGE_DELETE, 0) => {
            let xid = target.main().u64()?;
            change_flags(page, 0, DELETED)?;
            page.put_u64(HEADER_SIZE, xid)?;
            page::set_lower(page, HEADER_SIZE + 8);
            Ok(Change::Stamp)
        }
        (PAGE_DELETE, 1) => {
            let mut main = target.main();
            main.u64()?;
            page::delete_item(page, main.u16()?.into())?;
            Ok(Change::Stamp)
        }
        _ => Err(Fault::Unsupported),
    }
}

/// The child whose downlink was inserted gets the record's LSN as its sequence number, which no
/// image can hold.
pub fn finish_image(target: &Target<'_>, page: &mut Page) -> Result<(), Fault> {
    match (target.kind(), target.block.id) {
        (PAGE_UPDATE, 1) | (PAGE_SPLIT, 0) => clear_follow_right(target, page).map(|_| ()),
        _ => Ok(()),
    }
}

fn change_flags(page: &mut Page, clear: u16, set: u16) -> Result<(), Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.change_u16(special + FLAGS, clear, set)
}

fn set_sequence_number(page: &mut Page, lsn: Lsn) -> Result<(), Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special, (lsn.0 >> 32) as u32)?;
    page.put_u32(special + 4, lsn.0 as u32)
}

fn clear_follow_right(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    set_sequence_number(page, target.lsn)?;
    change_flags(page, FOLLOW_RIGHT, 0)?;
    Ok(Change::Stamp)
}

/// Adds index tuples, which follow each other in `data`, at the end.
fn add_items(page: &mut Page, mut data: &[u8]) -> Result<usize, Fault> {
    let mut count = 0;
    while !data.is_empty() {
        let (item, rest) = data.split_at_checked(tuple_size(data)?).ok_or(Fault::Short)?;
        page::add_item(page, page::item_count(page) + 1, item, Place::Insert)?;
        data = rest;
        count += 1;
    }
    Ok(count)
}

/// `items to delete u16 | items to insert u16`; the block's data: offset numbers, then index
/// tuples.
fn update(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    let deleted = main.u16()?;
    let inserted = main.u16()?;
    let mut data = target.data();
    let numbers = numbers(data.take(usize::from(deleted) * 2)?);

    if let (1, 1, Some(number)) = (deleted, inserted, numbers.clone().next()) {
        page::replace_item(page, number.into(), data.rest())?;
        return Ok(Change::Stamp);
    }

    if deleted > 0 {
        page::delete_items(page, numbers)?;
        let special = page::special(page, SPECIAL_SIZE)?;
        if page.u16_at(special + FLAGS)? & LEAF != 0 {
            change_flags(page, 0, tuples_deleted(target))?;
        }
    }

    if add_items(page, data.rest())? == inserted.into() {
        Ok(Change::Stamp)
    } else {
        Err(Fault::Other("wrong number of items"))
    }
}

/// The flag that a leaf gets when it loses tuples. Postgres never reads it, and stopped setting it
/// in version 19, and in late minors of the others, such as 15.20. Those get it here all the same:
/// the differences in a seal hold only while redo gives the same bytes.
fn tuples_deleted(target: &Target<'_>) -> u16 {
    if target.major() < types::Major::V19 { TUPLES_DELETED } else { 0 }
}

/// Clears that flag, if `page` is a GiST page. Only comparisons need this.
pub fn hide_tuples_deleted(page: &mut Page) {
    let special = page.len() - SPECIAL_SIZE;
    if pgformat::page::special(page) == special && page.u16_at(special + PAGE_ID).ok() == Some(ID) {
        page[special + FLAGS] &= !TUPLES_DELETED.to_le_bytes()[0];
    }
}

/// `conflict horizon u32 | items u16 | from Postgres 16: is a catalog u8, pad | offset numbers`
fn delete(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    main.u32()?;
    let items = main.u16()?;
    if target.major() >= types::Major::V16 {
        main.u16()?;
    }

    page::delete_items(page, numbers(main.take(usize::from(items) * 2)?))?;
    change_flags(page, HAS_GARBAGE, tuples_deleted(target))?;
    Ok(Change::Stamp)
}

/// Blocks: 0 the child whose split this completes, 1 and up the pages that the items are spread
/// over. If the first of them is the root, the others are its new children.
///
/// `right link of the old page u32 | pad | its sequence number u64 | it was a leaf u8 | pad | pages
/// u16 | mark all but the last u8`; a block's data: number of items u32, then index tuples.
fn split(target: &Target<'_>, page: &mut Page, id: u8) -> Result<Change, Fault> {
    let mut main = target.main();
    let right = main.u32()?;
    main.u32()?;
    let sequence_number = Lsn(main.u64()?);
    let was_leaf = main.u8()? != 0;
    main.u8()?;
    let pages = main.u16()?;
    let mark = main.u8()? != 0;
    let is_root = target.block.block == ROOT;
    let is_last = u16::from(id) >= pages;
    let root_split = target.block_number(1)? == ROOT;

    let leaf = if was_leaf && !is_root { LEAF } else { 0 };
    let follow_right = if !is_last && !root_split && mark { FOLLOW_RIGHT } else { 0 };
    let link = match (is_root, is_last) {
        (true, _) => NO_BLOCK,
        (false, true) => right,
        (false, false) => target.block_number(id + 1)?,
    };

    page::init(page, SPECIAL_SIZE);
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special + RIGHT, link)?;
    page.put_u16(special + FLAGS, leaf | follow_right)?;
    page.put_u16(special + PAGE_ID, ID)?;
    set_sequence_number(page, sequence_number)?;

    let mut data = target.data();
    let count = data.u32()? as usize;
    if add_items(page, data.rest())? == count {
        Ok(Change::Stamp)
    } else {
        Err(Fault::Other("wrong number of items"))
    }
}
