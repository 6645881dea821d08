//! Space that comes back, and what must stay while it does.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use layers::{StorageError, Value};
use types::{Key, KeyKind, Lsn};

use crate::pages::{PAGE, assert_content, content, put, site, write};
use crate::support::{
    DISTRUSTED, SIZE, Site, Size, delta, id, noise, note, open, page, read, until,
};

/// Also without any further write: a cutoff that moves, or a pin that is removed, is reason enough.
#[tokio::test(start_paused = true)]
async fn space_comes_back() {
    let (site, timeline) = site().await;
    let mut ends = Vec::new();
    for round in 0..8 {
        ends.push(write(&timeline, 10..110, round).await);
    }
    let child = site.branch(2, &timeline, ends[2]).await;

    timeline.flush().await.unwrap();
    site.storage.advance_cutoff(&timeline, ends[5]).await.unwrap();
    until("the merges end", || timeline.is_idle()).await;
    site.assert_pages(400);

    let space = timeline.space().await.unwrap();
    let rounds = [space.present_bytes, space.history_bytes, space.branch_bytes]
        .map(|bytes| (bytes as usize / PAGE + 50) / 100);
    assert_eq!(rounds, [1, 2, 1], "{space:?}");

    site.forget(&timeline).await;
    site.assert_pages(200);
    assert_content(&child, 10..110, 2).await;
    std::assert_matches!(
        child.versions(&[(page(10), Lsn::INVALID)], ends[1]).await,
        Err(StorageError::Expired { .. })
    );

    site.storage.delete(id(2)).await.unwrap();
    until("the merges end", || timeline.is_idle()).await;
    site.assert_pages(100);
    assert_content(&timeline, 10..110, 7).await;
}

/// Nothing is written to the partitions of a dropped file, and no newer version replaces a commit's
/// time or a finished transaction.
#[tokio::test(start_paused = true)]
async fn nothing_is_left_of_what_has_ended() {
    let (site, timeline) = site().await;
    let event =
        |number| (Key { kind: KeyKind::Time, ..note(number) }, Value::Whole(noise(1, 100).into()));
    let mut size = Size { blocks: Some(200), ..Size::default() };
    put(&timeline, [(SIZE, size.encode()), (note(0), Value::Whole("note".into())), event(0)]).await;
    let written = write(&timeline, 0..200, 0).await;
    site.forget(&timeline).await;

    size.shrink(None, written);
    put(&timeline, [(SIZE, size.encode()), (note(0), Value::Whole("".into()))]).await;
    site.forget(&timeline).await;
    site.assert_pages(0);

    let end = put(&timeline, [event(1), (note(1), Value::Whole(noise(1, 1000).into()))]).await;
    site.forget(&timeline).await;
    let keys: Vec<Key> = timeline
        .scan(Key::MIN, Key::MAX, end, 1000)
        .await
        .unwrap()
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    assert_eq!(keys, [note(1)]);
}

/// H-S11. The pages of the dropped file lie in a partition that is not worth a merge, while the
/// partition with its size is merged again and again.
#[tokio::test(start_paused = true)]
async fn a_drop_is_remembered_while_its_pages_are_stored() {
    let (site, timeline) = site().await;
    let others = |rel: u32| {
        (0..100)
            .map(move |block| (Key { rel, ..page(block) }, Value::Whole(content(block, 0).into())))
    };
    let mut size = Size { blocks: Some(1), ..Size::default() };
    let file = [(SIZE, size.encode()), (page(0), Value::Whole("old rows".into()))];
    size.shrink(None, put(&timeline, others(1).chain(others(u32::MAX)).chain(file)).await);
    site.forget(&timeline).await;

    put(&timeline, [(SIZE, size.encode())]).await;
    for round in 0..4 {
        put(&timeline, [(Key { rel: 0, ..SIZE }, Value::Whole(noise(round, 30_000).into()))]).await;
        site.forget(&timeline).await;
    }

    let end = timeline.lsns().ingest_lsn;
    assert_eq!(
        timeline.versions(&[(page(0), Lsn::INVALID)], end).await.unwrap()[0].len(),
        1,
        "this test needs the page to stay"
    );
    assert_eq!(read(&timeline, 0, end).await, b"");
}

