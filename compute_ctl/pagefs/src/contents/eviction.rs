//! How local blocks become remote again, and how their differences are forgotten.
//!
//! - A clean block can go at any time: [`Contents::evict_clean`].
//! - A written block goes after a comparison with the pageserver's version, from
//!   [`Contents::begin_comparison`] to [`Contents::evict_compared`]. Any use of its chunk in
//!   between makes the comparison void.
//! - Its difference goes once no transaction needs it: [`Contents::forget`].
//! - A written block whose difference no transaction would need counts as clean, so it needs no
//!   comparison: [`Contents::mark_clean`].
//!
//! The differences of a chunk lie together in a second local file, at [`Contents::slot`].

use std::ops::Range;

use types::{BlockNumber, Lsn};

use super::Contents;
use crate::chunk::{
    self, CHUNK_BYTES, Chunk, ChunkNumber, Millis, bytes_in, bytes_of_block, bytes_of_chunk,
    halves_of, touched_blocks, whole_blocks,
};
use crate::difference::{Differences, Verdict};
use crate::scratch::Extent;
use crate::survey::ChunkUse;

/// After this many comparisons, a block counts as one that cannot be evicted. Fewer may only have
/// come before its WAL was committed.
const FAILURES_OF_UNEVICTABLE: u8 = 3;

/// Names a chunk that is not in use, for as long as that stays so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unused {
    /// Which chunk it is.
    pub number: ChunkNumber,
    /// Its file's count of uses when it was named.
    stamp: u64,
}

/// Written blocks that are being compared with the pageserver's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// Their chunk.
    pub chunk: Unused,
    /// They are wholly local.
    pub blocks: Vec<BlockNumber>,
    /// The pageserver may still have versions of them from before a truncation.
    pub was_truncated: bool,
}

/// What has to be done to the local files before their lock is released.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Evicted {
    /// These bytes of the local file are not needed any more.
    pub holes: Vec<Range<u64>>,
    /// The new content of the chunk's [slot](Contents::slot), if it has changed.
    pub differences: Option<Vec<u8>>,
}

