//! SP-GiST indexes (Postgres's `spgxlog.c`).
//!
//! A page's special space: `0 flags u16 | 2 redirections u16 | 4 placeholders u16 | 6 page id u16`.
//! Items are never renumbered: a removed one leaves a dead tuple of 16 bytes. All tuples start with
//! a word whose two lowest bits are their state:
//!
//! ```text
//! inner  state 2 bits, all-the-same 1, nodes 13, prefix size 16 | 4 size u16
//!        | 8 prefix, then nodes (index tuples)
//! leaf   state 2 bits, size 30 | 4 next in chain u16 (14 bits) | 6 tuple id | ..
//! dead   state 2 bits, size 30 | 4 u16 | 6 where the tuple went | 12 xid u32
//! ```

use pgformat::records::spgist::{
    ADD_LEAF, ADD_NODE, MOVE_LEAFS, PICKSPLIT, SPLIT_TUPLE, VACUUM_LEAF, VACUUM_REDIRECT,
    VACUUM_ROOT,
};
use pgformat::{Cursor, Page};
use types::{BlockNumber, Xid};

use crate::btree::tuple_size;
use crate::bytes::{Fields as _, NO_BLOCK, TID_SIZE, numbers, tid};
use crate::page::{self, Place};
use crate::{Change, Fault, Target};

const SPECIAL_SIZE: usize = 8;
const REDIRECTIONS: usize = 2;
const PLACEHOLDERS: usize = 4;
const PAGE_ID: usize = 6;

const LEAF_PAGE: u16 = 1 << 2;
const NULLS_PAGE: u16 = 1 << 3;

const TUPLE_INFO: usize = 4;
const POINTER: usize = 6;
const NEXT_MASK: u16 = 0x3FFF;

/// State of a tuple that a removed one has left in its place.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeadState {
    /// Sends scans that are already heading here on to the tuple's new location.
    Redirect = 1,
    /// Holds the place of the head of an empty chain.
    Dead = 2,
    /// Can be replaced by any new tuple.
    Placeholder = 3,
}

/// Block and offset number of a tuple.
type Location = (BlockNumber, u16);

/// Applies an SP-GiST record.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    match (target.kind(), target.block.id) {
        (ADD_LEAF, id) => add_leaf(target, page, id)?,
        (MOVE_LEAFS, id) => move_leafs(target, page, id)?,
        (ADD_NODE, id) => add_node(target, page, id)?,
        (SPLIT_TUPLE, id) => split_tuple(target, page, id)?,
        (PICKSPLIT, id) => pick_split(target, page, id)?,
        (VACUUM_LEAF, 0) => vacuum_leaf(target, page)?,
        (VACUUM_ROOT, 0) => {
            let mut main = target.main();
            let count = usize::from(main.u16()?);
            main.take(10)?;
            page::delete_items(page, numbers(main.take(count * 2)?))?;
        }
        (VACUUM_REDIRECT, 0) => vacuum_redirect(target, page)?,
        _ => return Err(Fault::Unsupported),
    }
    Ok(Change::Stamp)
}

fn init(page: &mut Page, leaf: bool, nulls: bool) -> Result<(), Fault> {
    page::init(page, SPECIAL_SIZE);
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u16(special, if leaf { LEAF_PAGE } else { 0 } | if nulls { NULLS_PAGE } else { 0 })?;
    page.put_u16(special + PAGE_ID, 0xFF82)
}

/// Changes one of the page's two counts of dead tuples.
fn change_count(page: &mut Page, which: usize, change: i32) -> Result<(), Fault> {
    let at = page::special(page, SPECIAL_SIZE)? + which;
    let new = u16::try_from(i32::from(page.u16_at(at)?) + change)
        .map_err(|_| Fault::Other("the page has fewer dead tuples than the record removes"))?;
    page.put_u16(at, new)
}

/// Size of an inner tuple at the start of `bytes`, and of a leaf or dead one.
fn inner_size(bytes: &[u8]) -> Result<usize, Fault> {
    bytes.u16_at(TUPLE_INFO).map(usize::from)
}

fn leaf_size(bytes: &[u8]) -> Result<usize, Fault> {
    Ok((bytes.u32_at(0)? >> 2) as usize)
}

fn take_inner<'a>(data: &mut Cursor<'a>) -> Result<&'a [u8], Fault> {
    Ok(data.take(inner_size(data.rest())?)?)
}

fn take_leaf<'a>(data: &mut Cursor<'a>) -> Result<&'a [u8], Fault> {
    Ok(data.take(leaf_size(data.rest())?)?)
}

