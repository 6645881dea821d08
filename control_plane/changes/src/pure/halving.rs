//! What a search for a commit keeps in memory: some of the commits, and the answers.

use ring::digest::{Context, SHA256};

use super::event::{Answer, Values};

/// The rows of an answer that are shown.
const SHOWN_ROWS_MAX: usize = 20;

/// Every item of a long sequence, or every second, or every fourth.
pub struct Thinned<T> {
    pub items: Vec<T>,
    /// The distance between two of them.
    pub stride: u64,
    seen: u64,
    len_max: usize,
}

impl<T> Thinned<T> {
    pub fn new(len_max: usize) -> Thinned<T> {
        Thinned { items: Vec::new(), stride: 1, seen: 0, len_max }
    }

    pub fn push(&mut self, item: T) {
        if self.seen.is_multiple_of(self.stride) {
            self.items.push(item);
        }
        self.seen += 1;
        if self.items.len() > self.len_max {
            self.items = std::mem::take(&mut self.items).into_iter().step_by(2).collect();
            self.stride *= 2;
        }
    }
}

/// An answer of any length. The order of its rows does not count (hazard H-R17).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    pub answer: Answer,
    /// The sum of the hashes of all rows.
    sum: u128,
}

impl Digest {
    pub fn add(&mut self, row: Values) {
        let mut hash = Context::new(&SHA256);
        for value in &row {
            hash.update(&value.as_ref().map_or(u64::MAX, |text| text.len() as u64).to_le_bytes());
            hash.update(value.as_deref().unwrap_or_default().as_bytes());
        }
        let first = hash.finish().as_ref().first_chunk().copied().unwrap_or_default();
        self.sum = self.sum.wrapping_add(u128::from_le_bytes(first));

        let Answer { rows, count, .. } = &mut self.answer;
        *count += 1;
        rows.insert(rows.partition_point(|other| *other <= row), row);
        rows.truncate(SHOWN_ROWS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_sequence_is_thinned_evenly() {
        let mut thinned = Thinned::new(4);
        (0..20).for_each(|item| thinned.push(item));
        assert_eq!((thinned.items, thinned.stride), (vec![0, 8, 16], 8));
    }

    #[test]
    fn each_row_of_an_answer_counts_and_their_order_does_not() {
        let digest = |rows: Vec<u32>| {
            let mut digest = Digest::default();
            rows.iter().for_each(|row| digest.add(vec![Some(format!("{row:03}"))]));
            digest
        };
        assert_eq!(digest((0..100).collect()), digest((0..100).rev().collect()));
        assert_ne!(digest((0..100).collect()), digest((0..99).chain([98]).collect()));
    }
}
