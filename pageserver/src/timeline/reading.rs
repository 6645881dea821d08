//! How a timeline's content is read at an LSN: pages, sizes of files, and other values.
//!
//! This is where a page read ends up ([`Timeline::pages`]). Which versions of a page count: the
//! newest whole one and the changes since, but none from before its file was last truncated or
//! created there (hazards H-P2, H-D9). A block below the file's size without such versions is all
//! zeros.

use bytes::Bytes;
use keyspace::FileSize;
use layers::{Reader, Value, Version};
use types::{BlockNumber, FileTag, Key, KeyKind, Lsn, Priority};

use crate::error::ReadError;
use crate::shared::page_builder::{
    BuiltPage, PageVersions, USUAL_RECORDS, build_pages, with_checksum,
};
use crate::shared::page_cache::{CachedPage, PageCache};
use crate::timeline::Timeline;

/// Keys in one step of a scan: a bound for memory and for how long storage is busy with it.
const SCAN_STEP: usize = 10_000;
/// A read of more pages than this counts as part of a table scan, whose pages are unlikely to be
/// read again soon.
const SCAN_PAGES: usize = 64;

impl Timeline {
    /// Pages as of `at`, one result for each of `wanted`. An error of the whole is storage's and
    /// says nothing about a single page.
    pub async fn pages(
        &self,
        wanted: &[(FileTag, BlockNumber)],
        at: Lsn,
        cache: Option<&PageCache>,
    ) -> Result<Vec<Result<Bytes, ReadError>>, ReadError> {
        let pages = self
            .pages_with_lsns(&Reader::new(priority_of(wanted.len())), wanted, at, cache)
            .await?;
        Ok(pages.into_iter().map(|page| page.map(|(_, page)| page)).collect())
    }

    /// As [`Timeline::pages`], each with the LSN of its last change. That is zero if the page was
    /// never written.
    pub async fn pages_with_lsns(
        &self,
        reader: &Reader,
        wanted: &[(FileTag, BlockNumber)],
        at: Lsn,
        cache: Option<&PageCache>,
    ) -> Result<Vec<Result<(Lsn, Bytes), ReadError>>, ReadError> {
        let mut files: Vec<FileTag> = wanted.iter().map(|(file, _)| *file).collect();
        files.sort_unstable();
        files.dedup();
        let sizes = self.sizes(&files, at).await?;
        // After the sizes: what storage had forgotten when they were read is at or before this.
        let cutoff = self.store.gc_cutoff().max(self.store.origin().lsn());

        let mut answers = Vec::with_capacity(wanted.len());
        // For each page that exists: its index among the answers with what the cache has, and from
        // which LSN on storage is to be searched.
        let mut existing: Vec<(usize, Option<CachedPage>)> = Vec::with_capacity(wanted.len());
        let mut searches: Vec<(Key, Lsn)> = Vec::with_capacity(wanted.len());

        for (index, (file, block)) in wanted.iter().enumerate() {
            let size = files.binary_search(file).ok().and_then(|found| sizes[found].as_ref());
            // A page is filled in below.
            answers.push(floor_of(size, *file, *block, at).map(|floor| {
                let key = Key::page(*file, *block);
                let cached = cache.and_then(|cache| cache.get(self.id, key, floor, at, cutoff));
                searches
                    .push((key, cached.as_ref().map_or(floor, |cached| cached.read_at.min(at))));
                existing.push((index, cached));
                (Lsn::INVALID, Bytes::new())
            }));
        }

        let found = self.store.versions_for(reader, &searches, at).await?;
        let mut to_build = Vec::new();
        let mut answer_indexes = Vec::new();
        for ((index, cached), mut versions) in existing.into_iter().zip(found) {
            let (file, block) = wanted[index];
            match cached {
                Some(cached) if versions.is_empty() => {
                    answers[index] = Ok((cached.lsn, cached.page.clone()));
                    if cached.read_at < at
                        && let Some(cache) = cache
                    {
                        cache.put(
                            self.id,
                            Key::page(file, block),
                            CachedPage { read_at: at, ..cached },
                        );
                    }
                    continue;
                }
                Some(CachedPage { lsn, page, .. }) if !versions[0].value.is_whole() => {
                    versions.insert(0, Version { lsn, value: Value::Whole(page) });
                }
                _ => {}
            }
            to_build.push(PageVersions { file, block, versions });
            answer_indexes.push(index);
        }

        let cheap_records = if wanted.len() > SCAN_PAGES { USUAL_RECORDS } else { 0 };
        for (index, BuiltPage { page, record_count }) in
            answer_indexes.into_iter().zip(build_pages(to_build, self.store.share()).await)
        {
            let (file, block) = wanted[index];
            let page = page.map(|(lsn, page)| {
                (
                    lsn,
                    if self.attributes.data_checksums {
                        with_checksum(file, block, page)
                    } else {
                        page
                    },
                )
            });

            if record_count > cheap_records
                && let (Ok((lsn, page)), Some(cache)) = (&page, cache)
            {
                cache.put(
                    self.id,
                    Key::page(file, block),
                    CachedPage { lsn: *lsn, read_at: at, page: page.clone() },
                );
            }
            answers[index] = page;
        }
        Ok(answers)
    }

