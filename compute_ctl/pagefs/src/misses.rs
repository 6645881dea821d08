//! Finds the regions of files in which queries miss so often that fetching them whole is cheaper.
//!
//! A lookup reads one page of an index and one of its table, and the index is far smaller. Page by
//! page, it would take as many requests as it has pages.

use std::ops::Range;

use types::{BLOCK_SIZE, Key};

use crate::chunk::CHUNK_BYTES;
use crate::names::{BLOCKS_PER_SEGMENT, Segment};

/// One request to the object store carries about this much.
const REGION_BYTES: u64 = 4 << 20;
/// A region is fetched after this many misses, so that one miss brings no more than 256 KiB.
const MISSES_MIN: u8 = 16;
/// A period has so many misses for each region that fits into the cache. That is half of
/// [`MISSES_MIN`]: a region needs twice as large a share of the misses as it takes of the cache.
const MISSES_PER_REGION: u64 = 8;
/// Bounds the memory.
const PERIOD_MAX: u64 = 1 << 16;
/// With so many counters, it is rare that two busy regions share one.
const COUNTERS_PER_MISS: u64 = 4;
/// In a smaller cache, one region would displace too much.
const CACHE_BYTES_MIN: u64 = 16 * REGION_BYTES;

/// The recent misses of a mount.
///
/// They are counted in periods, in a table of a fixed size. Regions may share a counter, but
/// neighbours do not. A shared counter at worst causes one fetch that was not worth it.
#[derive(Debug, Default)]
pub struct Misses {
    counters: Vec<Counter>,
    /// The misses that are left of this period.
    left: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counter {
    /// The region's misses in this period, since it was last fetched.
    misses: u8,
    /// The chunk of the last one.
    last_chunk: Option<u8>,
}

impl Misses {
    /// Notes a miss at `offset`. Returns the bytes of that file to fetch, if it is time for that.
    pub fn note(&mut self, file: Segment, offset: u64, cache_bytes: u64) -> Option<Range<u64>> {
        if cache_bytes < CACHE_BYTES_MIN {
            return None;
        }
        if self.left == 0 {
            self.left = PERIOD_MAX.min(cache_bytes / REGION_BYTES * MISSES_PER_REGION);
            self.counters.clear();
            self.counters.resize((self.left * COUNTERS_PER_MISS) as usize, Counter::default());
        }

        let place = number_of_region(file, offset) % self.counters.len() as u64;
        let counter = &mut self.counters[place as usize];
        let chunk = (offset % REGION_BYTES / CHUNK_BYTES) as u8;
        // A query that reads some neighbouring pages counts once. So does one that passes through
        // the region, since it would be past it when the fetch came.
        if counter.last_chunk.replace(chunk).is_some_and(|last| chunk == last || chunk == last + 1)
        {
            return None;
        }
        self.left -= 1;
        counter.misses = (counter.misses + 1) % MISSES_MIN;
        let start = offset / REGION_BYTES * REGION_BYTES;
        (counter.misses == 0).then_some(start..start + REGION_BYTES)
    }
}

/// The regions of a relation have consecutive numbers, from an arbitrary one on.
fn number_of_region((file, segment): Segment, offset: u64) -> u64 {
    let first = crc32c::crc32c(&Key::size(file).encode());
    let start = u64::from(segment) * u64::from(BLOCKS_PER_SEGMENT) * BLOCK_SIZE as u64;
    u64::from(first) + (start + offset) / REGION_BYTES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use types::{FileTag, Fork};

    use super::*;

    const TABLE: Segment = (FileTag::new(1663, 5, 16384, Fork::Main), 0);
    const INDEX: Segment = (FileTag::new(1663, 5, 16385, Fork::Main), 0);

    /// How many regions of a table of 1,000 MiB and of its index of 100 MiB are fetched.
    fn fetched_after(lookups: u64, cache_mib: u64) -> [usize; 2] {
        let mut misses = Misses::default();
        let mut fetched = [BTreeSet::new(), BTreeSet::new()];
        for lookup in 0..lookups {
            let random = crc32c::crc32c(&lookup.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes());
            for (fetched, (file, mib)) in fetched.iter_mut().zip([(TABLE, 1000), (INDEX, 100)]) {
                let offset = (u64::from(random) * mib) >> 12;
                if !fetched.contains(&(offset / REGION_BYTES)) {
                    let region = misses.note(file, offset, cache_mib << 20);
                    fetched.extend(region.map(|region| region.start / REGION_BYTES));
                }
            }
        }
        fetched.map(|regions| regions.len())
    }

    #[test]
    fn only_what_is_worth_its_room_is_fetched_whole() {
        assert_eq!(fetched_after(50, 10_000), [0, 0]);
        assert_eq!(fetched_after(1500, 370), [0, 25]);
        assert_eq!(fetched_after(10_000, 370), [0, 25]);
        assert_eq!(fetched_after(10_000, 10_000), [250, 25]);
        assert_eq!(fetched_after(10_000, 32), [0, 0]);
    }

    #[test]
    fn each_fetch_is_paid_for_by_misses_in_several_chunks() {
        let fetches = |step: u64| {
            let mut misses = Misses::default();
            (0..64).filter_map(|read| misses.note(TABLE, read % 2 * step, 1 << 30)).count()
        };
        assert_eq!((fetches(8192), fetches(2 * CHUNK_BYTES)), (0, 4));
    }

    #[test]
    fn a_pass_over_a_table_fetches_nothing_behind_it() {
        for pages in [1, 8, 31, 32, 33, 64] {
            let mut misses = Misses::default();
            let mut offsets = (0..1 << 30).step_by(pages * BLOCK_SIZE);
            assert!(offsets.all(|offset| misses.note(TABLE, offset, 1 << 30).is_none()), "{pages}");
        }
    }
}
