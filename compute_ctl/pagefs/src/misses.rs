//! Finds the regions of files in which queries miss so often that fetching them whole is cheaper.
//!
//! A lookup reads one page of an index and one of its table, and the index is far smaller. Page by
//! page, it would take as many requests as it has pages.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::chunk::CHUNK_BYTES;
use crate::names::Segment;

/// One request to the object store carries about this much.
const REGION_BYTES: u64 = 4 << 20;
/// A region is fetched after this many misses, so that one miss brings no more than 256 KiB.
const MISSES_MIN: u32 = 16;
/// So many misses are remembered for each region that fits into the cache. That is half of
/// [`MISSES_MIN`]: a region needs twice as large a share of the misses as it takes of the cache.
const MISSES_PER_REGION: u64 = 8;
/// Bounds the memory.
const REMEMBERED_MAX: u64 = 1 << 16;
/// In a smaller cache, one region would displace too much.
const CACHE_BYTES_MIN: u64 = 16 * REGION_BYTES;

type Region = (Segment, u64);

/// The recent misses of a mount.
#[derive(Debug, Default)]
pub struct Misses {
    /// The oldest first.
    recent: VecDeque<Region>,
    by_region: BTreeMap<Region, Count>,
}

#[derive(Debug, Default)]
struct Count {
    /// The region's part of the recent misses.
    recent: u32,
    /// Those of them that came after it was last fetched.
    since_fetch: u32,
    /// The chunk of the last one. A query that reads some neighbouring pages counts once.
    last_chunk: Option<u64>,
}

impl Misses {
    /// Notes a miss at `offset`. Returns the bytes of that file to fetch, if it is time for that.
    pub fn note(&mut self, file: Segment, offset: u64, cache_bytes: u64) -> Option<Range<u64>> {
        if cache_bytes < CACHE_BYTES_MIN {
            return None;
        }
        self.forget_beyond(REMEMBERED_MAX.min(cache_bytes / REGION_BYTES * MISSES_PER_REGION));

        let start = offset / REGION_BYTES * REGION_BYTES;
        let count = self.by_region.entry((file, start)).or_default();
        let chunk = offset / CHUNK_BYTES;
        if count.last_chunk.replace(chunk) == Some(chunk) {
            return None;
        }
        self.recent.push_back((file, start));
        count.recent += 1;
        count.since_fetch = (count.since_fetch + 1) % MISSES_MIN;
        (count.since_fetch == 0).then_some(start..start + REGION_BYTES)
    }

    fn forget_beyond(&mut self, remembered: u64) {
        let excess = self.recent.len().saturating_sub(remembered as usize);
        for region in self.recent.drain(..excess) {
            let count = self.by_region.entry(region).or_default();
            count.recent -= 1;
            count.since_fetch = count.since_fetch.min(count.recent);
            if count.recent == 0 {
                self.by_region.remove(&region);
            }
        }
    }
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
        assert!(misses.by_region.len() <= misses.recent.len());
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
        assert_eq!((fetches(8192), fetches(CHUNK_BYTES)), (0, 4));
    }
}
