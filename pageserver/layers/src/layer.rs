//! A layer, and where the bytes of its indexes and blocks come from: from its local file until it
//! is uploaded, and then from the cache or the object store. `search` finds versions in them.

mod search;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use types::{Backoff, Key, KeyKind, Lsn, Priority, TimelineId};

use crate::StorageError;
use crate::context::Context;
use crate::format::{Block, BlockRef, Blocks, Index};
use crate::key_lsn::{KeyLsn, Span, overlap};
use crate::layer_meta::LayerMeta;
use crate::local_file::LocalFile;
use crate::parts::extents::Worth;
use crate::parts::object::Object;
use crate::parts::reader::Reader;

/// Blocks that a merge reads with one request: about two megabytes of entries.
const BLOCKS_AT_ONCE: usize = 64;
/// Such requests that a merge keeps under way for each of its runs.
const READS_AHEAD: usize = 4;
/// The most blocks with sizes of files and the like that are fetched together with one index.
const SMALL_VALUE_BLOCKS_MAX: usize = 64;
/// How long merges wait before they retry damaged bytes: the first delay and the longest.
const DAMAGE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3600));
/// With this many damaged parts, merges treat the whole file as damaged.
const DAMAGED_PARTS_MAX: usize = 8;

/// What a search does about a part that only the object store has. It always asks for that part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Goes on without it.
    Never,
    /// Waits for an index, and goes on without a block.
    ForIndexes,
    /// Waits for it.
    Always,
}

/// Bytes of a layer that are read together.
struct Part {
    range: Range<u64>,
    /// If they have to be fetched, the request is for these, which include them.
    request: Range<u64>,
    /// What is lost if they are damaged.
    span: Span,
}

/// One immutable layer.
pub struct Layer {
    /// What the manifest says about it.
    pub meta: Arc<LayerMeta>,
    /// Whether the object store has it.
    pub uploaded: AtomicBool,
    /// Whether the upload of its shared run has begun. From then on the object store may have it,
    /// also after an error.
    pub is_upload_begun: AtomicBool,
    /// Its whole file, until it is uploaded.
    local: Mutex<Option<Arc<LocalFile>>>,
    /// Where it is afterwards.
    pub object: Arc<Object>,
    /// Counts up with each layer that this process writes or opens. It is the layer's key in
    /// caches.
    pub number: u64,
    /// Whether anything but a merge has read it.
    has_had_readers: AtomicBool,
    /// Whether [`Layer::fetch_indexes`] has succeeded.
    has_fetched_indexes: AtomicBool,
    /// How often a query has asked the object store for a key here and in a newer run as well.
    /// Merging the runs would have saved these requests.
    pub extra_requests: AtomicU64,
    /// The parts that the object store did not return intact, by their offset.
    damage: Mutex<BTreeMap<u64, Damage>>,
    context: Arc<Context>,
}

/// Bytes that are lost, as far as is known.
#[derive(Clone)]
pub struct Damage {
    /// The keys and LSNs that cannot be read.
    pub span: Span,
    /// What is wrong, for people.
    pub message: String,
    /// When a merge may try again.
    pub retry_at: Instant,
    /// The delays after further failures.
    backoff: Backoff,
}

static NUMBERS: AtomicU64 = AtomicU64::new(0);

impl Drop for Layer {
    /// A merge reads each index of the layers that it replaces, which would fill the cache.
    fn drop(&mut self) {
        (0..=self.meta.more_indexes.len()).for_each(|number| self.forget_index(number));
    }
}

impl Layer {
    /// A layer of `timeline` whose bytes are in `local`, or else in the object store.
    pub fn new(
        context: Arc<Context>,
        timeline: TimelineId,
        meta: Arc<LayerMeta>,
        local: Option<LocalFile>,
    ) -> Layer {
        Layer {
            object: Arc::new(context.object(timeline, &meta)),
            meta,
            uploaded: AtomicBool::new(local.is_none()),
            is_upload_begun: AtomicBool::new(false),
            local: Mutex::new(local.map(Arc::new)),
            number: NUMBERS.fetch_add(1, Relaxed),
            has_had_readers: AtomicBool::new(false),
            has_fetched_indexes: AtomicBool::new(false),
            extra_requests: AtomicU64::new(0),
            damage: Mutex::default(),
            context,
        }
    }

    /// Its whole file, until it is uploaded.
    pub fn local(&self) -> Option<Arc<LocalFile>> {
        self.local.lock().clone()
    }

