//! Postgres's own formats: WAL pages and records, `pg_control`, relation maps, page headers, and
//! the encoder for the records that we write.
//!
//! No IO, no clock, and no state but that of one WAL stream. Every input is taken as hostile: a
//! wrong byte gives an error value, and no length field makes us allocate more than has arrived.
//! Numbers that differ between major versions of Postgres are kept in one module per major
//! ([`layout`]), and the rest of the crate takes them from there.

pub mod boot;
pub mod checksum;
pub mod control;
mod cursor;
pub mod encode;
pub mod layout;
pub mod mask;
pub mod page;
pub mod records;
pub mod relmap;
pub mod segment;
pub mod slot;
pub mod sql;
pub mod transaction;
pub mod wal;

pub use cursor::{Cursor, Short};
pub use layout::Layout;

/// One page of a relation or an SLRU.
pub type Page = [u8; types::BLOCK_SIZE];
