//! Reads Postgres's system catalogs without Postgres, page by page, for the little that must be
//! known before it starts.
//!
//! This module does not know which transactions committed, so it considers every row version that
//! is still on the page. Answers may therefore include too much, but never too little.
//!
//! Pure. Layouts are Postgres's (`FormData_pg_class`, `FormData_pg_database`,
//! `HeapTupleHeaderData`).

use std::collections::BTreeSet;

use pgformat::{Layout, Page, page};
use types::{BlockNumber, Major, Oid, Xid};

/// Oid of `pg_class`.
pub const PG_CLASS: Oid = 1259;
/// Oid of `pg_database`.
pub const PG_DATABASE: Oid = 1262;
/// Oid of `pg_extension`.
pub const PG_EXTENSION: Oid = 3079;
/// Oid of `pg_subscription`.
pub const PG_SUBSCRIPTION: Oid = 6100;
/// Hints in a tuple's `t_infomask` that its writer has ended: `HEAP_XMIN_COMMITTED` and
/// `HEAP_XMIN_INVALID`. A frozen tuple has both.
const WRITER_HAS_ENDED: u16 = 0x0300;
/// `HEAP_XMIN_INVALID` alone.
const WRITER_HAS_ABORTED: u16 = 0x0200;
/// `HEAP_XMAX_INVALID` or `HEAP_XMAX_LOCK_ONLY`.
const IS_NOT_DELETED: u16 = 0x0880;
/// Bytes of a name.
const NAME_LEN: usize = 64;

/// A version of a row.
struct Row<'a> {
    /// Its columns, as far as they have a fixed offset.
    fields: &'a [u8],
    /// No later version of the row was ever written.
    is_last: bool,
    /// The transaction that wrote it, unless the hint bits say that the transaction has ended.
    undecided_writer: Option<Xid>,
    /// No transaction is known to have aborted it, and none may have deleted it.
    seems_alive: bool,
}

/// All rows on a page.
///
/// A line pointer is `offset (15 bits) | flags (2), 1 if there is a tuple | length (15)`. A tuple
/// begins with the id of the transaction that wrote it. The location of its next version is at byte
/// 12, the hint bits are at byte 20, and the length of its header is at byte 22.
fn rows(content: &Page, block: BlockNumber) -> impl Iterator<Item = Row<'_>> {
    (0..page::item_count(content)).filter_map(move |index| {
        let pointer = page::HEADER_SIZE + 4 * index;
        let item = page::u32_at(content, content.len().min(pointer + 4) - 4);
        let offset = (item & 0x7FFF) as usize;
        let flags = item >> 15 & 3;
        let len = (item >> 17) as usize;
        let tuple =
            content.get(offset..offset + len).filter(|tuple| flags == 1 && tuple.len() > 23)?;

        let u16_at = |at: usize| u16::from_le_bytes([tuple[at], tuple[at + 1]]);
        let next_block = u32::from(u16_at(12)) << 16 | u32::from(u16_at(14));
        let next_item = usize::from(u16_at(16));
        let undecided_writer =
            if u16_at(20) & WRITER_HAS_ENDED == 0 { u32_at(tuple, 0) } else { None };

        Some(Row {
            fields: tuple.get(usize::from(tuple[22])..)?,
            is_last: (next_block, next_item) == (block, index + 1),
            undecided_writer,
            seems_alive: u16_at(20) & WRITER_HAS_ENDED != WRITER_HAS_ABORTED
                && u16_at(20) & IS_NOT_DELETED != 0,
        })
    })
}

/// A column of four bytes.
pub fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// The oid, the name and all columns of each row that seems alive, in a catalog whose rows begin
/// with those two. Unlike other answers, this one may also include too little.
pub fn named_rows(catalog: &[u8]) -> impl Iterator<Item = (Oid, String, &[u8])> {
    let alive = catalog.as_chunks().0.iter().flat_map(|content| rows(content, 0));
    alive.filter(|row| row.seems_alive).filter_map(|Row { fields, .. }| {
        let name = fields.get(4..4 + NAME_LEN)?.split(|byte| *byte == 0).next()?;
        Some((u32_at(fields, 0)?, String::from_utf8_lossy(name).into(), fields))
    })
}

