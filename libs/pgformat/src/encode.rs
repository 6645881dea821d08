//! Writes WAL as Postgres would: records of our own, placed at an LSN with page headers around
//! them.
//!
//! The output is the raw stream from the LSN where writing began, exactly as a walsender would send
//! it. It therefore goes to safekeepers and into segment files like any other WAL.

use types::{BlockNumber, FileTag, Lsn, Major, Oid, PgTimelineId, Xid};

use crate::records::{XACT_HAS_INFO, dbase, logical_message, rmgr, xact, xlog};
use crate::segment;
use crate::wal::{
    BlockImage, LogicalMessage, LongHeader, PAGE_SIZE, PageHeader, RECORD_HEADER_SIZE,
    RECORD_SIZE_MAX, WalError,
};

/// Which cluster's WAL is written, and how it is cut into files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalIdentity {
    /// The major of Postgres that will read it.
    pub major: Major,
    /// The cluster's `system_identifier`.
    pub system_id: u64,
    /// Timeline in page headers.
    pub timeline: PgTimelineId,
    /// Bytes of a segment.
    pub segment_size: u32,
}

/// A record to be written. The other fields of its header, the predecessor and the checksum, depend
/// on its position in the WAL.
#[derive(Clone, Debug)]
pub struct NewRecord {
    /// The transaction that writes it, or zero.
    pub xid: Xid,
    /// Number of the resource manager that redoes it.
    pub rmid: u8,
    /// Kind within the resource manager.
    pub info: u8,
    /// Data that belongs to no single page.
    pub main: Vec<u8>,
    /// Whole pages, as redo shall leave them; at most 33.
    pub images: Vec<(FileTag, BlockNumber, BlockImage)>,
}

impl NewRecord {
    /// A message to ourselves that no consumer of logical decoding sees: database zero, no
    /// transaction (hazards H-D5, H-P21).
    pub fn message(prefix: &str, content: &[u8]) -> NewRecord {
        let message = LogicalMessage {
            database: 0,
            transactional: false,
            prefix: prefix.into(),
            content: bytes::Bytes::copy_from_slice(content),
        };
        NewRecord {
            xid: 0,
            rmid: rmgr::LOGICAL_MESSAGE,
            info: logical_message::MESSAGE,
            main: message.encode(),
            images: Vec::new(),
        }
    }

    /// Whole pages, with no other meaning (`XLOG_FPI`).
    pub fn pages(images: Vec<(FileTag, BlockNumber, BlockImage)>) -> NewRecord {
        NewRecord { xid: 0, rmid: rmgr::XLOG, info: xlog::FPI, main: Vec::new(), images }
    }

    /// The rollback of a transaction or subtransaction at `unix_seconds`, which deletes all forks
    /// of `relations` (`xl_xact_abort`).
    pub fn abort(xid: Xid, unix_seconds: i64, relations: &[FileTag]) -> NewRecord {
        /// Seconds from 1970 to 2000, where Postgres's timestamps start.
        const POSTGRES_EPOCH: i64 = 946_684_800;
        /// `XACT_XINFO_HAS_RELFILELOCATORS`
        const HAS_RELATIONS: u32 = 1 << 2;

        let time = unix_seconds.saturating_sub(POSTGRES_EPOCH).saturating_mul(1_000_000);
        let locators = relations.iter().flat_map(|file| [file.spc, file.db, file.rel]);
        let numbers = [HAS_RELATIONS, relations.len() as u32].into_iter().chain(locators);
        let main =
            time.to_le_bytes().into_iter().chain(numbers.flat_map(u32::to_le_bytes)).collect();
        NewRecord {
            xid,
            rmid: rmgr::XACT,
            info: xact::ABORT | XACT_HAS_INFO,
            main,
            images: Vec::new(),
        }
    }

    /// The deletion of a database's directory in one tablespace (`xl_dbase_drop_rec`).
    pub fn drop_database(db: Oid, spc: Oid) -> NewRecord {
        let main = [db, 1, spc].into_iter().flat_map(u32::to_le_bytes).collect();
        NewRecord { xid: 0, rmid: rmgr::DBASE, info: dbase::DROP, main, images: Vec::new() }
    }

