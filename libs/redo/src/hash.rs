//! Hash indexes (Postgres's `hash_xlog.c`).
//!
//! A page's special space: `0 previous page u32 (for a bucket's first page: highest bucket when it
//! was last split) | 4 next page u32 | 8 bucket u32 | 12 flags u16 | 14 page id u16`.

use pgformat::Page;
use pgformat::records::hash::{
    ADD_OVFL_PAGE, DELETE, INIT_BITMAP_PAGE, INIT_META_PAGE, INSERT, MOVE_PAGE_CONTENTS,
    SPLIT_ALLOCATE_PAGE, SPLIT_CLEANUP, SPLIT_COMPLETE, SPLIT_PAGE, SQUEEZE_PAGE, UPDATE_META_PAGE,
    VACUUM_ONE_PAGE,
};
use types::BlockNumber;

use crate::btree::take_tuple;
use crate::bytes::{Fields as _, NO_BLOCK, numbers};
use crate::page::{self, HEADER_SIZE, Place};
use crate::{Change, Fault, Target};

const SPECIAL_SIZE: usize = 16;
const PREV: usize = 0;
const NEXT: usize = 4;
const BUCKET: usize = 8;
const FLAGS: usize = 12;
const PAGE_ID: usize = 14;

const UNUSED_PAGE: u16 = 0;
const OVERFLOW_PAGE: u16 = 1 << 0;
const BITMAP_PAGE: u16 = 1 << 2;
const META_PAGE: u16 = 1 << 3;
const NEEDS_SPLIT_CLEANUP: u16 = 1 << 6;
const HAS_DEAD_TUPLES: u16 = 1 << 7;

/// Offsets in the metapage.
mod meta {
    use super::HEADER_SIZE;

    pub const NTUPLES: usize = HEADER_SIZE + 8;
    pub const FFACTOR: usize = HEADER_SIZE + 16;
    pub const MAXBUCKET: usize = HEADER_SIZE + 24;
    pub const HIGHMASK: usize = HEADER_SIZE + 28;
    pub const LOWMASK: usize = HEADER_SIZE + 32;
    pub const OVFLPOINT: usize = HEADER_SIZE + 36;
    pub const FIRSTFREE: usize = HEADER_SIZE + 40;
    pub const NMAPS: usize = HEADER_SIZE + 44;
    pub const PROCID: usize = HEADER_SIZE + 48;
    pub const SPARES: usize = HEADER_SIZE + 52;
    pub const SPARES_COUNT: u32 = 98;
    pub const MAPP: usize = SPARES + SPARES_COUNT as usize * 4;
    pub const MAPP_COUNT: u32 = 1024;
    pub const END: usize = HEADER_SIZE + 4544;
}

/// Applies a hash record.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    match (target.kind(), target.block.id) {
        (INIT_META_PAGE, 0) => init_meta(target, page),
        (INIT_BITMAP_PAGE, 0) | (ADD_OVFL_PAGE, 3) => {
            init_bitmap(page, target.main().u16()?.into())
        }
        (INIT_BITMAP_PAGE, 1) => {
            let buckets = page.u32_at(meta::MAXBUCKET)?.wrapping_add(1);
            add_map(page, buckets.wrapping_add(1))
        }
        (INSERT, 0) => {
            page::add_item(page, target.main().u16()?.into(), target.data().rest(), Place::Insert)?;
            Ok(Change::Stamp)
        }
        (INSERT, 1) => count_tuples(page, 1.0),
        (ADD_OVFL_PAGE, id) => add_overflow_page(target, page, id),
        (SPLIT_ALLOCATE_PAGE, id) => allocate_bucket(target, page, id),
        (SPLIT_PAGE, 0) => Err(Fault::Other("the record lacks its full-page image")),
        (SPLIT_COMPLETE, id) => complete_split(target, page, id),
        // Block 0 is a bucket's first page, which recovery only locks.
        (MOVE_PAGE_CONTENTS | SQUEEZE_PAGE | DELETE, 0) => Ok(Change::Keep),
        (MOVE_PAGE_CONTENTS, 1) => add_moved_items(target, page, target.main().u16()?),
        (MOVE_PAGE_CONTENTS, 2) | (DELETE, 1) => delete(target, page),
        (SQUEEZE_PAGE, id) => squeeze(target, page, id),
        (SPLIT_CLEANUP, 0) => {
            change_flags(page, NEEDS_SPLIT_CLEANUP)?;
            Ok(Change::Stamp)
        }
        (UPDATE_META_PAGE, 0) => {
            page.put_u64(meta::NTUPLES, target.main().u64()?)?;
            Ok(Change::Stamp)
        }
        (VACUUM_ONE_PAGE, id) => vacuum_page(target, page, id),
        _ => Err(Fault::Unsupported),
    }
}

