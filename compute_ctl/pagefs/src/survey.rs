//! What all files of a mount have on the local disk, and which of it is evicted first: what was
//! used longest ago.

use crate::chunk::{ChunkNumber, Millis};

/// The number of groups in [`Survey::by_last_use`].
const GROUPS: u64 = 32;
/// Bounds the work that [`Survey::next_written`] causes: 1 GiB.
const NEXT_CHUNKS_MAX: usize = 4096;

/// The space that one chunk takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkUse {
    /// Which chunk of its file it is.
    pub number: ChunkNumber,
    /// When it was last read or written.
    pub used_at: Millis,
    /// Bytes that can be evicted at once.
    pub clean: u64,
    /// Bytes that can be compared now, and then probably be evicted.
    pub comparable: u64,
    /// Bytes that the pageserver does not have, or has not had in several comparisons.
    pub unevictable: u64,
    /// Bytes of kept differences.
    pub differences: u64,
}

/// The chunks of all files. `F` names a file.
#[derive(Clone, Debug)]
pub struct Survey<F> {
    /// Those with evictable bytes, the least recently used first.
    evictable: Vec<(F, ChunkUse)>,
    /// Bytes that cannot be evicted now, including differences.
    pub unevictable_bytes: u64,
    /// Bytes of kept differences.
    pub difference_bytes: u64,
}

impl<F> FromIterator<(F, ChunkUse)> for Survey<F> {
    fn from_iter<I: IntoIterator<Item = (F, ChunkUse)>>(chunks: I) -> Survey<F> {
        let mut survey =
            Survey { evictable: Vec::new(), unevictable_bytes: 0, difference_bytes: 0 };
        for (file, chunk) in chunks {
            survey.unevictable_bytes += chunk.unevictable + chunk.differences;
            survey.difference_bytes += chunk.differences;
            if chunk.clean + chunk.comparable > 0 {
                survey.evictable.push((file, chunk));
            }
        }

        // Stable: chunks of the same age stay in the order of their files.
        survey.evictable.sort_by_key(|(_, chunk)| chunk.used_at);
        survey
    }
}

impl<F> Survey<F> {
    /// The least recently used chunks, as many as it takes to free `bytes`.
    pub fn victims(&self, bytes: u64) -> &[(F, ChunkUse)] {
        let mut freed = 0;
        let needed = self.evictable.iter().take_while(|(_, chunk)| {
            let is_needed = freed < bytes;
            freed += chunk.clean + chunk.comparable;
            is_needed
        });
        &self.evictable[..needed.count()]
    }

    /// The chunks with clean blocks, the least recently used first. They have to go while written
    /// blocks wait for the pageserver.
    pub fn clean(&self) -> impl Iterator<Item = &(F, ChunkUse)> {
        self.evictable.iter().filter(|(_, chunk)| chunk.clean > 0)
    }

    /// The chunks with written blocks in the half of the cache that goes next. There are none until
    /// one of them is in the first quarter, so that they come in large batches.
    pub fn next_written(&self) -> impl Iterator<Item = &(F, ChunkUse)> {
        let is_written = |(_, chunk): &&(F, ChunkUse)| chunk.comparable > 0;
        let next = &self.evictable[..self.evictable.len().div_ceil(2).min(NEXT_CHUNKS_MAX)];
        let is_due = next[..next.len().div_ceil(2)].iter().any(|chunk| is_written(&chunk));
        next.iter().filter(move |chunk| is_due && is_written(chunk))
    }

    /// The chunks that count as not evictable, and whose next comparison is due.
    pub fn retries(&self) -> impl Iterator<Item = &(F, ChunkUse)> {
        self.evictable.iter().filter(|(_, chunk)| chunk.comparable > 0 && chunk.unevictable > 0)
    }

    /// The evictable bytes in groups of about the same size, each with the time of its last use.
    pub fn by_last_use(&self) -> Vec<(Millis, u64)> {
        let bytes_of = |chunk: &ChunkUse| chunk.clean + chunk.comparable;
        let total: u64 = self.evictable.iter().map(|(_, chunk)| bytes_of(chunk)).sum();

        let mut groups: Vec<(Millis, u64)> = Vec::new();
        for (_, chunk) in &self.evictable {
            match groups.last_mut() {
                Some(last) if last.1 < total.div_ceil(GROUPS) => {
                    *last = (chunk.used_at, last.1 + bytes_of(chunk))
                }
                _ => groups.push((chunk.used_at, bytes_of(chunk))),
            }
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_goes_first_and_no_more_than_needed() {
        let chunk = |used_at, clean, comparable, unevictable| ChunkUse {
            number: 0,
            used_at,
            clean,
            comparable,
            unevictable,
            differences: 1,
        };
        let survey = Survey::from_iter([
            ("hot", chunk(9, 10, 0, 0)),
            ("unlogged", chunk(1, 0, 0, 10)),
            ("written", chunk(2, 0, 10, 0)),
            ("read", chunk(3, 10, 0, 0)),
        ]);

        let names = |bytes| Vec::from_iter(survey.victims(bytes).iter().map(|(name, _)| *name));
        assert!(names(0).is_empty());
        assert_eq!(names(10), ["written"]);
        assert_eq!(names(11), ["written", "read"]);
        assert_eq!(names(1000), ["written", "read", "hot"]);
        assert_eq!(Vec::from_iter(survey.clean().map(|(name, _)| *name)), ["read", "hot"]);
        assert_eq!(survey.by_last_use(), [(2, 10), (3, 10), (9, 10)]);
        assert_eq!((survey.unevictable_bytes, survey.difference_bytes), (14, 4));
    }
}
