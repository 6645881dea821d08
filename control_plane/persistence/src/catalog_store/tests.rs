//! The catalog in a folder, with several writers and lost answers.

use super::*;
use crate::catalog_file::EDITS_MIN;
use crate::catalog_file::tests::FIRST;
use catalog::testing::{add_project, catalog};

const TENANT: TenantId = TenantId([7; 16]);

/// Opens the store as a machine would that remembers no version.
async fn open(bucket: &Arc<dyn Bucket>) -> CatalogStore {
    CatalogStore::open(bucket.clone(), TENANT, PathBuf::from("/dev/null")).await
}

async fn change(store: &CatalogStore) -> Result<u64, ApiError> {
    store.update(|catalog| Ok(catalog.version + 1)).await
}

/// H-D1: old versions are deleted, and still a control plane that slept overwrites nothing: its
/// change is made again on the newest one.
#[tokio::test]
async fn a_control_plane_that_slept_goes_on_from_the_newest_catalog() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    let first = open(&bucket).await;
    first.create(catalog()).await.unwrap();

    for version in 2..10 {
        assert_eq!(change(&first).await.unwrap(), version);
    }

    let second = open(&bucket).await;
    for version in 10..68 {
        assert_eq!(change(&second).await.unwrap(), version);
    }

    let kept = bucket.list(&format!("{TENANT}/catalog/"), usize::MAX).await.unwrap();
    assert_eq!(kept, [67, 66, 10, 9, 1].map(|version| key(TENANT, version)));

    for version in [68, 70, 72] {
        assert_eq!(
            (change(&first).await.unwrap(), change(&second).await.unwrap()),
            (version, version + 1)
        );
    }
    assert_eq!(open(&bucket).await.get().await.unwrap().version, 73);
}

/// The version after the one that a control plane read was written and deleted before that
/// control plane's first change. The number is free, but a put there must not count.
#[tokio::test]
async fn a_change_in_a_place_that_was_deleted_does_not_count() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    let first = open(&bucket).await;
    first.create(catalog()).await.unwrap();
    change(&first).await.unwrap();

    let second = open(&bucket).await;
    for _ in 0..EDITS_MIN {
        change(&first).await.unwrap();
    }
    assert!(bucket.get(&key(TENANT, 3)).await.is_err(), "version 3 came and went");

    // As if that had happened right after the read with which a change begins.
    let before = second.file().await.unwrap();
    let next = Catalog { version: 3, ..Catalog::clone(&before.catalog) };
    assert!(!second.put(&mut *second.writer.lock().await, Some(&before), next).await.unwrap());
    assert_eq!(change(&second).await.unwrap(), EDITS_MIN + 3);
    assert_eq!(change(&first).await.unwrap(), EDITS_MIN + 4);
}

/// If the change were redone, it would find its own branch, and fail.
#[tokio::test]
async fn a_first_change_that_another_one_built_on_is_not_redone() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    open(&bucket).await.create(catalog()).await.unwrap();
    let store = open(&bucket).await;
    let before = store.get().await.unwrap();

    let first = Catalog {
        version: 2,
        epoch: before.epoch + 1,
        epoch_start: 2,
        nonce: 99,
        ..Catalog::clone(&before)
    };
    let (first, bytes) = CatalogFile::write(Some(&store.file().await.unwrap()), first);
    assert!(bucket::put_once(&*bucket, &key(TENANT, 2), bytes.clone()).await.unwrap());
    assert_eq!(change(&open(&bucket).await).await.unwrap(), 3);

    let mut writer = store.writer.lock().await;
    writer.pending = Some((Arc::new(first), bytes));
    assert!(store.settle_pending(&mut writer).await.unwrap());
    drop(writer);

    assert_eq!(store.get().await.unwrap().version, 3);
    assert_eq!(change(&store).await.unwrap(), 4);
}

