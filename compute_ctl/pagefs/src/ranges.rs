//! A set of bytes, kept as ranges.

use std::collections::BTreeMap;
use std::ops::Range;

/// A set of `u64` that is cheap when its members lie together: about 26 bytes of memory for each
/// range.
///
/// The worst case is a relation of which every second page has been read: 1.7 MB for each GiB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet {
    /// The end of each range by its start. Ranges are not empty, and neither overlap nor touch.
    ranges: BTreeMap<u64, u64>,
}

impl RangeSet {
    /// Whether nothing is in the set.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// What `range` has in common with the set, in order.
    pub fn overlap(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        let Range { start, end } = range;
        // A range that begins before `start` may reach into it. `range()` on an inverted range
        // would panic.
        let reaching = self
            .ranges
            .range(..start)
            .next_back()
            .filter(|(_, reach)| **reach > start && start < end);
        let inside = self.ranges.range(start..end.max(start));
        reaching.into_iter().chain(inside).map(move |(from, to)| start.max(*from)..end.min(*to))
    }

    /// Whether `range` has anything in common with the set.
    pub fn intersects(&self, range: Range<u64>) -> bool {
        self.overlap(range).next().is_some()
    }

    /// Adds all of `range`.
    pub fn insert(&mut self, range: Range<u64>) {
        let Range { mut start, mut end } = range;
        if start >= end {
            return;
        }

        // Merge the ranges that overlap or touch this one, from the right.
        while let Some((from, to)) =
            self.ranges.range(..=end).next_back().map(|(from, to)| (*from, *to))
        {
            if to < start {
                break;
            }
            self.ranges.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.ranges.insert(start, end);
    }

    /// Takes all of `range` out.
    pub fn remove(&mut self, range: Range<u64>) {
        let Range { start, end } = range;
        if start >= end {
            return;
        }

        while let Some((from, to)) =
            self.ranges.range(..end).next_back().map(|(from, to)| (*from, *to))
        {
            if to <= start {
                break;
            }
            self.ranges.remove(&from);
            if to > end {
                self.ranges.insert(end, to);
            }
            if from < start {
                self.ranges.insert(from, start);
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The model is one bool for each number.
        #[test]
        fn behaves_as_a_set_of_numbers(steps: Vec<(bool, u8, u8)>, asked: (u8, u8)) {
            let mut set = RangeSet::default();
            let mut model = [false; 256];
            for (add, start, end) in steps {
                let range = u64::from(start)..u64::from(end);
                if add { set.insert(range) } else { set.remove(range) }
                (start..end).for_each(|at| model[usize::from(at)] = add);
            }

            let numbers = |range: Range<u64>| {
                set.overlap(range).flatten().map(|at| at as usize).collect::<Vec<_>>()
            };
            let expected = |range: Range<usize>| range.filter(|at| model[*at]).collect::<Vec<_>>();
            prop_assert_eq!(numbers(0..256), expected(0..256));
            prop_assert_eq!(
                numbers(asked.0.into()..asked.1.into()),
                expected(asked.0.into()..asked.1.into())
            );

            let ranges: Vec<_> = set.overlap(0..256).collect();
            prop_assert!(
                ranges.windows(2).all(|pair| pair[0].end < pair[1].start),
                "ranges touch: {ranges:?}"
            );
        }
    }
}
