//! The slotted page (Postgres's `bufpage.c`): a header, line pointers growing up from it, items
//! growing down from the special space.
//!
//! ```text
//! 0 pd_lsn (high half first) | 8 checksum u16 | 10 flags u16 | 12 lower u16 | 14 upper u16
//! 16 special u16 | 18 size and version u16 | 20 prune xid u32
//! 24 line pointers, four bytes each: offset (15 bits) | state (2) | length (15)
//! ```
//!
//! Items end up at the same bytes as with Postgres, whose choices depend on the order of the line
//! pointers and on how many items are removed at once. The unused part between `lower` and `upper`
//! is not meaningful and may differ from Postgres's.

use std::ops::Range;

use pgformat::Page;
pub use pgformat::page::{ALL_VISIBLE, HEADER_SIZE, is_new, item_count, lsn, set_lsn};
use pgformat::page::{flags, u32_at};
use types::{BLOCK_SIZE, Xid};

use crate::Fault;
use crate::bytes::{Fields as _, align};

/// Flag: some line pointer is unused (a hint).
pub const HAS_FREE_LINES: u16 = 0x0001;
/// Most line pointers of a heap page (`MaxHeapTuplesPerPage`).
pub const HEAP_TUPLES_MAX: usize = 291;

const FLAGS: usize = 10;
const LOWER: usize = 12;
const UPPER: usize = 14;
const SPECIAL: usize = 16;
const SIZE_VERSION: usize = 18;
const PRUNE_XID: usize = 20;
const ITEM_ID_SIZE: usize = 4;

/// What a line pointer stands for (`lp_flags`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemState {
    /// Free for a new item.
    Unused = 0,
    /// Points at an item.
    Normal = 1,
    /// Heap only: its "offset" is the number of the line pointer that took over.
    Redirect = 2,
    /// Dead; with or without storage.
    Dead = 3,
}

/// One line pointer (`ItemIdData`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ItemId {
    /// Where the item starts in the page.
    pub offset: usize,
    /// What the line pointer stands for.
    pub state: ItemState,
    /// Bytes of the item; zero means that it has no storage.
    pub length: usize,
}

impl ItemId {
    /// A free line pointer.
    pub const UNUSED: ItemId = ItemId { offset: 0, state: ItemState::Unused, length: 0 };
    /// A dead line pointer without storage.
    pub const DEAD: ItemId = ItemId { offset: 0, state: ItemState::Dead, length: 0 };

    const fn decode(bits: u32) -> ItemId {
        let state = match (bits >> 15) & 3 {
            0 => ItemState::Unused,
            1 => ItemState::Normal,
            2 => ItemState::Redirect,
            _ => ItemState::Dead,
        };
        ItemId { offset: (bits & 0x7FFF) as usize, state, length: (bits >> 17) as usize }
    }

    const fn encode(self) -> u32 {
        self.offset as u32 & 0x7FFF | (self.state as u32) << 15 | (self.length as u32) << 17
    }
}

/// The three offsets that divide a page; checked to be in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// End of the line pointers.
    pub lower: usize,
    /// Start of the items.
    pub upper: usize,
    /// Start of the special space, up to the page's end.
    pub special: usize,
}

/// What to do with the line pointer at which an item is to be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// That line pointer and all later ones move up by one, as in indexes.
    Insert,
    /// That line pointer must be free, or the next one at the end.
    Free,
}

fn set_header(page: &mut Page, at: usize, value: usize) {
    page[at..at + 2].copy_from_slice(&(value as u16).to_le_bytes());
}

/// Clears, then sets header flags.
pub fn change_flags(page: &mut Page, clear: u16, set: u16) {
    let flags = flags(page) & !clear | set;
    set_header(page, FLAGS, flags.into());
}

/// Sets `pd_lower`, for pages that keep something else than items.
pub fn set_lower(page: &mut Page, lower: usize) {
    set_header(page, LOWER, lower);
}

/// Sets `pd_upper`, for pages that keep something else than items.
pub fn set_upper(page: &mut Page, upper: usize) {
    set_header(page, UPPER, upper);
}

