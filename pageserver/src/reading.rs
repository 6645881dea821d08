//! How a timeline's content is read at an LSN: pages, sizes of files, and other values.
//!
//! This is where a page read ends up ([`Timeline::pages`]). Which versions of a page count: the newest whole one and the changes since, but
//! none from before its file was last truncated or created there (hazards H-P2, H-D9). A block below the file's size without such versions
//! is all zeros.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use keyspace::FileSize;
use layers::{Value, Version};
use types::{BlockNumber, FileTag, Key, KeyKind, Lsn};

use crate::error::ReadError;
use crate::page_builder::{BuiltPage, PageVersions, build_pages};
use crate::page_cache::{CachedPage, PageCache};
use crate::timeline::Timeline;

/// Keys in one step of a scan: a bound for memory and for how long storage is busy with it.
const SCAN_STEP: usize = 10_000;

impl Timeline {
    /// Pages as of `at`, one result for each of `wanted`. An error of the whole is storage's and says nothing about a single page.
    pub async fn pages(
        &self,
        wanted: &[(FileTag, BlockNumber)],
        at: Lsn,
        cache: Option<&PageCache>,
    ) -> Result<Vec<Result<Bytes, ReadError>>, ReadError> {
        let files: BTreeSet<FileTag> = wanted.iter().map(|(file, _)| *file).collect();
        let files: Vec<FileTag> = files.into_iter().collect();
        let sizes: BTreeMap<FileTag, Option<FileSize>> = files.iter().copied().zip(self.sizes(&files, at).await?).collect();
        // After the sizes: what storage had forgotten when they were read is at or before this.
        let cutoff = self.store.gc_cutoff().max(self.store.origin().lsn());

        let mut answers: Vec<Result<Bytes, ReadError>> = Vec::with_capacity(wanted.len());
        // For each page that exists: its place among the answers with what the cache has, and from which LSN on storage is to be searched.
        let mut existing: Vec<(usize, Option<CachedPage>)> = Vec::new();
        let mut searches: Vec<(Key, Lsn)> = Vec::new();
        for (index, (file, block)) in wanted.iter().enumerate() {
            let size = sizes.get(file).and_then(Option::as_ref);
            match floor_of(size, *file, *block, at) {
                Err(error) => answers.push(Err(error)),
                Ok(floor) => {
                    let key = Key::page(*file, *block);
                    let cached = cache.and_then(|cache| cache.get(self.id, key, floor, at, cutoff));
                    searches.push((key, cached.as_ref().map_or(floor, |cached| cached.lsn)));
                    existing.push((index, cached));
                    // Replaced below.
                    answers.push(Ok(Bytes::new()));
                }
            }
        }

        let found = self.store.versions(&searches, at).await?;
        let to_build = existing.iter().zip(found).map(|((index, cached), mut versions)| {
            let (file, block) = wanted[*index];
            let has_whole_page = matches!(versions.first(), Some(Version { value: Value::Whole(_), .. }));
            if let Some(cached) = cached
                && !has_whole_page
            {
                versions.insert(0, Version { lsn: cached.lsn, value: Value::Whole(cached.page.clone()) });
            }
            PageVersions { file, block, versions }
        });
        let built = build_pages(to_build.collect()).await;
        for ((index, _), BuiltPage { page, needed_redo }) in existing.into_iter().zip(built) {
            if let (Ok(page), Some(cache), true) = (&page, cache, needed_redo) {
                let (file, block) = wanted[index];
                cache.put(self.id, Key::page(file, block), at, page.clone());
            }
            answers[index] = page.map(|cached| cached.page);
        }
        Ok(answers)
    }

    /// Sizes of files as of `at`; `None` for a file that never existed.
    pub async fn sizes(&self, files: &[FileTag], at: Lsn) -> Result<Vec<Option<FileSize>>, ReadError> {
        let keys: Vec<(Key, Lsn)> = files.iter().map(|file| (Key::size(*file), Lsn::INVALID)).collect();
        let found = self.store.versions(&keys, at).await?;
        let decode = |(file, versions): (&FileTag, Vec<Version>)| match versions.last() {
            None => Ok(None),
            Some(Version { value: Value::Whole(bytes), .. }) if let Some(size) = FileSize::decode(bytes) => Ok(Some(size)),
            Some(version) => Err(ReadError::unreadable(format!("the size of {file} stored at {} is damaged", version.lsn))),
        };
        files.iter().zip(found).map(decode).collect()
    }

    /// Every file that exists at `at`, with its size in blocks.
    pub async fn files(&self, at: Lsn) -> Result<Vec<(FileTag, BlockNumber)>, ReadError> {
        let from = Key { kind: KeyKind::Size, ..Key::MIN };
        let to = Key { kind: KeyKind::Page, ..Key::MIN };
        let mut files = Vec::new();
        for (key, value) in self.scan(from, to, at).await? {
            let size = FileSize::decode(&value).ok_or_else(|| ReadError::unreadable(format!("the stored size of {key:?} is damaged")))?;
            if let (Some(file), Some(blocks)) = (key.file(), size.blocks) {
                files.push((file, blocks));
            }
        }
        Ok(files)
    }

    /// The newest whole value of one key, with its LSN.
    pub async fn newest_value(&self, key: Key, at: Lsn) -> Result<Option<(Lsn, Bytes)>, ReadError> {
        let mut versions = self.store.versions(&[(key, Lsn::INVALID)], at).await?.pop().unwrap_or_default();
        Ok(versions.pop().and_then(|Version { lsn, value }| match value {
            Value::Whole(bytes) => Some((lsn, bytes)),
            Value::Delta(_) => None,
        }))
    }

    /// The newest value of every key in `[from, to)`. No key in there may have the highest possible block number.
    pub async fn scan(&self, mut from: Key, to: Key, at: Lsn) -> Result<Vec<(Key, Bytes)>, ReadError> {
        let mut entries = Vec::new();
        loop {
            let step = self.store.scan(from, to, at, SCAN_STEP).await?;
            let last_key = step.last().map(|(key, _)| *key);
            let has_more = step.len() >= SCAN_STEP;
            entries.extend(step.into_iter().filter_map(|(key, version)| match version.value {
                Value::Whole(bytes) => Some((key, bytes)),
                Value::Delta(_) => None,
            }));
            match last_key {
                Some(last) if has_more => from = Key { block: last.block + 1, ..last },
                _ => return Ok(entries),
            }
        }
    }

    /// The stored versions from which a page would be built, oldest first: for people who look for a fault.
    pub async fn page_versions(&self, file: FileTag, block: BlockNumber, at: Lsn) -> Result<Vec<Version>, ReadError> {
        let size = self.sizes(&[file], at).await?.pop().flatten();
        let floor = size.map_or(Lsn::INVALID, |size| size.floor(block));
        Ok(self.store.versions(&[(Key::page(file, block), floor)], at).await?.pop().unwrap_or_default())
    }
}

/// The LSN above which versions of a block count, given its file's size. An error if the block does not exist.
fn floor_of(size: Option<&FileSize>, file: FileTag, block: BlockNumber, at: Lsn) -> Result<Lsn, ReadError> {
    let Some((size, blocks)) = size.and_then(|size| Some((size, size.blocks?))) else {
        return Err(ReadError::not_found(format!("there is no file {file} at {at}")));
    };
    if block >= blocks {
        return Err(ReadError::not_found(format!("file {file} has {blocks} blocks at {at}, no block {block}")));
    }
    Ok(size.floor(block))
}