/// Adds a tuple at the end, or instead of a placeholder (`addOrReplaceTuple`).
fn add(page: &mut Page, number: u16, tuple: &[u8]) -> Result<(), Fault> {
    let number = usize::from(number);
    if number <= page::item_count(page) {
        if page::item(page, number)?.u32_at(0)? & 3 != DeadState::Placeholder as u32 {
            return Err(Fault::Item(number));
        }
        change_count(page, PLACEHOLDERS, -1)?;
        page::delete_item(page, number)?;
    }
    page::add_item(page, number, tuple, Place::Insert)
}

/// Puts another tuple in an item's place.
fn replace(page: &mut Page, number: u16, tuple: &[u8]) -> Result<(), Fault> {
    page::delete_item(page, number.into())?;
    page::add_item(page, number.into(), tuple, Place::Insert)
}

/// Points node `node` of an inner tuple at another location (`spgUpdateNodeLink`).
fn set_node_link(
    page: &mut Page,
    number: u16,
    node: u16,
    (block, offset): Location,
) -> Result<(), Fault> {
    let tuple = page::item_mut(page, number.into())?;
    let header = tuple.u32_at(0)?;
    if u32::from(node) >= header >> 3 & 0x1FFF {
        return Err(Fault::Other("the inner tuple has no such node"));
    }

    let mut at = 8 + (header >> 16) as usize;
    for _ in 0..node {
        at += tuple_size(tuple.get(at..).ok_or(Fault::Short)?)?;
    }
    tuple.put(at, &tid(block, offset))
}

/// What a removed tuple leaves behind (`spgFormDeadTuple`).
fn dead_tuple(state: DeadState, (block, offset): Location, xid: Xid) -> Result<[u8; 16], Fault> {
    let mut tuple = [0; 16];
    tuple.put_u32(0, 16 << 2 | state as u32)?;
    let redirect = state == DeadState::Redirect;
    tuple.put(POINTER, &if redirect { tid(block, offset) } else { tid(NO_BLOCK, 0) })?;
    tuple.put_u32(POINTER + TID_SIZE, if redirect { xid } else { 0 })?;
    Ok(tuple)
}

/// What a record says about all tuples that it removes (`spgxlogState`):
/// `xid u32 | the index is being built u8 | pad`.
struct Removal {
    xid: Xid,
    is_build: bool,
}

impl Removal {
    fn read(main: &mut Cursor<'_>) -> Result<Removal, Fault> {
        let removal = Removal { xid: main.u32()?, is_build: main.u8()? != 0 };
        main.take(3)?;
        Ok(removal)
    }

    /// What a tuple that moved leaves behind. During a build no scan can be heading for the old
    /// location, so no redirection is needed.
    const fn state_of_moved(&self) -> DeadState {
        if self.is_build { DeadState::Placeholder } else { DeadState::Redirect }
    }
}

/// Replaces items by dead tuples (`spgPageIndexMultiDelete`). The first item listed gets the state
/// `first`, and may redirect to `to`. The rest get the state `others`.
fn replace_by_dead(
    page: &mut Page,
    items: &[u8],
    first: DeadState,
    others: DeadState,
    to: Location,
    xid: Xid,
) -> Result<(), Fault> {
    let Some(first_item) = numbers(items).next() else { return Ok(()) };
    let mut sorted: Vec<u16> = numbers(items).collect();
    sorted.sort_unstable();
    page::delete_items(page, sorted.iter().copied())?;

    for number in sorted {
        let state = if number == first_item { first } else { others };
        page::add_item(page, number.into(), &dead_tuple(state, to, xid)?, Place::Insert)?;
        match state {
            DeadState::Redirect => change_count(page, REDIRECTIONS, 1)?,
            DeadState::Placeholder => change_count(page, PLACEHOLDERS, 1)?,
            DeadState::Dead => {}
        }
    }
    Ok(())
}

/// Blocks: 0 the leaf page, 1 the parent, if its link changes.
///
/// `new page u8 | nulls u8 | offset of the leaf u16 | of the head of its chain u16 | of the parent
/// u16 | node u16`, then the leaf tuple
fn add_leaf(target: &Target<'_>, page: &mut Page, id: u8) -> Result<(), Fault> {
    let mut main = target.main();
    let new_page = main.u8()? != 0;
    let nulls = main.u8()? != 0;
    let leaf = main.u16()?;
    let head = main.u16()?;
    let parent = main.u16()?;
    let node = main.u16()?;

    match id {
        0 => {
            if new_page {
                init(page, true, nulls)?;
            }
            let tuple = take_leaf(&mut main)?;
            if leaf == head {
                return replace(page, leaf, tuple);
            }

            add(page, leaf, tuple)?;
            if head != 0 {
                page::item_mut(page, head.into())?.change_u16(
                    TUPLE_INFO,
                    NEXT_MASK,
                    leaf & NEXT_MASK,
                )?;
            }
            Ok(())
        }
        1 => set_node_link(page, parent, node, (target.block_number(0)?, leaf)),
        _ => Err(Fault::Unsupported),
    }
}

