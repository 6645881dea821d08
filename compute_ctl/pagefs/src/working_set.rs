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

use crate::chunk::{self, ChunkNumber, Halves, Millis};
use crate::difference::{Damaged, checked, with_checksum};
use crate::names::BLOCKS_PER_SEGMENT;

const MAGIC: &[u8; 4] = b"VWS1";
/// Up to 4 GiB of pages, described in less than half a megabyte.
const CHUNKS_MAX: usize = 16_384;

/// A file of pages, and the number of one of its segments.
type Segment = (FileTag, u32);

/// Blocks in the order in which they are worth fetching.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkingSet(Vec<(Segment, ChunkNumber, Halves)>);

impl WorkingSet {
    /// The most recently used of these chunks. Each comes as [`crate::Contents::in_use`] has it.
    pub fn new(mut chunks: Vec<(Segment, (ChunkNumber, Halves, Millis))>) -> WorkingSet {
        chunks.sort_by_key(|(_, (_, _, used_at))| Reverse(*used_at));
        chunks.truncate(CHUNKS_MAX);
        WorkingSet(
            chunks.into_iter().map(|(file, (number, halves, _))| (file, number, halves)).collect(),
        )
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
    /// Each file is fetched in its order, in which the pageserver reads fastest. Files with few
    /// blocks come first: a page of an index spares more misses than one of its table.
    pub fn requests(&self, bytes: u64) -> Vec<(Segment, Vec<BlockNumber>)> {
        let mut left = Some(bytes);
        let fitting = self.0.iter().take_while(|(_, _, halves)| {
            left = left.and_then(|left| left.checked_sub(chunk::bytes_in(*halves)));
            left.is_some()
        });

        let mut chunks: Vec<_> = fitting.collect();
        let mut sizes = BTreeMap::<FileTag, u64>::new();
        for ((file, _), _, halves) in &chunks {
            *sizes.entry(*file).or_default() += chunk::bytes_in(*halves);
        }
        chunks.sort_by_cached_key(|(segment, number, _)| (sizes[&segment.0], *segment, *number));

        let blocks = |(file, number, halves): &(Segment, ChunkNumber, Halves)| {
            (*file, chunk::blocks(*number, *halves).collect())
        };
        chunks.into_iter().map(blocks).collect()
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
        let set = WorkingSet::decode(&WorkingSet::new(chunks).encode()).unwrap();

        assert_eq!(set.requests(3 * 8192), [(FILE, vec![32, 34]), (FILE, vec![64])]);
        assert!(set.replaces(&WorkingSet::default()) && !set.replaces(&set));

        let beyond = WorkingSet::new(vec![(FILE, (u32::MAX, 0b11, 0))]);
        assert_eq!(WorkingSet::decode(&beyond.encode()), Err(Damaged));
    }

    #[test]
    fn an_index_is_fetched_before_its_table() {
        let index = (FileTag { rel: FILE.0.rel + 1, ..FILE.0 }, 0);
        let chunks = vec![(FILE, (0, 0b11, 9)), (index, (0, 0b11, 5)), (FILE, (1, 0b11, 7))];

        let requests = WorkingSet::new(chunks).requests(u64::MAX);
        assert_eq!(requests, [(index, vec![0]), (FILE, vec![0]), (FILE, vec![32])]);
    }
}
