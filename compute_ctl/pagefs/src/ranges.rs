//! A set of bytes, kept as ranges.

use std::ops::Range;

use crate::vectors;

/// A set of `u64` that is cheap when its members lie together: 16 bytes of memory for each range.
///
/// The worst case is a file of 1 GiB of which every second page has been read. It takes 1 MiB, and
/// a change moves half of that on average, which is little beside the fetch of a page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet {
    /// In order. They are not empty, and neither overlap nor touch.
    ranges: Vec<Range<u64>>,
}

impl RangeSet {
    /// Whether nothing is in the set.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// What `range` has in common with the set, in order.
    pub fn overlap(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        let overlapping = self.ranges[self.overlapping(&range)].iter();
        overlapping.map(move |own| range.start.max(own.start)..range.end.min(own.end))
    }

    /// Whether `range` has anything in common with the set.
    pub fn intersects(&self, range: Range<u64>) -> bool {
        !self.overlapping(&range).is_empty()
    }

    /// Adds all of `range`.
    pub fn insert(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let touching =
            self.overlapping(&(range.start.saturating_sub(1)..range.end.saturating_add(1)));
        let merged = match &self.ranges[touching.clone()] {
            [] => range,
            [first, .., last] | [first @ last] => {
                range.start.min(first.start)..range.end.max(last.end)
            }
        };
        self.replace(touching, &[merged]);
    }

    /// Takes all of `range` out.
    pub fn remove(&mut self, range: Range<u64>) {
        let indexes = self.overlapping(&range);
        if let [first, .., last] | [first @ last] = &self.ranges[indexes.clone()] {
            let rests = [first.start..range.start, range.end..last.end];
            let kept = usize::from(rests[0].is_empty())..2 - usize::from(rests[1].is_empty());
            self.replace(indexes, &rests[kept]);
        }
    }

    /// The indexes of the ranges that have a member of `range`.
    fn overlapping(&self, range: &Range<u64>) -> Range<usize> {
        if range.is_empty() {
            return 0..0;
        }
        self.ranges.partition_point(|own| own.end <= range.start)
            ..self.ranges.partition_point(|own| own.start < range.end)
    }

    fn replace(&mut self, indexes: Range<usize>, new: &[Range<u64>]) {
        if new.len() > indexes.len() {
            vectors::reserve_one(&mut self.ranges);
        }
        self.ranges.splice(indexes, new.iter().cloned());
        vectors::shrink(&mut self.ranges);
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
