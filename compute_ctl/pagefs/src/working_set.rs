//! The *working set*: the blocks that a primary has used last. A compute that starts without a seal
//! fetches them first. It is only a hint: whatever it says, pages come from the pageserver.
//!
//! ```text
//! working set  "VWS1" | chunks, the most recently used first | CRC-32C of all before u32
//! chunk        tablespace u32 | database u32 | relation u32 | fork u8 | segment u32
//!              | number u32 | halves u64
//! ```
//! Numbers are little-endian. One that a version cannot read counts as empty.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pgformat::Cursor;
use types::{BlockNumber, FileTag, Fork};

use crate::buffers::Hottest;
use crate::chunk::{self, ChunkNumber, Halves, Millis};
use crate::difference::{Damaged, checked, with_checksum};
use crate::names::{BLOCKS_PER_SEGMENT, Segment};

const MAGIC: &[u8; 4] = b"VWS1";
/// The bytes of one stored chunk.
const CHUNK_LEN: usize = 29;
/// Up to 1 TiB of pages. Each GiB of them takes 116 KiB.
const CHUNKS_MAX: usize = 4 << 20;
/// A new order is not worth a request to the object store if it moves fewer bytes than this.
const REORDERED_BYTES_MIN: u64 = 4 << 20;
/// A file with no more chunks than this costs next to nothing.
const SMALL_FILE_CHUNKS: usize = 4;
/// A request is for blocks from one stretch of this many.
pub const REQUEST_BLOCKS: u32 = 128;

/// Some blocks of one chunk.
type Blocks = (Segment, ChunkNumber, Halves);

/// Blocks in the order in which they are worth fetching.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkingSet {
    segments: Vec<Segment>,
    /// Each with the index of its segment, which takes half the memory.
    chunks: Vec<(u32, ChunkNumber, Halves)>,
}

/// Gives each segment of a working set its index.
#[derive(Default)]
struct Segments {
    all: Vec<Segment>,
    indexes: BTreeMap<Segment, u32>,
}

impl Segments {
    fn index(&mut self, segment: Segment) -> u32 {
        *self.indexes.entry(segment).or_insert_with(|| {
            self.all.push(segment);
            self.all.len() as u32 - 1
        })
    }
}

impl WorkingSet {
    /// The `hottest` chunks, whether they are local or not, and then the `local` ones, the most
    /// recently used first. Each of those comes as [`crate::Contents::in_use`] has it.
    pub fn new(
        mut hottest: Hottest,
        local: impl IntoIterator<Item = (Segment, (ChunkNumber, Halves, Millis))>,
    ) -> WorkingSet {
        let mut segments = Segments::default();
        let mut chunks = Vec::new();
        for (file, (number, halves, used_at)) in local {
            let (hits, hot) = hottest.remove(&(file, number)).unwrap_or_default();
            chunks.push((hits, used_at, (segments.index(file), number, halves | hot)));
        }
        for ((file, number), (hits, hot)) in hottest {
            chunks.push((hits, 0, (segments.index(file), number, hot)));
        }

        let segments = segments.all;
        chunks.sort_unstable_by_key(|(hits, used_at, (index, number, _))| {
            (Reverse((*hits, *used_at)), &segments[*index as usize], *number)
        });
        let chunks = Vec::from_iter(chunks.iter().take(CHUNKS_MAX).map(|(.., own)| *own));
        WorkingSet { segments, chunks }
    }

    fn iter(&self) -> impl Iterator<Item = Blocks> {
        let named = |&(index, number, halves): &(u32, _, _)| {
            (self.segments[index as usize], number, halves)
        };
        self.chunks.iter().map(named)
    }

    /// Its chunks, each with a time of last use that falls from `newest` in their order.
    pub fn uses(&self, newest: Millis) -> impl Iterator<Item = (Segment, ChunkNumber, Millis)> {
        let count = self.chunks.len() as u64;
        self.iter().zip(0_u64..).map(move |((segment, number, _), position)| {
            (segment, number, newest - newest * position / count)
        })
    }

