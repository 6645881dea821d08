//! Headers of WAL pages.
//!
//! ```text
//! 0 magic u16 | 2 flags u16 | 4 timeline u32 | 8 address of the page u64
//! 16 bytes left of a record that started on an earlier page u32 | 20 pad
//! first page of a segment: 24 system identifier u64 | 32 segment size u32 | 36 page size u32
//! ```

use types::{Lsn, Major, PgTimelineId};

use super::{PAGE_SIZE, WalError};
use crate::{Cursor, Layout};

/// Flag: the page begins with the rest of a record from the page before.
pub const FIRST_IS_CONTRECORD: u16 = 0x0001;
const LONG_HEADER: u16 = 0x0002;

/// The fields that only the header of a segment's first page has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LongHeader {
    /// The cluster's `system_identifier`.
    pub system_id: u64,
    /// Bytes of a segment.
    pub segment_size: u32,
}

/// Header of one WAL page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageHeader {
    /// The major that wrote the page, as identified by its magic number.
    pub major: Major,
    /// `XLP_*` bits, without the one for a long header.
    pub flags: u16,
    /// Timeline of the page's first record.
    pub timeline: PgTimelineId,
    /// Where the page lies in the stream.
    pub address: Lsn,
    /// Bytes that are still to come, from here on, of a record that started on an earlier page.
    pub remaining: u32,
    /// Only on the first page of a segment.
    pub long: Option<LongHeader>,
}

impl PageHeader {
    /// Bytes of an ordinary header.
    pub const SHORT_SIZE: usize = 24;
    /// Bytes of the header of a segment's first page.
    pub const LONG_SIZE: usize = 40;

    /// Bytes of the header of the page that starts at `page`.
    pub const fn size_at(page: Lsn, segment_size: u32) -> usize {
        if page.segment_offset(segment_size) == 0 {
            PageHeader::LONG_SIZE
        } else {
            PageHeader::SHORT_SIZE
        }
    }

    /// Reads and checks the header of the page at `at`. `bytes` holds at least
    /// [`PageHeader::size_at`] of them.
    pub fn decode(bytes: &[u8], at: Lsn, segment_size: u32) -> Result<PageHeader, WalError> {
        let wrong = |reason| WalError::PageHeader { at, reason };
        let short = |_| wrong("it ends too early");

        let mut fields = Cursor::new(bytes);
        let magic = fields.u16().map_err(short)?;
        let flags = fields.u16().map_err(short)?;
        let timeline = PgTimelineId(fields.u32().map_err(short)?);
        let address = Lsn(fields.u64().map_err(short)?);
        let remaining = fields.u32().map_err(short)?;
        fields.u32().map_err(short)?;

        if magic == 0 && flags == 0 && address.0 == 0 {
            return Err(WalError::Zeros { at });
        }
        let major = Layout::find(|layout| layout.wal_page_magic == magic)
            .ok_or(wrong("it is not WAL of PostgreSQL 15 to 19"))?;
        if flags & !Layout::of(major).wal_page_flags != 0 {
            return Err(wrong("unknown flags"));
        }
        if address != at {
            return Err(wrong("it belongs to another place in the WAL"));
        }

        let first_of_segment = at.segment_offset(segment_size) == 0;
        if (flags & LONG_HEADER != 0) != first_of_segment {
            return Err(wrong("long and short header are mixed up"));
        }

        let mut long = None;
        if first_of_segment {
            let system_id = fields.u64().map_err(short)?;
            let size = fields.u32().map_err(short)?;
            let page_size = fields.u32().map_err(short)?;
            if size != segment_size {
                return Err(wrong("another segment size"));
            }
            if page_size as usize != PAGE_SIZE {
                return Err(wrong("another page size than 8192"));
            }
            long = Some(LongHeader { system_id, segment_size });
        }

        Ok(PageHeader { major, flags: flags & !LONG_HEADER, timeline, address, remaining, long })
    }

    /// Whether the record that should continue here was lost in a crash, and another one begins
    /// instead.
    pub const fn overwrites_contrecord(&self) -> bool {
        self.flags & Layout::of(self.major).overwrite_contrecord != 0
    }

    /// Appends the header's bytes to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let long_flag = if self.long.is_some() { LONG_HEADER } else { 0 };
        out.extend_from_slice(&Layout::of(self.major).wal_page_magic.to_le_bytes());
        out.extend_from_slice(&(self.flags | long_flag).to_le_bytes());
        out.extend_from_slice(&self.timeline.0.to_le_bytes());
        out.extend_from_slice(&self.address.0.to_le_bytes());
        out.extend_from_slice(&self.remaining.to_le_bytes());
        out.extend_from_slice(&[0; 4]);

        if let Some(long) = &self.long {
            out.extend_from_slice(&long.system_id.to_le_bytes());
            out.extend_from_slice(&long.segment_size.to_le_bytes());
            out.extend_from_slice(&(PAGE_SIZE as u32).to_le_bytes());
        }
    }
}
