//! The header that every page of a relation begins with (`PageHeaderData`, storage/bufpage.h).
//!
//! ```text
//! 0 LSN: high u32, low u32 | 8 checksum u16 | 10 flags u16 | 12 lower u16 | 14 upper u16
//! 16 special u16 | 18 size and version u16 | 20 oldest prunable xid u32
//! 24 line pointers u32: offset (15 bits), flags (2), length (15) .. lower
//! free .. upper | items .. special
//! ```

use types::Lsn;

use crate::Page;

/// Bytes of the header.
pub const HEADER_SIZE: usize = 24;
/// Flag: all tuples on the page are visible to everyone.
pub const ALL_VISIBLE: u16 = 0x0004;

/// Two bytes at `at`.
#[inline]
pub fn u16_at(page: &Page, at: usize) -> u16 {
    u16::from_le_bytes([page[at], page[at + 1]])
}

/// Four bytes at `at`.
#[inline]
pub fn u32_at(page: &Page, at: usize) -> u32 {
    u32::from_le_bytes([page[at], page[at + 1], page[at + 2], page[at + 3]])
}

/// End of the last record that changed the page, as far as Postgres notes it there (hazard H-P1).
#[inline]
pub fn lsn(page: &Page) -> Lsn {
    Lsn(u64::from(u32_at(page, 0)) << 32 | u64::from(u32_at(page, 4)))
}

/// Sets what [`lsn`] reads.
#[inline]
pub fn set_lsn(page: &mut Page, lsn: Lsn) {
    page[0..4].copy_from_slice(&((lsn.0 >> 32) as u32).to_le_bytes());
    page[4..8].copy_from_slice(&(lsn.0 as u32).to_le_bytes());
}

/// `PD_*` flags.
#[inline]
pub fn flags(page: &Page) -> u16 {
    u16_at(page, 10)
}

/// Start of the free space.
#[inline]
pub fn lower(page: &Page) -> usize {
    usize::from(u16_at(page, 12))
}

/// End of the free space.
#[inline]
pub fn upper(page: &Page) -> usize {
    usize::from(u16_at(page, 14))
}

/// Start of the access method's own space at the page's end.
#[inline]
pub fn special(page: &Page) -> usize {
    usize::from(u16_at(page, 16))
}

/// Whether the page was never initialised (`PageIsNew`).
#[inline]
pub fn is_new(page: &Page) -> bool {
    upper(page) == 0
}

/// Number of line pointers.
#[inline]
pub fn item_count(page: &Page) -> usize {
    lower(page).saturating_sub(HEADER_SIZE) / 4
}
