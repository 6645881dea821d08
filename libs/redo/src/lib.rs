//! CORE: WAL record + page -> page, as the recovery of the record's major of PostgreSQL would leave
//! it.
//!
//! [`apply`] brings one page of one record up to date. It never needs another page, nor another
//! block's data, so pages can be rebuilt one by one, in any order, anywhere. It handles only pages
//! of relations. `pageserver/keyspace` handles SLRUs, relation sizes, the free space map, and the
//! bits of the visibility map that records clear without naming the map's page (for the last it
//! uses [`visibility_map`]).
//!
//! Each access method has a file of its own, named as Postgres's source names it. They share
//! [`page`] (line pointers and items) and [`bytes`] (fields). Where Postgres asserts something
//! about a record, this crate checks it, since records and pages may be damaged or forged. A failed
//! check gives an error, never a panic and never a guess.
//!
//! No state, no IO: after a crash the caller applies the same records to the same base again and
//! gets the same page.

#![forbid(unsafe_code)]

mod brin;
mod btree;
pub mod bytes;
mod generic;
mod gin;
mod gist;
mod hash;
mod heap;
mod heap2;
pub mod page;
mod prune;
mod sequence;
mod spgist;
pub mod verify;
pub mod visibility_map;
mod xlog;

pub use heap2::with_logged_hints;

use pgformat::records::rmgr;
use pgformat::wal::{BlockRef, Record, WalError};
use pgformat::{Cursor, Page, Short};
use types::{BlockNumber, Lsn, Major};

/// Why a page could not be brought up to date. Its content is then undefined: throw it away.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RedoError {
    /// The record's major has no such record, or no such block in it. A newer release wrote the
    /// record, or an extension with a resource manager of its own.
    #[error("redo of block {block_id} of WAL record {record} is not supported")]
    Unsupported {
        /// Resource manager and kind, `Gin/INSERT`.
        record: String,
        /// Which of the record's block references.
        block_id: u8,
    },
    /// Record and page do not fit together, or one of them is damaged.
    #[error("WAL record {record} cannot be applied to its block {block_id}: {fault}")]
    Inconsistent {
        /// Resource manager and kind, `Gin/INSERT`.
        record: String,
        /// Which of the record's block references.
        block_id: u8,
        /// What does not fit.
        fault: Fault,
    },
}

/// What does not fit between a record and a page.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A field lies beyond the end of the data.
    #[error("the data ends too early")]
    Short,
    /// The record has no such block reference.
    #[error("the record has no block reference {0}")]
    NoBlock(u8),
    /// See [`RedoError::Unsupported`].
    #[error("not supported")]
    Unsupported,
    /// Flag bits without a known meaning in the record's major; a newer release may know them.
    #[error("flags {0:#04x} have bits without a known meaning")]
    UnknownFlags(u32),
    /// The page's header contradicts itself.
    #[error("the page's header is invalid: lower {lower}, upper {upper}, special {special}")]
    Header {
        /// End of the line pointers.
        lower: usize,
        /// Start of the items.
        upper: usize,
        /// Start of the special space.
        special: usize,
    },
    /// The page has no such line pointer, or it does not point at what the record expects.
    #[error("item {0} is not what the record expects")]
    Item(usize),
    /// An item does not fit into the page.
    #[error("no room for an item of {0} bytes")]
    NoRoom(usize),
    /// The full-page image is damaged.
    #[error("{0}")]
    Image(#[from] WalError),
    /// Anything else; the text says what.
    #[error("{0}")]
    Other(&'static str),
}

impl From<Short> for Fault {
    fn from(_: Short) -> Fault {
        Fault::Short
    }
}

/// What redo did to the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// The page gets the record's LSN.
    Stamp,
    /// `pd_lsn` stays as it is: nothing changed, or recovery does not count the change (hazard
    /// H-P1).
    Keep,
}

/// A record, seen from the one of its blocks that is being rebuilt.
struct Target<'a> {
    record: &'a Record,
    block: &'a BlockRef,
    lsn: Lsn,
}

impl Target<'_> {
    /// The kind of record within its resource manager.
    fn kind(&self) -> u8 {
        self.record.kind()
    }

    fn major(&self) -> Major {
        self.record.major
    }

    /// The record's own data.
    fn main(&self) -> Cursor<'_> {
        Cursor::new(&self.record.main)
    }

    /// The data that the record holds for this block.
    fn data(&self) -> Cursor<'_> {
        Cursor::new(&self.block.data)
    }

    fn has_block(&self, id: u8) -> bool {
        self.record.block(id).is_some()
    }

    /// Block number of the block reference `id`.
    fn block_number(&self, id: u8) -> Result<BlockNumber, Fault> {
        self.record.block(id).map(|block| block.block).ok_or(Fault::NoBlock(id))
    }
}

/// Refuses flag bits that this crate does not know (hazard H-P20g).
fn known_flags(flags: u8, known: u8) -> Result<u8, Fault> {
    if flags & !known == 0 { Ok(flags) } else { Err(Fault::UnknownFlags(flags.into())) }
}

/// Brings `page`, the block reference `block_id` of `record`, to the state after the record, whose
/// end is `end_lsn`.
///
/// * `page` is the page before the record; for a block that the record initialises its content does
///   not matter. All zeros is a page that was never written.
/// * `pd_lsn` becomes what recovery makes of it: mostly `end_lsn`, but not always (hazard H-P1).
/// * A page that already has the record's LSN or a later one is left alone, as by recovery: pages
///   of a base backup are newer than the WAL that is applied to them (hazard H-P20a).
/// * `record` may be the compact form, which holds the data of this one block only.
pub fn apply(
    record: &Record,
    block_id: u8,
    end_lsn: Lsn,
    page: &mut Page,
) -> Result<(), RedoError> {
    change(record, block_id, end_lsn, page).map_err(|fault| match fault {
        Fault::Unsupported => RedoError::Unsupported { record: record.name(), block_id },
        fault => RedoError::Inconsistent { record: record.name(), block_id, fault },
    })
}

fn change(record: &Record, block_id: u8, lsn: Lsn, page: &mut Page) -> Result<(), Fault> {
    let redo = match record.rmid {
        rmgr::XLOG => xlog::redo,
        rmgr::HEAP2 => heap2::redo,
        rmgr::HEAP => heap::redo,
        rmgr::BTREE => btree::redo,
        rmgr::HASH => hash::redo,
        rmgr::GIN => gin::redo,
        rmgr::GIST => gist::redo,
        rmgr::SEQ => sequence::redo,
        rmgr::SPGIST => spgist::redo,
        rmgr::BRIN => brin::redo,
        rmgr::GENERIC => generic::redo,
        _ => return Err(Fault::Unsupported),
    };

    let block = record.block(block_id).ok_or(Fault::NoBlock(block_id))?;
    let target = Target { record, block, lsn };

    if let Some(image) = block.image.as_ref().filter(|image| image.apply) {
        *page = *image.restore()?;
        if page::is_new(page) {
            return Ok(());
        }
        page::set_lsn(page, lsn);
        // The image was taken before Postgres's last changes to the page.
        return match record.rmid {
            rmgr::HASH => hash::finish_image(&target, page),
            rmgr::GIST => gist::finish_image(&target, page),
            _ => Ok(()),
        };
    }

    if !block.will_init && lsn <= page::lsn(page) {
        return Ok(());
    }

    if redo(&target, page)? == Change::Stamp {
        page::set_lsn(page, lsn);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
