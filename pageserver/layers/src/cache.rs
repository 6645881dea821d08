//! Parts of layer files in memory, up to a limit.

use std::sync::Arc;

use lru::LruCache;
use parking_lot::Mutex;

/// Names a part: the layer's number in this process, then the byte at which the part begins.
pub type PartId = (u64, u64);

/// Keeps the parts that were used last.
pub struct Cache<T> {
    bytes_max: usize,
    parts: Mutex<Parts<T>>,
}

struct Parts<T> {
    /// Each part with the memory that it takes.
    slots: LruCache<PartId, (Arc<T>, usize)>,
    /// Sum of the bytes of all slots.
    bytes: usize,
}

impl<T> Cache<T> {
    /// An empty cache for parts of `bytes_max` bytes together.
    pub fn new(bytes_max: usize) -> Cache<T> {
        Cache { bytes_max, parts: Mutex::new(Parts { slots: LruCache::unbounded(), bytes: 0 }) }
    }

    /// The part, if it is here.
    pub fn get(&self, id: PartId) -> Option<Arc<T>> {
        self.parts.lock().slots.get(&id).map(|(part, _)| part.clone())
    }

    /// Keeps a part of so many `bytes`, and drops the least recently used ones until the rest fits.
    pub fn put(&self, id: PartId, bytes: usize, part: T) -> Arc<T> {
        let part = Arc::new(part);
        let mut parts = self.parts.lock();
        parts.bytes += bytes;
        parts.bytes -= parts.slots.put(id, (part.clone(), bytes)).map_or(0, |(_, bytes)| bytes);
        while parts.bytes > self.bytes_max
            && let Some((_, (_, bytes))) = parts.slots.pop_lru()
        {
            parts.bytes -= bytes;
        }
        part
    }

    /// Drops a part that will not be asked for again.
    pub fn forget(&self, id: PartId) {
        let mut parts = self.parts.lock();
        parts.bytes -= parts.slots.pop(&id).map_or(0, |(_, bytes)| bytes);
    }
}
