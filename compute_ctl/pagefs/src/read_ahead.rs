//! Notices that a file is read in order, and says how far to fetch ahead of its reader.

use std::ops::Range;

use crate::chunk::BLOCK;

/// Bytes that must be read in order before reading ahead begins: a few pages in a row may be a
/// coincidence.
const RUN_MIN: u64 = 64 << 10;
/// Reading ahead goes as far ahead as has been read in order, within these bounds. 16 MiB hide 2 ms
/// of latency at 1 GB/s with room to spare.
const AHEAD_MIN: u64 = 1 << 20;
const AHEAD_MAX: u64 = 16 << 20;
/// A smaller file is fetched whole when it is first read: one round trip instead of two or three.
const SMALL_MAX: u64 = 16 * BLOCK;
/// The kernel has several reads of this size under way at once, and they may come in any order.
const DISORDER_MAX: u64 = 4 << 20;

/// The bytes that were read in order lately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    start: u64,
    end: u64,
    /// Up to here, reading ahead was proposed.
    ahead: u64,
}

impl Run {
    /// Notes that `range` of a file of `size` bytes is being read, and returns what is worth
    /// fetching ahead of its reader. More than `room` bytes would be evicted before they are read.
    pub fn read(&mut self, range: Range<u64>, size: u64, room: u64) -> Option<Range<u64>> {
        if size <= SMALL_MAX {
            let is_first = self.ahead == 0;
            self.ahead = size;
            return is_first.then_some(0..size);
        }

        let near = self.end.saturating_sub(DISORDER_MAX)..=self.end.saturating_add(DISORDER_MAX);
        let is_large = range.end - range.start >= RUN_MIN;
        if range.start == self.end || is_large && self.end > 0 && near.contains(&range.start) {
            self.end = self.end.max(range.end);
        } else {
            *self = Run { start: range.start, end: range.end, ahead: range.end };
        }
        let length = self.end - self.start;
        if length < RUN_MIN || room < AHEAD_MIN {
            return None;
        }

        let window = length.clamp(AHEAD_MIN, AHEAD_MAX.min(room));
        let ahead = self.ahead.max(self.end)..(self.end + window).min(size);
        // Propose in large pieces, not a page at a time.
        let is_worthwhile =
            ahead.start < ahead.end && (ahead.end - ahead.start >= window / 2 || ahead.end == size);
        if !is_worthwhile {
            return None;
        }

        self.ahead = ahead.end;
        Some(ahead)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::bytes_of_block;

    const SIZE: u64 = 10_000 * BLOCK;

    fn proposals(size: u64, room: u64, reads: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
        let mut run = Run::default();
        reads.filter_map(|range| run.read(range, size, room)).collect()
    }

    #[test]
    fn reading_in_order_is_met_ahead() {
        let ahead = proposals(SIZE, u64::MAX, (0..1000).map(bytes_of_block));

        assert!(
            ahead.windows(2).all(|pair| pair[0].end == pair[1].start),
            "no gap, nothing twice: {ahead:?}"
        );
        let (first, last) = (ahead.first().unwrap(), ahead.last().unwrap());
        assert!(first.start <= RUN_MIN && last.end >= 1000 * BLOCK + 4 * AHEAD_MIN, "{ahead:?}");
        assert!(ahead.len() < 40, "{} proposals", ahead.len());
    }

    #[test]
    fn a_small_cache_is_not_overrun() {
        let ahead = proposals(SIZE, 2 << 20, (0..1000).map(bytes_of_block));
        assert!(ahead.last().unwrap().end <= 1000 * BLOCK + (2 << 20), "{ahead:?}");
        assert!(proposals(SIZE, 1 << 19, (0..1000).map(bytes_of_block)).is_empty());
    }

    #[test]
    fn large_reads_in_disorder_are_in_order() {
        let reads = [0u64, 2, 1, 3, 5, 4, 7, 6].into_iter().map(|at| at << 20..(at + 1) << 20);
        let ahead = proposals(SIZE, u64::MAX, reads);
        assert!(ahead.last().unwrap().end >= 12 << 20, "{ahead:?}");
        assert!(ahead.windows(2).all(|pair| pair[0].end <= pair[1].start), "{ahead:?}");
    }

    #[test]
    fn a_small_file_is_fetched_whole_at_once() {
        let mut run = Run::default();
        assert_eq!(run.read(bytes_of_block(5), 7 * BLOCK, u64::MAX), Some(0..7 * BLOCK));
        assert_eq!(run.read(bytes_of_block(2), 7 * BLOCK, u64::MAX), None);
    }

    #[test]
    fn scattered_reads_are_not_met_ahead() {
        let reads = (0..1000).map(|step| bytes_of_block(step * 7919 % 10_000));
        assert!(proposals(SIZE, u64::MAX, reads).is_empty());
    }
}
