//! What all files of a mount have on the local disk, and which of it is evicted first: what was
//! used longest ago. A survey's memory is bounded, however many chunks there are.

use crate::chunk::{BLOCK, ChunkNumber, Millis};

/// The number of groups in [`Survey::by_last_use`].
const GROUPS: u64 = 32;
/// Bounds the work that [`Survey::next_written`] causes: 1 GiB.
const NEXT_CHUNKS_MAX: usize = 4096;
/// One round of eviction takes no more chunks: 16 GiB of full ones, or 512 MiB of single blocks.
const VICTIMS_MAX: usize = 1 << 16;
/// Chunks that are compared again in one round while the cache is within its limit.
const RETRIES_MAX: usize = 256;
/// The ages of all chunks are estimated from half as many as this, or more.
const SAMPLES_MAX: usize = 4096;
/// So much stays local even on a full disk, where it would gain little to spill busy sequences.
const UNSPILLED_MIN: u64 = 16 << 20;
/// The least and the most that one round spills.
const SPILL_MIN: u64 = 4 << 20;
const SPILL_MAX: u64 = 128 << 20;
/// Stands for the last use of the hottest chunks, which go last however fast a scan brings others.
pub const HOTTEST: Millis = Millis::MAX;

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
    /// Those of the last two that could go to a scratch object.
    pub spillable: u64,
}

impl ChunkUse {
    fn evictable(&self) -> u64 {
        self.clean + self.comparable
    }
}

/// The least recently used of the chunks that it was shown.
#[derive(Clone, Debug)]
struct Oldest<F> {
    count: usize,
    /// Up to twice `count` of them.
    chunks: Vec<(F, ChunkUse)>,
    /// It has `count` chunks that were not used after this.
    newest: Option<Millis>,
}

impl<F: Copy> Oldest<F> {
    fn new(count: usize) -> Oldest<F> {
        Oldest { count, chunks: Vec::new(), newest: (count == 0).then_some(0) }
    }

    fn add(&mut self, file: F, chunk: ChunkUse) {
        if self.newest.is_none_or(|newest| chunk.used_at < newest) {
            self.chunks.push((file, chunk));
            if self.chunks.len() == 2 * self.count {
                self.sort();
                self.newest = self.chunks.last().map(|(_, chunk)| chunk.used_at);
            }
        }
    }

    fn sort(&mut self) {
        // Stable: chunks of the same age stay in the order of their files.
        self.chunks.sort_by_key(|(_, chunk)| chunk.used_at);
        self.chunks.truncate(self.count);
    }
}

/// The chunks of all files. `F` names a file.
#[derive(Clone, Debug)]
pub struct Survey<F> {
    /// Of those with evictable bytes, with clean blocks, with comparisons to repeat, and with bytes
    /// to spill.
    oldest: Oldest<F>,
    clean: Oldest<F>,
    retries: Oldest<F>,
    spillable: Oldest<F>,
    /// How many chunks have evictable bytes, and how many of those they have.
    count: usize,
    evictable_bytes: u64,
    /// The last use and the evictable bytes of every `stride`th of them.
    samples: Vec<(Millis, u64)>,
    stride: usize,
    /// The last use of any chunk but the hottest.
    newest: Millis,
    /// Bytes that cannot be evicted now, including differences.
    pub unevictable_bytes: u64,
    /// Bytes of kept differences.
    pub difference_bytes: u64,
}

impl<F: Copy> Survey<F> {
    /// Surveys all `chunks`, and keeps enough of them to free `bytes`.
    pub fn new(chunks: impl IntoIterator<Item = (F, ChunkUse)>, bytes: u64) -> Survey<F> {
        let victims = match bytes {
            0 => 0,
            _ => (bytes / BLOCK).clamp(NEXT_CHUNKS_MAX as u64, VICTIMS_MAX as u64) as usize,
        };
        let mut survey = Survey {
            oldest: Oldest::new(victims),
            clean: Oldest::new(victims),
            retries: Oldest::new(RETRIES_MAX),
            spillable: Oldest::new(victims),
            count: 0,
            evictable_bytes: 0,
            samples: Vec::new(),
            stride: 1,
            newest: 0,
            unevictable_bytes: 0,
            difference_bytes: 0,
        };
        chunks.into_iter().for_each(|(file, chunk)| survey.add(file, chunk));
        survey.oldest.sort();
        survey.clean.sort();
        survey.retries.sort();
        survey.spillable.sort();
        survey.samples.sort_by_key(|(used_at, _)| *used_at);
        survey
    }

    fn add(&mut self, file: F, chunk: ChunkUse) {
        self.unevictable_bytes += chunk.unevictable + chunk.differences;
        self.difference_bytes += chunk.differences;
        if chunk.used_at != HOTTEST {
            self.newest = self.newest.max(chunk.used_at);
        }
        if chunk.spillable > 0 {
            self.spillable.add(file, chunk);
        }
        if chunk.evictable() == 0 {
            return;
        }

        self.oldest.add(file, chunk);
        if chunk.clean > 0 {
            self.clean.add(file, chunk);
        }
        if chunk.comparable > 0 && chunk.unevictable > 0 {
            self.retries.add(file, chunk);
        }

        if self.count.is_multiple_of(self.stride) {
            self.samples.push((chunk.used_at, chunk.evictable()));
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples = self.samples.iter().copied().step_by(2).collect();
            self.stride *= 2;
        }
        self.count += 1;
        self.evictable_bytes += chunk.evictable();
    }
}

impl<F> Survey<F> {
    /// The least recently used chunks, as many as it takes to free `bytes`.
    pub fn victims(&self, bytes: u64) -> &[(F, ChunkUse)] {
        let mut freed = 0;
        let needed = self.oldest.chunks.iter().take_while(|(_, chunk)| {
            let is_needed = freed < bytes;
            freed += chunk.evictable();
            is_needed
        });
        &self.oldest.chunks[..needed.count()]
    }

