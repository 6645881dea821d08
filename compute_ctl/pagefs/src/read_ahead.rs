//! Notices that a file is read in order, and says how far to fetch ahead of its reader.

use std::ops::Range;
use std::time::Duration;

use crate::chunk::BLOCK;

/// Fewer bytes in order may be a coincidence.
const RUN_MIN: u64 = 64 << 10;
/// Bytes that must be read in order before reading ahead begins. The kernel reads almost as much
/// ahead when a query reads a few neighbouring pages.
const SCAN_MIN: u64 = 512 << 10;
/// Reading ahead goes at least this far.
const AHEAD_MIN: u64 = 1 << 20;
/// A window reaches its full size when this much has been read in order. It is also the smallest
/// full size, which hides 2 ms of latency at 1 GB/s with room to spare.
const AHEAD_NEAR: u64 = 16 << 20;
/// The most bytes that one reader has under way.
const WINDOW_MAX: u64 = 96 << 20;
/// Readers of one file that are told apart, such as the workers of a parallel scan.
const RUNS_MAX: usize = 8;
/// A smaller file is fetched whole when it is first read: one round trip instead of two or three.
const SMALL_MAX: u64 = 16 * BLOCK;
/// The kernel has several reads of this size under way at once, and they may come in any order.
const DISORDER_MAX: u64 = 4 << 20;

/// The bytes that have to be under way to read 1 GB/s although each request takes `delay`. Half a
/// window is requested at a time (hazard H-S33).
pub fn window(delay: Duration) -> u64 {
    (2000 * delay.as_micros()).min(WINDOW_MAX.into()) as u64
}

/// The recent reads of one file, the newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Runs(Vec<Run>);

/// Bytes that were read in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Run {
    start: u64,
    end: u64,
    /// Up to here, reading ahead was proposed.
    ahead: u64,
}

impl Runs {
    /// Notes that `range` of a file of `size` bytes is being read, and returns what is worth
    /// fetching ahead of its reader. More than `room` bytes would be evicted before they are read.
    /// `delay` is that of the object store.
    pub fn read(
        &mut self,
        range: Range<u64>,
        size: u64,
        room: u64,
        delay: Duration,
    ) -> Option<Range<u64>> {
        if size <= SMALL_MAX {
            let is_first = self.0.is_empty();
            self.0.resize(1, Run::default());
            return is_first.then_some(0..size);
        }

        let continued = self.0.iter().position(|run| run.is_continued_by(&range));
        let new = Run { start: range.start, end: range.end, ahead: range.end };
        let mut run = continued.map_or(new, |index| self.0.remove(index));
        run.end = run.end.max(range.end);
        let ahead = run.propose(size, room, delay);

        if self.0.len() >= RUNS_MAX {
            // Scattered reads replace each other, and leave the scans alone.
            let short = self.0.iter().rposition(|run| run.end - run.start < RUN_MIN);
            self.0.remove(short.unwrap_or(RUNS_MAX - 1));
        }
        self.0.insert(0, run);
        ahead
    }
}

impl Run {
    fn is_continued_by(&self, range: &Range<u64>) -> bool {
        let are_large = (range.end - range.start).min(self.end - self.start) >= RUN_MIN;
        range.start == self.end || are_large && range.start.abs_diff(self.end) <= DISORDER_MAX
    }

    fn propose(&mut self, size: u64, room: u64, delay: Duration) -> Option<Range<u64>> {
        let length = self.end - self.start;
        if length < SCAN_MIN || room < AHEAD_MIN {
            return None;
        }

        let full = window(delay).max(AHEAD_NEAR);
        let window = length.saturating_mul(full / AHEAD_NEAR).clamp(AHEAD_MIN, full.min(room));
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
        let mut run = Runs::default();
        reads.filter_map(|range| run.read(range, size, room, Duration::ZERO)).collect()
    }

    #[test]
    fn reading_in_order_is_met_ahead() {
        let ahead = proposals(SIZE, u64::MAX, (0..1000).map(bytes_of_block));

        assert!(
            ahead.windows(2).all(|pair| pair[0].end == pair[1].start),
            "no gap, nothing twice: {ahead:?}"
        );
        let first = ahead.first().unwrap();
        let last = ahead.last().unwrap();
        assert!(first.start <= SCAN_MIN && last.end >= 1000 * BLOCK + 4 * AHEAD_MIN, "{ahead:?}");
        assert!(ahead.len() < 40, "{} proposals", ahead.len());
    }

    #[test]
    fn the_window_follows_the_delay() {
        let lead = |millis| {
            let mut runs = Runs::default();
            let leads = (0..20_000).map(bytes_of_block).filter_map(|range| {
                let ahead =
                    runs.read(range.clone(), 1 << 30, u64::MAX, Duration::from_millis(millis))?;
                Some(ahead.end - range.end)
            });
            leads.max().unwrap()
        };
        assert_eq!([0, 30, 5000].map(lead), [AHEAD_NEAR, 60_000_000, WINDOW_MAX]);
    }

    #[test]
    fn two_scans_among_scattered_reads_are_both_met_ahead() {
        let reads = (0..1000).flat_map(|step| [step, 4000 + step, 8000 + step * 719 % 2000]);
        let ahead = proposals(SIZE, u64::MAX, reads.map(bytes_of_block));
        for block in [1400, 5400] {
            assert_eq!(ahead.iter().filter(|range| range.contains(&(block * BLOCK))).count(), 1);
        }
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
        let mut run = Runs::default();
        assert_eq!(
            run.read(bytes_of_block(5), 7 * BLOCK, u64::MAX, Duration::ZERO),
            Some(0..7 * BLOCK)
        );
        assert_eq!(run.read(bytes_of_block(2), 7 * BLOCK, u64::MAX, Duration::ZERO), None);
    }

    #[test]
    fn scattered_reads_are_not_met_ahead() {
        let reads = (0..1000).map(|step| bytes_of_block(step * 7919 % 10_000));
        assert!(proposals(SIZE, u64::MAX, reads).is_empty());
    }
}
