//! One suite for every kind of object store, so that a test on a folder says something about all.

#![expect(clippy::unwrap_used, reason = "tests: the lint's own exception does not reach helpers")]

use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bucket::conformance::CHECKS;
use bucket::outage::Cause;
use bucket::testing::azurite::Azurite;
use bucket::testing::google::Google;
use bucket::{Bucket, BucketError, Credentials, Folder, Put, open, open_with};
use bytes::Bytes;
use futures::future::join_all;
use types::HasCause as _;

async fn conforms(bucket: Arc<dyn Bucket>) {
    for (check, number) in CHECKS.iter().zip(0..) {
        let outcome = check.run(&*bucket, &format!("{number}/")).await;
        assert_eq!(outcome, Ok(()), "{}", check.promise);
    }
    assert_eq!(bucket.list("", 10).await, Ok(vec![]), "nothing stays");

    for key in ["t/1", "u/deep/1"] {
        bucket.put(key, Bytes::new()).await.unwrap();
    }
    // A store may keep the names of empty folders.
    let folders = async || bucket.folders("").await.unwrap().join(" ");
    assert!(folders().await.ends_with("t u"));
    bucket.delete("u/deep/1").await.unwrap();
    bucket.remove_empty_folders("u/").await.unwrap();
    assert!(!bucket.is_local() || folders().await.ends_with(" t"));
}

/// The store of `scheme` conforms, and never takes a missing bucket for a missing object.
async fn cloud_conforms(scheme: &str, credentials: &Credentials) {
    let open = async |place: &str| {
        open_with(&format!("{scheme}://{place}"), Some(credentials)).await.unwrap()
    };
    conforms(open("varve/suite").await).await;
    is_guarded(open("varve/guarded").await).await;

    let gone = open("other").await;
    for error in [
        gone.get("a").await.err(),
        gone.list("a", 1).await.err(),
        gone.put_if_absent("a", Bytes::new()).await.err(),
    ] {
        assert_eq!(error.unwrap().known_cause().unwrap().code, Cause::NoBucket.code());
    }
}

#[tokio::test]
async fn the_mock_of_google_conforms() {
    let google = Google::start_at("127.0.0.1").await.unwrap();
    cloud_conforms("gs", &google.credentials()).await;
}

#[tokio::test]
#[ignore = "needs Azurite: cargo xtask azure"]
async fn azurite_conforms() {
    let azurite = Azurite::start_at("127.0.0.1").await.unwrap();
    let mut credentials = azurite.credentials();
    cloud_conforms("az", &credentials).await;

    let text = credentials.azure_storage_connection_string.as_mut().unwrap();
    *text = text.replace("AccountKey=d", "AccountKey=e");
    let wrong_key = open_with("az://varve", Some(&credentials)).await.unwrap();
    std::assert_matches!(wrong_key.get("a").await, Err(BucketError::Refused(_)));
}

#[tokio::test]
async fn a_folder_conforms() {
    let dir = tempfile::tempdir().unwrap();
    conforms(open(dir.path().join("store").to_str().unwrap()).await.unwrap()).await;
}

#[tokio::test]
async fn seaweedfs_conforms() {
    let weed = bucket::testing::Weed::start().await;
    conforms(Arc::new(weed.bucket("suite"))).await;
    is_guarded(Arc::new(weed.bucket("guarded"))).await;
}

#[tokio::test]
async fn no_key_leads_out_of_the_folder() {
    let dir = tempfile::tempdir().unwrap();
    let folder = Folder::open(&dir.path().join("inner")).await.unwrap();
    std::fs::write(dir.path().join("secret"), "x").unwrap();

    for key in
        ["../secret", "a/../../secret", "/etc/passwd", "a//b", "", "a/", ".tmp/x", "a\0b", "a/.."]
    {
        std::assert_matches!(folder.get(key).await, Err(BucketError::Refused(_)));
        std::assert_matches!(
            folder.put_if_absent(key, Bytes::new()).await,
            Err(BucketError::Refused(_))
        );
    }

    std::assert_matches!(folder.list("../", 1).await, Err(BucketError::Refused(_)));
}

/// "No such object" would make a pageserver call its layers lost, and an empty listing looks like a
/// new cluster.
#[tokio::test]
async fn a_folder_that_is_gone_is_an_outage_and_not_an_empty_store() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("objects");
    let folder = Folder::open(&root).await.unwrap();
    folder.put_if_absent("a/b", Bytes::new()).await.unwrap();
    std::fs::rename(&root, dir.path().join("away")).unwrap();

    let gone = Some(BucketError::Unavailable(
        bucket::outage::Cause::FolderGone.sentence(root.to_str().unwrap(), ""),
    ));
    for is_mount_point in [false, true] {
        if is_mount_point {
            std::fs::create_dir(&root).unwrap();
        }
        assert_eq!(folder.get("a/b").await.err(), gone);
        assert_eq!(folder.list("a/", 1).await.err(), gone);
        assert_eq!(folder.put_if_absent("a/c", Bytes::new()).await.err(), gone);
        assert_eq!(folder.delete("a/b").await.err(), gone);
    }
}

