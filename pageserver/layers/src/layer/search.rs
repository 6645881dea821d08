//! Finds versions in one layer.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use types::{Key, Lsn, Priority, Version};

use super::{Layer, Wait, awaited};
use crate::StorageError;
use crate::format::{Block, Index};
use crate::key_lsn::{KeyLsn, Span, overlap};
use crate::parts::reader::Reader;
use crate::search::Search;

/// Blocks that lie at most this far apart are read together.
const GAP_MAX: usize = 2;
/// The newest blocks of a key that are fetched together. Chains of deltas are kept so short that
/// these nearly always have a whole value, or all that the layer has of the key.
const NEWEST_BLOCKS: usize = 2;
/// The blocks that are fetched together if a chain is longer.
const OLDER_BLOCKS: usize = 16;
/// A query that reads a few rows in order soon needs this many further pages: the kernel asks for
/// them together. They come with the first one, as far as they lie in so many further blocks.
const NEXT_PAGES: u32 = 4;
const NEXT_BLOCKS_MAX: usize = 2;

/// The first block to fetch together with the block `number` of a key that has these `numbers`.
fn fetch_from(numbers: &Range<usize>, number: usize) -> usize {
    let newest = numbers.end.saturating_sub(NEWEST_BLOCKS);
    numbers.start.max(if number >= newest { newest } else { number.saturating_sub(OLDER_BLOCKS) })
}

/// The end of the blocks that a query fetches together with the block `number` of `key`.
fn fetch_until(index: &Index, key: &Key, number: usize) -> usize {
    let last = KeyLsn::new(&Key { block: key.block.saturating_add(NEXT_PAGES), ..*key }, Lsn::MAX);
    let next = index.blocks[number + 1..].iter().take(NEXT_BLOCKS_MAX);
    number + 1 + next.take_while(|block| block.first <= last).count()
}

impl Layer {
    /// Adds the versions in `span`, all of which belong to its key, to a search. Returns whether
    /// the search is done.
    pub async fn search(
        &self,
        search: &mut Search,
        span: &Span,
        reader: &Reader,
        wait: Wait,
    ) -> Result<bool, StorageError> {
        for number in self.meta.indexes_in(span).rev() {
            match self.index(number, reader, wait).await? {
                None => search.skip(),
                Some(index) if index.may_contain(&search.key) => {
                    self.search_blocks(search, span, &index, &BTreeMap::new(), reader, wait)
                        .await?;
                }
                Some(_) => {}
            }
            if search.is_done() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Searches the blocks of one index, the newest first. Some may have been `read` already.
    async fn search_blocks(
        &self,
        search: &mut Search,
        span: &Span,
        index: &Index,
        read: &BTreeMap<usize, Option<Block>>,
        reader: &Reader,
        wait: Wait,
    ) -> Result<(), StorageError> {
        let numbers = index.blocks_in(span);
        for number in numbers.clone().rev() {
            let cached;
            let block = match read.get(&number) {
                Some(block) => block.as_ref(),
                None => {
                    let is_query = reader.priority() == Priority::Query;
                    let end =
                        if is_query { fetch_until(index, &search.key, number) } else { number + 1 };
                    let fetched = fetch_from(&numbers, number)..end;
                    cached = self.block(index, number, fetched, reader, wait).await?;
                    cached.as_deref()
                }
            };
            let Some(block) = block else {
                if search.has_skipped()
                    && wait == Wait::Never
                    && reader.priority() == Priority::Query
                {
                    self.extra_requests.fetch_add(1, Relaxed);
                }
                if numbers.len() > NEWEST_BLOCKS {
                    search.skip_all()
                } else {
                    search.skip()
                }
                break;
            };
            if block.search(search, span) {
                break;
            }
        }
        Ok(())
    }

    /// As [`Layer::search`], for ascending keys as of `at`. Their blocks are read together, and
    /// bypass the cache in memory: a table scan would only displace what others need.
    pub async fn search_in_order(
        &self,
        searches: &mut [Search],
        span: &Span,
        at: Lsn,
        reader: &Reader,
        wait: Wait,
    ) -> Result<(), StorageError> {
        for number in self.meta.indexes_in(span).rev() {
            let Some(span) = overlap(&self.meta.index(number).0, span) else { continue };
            let is_open =
                |search: &&mut Search| !search.is_done() && self.meta.max_lsn > search.floor;
            let mut open = Vec::from_iter(
                searches
                    .iter_mut()
                    .filter(is_open)
                    .filter_map(|search| Some((overlap(&search.span(at), &span)?, search))),
            );
            if open.is_empty() {
                continue;
            }
            let Some(index) = self.index(number, reader, wait).await? else {
                open.into_iter().for_each(|(_, search)| search.skip());
                continue;
            };
            open.retain(|(_, search)| index.may_contain(&search.key));

            // Of a key's blocks only the newest is certain to be needed.
            let mut of_keys = Vec::from_iter(open.iter().map(|(span, _)| index.blocks_in(span)));
            of_keys.retain(|numbers| !numbers.is_empty());
            let mut read = BTreeMap::new();
            for run in
                of_keys.chunk_by(|one, next| (one.end..=one.end + GAP_MAX).contains(&next.end))
            {
                let numbers = run[0].end - 1..run[run.len() - 1].end;
                let from = fetch_from(&run[0], numbers.start);
                match self.blocks(&index, numbers.clone(), from, reader, wait).await? {
                    Some(blocks) => read.extend(numbers.zip(blocks.map(Some))),
                    None => read.extend(numbers.map(|number| (number, None))),
                }
            }

            for (span, search) in open {
                self.search_blocks(search, &span, &index, &read, reader, wait).await?;
            }
        }
        Ok(())
    }

    /// The first block that has entries in `span`.
    async fn first_block(&self, mut span: Span) -> Result<Option<Arc<Block>>, StorageError> {
        let reader = Reader::new(Priority::Query);
        while !span.is_empty() {
            let index_number = self.meta.indexes_in(&span).start;
            let index = awaited(self.index(index_number, &reader, Wait::Always).await?);
            let Some(number) = index.blocks_in(&span).next() else {
                span.start = self.meta.index(index_number).0.end;
                continue;
            };
            let block = awaited(
                self.block(&index, number, number..number + 1, &reader, Wait::Always).await?,
            );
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
                StorageError::Corrupt(format!("{}: an entry has no valid key", self.object.key))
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
                let key_lsn = block.key_lsn(entry);
                let value = block.value(entry);
                if key_lsn.lsn() <= at && value.is_whole() {
                    let key = key_of(key_lsn)?;
                    found.pop_if(|(before, _)| *before == key);
                    found.push((key, Version { lsn: key_lsn.lsn(), value }));
                }
            }

            let mut search = Search::new(key_of(last)?, Lsn::INVALID);
            if let Some(own) = overlap(&search.span(at), &span)
                && self
                    .search(&mut search, &own, &Reader::new(Priority::Query), Wait::Always)
                    .await?
            {
                let key = search.key;
                found.extend(search.into_versions().into_iter().next().map(|whole| (key, whole)));
            }
            span.start = last.key_span().end;
        }
        Ok(found)
    }
}