/// Blocks: 0 the page that the leaf tuples leave, 1 the one that gets them, 2 the parent.
///
/// `moves u16 | new page u8 | replaces a dead tuple u8 | nulls u8 | pad | offset of the parent
/// u16 | node u16 | pad | Removal`, then the offset numbers to delete and to insert, and the leaf
/// tuples
fn move_leafs(target: &Target<'_>, page: &mut Page, id: u8) -> Result<(), Fault> {
    let mut main = target.main();
    let moves = usize::from(main.u16()?);
    let new_page = main.u8()? != 0;
    let replaces_dead = main.u8()? != 0;
    let nulls = main.u8()? != 0;
    main.u8()?;
    let parent = main.u16()?;
    let node = main.u16()?;
    main.u16()?;
    let removal = Removal::read(&mut main)?;

    let deleted = main.take(moves * 2)?;
    let inserted = numbers(main.take(if replaces_dead { 1 } else { moves + 1 } * 2)?);
    let to = (target.block_number(1)?, inserted.clone().last().unwrap_or(0));

    match id {
        0 => replace_by_dead(
            page,
            deleted,
            removal.state_of_moved(),
            DeadState::Placeholder,
            to,
            removal.xid,
        ),
        1 => {
            if new_page {
                init(page, true, nulls)?;
            }
            inserted.clone().try_for_each(|number| add(page, number, take_leaf(&mut main)?))
        }
        2 => set_node_link(page, parent, node, to),
        _ => Err(Fault::Unsupported),
    }
}

/// An inner tuple got a node. Blocks: 0 its page; 1 the page that it moves to, if there was no
/// room; 2 the parent, if on neither.
///
/// `offset u16 | new offset u16 | new page u8 | block of the parent i8 | offset of the parent u16 |
/// node u16 | pad | Removal`, then the tuple
fn add_node(target: &Target<'_>, page: &mut Page, id: u8) -> Result<(), Fault> {
    let mut main = target.main();
    let old = main.u16()?;
    let new = main.u16()?;
    let new_page = main.u8()? != 0;
    let parent_block = main.u8()?;
    let parent = main.u16()?;
    let node = main.u16()?;
    main.u16()?;
    let removal = Removal::read(&mut main)?;
    let tuple = take_inner(&mut main)?;

    if !target.has_block(1) {
        return if id == 0 { replace(page, old, tuple) } else { Err(Fault::Unsupported) };
    }

    let to = (target.block_number(1)?, new);
    match id {
        0 => {
            replace(page, old, &dead_tuple(removal.state_of_moved(), to, removal.xid)?)?;
            change_count(page, if removal.is_build { PLACEHOLDERS } else { REDIRECTIONS }, 1)?;
        }
        1 => {
            if new_page {
                init(page, false, false)?;
            }
            add(page, new, tuple)?;
        }
        2 => {}
        _ => return Err(Fault::Unsupported),
    }

    if parent_block == id { set_node_link(page, parent, node, to) } else { Ok(()) }
}

/// An inner tuple's prefix was split into two tuples. Blocks: 0 the page of the upper one, 1 that
/// of the lower one, if another.
///
/// `offset of the upper tuple u16 | of the lower one u16 | new page u8 | both on the same page
/// u8`, then both tuples
fn split_tuple(target: &Target<'_>, page: &mut Page, id: u8) -> Result<(), Fault> {
    let mut main = target.main();
    let upper = main.u16()?;
    let lower = main.u16()?;
    let new_page = main.u8()? != 0;
    let same_page = main.u8()? != 0;
    let upper_tuple = take_inner(&mut main)?;
    let lower_tuple = take_inner(&mut main)?;

    match id {
        0 => {
            replace(page, upper, upper_tuple)?;
            if same_page { add(page, lower, lower_tuple) } else { Ok(()) }
        }
        1 => {
            if new_page {
                init(page, false, false)?;
            }
            add(page, lower, lower_tuple)
        }
        _ => Err(Fault::Unsupported),
    }
}