#[tokio::test]
async fn a_reader_creates_nothing() {
    let dir = tempfile::tempdir().unwrap();
    for root in [dir.path().to_owned(), dir.path().join("missing")] {
        let folder = Folder::open(&root).await.unwrap();
        assert_eq!(folder.list("a/", 1).await, Ok(Vec::new()));
        assert_eq!(folder.get("a/b").await, Err(BucketError::NotFound("a/b".into())));
    }

    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

/// Hazard H-N4.
async fn is_guarded(store: Arc<dyn Bucket>) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(bucket::guard::VERSION_FILE);
    let restart = || bucket::guard::Guard::new("t", &file).protect(store.clone());
    let put_catalog = async |version: u64| {
        let key = format!("t/catalog/{:016x}", u64::MAX - version);
        store.put_if_absent(&key, "{}".into()).await.unwrap();
    };
    let is_refused = |error: Option<BucketError>| {
        let Some(BucketError::Unavailable(text)) = error else { return false };
        text.contains("5 was there before")
    };

    restart().put_if_absent("t/new", "x".into()).await.expect("a new cluster");

    std::fs::write(&file, "5").unwrap();
    let running = restart();
    for stored in [None, Some(4)] {
        if let Some(version) = stored {
            put_catalog(version).await;
        }
        assert!(is_refused(running.put_if_absent("t/a", "x".into()).await.err()));
        assert!(is_refused(running.delete("t/new").await.err()));
        assert!(is_refused(running.get("t/a").await.err()));
        assert!(is_refused(running.list("t/", 1).await.err()));
        assert_eq!(store.contains("t/a").await, Ok(false));
        assert_eq!(store.contains("t/new").await, Ok(true));
    }

    std::fs::remove_file(&file).unwrap();
    running.put_if_absent("t/a", "x".into()).await.expect("an operator has decided");

    std::fs::write(&file, "5").unwrap();
    put_catalog(70).await;
    restart().put_if_absent("t/b", "x".into()).await.expect("a snapshot has replaced version 5");
}

#[tokio::test]
async fn a_folder_that_is_older_than_was_seen_is_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    is_guarded(Arc::new(Folder::open(dir.path()).await.unwrap())).await;
}

/// A folder that is mounted just after its empty mount point has answered the first request.
struct MountedLate {
    mount_point: Folder,
    disk: Folder,
    is_mounted: AtomicBool,
}

impl MountedLate {
    fn folder(&self) -> &Folder {
        if self.is_mounted.swap(true, Ordering::Relaxed) { &self.disk } else { &self.mount_point }
    }
}

#[async_trait::async_trait]
impl Bucket for MountedLate {
    async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<Put, BucketError> {
        self.folder().put_if_absent(key, bytes).await
    }

    async fn get(&self, key: &str) -> Result<Bytes, BucketError> {
        self.folder().get(key).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        self.folder().get_range(key, range).await
    }

    async fn list(&self, prefix: &str, limit: usize) -> Result<Vec<String>, BucketError> {
        self.folder().list(prefix, limit).await
    }

    async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError> {
        self.folder().folders(folder).await
    }

    async fn delete(&self, key: &str) -> Result<(), BucketError> {
        self.folder().delete(key).await
    }

