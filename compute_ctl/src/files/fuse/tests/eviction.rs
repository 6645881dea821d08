//! Real mounts with a small cache, over a pageserver that has what was logged.

use pgformat::{Page, page};
use wire::pages::Versions;

use super::*;

const BLOCKS: BlockNumber = 1024;
const SHARE: u64 = 1 << 20;
const LOGGED_AT: Lsn = Lsn(1 << 24);

/// Has every block as it was logged at one LSN, and no block before that is set.
#[derive(Default)]
struct Log {
    version: Mutex<Option<Lsn>>,
    /// No block is sent while this is held, as if the object store were away.
    store: tokio::sync::Mutex<()>,
    /// Nothing is answered while this is held, as if ingest lagged.
    ingest: tokio::sync::Mutex<()>,
    /// Blocks before this one are refused, as if their layer were damaged.
    first_readable: Mutex<BlockNumber>,
}

fn logged_page(block: BlockNumber, lsn: Lsn) -> Page {
    let mut content = remote_page(FileTag { rel: lsn.0 as u32, ..FILE }, block);
    page::set_lsn(&mut content, lsn);
    content
}

/// The page as Postgres writes it, with a hint in each half.
fn written_page(block: BlockNumber) -> Page {
    let mut content = logged_page(block, LOGGED_AT);
    content[100] ^= 1;
    content[5000] ^= 1;
    content
}

#[async_trait]
impl PageSource for Log {
    async fn get_pages(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        since: Lsn,
    ) -> Result<Bytes, PageClientError> {
        assert!(since >= LOGGED_AT, "a restarted pageserver could answer with older pages");
        Ok(self.get_versions(file, blocks, since).await?.pages)
    }

    async fn get_versions(
        &self,
        _: FileTag,
        blocks: &[BlockNumber],
        _: Lsn,
    ) -> Result<Versions, PageClientError> {
        drop(self.ingest.lock().await);
        if !blocks.is_empty() {
            drop(self.store.lock().await);
        }
        if blocks.iter().any(|block| *block < *self.first_readable.lock()) {
            let (question, message) = Default::default();
            return Err(PageClientError::Refused { question, reason: Reason::Unreadable, message });
        }
        let version = *self.version.lock();
        let page =
            |block: &BlockNumber| version.map_or([0; BLOCK_SIZE], |lsn| logged_page(*block, lsn));
        Ok(Versions {
            lsn: version.unwrap_or(LOGGED_AT),
            changed_at: vec![version; blocks.len()],
            pages: blocks.iter().flat_map(page).collect(),
        })
    }

    /// The first half of the table has no history.
    async fn get_past_page(
        &self,
        _: FileTag,
        block: BlockNumber,
        at: Lsn,
    ) -> Result<Option<Bytes>, PageClientError> {
        Ok((block > BLOCKS / 2).then(|| Bytes::copy_from_slice(&logged_page(block, at))))
    }

    fn store_delay(&self) -> Duration {
        Duration::from_millis(30)
    }

    fn read_lsn(&self) -> Lsn {
        LOGGED_AT
    }

    async fn keep_slots(&self, _: Bytes) -> Result<(), PageClientError> {
        unreachable!("nobody is told of slots")
    }
}

/// Writes a new table that is eight times as large as the cache.
async fn with_table(version: Option<Lsn>) -> Setup<Log> {
    let setup = Setup::<Log>::with_cache(0, |_| ()).await;
    *setup.fake.version.lock() = version;
    setup.cache.set_share(SHARE);

    let write = |mount: &Path| {
        let path = mount.join("base/5/20000");
        fs::write(&path, Vec::from_iter((0..BLOCKS).flat_map(written_page))).unwrap();
        forget_cached(&open(&path));
    };
    setup.blocking(write).await;
    setup
}

async fn until(setup: &Setup<Log>, holds: impl Fn(&Cache) -> bool) {
    let waiting = async {
        while !holds(&setup.cache) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(60), waiting).await;
    assert!(waited.is_ok(), "{:?}", setup.cache.status());
}

async fn read_page(setup: &Setup<Log>, block: BlockNumber) -> std::io::Result<Page> {
    let read = move |mount: &Path| {
        let mut content = [0; BLOCK_SIZE];
        let file = File::open(mount.join("base/5/20000"))?;
        file.read_exact_at(&mut content, u64::from(block) * BLOCK_SIZE as u64).map(|()| content)
    };
    setup.blocking(read).await
}

/// Hazards H-S24 and H-S25.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn written_pages_go_once_the_pageserver_has_them_and_come_back_exactly() {
    let setup = with_table(None).await;
    until(&setup, |cache| cache.status().unevictable_bytes > 6 * SHARE).await;
    assert_eq!(setup.cache.status().evicted_bytes, 0, "absent is not zeros");

    *setup.fake.version.lock() = Some(LOGGED_AT);
    until(&setup, |cache| cache.bytes() <= SHARE).await;
    let files = fs::read_dir(setup.dir.path().join("cache")).unwrap();
    let blocks = files
        .map(|file| std::os::unix::fs::MetadataExt::blocks(&file.unwrap().metadata().unwrap()));
    assert!(blocks.sum::<u64>() * 512 < 2 * SHARE, "the disk has its space back");

    for block in 0..BLOCKS {
        assert!(read_page(&setup, block).await.unwrap() == written_page(block), "{block}");
    }
    setup.mounted.unmount().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_that_cannot_be_compared_hold_up_no_others() {
    let setup = with_table(None).await;
    *setup.fake.first_readable.lock() = BLOCKS / 2;
    *setup.fake.version.lock() = Some(LOGGED_AT);
    until(&setup, |cache| cache.bytes() <= 5 * SHARE).await;
    assert!(read_page(&setup, 0).await.unwrap() == written_page(0));
    setup.mounted.unmount().await.unwrap();
}

