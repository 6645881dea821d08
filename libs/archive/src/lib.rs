//! WAL in the object store: Postgres's segments, compressed with zstd
//! (`docs/internals/rfcs/0003-wal-archive.md`). Which WAL is archived, when, and for how long, is
//! decided by the callers.
//!
//! ```text
//! TENANT/wal/TIMELINE/
//!   segments/SEGMENT.CRC32C.BYTES.RANDOM.zst
//!       A copy of a whole segment.
//!   pieces/SEGMENT.FROM-TO.CRC32C.BYTES.RANDOM.zst
//!       Committed WAL of a segment that is not finished.
//!   terms/TERM.LSN
//!       Empty. The leader of this term wrote from LSN on. Put before any of that WAL.
//!   begin/LSN
//!       Empty. WAL before the highest of these has expired. Put before any of it is removed.
//!   slots/NAME[.SERIAL-LSN]
//!       Empty. A physical replication slot, and the position from which it needs WAL.
//! ```
//! `CRC32C` is that of the plain WAL from the segment's start to the object's end. `BYTES` is the
//! object's length, in decimal; all other numbers are hexadecimal. Earlier versions wrote plain
//! WAL, which is read, counted and removed like the rest:
//!
//! ```text
//! TENANT/wal/TIMELINE/
//!   SEGMENT
//!       As Postgres names and writes it.
//!   checksums/SEGMENT.CRC32C
//!       Empty. Put after the segment, which counts as archived from then on.
//!   partial/SEGMENT.TO[.CRC32C]
//!       The beginning of a segment.
//! ```
//! Only committed WAL is archived, so all members of a quorum hold the same bytes, and it does not
//! matter which of them uploads.
//!
//! From the bottom up: `error`, `folder`, `object` (names and compression), `segments`, `pieces`,
//! `retention` (expiry and size), `read`, `scrub`, `verify`, `restore` (files for stock Postgres),
//! `copying` (for backups).

mod copying;
mod error;
mod folder;
mod object;
mod pieces;
mod read;
mod restore;
mod retention;
mod scrub;
mod segments;
#[cfg(test)]
mod tests;
mod verify;

pub use copying::{Listed, wal_end};
pub use error::ArchiveError;
pub use folder::Archive;
pub use object::Segment;
pub use pieces::{Beginning, Piece};
pub use restore::{Lineage, Restored, Stretch};
pub use verify::{Findings, verify};
