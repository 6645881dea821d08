//! Where each byte of one file is: on local disk, or only in the pageserver or a scratch object.
//!
//! ```text
//!  remote --- fetched, written or cut off --> local
//!  remote <-- evicted (`eviction`) ---------- local
//!  remote <-- spilled (`spilling`) ---------- local
//! ```
//! Local bytes are what the local file holds, where a hole counts as zeros. So a page that was cut
//! off and came back is local as well: it is a hole.
//!
//! A write may split a page, since the kernel writes back 4 KiB at a time (hazard H-P13). Bytes are
//! counted, not pages: the written half is no longer remote, and a page that arrives later fills
//! only the other half.
//!
//! Nothing is evicted from a chunk while it is being read or fetched. So a read that has found its
//! bytes local may take its time (hazard H-S2), and no answer of the pageserver is overtaken by a
//! write and an eviction (hazard H-S24).

pub mod eviction;
pub mod spilling;

use std::ops::Range;
use std::time::Duration;

use types::{BlockNumber, Lsn};

use crate::chunk::{
    self, BLOCK, Chunk, ChunkNumber, HALF, Halves, Millis, bytes_of_block, bytes_of_chunk,
    chunks_in, covered_halves, touched_blocks, touched_halves, whole_blocks,
};
use crate::chunks::Chunks;
use crate::ranges::RangeSet;
use crate::read_ahead::Runs;
use crate::scratch::Extents;
use crate::seal::SealedChunk;

/// What has to happen before a range can be read from the local file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Nothing.
    Local,
    /// Another request is fetching what is missing: plan again when something has arrived or
    /// failed.
    Wait,
    /// These blocks must be fetched. They count as being fetched until [`Contents::end_fetch`].
    Fetch(Vec<BlockNumber>),
}

/// The sealed halves among the bytes of a read that were never read since the start: the offset and
/// the checksum of each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checks(Vec<(u64, u32)>);

impl Checks {
    /// Whether there is nothing to check.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Those that do not fit `bytes`, which the local file has from `offset` on.
    pub fn failed(&self, offset: u64, bytes: &[u8]) -> Checks {
        let has_failed = |(at, sum): &(u64, u32)| {
            let half = bytes.get((at - offset) as usize..(at - offset + HALF) as usize);
            half.is_none_or(|half| crc32c::crc32c(half) != *sum)
        };
        Checks(self.0.iter().copied().filter(has_failed).collect())
    }
}

/// The size of a file, and where its bytes are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    size: u64,
    /// Bytes that only the pageserver or a scratch object has.
    remote: RangeSet,
    /// What scratch objects have. That counts in place of the pageserver's version.
    extents: Extents,
    /// Blocks that are being fetched, as whole blocks.
    fetching: RangeSet,
    /// The ranges that are being read.
    reading: Vec<Range<u64>>,
    /// The chunks that take space on disk.
    chunks: Chunks,
    /// The space that they take.
    disk_bytes: u64,
    /// Counts the uses of all chunks.
    stamp: u64,
    /// The pageserver has the evicted blocks from this LSN on.
    evicted_lsn: Lsn,
    has_changed: bool,
    /// The file has shrunk in this mount.
    was_truncated: bool,
    runs: Runs,
}

impl Contents {
    /// A file whose `blocks` pages only the pageserver has.
    pub fn remote(blocks: BlockNumber) -> Contents {
        let size = u64::from(blocks) * BLOCK;
        let mut remote = RangeSet::default();
        remote.insert(0..size);
        Contents { size, remote, ..Contents::default() }
    }

    /// A new, empty file. What the pageserver has under its name before `lsn` is another file's.
    pub fn created(lsn: Lsn) -> Contents {
        Contents { evicted_lsn: lsn, ..Contents::default() }
    }