/// Sets `pd_prune_xid` unconditionally.
pub fn set_prune_xid(page: &mut Page, xid: Xid) {
    page[PRUNE_XID..PRUNE_XID + 4].copy_from_slice(&xid.to_le_bytes());
}

/// Notes that `xid` left something to prune, unless an older transaction did (`PageSetPrunable`).
pub fn set_prunable(page: &mut Page, xid: Xid) {
    let old = u32_at(page, PRUNE_XID);
    // Transaction ids are on a circle; those below 3 are special and precede all others.
    let precedes = if old < 3 || xid < 3 { xid < old } else { (xid.wrapping_sub(old) as i32) < 0 };
    if old == 0 || precedes {
        set_prune_xid(page, xid);
    }
}

/// Empties the page and reserves `special_size` bytes at its end (`PageInit`).
pub fn init(page: &mut Page, special_size: usize) {
    *page = [0; BLOCK_SIZE];
    let special = BLOCK_SIZE - align(special_size);
    set_header(page, LOWER, HEADER_SIZE);
    set_header(page, UPPER, special);
    set_header(page, SPECIAL, special);
    set_header(page, SIZE_VERSION, BLOCK_SIZE | 4);
}

/// Empties the page but keeps its special space; returns what it was before.
pub fn reinit(page: &mut Page) -> Result<Page, Fault> {
    let old = *page;
    let special = bounds(page)?.special;
    init(page, BLOCK_SIZE - special);
    page[special..].copy_from_slice(&old[special..]);
    Ok(old)
}

/// The page's division, if its header makes sense.
pub fn bounds(page: &Page) -> Result<Bounds, Fault> {
    let lower = pgformat::page::lower(page);
    let upper = pgformat::page::upper(page);
    let special = pgformat::page::special(page);
    let ordered =
        HEADER_SIZE <= lower && lower <= upper && upper <= special && special <= BLOCK_SIZE;
    if ordered && special.is_multiple_of(8) {
        Ok(Bounds { lower, upper, special })
    } else {
        Err(Fault::Header { lower, upper, special })
    }
}

/// Start of the special space, which must have `size` bytes.
pub fn special(page: &Page, size: usize) -> Result<usize, Fault> {
    let special = bounds(page)?.special;
    if special + align(size) == BLOCK_SIZE {
        Ok(special)
    } else {
        Err(Fault::Other("the page belongs to another access method"))
    }
}

const fn item_id_at(number: usize) -> usize {
    HEADER_SIZE + (number - 1) * ITEM_ID_SIZE
}

/// The line pointer with this number, from one.
pub fn item_id(page: &Page, number: usize) -> Result<ItemId, Fault> {
    if number == 0 || number > item_count(page) {
        return Err(Fault::Item(number));
    }
    page.u32_at(item_id_at(number)).map(ItemId::decode)
}

/// Replaces a line pointer.
pub fn set_item_id(page: &mut Page, number: usize, id: ItemId) -> Result<(), Fault> {
    if number == 0 || number > item_count(page) {
        return Err(Fault::Item(number));
    }
    page.put_u32(item_id_at(number), id.encode())
}

/// The byte range of an item, which must have storage.
pub fn item_range(page: &Page, number: usize) -> Result<Range<usize>, Fault> {
    let id = item_id(page, number)?;
    let end = id.offset + id.length;
    if id.length == 0 || id.offset < HEADER_SIZE || end > BLOCK_SIZE {
        return Err(Fault::Item(number));
    }
    Ok(id.offset..end)
}

/// An item that has storage.
pub fn item(page: &Page, number: usize) -> Result<&[u8], Fault> {
    item_range(page, number).map(|range| &page[range])
}

/// An item that has storage, to change.
pub fn item_mut(page: &mut Page, number: usize) -> Result<&mut [u8], Fault> {
    let range = item_range(page, number)?;
    Ok(&mut page[range])
}