/// H-D10: the answer to a put got lost, and it had landed.
#[tokio::test]
async fn a_change_with_an_open_outcome_is_settled_first() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    let store = open(&bucket).await;
    store.create(catalog()).await.unwrap();

    let newest = store.get().await.unwrap();
    let (next, bytes) = CatalogFile::write(
        Some(&store.file().await.unwrap()),
        Catalog { version: 2, nonce: 99, ..Catalog::clone(&newest) },
    );
    assert!(bucket::put_once(&*bucket, &key(TENANT, 2), bytes.clone()).await.unwrap());
    store.writer.lock().await.pending = Some((Arc::new(next), bytes));

    assert_eq!(change(&store).await.unwrap(), 3);
}

/// If it continued the other writer's epoch, a control plane would later delete the version
/// that fences that writer.
#[tokio::test]
async fn who_reads_another_ones_change_begins_a_new_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    let first = open(&bucket).await;
    first.create(catalog()).await.unwrap();

    change(&open(&bucket).await).await.unwrap();
    first.refresh().await.unwrap();
    change(&first).await.unwrap();

    assert_eq!(first.get().await.unwrap().epoch_start, 3);
}

async fn delete_dev(store: &CatalogStore) -> Result<(), ApiError> {
    store.update_branch(TimelineId([2; 16]), |dev| dev.deleting = true).await
}

/// H-S70
#[tokio::test]
async fn a_change_that_fails_in_an_outage_does_not_happen_later() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("objects");
    let away = dir.path().join("away");
    let store = open(&bucket::open(&path.display().to_string()).await.unwrap()).await;
    store.create(catalog()).await.unwrap();

    std::fs::rename(&path, &away).unwrap();
    assert_eq!(delete_dev(&store).await.unwrap_err().code, ErrorCode::ObjectStore);
    assert_eq!(store.unsettled_change(), None);

    std::fs::rename(&away, &path).unwrap();
    store.refresh().await.unwrap();
    assert_eq!(store.get().await.unwrap().version, 1);
}

/// H-S70
#[tokio::test]
async fn an_open_outcome_is_named_and_does_not_wait_for_the_next_change() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&bucket::open(&dir.path().display().to_string()).await.unwrap()).await;
    store.create(catalog()).await.unwrap();

    // Reads work, and the put of the next version fails.
    let obstacle = dir.path().join(key(TENANT, 2));
    std::fs::create_dir(&obstacle).unwrap();

    assert!(
        delete_dev(&store)
            .await
            .unwrap_err()
            .message
            .starts_with("deleting the branch 'dev' may still")
    );
    assert!(change(&store).await.unwrap_err().message.starts_with("the change was not made"));
    assert_eq!(store.unsettled_change().unwrap(), "deleting the branch 'dev'");

    std::fs::remove_dir(&obstacle).unwrap();
    store.refresh().await.unwrap();
    assert_eq!((store.get().await.unwrap().version, store.unsettled_change()), (2, None));
}

/// H-N4: the change itself detects this, without an earlier poll.
#[tokio::test]
async fn a_bucket_that_goes_back_under_a_running_control_plane_gets_no_writes() {
    let dir = tempfile::tempdir().unwrap();
    let memory = tempfile::NamedTempFile::new().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    let store = CatalogStore::open(bucket.clone(), TENANT, memory.path().to_owned()).await;
    store.create(catalog()).await.unwrap();

    change(&store).await.unwrap();
    bucket.delete(&key(TENANT, 2)).await.unwrap();

    assert_eq!(change(&store).await.unwrap_err().code, ErrorCode::ObjectStoreOlder);
    assert_eq!(store.newest_key().await.unwrap(), Some(key(TENANT, 1)));
}

/// H-S12
#[tokio::test]
async fn a_catalog_that_lacks_an_edit_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    let store = open(&bucket).await;
    store.create(catalog()).await.unwrap();
    while change(&store).await.unwrap() < 5 {}

    for lost in (1..5).map(|version| key(TENANT, version)) {
        let bytes = bucket.get(&lost).await.unwrap();
        bucket.delete(&lost).await.unwrap();
        assert!(
            open(&bucket).await.trouble().await.unwrap().contains(&format!("{lost} is missing"))
        );
        let scrubbed = stored_branches(bucket.clone(), TENANT).await.unwrap();
        assert!(scrubbed.unwrap_err().contains(&lost));
        bucket.put_if_absent(&lost, bytes).await.unwrap();
    }

    assert_eq!(open(&bucket).await.get().await.unwrap().version, 5);
}