    /// Notes that the object store has the layer, and gives its file to the cache.
    pub async fn set_uploaded(&self, worth: Worth) {
        self.uploaded.store(true, Relaxed);
        if !self.context.bucket.is_local() {
            self.context.parts().adopt(self.object.clone(), worth).await;
        }
        let local = self.local.lock().take();
        // Removing a large file takes a while, so it happens outside of the lock.
        drop(local);
    }

    fn damaged_parts(&self) -> MutexGuard<'_, BTreeMap<u64, Damage>> {
        self.damage.lock()
    }

    /// The damage that reads have found in this layer so far.
    pub fn damage(&self) -> Vec<Damage> {
        self.damaged_parts().values().cloned().collect()
    }

    /// Forgets that damage, because all of the object has been read intact.
    pub fn forget_damage(&self) {
        self.damaged_parts().clear();
    }

    /// Remembers whether the object store could return the part at `offset`, which holds `span`.
    /// Damage can go away: an operator may replace the object with a good copy.
    fn note_outcome(&self, offset: u64, span: Span, error: Option<&StorageError>) {
        let mut parts = self.damaged_parts();
        match error {
            Some(StorageError::Corrupt(message)) => {
                let is_too_much = parts.len() >= DAMAGED_PARTS_MAX && !parts.contains_key(&offset);
                let earlier = if is_too_much {
                    parts.pop_last().map(|(_, damage)| damage)
                } else {
                    parts.remove(&offset)
                };
                let mut backoff =
                    earlier.as_ref().map_or(DAMAGE_BACKOFF, |earlier| earlier.backoff);
                let span = if is_too_much {
                    self.meta.span()
                } else {
                    earlier.map_or(span, |earlier| earlier.span)
                };
                parts.insert(
                    offset,
                    Damage {
                        span,
                        message: message.clone(),
                        retry_at: Instant::now() + backoff.next_delay(),
                        backoff,
                    },
                );
            }
            Some(_) => {}
            None => drop(parts.remove(&offset)),
        }
    }

    /// Reads and checks a part. Returns `None` if the part is on its way, and the reader does not
    /// wait for it. Only what the object store has sent can mark the layer as damaged.
    async fn load<T>(
        &self,
        Part { range, request, span }: Part,
        reader: &Reader,
        wait: Wait,
        decode: impl Fn(&Bytes) -> Result<T, String>,
    ) -> Result<Option<T>, StorageError> {
        let Context { fetcher, bucket, .. } = &*self.context;
        if let Some(local) = self.local() {
            fetcher.counters.hits.fetch_add(1, Relaxed);
            let path = local.path.display();
            let read = local.read(range.clone()).await;
            let read =
                read.map_err(|error| StorageError::Unavailable(format!("{path}: {error}").into()));
            let part = read.and_then(|bytes| {
                decode(&bytes).map_err(|damage| StorageError::Corrupt(format!("{path}: {damage}")))
            });
            // The cache changes the file when it takes it over.
            if part.is_ok() || !self.uploaded.load(Relaxed) {
                return part.map(Some);
            }
        }

        let read = if bucket.is_local() {
            bucket.get_range(&self.object.key, range.clone()).await.map_err(StorageError::from)
        } else {
            let mut fetch = if let Some(fetch) = reader.fetch_of(&self.object, &range) {
                fetch
            } else if let Some(part) = fetcher.cache.read(&self.object, &range, &decode).await {
                fetcher.counters.hits.fetch_add(1, Relaxed);
                return Ok(Some(part));
            } else {
                reader.fetch(fetcher, &self.object, &range, &request)
            };
            if wait != Wait::Always && !fetch.has_ended() {
                return Ok(None);
            }
            fetch.bytes(&range).await
        };

        let key = &self.object.key;
        let check = |bytes: Bytes| {
            decode(&bytes).map_err(|damage| StorageError::Corrupt(format!("{key}: {damage}")))
        };
        let mut part = read.and_then(check);
        if matches!(part, Err(StorageError::Corrupt(_)))
            && self.object.is_sent_by_peers.load(Relaxed)
        {
            // The damage may be another node's (hazard H-S30).
            if !self.object.avoids_peers.swap(true, Relaxed) {
                tracing::warn!(key, "a node may have sent damaged bytes: using the object store");
            }
            let read = bucket.get_range(key, range.clone()).await;
            part = read.map_err(StorageError::from).and_then(check);
        }
        self.note_outcome(range.start, span, part.as_ref().err());
        part.map(Some)
    }

    /// One index, for a search.
    async fn index(
        &self,
        number: usize,
        reader: &Reader,
        wait: Wait,
    ) -> Result<Option<Arc<Index>>, StorageError> {
        self.has_had_readers.store(true, Relaxed);
        self.note_use(reader, &self.meta.index(number).1);
        self.cached_index(number, reader, if wait == Wait::Never { wait } else { Wait::Always })
            .await
    }

    fn note_use(&self, reader: &Reader, range: &Range<u64>) {
        if !self.context.bucket.is_local() {
            reader.note_use(&self.object, range);
        }
    }

    fn forget_index(&self, number: usize) {
        self.context.indexes.forget((self.number, self.meta.index(number).1.start));
    }

    /// Reads one index through the cache in memory.
    async fn cached_index(
        &self,
        number: usize,
        reader: &Reader,
        wait: Wait,
    ) -> Result<Option<Arc<Index>>, StorageError> {
        let (span, range) = self.meta.index(number);
        let offset = range.start;
        if let Some(index) = self.context.indexes.get((self.number, offset)) {
            return Ok(Some(index));
        }

        let first = span.start;
        let decode = |bytes: &Bytes| {
            let index = Index::decode(bytes, offset)?;
            if index.blocks[0].first == first {
                Ok(index)
            } else {
                Err("it holds other keys than the manifest says".into())
            }
        };
        let part = Part { request: range.clone(), range, span };
        let index = Box::pin(self.load(part, reader, wait, decode)).await?;
        Ok(index.map(|index| self.context.indexes.put((self.number, offset), index.bytes(), index)))
    }

    /// Reads one block through the cache in memory. A request brings all blocks in `fetched`.
    async fn block(
        &self,
        index: &Index,
        number: usize,
        fetched: Range<usize>,
        reader: &Reader,
        wait: Wait,
    ) -> Result<Option<Arc<Block>>, StorageError> {
        let stored = &index.blocks[number];
        let id = (self.number, stored.range.start);
        self.note_use(reader, &stored.range);
        if let Some(block) = self.context.blocks.get(id) {
            return Ok(Some(block));
        }

        let part = part_of(index, number..number + 1, fetched);
        let block =
            Box::pin(self.load(part, reader, wait, |bytes| Block::decode(bytes, stored))).await?;
        Ok(block.map(|block| self.context.blocks.put(id, block.bytes(), block)))
    }

    /// As [`Layer::block`], for neighbouring blocks, which bypass the cache in memory.
    async fn blocks(
        &self,
        index: &Index,
        numbers: Range<usize>,
        fetch_from: usize,
        reader: &Reader,
        wait: Wait,
    ) -> Result<Option<Blocks>, StorageError> {
        let after = index.block_span(numbers.end - 1).end;
        let decode =
            |bytes: &Bytes| Blocks::new(bytes.clone(), &index.blocks[numbers.clone()], after);
        self.load(part_of(index, numbers.clone(), fetch_from..numbers.end), reader, wait, decode)
            .await
    }

    /// For a merge: reads the first blocks with entries in `span`, and asks for the next ones.
    pub async fn read_blocks(&self, span: &Span, reader: &Reader) -> Result<Blocks, StorageError> {
        let index_number = self.meta.indexes_in(span).start;
        let index = awaited(self.cached_index(index_number, reader, Wait::Always).await?);
        let numbers = index.blocks_in(span);
        // A merge may replace only a part of a layer. During an import, the indexes that merges are
        // done with would fill the cache.
        if numbers.len() <= BLOCKS_AT_ONCE && !self.has_had_readers.load(Relaxed) {
            self.forget_index(index_number);
        }
        if numbers.is_empty() {
            return Ok(Blocks::none_before(self.meta.index(index_number).0.end));
        }

        let piece = |first: usize| first..numbers.end.min(first + BLOCKS_AT_ONCE);
        if !self.context.bucket.is_local() && self.local().is_none() {
            let next = index.blocks[numbers.start].range.end;
            reader.keep_fetches(|fetch| fetch.file == self.object.file && fetch.range.end >= next);
            for first in numbers.clone().step_by(BLOCKS_AT_ONCE).take(READS_AHEAD) {
                let range = part_of(&index, piece(first), piece(first)).range;
                if reader.fetch_of(&self.object, &range).is_none()
                    && self.context.parts().missing_bytes(&self.object, &range) > 0
                {
                    reader.fetch(&self.context.fetcher, &self.object, &range, &range);
                }
            }
        }
        self.blocks(&index, piece(numbers.start), numbers.start, reader, Wait::Always)
            .await
            .map(awaited)
    }

    /// Brings into the cache what starts, ingest and all reads of pages need first: the indexes,
    /// and the newest sizes of files and other small values.
    pub async fn fetch_indexes(&self) -> Result<(), StorageError> {
        if self.has_fetched_indexes.load(Relaxed) {
            return Ok(());
        }
        let fill =
            |range| self.context.fetcher.fill(&self.object, range, Priority::Scan, Worth::Index);
        let filled = fill(self.object.indexes.clone()).await;
        if let Err(error) = &filled {
            self.note_outcome(self.meta.index_offset, self.meta.span(), Some(error));
        }
        filled?;

        let first = |kind| KeyLsn::new(&Key { kind, ..Key::MIN }, Lsn::INVALID);
        let spans = [KeyLsn::MIN..first(KeyKind::Time), first(KeyKind::Size)..first(KeyKind::Page)];
        let reader = Reader::new(Priority::Scan);
        let mut ranges = Vec::new();
        for span in spans.iter().filter_map(|span| overlap(span, &self.meta.span())) {
            for number in self.meta.indexes_in(&span) {
                let index = awaited(self.cached_index(number, &reader, Wait::Always).await?);
                let key_of = |number| {
                    index.blocks.get(number).map(|block: &BlockRef| block.first.key_bytes())
                };
                let newest =
                    index.blocks_in(&span).filter(|number| key_of(*number) != key_of(number + 1));
                ranges.extend(
                    newest
                        .take(SMALL_VALUE_BLOCKS_MAX)
                        .map(|number| index.blocks[number].range.clone()),
                );
            }
        }
        try_join_all(ranges.into_iter().map(fill)).await?;
        self.has_fetched_indexes.store(true, Relaxed);
        Ok(())
    }
}