/// Hazard H-S15.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_page_goes_while_the_pageserver_is_away_and_the_disk_has_room() {
    let setup = with_table(Some(LOGGED_AT)).await;
    until(&setup, |cache| cache.bytes() <= SHARE).await;
    setup.cache.set_share(u64::MAX);
    setup.blocking(|mount| fs::read(mount.join("base/5/20000")).unwrap()).await;
    let bytes = setup.cache.bytes();

    let is_away = setup.fake.ingest.lock().await;
    setup.cache.set_share(SHARE);
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(setup.cache.bytes(), bytes);
    drop(is_away);
    until(&setup, |cache| cache.bytes() <= SHARE).await;
    setup.mounted.unmount().await.unwrap();
}

/// Hazard H-S25.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_version_replaces_only_an_expired_one_and_another_mismatch_ends_the_mount() {
    let setup = with_table(Some(LOGGED_AT)).await;
    setup.cache.set_share(0);
    until(&setup, |cache| cache.bytes() < SHARE / 4).await;

    let later = Lsn(2 * LOGGED_AT.0);
    *setup.fake.version.lock() = Some(later);
    assert!(read_page(&setup, 500).await.unwrap() == logged_page(500, later));
    assert!(read_page(&setup, 900).await.unwrap() == written_page(900));

    // Other bytes, and no later change that would explain them.
    *setup.fake.version.lock() = Some(Lsn(LOGGED_AT.0 - 8));
    assert!(read_page(&setup, 100).await.is_err());
    assert!(setup.mounted.failed().await.contains("cannot be restored"));
    setup.mounted.unmount().await.unwrap();
}

/// Hazard H-S26.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_kernel_keeps_no_half_of_a_page_whose_difference_is_forgotten() {
    let setup = with_table(Some(LOGGED_AT)).await;
    setup.cache.set_share(0);
    until(&setup, |cache| cache.bytes() < SHARE / 4).await;
    assert!(read_page(&setup, 500).await.unwrap() == written_page(500));

    let drop_second_half = |mount: &Path| {
        let file = open(&mount.join("base/5/20000"));
        let half = std::num::NonZero::new(4096);
        fadvise(&file, 500 * BLOCK_SIZE as u64 + 4096, half, Advice::DontNeed).unwrap();
    };
    setup.blocking(drop_second_half).await;
    until(&setup, |cache| cache.bytes() == cache.status().unevictable_bytes).await;
    setup.mounted.begin_forgetting(false).await.unwrap().unwrap().end(LOGGED_AT).await.unwrap();

    assert!(setup.cache.bytes() <= 4096, "only PG_VERSION is left");
    assert!(read_page(&setup, 500).await.unwrap() == logged_page(500, LOGGED_AT));
    setup.mounted.unmount().await.unwrap();
}

/// Hazard H-S26.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_pages_of_ended_transactions_go_without_a_comparison() {
    let setup = Setup::<Log>::with_cache(0, |_| ()).await;
    let store_is_away = setup.fake.store.lock().await;
    let pages = Vec::from_iter((0..BLOCKS).flat_map(written_page));
    let write_in_order = move |mount: &Path| {
        let mut file = fs::File::create(mount.join("base/5/20000")).unwrap();
        for part in pages.chunks(3 << 20) {
            std::io::Write::write_all(&mut file, part).unwrap();
            file.sync_all().unwrap();
        }
    };
    setup.blocking(write_in_order).await;
    setup.cache.set_share(0);
    let forgetting = setup.mounted.begin_forgetting(true).await.unwrap().unwrap();

    assert!(read_page(&setup, 300).await.unwrap() == written_page(300));
    let ingest_lags = setup.fake.ingest.lock().await;
    let mut ending = std::pin::pin!(forgetting.end(LOGGED_AT));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut ending).await.is_err());
    assert_eq!(setup.cache.marked_bytes(), 0);
    drop(ingest_lags);
    ending.await.unwrap();
    assert!(setup.cache.marked_bytes() > 2 * SHARE);
    until(&setup, |cache| cache.evicted_bytes() == cache.marked_bytes()).await;

    *setup.fake.version.lock() = Some(LOGGED_AT);
    drop(store_is_away);
    assert!(read_page(&setup, 40).await.unwrap() == logged_page(40, LOGGED_AT));
    setup.blocking(|mount| forget_cached(&open(&mount.join("base/5/20000")))).await;
    assert!(read_page(&setup, 300).await.unwrap() == written_page(300), "it was used meanwhile");
    setup.mounted.unmount().await.unwrap();
}