    /// Sizes of files as of `at`; `None` for a file that never existed.
    pub async fn sizes(
        &self,
        files: &[FileTag],
        at: Lsn,
    ) -> Result<Vec<Option<FileSize>>, ReadError> {
        let keys: Vec<(Key, Lsn)> =
            files.iter().map(|file| (Key::size(*file), Lsn::INVALID)).collect();
        let found = self.store.versions(&keys, at).await?;

        let decode = |(file, versions): (&FileTag, Vec<Version>)| match versions.last() {
            None => Ok(None),
            Some(Version { value: Value::Whole(bytes), .. })
                if let Some(size) = FileSize::decode(bytes) =>
            {
                Ok(Some(size))
            }
            Some(version) => Err(ReadError::unreadable(format!(
                "the size of {file} stored at {} is damaged",
                version.lsn
            ))),
        };
        files.iter().zip(found).map(decode).collect()
    }

    /// Every file that exists at `at`, with its size in blocks.
    pub async fn files(&self, at: Lsn) -> Result<Vec<(FileTag, BlockNumber)>, ReadError> {
        let from = Key { kind: KeyKind::Size, ..Key::MIN };
        let to = Key { kind: KeyKind::Page, ..Key::MIN };

        let mut files = Vec::new();
        for (key, value) in self.scan(from, to, at).await? {
            let size = FileSize::decode(&value).ok_or_else(|| {
                ReadError::unreadable(format!("the stored size of {key:?} is damaged"))
            })?;
            if let (Some(file), Some(blocks)) = (key.file(), size.blocks) {
                files.push((file, blocks));
            }
        }
        Ok(files)
    }

    /// The newest whole value of one key, with its LSN.
    pub async fn newest_value(&self, key: Key, at: Lsn) -> Result<Option<(Lsn, Bytes)>, ReadError> {
        let mut versions =
            self.store.versions(&[(key, Lsn::INVALID)], at).await?.pop().unwrap_or_default();
        Ok(versions.pop().and_then(|Version { lsn, value }| match value {
            Value::Whole(bytes) => Some((lsn, bytes)),
            Value::Delta(_) => None,
        }))
    }

    /// The newest value of every key in `[from, to)`. No key in there may have the highest possible
    /// block number.
    pub async fn scan(
        &self,
        mut from: Key,
        to: Key,
        at: Lsn,
    ) -> Result<Vec<(Key, Bytes)>, ReadError> {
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

    /// The stored versions from which a page would be built, oldest first. For debugging.
    pub async fn page_versions(
        &self,
        file: FileTag,
        block: BlockNumber,
        at: Lsn,
    ) -> Result<Vec<Version>, ReadError> {
        let size = self.sizes(&[file], at).await?.pop().flatten();
        let floor = size.map_or(Lsn::INVALID, |size| size.floor(block));
        Ok(self
            .store
            .versions(&[(Key::page(file, block), floor)], at)
            .await?
            .pop()
            .unwrap_or_default())
    }
}

/// The priority of a read of so many pages, if its sender names none.
pub const fn priority_of(pages: usize) -> Priority {
    if pages > SCAN_PAGES { Priority::Scan } else { Priority::Query }
}

/// The LSN above which versions of a block count, given its file's size. An error if the block does
/// not exist.
fn floor_of(
    size: Option<&FileSize>,
    file: FileTag,
    block: BlockNumber,
    at: Lsn,
) -> Result<Lsn, ReadError> {
    let Some((size, blocks)) = size.and_then(|size| Some((size, size.blocks?))) else {
        return Err(ReadError::not_found(format!("there is no file {file} at {at}")));
    };
    if block >= blocks {
        return Err(ReadError::not_found(format!(
            "file {file} has {blocks} blocks at {at}, no block {block}"
        )));
    }
    Ok(size.floor(block))
}