/// Makes room for an item of `size` bytes as number `number`, and says where its bytes go. The
/// caller must write all of them. The padding after them is zero.
pub fn reserve_item(
    page: &mut Page,
    number: usize,
    size: usize,
    place: Place,
) -> Result<Range<usize>, Fault> {
    let bounds = bounds(page)?;
    let next = item_count(page) + 1;
    if number == 0 || number > next {
        return Err(Fault::Item(number));
    }

    let reused = number < next && place == Place::Free;
    if reused {
        let id = item_id(page, number)?;
        if id.state != ItemState::Unused || id.length != 0 {
            return Err(Fault::Item(number));
        }
    }

    let lower = if reused { bounds.lower } else { bounds.lower + ITEM_ID_SIZE };
    let upper = bounds
        .upper
        .checked_sub(align(size))
        .filter(|upper| lower <= *upper)
        .ok_or(Fault::NoRoom(size))?;

    if !reused && number < next {
        // The line pointers after the new one move up; `lower` need not be a whole number of them
        // on a damaged page.
        page.copy_within(item_id_at(number)..item_id_at(next), item_id_at(number + 1));
    }

    set_header(page, LOWER, lower);
    set_header(page, UPPER, upper);
    if let Some(padded) = page[upper..bounds.upper].last_chunk_mut::<8>() {
        *padded = [0; 8];
    }
    set_item_id(page, number, ItemId { offset: upper, state: ItemState::Normal, length: size })?;
    Ok(upper..upper + size)
}

/// Adds `item` as number `number` (`PageAddItem`).
pub fn add_item(page: &mut Page, number: usize, item: &[u8], place: Place) -> Result<(), Fault> {
    let range = reserve_item(page, number, item.len(), place)?;
    page[range].copy_from_slice(item);
    Ok(())
}

/// Moves the items below `offset` up by `size` bytes (down if negative), over an item that is being
/// removed, and corrects the line pointers.
fn shift_items(page: &mut Page, bounds: Bounds, offset: usize, size: isize) -> Result<(), Fault> {
    let upper = bounds
        .upper
        .checked_add_signed(size)
        .filter(|upper| *upper >= bounds.lower)
        .ok_or(Fault::Short)?;
    page.copy_within(bounds.upper..offset, upper);
    set_header(page, UPPER, upper);

    for number in 1..=item_count(page) {
        let id = item_id(page, number)?;
        if id.length != 0 && id.offset <= offset {
            let moved = id.offset.checked_add_signed(size).ok_or(Fault::Item(number))?;
            set_item_id(page, number, ItemId { offset: moved, ..id })?;
        }
    }
    Ok(())
}

/// The line pointer of an index item, whose storage must lie properly within `bounds`.
fn index_item(page: &Page, number: usize, bounds: Bounds) -> Result<ItemId, Fault> {
    let id = item_id(page, number)?;
    let inside = bounds.upper <= id.offset && id.offset + align(id.length) <= bounds.special;
    if id.length == 0 || !inside || id.offset % 8 != 0 { Err(Fault::Item(number)) } else { Ok(id) }
}

/// Removes an item and its line pointer; later items get lower numbers (`PageIndexTupleDelete`).
pub fn delete_item(page: &mut Page, number: usize) -> Result<(), Fault> {
    let bounds = bounds(page)?;
    let id = index_item(page, number, bounds)?;
    page.copy_within(item_id_at(number + 1)..bounds.lower, item_id_at(number));
    set_header(page, LOWER, bounds.lower - ITEM_ID_SIZE);
    shift_items(page, bounds, id.offset, align(id.length) as isize)
}

/// Removes an item; others keep their numbers, unless it was the last
/// (`PageIndexTupleDeleteNoCompact`).
pub fn free_item(page: &mut Page, number: usize) -> Result<(), Fault> {
    let bounds = bounds(page)?;
    let id = index_item(page, number, bounds)?;
    if number < item_count(page) {
        set_item_id(page, number, ItemId::UNUSED)?;
    } else {
        set_header(page, LOWER, bounds.lower - ITEM_ID_SIZE);
    }
    shift_items(page, bounds, id.offset, align(id.length) as isize)
}