    /// The least recently used chunks with clean blocks. They have to go if the disk runs short
    /// while written blocks wait for the pageserver.
    pub fn clean(&self) -> impl Iterator<Item = &(F, ChunkUse)> {
        self.clean.chunks.iter()
    }

    /// The chunks with written blocks in the half of the cache that goes next. There are none until
    /// one of them is in the first quarter, so that they come in large batches.
    pub fn next_written(&self) -> impl Iterator<Item = &(F, ChunkUse)> {
        let is_written = |(_, chunk): &&(F, ChunkUse)| chunk.comparable > 0;
        let oldest = &self.oldest.chunks;
        let next = &oldest[..self.count.div_ceil(2).min(NEXT_CHUNKS_MAX).min(oldest.len())];
        let is_due = next[..next.len().div_ceil(2)].iter().any(|chunk| is_written(&chunk));
        next.iter().filter(move |chunk| is_due && is_written(chunk))
    }

    /// The least recently used chunks that have to spill, so that what cannot be evicted takes at
    /// most half of a cache with this `limit`.
    pub fn to_spill(&self, limit: u64) -> impl Iterator<Item = &(F, ChunkUse)> {
        let excess = self.unevictable_bytes.saturating_sub(UNSPILLED_MIN.max(limit / 2));
        let mut left = if excess < SPILL_MIN { 0 } else { excess.min(SPILL_MAX) };
        self.spillable.chunks.iter().take_while(move |(_, chunk)| {
            let is_needed = left > 0;
            left = left.saturating_sub(chunk.spillable);
            is_needed
        })
    }

    /// Some of the chunks that count as not evictable, and whose next comparison is due.
    pub fn retries(&self) -> impl Iterator<Item = &(F, ChunkUse)> {
        self.retries.chunks.iter()
    }

    /// The evictable bytes in groups of about the same size, each with the time of its last use.
    pub fn by_last_use(&self) -> Vec<(Millis, u64)> {
        let sampled: u64 = self.samples.iter().map(|(_, bytes)| bytes).sum();
        let mut groups: Vec<(Millis, u64)> = Vec::new();
        for (used_at, bytes) in &self.samples {
            let used_at = (self.newest + 1).min(*used_at);
            match groups.last_mut() {
                Some(last) if last.1 < sampled.div_ceil(GROUPS) => {
                    *last = (used_at, last.1 + bytes)
                }
                _ => groups.push((used_at, *bytes)),
            }
        }

        let share =
            |bytes| u128::from(self.evictable_bytes) * u128::from(bytes) / u128::from(sampled);
        groups.into_iter().map(|(used_at, bytes)| (used_at, share(bytes) as u64)).collect()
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
            spillable: 0,
        };
        let survey = Survey::new(
            [
                ("hot", chunk(HOTTEST, 10, 0, 0)),
                ("unlogged", chunk(1, 0, 0, 10)),
                ("written", chunk(2, 0, 10, 0)),
                ("read", chunk(3, 10, 0, 0)),
            ],
            1,
        );

        let names = |bytes| Vec::from_iter(survey.victims(bytes).iter().map(|(name, _)| *name));
        assert!(names(0).is_empty());
        assert_eq!(names(10), ["written"]);
        assert_eq!(names(11), ["written", "read"]);
        assert_eq!(names(1000), ["written", "read", "hot"]);
        assert_eq!(Vec::from_iter(survey.clean().map(|(name, _)| *name)), ["read", "hot"]);
        assert_eq!(survey.by_last_use(), [(2, 10), (3, 10), (4, 10)]);
        assert_eq!((survey.unevictable_bytes, survey.difference_bytes), (14, 4));
    }

    #[test]
    fn the_oldest_of_what_cannot_be_evicted_spill_until_the_rest_takes_half_of_the_cache() {
        const MIB: u64 = 1 << 20;
        let chunk = |used_at: u64| ChunkUse {
            number: 0,
            used_at,
            clean: 0,
            comparable: 0,
            unevictable: MIB,
            differences: 0,
            spillable: if used_at < 10 { 0 } else { MIB },
        };
        let survey = Survey::new((0..100).rev().map(|used_at| (used_at, chunk(used_at))), 1);
        let spilled = |limit| survey.to_spill(limit * MIB).map(|(used_at, _)| *used_at);
        assert!(spilled(120).eq(10..50) && spilled(0).eq(10..94));
        assert_eq!(spilled(196).count(), 0, "that would be a tiny object");
    }

    #[test]
    fn a_million_chunks_take_little_memory_and_the_oldest_are_found() {
        const COUNT: u64 = 1_000_003;
        let chunk = |at: u64| ChunkUse {
            number: 0,
            used_at: at * 7919 % COUNT,
            clean: BLOCK,
            comparable: 0,
            unevictable: 0,
            differences: 0,
            spillable: 0,
        };
        let survey = Survey::new((0..COUNT).map(|at| ((), chunk(at))), 5000 * BLOCK);

        let victims = survey.victims(5000 * BLOCK).iter().map(|(_, chunk)| chunk.used_at);
        assert!(victims.eq(0..5000));
        assert!(survey.oldest.chunks.capacity() < 20_000 && survey.samples.len() < SAMPLES_MAX);

        let mut older = 0;
        for (used_at, bytes) in survey.by_last_use() {
            older += bytes / BLOCK;
            assert!(older.abs_diff(used_at) < COUNT / 50, "{older} chunks up to {used_at}");
        }
        assert!(COUNT - older <= GROUPS);
    }
}