    /// As [`Contents::handed_over`], without the blocks of which the standby has only a part: the
    /// rest would not fit it without the standby's differences.
    pub fn of_standby(size: u64, remote: &[Range<u64>]) -> Contents {
        let blocks = |range: &Range<u64>| {
            range.start / BLOCK * BLOCK..size.min(range.end.next_multiple_of(BLOCK))
        };
        Contents::handed_over(size, &Vec::from_iter(remote.iter().map(blocks)))
    }

    /// A file of `size` bytes that another mount has handed over. All of it is local, but for the
    /// ranges in `remote`, and counts as written.
    pub fn handed_over(size: u64, remote: &[Range<u64>]) -> Contents {
        let mut local = RangeSet::default();
        local.insert(0..size);
        let mut contents = Contents { size, ..Contents::default() };
        for range in remote {
            contents.remote.insert(range.clone());
            local.remove(range.clone());
        }

        local.overlap(0..size).for_each(|range| contents.note_written(&range, 0));
        contents
    }

    /// Hands the local file over to another mount: no page that still arrives goes into it, and
    /// none is evicted. Returns the ranges that it lacks.
    pub fn hand_over(&mut self) -> Vec<Range<u64>> {
        (self.chunks, self.disk_bytes) = Default::default();
        std::mem::take(&mut self.remote).overlap(0..u64::MAX).collect()
    }

    /// A file of `blocks` pages, of which the local file has those that were sealed.
    pub fn sealed(blocks: BlockNumber, sealed: &[SealedChunk]) -> Contents {
        let mut contents = Contents::remote(blocks);
        for SealedChunk { number, halves, written, sums } in sealed {
            // Postgres extends files by pages that it never logs.
            let kept = whole_blocks(halves & covered_halves(*number, &(0..contents.size)));
            contents.change(*number, |chunk| {
                for (index, sum) in chunk::indexes(*halves).zip(sums) {
                    chunk.set_sum(index, *sum);
                }
                (chunk.resident, chunk.unverified, chunk.changes.written) = (kept, kept, *written);
                chunk.release(!kept);
            });
            chunk::ranges(*number, kept)
                .into_iter()
                .for_each(|range| contents.remote.remove(range));
        }
        contents
    }

    /// As [`Contents::hand_over`], for the next start. Returns the blocks that have checksums.
    pub fn seal(&mut self) -> Vec<SealedChunk> {
        let seal = |chunk: &Chunk| {
            let halves = whole_blocks(chunk.summed);
            let spilled = self.extents.live(chunk.number, |_| true);
            SealedChunk {
                number: chunk.number,
                halves,
                // The next compute has neither differences nor extents.
                written: (chunk.changes.written | chunk.changes.with_difference | spilled) & halves,
                sums: chunk::indexes(halves).map(|index| chunk.sum(index)).collect(),
            }
        };

        let sealed = self.chunks.iter().map(seal).filter(|chunk| chunk.halves != 0).collect();
        self.hand_over();
        sealed
    }

    /// Size in bytes, as far as the kernel has told.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Whether anything was written, cut off or added since the start.
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// The space that the file and its differences take on the local disk.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// The pageserver must answer as of this LSN or a later one (hazard H-S24).
    pub fn evicted_lsn(&self) -> Lsn {
        self.evicted_lsn
    }

