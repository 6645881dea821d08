//! The versions that a read needs, gathered from the newest layer down: those of one key, or one of
//! each key in a range.

use types::{Key, Lsn};

use crate::key_lsn::{KeyLsn, Span};
use crate::{Value, Version};

/// The most parts that are asked for at once for one key (hazard H-S34).
const SKIPS_MAX: u8 = 32;

/// One key of a read, and the versions found so far.
pub struct Search {
    /// The key to find.
    pub key: Key,
    /// Only versions above this LSN count.
    pub floor: Lsn,
    /// Newest first.
    found: Vec<Version>,
    /// How many parts it has gone on without, because they are being fetched.
    skips: u8,
}

impl Search {
    /// A search that has found nothing yet.
    pub const fn new(key: Key, floor: Lsn) -> Search {
        Search { key, floor, found: Vec::new(), skips: 0 }
    }

    /// Goes on without a part that is being fetched. From here on the search only finds out what
    /// else to fetch, and has no result.
    pub const fn skip(&mut self) {
        self.skips = self.skips.saturating_add(1);
    }

    /// The same for a part that probably has a whole value, so that nothing older is fetched.
    pub const fn skip_all(&mut self) {
        self.skips = SKIPS_MAX;
    }

    /// Whether it has gone on without some part.
    pub const fn has_skipped(&self) -> bool {
        self.skips > 0
    }

    /// The span of the versions that count for a reader at `at`.
    pub fn span(&self, at: Lsn) -> Span {
        KeyLsn::new(&self.key, self.floor).next()..KeyLsn::new(&self.key, at).next()
    }

    /// Whether no older version is to be looked at. Usually a whole value was found then.
    pub fn is_done(&self) -> bool {
        self.skips >= SKIPS_MAX || self.found.last().is_some_and(|version| version.value.is_whole())
    }

    /// Whether older versions up to `at` may still count.
    pub fn continues(&self, at: Lsn) -> bool {
        !self.is_done() && self.floor < at
    }

    /// Takes the next older version. Returns whether the search is done.
    ///
    /// Versions can be stored in two layers, as deltas in one and as a whole value in the other.
    /// Each counts once. A whole value replaces the deltas up to its LSN, because the value on
    /// which those build may be gone.
    pub fn add(&mut self, lsn: Lsn, value: &Value) -> bool {
        if value.is_whole() {
            self.found.truncate(self.found.partition_point(|newer| newer.lsn > lsn));
        }
        if self.found.last().is_none_or(|last| last.lsn > lsn) {
            self.found.push(Version { lsn, value: value.clone() });
        }
        self.is_done()
    }

    /// The versions found, oldest first.
    pub fn into_versions(mut self) -> Vec<Version> {
        assert!(!self.has_skipped(), "a search that has skipped a part may lack versions");
        self.found.reverse();
        self.found
    }
}

/// The newest whole version of each of the first keys in a range.
pub struct Scan {
    /// The span that is left to scan. Once the result is full, keys after its last one do not
    /// matter.
    pub span: Span,
    /// The maximum number of keys in the result.
    pub limit: usize,
    /// In the order of the keys.
    pub found: Vec<(Key, Version)>,
}

impl Scan {
    /// Adds what an older layer has in `span`: at least its first `limit` keys, in order.
    pub fn add(&mut self, older: impl IntoIterator<Item = (Key, Version)>) {
        self.found.extend(older);
        // The stable sort merges the two runs, and leaves the newer version of a key in front.
        self.found.sort_by_key(|(key, _)| *key);
        self.found.dedup_by_key(|(key, _)| *key);
        self.found.truncate(self.limit);

        if self.found.len() == self.limit
            && let Some((last, _)) = self.found.last()
        {
            self.span.end = KeyLsn::new(last, Lsn::INVALID);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A child has copies of two deltas. Its ancestor has since merged them with the value before
    /// them.
    #[test]
    fn a_whole_value_replaces_the_deltas_that_it_contains() {
        let delta = Value::Delta("delta".into());
        let whole = Value::Whole("whole".into());
        let mut search = Search::new(Key::MIN, Lsn::INVALID);

        assert!([9, 7, 5, 7, 5].iter().all(|lsn| !search.add(Lsn(*lsn), &delta)));
        assert!(search.add(Lsn(7), &whole));
        assert_eq!(
            search.into_versions(),
            [Version { lsn: Lsn(7), value: whole }, Version { lsn: Lsn(9), value: delta }]
        );
    }
}
