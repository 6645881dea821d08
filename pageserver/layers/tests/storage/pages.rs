//! Whole pages that do not compress, for tests that count bytes.

use std::ops::Range;
use std::sync::Arc;

use layers::{Origin, Timeline, Value};
use types::{Key, Lsn};

use crate::support::{Site, id, noise, page, read, until};

pub const PAGE: usize = 4000;

pub async fn site() -> (Site, Arc<Timeline>) {
    Site::with(|config| {
        (config.layer_bytes, config.file_bytes, config.merge_bytes) = (64 << 10, 64 << 10, 8 << 20)
    })
    .await
}

/// Puts values at the next position, and returns that.
pub async fn put(timeline: &Timeline, values: impl IntoIterator<Item = (Key, Value)>) -> Lsn {
    let lsn = Lsn(timeline.lsns().ingest_lsn.0 + 1);
    timeline
        .put(lsn, values.into_iter().map(|(key, value)| (key, lsn, value)).collect())
        .await
        .unwrap();
    lsn
}

pub fn content(block: u32, round: u64) -> Vec<u8> {
    noise(round << 32 | u64::from(block), PAGE)
}

pub async fn write(timeline: &Timeline, blocks: Range<u32>, round: u64) -> Lsn {
    put(timeline, blocks.map(|block| (page(block), Value::Whole(content(block, round).into()))))
        .await
}

pub async fn assert_content(timeline: &Timeline, blocks: Range<u32>, round: u64) {
    for block in blocks {
        assert!(
            read(timeline, block, timeline.lsns().ingest_lsn).await == content(block, round),
            "block {block} of round {round}"
        );
    }
}

impl Site {
    /// Releases all history, and waits for the merges.
    pub async fn forget(&self, timeline: &Timeline) {
        timeline.flush().await.unwrap();
        self.storage.advance_cutoff(timeline, Lsn::MAX).await.unwrap();
        until("the merges end", || timeline.is_idle()).await;
    }

    /// Asserts that the object store holds `pages` pages, and at most 40 percent more.
    #[track_caller]
    pub fn assert_pages(&self, pages: usize) {
        let stored = self.bucket.sizes("/layers/").iter().sum::<usize>() / PAGE;
        assert!(
            (pages..=pages * 14 / 10).contains(&stored),
            "{stored} pages are stored for {pages}"
        );
    }

    pub async fn branch(&self, number: u8, parent: &Timeline, lsn: Lsn) -> Arc<Timeline> {
        self.storage
            .create(
                id(number),
                Origin::Branch { ancestor: parent.id(), lsn },
                serde_json::Value::Null,
            )
            .await
            .unwrap()
    }
}