/// A full leaf page's tuples are spread below a new inner tuple. Blocks: 0 the page that was full,
/// 1 another leaf page, 2 the page of the new inner tuple, 3 the parent, if not there.
///
/// ```text
/// split of the root u8 | pad | deletes u16 | inserts u16 | new source page u8
/// new destination page u8 | offset of the inner tuple u16 | new inner page u8 | nulls u8
/// the parent is on the inner page u8 | pad | offset of the parent u16 | node u16 | pad | Removal
/// ```
/// Then follow the offset numbers to delete and to insert, one byte for each insert (1 if it goes
/// to block 1), the inner tuple, and the leaf tuples.
fn pick_split(target: &Target<'_>, page: &mut Page, id: u8) -> Result<(), Fault> {
    let mut main = target.main();
    main.u16()?;
    let deletes = usize::from(main.u16()?);
    let inserts = usize::from(main.u16()?);
    let init_leaf = [main.u8()? != 0, main.u8()? != 0];
    let inner = main.u16()?;
    let init_inner = main.u8()? != 0;
    let nulls = main.u8()? != 0;
    let inner_is_parent = main.u8()? != 0;
    main.u8()?;
    let parent = main.u16()?;
    let node = main.u16()?;
    main.u16()?;
    let removal = Removal::read(&mut main)?;

    let deleted = main.take(deletes * 2)?;
    let inserted = numbers(main.take(inserts * 2)?);
    let pages = main.take(inserts)?;
    let inner_tuple = take_inner(&mut main)?;
    let to = (target.block_number(2)?, inner);

    match id {
        0 | 1 => {
            if init_leaf[usize::from(id)] {
                init(page, true, nulls)?;
            } else if id == 0 {
                replace_by_dead(
                    page,
                    deleted,
                    removal.state_of_moved(),
                    DeadState::Placeholder,
                    to,
                    removal.xid,
                )?;
            }
            for (number, on_page) in inserted.zip(pages) {
                let tuple = take_leaf(&mut main)?;
                if (*on_page != 0) == (id == 1) {
                    add(page, number, tuple)?;
                }
            }
            Ok(())
        }
        2 => {
            if init_inner {
                init(page, false, nulls)?;
            }
            add(page, inner, inner_tuple)?;
            if inner_is_parent { set_node_link(page, parent, node, to) } else { Ok(()) }
        }
        3 => set_node_link(page, parent, node, to),
        _ => Err(Fault::Unsupported),
    }
}

/// `to dead u16 | to placeholder u16 | moves u16 | chain changes u16 | Removal`, then offset
/// numbers: those that die, those that become placeholders, sources and destinations of moves,
/// tuples whose chain link changes, and their new links
fn vacuum_leaf(target: &Target<'_>, page: &mut Page) -> Result<(), Fault> {
    let mut main = target.main();
    let mut lists = [0; 4];
    for length in &mut lists {
        *length = usize::from(main.u16()?) * 2;
    }
    main.take(8)?;
    let [dead, placeholders, moves, chains] = lists;

    let nowhere = (NO_BLOCK, 0);
    replace_by_dead(page, main.take(dead)?, DeadState::Dead, DeadState::Dead, nowhere, 0)?;
    replace_by_dead(
        page,
        main.take(placeholders)?,
        DeadState::Placeholder,
        DeadState::Placeholder,
        nowhere,
        0,
    )?;

    let from = main.take(moves)?;
    let to = main.take(moves)?;
    for (from, to) in numbers(from).zip(numbers(to)) {
        let from = usize::from(from);
        let to = usize::from(to);
        let moved = page::item_id(page, from)?;
        let replaced = page::item_id(page, to)?;
        page::set_item_id(page, from, replaced)?;
        page::set_item_id(page, to, moved)?;
    }
    replace_by_dead(page, from, DeadState::Placeholder, DeadState::Placeholder, nowhere, 0)?;

    let tuples = main.take(chains)?;
    let next = main.take(chains)?;
    for (number, next) in numbers(tuples).zip(numbers(next)) {
        page::item_mut(page, number.into())?.change_u16(TUPLE_INFO, NEXT_MASK, next & NEXT_MASK)?;
    }
    Ok(())
}

/// `redirections that end u16 | first trailing placeholder to remove u16 | conflict horizon u32 |
/// is a catalog u8 | pad | offset numbers`
fn vacuum_redirect(target: &Target<'_>, page: &mut Page) -> Result<(), Fault> {
    let mut main = target.main();
    let redirections = main.u16()?;
    let first = main.u16()?;
    // The conflict horizon, and from Postgres 16 on whether it is a catalog.
    main.take(if target.major() >= types::Major::V16 { 6 } else { 4 })?;

    for number in numbers(main.take(usize::from(redirections) * 2)?) {
        let tuple = page::item_mut(page, number.into())?;
        let header = tuple.u32_at(0)?;
        tuple.put_u32(0, header & !3 | DeadState::Placeholder as u32)?;
        tuple.put(POINTER, &tid(NO_BLOCK, 0))?;
    }
    change_count(page, REDIRECTIONS, -i32::from(redirections))?;
    change_count(page, PLACEHOLDERS, redirections.into())?;

    let last = page::item_count(page) as u16;
    if first != 0 && first <= last {
        change_count(page, PLACEHOLDERS, -i32::from(last - first + 1))?;
        let numbers: Vec<u16> = (first..=last).collect();
        page::delete_items(page, numbers.iter().copied())?;
    }
    Ok(())
}
