//! B-tree indexes (Postgres's `nbtxlog.c`).
//!
//! A page's special space: `0 left sibling u32 | 4 right sibling u32 | 8 level u32 | 12 flags u16 |
//! 14 cycle id u16`. Item 1 is the high key, unless the page is the rightmost of its level.

mod posting;

use pgformat::records::btree::{
    DEDUP, DELETE, INSERT_LEAF, INSERT_META, INSERT_POST, INSERT_UPPER, MARK_PAGE_HALFDEAD,
    META_CLEANUP, NEWROOT, SPLIT_L, SPLIT_R, UNLINK_PAGE, UNLINK_PAGE_META, VACUUM,
};
use pgformat::{Cursor, Page};
use types::BlockNumber;

use crate::bytes::{Fields as _, align, block_id, numbers};
use crate::page::{self, HEADER_SIZE, ItemId, ItemState, Place};
use crate::{Change, Fault, Target};

const SPECIAL_SIZE: usize = 16;
const PREV: usize = 0;
const NEXT: usize = 4;
const LEVEL: usize = 8;
const FLAGS: usize = 12;
const CYCLE_ID: usize = 14;

const LEAF: u16 = 1 << 0;
const ROOT: u16 = 1 << 1;
const DELETED: u16 = 1 << 2;
const META: u16 = 1 << 3;
const HALF_DEAD: u16 = 1 << 4;
const HAS_GARBAGE: u16 = 1 << 6;
const INCOMPLETE_SPLIT: u16 = 1 << 7;
const HAS_FULLXID: u16 = 1 << 8;

const MAGIC: u32 = 0x05_3162;
const META_SIZE: usize = 48;
/// In an index tuple's `t_info`: the tuple id is not one (`INDEX_ALT_TID_MASK`).
const ALT_TID: u16 = 0x2000;
const TUPLE_SIZE_MASK: u16 = 0x1FFF;
const TUPLE_INFO: usize = 6;

/// Applies a B-tree record.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    match (target.kind(), target.block.id) {
        (INSERT_LEAF | INSERT_UPPER | INSERT_META, 0) => insert(target, page),
        (INSERT_POST, 0) => insert_into_posting(target, page),
        (INSERT_UPPER | INSERT_META, 1) | (SPLIT_L | SPLIT_R, 3) | (NEWROOT, 1) => {
            clear_incomplete_split(page)
        }
        (INSERT_META | NEWROOT, 2) | (UNLINK_PAGE_META, 4) | (META_CLEANUP, 0) => {
            init_meta(target, page)
        }
        (SPLIT_L | SPLIT_R, 0) => split_left(target, page),
        (SPLIT_L | SPLIT_R, 1) => split_right(target, page),
        (SPLIT_L | SPLIT_R, 2) => relink(page, PREV, target.block_number(1)?),
        (DEDUP, 0) => posting::deduplicate(target, page),
        (VACUUM, 0) => delete(target, page, 0),
        (DELETE, 0) => delete(target, page, 4),
        (MARK_PAGE_HALFDEAD, 0) => init_half_dead(target, page),
        (MARK_PAGE_HALFDEAD, 1) => remove_downlink(target, page),
        (UNLINK_PAGE | UNLINK_PAGE_META, id) => unlink(target, page, id),
        (NEWROOT, 0) => init_root(target, page),
        _ => Err(Fault::Unsupported),
    }
}

/// Length of the index tuple at the start of `bytes`, as its own header says.
pub fn tuple_size(bytes: &[u8]) -> Result<usize, Fault> {
    let size = usize::from(bytes.u16_at(TUPLE_INFO)? & TUPLE_SIZE_MASK);
    if size < 8 { Err(Fault::Other("an index tuple shorter than its header")) } else { Ok(size) }
}

/// Takes an index tuple from the data, with its padding.
pub fn take_tuple<'a>(data: &mut Cursor<'a>) -> Result<&'a [u8], Fault> {
    Ok(data.take(align(tuple_size(data.rest())?))?)
}

/// `offset u16`; the block's data is the new item.
fn insert(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let number = target.main().u16()?;
    page::add_item(page, number.into(), target.data().rest(), Place::Insert)?;
    Ok(Change::Stamp)
}

/// As [`insert`], but the new tuple id lies within the posting list before it; the block's data
/// starts with the position in that list.
fn insert_into_posting(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let number = usize::from(target.main().u16()?);
    let mut data = target.data();
    let position = data.u16()?;
    let mut tuple = data.rest().to_vec();

    posting::swap(&mut tuple, page::item_mut(page, number.saturating_sub(1))?, position.into())?;
    page::add_item(page, number, &tuple, Place::Insert)?;
    Ok(Change::Stamp)
}

