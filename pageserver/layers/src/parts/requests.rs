//! Which ranges share a request to the object store, and when a slow request is sent a second time.
//! Pure: no IO.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// Ranges are joined up to this length. One connection takes about twice the store's delay for it.
pub const REQUEST_BYTES_MAX: u64 = 4 << 20;
/// Ranges are joined across a gap of at most this many bytes.
const GAP_BYTES_MAX: u64 = 16 << 10;
/// The usual delay is the median of this many requests.
const SAMPLES: usize = 31;
/// The usual delay before there is a sample: that of Amazon S3.
const ASSUMED_DELAY: Duration = Duration::from_millis(30);
/// A request is slow after three times the usual delay, but not before this.
const SLOW_MIN: Duration = Duration::from_millis(10);
/// One request in this many may be repeated (hazard H-S34).
const REQUESTS_PER_REPEAT: u32 = 20;
/// Repeats that can be saved up.
const REPEATS_SAVED_MAX: u32 = 16;

/// Groups `wanted` into requests, in the order of their offsets.
pub fn join<T>(
    mut wanted: Vec<T>,
    range_of: impl Fn(&T) -> Range<u64>,
) -> Vec<(Range<u64>, Vec<T>)> {
    wanted.sort_by_key(|one| range_of(one).start);
    let mut requests: Vec<(Range<u64>, Vec<T>)> = Vec::new();
    for one in wanted {
        let range = range_of(&one);
        match requests.last_mut() {
            Some((joined, members))
                if range.start <= joined.end + GAP_BYTES_MAX
                    && range.end <= joined.end.max(joined.start + REQUEST_BYTES_MAX) =>
            {
                joined.end = joined.end.max(range.end);
                members.push(one);
            }
            _ => requests.push((range, vec![one])),
        }
    }
    requests
}

/// How long the last requests of queries took.
#[derive(Default)]
pub struct Delays {
    recent: VecDeque<Duration>,
    /// Answered requests that have not paid for a repeat yet.
    credit: u32,
}

impl Delays {
    /// Notes a request that was answered.
    pub fn add(&mut self, delay: Duration) {
        self.recent.truncate(SAMPLES - 1);
        self.recent.push_front(delay);
        self.credit = (self.credit + 1).min(REPEATS_SAVED_MAX * REQUESTS_PER_REPEAT);
    }

    /// How long a small request usually takes.
    pub fn usual(&self) -> Duration {
        let mut sorted = Vec::from(self.recent.clone());
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or(ASSUMED_DELAY)
    }

    /// After this time a request is worth repeating.
    pub fn slow(&self) -> Duration {
        SLOW_MIN.max(3 * self.usual())
    }

    /// Counts a repeat, if the budget allows one.
    pub fn take_repeat(&mut self) -> bool {
        self.credit.checked_sub(REQUESTS_PER_REPEAT).inspect(|left| self.credit = *left).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_share_a_request_of_limited_length() {
        let wanted =
            [3..4, 0..2, 1..3, 4..5, 9..20, 10..11].map(|mib| mib.start << 20..mib.end << 20);
        let requests = join(wanted.into(), Range::clone).into_iter();
        let requests = requests.map(|(range, all)| (range.start >> 20..range.end >> 20, all.len()));
        assert_eq!(Vec::from_iter(requests), [(0..4, 3), (4..5, 1), (9..20, 2)]);
    }

    #[test]
    fn one_request_in_twenty_is_repeated_at_most() {
        let mut delays = Delays::default();
        let repeats = (0..1000).filter(|number| {
            delays.add(Duration::from_millis(if number % 4 == 0 { 1000 } else { 20 }));
            delays.take_repeat()
        });
        assert_eq!(repeats.count(), 50);
        assert_eq!(delays.slow(), Duration::from_millis(60));
    }
}