impl Contents {
    /// The space that each chunk takes. Written blocks can be compared only if the file
    /// `is_logged`: if it is the main fork of a logged relation (hazard H-S25).
    pub fn uses(&self, is_logged: bool, now: Millis) -> impl Iterator<Item = ChunkUse> + '_ {
        self.chunks.iter().map(move |chunk| {
            let written = bytes_in(chunk.resident & !chunk.clean());
            let is_stuck = !is_logged || chunk.changes.failures >= FAILURES_OF_UNEVICTABLE;
            let spillable = bytes_in(whole_blocks(chunk.resident) & !chunk.clean());
            ChunkUse {
                number: chunk.number,
                used_at: chunk.used_at,
                clean: bytes_in(chunk.clean()),
                comparable: if is_logged && chunk.is_due(now) { written } else { 0 },
                unevictable: if is_stuck { written } else { 0 },
                differences: chunk.difference_bytes(),
                spillable: chunk.difference_bytes() + if is_stuck { spillable } else { 0 },
            }
        })
    }

    /// A chunk, unless it is being read or fetched.
    fn idle(&self, number: ChunkNumber) -> Option<&Chunk> {
        let bytes = bytes_of_chunk(number);
        let is_read = |blocks: &Range<u64>| blocks.start < bytes.end && bytes.start < blocks.end;
        let is_busy = self.reading.iter().any(is_read) || self.fetching.intersects(bytes.clone());
        if is_busy { None } else { self.chunks.get(number) }
    }

    /// Whether the chunk has not been used since it was named.
    pub fn is_unused(&self, Unused { number, stamp }: Unused) -> bool {
        self.idle(number).is_some_and(|chunk| !chunk.was_used_since(stamp, self.stamp))
    }

    /// Evicts the clean blocks of a chunk. Returns the bytes of the local file that are not needed
    /// any more.
    pub fn evict_clean(&mut self, number: ChunkNumber) -> Vec<Range<u64>> {
        let clean = self.idle(number).map_or(0, Chunk::clean);
        self.change(number, |chunk| chunk.release(clean));

        let holes = chunk::ranges(number, clean);
        holes.iter().for_each(|hole| self.remote.insert(hole.clone()));
        holes
    }

    /// The written blocks of a chunk, unless that is in use. The caller reads them from the local
    /// file afterwards.
    pub fn begin_comparison(&self, number: ChunkNumber) -> Option<Comparison> {
        let chunk = self.idle(number)?;
        let written = touched_blocks(chunk.changes.written) & !touched_blocks(chunk.unverified);
        let blocks =
            chunk::blocks(number, written).filter(|block| self.has_whole(*block)).collect();
        let chunk = Unused { number, stamp: self.stamp };
        Some(Comparison { chunk, blocks, was_truncated: self.was_truncated })
    }

    /// Evicts the blocks that have a verdict, if their chunk is still unused. The pageserver has
    /// answered as of `lsn`. `kept` are the differences that the chunk has so far.
    pub fn evict_compared(
        &mut self,
        chunk: Unused,
        verdicts: Vec<(BlockNumber, Verdict)>,
        lsn: Lsn,
        mut kept: Differences,
        now: Millis,
    ) -> Evicted {
        if !self.is_unused(chunk) {
            return Evicted::default();
        }

        let mut evicted = 0;
        let mut has_changed = false;
        for (block, verdict) in verdicts {
            evicted |= chunk::locate(block).1;
            has_changed |= kept.0.remove(&block).is_some();
            if verdict != Verdict::Zeros {
                self.remote.insert(bytes_of_block(block));
            }
            if let Verdict::Differs(difference) = verdict {
                kept.0.insert(block, difference);
                has_changed = true;
            }
        }

        self.evicted_lsn = self.evicted_lsn.max(lsn);
        let differences = has_changed.then(|| kept.encode());
        self.extents.remove(chunk.number, evicted);
        let spilled = self.extents.live(chunk.number, Extent::has_differences);
        self.change_and_stamp(chunk.number, |chunk| {
            chunk.release(evicted);
            chunk.changes.with_difference &= !evicted;
            if let Some(bytes) = &differences {
                chunk.changes.with_difference = halves_of(kept.0.keys()) | spilled;
                chunk.changes.differences_len = bytes.len() as u32;
            }
            if chunk.changes.written != 0 {
                chunk.note_failure(now);
            }
        });
        Evicted { holes: chunk::ranges(chunk.number, evicted), differences }
    }

    /// The bytes of the second local file that are set aside for the differences of a chunk.
    pub fn slot(number: ChunkNumber) -> Range<u64> {
        // A difference may be a little longer than its page.
        2 * u64::from(number) * CHUNK_BYTES..2 * (u64::from(number) + 1) * CHUNK_BYTES
    }

    /// The local differences of the chunks that `blocks` lie in. `read` returns bytes of the second
    /// local file.
    pub fn differences<E: From<crate::Damaged>>(
        &self,
        blocks: &[BlockNumber],
        mut read: impl FnMut(Range<u64>) -> Result<Vec<u8>, E>,
    ) -> Result<Differences, E> {
        let mut all = Differences::default();
        for neighbours in blocks.chunk_by(|a, b| chunk::locate(*a).0 == chunk::locate(*b).0) {
            let number = chunk::locate(neighbours[0]).0;
            let has_any = |chunk: &&Chunk| {
                chunk.changes.with_difference != 0 && chunk.changes.differences_len != 0
            };
            let Some(chunk) = self.chunks.get(number).filter(has_any) else { continue };

            let start = Contents::slot(number).start;
            let stored = Differences::decode(&read(
                start..start + u64::from(chunk.changes.differences_len),
            )?)?;
            // The others were cut off.
            let counts =
                |block: &BlockNumber| chunk.changes.with_difference & chunk::locate(*block).1 != 0;
            all.0.extend(stored.0.into_iter().filter(|(block, _)| counts(block)));
        }
        Ok(all)
    }

    /// The chunks that consist of nothing but differences.
    pub fn forgettable(&self) -> Vec<Unused> {
        let is_old = |chunk: &&Chunk| chunk.resident == 0 && self.idle(chunk.number).is_some();
        let old = self.chunks.iter().filter(is_old);
        old.map(|chunk| Unused { number: chunk.number, stamp: self.stamp }).collect()
    }

    /// Forgets the differences of a chunk, if that is still unused. Returns whether it did.
    ///
    /// Since [`Contents::forgettable`] has named the chunk, the kernel must have dropped it from
    /// its cache, so that Postgres never gets halves of two versions. The transactions that ran
    /// after that must have ended before `lsn` (hazard H-S26).
    pub fn forget(&mut self, chunk: Unused, lsn: Lsn) -> bool {
        let is_unused = self.is_unused(chunk);
        if is_unused {
            self.evicted_lsn = self.evicted_lsn.max(lsn);
            let forgotten = self.change(chunk.number, std::mem::take).changes.with_difference;
            self.extents.remove(chunk.number, forgotten);
        }
        is_unused
    }

    /// As [`Contents::begin_comparison`], with only those blocks that could be marked as clean.
    pub fn begin_marking(&self, number: ChunkNumber) -> Option<Comparison> {
        let chunk = self.idle(number)?;
        let fit = whole_blocks(chunk.summed & !chunk.changes.split);
        let mut written = self.begin_comparison(number)?;
        written.blocks.retain(|block| fit & chunk::locate(*block).1 != 0);
        Some(written)
    }

    /// Lets `written` blocks count as clean until their next use, if their chunk is still unused.
    /// Returns whether it did. They must be logged, and the rules of [`Contents::forget`] apply.
    pub fn mark_clean(&mut self, written: &Comparison, lsn: Lsn) -> bool {
        if !self.is_unused(written.chunk) {
            return false;
        }
        let halves = halves_of(&written.blocks);
        self.evicted_lsn = self.evicted_lsn.max(lsn);
        self.extents.remove(written.chunk.number, halves);
        self.change_and_stamp(written.chunk.number, |chunk| {
            chunk.unverified |= halves;
            chunk.changes.with_difference &= !halves;
        });
        true
    }
}