/// Two records change the special space after the image was taken.
pub fn finish_image(target: &Target<'_>, page: &mut Page) -> Result<(), Fault> {
    match (target.kind(), target.block.id) {
        (SPLIT_ALLOCATE_PAGE, 0) => allocate_bucket(target, page, 0).map(|_| ()),
        (SPLIT_COMPLETE, id) => complete_split(target, page, id).map(|_| ()),
        _ => Ok(()),
    }
}

fn change_flags(page: &mut Page, clear: u16) -> Result<(), Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.change_u16(special + FLAGS, clear, 0)
}

fn relink(page: &mut Page, link: usize, block: BlockNumber) -> Result<Change, Fault> {
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special + link, block)?;
    Ok(Change::Stamp)
}

fn init(page: &mut Page, prev: BlockNumber, bucket: u32, flags: u16) -> Result<Change, Fault> {
    page::init(page, SPECIAL_SIZE);
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special + PREV, prev)?;
    page.put_u32(special + NEXT, NO_BLOCK)?;
    page.put_u32(special + BUCKET, bucket)?;
    page.put_u16(special + FLAGS, flags)?;
    page.put_u16(special + PAGE_ID, 0xFF80)?;
    Ok(Change::Stamp)
}

/// Buckets are added in groups that double the index; from the tenth on a group comes in four
/// phases. Which phase the bucket count is in (`_hash_spareindex`).
fn spare_index(buckets: u32) -> u32 {
    let group = if buckets < 2 { 0 } else { (buckets - 1).ilog2() + 1 };
    if group < 10 { group } else { 10 + (group - 10) * 4 + ((buckets - 1) >> (group - 3) & 3) }
}

/// Buckets at the end of a phase (`_hash_get_totalbuckets`).
fn total_buckets(phase: u32) -> u32 {
    if phase < 10 {
        return 1 << phase;
    }
    let group = 10 + (phase - 10) / 4;
    let phase = (phase - 10) % 4 + 1;
    (1 << (group - 1)) + (1 << (group - 1) >> 2) * phase
}

/// `expected tuples f64 | hash function u32 | fill factor u16`
fn init_meta(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut main = target.main();
    let tuples = f64::from_bits(main.u64()?);
    let function = main.u32()?;
    let fill_factor = main.u16()?;

    let wanted = tuples / f64::from(fill_factor);
    let buckets = if wanted <= 2.0 {
        2
    } else if wanted >= f64::from(0x4000_0000) {
        0x4000_0000
    } else {
        total_buckets(spare_index(wanted as u32))
    };
    let phase = spare_index(buckets);
    let high_mask = (buckets + 1).next_power_of_two() - 1;

    init(page, NO_BLOCK, u32::MAX, META_PAGE)?;
    page.put_u32(HEADER_SIZE, 0x0644_0640)?;
    page.put_u32(HEADER_SIZE + 4, 4)?;
    page.put_u16(meta::FFACTOR, fill_factor)?;
    // Bytes for a bitmap on a page; those in use, a power of two; its logarithm in bits.
    page.put_u16(meta::FFACTOR + 2, (types::BLOCK_SIZE - HEADER_SIZE - SPECIAL_SIZE) as u16)?;
    page.put_u16(meta::FFACTOR + 4, 4096)?;
    page.put_u16(meta::FFACTOR + 6, 15)?;

    page.put_u32(meta::MAXBUCKET, buckets - 1)?;
    page.put_u32(meta::HIGHMASK, high_mask)?;
    page.put_u32(meta::LOWMASK, high_mask >> 1)?;
    page.put_u32(meta::OVFLPOINT, phase)?;
    page.put_u32(meta::PROCID, function)?;
    page.put_u32(meta::SPARES + phase as usize * 4, 1)?;
    page::set_lower(page, meta::END);
    Ok(Change::Stamp)
}

