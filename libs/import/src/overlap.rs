//! The end of our WAL, which a source must send again byte for byte before we take more from it
//! (hazard H-I5). No IO.

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use pgformat::segment;
use pgformat::wal::{PAGE_SIZE, StreamDecoder};
use types::Lsn;
use wire::safekeeper::Boundary;

use crate::Fatal;
use crate::records::boundary_before;

/// This much is compared before the last record, and at most this much of that record. Its header
/// has the checksum of the rest.
pub const COMPARED_BYTES: u64 = 1 << 20;

/// How far back the comparison reaches. A slot that was made anew may not have kept all of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// The last record, and [`COMPARED_BYTES`] before it.
    Full,
    /// As much of that as lies in the segment in which the last record starts.
    Segment,
    /// Only the next record is checked: it must name the last one.
    Nothing,
}

impl Reach {
    /// What to try if the source lacks a file.
    pub const fn shorter(self) -> Option<Reach> {
        match self {
            Reach::Full => Some(Reach::Segment),
            Reach::Segment => Some(Reach::Nothing),
            Reach::Nothing => None,
        }
    }

    /// What is compared of a timeline that begins at `start` and ends at `end`.
    pub fn range(self, start: Lsn, end: Boundary, segment_size: u32) -> Range<Lsn> {
        let last = boundary_before(end.prev_record_lsn, segment_size);
        let oldest = match self {
            Reach::Full if end.lsn > start => start,
            Reach::Segment if end.lsn > start => {
                start.max(segment::start(last.segment_number(segment_size), segment_size))
            }
            _ => return end.lsn..end.lsn,
        };
        let from = oldest.max(Lsn(last.0.saturating_sub(COMPARED_BYTES)));
        from..end.lsn.min(Lsn(last.0 + COMPARED_BYTES))
    }
}

/// The bytes that the source still has to send again.
pub struct Overlap {
    /// Where `rest` begins.
    at: Lsn,
    rest: Bytes,
    /// Where our WAL ends.
    end: Lsn,
}

impl Overlap {
    /// Compares nothing.
    pub const fn none(end: Lsn) -> Overlap {
        Overlap { at: end, rest: Bytes::new(), end }
    }

    /// `wal` is ours up to `to`, the end of a [`Reach::range`]. Only whole records count, since
    /// what precedes them may stand in for WAL that a quorum has lost.
    pub fn new(wal: &Bytes, to: Lsn, end: Boundary, segment_size: u32) -> Overlap {
        let at = Lsn(to.0 - wal.len() as u64);
        let last = boundary_before(end.prev_record_lsn, segment_size);
        if last >= to {
            return Overlap::none(end.lsn);
        }
        let Some(before) = last.checked_sub(at) else {
            return Overlap::none(end.lsn);
        };
        let start = first_of_records(at, &wal.slice(..before as usize), segment_size);
        Overlap { at: start, rest: wal.slice(start.bytes_since(at) as usize..), end: end.lsn }
    }

    /// Where the source is to begin.
    pub const fn start(&self) -> Lsn {
        self.at
    }

    /// Whether nothing is left to compare.
    pub const fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    /// Takes the source's next WAL, which begins at `at`. Returns the part that is new to us.
    pub fn pass(&mut self, at: Lsn, mut wal: Bytes) -> Result<(Lsn, Bytes), Fatal> {
        let len = self.rest.len().min(wal.len());
        if self.rest.split_to(len) != wal[..len] {
            return Err(Fatal(format!("the source has other WAL after {at} than it had before")));
        }
        self.at.0 += len as u64;

        let known = self.end.checked_sub(at).unwrap_or(0).min(wal.len() as u64);
        wal.advance(known as usize);
        Ok((Lsn(at.0 + known), wal))
    }
}

/// The earliest position from which whole records lead to the end of `wal`, which begins at `at`.
fn first_of_records(at: Lsn, wal: &Bytes, segment_size: u32) -> Lsn {
    let end = Lsn(at.0 + wal.len() as u64);
    let first_record = |from: Lsn, mut decoder: StreamDecoder| {
        decoder.feed_bytes(from, wal.slice(from.bytes_since(at) as usize..)).ok()?;
        let first = decoder.next().ok()??;
        let mut last_end = first.end;
        while let Some(record) = decoder.next().ok()? {
            last_end = record.end;
        }
        (last_end == end).then_some(first.start)
    };

    let pages = (at.0.next_multiple_of(PAGE_SIZE as u64)..end.0).step_by(PAGE_SIZE).map(Lsn);
    let mut starts =
        pages.filter_map(|page| first_record(page, StreamDecoder::from_page(page, segment_size)));
    let start =
        at.0.is_multiple_of(8).then(|| first_record(at, StreamDecoder::checked(at, segment_size)));
    start.flatten().or_else(|| starts.next()).unwrap_or(end)
}

