//! Lets a stock Postgres start at any record boundary as if it had been shut down cleanly there.
//! That takes a genuine shutdown checkpoint at the boundary, and segment files that Postgres
//! accepts although their beginning is missing.

use types::Lsn;

use crate::control::CheckPoint;
use crate::encode::{NewRecord, WalIdentity, WalWriter, page_header};
use crate::records::{rmgr, xlog};
use crate::segment;
use crate::wal::{PAGE_SIZE, PageHeader, WalError};

/// A shutdown checkpoint, ready to be appended to a WAL stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShutdownCheckPoint {
    /// Where the record starts: goes into `pg_control` as `checkPoint`.
    pub lsn: Lsn,
    /// The record's content: goes into `pg_control` as it is.
    pub check_point: CheckPoint,
    /// The stream from the given boundary to `end`.
    pub bytes: Vec<u8>,
    /// The record boundary after the record.
    pub end: Lsn,
}

/// Writes an `XLOG_CHECKPOINT_SHUTDOWN` at the record boundary `at`, after the record that starts
/// at `prev`. The counters come from `counters`, while `redo` and the timeline are set here.
/// `prev_timeline` is kept, because the first record of a branch needs it.
pub fn shutdown_checkpoint(
    identity: WalIdentity,
    at: Lsn,
    prev: Lsn,
    counters: &CheckPoint,
) -> Result<ShutdownCheckPoint, WalError> {
    let mut writer = WalWriter::new(identity, at, prev);
    let check_point = CheckPoint {
        redo: writer.next_start(),
        timeline: identity.timeline,
        oldest_active_xid: 0,
        ..counters.clone()
    };

    let main = check_point.encode(identity.major);
    let lsn = writer.append(&NewRecord {
        xid: 0,
        rmid: rmgr::XLOG,
        info: xlog::CHECKPOINT_SHUTDOWN,
        main,
        images: Vec::new(),
    })?;

    let end = writer.end();
    Ok(ShutdownCheckPoint { lsn, check_point, bytes: writer.into_bytes(), end })
}

/// Bytes to be written into one WAL segment file; the rest of the file is zeros.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentPiece {
    /// Number of the segment.
    pub segment: u64,
    /// Offset in the segment's file.
    pub offset: u32,
    /// The bytes from there on.
    pub bytes: Vec<u8>,
}

/// Segment files that hold `stream` from `at` on, although WAL before `at` is missing.
///
/// Postgres reads the long header of a segment's first page and the header of the page that it
/// needs. The latter says that the page begins with the rest of an earlier record, up to `at`:
/// `pg_waldump`, `pg_walinspect` and walreceivers skip that and find the first real record. These
/// made-up headers lie before `at` and must never reach a safekeeper.
pub fn segment_pieces(identity: WalIdentity, at: Lsn, stream: &[u8]) -> Vec<SegmentPiece> {
    let size = identity.segment_size;
    let page = Lsn(at.0 - at.0 % PAGE_SIZE as u64);
    let segment_start = Lsn(at.0 - u64::from(at.segment_offset(size)));
    let header = |page: Lsn, remaining: u64| {
        let mut bytes = Vec::new();
        page_header(&identity, page, remaining as u32).encode(&mut bytes);
        SegmentPiece {
            segment: page.segment_number(size),
            offset: page.segment_offset(size),
            bytes,
        }
    };

    // Made-up headers for the part of the segment that lies before `at`.
    let mut pieces = Vec::new();
    if page != at {
        if segment_start != page {
            pieces.push(header(segment_start, 0));
        }
        pieces.push(header(
            page,
            at.0.saturating_sub(page.0 + PageHeader::size_at(page, size) as u64),
        ));
    } else if segment_start != at {
        pieces.push(header(segment_start, 0));
    }

    // The stream itself, split at segment boundaries.
    let mut at = at;
    let mut rest = stream;
    while !rest.is_empty() {
        let room = segment::round_up(Lsn(at.0 + 1), size).0 - at.0;
        let (here, later) = rest.split_at(rest.len().min(room as usize));
        pieces.push(SegmentPiece {
            segment: at.segment_number(size),
            offset: at.segment_offset(size),
            bytes: here.to_vec(),
        });

        at.0 += here.len() as u64;
        rest = later;
    }
    pieces
}

#[cfg(test)]
mod tests;