#[tokio::test(start_paused = true)]
async fn a_scan_that_the_cutoff_overtakes_ends_with_what_it_began_on() {
    let (site, timeline) =
        Site::with(|config| (config.disk_bytes, config.cache_bytes) = (0, 0)).await;
    let first =
        put(&timeline, (0..10).map(|number| (note(number), Value::Whole("note".into())))).await;
    put(&timeline, (0..10).map(|number| (note(number), Value::Whole("".into())))).await;
    timeline.flush().await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;

    site.bucket.delay_ms.store(10, Relaxed);
    let mut scan = Box::pin(timeline.scan(note(0), note(10), first, 100));
    assert!(futures::poll!(&mut scan).is_pending());
    site.storage.advance_cutoff(&timeline, Lsn::MAX).await.unwrap();

    let found: Vec<Value> =
        scan.await.unwrap().into_iter().map(|(_, version)| version.value).collect();
    assert_eq!(found, vec![Value::Whole("note".into()); 10]);
    std::assert_matches!(
        timeline.scan(note(0), note(10), first, 100).await,
        Err(StorageError::Expired { .. })
    );
}

/// H-S8.
#[tokio::test(start_paused = true)]
async fn a_hidden_timeline_keeps_what_its_branches_see_and_no_more() {
    let (site, main) = site().await;
    let dev = site.branch(2, &main, write(&main, 10..60, 0).await).await;
    let test = site.branch(3, &dev, write(&dev, 60..110, 1).await).await;
    write(&dev, 10..400, 2).await;
    write(&main, 10..60, 3).await;

    dev.hide().await.unwrap();
    std::assert_matches!(site.storage.delete(id(2)).await, Err(StorageError::Conflict(_)));

    site.forget(&main).await;
    until("the merges end", || dev.is_idle()).await;
    site.assert_pages(150);

    drop((dev, test));
    let (dir, bucket) = site.die(main);
    let storage = open(dir.path(), &bucket).await;
    let test = storage.open_timeline(id(3)).await.unwrap();
    assert_content(&test, 10..60, 0).await;
    assert_content(&test, 60..110, 1).await;
}

/// H-S9.
#[tokio::test(start_paused = true)]
async fn what_a_branch_stands_on_is_uploaded_at_once() {
    let (site, main) = site().await;
    main.put(Lsn(2), vec![delta(0, 2)]).await.unwrap();
    site.branch(2, &main, Lsn(2)).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(main.lsns().remote_consistent_lsn, Lsn(2));
}

