//! WAL in the object store: Postgres's segments, compressed with zstd
//! (`docs/rfcs/0003-wal-archive.md`). Which WAL is archived, when, and for how long, is decided by
//! the callers.
//!
//! ```text
//! TENANT/wal/TIMELINE/segments/SEGMENT.CRC32C.BYTES.RANDOM.zst        a copy of a whole segment
//! TENANT/wal/TIMELINE/pieces/SEGMENT.FROM-TO.CRC32C.BYTES.RANDOM.zst  committed WAL of a segment that is not finished
//! TENANT/wal/TIMELINE/terms/TERM.LSN   empty: the leader of this term wrote from there on. Put before any of that WAL
//! TENANT/wal/TIMELINE/begin/LSN        empty: WAL before the highest of these has expired. Put before any of it is removed
//! TENANT/wal/TIMELINE/slots/NAME[.LSN] empty: a physical replication slot, and from where on it needs WAL
//! ```
//! `CRC32C` is that of the plain WAL from the segment's start to the object's end. `BYTES` is the
//! object's length, in decimal; all other numbers are hexadecimal. Earlier versions wrote plain
//! WAL, which is read, counted and removed like the rest:
//!
//! ```text
//! TENANT/wal/TIMELINE/SEGMENT                       as Postgres names and writes it
//! TENANT/wal/TIMELINE/checksums/SEGMENT.CRC32C      empty. Put after the segment, which counts from then on
//! TENANT/wal/TIMELINE/partial/SEGMENT.TO[.CRC32C]   the beginning of a segment
//! ```
//! Only committed WAL comes here, so all members of a quorum have the same to give, and it does not
//! matter which of them does.
//!
//! From the bottom up: `error`, `folder`, `object` (names and compression), `segments`, `pieces`,
//! `retention` (expiry and size), `read`, `verify`, `restore` (files for stock Postgres).

mod error;
mod folder;
mod object;
mod pieces;
mod read;
mod restore;
mod retention;
mod segments;
#[cfg(test)]
mod tests;
mod verify;

pub use error::ArchiveError;
pub use folder::Archive;
pub use object::Segment;
pub use pieces::{Beginning, Piece};
pub use restore::{Lineage, Restored, Stretch};
pub use verify::{Findings, verify};