fn init_bitmap(page: &mut Page, size: usize) -> Result<Change, Fault> {
    init(page, NO_BLOCK, u32::MAX, BITMAP_PAGE)?;
    let room = page::bounds(page)?.special - HEADER_SIZE;
    if size > room {
        return Err(Fault::NoRoom(size));
    }

    page.part_mut(HEADER_SIZE, size)?.fill(0xFF);
    page::set_lower(page, HEADER_SIZE + size);
    Ok(Change::Stamp)
}

/// Notes another bitmap page in the metapage.
fn add_map(page: &mut Page, block: BlockNumber) -> Result<Change, Fault> {
    let maps = page.u32_at(meta::NMAPS)?;
    if maps >= meta::MAPP_COUNT {
        return Err(Fault::Other("the hash index has too many bitmap pages"));
    }

    page.put_u32(meta::MAPP + maps as usize * 4, block)?;
    page.put_u32(meta::NMAPS, maps + 1)?;
    Ok(Change::Stamp)
}

fn count_tuples(page: &mut Page, more: f64) -> Result<Change, Fault> {
    let tuples = f64::from_bits(page.u64_at(meta::NTUPLES)?);
    page.put_u64(meta::NTUPLES, (tuples + more).to_bits())?;
    Ok(Change::Stamp)
}

/// Offset of the overflow page count of a phase in the metapage.
fn spares_at(phase: u32) -> Result<usize, Fault> {
    if phase < meta::SPARES_COUNT {
        Ok(meta::SPARES + phase as usize * 4)
    } else {
        Err(Fault::Other("the hash index has too many buckets"))
    }
}

fn change_bit(target: &Target<'_>, page: &mut Page, set: bool) -> Result<Change, Fault> {
    let bit = target.data().u32()? as usize;
    let [byte] = page.array_at(HEADER_SIZE + bit / 8)?;
    let mask = 1 << (bit % 8);
    page.put(HEADER_SIZE + bit / 8, &[if set { byte | mask } else { byte & !mask }])?;
    Ok(Change::Stamp)
}

/// Blocks: 0 the new overflow page, 1 the page before it, 2 the bitmap page, 3 a new bitmap page, 4
/// the metapage.
///
/// `size of a bitmap u16 | a free page was found in the bitmap u8`
fn add_overflow_page(target: &Target<'_>, page: &mut Page, id: u8) -> Result<Change, Fault> {
    match id {
        0 => init(page, target.block_number(1)?, target.data().u32()?, OVERFLOW_PAGE),
        1 => relink(page, NEXT, target.block_number(0)?),
        2 => change_bit(target, page, true),
        4 => {
            let mut main = target.main();
            main.u16()?;
            let found = main.u8()? != 0;

            page.put_u32(meta::FIRSTFREE, target.data().u32()?)?;
            if !found {
                let new_map = target.record.block(3).map(|block| block.block);
                let spares = spares_at(page.u32_at(meta::OVFLPOINT)?)?;
                let pages =
                    page.u32_at(spares)?.wrapping_add(if new_map.is_some() { 2 } else { 1 });
                page.put_u32(spares, pages)?;
                if let Some(block) = new_map {
                    add_map(page, block)?;
                }
            }
            Ok(Change::Stamp)
        }
        _ => Err(Fault::Unsupported),
    }
}

/// Blocks: 0 the bucket that is split, 1 the new bucket, 2 the metapage.
///
/// `new bucket u32 | old bucket's flags u16 | new bucket's flags u16 | what the metapage's data
/// holds u8`
fn allocate_bucket(target: &Target<'_>, page: &mut Page, id: u8) -> Result<Change, Fault> {
    let mut main = target.main();
    let bucket = main.u32()?;
    let old_flags = main.u16()?;
    let new_flags = main.u16()?;
    let flags = main.u8()?;

    match id {
        0 => {
            let special = page::special(page, SPECIAL_SIZE)?;
            page.put_u16(special + FLAGS, old_flags)?;
            relink(page, PREV, bucket)
        }
        1 => init(page, bucket, bucket, new_flags),
        2 => {
            let mut data = target.data();
            crate::known_flags(flags, 0x03)?;

            page.put_u32(meta::MAXBUCKET, bucket)?;
            if flags & 0x01 != 0 {
                page.put_u32(meta::LOWMASK, data.u32()?)?;
                page.put_u32(meta::HIGHMASK, data.u32()?)?;
            }
            if flags & 0x02 != 0 {
                let phase = data.u32()?;
                page.put_u32(spares_at(phase)?, data.u32()?)?;
                page.put_u32(meta::OVFLPOINT, phase)?;
            }
            Ok(Change::Stamp)
        }
        _ => Err(Fault::Unsupported),
    }
}

