//! Builds pages from their stored versions: the newest whole page, with the WAL records after it
//! applied (`keyspace::page`, which uses `libs/redo`).
//!
//! Which versions of a page count is decided before: by `reading.rs` for readers, by storage for
//! itself ([`PageMaterializer`]). A page that cannot be rebuilt with certainty is an error, never a
//! guess.

use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use keyspace::FileSize;
use layers::{Materialize, Meaning, Version};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Key, KeyKind, Lsn};

use crate::error::ReadError;

/// Up to this many records are applied right where a request is served, in less than a millisecond.
/// More go to other threads, in portions of this size.
const RECORDS_PER_PORTION: usize = 500;
/// A table's page has about one record for each row. Up to this many for each page are also applied
/// right there, while the processor's cache still has them.
pub const USUAL_RECORDS: usize = 80;

static ZERO_PAGE: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(vec![0; BLOCK_SIZE]));

/// A page that is to be built.
pub struct PageVersions {
    /// The page's file.
    pub file: FileTag,
    /// Its number in that file.
    pub block: BlockNumber,
    /// Everything to build it from, oldest first. A page without versions is all zeros.
    pub versions: Vec<Version>,
}

/// What became of a [`PageVersions`].
pub struct BuiltPage {
    /// The page with its LSN, or why it cannot be built.
    pub page: Result<(Lsn, Bytes), ReadError>,
    /// How many records had to be applied: what caching the page would save.
    pub record_count: usize,
}

impl PageVersions {
    /// How many of the versions are WAL records, not pages.
    fn record_count(&self) -> usize {
        let is_page = |version: &Version| {
            version.value.is_whole() && version.value.bytes().len() == BLOCK_SIZE
        };
        self.versions.iter().filter(|version| !is_page(version)).count()
    }

    fn build(self) -> BuiltPage {
        let record_count = self.record_count();
        let lsn = self.versions.last().map_or(Lsn::INVALID, |version| version.lsn);
        let page = match self.versions.last() {
            None => Ok(ZERO_PAGE.clone()),
            Some(version) if record_count == 0 => Ok(version.value.bytes().clone()),
            Some(_) => redo(self.file, self.block, self.versions)
                .map_err(|error| ReadError::unreadable(error.to_string())),
        };
        BuiltPage { page: page.map(|page| (lsn, page)), record_count }
    }
}

fn redo(
    file: FileTag,
    block: BlockNumber,
    versions: Vec<Version>,
) -> Result<Bytes, keyspace::PageError> {
    let versions = versions.into_iter().map(|version| (version.lsn, version.value));
    let page: Box<[u8]> = keyspace::page(file, block, versions)?;
    Ok(Bytes::from(page))
}

/// `page` with the checksum that it has as this block. What is stored has none, or that of an
/// earlier version. SLRUs never have one.
pub fn with_checksum(file: FileTag, block: BlockNumber, page: Bytes) -> Bytes {
    if file.as_slru().is_some() {
        return page;
    }

    // This copies only a page that shares its memory, and not one that was just built.
    let mut page = BytesMut::from(page);
    if let Ok(whole) = <&mut pgformat::Page>::try_from(&mut page[..]) {
        pgformat::checksum::set(whole, block);
    }
    page.freeze()
}

/// Builds all pages, in their order. If that is much work, it is spread over the threads of the
/// project's `share`.
pub async fn build_pages(pages: Vec<PageVersions>, share: &layers::Share) -> Vec<BuiltPage> {
    if pages.iter().map(PageVersions::record_count).sum::<usize>()
        <= RECORDS_PER_PORTION.max(USUAL_RECORDS * pages.len())
    {
        return pages.into_iter().map(PageVersions::build).collect();
    }

    let running = portions(pages).into_iter().map(async |portion| {
        let page_count = portion.len();
        let _turn = share.read_turn().await;
        let built = wire::task::spawn_blocking(move || {
            portion.into_iter().map(PageVersions::build).collect::<Vec<BuiltPage>>()
        })
        .await;
        built.unwrap_or_else(|error| {
            let error = ReadError::unreadable(format!(
                "redo failed: {error}. This is a defect: please report it"
            ));
            (0..page_count)
                .map(|_| BuiltPage { page: Err(error.clone()), record_count: 0 })
                .collect()
        })
    });
    join_all(running).await.into_iter().flatten().collect()
}

/// Cuts the work into parts of about [`RECORDS_PER_PORTION`].
fn portions(pages: Vec<PageVersions>) -> Vec<Vec<PageVersions>> {
    let mut portions = vec![Vec::new()];
    let mut record_count = 0;
    for page in pages {
        if record_count >= RECORDS_PER_PORTION {
            portions.push(Vec::new());
            record_count = 0;
        }
        record_count += page.record_count();
        portions.last_mut().unwrap_or_else(|| unreachable!("there is always a portion")).push(page);
    }
    portions
}

/// Lets storage replace long chains of WAL records by whole pages (hazard H-D25), but never across
/// a truncation of the file (hazard H-P2).
pub struct PageMaterializer;

impl Materialize for PageMaterializer {
    fn guard(&self, key: &Key) -> Option<Key> {
        if key.kind == KeyKind::Page { key.file().map(Key::size) } else { None }
    }

    fn floor(&self, key: &Key, guard: &[u8]) -> Result<Option<Lsn>, String> {
        let size = FileSize::decode(guard)
            .ok_or_else(|| format!("the stored size of {key:?} is damaged"))?;
        Ok(size.blocks.filter(|blocks| key.block < *blocks).map(|_| size.floor(key.block)))
    }

    fn materialize(&self, key: &Key, versions: &[Version]) -> Result<Bytes, String> {
        match key.file() {
            Some(file) if key.kind == KeyKind::Page => {
                redo(file, key.block, versions.to_vec()).map_err(|error| error.to_string())
            }
            _ => Err(format!("{key:?} is not a page, and only pages have deltas")),
        }
    }

    fn meaning(&self, key: &Key, value: &[u8]) -> Meaning {
        match (key.kind, key.file()) {
            (KeyKind::Time, _) => Meaning::Event,
            (KeyKind::Meta, _) if value.is_empty() => Meaning::Tombstone { hides: None },
            (KeyKind::Size, Some(file))
                if FileSize::decode(value).is_some_and(|size| size.blocks.is_none()) =>
            {
                Meaning::Tombstone {
                    hides: Some(Key::page(file, 0)..=Key::page(file, BlockNumber::MAX)),
                }
            }
            _ => Meaning::State,
        }
    }

    /// The first release lost one of the two bits that an update clears in the visibility map. A
    /// map of zeros is always right, and `VACUUM` fills it again.
    fn is_distrusted(&self, key: &Key) -> bool {
        key.kind == KeyKind::Page && key.fork == Fork::Vm as u8
    }
}
