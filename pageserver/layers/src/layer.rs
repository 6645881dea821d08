//! A layer file, which is stored in the object store, on the local disk, or in both.
//!
//! The local file is a copy that nothing relies on once the layer is uploaded: if it is missing or
//! damaged, the object store answers. It is removed with the last reader, unless the layer is part
//! of its timeline (`keep`); so a half-written or replaced layer leaves nothing behind, whatever
//! fails.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use types::{Backoff, Key, Lsn, TimelineId, Version};

use crate::StorageError;
use crate::context::Context;
use crate::format::{Block, Blocks, Index};
use crate::key_lsn::{KeyLsn, Span, overlap};
use crate::layer_meta::LayerMeta;
use crate::search::Search;

/// Blocks that a merge reads with one request: about two megabytes of entries.
const BLOCKS_AT_ONCE: usize = 64;
/// Blocks that lie at most this far apart are read with one request.
const GAP_MAX: usize = 2;
/// How long merges wait before they retry damaged bytes: the first delay and the longest.
const DAMAGE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3600));
/// With this many damaged parts, merges treat the whole file as damaged.
const DAMAGED_PARTS_MAX: usize = 8;

/// A file on the local disk that is removed with its owner, unless it is to be kept.
pub struct LocalFile {
    path: PathBuf,
    /// Whether the file is there and holds the whole layer, or will when its writer is done.
    pub present: AtomicBool,
    /// Whether the file stays when its owner is dropped.
    pub keep: AtomicBool,
    /// The open file, while the object store does not have the layer: deleting the file then loses
    /// nothing (hazard H-D45).
    held: Mutex<Option<Arc<File>>>,
}

impl LocalFile {
    /// A file that is removed when its owner is dropped. `present` says whether it is there, or is
    /// being written.
    pub const fn new(path: PathBuf, present: bool) -> LocalFile {
        LocalFile {
            path,
            present: AtomicBool::new(present),
            keep: AtomicBool::new(false),
            held: Mutex::new(None),
        }
    }

    /// Reads from `file` from now on, whatever becomes of its name. `None` closes it.
    pub fn hold(&self, file: Option<File>) {
        *self.held() = file.map(Arc::new);
    }

