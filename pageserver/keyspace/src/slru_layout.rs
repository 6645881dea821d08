//! Pages of SLRUs: which page and which bytes belong to a transaction, a multixact or a member of
//! one.

use pgformat::{Layout, Page, Short};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Major, SLRU_PAGES_PER_SEGMENT, SlruKind, Xid};

/// Transactions on a page of `pg_xact`: two bits each.
pub const XACTS_PER_PAGE: u32 = BLOCK_SIZE as u32 * 4;
/// Members on a page of `pg_multixact/members`: groups of four status bytes and four xids.
pub const MEMBERS_PER_PAGE: u32 = BLOCK_SIZE as u32 / 20 * 4;
/// Transactions on a page of `pg_commit_ts`: time i64, origin u16.
pub const COMMIT_TIMES_PER_PAGE: u32 = BLOCK_SIZE as u32 / 10;

const _: () =
    assert!(MEMBERS_PER_PAGE == 1636 && COMMIT_TIMES_PER_PAGE == 819 && XACTS_PER_PAGE == 32768);

/// Entries on a page of `kind`.
pub const fn entries_per_page(kind: SlruKind, major: Major) -> u32 {
    match kind {
        SlruKind::Xact => XACTS_PER_PAGE,
        SlruKind::MultiOffsets => {
            BLOCK_SIZE as u32 / if Layout::of(major).has_long_multixact_offsets { 8 } else { 4 }
        }
        SlruKind::MultiMembers => MEMBERS_PER_PAGE,
        SlruKind::CommitTs => COMMIT_TIMES_PER_PAGE,
    }
}

/// The page that holds `entry` of `kind`, and the entry's index on it.
pub const fn place(kind: SlruKind, major: Major, entry: u32) -> (u32, u16) {
    (entry / entries_per_page(kind, major), (entry % entries_per_page(kind, major)) as u16)
}

/// The segment file that holds a page, and the page's number in it.
pub const fn block(kind: SlruKind, page: u32) -> (FileTag, BlockNumber) {
    (FileTag::slru(kind, page / SLRU_PAGES_PER_SEGMENT), page % SLRU_PAGES_PER_SEGMENT)
}

/// Whether `a` comes before `b` on the circle of 32-bit numbers (`TransactionIdPrecedes`,
/// `MultiXactIdPrecedes`).
pub const fn precedes(a: u32, b: u32) -> bool {
    (a.wrapping_sub(b) as i32) < 0
}

fn bytes_at(page: &mut Page, at: usize, count: usize) -> Result<&mut [u8], Short> {
    page.get_mut(at..at + count).ok_or(Short)
}

/// Sets the two bits of a transaction.
pub fn set_status(page: &mut Page, index: u16, status: u8) -> Result<(), Short> {
    let byte = &mut bytes_at(page, usize::from(index / 4), 1)?[0];
    let shift = index % 4 * 2;
    *byte = *byte & !(3 << shift) | (status & 3) << shift;
    Ok(())
}

/// Sets where a multixact's members begin. All entries of the page are as long as `offset`.
pub fn set_offset(page: &mut Page, index: u16, offset: &[u8]) -> Result<(), Short> {
    bytes_at(page, usize::from(index) * offset.len(), offset.len())?.copy_from_slice(offset);
    Ok(())
}

/// Sets one member of a multixact: a group is four status bytes, then four transaction ids.
pub fn set_member(page: &mut Page, index: u16, xid: Xid, status: u8) -> Result<(), Short> {
    let member = usize::from(index % 4);
    let group = bytes_at(page, usize::from(index / 4) * 20, 20)?;
    group[member] = status;
    group[4 + 4 * member..][..4].copy_from_slice(&xid.to_le_bytes());
    Ok(())
}

/// Sets when a transaction was committed, and from which replication origin it came.
pub fn set_commit_time(page: &mut Page, index: u16, time: i64, origin: u16) -> Result<(), Short> {
    let entry = bytes_at(page, usize::from(index) * 10, 10)?;
    entry[..8].copy_from_slice(&time.to_le_bytes());
    entry[8..].copy_from_slice(&origin.to_le_bytes());
    Ok(())
}