/// At least one neighbouring block. Only the first is lost if it is damaged.
fn part_of(index: &Index, numbers: Range<usize>, fetched: Range<usize>) -> Part {
    let start = index.blocks[numbers.start].range.start;
    let end = index.blocks[numbers.end - 1].range.end.max(start);
    let first = &index.blocks[fetched.start];
    let last = &index.blocks[fetched.end - 1];
    Part {
        range: start..end,
        request: first.range.start.min(start)..last.range.end.max(end),
        span: index.block_span(numbers.start),
    }
}

/// A part that was read with [`Wait::Always`].
pub fn awaited<T>(part: Option<T>) -> T {
    part.unwrap_or_else(|| unreachable!("a reader that waits gets its part or an error"))
}

#[cfg(test)]
mod tests {
    use types::{TenantId, Value, Version};

    use super::*;
    use crate::{Materialize, Origin, Storage, StorageConfig};

    struct OnlyWholeValues;

    impl Materialize for OnlyWholeValues {
        fn guard(&self, _: &Key) -> Option<Key> {
            None
        }
        fn floor(&self, _: &Key, _: &[u8]) -> Result<Option<Lsn>, String> {
            Ok(None)
        }
        fn materialize(&self, _: &Key, _: &[Version]) -> Result<Bytes, String> {
            Err("there are no deltas".into())
        }
        fn is_distrusted(&self, _: &Key) -> bool {
            false
        }
    }