    /// Whether it is worth storing in place of `stored`: a tenth of its blocks are new. If the
    /// order counts, it is also enough that a smaller cache would get many other blocks.
    pub fn replaces(&self, stored: &WorkingSet, order_counts: bool) -> bool {
        let all = self.chunks.iter().map(|(.., halves)| chunk::bytes_in(*halves)).sum::<u64>();
        let indexes = BTreeMap::from_iter(stored.segments.iter().zip(0_u32..));
        let new_among_first = |bytes| {
            let mut known = Vec::from_iter(&stored.chunks[..stored.first(bytes).count()]);
            known.sort_unstable();
            let known_halves = |file, number| {
                let key = (*indexes.get(&file)?, number);
                Some(known[known.binary_search_by_key(&key, |old| (old.0, old.1)).ok()?].2)
            };
            let new = self.first(bytes).map(|(file, number, halves)| {
                chunk::bytes_in(halves & !known_halves(file, number).unwrap_or(0))
            });
            new.sum::<u64>()
        };
        let has_changed = |part: u64| new_among_first(part) > REORDERED_BYTES_MIN.max(part / 10);
        new_among_first(u64::MAX) > all / 10
            || (order_counts && (has_changed(all / 16) || has_changed(all / 2)))
    }

    /// As many of its first chunks as fit into `bytes`.
    fn first(&self, bytes: u64) -> impl Iterator<Item = Blocks> {
        let mut left = Some(bytes);
        self.iter().take_while(move |(_, _, halves)| {
            left = left.and_then(|left| left.checked_sub(chunk::bytes_in(*halves)));
            left.is_some()
        })
    }

    /// The requests that fetch its first `bytes`: each names a segment and blocks within that.
    ///
    /// Each file is fetched in its order, in which the pageserver reads fastest. Small files, such
    /// as catalogs, come first. The others follow by how busy their chunks are on average, so an
    /// index in use comes before its table.
    pub fn requests(
        &self,
        bytes: u64,
    ) -> impl Iterator<Item = (Segment, Vec<BlockNumber>)> + Clone + use<> {
        let mut chunks = Vec::from_iter(self.first(bytes));
        let mut files = BTreeMap::<FileTag, (usize, usize)>::new();
        for (position, ((file, _), _, _)) in chunks.iter().enumerate() {
            let (count, positions) = files.entry(*file).or_default();
            *count += 1;
            *positions += position;
        }
        chunks.sort_by_cached_key(|(segment, number, _)| {
            let (count, positions) = files[&segment.0];
            (count > SMALL_FILE_CHUNKS, positions / count, *segment, *number)
        });
        chunks.dedup_by_key(|(segment, number, _)| (*segment, *number));

        let stretch =
            |(file, number, _): &Blocks| (*file, number / chunk::locate(REQUEST_BLOCKS).0);
        let mut chunks = chunks.into_iter().peekable();
        std::iter::from_fn(move || {
            let first = stretch(chunks.peek()?);
            let mut blocks = Vec::new();
            while let Some((_, number, halves)) = chunks.next_if(|next| stretch(next) == first) {
                blocks.extend(chunk::blocks(number, halves));
            }
            Some((first.0, blocks))
        })
    }