    /// The record's bytes, without page headers, for a position after the record that starts at
    /// `prev`.
    pub fn encode(&self, prev: Lsn) -> Result<Vec<u8>, WalError> {
        if self.images.len() > 33 {
            return Err(WalError::Malformed("more than 33 pages in one record"));
        }

        let mut out = vec![0; RECORD_HEADER_SIZE];
        for (id, (file, block, image)) in self.images.iter().enumerate() {
            out.extend_from_slice(&[id as u8, file.fork as u8 | 0x10, 0, 0]);
            image.encode_wal_header(&mut out);
            [file.spc, file.db, file.rel, *block]
                .iter()
                .for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
        }

        match (self.main.len(), u8::try_from(self.main.len()), u32::try_from(self.main.len())) {
            (0, ..) => {}
            (_, Ok(length), _) => out.extend_from_slice(&[255, length]),
            (_, _, Ok(length)) => {
                out.push(254);
                out.extend_from_slice(&length.to_le_bytes());
            }
            _ => return Err(WalError::Malformed("a record of more than 1020 MiB")),
        }

        self.images.iter().for_each(|(_, _, image)| out.extend_from_slice(&image.data));
        out.extend_from_slice(&self.main);

        let length = u32::try_from(out.len()).ok().filter(|length| *length <= RECORD_SIZE_MAX);
        let length = length.ok_or(WalError::Malformed("a record of more than 1020 MiB"))?;
        out[0..4].copy_from_slice(&length.to_le_bytes());
        out[4..8].copy_from_slice(&self.xid.to_le_bytes());
        out[8..16].copy_from_slice(&prev.0.to_le_bytes());
        out[16] = self.info;
        out[17] = self.rmid;

        let checksum = record_checksum(&out);
        out[20..24].copy_from_slice(&checksum.to_le_bytes());
        Ok(out)
    }
}

/// The checksum that belongs into a record's header: CRC-32C over the content first, then the
/// header up to the checksum.
fn record_checksum(record: &[u8]) -> u32 {
    let (header, content) = record.split_at(RECORD_HEADER_SIZE);
    crc32c::crc32c_append(crc32c::crc32c(content), &header[..20])
}

/// Writes records one after the other, with page headers where they are due.
#[derive(Clone, Debug)]
pub struct WalWriter {
    identity: WalIdentity,
    start: Lsn,
    prev: Lsn,
    out: Vec<u8>,
}

impl WalWriter {
    /// Starts at `start`, a record boundary, after the record that starts at `prev`.
    pub const fn new(identity: WalIdentity, start: Lsn, prev: Lsn) -> WalWriter {
        WalWriter { identity, start, prev, out: Vec::new() }
    }

    /// The record boundary after everything that was written.
    pub const fn end(&self) -> Lsn {
        Lsn(self.start.0 + self.out.len() as u64)
    }

    /// Start of the newest record: what the next one names as its predecessor.
    pub const fn prev(&self) -> Lsn {
        self.prev
    }

    /// Where the next record will start: [`WalWriter::end`], after a page header if one is due
    /// there.
    pub const fn next_start(&self) -> Lsn {
        let end = self.end();
        if end.0.is_multiple_of(PAGE_SIZE as u64) {
            Lsn(end.0 + PageHeader::size_at(end, self.identity.segment_size) as u64)
        } else {
            end
        }
    }

    /// The stream from the LSN where writing began.
    pub fn into_bytes(self) -> Vec<u8> {
        self.out
    }

    /// Writes one record and returns where it starts.
    pub fn append(&mut self, record: &NewRecord) -> Result<Lsn, WalError> {
        let bytes = record.encode(self.prev)?;
        let start = self.next_start();

        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            if self.end().0.is_multiple_of(PAGE_SIZE as u64) {
                self.page_header(if rest.len() == bytes.len() { 0 } else { rest.len() as u32 });
            }
            let room = PAGE_SIZE - (self.end().0 % PAGE_SIZE as u64) as usize;
            let (here, later) = rest.split_at(rest.len().min(room));
            self.out.extend_from_slice(here);
            rest = later;
        }

        self.out.resize(self.out.len() + (self.end().align_up().0 - self.end().0) as usize, 0);
        self.prev = start;
        Ok(start)
    }

    /// Fills the segment up with empty pages, as after an `XLOG_SWITCH` record. Does nothing at a
    /// segment's start.
    pub fn fill_segment(&mut self) {
        let end = segment::round_up(self.end(), self.identity.segment_size);
        while self.end() < end {
            if self.end().0.is_multiple_of(PAGE_SIZE as u64) {
                self.page_header(0);
            }
            let room = PAGE_SIZE - (self.end().0 % PAGE_SIZE as u64) as usize;
            self.out.resize(self.out.len() + room, 0);
        }
    }

    fn page_header(&mut self, remaining: u32) {
        page_header(&self.identity, self.end(), remaining).encode(&mut self.out);
    }
}

/// The header of the page at `page`, which begins with `remaining` bytes of an earlier record.
pub(crate) fn page_header(identity: &WalIdentity, page: Lsn, remaining: u32) -> PageHeader {
    let first_of_segment = page.segment_offset(identity.segment_size) == 0;
    let long = LongHeader { system_id: identity.system_id, segment_size: identity.segment_size };
    PageHeader {
        major: identity.major,
        flags: u16::from(remaining != 0),
        timeline: identity.timeline,
        address: page,
        remaining,
        long: first_of_segment.then_some(long),
    }
}