fn clear_incomplete_split(page: &mut Page) -> Result<Change, Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.change_u16(special + FLAGS, INCOMPLETE_SPLIT, 0)?;
    Ok(Change::Stamp)
}

fn relink(page: &mut Page, link: usize, block: BlockNumber) -> Result<Change, Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special + link, block)?;
    Ok(Change::Stamp)
}

/// An empty page between two siblings.
fn init(
    page: &mut Page,
    prev: BlockNumber,
    next: BlockNumber,
    level: u32,
    flags: u16,
) -> Result<(), Fault> {
    page::init(page, SPECIAL_SIZE);
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special + PREV, prev)?;
    page.put_u32(special + NEXT, next)?;
    page.put_u32(special + LEVEL, level)?;
    page.put_u16(special + FLAGS, flags)
}

const fn leaf_flag(level: u32) -> u16 {
    if level == 0 { LEAF } else { 0 }
}

/// Initialises the metapage. The block's data:
/// `version | root | level | fast root | fast level | deleted pages at last
/// cleanup` (u32 each), then whether equal keys are equal images (u8). On the page these fields
/// follow a magic number, with an unused f64 before the last one.
fn init_meta(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut data = target.data();
    init(page, 0, 0, 0, META)?;
    page.put_u32(HEADER_SIZE, MAGIC)?;
    page.put(HEADER_SIZE + 4, data.take(24)?)?;
    page.put_u64(HEADER_SIZE + 32, (-1.0f64).to_bits())?;
    page.put(HEADER_SIZE + 40, &[data.u8()?])?;
    page::set_lower(page, HEADER_SIZE + META_SIZE);
    Ok(Change::Stamp)
}

/// Fills an empty page with items that were copied from another one as they lay there: the last
/// item in `items` becomes number 1.
fn restore_items(page: &mut Page, items: &[u8]) -> Result<(), Fault> {
    let bounds = page::bounds(page)?;
    let upper = bounds.upper.checked_sub(items.len()).ok_or(Fault::NoRoom(items.len()))?;

    let mut data = Cursor::new(items);
    let mut ids = Vec::new();
    while !data.rest().is_empty() {
        let offset = upper + items.len() - data.rest().len();
        ids.push(ItemId { offset, state: ItemState::Normal, length: take_tuple(&mut data)?.len() });
    }

    let lower = bounds.lower + ids.len() * 4;
    if lower > upper {
        return Err(Fault::NoRoom(items.len()));
    }

    page::set_lower(page, lower);
    page::set_upper(page, upper);
    page.put(upper, items)?;
    ids.iter().rev().enumerate().try_for_each(|(index, id)| page::set_item_id(page, index + 1, *id))
}

/// `level u32 | first offset that went right u16 | offset of the new item u16 | its position in a
/// posting list u16`
struct Split {
    level: u32,
    first_right: usize,
    new_item: usize,
    position: usize,
}

impl Split {
    fn read(target: &Target<'_>) -> Result<Split, Fault> {
        let mut main = target.main();
        Ok(Split {
            level: main.u32()?,
            first_right: main.u16()?.into(),
            new_item: main.u16()?.into(),
            position: main.u16()?.into(),
        })
    }
}

fn split_right(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let level = Split::read(target)?.level;
    let next = target.record.block(2).map_or(0, |block| block.block);
    init(page, target.block_number(0)?, next, level, leaf_flag(level))?;
    restore_items(page, target.data().rest())?;
    Ok(Change::Stamp)
}

/// The left page keeps its items below the split point, maybe with the new one among them, and gets
/// a new high key. The block's data: the new item, if it is on this page or changes a posting list
/// here; then the high key.
fn split_left(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let split = Split::read(target)?;
    let on_left = target.kind() == SPLIT_L;
    let mut data = target.data();
    let mut new_item = Vec::new();
    if on_left || split.position != 0 {
        new_item = take_tuple(&mut data)?.to_vec();
    }

    let mut posting = None;
    if split.position != 0 {
        let number = split.new_item.saturating_sub(1);
        let mut changed = page::item(page, number)?.to_vec();
        posting::swap(&mut new_item, &mut changed, split.position)?;
        posting = Some((number, changed));
    }
    let high_key = take_tuple(&mut data)?;

    let special = page::special(page, SPECIAL_SIZE)?;
    let rightmost = page.u32_at(special + NEXT)? == 0;
    let old = page::reinit(page)?;

    let mut add =
        |item: &[u8]| page::add_item(page, page::item_count(page) + 1, item, Place::Insert);
    add(high_key)?;
    let first = if rightmost { 1 } else { 2 };
    for number in first..split.first_right {
        if let Some((_, changed)) = posting.as_ref().filter(|(replaced, _)| *replaced == number) {
            add(changed)?;
            continue;
        }
        if on_left && number == split.new_item {
            add(&new_item)?;
        }
        add(page::item(&old, number)?)?;
    }
    if on_left && split.new_item == split.first_right.max(first) {
        add(&new_item)?;
    }

    page.put_u16(special + FLAGS, INCOMPLETE_SPLIT | leaf_flag(split.level))?;
    page.put_u32(special + NEXT, target.block_number(1)?)?;
    page.put_u16(special + CYCLE_ID, 0)?;
    Ok(Change::Stamp)
}