    /// The bytes that are stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(MAGIC.len() + self.chunks.len() * CHUNK_LEN + 4);
        out.extend(MAGIC);
        for ((file, segment), number, halves) in self.iter() {
            out.extend([file.spc, file.db, file.rel].into_iter().flat_map(u32::to_le_bytes));
            out.push(file.fork as u8);
            out.extend([segment, number].into_iter().flat_map(u32::to_le_bytes));
            out.extend(halves.to_le_bytes());
        }
        with_checksum(out)
    }

    /// Reads what [`WorkingSet::encode`] has made.
    pub fn decode(bytes: &[u8]) -> Result<WorkingSet, Damaged> {
        let mut fields = Cursor::new(checked(bytes)?.strip_prefix(MAGIC).ok_or(Damaged)?);
        let mut segments = Segments::default();
        let mut chunks = Vec::new();
        while !fields.rest().is_empty() && chunks.len() < CHUNKS_MAX {
            let spc = fields.u32()?;
            let db = fields.u32()?;
            let rel = fields.u32()?;
            let file = FileTag::new(spc, db, rel, Fork::from_number(fields.u8()?).ok_or(Damaged)?);
            let segment = fields.u32()?;
            let number = fields.u32()?;
            let halves = fields.u64()?;
            if number >= chunk::locate(BLOCKS_PER_SEGMENT).0 {
                return Err(Damaged);
            }
            chunks.push((segments.index((file, segment)), number, halves));
        }
        chunks.shrink_to_fit();
        Ok(WorkingSet { segments: segments.all, chunks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Segment = (FileTag::new(1663, 5, 16384, Fork::Main), 2);

    #[test]
    fn what_was_used_last_is_fetched_as_far_as_it_fits() {
        let chunks = vec![(FILE, (0, 0b11, 5)), (FILE, (1, 0b11_0011, 7)), (FILE, (2, 0b11, 9))];
        let set = WorkingSet::decode(&WorkingSet::new(Hottest::new(), chunks).encode()).unwrap();

        assert_eq!(Vec::from_iter(set.requests(3 * 8192)), [(FILE, vec![32, 34, 64])]);
        assert_eq!(Vec::from_iter(set.uses(90)), [(FILE, 2, 90), (FILE, 1, 60), (FILE, 0, 30)]);
        assert!(set.replaces(&WorkingSet::default(), false) && !set.replaces(&set, true));

        let beyond = WorkingSet::new(Hottest::new(), vec![(FILE, (u32::MAX, 0b11, 0))]);
        assert_eq!(WorkingSet::decode(&beyond.encode()), Err(Damaged));
    }

    /// Files with their numbers, their counts of chunks, and the times of their last use.
    fn set_of(files: &[(u32, ChunkNumber, Millis)]) -> WorkingSet {
        let chunks = files.iter().flat_map(|&(rel, count, used_at)| {
            let file = (FileTag { rel, ..FILE.0 }, 0);
            (0..count).map(move |number| (file, (number, Halves::MAX, used_at)))
        });
        WorkingSet::new(Hottest::new(), chunks)
    }

    #[test]
    fn catalogs_and_a_busy_index_are_fetched_before_the_table_and_an_unused_index_after_it() {
        let table = 1;
        let unused = 2;
        let busy = 3;
        let catalog = 4;
        let set = set_of(&[(table, 100, 7), (unused, 10, 2), (busy, 10, 9), (catalog, 1, 1)]);

        let mut order = Vec::from_iter(set.requests(u64::MAX).map(|((file, _), _)| file.rel));
        order.dedup();
        assert_eq!(order, [catalog, busy, table, unused]);
    }

    #[test]
    fn the_same_pages_are_stored_again_if_many_others_are_busy_now() {
        let replaces = |busy, order_counts| {
            set_of(&[(1, 4000, 5), (2, busy, 9)])
                .replaces(&set_of(&[(1, 4000, 5), (2, busy, 1)]), order_counts)
        };
        assert!(replaces(100, true) && !replaces(10, true) && !replaces(100, false));

        let small_cache = |used_at| set_of(&[(1, 224, 5), (2, 32, used_at)]);
        assert!(small_cache(9).replaces(&small_cache(1), true));
    }

    #[test]
    fn hot_buffers_come_first_even_if_they_are_not_local() {
        let set =
            WorkingSet::new(Hottest::from([((FILE, 1), (3, 0b11))]), vec![(FILE, (0, 0b11, 9))]);
        assert_eq!(Vec::from_iter(set.requests(8192)), [(FILE, vec![32])]);
    }
}
