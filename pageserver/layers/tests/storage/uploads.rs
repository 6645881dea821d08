//! Runs that wait for the object store are uploaded several at a time.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use layers::Timeline;
use tokio::time::{Instant, sleep, timeout};
use types::Lsn;

use crate::pages::{PAGE, assert_content, site, write};
use crate::support::{Site, id, local_files, open, until};

/// Writes one run for each number of `pages`, none of which may reach the object store meanwhile.
/// Returns where they end.
async fn queue(timeline: &Timeline, pages: &[u32], round: u64) -> Vec<Lsn> {
    let mut ends = Vec::new();
    for count in pages {
        ends.push(write(timeline, 0..*count, round).await);
        assert!(timeout(Duration::from_millis(10), timeline.flush()).await.is_err());
    }
    ends
}

/// From now on, the object store takes layers with this many pages in all.
fn make_room(site: &Site, pages: u64) {
    site.bucket.layer_bytes_put.store(0, Relaxed);
    site.bucket.layer_bytes_max.store((2 * pages + 1) * PAGE as u64 / 2, Relaxed);
}

#[tokio::test(start_paused = true)]
async fn four_runs_wait_for_a_slow_store_only_once() {
    let (site, timeline) = site().await;
    site.bucket.latency_ms.store(1000, Relaxed);
    queue(&timeline, &[1; 5], 0).await;
    let stored = || site.bucket.sizes("/layers/").len();

    until("the second run is stored", || stored() >= 2).await;
    let began = Instant::now();
    until("the fifth run is stored", || stored() >= 5).await;
    assert!(began.elapsed() < Duration::from_millis(500));
}

#[tokio::test(start_paused = true)]
async fn an_uploaded_run_gets_its_manifest_although_the_next_upload_fails() {
    let (site, timeline) =
        Site::with(|config| (config.disk_bytes, config.cache_bytes) = (0, 0)).await;
    // A merge would write that manifest too, unless it waits for the object store.
    site.bucket.holds_reads.store(true, Relaxed);
    for round in 0..6 {
        write(&timeline, 0..1, round).await;
        timeline.flush().await.unwrap();
        until("local copies are gone", || local_files(&site.dir).is_empty()).await;
    }
    make_room(&site, 0);
    let ends = queue(&timeline, &[1, 1, 9], 0).await;

    make_room(&site, 3);
    until("two runs count", || timeline.lsns().remote_consistent_lsn == ends[1]).await;
    make_room(&site, 1000);
    until("all runs count", || timeline.lsns().remote_consistent_lsn == ends[2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_run_that_overtakes_an_older_one_does_not_count_and_is_gone_after_a_crash() {
    let (site, timeline) = site().await;
    make_room(&site, 0);
    let ends = queue(&timeline, &[1, 9, 1], 0).await;
    make_room(&site, 3);
    until("the small runs are stored", || site.bucket.sizes("/layers/").len() == 2).await;
    sleep(Duration::from_secs(60)).await;

    let (dir, bucket) = site.die(timeline);
    let storage = open(dir.path(), &bucket).await;
    let timeline = storage.open_timeline(id(1)).await.unwrap();
    until("it is attached", || timeline.is_idle()).await;
    assert_eq!((timeline.lsns().ingest_lsn, bucket.sizes("/layers/").len()), (ends[0], 1));
}

/// Hazard H-S15.
#[tokio::test(start_paused = true)]
async fn merges_of_waiting_runs_leave_no_object_behind() {
    let (site, timeline) = site().await;
    site.bucket.latency_ms.store(1000, Relaxed);
    for round in 0..60 {
        queue(&timeline, &[1], round).await;
        sleep(Duration::from_millis(100)).await;
    }

    site.bucket.latency_ms.store(0, Relaxed);
    until("all is stored", || timeline.is_idle()).await;
    assert_eq!(site.bucket.sizes("/layers/").len() as u64, timeline.stats().layers);
    assert_content(&timeline, 0..1, 59).await;
}

#[tokio::test(start_paused = true)]
async fn uploads_do_not_wait_for_a_manifest() {
    let (site, timeline) = site().await;
    site.bucket.holds_manifest_puts.store(true, Relaxed);
    queue(&timeline, &[1; 3], 0).await;
    until("all runs are stored", || site.bucket.sizes("/layers/").len() == 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_becomes_durable_although_uploads_never_end() {
    let (site, timeline) = site().await;
    site.bucket.latency_ms.store(20, Relaxed);
    queue(&timeline, &[1; 10], 0).await;
    tokio::select! {
        _ = queue(&timeline, &[1; 100], 0) => panic!("it has waited for the last upload"),
        outcome = timeline.set_attributes("new".into()) => outcome.unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_lets_an_upload_end_and_then_removes_its_layer() {
    let (site, timeline) = site().await;
    site.bucket.latency_ms.store(1000, Relaxed);
    queue(&timeline, &[1], 0).await;
    site.storage.delete(id(1)).await.unwrap();
    assert!(site.bucket.layer_bytes_put.load(Relaxed) > 0, "the upload was cancelled");
    assert!(site.bucket.sizes("/layers/").is_empty());
}