    fn is_local(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn the_answer_of_an_empty_mount_point_never_counts() {
    let [own, mount_point, disk] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let file = own.path().join(bucket::guard::VERSION_FILE);
    std::fs::write(&file, "5").unwrap();
    let key = format!("t/catalog/{:016x}", u64::MAX - 5);
    let open = async || {
        let store = MountedLate {
            mount_point: Folder::open(mount_point.path()).await.unwrap(),
            disk: Folder::open(disk.path()).await.unwrap(),
            is_mounted: false.into(),
        };
        store.disk.put_if_absent(&key, "{}".into()).await.unwrap();
        bucket::guard::Guard::new("t", &file).protect(Arc::new(store))
    };

    assert_eq!(open().await.get(&key).await, Ok("{}".into()));
    assert_eq!(open().await.list("t/catalog/", 1).await, Ok(vec![key.clone()]));
}

/// A store that breaks its promise, as some did (hazard H-D11). It ignores the condition of a put
/// for one in `one_in` keys.
struct Careless {
    store: Folder,
    one_in: usize,
    contended: std::sync::Mutex<Vec<String>>,
}

#[async_trait::async_trait]
impl Bucket for Careless {
    async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<Put, BucketError> {
        let number = {
            let mut contended = self.contended.lock().unwrap();
            contended.iter().position(|known| known == key).unwrap_or_else(|| {
                contended.push(key.into());
                contended.len() - 1
            })
        };

        if (number + 1).is_multiple_of(self.one_in) {
            self.store.delete(key).await?;
            return self.store.put_if_absent(key, bytes).await.map(|_| Put::Created);
        }
        self.store.put_if_absent(key, bytes).await
    }
    async fn get(&self, key: &str) -> Result<Bytes, BucketError> {
        self.store.get(key).await
    }
    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        self.store.get_range(key, range).await
    }
    async fn list(&self, prefix: &str, limit: usize) -> Result<Vec<String>, BucketError> {
        self.store.list(prefix, limit).await
    }
    async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError> {
        self.store.folders(folder).await
    }
    async fn delete(&self, key: &str) -> Result<(), BucketError> {
        self.store.delete(key).await
    }
    fn is_local(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn a_store_without_conditional_puts_is_refused() {
    for (one_in, finding) in [(1, "a second writer replaced"), (8, "concurrent writers won")] {
        let dir = tempfile::tempdir().unwrap();
        let store = Careless {
            store: Folder::open(dir.path()).await.unwrap(),
            one_in,
            contended: std::sync::Mutex::default(),
        };

        // Neither another store's success nor a failure of this one counts as passed.
        let passed = tempfile::NamedTempFile::new().unwrap();
        let passed = passed.path();
        bucket::probe_at_start(&store.store, "other", passed).await.unwrap();
        let outcome = bucket::probe_at_start(&store, "careless", passed).await;
        assert_eq!(std::fs::read_to_string(passed).unwrap(), bucket::route("other"));
        let without_races = bucket::probe_at_start(&store, "other", passed).await;
        assert_eq!(without_races.is_ok(), one_in > 1);
        std::assert_matches!(
            &outcome,
            Err(BucketError::Refused(reason)) if reason.contains(finding)
        );
        let checks = [CHECKS[0].run(&store, "a/").await, CHECKS[1].run(&store, "a/").await];
        assert!(checks[1].is_err() && (checks[0].is_err() || one_in > 1), "{checks:?}");
        assert_eq!(store.list("", 10).await, Ok(vec![]), "nothing of it stays");
    }
}

#[tokio::test]
async fn one_of_many_writers_wins_a_folder() {
    let dir = tempfile::tempdir().unwrap();
    let folder = Folder::open(dir.path()).await.unwrap();

    for round in 0..20 {
        let key = format!("race/{round}");
        let puts =
            join_all((0..8).map(|writer| folder.put_if_absent(&key, vec![writer; 100].into())))
                .await;
        assert_eq!(puts.iter().filter(|put| **put == Ok(Put::Created)).count(), 1, "{puts:?}");
    }

    assert_eq!(
        std::fs::read_dir(dir.path().join(".tmp")).unwrap().count(),
        0,
        "no temporary files stay"
    );
}

#[tokio::test]
async fn a_put_removes_what_failed_ones_have_left() {
    let dir = tempfile::tempdir().unwrap();
    let folder = Folder::open(dir.path()).await.unwrap();
    std::fs::create_dir(dir.path().join(".tmp")).unwrap();
    let paths = ["failed", "slow"].map(|name| dir.path().join(".tmp").join(name));
    let files = paths.each_ref().map(|path| std::fs::File::create(path).unwrap());
    let a_minute_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(60);
    files.iter().for_each(|file| file.set_modified(a_minute_ago).unwrap());
    files[1].lock().unwrap();

    folder.put_if_absent("a", Bytes::new()).await.unwrap();
    assert_eq!(paths.map(|path| path.exists()), [false, true]);
}

#[tokio::test]
async fn only_those_who_may_write_to_a_folder_see_its_unfinished_objects() {
    for (before, after) in [(0o755, 0o700), (0o2775, 0o2770), (0o1777, 0o1777)] {
        let dir = tempfile::tempdir().unwrap();
        let temporary = dir.path().join(".tmp");
        let folder = Folder::open(dir.path()).await.unwrap();
        std::fs::create_dir(&temporary).unwrap();
        std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(before)).unwrap();

        folder.put_if_absent("a", Bytes::new()).await.unwrap();
        assert_eq!(temporary.metadata().unwrap().permissions().mode() & 0o7777, after);
    }
}

#[tokio::test]
async fn a_folder_takes_a_file_whole_or_not_at_all() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = tempfile::tempfile().unwrap();
    let content = Vec::from_iter((0..200_000_u32).flat_map(u32::to_le_bytes));
    std::io::Write::write_all(&mut file, &content).unwrap();
    let folder = Folder::open(dir.path()).await.unwrap();
    let file = Arc::new(file);
    let put = |len| folder.put_file_if_absent("file", file.clone(), len);

    assert_eq!(put(800_001).await, Ok(None), "it is too short");
    assert_eq!(put(799_999).await, Ok(Some(Put::Created)));
    assert_eq!(put(5).await, Ok(Some(Put::Exists)));
    assert!(folder.get("file").await.unwrap() == content[..799_999]);
}