#[cfg(test)]
mod tests {
    use pgformat::encode::{NewRecord, WalIdentity, WalWriter};
    use types::{Major, PgTimelineId};

    use super::*;

    const SIZE: u32 = 4 << 20;
    const START: Lsn = Lsn(SIZE as u64);

    /// WAL from [`START`] on with messages of these lengths and letters, and where it ends.
    fn log(messages: &[(usize, u8)]) -> (Bytes, Boundary) {
        let identity = WalIdentity {
            system_id: 7,
            timeline: PgTimelineId(1),
            segment_size: SIZE,
            major: Major::V17,
        };
        let mut writer = WalWriter::new(identity, START, Lsn(8));
        let mut prev_record_lsn = Lsn(8);
        for (len, letter) in messages {
            let message = NewRecord::message("test", &vec![*letter; *len]);
            prev_record_lsn = writer.append(&message).unwrap();
        }
        let end = Boundary { lsn: writer.end(), prev_record_lsn };
        (writer.into_bytes().into(), end)
    }

    /// Where the new part of `theirs` begins, and its length.
    fn follow(
        (ours, end): &(Bytes, Boundary),
        theirs: &Bytes,
        reach: Reach,
    ) -> Result<(Lsn, usize), Fatal> {
        let offset = |lsn: Lsn| lsn.bytes_since(START) as usize;
        let range = reach.range(START, *end, SIZE);
        let wal = ours.slice(offset(range.start)..offset(range.end));
        assert!(wal.len() as u64 <= 2 * COMPARED_BYTES);

        let mut overlap = Overlap::new(&wal, range.end, *end, SIZE);
        let mut at = overlap.start();
        let mut new = Vec::new();
        for piece in theirs[offset(at)..].chunks(100_000) {
            new.push(overlap.pass(at, theirs.slice_ref(piece))?);
            at.0 += piece.len() as u64;
        }
        new.retain(|(_, wal)| !wal.is_empty());
        Ok((new[0].0, new.iter().map(|(_, wal)| wal.len()).sum()))
    }

    #[test]
    fn other_wal_is_found_however_long_the_last_record_is() {
        for last in [10, 20_000, 3 << 20, 9 << 20] {
            let ours = log(&[(500, b'a'), (30_000, b'b'), (last, b'c')]);
            let (same, _) = log(&[(500, b'a'), (30_000, b'b'), (last, b'c'), (9, b'd')]);
            for reach in [Reach::Full, Reach::Segment, Reach::Nothing] {
                let new = (ours.1.lsn, same.len() - ours.0.len());
                assert_eq!(follow(&ours, &same, reach), Ok(new), "{last}, {reach:?}");
            }

            for [first, second, third] in [*b"xbc", *b"axc", *b"abx"] {
                let (other, _) = log(&[(500, first), (30_000, second), (last, third), (9, b'd')]);
                assert!(follow(&ours, &other, Reach::Full).is_err(), "{last}");
            }
        }
    }

    #[test]
    fn what_stands_in_for_lost_wal_is_not_compared() {
        let messages = [(20_000, b'a'), (20_000, b'b'), (10, b'c'), (10, b'd')];
        let (ours, end) = log(&messages[..3]);
        let mut zeroed = ours.to_vec();
        zeroed[..10_000].fill(0);
        assert!(follow(&(zeroed.into(), end), &log(&messages).0, Reach::Full).is_ok());
    }

    #[test]
    fn a_shorter_reach_asks_for_no_earlier_segment() {
        let (_, end) = log(&[(SIZE as usize, b'a'), (10, b'b')]);
        let starts = [Reach::Full, Reach::Segment].map(|reach| reach.range(START, end, SIZE).start);
        assert_eq!(starts.map(|start| start.segment_number(SIZE)), [1, 2]);
        assert!(Reach::Full.range(end.lsn, end, SIZE).is_empty());
    }
}
