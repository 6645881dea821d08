//! The write-ahead log: page headers, the decoder that finds records in a stream, records, and the
//! page images in them.

mod image;
mod message;
mod page_header;
mod record;
mod stream;

pub use image::{BlockImage, Compression};
pub use message::LogicalMessage;
pub use page_header::{LongHeader, PageHeader};
pub use record::{BlockRef, Record};
pub use stream::{RawRecord, StreamDecoder};

use types::{Lsn, Major};

use crate::Short;

/// Bytes of a WAL page.
pub const PAGE_SIZE: usize = types::BLOCK_SIZE;
/// Bytes of a record's fixed header.
pub const RECORD_HEADER_SIZE: usize = 24;
/// The longest record that Postgres writes (`XLogRecordMaxSize`).
pub const RECORD_SIZE_MAX: u32 = 1020 << 20;

/// Bytes that are not the WAL they should be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// The caller left out or repeated a piece of the stream.
    #[error("WAL bytes at {got} do not continue the stream, which has reached {expected}")]
    Gap {
        /// End of what was fed before.
        expected: Lsn,
        /// Where the new piece starts.
        got: Lsn,
    },
    /// Zeros where a record or a page should start. In a preallocated file that is the end of the
    /// WAL; in a stream of committed WAL it is corruption.
    #[error("no WAL at {at}: zeros")]
    Zeros {
        /// Where the zeros are.
        at: Lsn,
    },
    /// A page header that is invalid at this position.
    #[error("invalid WAL page header at {at}: {reason}")]
    PageHeader {
        /// Start of the page.
        at: Lsn,
        /// What is wrong.
        reason: &'static str,
    },
    /// A page that belongs to a different major than the rest of the stream.
    #[error("the WAL page at {at} is of PostgreSQL {found}, in the WAL of PostgreSQL {expected}")]
    OtherMajor {
        /// Start of the page.
        at: Lsn,
        /// The stream's major.
        expected: Major,
        /// The page's major.
        found: Major,
    },
    /// A record that breaks the format or its checksum.
    #[error("invalid WAL record at {at}: {reason}")]
    Record {
        /// Start of the record.
        at: Lsn,
        /// What is wrong.
        reason: &'static str,
    },
    /// A record whose header names another predecessor than the record before it.
    #[error("WAL record at {at} follows {found}, not {expected}: it belongs to another history")]
    Prev {
        /// Start of the record.
        at: Lsn,
        /// Start of the record before it.
        expected: Lsn,
        /// The start that its header names instead.
        found: Lsn,
    },
    /// A record's content that breaks the format although its checksum was right.
    #[error("malformed WAL record: {0}")]
    Malformed(&'static str),
}

impl From<Short> for WalError {
    fn from(_: Short) -> WalError {
        WalError::Malformed("it ends too early")
    }
}