    fn held(&self) -> MutexGuard<'_, Option<Arc<File>>> {
        self.held.lock()
    }

    /// The file that [`LocalFile::hold`] was given.
    pub fn held_file(&self) -> Option<Arc<File>> {
        self.held().clone()
    }

    /// Reads a part of the file.
    pub async fn read(&self, range: Range<u64>) -> std::io::Result<Bytes> {
        if let Some(bytes) = bucket::cached::read(&self.path, &range) {
            return Ok(bytes);
        }

        let (path, held) = (self.path.clone(), self.held_file());
        let read = move || {
            let file = held.map_or_else(|| File::open(path).map(Arc::new), Ok)?;
            let mut bytes =
                vec![0; usize::try_from(range.end - range.start).map_err(std::io::Error::other)?];
            file.read_exact_at(&mut bytes, range.start)?;
            Ok(bytes.into())
        };

        tokio::task::spawn_blocking(read).await.map_err(std::io::Error::other)?
    }

    /// Where the file is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Removes the file now. Readers that have it open continue; others read from the object store.
    pub fn remove(&self) {
        if self.present.swap(false, Relaxed)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(
                path = %self.path.display(),
                %error,
                "cannot remove a local copy of a layer"
            );
        }
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if !self.keep.load(Relaxed) {
            self.remove();
        }
    }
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
    /// The local copy.
    pub local: LocalFile,
    /// Its key in the object store.
    pub object: String,
    /// Counts up with each layer that this process writes or opens. It is the layer's key in
    /// caches.
    pub number: u64,
    /// When it was last read or written, by [`Context::now`].
    pub used_at: AtomicU64,
    /// Whether anything but a merge has read it.
    has_had_readers: AtomicBool,
    /// How often it was read from the object store since it last had a copy.
    pub misses: AtomicU64,
    /// Until then, by [`Context::now`], it is copied only if it is read often.
    pub postponed_until: AtomicU64,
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
    /// A layer of `timeline` whose bytes are in the object store, in `local`, or both.
    pub fn new(
        context: Arc<Context>,
        timeline: TimelineId,
        meta: Arc<LayerMeta>,
        local: LocalFile,
        uploaded: bool,
    ) -> Layer {
        Layer {
            object: format!("{}{}", context.layers_prefix(timeline), meta.name),
            meta,
            uploaded: AtomicBool::new(uploaded),
            is_upload_begun: AtomicBool::new(false),
            local,
            number: NUMBERS.fetch_add(1, Relaxed),
            has_had_readers: AtomicBool::new(false),
            used_at: AtomicU64::new(context.now()),
            misses: AtomicU64::new(0),
            postponed_until: AtomicU64::new(0),
            damage: Mutex::default(),
            context,
        }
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

    /// Reads and checks a part of the file; if that fails, `span` is lost. A damaged or missing
    /// local copy is given up if the object store has the layer.
    async fn load<T>(
        &self,
        range: Range<u64>,
        span: Span,
        decode: impl Fn(&Bytes) -> Result<T, String>,
    ) -> Result<T, StorageError> {
        let counters = &self.context.copy_counters;
        if self.local.present.load(Relaxed) {
            counters.hits.fetch_add(1, Relaxed);
            let path = self.local.path().display();
            let read = self.local.read(range.clone()).await;
            let read = read.map_err(|error| StorageError::Unavailable(format!("{path}: {error}")));
            match read.and_then(|bytes| {
                decode(&bytes).map_err(|damage| StorageError::Corrupt(format!("{path}: {damage}")))
            }) {
                Err(trouble) if self.uploaded.load(Relaxed) => {
                    // If it is not present any more, it was only removed to make room.
                    if self.local.present.load(Relaxed) {
                        tracing::warn!(
                            %trouble,
                            "a local copy of a layer is bad: reading the object store"
                        );
                        self.local.remove();
                    }
                }
                outcome => return outcome,
            }
        }

        if !self.context.bucket.is_local() {
            counters.misses.fetch_add(1, Relaxed);
            self.misses.fetch_add(1, Relaxed);
        }
        let read = self
            .context
            .bucket
            .get_range(&self.object, range.clone())
            .await
            .map_err(StorageError::from);
        let part = read.and_then(|bytes| {
            decode(&bytes)
                .map_err(|damage| StorageError::Corrupt(format!("{}: {damage}", self.object)))
        });

        self.note_outcome(range.start, span, part.as_ref().err());
        part
    }

    /// One index, for a reader.
    async fn index(&self, number: usize) -> Result<Arc<Index>, StorageError> {
        self.has_had_readers.store(true, Relaxed);
        self.cached_index(number).await
    }

    fn forget_index(&self, number: usize) {
        self.context.indexes.forget((self.number, self.meta.index(number).1.start));
    }

    /// Reads one index through the cache.
    async fn cached_index(&self, number: usize) -> Result<Arc<Index>, StorageError> {
        self.used_at.store(self.context.now(), Relaxed);
        let (span, range) = self.meta.index(number);
        let offset = range.start;
        let first = span.start;
        let decode = |bytes: &Bytes| {
            let index = Index::decode(bytes, offset)?;
            if index.blocks[0].first == first {
                Ok(index)
            } else {
                Err("it holds other keys than the manifest says".into())
            }
        };

        self.context
            .indexes
            .get((self.number, offset), Index::bytes, self.load(range, span, decode))
            .await
    }

    /// Reads one block through the cache.
    async fn block(&self, index: &Index, number: usize) -> Result<Arc<Block>, StorageError> {
        let block = &index.blocks[number];
        let load = self.load(block.range.clone(), index.block_span(number), |bytes| {
            Block::decode(bytes, block)
        });
        self.context.blocks.get((self.number, block.range.start), Block::bytes, load).await
    }

    /// Reads the first blocks with entries in `span` in one request, bypassing the block cache.
    pub async fn read_blocks(&self, span: &Span) -> Result<Blocks, StorageError> {
        let index_number = self.meta.indexes_in(span).start;
        let index = self.cached_index(index_number).await?;
        let numbers = index.blocks_in(span);
        // A merge may replace only a part of a layer. During an import, the indexes that merges are
        // done with would fill the cache.
        if numbers.len() <= BLOCKS_AT_ONCE && !self.has_had_readers.load(Relaxed) {
            self.forget_index(index_number);
        }
        if numbers.is_empty() {
            return Ok(Blocks::none_before(self.meta.index(index_number).0.end));
        }

        let end = numbers.end.min(numbers.start + BLOCKS_AT_ONCE);
        self.load_blocks(&index, numbers.start..end).await
    }

    /// Reads at least one neighbouring block in one request.
    async fn load_blocks(
        &self,
        index: &Index,
        numbers: Range<usize>,
    ) -> Result<Blocks, StorageError> {
        let (span, after) =
            (index.block_span(numbers.start), index.block_span(numbers.end - 1).end);
        let wanted = &index.blocks[numbers];
        let (start, end) = (wanted[0].range.start, wanted[wanted.len() - 1].range.end);
        self.load(start..end.max(start), span, |bytes| Blocks::new(bytes.clone(), wanted, after))
            .await
    }

    /// Bytes of the local copy of a layer that the object store has, too.
    pub fn copy_bytes(&self) -> u64 {
        if self.uploaded.load(Relaxed) && self.local.present.load(Relaxed) {
            self.meta.size
        } else {
            0
        }
    }

    /// Adds the versions in `span`, all of which belong to its key, to a search. Returns whether
    /// the search is done.
    pub async fn search(&self, search: &mut Search, span: &Span) -> Result<bool, StorageError> {
        for number in self.meta.indexes_in(span).rev() {
            let index = self.index(number).await?;
            if !index.may_contain(&search.key) {
                continue;
            }
            for number in index.blocks_in(span).rev() {
                if self.block(&index, number).await?.search(search, span) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// As [`Layer::search`], for ascending keys as of `at`. Their blocks are read with few
    /// requests, and bypass the cache: a table scan would only displace what others need.
    pub async fn search_in_order(
        &self,
        searches: &mut [Search],
        span: &Span,
        at: Lsn,
    ) -> Result<(), StorageError> {
        for number in self.meta.indexes_in(span).rev() {
            let Some(span) = overlap(&self.meta.index(number).0, span) else { continue };
            let needed = |search: &Search| {
                let is_open = !search.is_done() && self.meta.max_lsn > search.floor;
                is_open.then(|| overlap(&search.span(at), &span))?
            };
            if !searches.iter().any(|search| needed(search).is_some()) {
                continue;
            }

            let index = self.index(number).await?;
            let part_of = |search: &Search| {
                let span = needed(search).filter(|_| index.may_contain(&search.key))?;
                Some((index.blocks_in(&span), span))
            };
            let parts: Vec<_> = searches.iter().map(part_of).collect();

            // Of a key's blocks only the newest is certain to be needed.
            let mut newest = Vec::from_iter(
                parts.iter().flatten().filter_map(|(numbers, _)| numbers.clone().next_back()),
            );
            newest.dedup();
            let mut blocks = BTreeMap::new();
            for run in newest.chunk_by(|one, next| (one + 1..=one + GAP_MAX).contains(next)) {
                let numbers = run[0]..run[run.len() - 1] + 1;
                blocks.extend(numbers.clone().zip(self.load_blocks(&index, numbers).await?));
            }

            for (search, part) in searches.iter_mut().zip(parts) {
                let Some((numbers, span)) = part else { continue };
                for number in numbers.rev() {
                    let is_done = match blocks.get(&number) {
                        Some(block) => block.search(search, &span),
                        None => self.block(&index, number).await?.search(search, &span),
                    };
                    if is_done {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// The first block that has entries in `span`.
    async fn first_block(&self, mut span: Span) -> Result<Option<Arc<Block>>, StorageError> {
        while !span.is_empty() {
            let index_number = self.meta.indexes_in(&span).start;
            let index = self.index(index_number).await?;
            let Some(number) = index.blocks_in(&span).next() else {
                span.start = self.meta.index(index_number).0.end;
                continue;
            };
            let block = self.block(&index, number).await?;
            if !block.entries_in(&span).is_empty() {
                return Ok(Some(block));
            }
            span.start = index.block_span(number).end;
        }
        Ok(None)
    }

    /// Whether it has any version in `span`.
    pub async fn has_entries(&self, span: Span) -> Result<bool, StorageError> {
        Ok(self.first_block(span).await?.is_some())
    }

    /// The newest whole version up to `at` of each of the first `limit` keys in `span` that have
    /// one. The result may have more than `limit` keys. Blocks that hold only older versions of one
    /// key are not read.
    pub async fn scan(
        &self,
        mut span: Span,
        at: Lsn,
        limit: usize,
    ) -> Result<Vec<(Key, Version)>, StorageError> {
        let key_of = |key_lsn: KeyLsn| {
            key_lsn.key().ok_or_else(|| {
                StorageError::Corrupt(format!("{}: an entry has no valid key", self.object))
            })
        };

        let mut found: Vec<(Key, Version)> = Vec::new();
        while found.len() < limit
            && let Some(block) = self.first_block(span.clone()).await?
        {
            let entries = block.entries_in(&span);
            // The last key may continue in further blocks.
            let last = block.key_lsn(entries.end - 1);
            for entry in
                entries.take_while(|entry| block.key_lsn(*entry).key_bytes() != last.key_bytes())
            {
                let (key_lsn, value) = (block.key_lsn(entry), block.value(entry));
                if key_lsn.lsn() <= at && value.is_whole() {
                    let key = key_of(key_lsn)?;
                    found.pop_if(|(before, _)| *before == key);
                    found.push((key, Version { lsn: key_lsn.lsn(), value }));
                }
            }

            let mut search = Search::new(key_of(last)?, Lsn::INVALID);
            if let Some(own) = overlap(&search.span(at), &span)
                && self.search(&mut search, &own).await?
            {
                let key = search.key;
                found.extend(search.into_versions().into_iter().next().map(|whole| (key, whole)));
            }
            span.start = last.key_span().end;
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use types::{TenantId, Value};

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
        let (id, origin) = (TimelineId([1; 16]), Origin::Root { lsn: Lsn(1) });
        let timeline = storage.create(id, origin, Default::default()).await.unwrap();
        let entries = vec![(Key::MIN, Lsn(2), Value::Whole("a".into()))];
        let writer = crate::write::RunWriter::new(&timeline);
        let layer = writer.write(entries, true).await.unwrap().take_finished().remove(0);

        let is_cached_after_merge = async || {
            let index = Arc::downgrade(&layer.cached_index(0).await.unwrap());
            layer.read_blocks(&layer.meta.span()).await.unwrap();
            index.upgrade().is_some()
        };
        assert!(!is_cached_after_merge().await);
        assert!(layer.has_entries(layer.meta.span()).await.unwrap());
        assert!(is_cached_after_merge().await);
    }
}