/// The transactions that wrote rows of this page and may not have ended yet.
pub fn undecided_writers(content: &Page) -> impl Iterator<Item = Xid> {
    // The block's number matters only for `is_last`.
    rows(content, 0).filter_map(|row| row.undecided_writer)
}

/// Whether a page of `pg_class` has an index on an unlogged table that is in one of `files`.
pub fn has_unlogged_index(
    major: Major,
    content: &Page,
    block: BlockNumber,
    files: &BTreeSet<Oid>,
) -> bool {
    // 88 relfilenode | .. | relpersistence | relkind
    let at = Layout::of(major).relpersistence_at;
    let is_one = |row: Row<'_>| {
        row.fields.get(at..at + 2) == Some(b"ui")
            && u32_at(row.fields, 88).is_some_and(|file| files.contains(&file))
    };
    rows(content, block).any(is_one)
}

/// A database by one of the names that it has, or had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Database {
    /// Its oid.
    pub oid: Oid,
    /// The name.
    pub name: String,
    /// The row with this name was not changed since. If that transaction committed, this is the
    /// name today.
    pub is_last: bool,
}

/// The databases on a page of `pg_database`.
pub fn databases(content: &Page, block: BlockNumber) -> Vec<Database> {
    let database = |row: Row<'_>| {
        // 0 oid | 4 datname
        let name = row.fields.get(4..4 + NAME_LEN)?.split(|byte| *byte == 0).next()?;
        Some(Database {
            oid: u32_at(row.fields, 0)?,
            name: String::from_utf8(name.to_vec()).ok()?,
            is_last: row.is_last,
        })
    };
    rows(content, block).filter_map(database).collect()
}

#[cfg(test)]
mod tests {
    use types::BLOCK_SIZE;

    use super::*;

    /// A page with these rows; each says where its next version is.
    fn page_of(rows: &[(Vec<u8>, u16)]) -> Box<Page> {
        let mut content = Box::new([0; BLOCK_SIZE]);
        let mut upper = BLOCK_SIZE;

        for (index, (fields, next)) in rows.iter().enumerate() {
            let mut tuple = vec![0; 24];
            tuple[16..18].copy_from_slice(&next.to_le_bytes());
            tuple[22] = 24;
            tuple.extend(fields);
            upper = (upper - tuple.len()) & !7;
            content[upper..upper + tuple.len()].copy_from_slice(&tuple);
            let item = upper as u32 | 1 << 15 | (tuple.len() as u32) << 17;
            content[24 + 4 * index..][..4].copy_from_slice(&item.to_le_bytes());
        }

        content[12..14].copy_from_slice(&(24 + 4 * rows.len() as u16).to_le_bytes());
        content
    }

    #[test]
    fn rows_are_found_whatever_became_of_them() {
        let database = |oid: Oid, name: &str| {
            let mut fields = vec![0; 100];
            fields[..4].copy_from_slice(&oid.to_le_bytes());
            fields[4..4 + name.len()].copy_from_slice(name.as_bytes());
            fields
        };

        let content = page_of(&[(database(5, "old"), 2), (database(5, "new"), 2)]);
        let found = |name: &str, is_last| Database { oid: 5, name: name.into(), is_last };
        assert_eq!(databases(&content, 0), [found("old", false), found("new", true)]);

        let class = |file: Oid, kinds: &[u8; 2]| {
            let mut fields = vec![0; 140];
            fields[88..92].copy_from_slice(&file.to_le_bytes());
            fields[114..116].copy_from_slice(kinds);
            fields
        };

        let content = page_of(&[(class(7, b"ur"), 1), (class(8, b"ui"), 2), (class(9, b"pi"), 3)]);
        let found = |file| has_unlogged_index(Major::V17, &content, 0, &BTreeSet::from([file]));
        assert_eq!([7, 8, 9].map(found), [false, true, false]);
    }

    #[test]
    fn any_bytes_are_harmless() {
        for seed in 0..200_u32 {
            let content: Box<Page> = Box::new(std::array::from_fn(|at| {
                (seed.wrapping_mul(2_654_435_761).wrapping_add(at as u32 * 40_503) >> 13) as u8
            }));
            databases(&content, 0);
        }
    }
}
