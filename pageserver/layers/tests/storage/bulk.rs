//! A bulk load, whose pages come in the order of their keys.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use layers::{Timeline, Value};
use types::Lsn;

use crate::pages::{PAGE, assert_content, content, put, site};
use crate::support::{id, note, open, page, read, until};

/// Each batch fills a layer. As in an import, one in twenty also has a key far from the others.
async fn load(timeline: &Timeline, blocks: Range<u32>, round: u64) -> Lsn {
    for first in blocks.step_by(5) {
        let lsn = Lsn(timeline.lsns().ingest_lsn.0 + 1);
        let version = |block| (page(block), lsn, Value::Whole(content(block, round).into()));
        let far = (first % 100 == 0).then(|| (note(first), lsn, Value::Whole("end".into())));
        timeline
            .put_in_bulk(lsn, (first..first + 5).map(version).chain(far).collect(), 0)
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(timeline.stats().runs <= 12);
    }
    timeline.flush().await.unwrap();
    until("the merges end", || timeline.is_idle()).await;
    timeline.lsns().ingest_lsn
}

#[tokio::test(start_paused = true)]
async fn sorted_pages_are_rewritten_only_for_larger_files_and_can_be_sent_again() {
    let (site, timeline) = site().await;
    let pages_put = || site.bucket.layer_bytes_put.swap(0, Relaxed) as usize / PAGE;
    load(&timeline, 0..1000, 0).await;
    let while_small = pages_put();
    let first_end = load(&timeline, 1000..4000, 0).await;
    let later = pages_put();
    assert!(while_small < 1400 && later < 7500, "{while_small} and {later} pages were put");
    assert!(timeline.stats().layers < 600, "{:?} after 800 flushes", timeline.stats());

    load(&timeline, 500..1500, 1).await;
    let (dir, bucket) = site.die(timeline);
    let storage = open(dir.path(), &bucket).await;
    let timeline = storage.open_timeline(id(1)).await.unwrap();
    for (blocks, round) in [(0..500, 0), (500..1500, 1), (1500..4000, 0)] {
        assert_content(&timeline, blocks, round).await;
    }
    for block in 500..1500 {
        assert!(read(&timeline, block, first_end).await == content(block, 0), "block {block}");
    }
}

/// As with `INSERT`, each layer also has keys before and after the new pages, and the last page of
/// one layer is the first of the next.
#[tokio::test(start_paused = true)]
async fn the_new_pages_of_a_table_are_not_merged_with_the_rest_of_their_layers() {
    const INDEX: u32 = 1 << 20;
    let (site, timeline) = site().await;
    let mark = |block: u32| Value::Delta(block.to_be_bytes().to_vec().into());
    let mut lsns = Vec::new();
    for block in 1..=1500 {
        let whole = Value::Whole(content(block, 0).into());
        let counter = Value::Whole(block.to_string().into());
        let pages = [(block - 1, mark(block)), (block, whole), (INDEX, counter.clone())];
        let pages = pages.map(|(block, value)| (page(block), value));
        lsns.push(put(&timeline, pages.into_iter().chain([(note(0), counter)])).await);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    timeline.flush().await.unwrap();
    until("the merges end", || timeline.is_idle()).await;
    let pages_put = site.bucket.layer_bytes_put.load(Relaxed) as usize / PAGE;
    assert!(pages_put < 2000, "{pages_put} pages were put");

    let (dir, bucket) = site.die(timeline);
    let storage = open(dir.path(), &bucket).await;
    let timeline = storage.open_timeline(id(1)).await.unwrap();
    for (block, lsns) in (1..).zip(lsns.windows(2)) {
        let marked = [&content(block, 0), &mark(block + 1).bytes()[..]].concat();
        assert!(read(&timeline, block, lsns[0]).await == content(block, 0), "block {block}");
        assert!(read(&timeline, block, lsns[1]).await == marked, "block {block}");
        assert_eq!(read(&timeline, INDEX, lsns[0]).await, block.to_string().as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn small_values_keep_no_more_large_buffers_alive_than_fit_into_memory() {
    let (_site, timeline) = site().await;
    let buffers = Vec::from_iter((0..20).map(|_| Bytes::from(vec![7; 8 << 10])));
    let kept = || buffers.iter().filter(|buffer| !buffer.is_unique()).count();
    for (block, buffer) in (0..).zip(&buffers) {
        let lsn = Lsn(timeline.lsns().ingest_lsn.0 + 1);
        let batch = vec![(page(block), lsn, Value::Whole(buffer.slice(..1)))];
        timeline.put_in_bulk(lsn, batch, buffer.len()).await.unwrap();
        assert!((1..=4).contains(&kept()), "{} buffers are kept", kept());
    }
    timeline.flush().await.unwrap();
    assert_eq!(kept(), 0);
}