/// Removes several items, given in ascending order (`PageIndexMultiDelete`).
pub fn delete_items(
    page: &mut Page,
    numbers: impl ExactSizeIterator<Item = u16> + Clone,
) -> Result<(), Fault> {
    if numbers.len() <= 2 {
        let [first, second] = [numbers.clone().next(), numbers.clone().nth(1)];
        return [second, first]
            .into_iter()
            .flatten()
            .try_for_each(|number| delete_item(page, number.into()));
    }

    let bounds = bounds(page)?;
    let mut doomed = numbers.map(usize::from).peekable();
    let mut kept = Vec::with_capacity(item_count(page));
    for number in 1..=item_count(page) {
        let id = index_item(page, number, bounds)?;
        if doomed.next_if_eq(&number).is_none() {
            kept.push((kept.len() + 1, id));
        }
    }
    if let Some(number) = doomed.next() {
        return Err(Fault::Item(number));
    }

    set_header(page, LOWER, HEADER_SIZE + kept.len() * ITEM_ID_SIZE);
    pack(page, bounds, &kept)
}

/// Gives an item another content, of any length that fits (`PageIndexTupleOverwrite`).
pub fn replace_item(page: &mut Page, number: usize, item: &[u8]) -> Result<(), Fault> {
    let bounds = bounds(page)?;
    let id = index_item(page, number, bounds)?;

    let old = align(id.length);
    let new = align(item.len());
    if new > old + (bounds.upper - bounds.lower) {
        return Err(Fault::NoRoom(item.len()));
    }

    let growth = old as isize - new as isize;
    if growth != 0 {
        shift_items(page, bounds, id.offset, growth)?;
    }

    let offset = id.offset.checked_add_signed(growth).ok_or(Fault::Item(number))?;
    set_item_id(page, number, ItemId { offset, length: item.len(), ..id })?;
    page.part_mut(offset, new)?.fill(0);
    page.put(offset, item)
}

/// Packs `items` against the special space in the order given, and gives them these line pointers.
fn pack(page: &mut Page, bounds: Bounds, items: &[(usize, ItemId)]) -> Result<(), Fault> {
    let old = *page;
    let mut upper = bounds.special;
    for &(number, id) in items {
        let size = align(id.length);
        if id.offset < bounds.upper || id.offset + size > bounds.special {
            return Err(Fault::Item(number));
        }
        upper = upper
            .checked_sub(size)
            .filter(|upper| *upper >= bounds.lower)
            .ok_or(Fault::NoRoom(size))?;
        page[upper..upper + size].copy_from_slice(&old[id.offset..id.offset + size]);
        set_item_id(page, number, ItemId { offset: upper, ..id })?;
    }

    set_header(page, UPPER, upper);
    Ok(())
}

/// Closes the gaps that pruning left among a heap page's tuples, and drops unused line pointers at
/// the end (`PageRepairFragmentation`).
pub fn repair_fragmentation(page: &mut Page) -> Result<(), Fault> {
    let bounds = bounds(page)?;
    let mut stored = Vec::with_capacity(item_count(page));
    let mut last_used = 0;
    let mut unused = 0;
    for number in 1..=item_count(page) {
        let id = item_id(page, number)?;
        if id.state == ItemState::Unused {
            set_item_id(page, number, ItemId::UNUSED)?;
            unused += 1;
            continue;
        }
        last_used = number;
        if id.length != 0 {
            stored.push((number, id));
        }
    }

    pack(page, bounds, &stored)?;
    unused -= item_count(page) - last_used;
    set_header(page, LOWER, HEADER_SIZE + last_used * ITEM_ID_SIZE);
    let (clear, set) = if unused > 0 { (0, HAS_FREE_LINES) } else { (HAS_FREE_LINES, 0) };
    change_flags(page, clear, set);
    Ok(())
}

/// Drops unused line pointers at the end, but never the first (`PageTruncateLinePointerArray`).
pub fn truncate_item_ids(page: &mut Page) -> Result<(), Fault> {
    bounds(page)?;
    let mut count = item_count(page);
    while count > 1 && item_id(page, count)?.state == ItemState::Unused {
        count -= 1;
    }

    set_header(page, LOWER, HEADER_SIZE + count * ITEM_ID_SIZE);
    change_flags(page, HAS_FREE_LINES, 0);
    for number in 1..=count {
        if item_id(page, number)?.state == ItemState::Unused {
            change_flags(page, 0, HAS_FREE_LINES);
        }
    }
    Ok(())
}
