//! A buffer of the newest WAL: what is on its way to the safekeepers, and some older WAL for those
//! that are a little behind.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use pgformat::wal::{StreamDecoder, WalError};
use types::Lsn;

use super::spill::{Piece, Spill};

/// Bytes of committed WAL that are kept for safekeepers that lag. One that lags further gets its
/// WAL from another safekeeper.
const KEPT_BYTES_MAX: u64 = 64 << 20;
/// With more uncommitted WAL than this nothing is read from Postgres, which keeps the rest in its
/// own files until the quorum has caught up. A record that has begun is always read to its end,
/// since it commits only as a whole.
pub const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Memory for one record. What is longer goes to disk.
const RECORD_MEMORY_BYTES_MAX: u64 = 32 << 20;
/// Most WAL that a lagging safekeeper is sent at once, unless a single record is longer.
const PORTION_BYTES: u64 = 8 << 20;

/// WAL without gaps, from `start` on.
#[derive(Debug)]
pub struct Window {
    start: Lsn,
    /// All of the WAL, each piece with the position where it starts.
    pieces: VecDeque<(Lsn, Piece)>,
    /// Positions at which the log has ended, ascending: record boundaries at which it can be cut
    /// into portions.
    boundaries: VecDeque<Lsn>,
    /// End of the last whole record.
    end: Lsn,
    spill: Spill,
}

impl Window {
    /// An empty window at the log's end.
    pub fn new(start: Lsn, spill: Spill) -> Window {
        Window { start, pieces: VecDeque::new(), boundaries: VecDeque::new(), end: start, spill }
    }

    /// End of the last whole record: the log's end.
    pub fn end(&self) -> Lsn {
        self.end
    }

    /// End of everything that has come, which may be in the middle of a record.
    pub fn received(&self) -> Lsn {
        self.pieces.back().map_or(self.start, |(start, piece)| Lsn(start.0 + piece.len()))
    }

    /// Adds the next piece. `boundary` is the end of the last record that ends in it, if any does.
    pub fn push(&mut self, piece: Bytes, boundary: Option<Lsn>) {
        let at = self.received();
        let is_long = at.bytes_since(self.end) >= RECORD_MEMORY_BYTES_MAX;
        let piece = if is_long { self.spill.store(piece) } else { piece.into() };
        self.pieces.push_back((at, piece));

        if let Some(boundary) = boundary {
            assert!(
                boundary > self.end && boundary <= self.received(),
                "{boundary} is not in {}..{}",
                self.end,
                self.received()
            );
            self.end = boundary;
            self.boundaries.push_back(boundary);
            self.spill.end_record();
        }
    }

    /// Drops the beginning of a record whose rest has not come. It will be read again from its
    /// start, or never.
    pub fn drop_partial_record(&mut self) {
        self.spill.end_record();
        while let Some((start, piece)) = self.pieces.back_mut() {
            if *start < self.end {
                piece.truncate(self.end.bytes_since(*start));
                return;
            }
            self.pieces.pop_back();
        }
    }

    /// Drops WAL that was committed long ago.
    pub fn trim(&mut self, commit_lsn: Lsn) {
        let oldest = Lsn(commit_lsn.0.saturating_sub(KEPT_BYTES_MAX));
        while self.pieces.front().is_some_and(|(start, piece)| start.0 + piece.len() <= oldest.0) {
            self.pieces.pop_front();
        }

        self.start =
            self.pieces.front().map_or(self.received(), |(start, _)| *start).max(self.start);
        while self.boundaries.front().is_some_and(|boundary| *boundary <= self.start) {
            self.boundaries.pop_front();
        }
    }

    /// Where a portion that starts at the record boundary `from` may end; `None` if `from` is no
    /// longer here.
    pub fn portion_end(&self, from: Lsn) -> Option<Lsn> {
        if from < self.start {
            return None;
        }

        let next = self.boundaries.partition_point(|boundary| *boundary <= from);
        let last = self.boundaries.partition_point(|boundary| boundary.0 <= from.0 + PORTION_BYTES);
        self.boundaries.get(next.max(last.saturating_sub(1))).copied()
    }

