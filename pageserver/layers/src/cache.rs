//! Parts of layer files in memory, up to a limit.

use std::future::Future;
use std::sync::Arc;

use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;

/// Names a part: the layer's number in this process, then the byte at which the part begins.
pub type PartId = (u64, u64);

/// Keeps the parts that were used last. Readers that want one part at the same time load it once.
pub struct Cache<T> {
    bytes_max: usize,
    parts: Mutex<Parts<T>>,
}

struct Parts<T> {
    slots: LruCache<PartId, Slot<T>>,
    /// Sum of the bytes of all slots.
    bytes: usize,
}

struct Slot<T> {
    part: Arc<OnceCell<Arc<T>>>,
    /// Memory of the part; zero until it is loaded.
    bytes: usize,
}

impl<T> Cache<T> {
    /// An empty cache for parts of `bytes_max` bytes together.
    pub fn new(bytes_max: usize) -> Cache<T> {
        Cache { bytes_max, parts: Mutex::new(Parts { slots: LruCache::unbounded(), bytes: 0 }) }
    }

    fn parts(&self) -> MutexGuard<'_, Parts<T>> {
        self.parts.lock()
    }

    /// The part, loaded if it is not here. A failed load is forgotten: the next reader tries again.
    pub async fn get<E>(
        &self,
        id: PartId,
        size: impl Fn(&T) -> usize,
        load: impl Future<Output = Result<T, E>>,
    ) -> Result<Arc<T>, E> {
        let part = self
            .parts()
            .slots
            .get_or_insert(id, || Slot { part: Arc::default(), bytes: 0 })
            .part
            .clone();
        if let Some(found) = part.get() {
            return Ok(found.clone());
        }

        let loaded = part.get_or_try_init(|| async { load.await.map(Arc::new) }).await?.clone();
        self.charge(id, size(&loaded));
        Ok(loaded)
    }

    /// Drops a part that will not be asked for again.
    pub fn forget(&self, id: PartId) {
        let mut parts = self.parts();
        parts.bytes -= parts.slots.pop(&id).map_or(0, |slot| slot.bytes);
    }

    /// Counts a part that was loaded, and drops the least recently used ones until the rest fits.
    fn charge(&self, id: PartId, bytes: usize) {
        let mut parts = self.parts();
        let Some(slot) = parts.slots.peek_mut(&id).filter(|slot| slot.bytes == 0) else { return };
        slot.bytes = bytes;
        parts.bytes += bytes;

        while parts.bytes > self.bytes_max
            && let Some((_, oldest)) = parts.slots.pop_lru()
        {
            parts.bytes -= oldest.bytes;
        }
    }
}
