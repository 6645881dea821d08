//! Pages that took WAL redo to build, kept in memory so that the next read continues from them.
//!
//! An entry says: this is the page from its last change up to where it was read. A reader asks
//! storage only for versions after that, which spares it all older layers, and applies what comes.
//! Pages that are stored whole are not kept: storage has them as quickly.
//!
//! An entry that was read before the cutoff does not count: storage may have forgotten that the
//! file was dropped since, and a new file of the same name would get the old one's page.

use std::num::NonZeroUsize;

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use types::{BLOCK_SIZE, Key, Lsn, TimelineId};

/// A cache of built pages, which evicts the least recently used page first.
pub struct PageCache {
    pages: Mutex<LruCache<(TimelineId, Key), CachedPage>>,
}

/// A page as of one of its changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedPage {
    /// The LSN of the last change in it.
    pub lsn: Lsn,
    /// It has no other change up to here.
    pub read_at: Lsn,
    /// [`BLOCK_SIZE`] bytes.
    pub page: Bytes,
}

impl PageCache {
    /// Room for as many pages as fit into `mib`, at least one.
    pub fn new(mib: u32) -> PageCache {
        let pages = (mib as usize * (1 << 20) / BLOCK_SIZE).max(1);
        PageCache {
            pages: Mutex::new(LruCache::new(NonZeroUsize::new(pages).unwrap_or(NonZeroUsize::MIN))),
        }
    }

    /// The page that `key` names, if the cache has it as of an LSN in `(floor, at]` and it was read
    /// at `cutoff` or later.
    pub fn get(
        &self,
        timeline: TimelineId,
        key: Key,
        floor: Lsn,
        at: Lsn,
        cutoff: Lsn,
    ) -> Option<CachedPage> {
        let mut pages = self.pages.lock();
        let cached = pages.get(&(timeline, key))?;
        (cached.read_at >= cutoff && floor < cached.lsn && cached.lsn <= at).then(|| cached.clone())
    }

    /// Keeps a page, unless the cache has it from a later read: readers of the past do not push out
    /// what the present needs.
    pub fn put(&self, timeline: TimelineId, key: Key, cached: CachedPage) {
        let mut pages = self.pages.lock();
        if pages.peek(&(timeline, key)).is_none_or(|kept| kept.read_at < cached.read_at) {
            pages.put((timeline, key), cached);
        }
    }
}

#[cfg(test)]
mod tests {
    use types::{FileTag, Fork};

    use super::*;

    const TIMELINE: TimelineId = TimelineId([1; 16]);

    fn page(lsn: u64) -> CachedPage {
        CachedPage {
            lsn: Lsn(lsn),
            read_at: Lsn(lsn),
            page: Bytes::from(vec![lsn as u8; BLOCK_SIZE]),
        }
    }

    #[test]
    fn only_pages_inside_the_readers_range_count() {
        let cache = PageCache::new(1);
        let key = Key::page(FileTag::new(1663, 5, 1, Fork::Main), 7);
        cache.put(TIMELINE, key, page(50));
        cache.put(TIMELINE, key, page(40));

        assert_eq!(cache.get(TIMELINE, key, Lsn(49), Lsn(50), Lsn(50)), Some(page(50)));
        assert_eq!(
            cache.get(TIMELINE, key, Lsn(10), Lsn(49), Lsn(50)),
            None,
            "it holds changes that this reader must not see"
        );
        assert_eq!(
            cache.get(TIMELINE, key, Lsn(50), Lsn(90), Lsn(50)),
            None,
            "the file was truncated after it"
        );
        assert_eq!(
            cache.get(TIMELINE, key, Lsn(0), Lsn(90), Lsn(51)),
            None,
            "the file may have been dropped and made anew"
        );
        assert_eq!(cache.get(TimelineId([2; 16]), key, Lsn(10), Lsn(90), Lsn(50)), None);
    }

    #[test]
    fn memory_is_bounded() {
        let cache = PageCache::new(1);
        for block in 0..200 {
            cache.put(TIMELINE, Key::page(FileTag::new(1663, 5, 1, Fork::Main), block), page(50));
        }
        assert_eq!(cache.pages.lock().len(), 128);
    }
}