/// H-S6
#[tokio::test]
async fn the_first_start_shuts_the_first_release_out_for_good() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    bucket.put_if_absent(&key(TENANT, 16), FIRST.into()).await.unwrap();
    let store = open(&bucket).await;

    store.migrate().await.unwrap();
    store.refresh().await.unwrap();
    assert_eq!(store.get().await.unwrap().version, 17);
    assert!(bucket.get(&format!("{TENANT}/format/2")).await.is_ok());

    while change(&store).await.unwrap() < 100 {}
    for version in [17, 100] {
        // That release parses the whole object as a catalog, and passes over what it does not
        // know.
        let error =
            serde_json::from_slice::<Catalog>(&bucket.get(&key(TENANT, version)).await.unwrap())
                .unwrap_err();
        assert!(error.to_string().contains("needs a newer Varve"), "{error}");
    }
}

/// H-N4: an unmounted folder looks like a new cluster's.
#[tokio::test]
async fn a_bucket_that_went_back_gets_no_writes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("objects");
    let memory = dir.path().join("catalog.version");
    let bucket = bucket::open(&path.display().to_string()).await.unwrap();
    let store = CatalogStore::open(bucket.clone(), TENANT, memory.clone()).await;
    store.create(catalog()).await.unwrap();
    change(&store).await.unwrap();
    assert_eq!(
        CatalogStore::open(bucket, TENANT, memory.clone()).await.get().await.unwrap().version,
        2
    );

    std::fs::rename(&path, dir.path().join("away")).unwrap();
    let empty = bucket::open(&path.display().to_string()).await.unwrap();
    let store = CatalogStore::open(empty, TENANT, memory.clone()).await;
    assert!(
        !store.exists().await
            && store.trouble().await.is_some_and(|reason| reason.contains("2 was there before"))
    );
    assert_eq!(
        (store.refresh().await.unwrap_err().code, store.get().await.unwrap_err().code),
        (ErrorCode::ObjectStoreOlder, ErrorCode::ObjectStore)
    );

    std::fs::remove_file(memory).unwrap();
    store.refresh().await.unwrap();
    assert!(store.trouble().await.is_none());
}

/// H-V8
#[tokio::test]
async fn changes_that_wait_share_a_put_and_a_refused_one_leaves_no_trace() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    let store = open(&bucket).await;
    let other = open(&bucket).await;
    store.create(catalog()).await.unwrap();
    // The first put of the batch finds its number taken.
    other.refresh().await.unwrap();
    change(&other).await.unwrap();

    let changes = (0..100).map(|number| {
        store.update(move |catalog| {
            catalog.port_last = Some(number.into());
            let name = format!("p{}", number % 50);
            Ok(add_project(catalog, &name, TimelineId([100 + number; 16]))?)
        })
    });
    let outcomes = futures::future::join_all(changes).await;

    let stored = open(&bucket).await.get().await.unwrap();
    assert_eq!((outcomes.iter().flatten().count(), stored.projects.all().count()), (50, 50));
    assert!(outcomes[usize::from(stored.port_last.unwrap())].is_ok());
    assert!(stored.version <= 5, "{}", stored.version);
}

#[tokio::test]
async fn a_change_that_is_cancelled_before_its_put_is_not_made_later() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = bucket::open(&dir.path().display().to_string()).await.unwrap();
    let store = open(&bucket).await;
    store.create(catalog()).await.unwrap();

    let batch = store.next_batch(&mut *store.writer.lock().await).await.unwrap();
    batch.after.lock().port_last = Some(1);
    drop(batch);

    change(&store).await.unwrap();
    assert_eq!(store.get().await.unwrap().port_last, catalog().port_last);
}