    #[tokio::test]
    async fn a_merge_leaves_an_index_in_the_cache_only_if_the_layer_has_had_readers() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket::open(&dir.path().join("store").to_string_lossy()).await.unwrap();
        let config = StorageConfig::new(dir.path().join("local"), TenantId([9; 16]));
        let storage = Storage::open(config, bucket, Arc::new(OnlyWholeValues)).await.unwrap();
        let id = TimelineId([1; 16]);
        let origin = Origin::Root { lsn: Lsn(1) };
        let timeline = storage.create(id, origin, Default::default()).await.unwrap();
        let entries = vec![(Key::MIN, Lsn(2), Value::Whole("a".into()))];
        let writer = crate::write::RunWriter::new(&timeline);
        let layer = writer.write(entries, true).await.unwrap().take_finished().remove(0);

        let is_cached_after_merge = async || {
            let reader = Reader::new(Priority::Background);
            let index = layer.cached_index(0, &reader, Wait::Always).await.unwrap();
            let index = Arc::downgrade(&awaited(index));
            layer.read_blocks(&layer.meta.span(), &reader).await.unwrap();
            index.upgrade().is_some()
        };
        assert!(!is_cached_after_merge().await);
        assert!(layer.has_entries(layer.meta.span()).await.unwrap());
        assert!(is_cached_after_merge().await);
    }
}