    /// The chunks with local blocks: the halves of those, and when the chunk was last used.
    pub fn in_use(&self) -> impl Iterator<Item = (ChunkNumber, Halves, Millis)> + '_ {
        let chunks = self.chunks.iter().filter(|chunk| chunk.resident != 0);
        chunks.map(|chunk| (chunk.number, touched_blocks(chunk.resident), chunk.used_at))
    }

    /// The blocks that were written and are wholly local.
    pub fn written_blocks(&self) -> impl Iterator<Item = BlockNumber> + '_ {
        let of_chunk =
            |chunk: &Chunk| chunk::blocks(chunk.number, touched_blocks(chunk.changes.written));
        self.chunks.iter().flat_map(of_chunk).filter(|block| self.has_whole(*block))
    }

    fn has_whole(&self, block: BlockNumber) -> bool {
        bytes_of_block(block).end <= self.size && self.is_local(bytes_of_block(block))
    }

    /// Notes that Postgres has used a chunk `at` this time, without a read that reached the mount.
    pub fn note_use(&mut self, number: ChunkNumber, at: Millis) {
        for chunk in self.chunks.range_mut(number..number.saturating_add(1)) {
            chunk.used_at = at.max(chunk.used_at);
        }
    }

    /// Begins a read of `range`. Returns the whole blocks that it lies in: none of them is evicted
    /// until [`Contents::end_read`].
    pub fn begin_read(&mut self, range: Range<u64>, now: Millis) -> Range<u64> {
        let blocks = range.start / BLOCK * BLOCK..range.end.div_ceil(BLOCK).saturating_mul(BLOCK);
        self.stamp += 1;
        for chunk in self.chunks.range_mut(chunks_in(&blocks)) {
            (chunk.used_at, chunk.stamp) = (now.max(chunk.used_at), self.stamp as u32);
        }

        self.reading.push(blocks.clone());
        blocks
    }

    /// The kernel has got its answer to the read of these `blocks`.
    pub fn end_read(&mut self, blocks: &Range<u64>) {
        if let Some(index) = self.reading.iter().position(|reading| reading == blocks) {
            self.reading.swap_remove(index);
        }
    }

    /// What a read of these `blocks` must check before it may use the local file.
    pub fn checks(&self, blocks: &Range<u64>) -> Checks {
        let of_chunk = |chunk: &Chunk| {
            let start = bytes_of_chunk(chunk.number).start;
            chunk::indexes(chunk.unverified & covered_halves(chunk.number, blocks))
                .map(|index| (start + u64::from(index) * HALF, chunk.sum(index)))
                .collect::<Vec<_>>()
        };
        Checks(self.chunks.range(chunks_in(blocks)).iter().flat_map(of_chunk).collect())
    }

    /// The [`Contents::checks`] of these `blocks` were made. If some have `failed`, the read has to
    /// begin again.
    ///
    /// Only damaged blocks are given up. Another read may have served one half of an intact block,
    /// and the pageserver's other half would not fit that. A half that was written during the read
    /// fails its check too, and is not damaged.
    pub fn checked(&mut self, blocks: &Range<u64>, failed: &Checks) {
        for (at, _) in &failed.0 {
            let block = bytes_of_block((at / BLOCK) as BlockNumber);
            let is_damaged = !self.checks(&(*at..at + HALF)).is_empty();
            if is_damaged {
                for number in chunks_in(&block) {
                    self.give_up_unverified(number, covered_halves(number, &block));
                }
            }
        }
        for number in chunks_in(blocks) {
            self.change(number, |chunk| chunk.unverified &= !covered_halves(number, blocks));
        }
    }

    fn give_up_unverified(&mut self, number: ChunkNumber, halves: Halves) {
        let lost = self.change(number, |chunk| {
            let lost = chunk.unverified & halves;
            chunk.release(lost);
            lost
        });
        chunk::ranges(number, lost).into_iter().for_each(|range| self.remote.insert(range));
    }

    /// Whether all of `range` can be read from the local file.
    pub fn is_local(&self, range: Range<u64>) -> bool {
        !self.remote.intersects(range)
    }

    /// Whether the first half of a block is local, and the second is not.
    pub fn has_only_first_half(&self, block: BlockNumber) -> bool {
        let bytes = bytes_of_block(block);
        self.is_local(bytes.start..bytes.start + HALF) && !self.is_local(bytes)
    }

    /// The blocks of which some byte within `range` is remote.
    pub fn missing(&self, range: Range<u64>) -> Vec<BlockNumber> {
        let mut blocks: Vec<BlockNumber> = Vec::new();
        for part in self.remote.overlap(range) {
            // Two parts may lie in the same block.
            let first =
                blocks.last().map_or(0, |last| u64::from(*last) + 1).max(part.start / BLOCK);
            blocks.extend((first..part.end.div_ceil(BLOCK)).map(|block| block as BlockNumber));
        }
        blocks
    }

    /// Says what to fetch before `range` can be read from the local file.
    pub fn plan(&mut self, range: Range<u64>) -> Plan {
        let missing = self.missing(range);
        let is_missing = !missing.is_empty();
        let blocks = self.plan_blocks(missing.into_iter());
        match (blocks.is_empty(), is_missing) {
            (false, _) => Plan::Fetch(blocks),
            (true, true) => Plan::Wait,
            (true, false) => Plan::Local,
        }
    }

    /// Whether a block is missing, and not on its way.
    pub fn needs(&self, block: BlockNumber) -> bool {
        let bytes = bytes_of_block(block);
        self.remote.intersects(bytes.clone()) && !self.fetching.intersects(bytes)
    }

    /// Those of `blocks` that it [needs](Contents::needs). They count as being fetched, as those of
    /// a [`Plan::Fetch`] do.
    pub fn plan_blocks(&mut self, blocks: impl Iterator<Item = BlockNumber>) -> Vec<BlockNumber> {
        let blocks: Vec<BlockNumber> = blocks.filter(|block| self.needs(*block)).collect();
        blocks.iter().for_each(|block| self.fetching.insert(bytes_of_block(*block)));
        blocks
    }

    /// Which parts of freshly fetched pages go into the local file, as
    /// `(offset in the pages laid end to end, bytes of the file)`. What was written or cut off
    /// while they were being fetched is not among them. The file must not change until
    /// [`Contents::arrived`].
    pub fn wanted(&self, blocks: &[BlockNumber]) -> Vec<(u64, Range<u64>)> {
        let mut wanted: Vec<(u64, Range<u64>)> = Vec::new();
        for (index, block) in blocks.iter().enumerate() {
            let page = bytes_of_block(*block);
            for part in self.remote.overlap(page.clone()) {
                let from = index as u64 * BLOCK + (part.start - page.start);
                match wanted.last_mut() {
                    Some((start, last))
                        if last.end == part.start && *start + (last.end - last.start) == from =>
                    {
                        last.end = part.end
                    }
                    _ => wanted.push((from, part)),
                }
            }
        }
        wanted
    }

    /// The wanted parts of these `pages`, which are those of `blocks`, are in the local file.
    pub fn arrived(&mut self, blocks: &[BlockNumber], pages: &[u8], now: Millis) {
        for (from, part) in self.wanted(blocks) {
            self.note_stored(
                part.start,
                &pages[from as usize..][..(part.end - part.start) as usize],
                now,
            );
            self.remote.remove(part);
        }
    }

    /// `blocks` are no longer being fetched, whether they have arrived or not.
    pub fn end_fetch(&mut self, blocks: &[BlockNumber]) {
        for block in blocks {
            self.fetching.remove(bytes_of_block(*block));
        }
    }

    /// `data` was written into the local file at `offset`.
    pub fn written(&mut self, offset: u64, data: &[u8], now: Millis) {
        let range = offset..offset + data.len() as u64;
        self.note_written(&range, now);
        self.note_stored(offset, data, now);

        self.size = self.size.max(range.end);
        self.remote.remove(range);
        self.has_changed = true;
    }

    /// Disk space was reserved for `range`. Unless `keep_size` is set, the file grows to cover it.
    pub fn allocated(&mut self, range: Range<u64>, keep_size: bool, now: Millis) {
        self.note_written(&(range.start.max(self.size)..range.end), now);
        if !keep_size && range.end > self.size {
            self.resized(range.end, now);
        }
    }

    /// The file now has `size` bytes. What was past them is gone for good: should the file grow
    /// again, it has zeros there.
    pub fn resized(&mut self, size: u64, now: Millis) {
        if size < self.size {
            self.was_truncated = true;
            // The rest of a block that is cut in two is no longer the pageserver's.
            self.note_written(&(size..size.next_multiple_of(BLOCK)), now);

            let cut = size.next_multiple_of(BLOCK)..u64::MAX;
            self.extents.cut(&cut);
            let numbers = self.chunks.range(chunks_in(&cut)).iter().map(|chunk| chunk.number);
            for number in Vec::from_iter(numbers.rev()) {
                self.touch(number, now, |chunk| {
                    chunk.release(covered_halves(number, &cut));
                    chunk.changes.with_difference &= !covered_halves(number, &cut);
                    if bytes_of_chunk(number).start >= size {
                        chunk.changes.differences_len = 0;
                    }
                });
            }
        }

        self.remote.remove(size..u64::MAX);
        self.size = size;
        self.has_changed = true;
    }

    /// Notes that `range` is being read, and returns what is worth fetching ahead of its reader, as
    /// far as it fits into `room` bytes. `delay` is that of the object store.
    pub fn read_ahead(
        &mut self,
        range: Range<u64>,
        room: u64,
        delay: Duration,
    ) -> Option<Range<u64>> {
        if self.remote.is_empty() {
            return None;
        }
        let ahead = self.runs.read(range, self.size, room, delay)?;
        self.remote.intersects(ahead.clone()).then_some(ahead)
    }

    /// The local bytes in `range` have changed in a way that the pageserver does not know of.
    fn note_written(&mut self, range: &Range<u64>, now: Millis) {
        for number in chunks_in(range) {
            let halves = touched_halves(number, range);
            // The rest of a half could never be checked again.
            self.give_up_unverified(number, halves & !covered_halves(number, range));
            self.touch(number, now, |chunk| {
                chunk.release(halves);
                chunk.resident |= halves;
                chunk.changes.written |= halves;
                chunk.changes.split |= halves & !whole_blocks(covered_halves(number, range));
                chunk.changes.failures = 0;
            });
        }
    }

    /// The local file has `data` at `offset`.
    fn note_stored(&mut self, offset: u64, data: &[u8], now: Millis) {
        let range = offset..offset + data.len() as u64;
        for number in chunks_in(&range) {
            self.touch(number, now, |chunk| {
                chunk.resident |= touched_halves(number, &range);
                for index in chunk::indexes(covered_halves(number, &range)) {
                    let at = bytes_of_chunk(number).start + u64::from(index) * HALF - offset;
                    chunk.set_sum(index, crc32c::crc32c(&data[at as usize..][..HALF as usize]));
                }
            });
        }
    }

    /// As [`Contents::change`], for a use of the chunk.
    fn touch(&mut self, number: ChunkNumber, now: Millis, change: impl FnOnce(&mut Chunk)) {
        self.change_and_stamp(number, |chunk| {
            chunk.used_at = now.max(chunk.used_at);
            change(chunk)
        });
    }

    /// As [`Contents::change`], and makes void what was decided for the chunk before.
    fn change_and_stamp<T>(
        &mut self,
        number: ChunkNumber,
        change: impl FnOnce(&mut Chunk) -> T,
    ) -> T {
        self.stamp += 1;
        let stamp = self.stamp as u32;
        self.change(number, |chunk| {
            chunk.stamp = stamp;
            change(chunk)
        })
    }

    /// Changes one chunk, and keeps count of the space. An empty chunk is forgotten.
    fn change<T>(&mut self, number: ChunkNumber, change: impl FnOnce(&mut Chunk) -> T) -> T {
        self.chunks.change(number, |chunk| {
            let before = chunk.disk_bytes();
            let result = change(chunk);
            self.disk_bytes = self.disk_bytes + chunk.disk_bytes() - before;
            result
        })
    }
}

#[cfg(test)]
mod tests;