#[tokio::test(start_paused = true)]
async fn wrong_versions_of_the_first_release_are_not_inherited() {
    let (site, old) = site().await;
    let lsn = write(&old, 0..10, 0).await;
    old.flush().await.unwrap();

    let (dir, bucket) = site.die(old);
    bucket.land_next_manifest(id(1), |head| head["distrusted_until"] = Lsn::MAX.to_string().into());

    let site = Site { storage: open(dir.path(), &bucket).await, dir, bucket };
    let old = site.storage.open_timeline(id(1)).await.unwrap();
    let child = site.branch(2, &old, lsn).await;

    old.hide().await.unwrap();
    site.forget(&child).await;
    assert!(child.ancestor().is_none() && read(&child, DISTRUSTED, lsn).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_child_waits_for_a_damaged_ancestor_to_be_repaired() {
    let (site, old) = Site::with(|config| (config.disk_bytes, config.cache_bytes) = (0, 0)).await;
    let child = site.branch(2, &old, write(&old, 10..20, 0).await).await;
    old.hide().await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;

    let (key, good) = site
        .bucket
        .objects
        .lock()
        .clone()
        .into_iter()
        .find(|(key, _)| key.contains("/layers/"))
        .unwrap();
    site.bucket.objects.lock().insert(key.clone(), vec![0; good.len()].into());

    site.forget(&child).await;
    assert!(child.ancestor().is_some() && old.stats().damage.len() == 1);

    site.bucket.objects.lock().insert(key, good);
    until("it has inherited", || child.ancestor().is_none()).await;
    assert_content(&child, 10..20, 0).await;
}

/// H-S11. While the child reads its ancestor's files, the ancestor merges the pages of a dropped
/// file away, and then the partition with that file's size.
#[tokio::test(start_paused = true)]
async fn a_slow_child_inherits_no_page_of_a_dropped_file() {
    let (site, old) = Site::with(|config| config.disk_bytes = 0).await;
    let mut size = Size { blocks: Some(1), ..Size::default() };
    put(&old, [(SIZE, size.encode())]).await;
    size.shrink(None, write(&old, 0..1, 0).await);
    let dropped = put(&old, [(SIZE, size.encode())]).await;
    let end = put(&old, [(note(0), Value::Whole(noise(0, 1000).into()))]).await;

    let child = site.branch(2, &old, end).await;
    old.hide().await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;

    // Load the indexes into the cache. Otherwise the ancestor would wait for the same reads as its
    // child.
    child.scan(Key::MIN, Key::MAX, end, 10).await.unwrap();
    for (timeline, cutoff, delay_ms) in [(&child, end, 60_000), (&old, dropped, 0), (&old, end, 0)]
    {
        site.bucket.delay_ms.store(delay_ms, Relaxed);
        site.storage.advance_cutoff(timeline, cutoff).await.unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
    }

    until("it has inherited", || child.ancestor().is_none()).await;
    assert!(child.versions(&[(page(0), Lsn::INVALID)], end).await.unwrap()[0].is_empty());

    let inventory = site.storage.scrubber().inventory(child.id()).await.unwrap().unwrap();
    assert_eq!(inventory.start_lsn, end, "a scrub expects no WAL from before the branch point");
}

/// A database that changes without growing. Prints the figures of `docs/internals/measurements.md`.
#[tokio::test(start_paused = true)]
async fn steady_changes_cost_bounded_space_and_writes() {
    const PAGES: u32 = 2000;
    const ROUNDS: u64 = 400;
    const RETAINED: u64 = 50;
    const CHANGED: u32 = 20;
    let (site, timeline) = site().await;
    write(&timeline, 10..10 + PAGES, 0).await;
    site.forget(&timeline).await;
    site.bucket.layer_bytes_put.store(0, Relaxed);

    let mut stored_max = 0;
    let mut runs_max = 0;
    for round in 1..=ROUNDS {
        let blocks = (0..CHANGED).map(|n| 10 + (round as u32 * CHANGED + n) * 773 % PAGES);
        let lsn = put(
            &timeline,
            blocks.map(|block| (page(block), Value::Whole(content(block, round).into()))),
        )
        .await;
        timeline.flush().await.unwrap();
        site.storage.advance_cutoff(&timeline, Lsn(lsn.0.saturating_sub(RETAINED))).await.unwrap();
        until("the merges end", || timeline.is_idle()).await;
        stored_max = stored_max.max(timeline.stats().layer_bytes);
        runs_max = runs_max.max(timeline.stats().runs);
    }

    let pages = |count: u64| (count * PAGE as u64) as f64;
    let space = stored_max as f64 / pages(u64::from(PAGES) + RETAINED * u64::from(CHANGED));
    let written =
        site.bucket.layer_bytes_put.load(Relaxed) as f64 / pages(ROUNDS * u64::from(CHANGED));
    println!(
        "{space:.2} bytes stored a byte needed, {written:.2} written a byte ingested, {runs_max} \
         layers a read"
    );
    assert!(space <= 1.45 && written <= 10.0 && runs_max <= 10);
}
