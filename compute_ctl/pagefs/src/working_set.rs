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
/// Up to 1 TiB of pages. Each GiB of them takes 116 KiB.
const CHUNKS_MAX: usize = 4 << 20;
/// A request is for blocks from one stretch of this many.
pub const REQUEST_BLOCKS: u32 = 128;

/// Blocks in the order in which they are worth fetching.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkingSet(Vec<(Segment, ChunkNumber, Halves)>);

impl WorkingSet {
    /// The `hottest` chunks, whether they are local or not, and then the `local` ones, the most
    /// recently used first. Each of those comes as [`crate::Contents::in_use`] has it.
    pub fn new(
        mut hottest: Hottest,
        local: Vec<(Segment, (ChunkNumber, Halves, Millis))>,
    ) -> WorkingSet {
        let mut chunks = Vec::with_capacity(local.len());
        for (file, (number, halves, used_at)) in local {
            let (hits, hot) = hottest.remove(&(file, number)).unwrap_or_default();
            chunks.push(((hits, used_at), (file, number, halves | hot)));
        }
        chunks.extend(
            hottest
                .into_iter()
                .map(|((file, number), (hits, hot))| ((hits, 0), (file, number, hot))),
        );
        chunks.sort_by_key(|(heat, _)| Reverse(*heat));
        WorkingSet(chunks.into_iter().take(CHUNKS_MAX).map(|(_, chunk)| chunk).collect())
    }

    /// Whether it is worth storing in place of `stored`: a tenth of its blocks are new.
    pub fn replaces(&self, stored: &WorkingSet) -> bool {
        let known: BTreeMap<_, _> =
            stored.0.iter().map(|(file, number, halves)| ((file, number), *halves)).collect();
        let (mut all, mut new) = (0, 0);
        for (file, number, halves) in &self.0 {
            all += halves.count_ones();
            new += (halves & !known.get(&(file, number)).unwrap_or(&0)).count_ones();
        }
        new * 10 > all
    }

    /// The requests that fetch its first `bytes`: each names a segment and blocks within that.
    ///
    /// Each file is fetched in its order, in which the pageserver reads fastest. Files with few and
    /// busy blocks come first: a page of an index spares more misses than one of its table.
    pub fn requests(
        &self,
        bytes: u64,
    ) -> impl Iterator<Item = (Segment, Vec<BlockNumber>)> + Clone + use<> {
        let mut left = Some(bytes);
        let fitting = self.0.iter().take_while(|(_, _, halves)| {
            left = left.and_then(|left| left.checked_sub(chunk::bytes_in(*halves)));
            left.is_some()
        });

        let mut chunks: Vec<_> = fitting.copied().collect();
        let mut ranks = BTreeMap::<FileTag, u64>::new();
        for (position, ((file, _), _, halves)) in (chunks.len() as u64..).zip(&chunks) {
            *ranks.entry(*file).or_default() += position * u64::from(halves.count_ones());
        }
        chunks.sort_by_cached_key(|(segment, number, _)| (ranks[&segment.0], *segment, *number));
        chunks.dedup_by_key(|(segment, number, _)| (*segment, *number));

        let stretch = |(file, number, _): &(Segment, ChunkNumber, Halves)| {
            (*file, number / chunk::locate(REQUEST_BLOCKS).0)
        };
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
        let mut out = MAGIC.to_vec();
        for ((file, segment), number, halves) in &self.0 {
            out.extend([file.spc, file.db, file.rel].into_iter().flat_map(u32::to_le_bytes));
            out.push(file.fork as u8);
            out.extend([*segment, *number].into_iter().flat_map(u32::to_le_bytes));
            out.extend(halves.to_le_bytes());
        }
        with_checksum(out)
    }

    /// Reads what [`WorkingSet::encode`] has made.
    pub fn decode(bytes: &[u8]) -> Result<WorkingSet, Damaged> {
        let mut fields = Cursor::new(checked(bytes)?.strip_prefix(MAGIC).ok_or(Damaged)?);
        let mut chunks = Vec::new();
        while !fields.rest().is_empty() && chunks.len() < CHUNKS_MAX {
            let (spc, db, rel) = (fields.u32()?, fields.u32()?, fields.u32()?);
            let file = FileTag::new(spc, db, rel, Fork::from_number(fields.u8()?).ok_or(Damaged)?);
            let (segment, number, halves) = (fields.u32()?, fields.u32()?, fields.u64()?);
            if number >= chunk::locate(BLOCKS_PER_SEGMENT).0 {
                return Err(Damaged);
            }
            chunks.push(((file, segment), number, halves));
        }
        Ok(WorkingSet(chunks))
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
        assert!(set.replaces(&WorkingSet::default()) && !set.replaces(&set));

        let beyond = WorkingSet::new(Hottest::new(), vec![(FILE, (u32::MAX, 0b11, 0))]);
        assert_eq!(WorkingSet::decode(&beyond.encode()), Err(Damaged));
    }

    #[test]
    fn an_index_is_fetched_before_its_table() {
        let index = (FileTag { rel: FILE.0.rel + 1, ..FILE.0 }, 0);
        let chunks = vec![(FILE, (0, 0b11, 9)), (index, (0, 0b11, 5)), (FILE, (4, 0b11, 7))];

        let requests = WorkingSet::new(Hottest::new(), chunks).requests(u64::MAX);
        assert_eq!(
            Vec::from_iter(requests),
            [(index, vec![0]), (FILE, vec![0]), (FILE, vec![128])]
        );
    }

    #[test]
    fn hot_buffers_come_first_even_if_they_are_not_local() {
        let set =
            WorkingSet::new(Hottest::from([((FILE, 1), (3, 0b11))]), vec![(FILE, (0, 0b11, 9))]);
        assert_eq!(Vec::from_iter(set.requests(8192)), [(FILE, vec![32])]);
    }
}