/// Main data, after `skip` bytes: `deleted items u16 | items with shortened posting lists u16`. The
/// block's data: the offset numbers of both, then for each shortened list the number of removed
/// tuple ids (u16) and their positions.
fn delete(target: &Target<'_>, page: &mut Page, skip: usize) -> Result<Change, Fault> {
    let mut main = target.main();
    main.take(skip)?;
    let deleted = main.u16()?;
    let updated = main.u16()?;

    let mut data = target.data();
    let deleted = numbers(data.take(usize::from(deleted) * 2)?);
    for number in numbers(data.take(usize::from(updated) * 2)?) {
        let count = data.u16()?;
        let positions = numbers(data.take(usize::from(count) * 2)?);
        let shortened = posting::without(page::item(page, number.into())?, positions)?;
        page::replace_item(page, number.into(), &shortened)?;
    }

    page::delete_items(page, deleted)?;

    let special = page::special(page, SPECIAL_SIZE)?;
    page.change_u16(special + FLAGS, HAS_GARBAGE, 0)?;
    if target.kind() == VACUUM && target.major() >= types::Major::V18 {
        page.put_u16(special + CYCLE_ID, 0)?;
    }
    Ok(Change::Stamp)
}

/// A leaf page without items whose parent no longer knows it. Its high key only holds the top of
/// the branch that is being deleted.
fn half_dead(
    page: &mut Page,
    prev: BlockNumber,
    next: BlockNumber,
    top_parent: BlockNumber,
) -> Result<Change, Fault> {
    init(page, prev, next, 0, HALF_DEAD | LEAF)?;

    let mut tuple = [0; 8];
    tuple.put(0, &block_id(top_parent))?;
    tuple.put_u16(TUPLE_INFO, 8 | ALT_TID)?;
    page::add_item(page, 1, &tuple, Place::Insert)?;
    Ok(Change::Stamp)
}

/// `offset in the parent u16 | pad | leaf u32 | left sibling u32 | right sibling u32 | top parent
/// u32`
fn init_half_dead(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    main.take(8)?;
    half_dead(page, main.u32()?, main.u32()?, main.u32()?)
}

/// The downlink takes over the target of its right neighbour, which is then deleted.
fn remove_downlink(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let number = usize::from(target.main().u16()?);
    let right = page::item(page, number + 1)?.array_at::<4>(0)?;
    page::item_mut(page, number)?.put(0, &right)?;
    page::delete_item(page, number + 1)?;
    Ok(Change::Stamp)
}

/// Blocks: 0 the deleted page, 1 and 2 its siblings, 3 the leaf at the bottom of the branch, 4 the
/// metapage.
///
/// `left u32 | right u32 | level u32 | pad | safe xid u64 | leaf's left u32 | leaf's right u32 |
/// leaf's top parent u32`
fn unlink(target: &Target<'_>, page: &mut Page, id: u8) -> Result<Change, Fault> {
    let mut main = target.main();
    let left = main.u32()?;
    let right = main.u32()?;
    let level = main.u32()?;
    main.u32()?;
    let safe_xid = main.u64()?;

    match id {
        0 => {
            init(page, left, right, level, DELETED | HAS_FULLXID | leaf_flag(level))?;
            page.put_u64(HEADER_SIZE, safe_xid)?;
            page::set_lower(page, HEADER_SIZE + 8);
            Ok(Change::Stamp)
        }
        1 => relink(page, NEXT, right),
        2 => relink(page, PREV, left),
        3 => half_dead(page, main.u32()?, main.u32()?, main.u32()?),
        _ => Err(Fault::Unsupported),
    }
}

/// `root u32 | level u32`
fn init_root(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    main.u32()?;
    let level = main.u32()?;
    init(page, 0, 0, level, ROOT | leaf_flag(level))?;
    restore_items(page, target.data().rest())?;
    Ok(Change::Stamp)
}