/// Blocks: 0 the old bucket, 1 the new one. `old bucket's flags u16 | new bucket's flags u16`
fn complete_split(target: &Target<'_>, page: &mut Page, id: u8) -> Result<Change, Fault> {
    let mut main = target.main();
    let old_flags = main.u16()?;
    let new_flags = main.u16()?;

    let special = page::special(page, SPECIAL_SIZE)?;
    match id {
        0 => page.put_u16(special + FLAGS, old_flags)?,
        1 => page.put_u16(special + FLAGS, new_flags)?,
        _ => return Err(Fault::Unsupported),
    }
    Ok(Change::Stamp)
}

/// The block's data: offset numbers, then the items for them.
fn add_moved_items(target: &Target<'_>, page: &mut Page, count: u16) -> Result<Change, Fault> {
    let mut data = target.data();
    for number in numbers(data.take(usize::from(count) * 2)?) {
        page::add_item(page, number.into(), take_tuple(&mut data)?, Place::Insert)?;
    }
    if data.rest().is_empty() {
        Ok(Change::Stamp)
    } else {
        Err(Fault::Other("the record has data left over"))
    }
}

/// The block's data: offset numbers of the items to delete. `DELETE`'s main data starts with
/// whether dead items are gone now (u8).
fn delete(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    page::delete_items(page, numbers(target.data().rest()))?;
    if target.kind() == DELETE && target.main().u8()? != 0 {
        change_flags(page, HAS_DEAD_TUPLES)?;
    }
    Ok(Change::Stamp)
}

/// Frees an overflow page. Blocks: 1 the page that gets its items, 2 the freed page, 3 and 4 its
/// neighbours, 5 the bitmap, 6 the metapage.
///
/// `previous page u32 | next page u32 | items u16 | block 1 is the bucket's first page u8 | block 1
/// is the previous page u8`
fn squeeze(target: &Target<'_>, page: &mut Page, id: u8) -> Result<Change, Fault> {
    let mut main = target.main();
    let prev = main.u32()?;
    let next = main.u32()?;
    let items = main.u16()?;
    main.u8()?;
    let written_is_prev = main.u8()? != 0;

    match id {
        1 => {
            if items > 0 {
                add_moved_items(target, page, items)?;
            }
            if written_is_prev {
                relink(page, NEXT, next)?;
            }

            Ok(if items > 0 || written_is_prev || target.major() < types::Major::V17 {
                Change::Stamp
            } else {
                Change::Keep
            })
        }
        2 => init(page, NO_BLOCK, u32::MAX, UNUSED_PAGE),
        3 => relink(page, NEXT, next),
        4 => relink(page, PREV, prev),
        5 => change_bit(target, page, false),
        6 => {
            page.put_u32(meta::FIRSTFREE, target.data().u32()?)?;
            Ok(Change::Stamp)
        }
        _ => Err(Fault::Unsupported),
    }
}

/// Blocks: 0 a bucket's page, 1 the metapage.
/// `conflict horizon u32 | items u16 | is a catalog u8 | pad | offset numbers`
fn vacuum_page(target: &Target<'_>, page: &mut Page, id: u8) -> Result<Change, Fault> {
    let mut main = target.main();
    main.u32()?;
    let items = main.u16()?;
    main.u16()?;

    match id {
        0 => {
            page::delete_items(page, numbers(main.take(usize::from(items) * 2)?))?;
            change_flags(page, HAS_DEAD_TUPLES)?;
            Ok(Change::Stamp)
        }
        1 => count_tuples(page, -f64::from(items)),
        _ => Err(Fault::Unsupported),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_phases() {
        for (buckets, phase) in [
            (1, 0),
            (2, 1),
            (3, 2),
            (512, 9),
            (513, 10),
            (640, 10),
            (641, 11),
            (1024, 13),
            (1025, 14),
            (1 << 30, 93),
        ] {
            assert_eq!(spare_index(buckets), phase, "{buckets}");
        }

        for (phase, buckets) in [(0, 1), (9, 512), (10, 640), (13, 1024), (14, 1280), (93, 1 << 30)]
        {
            assert_eq!(total_buckets(phase), buckets, "{phase}");
        }
    }
}
