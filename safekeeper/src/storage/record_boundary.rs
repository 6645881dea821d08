//! Finds the boundary between two WAL records at or before a position: where a branch may begin.

use std::io;

use pgformat::wal::{PAGE_SIZE, StreamDecoder, WalError};
use types::Lsn;
use wire::safekeeper::Boundary;

use crate::storage::control_file::Identity;
use crate::storage::wal_archive::expired_before;
use crate::storage::wal_reader::WalReader;

/// Most WAL that is read at a time.
const READ_BYTES_MAX: u64 = 1 << 20;

/// The last boundary at or below `lsn`, which must lie between the timeline's start and
/// `commit_lsn`.
///
/// A record names the start of the one before it, but not every position is the start of a record,
/// so nothing can be followed backwards from `lsn`. Instead this begins at an earlier page, whose
/// header says where the first record begins, and reads forwards. If no record ends on the way, it
/// begins again twice as far back, but not before the oldest WAL that has not expired.
pub fn find(reader: &WalReader, identity: &Identity, lsn: Lsn) -> io::Result<Boundary> {
    let page_size = PAGE_SIZE as u64;
    let mut pages = 1;
    let mut begin_lsn = Lsn::INVALID;
    let mut expired = None;

    loop {
        let first_page =
            Lsn((lsn.0 - lsn.0 % page_size).saturating_sub((pages - 1) * page_size)).max(begin_lsn);
        let is_at_start = first_page <= identity.start_lsn;
        let decoder = if is_at_start {
            StreamDecoder::boundaries(identity.start_lsn, identity.wal_segment_size)
        } else {
            StreamDecoder::from_page(first_page, identity.wal_segment_size)
        };

        match last_boundary(reader, decoder, identity.start_lsn, lsn) {
            Ok(Some(boundary)) => return Ok(boundary),
            Ok(None) => {}
            Err(error) => {
                let Some(later) =
                    expired_before(&error).filter(|later| first_page < *later && *later < lsn)
                else {
                    return Err(error);
                };
                begin_lsn = later;
                expired = Some(error);
                continue;
            }
        }

        if let Some(error) = expired {
            return Err(error);
        }
        if is_at_start {
            return Ok(Boundary {
                lsn: identity.start_lsn,
                prev_record_lsn: identity.prev_record_lsn,
            });
        }

        pages *= 2;
    }
}

/// End of the last record that `decoder` finds up to `lsn`, in a timeline that begins at
/// `start_lsn`.
fn last_boundary(
    reader: &WalReader,
    mut decoder: StreamDecoder,
    start_lsn: Lsn,
    lsn: Lsn,
) -> io::Result<Option<Boundary>> {
    let first_lsn = decoder.position();
    let mut last = None;

    loop {
        match decoder.next() {
            Ok(Some(record)) => {
                last = Some(Boundary { lsn: record.end, prev_record_lsn: record.start })
            }
            Ok(None) if decoder.position() == lsn => return Ok(last),
            Ok(None) => {
                let at = decoder.position();
                let wal = reader.read(at, lsn.bytes_since(at).min(READ_BYTES_MAX) as usize)?;
                decoder.feed_bytes(at, wal).map_err(invalid_data)?;
            }
            // Pages after a segment switch have no headers: the record lies further back.
            Err(WalError::Zeros { at }) if at == first_lsn && at > start_lsn => return Ok(None),
            Err(error) => return Err(invalid_data(error)),
        }
    }
}

fn invalid_data(error: WalError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