    /// The WAL of `from..to`, all of which must be here.
    pub fn slices(&self, from: Lsn, to: Lsn) -> impl Iterator<Item = Piece> {
        assert!(
            self.start <= from && to <= self.end,
            "{from}..{to} is not in {}..{}",
            self.start,
            self.end
        );

        let first = self.pieces.partition_point(|(start, piece)| start.0 + piece.len() <= from.0);
        self.pieces.iter().skip(first).take_while(move |(start, _)| *start < to).map(
            move |(start, piece)| {
                let mut slice = piece.clone();
                slice.truncate(to.bytes_since(*start));
                slice.advance(from.bytes_since(*start));
                slice
            },
        )
    }
}

/// The LSN range of the last record that ends in a piece of WAL, if any does. `decoder` has seen
/// everything before the piece.
pub fn last_record(
    decoder: &mut StreamDecoder,
    at: Lsn,
    piece: Bytes,
) -> Result<Option<Range<Lsn>>, WalError> {
    decoder.feed_bytes(at, piece)?;
    let mut last = None;
    while let Some(record) = decoder.next()? {
        last = Some(record.start..record.end);
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(window: &Window, from: u64, to: u64) -> String {
        window
            .slices(Lsn(from), Lsn(to))
            .map(|mut slice| String::from_utf8(slice.take(usize::MAX).unwrap().to_vec()).unwrap())
            .collect()
    }

    fn window(start: u64) -> Window {
        Window::new(Lsn(start), Spill::new(std::env::temp_dir()))
    }

    #[test]
    fn records_may_span_pieces() {
        let mut window = window(100);
        window.push(Bytes::from_static(b"abcde"), Some(Lsn(103)));
        window.push(Bytes::from_static(b"fgh"), None);
        window.push(Bytes::from_static(b"ijkl"), Some(Lsn(110)));

        assert_eq!((window.end(), window.received()), (Lsn(110), Lsn(112)));
        assert_eq!(text(&window, 100, 103), "abc");
        assert_eq!(text(&window, 103, 110), "defghij");

        window.drop_partial_record();
        assert_eq!(window.received(), Lsn(110));
        window.push(Bytes::from_static(b"XY"), Some(Lsn(112)));
        assert_eq!(text(&window, 108, 112), "ijXY");
    }

    #[test]
    fn portions_end_with_records_and_are_not_too_big() {
        let mut window = window(0);
        let piece = Bytes::from(vec![0; 3 << 20]);
        (1..=40).for_each(|count| window.push(piece.clone(), Some(Lsn(count * (3 << 20)))));

        assert_eq!(window.portion_end(Lsn(0)), Some(Lsn(6 << 20)));
        assert_eq!(window.portion_end(Lsn(117 << 20)), Some(Lsn(120 << 20)));
        assert_eq!(window.portion_end(Lsn(120 << 20)), None);

        window.trim(Lsn(120 << 20));
        assert_eq!(window.portion_end(Lsn(3 << 20)), None, "gone");
        assert_eq!(window.portion_end(Lsn(57 << 20)), Some(Lsn(63 << 20)));

        window.push(Bytes::from(vec![0; 20 << 20]), Some(Lsn(140 << 20)));
        assert_eq!(
            window.portion_end(Lsn(120 << 20)),
            Some(Lsn(140 << 20)),
            "a record larger than a portion goes whole"
        );
    }

    #[test]
    fn a_record_that_is_too_large_for_memory_stays_at_hand() {
        let mut window = window(0);
        let piece = |byte: u8| Bytes::from(vec![byte; 4 << 20]);
        (0..20).for_each(|byte| window.push(piece(byte), None));
        let in_memory = |window: &Window| {
            window.pieces.iter().filter(|(_, piece)| matches!(piece, Piece::Memory(_))).count()
        };
        assert_eq!(in_memory(&window), 8);

        window.push(piece(20), Some(Lsn(82 << 20)));
        window.push(piece(21), None);
        assert_eq!(in_memory(&window), 9, "the next record begins in memory again");

        assert_eq!(window.portion_end(Lsn(0)), Some(Lsn(82 << 20)));
        let all = window
            .slices(Lsn(0), Lsn(82 << 20))
            .flat_map(|mut slice| slice.take(usize::MAX).unwrap());
        assert!(all.enumerate().all(|(at, byte)| byte as usize == at >> 22));
    }
}
