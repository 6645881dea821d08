//! Keeps a process away from an object store that is older than its machine has seen: a folder
//! that is not mounted, an emptied prefix, a restored copy (hazard H-N4).
//!
//! The control plane notes the newest version of the catalog in a file of the machine. A store
//! without that version or a later one is treated as unreachable. So nothing counts as stored
//! there, and nothing as lost. Without the file any store is accepted: the cluster is new, or an
//! operator has decided to continue with this one.
//!
//! A folder is checked around each request. A check of S3 costs a request, so its result is used
//! for [`REMOTE_CHECK_INTERVAL`], and only writes and answers that say "nothing there" need one.

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use types::Message;

use crate::outage::Cause;
use crate::{Bucket, BucketError, Put};

/// The name of the file with the catalog's version, in the directory of a cluster or a node.
pub const VERSION_FILE: &str = "catalog.version";
/// How long a successful check of a store on another machine counts.
const REMOTE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What an object store must have to be the cluster's current one.
#[derive(Clone, Debug)]
pub struct Guard {
    /// Beginning of the keys of the catalog's versions.
    catalog_folder: String,
    version_file: PathBuf,
}

impl Guard {
    /// For the cluster in the folder `tenant`, whose newest known catalog `version_file` names.
    pub fn new(tenant: &str, version_file: &Path) -> Guard {
        Guard { catalog_folder: format!("{tenant}/catalog/"), version_file: version_file.into() }
    }

    /// The newest version of the catalog that this machine has seen; zero if it knows of none.
    fn version_seen(&self) -> u64 {
        let text = std::fs::read_to_string(&self.version_file).unwrap_or_default();
        text.trim().parse().unwrap_or_default()
    }

    /// The newest version in the store; zero if it has none. Keys count down from the largest
    /// number.
    async fn version_stored(&self, bucket: &dyn Bucket) -> Result<u64, BucketError> {
        let newest = bucket.list(&self.catalog_folder, 1).await?.pop().unwrap_or_default();
        let number = newest.strip_prefix(&self.catalog_folder).unwrap_or_default();
        Ok(u64::from_str_radix(number, 16).map_or(0, |number| u64::MAX - number))
    }

    /// The sentence of an outage if `bucket` is older than this machine has seen. Writes nothing.
    pub async fn find_older(&self, bucket: &dyn Bucket) -> Result<Option<Message>, BucketError> {
        // The file is read first. It is written after the store, so it is never ahead of it.
        let seen = self.version_seen();
        let key = format!("{}{:016x}", self.catalog_folder, u64::MAX - seen);
        if seen == 0 || bucket.contains(&key).await? {
            return Ok(None);
        }

        let stored = self.version_stored(bucket).await?;
        if stored >= seen {
            return Ok(None);
        }

        let detail = match stored {
            0 => format!("it has no catalog, and version {seen} was there before"),
            _ => format!("it has version {stored} of the catalog, and {seen} was there before"),
        };
        Ok(Some(Cause::Older.sentence(&bucket.address(), &detail)))
    }

    /// `bucket`, with requests that fail while it is older than this machine has seen.
    pub fn protect(self, bucket: Arc<dyn Bucket>) -> Arc<dyn Bucket> {
        Arc::new(Guarded { bucket, guard: self, checked_at: Mutex::default() })
    }
}

/// As [`crate::open`], behind `guard` if there is one.
pub async fn open(url: &str, guard: Option<Guard>) -> Result<Arc<dyn Bucket>, BucketError> {
    let bucket = crate::open(url).await?;
    Ok(match guard {
        Some(guard) => guard.protect(bucket),
        None => bucket,
    })
}

struct Guarded {
    bucket: Arc<dyn Bucket>,
    guard: Guard,
    /// When the last check succeeded; `None` before the first one, and after one that failed.
    checked_at: Mutex<Option<Instant>>,
}

impl Guarded {
    async fn check(&self) -> Result<(), BucketError> {
        let checked_at = *self.checked_at.lock();
        let is_recent = checked_at.is_some_and(|at| at.elapsed() < REMOTE_CHECK_INTERVAL);
        if is_recent && !self.bucket.is_local() {
            return Ok(());
        }

        let older = self.guard.find_older(&*self.bucket).await?;
        *self.checked_at.lock() = older.is_none().then(Instant::now);
        older.map_or(Ok(()), |sentence| Err(BucketError::Unavailable(sentence).counted()))
    }

    /// A folder may be mounted or unmounted at any moment, so the outcome of a request counts only
    /// if the store was the right one before and after it. If the second check fails, the outcome
    /// of a write is unknown, and the caller repeats it.
    async fn between_checks<T>(
        &self,
        request: impl Future<Output = Result<T, BucketError>>,
    ) -> Result<T, BucketError> {
        self.check().await?;
        let outcome = request.await;
        if matches!(outcome, Ok(_) | Err(BucketError::NotFound(_))) {
            self.check().await?;
        }
        outcome
    }

    /// Whether an answer that comes before the next check may be from another store.
    fn needs_check_before(&self) -> bool {
        self.bucket.is_local() || self.checked_at.lock().is_none()
    }

    /// An object is the same in every copy of the store, so only its absence is in doubt.
    async fn read<F: Future<Output = Result<Bytes, BucketError>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<Bytes, BucketError> {
        match request().await {
            Err(BucketError::NotFound(_)) if self.needs_check_before() => {
                self.between_checks(request()).await
            }
            absent @ Err(BucketError::NotFound(_)) => self.check().await.and(absent),
            outcome => outcome,
        }
    }

    async fn listing<T>(
        &self,
        request: impl Future<Output = Result<Vec<T>, BucketError>>,
    ) -> Result<Vec<T>, BucketError> {
        if self.needs_check_before() {
            return self.between_checks(request).await;
        }
        let names = request.await?;
        if names.is_empty() {
            self.check().await?;
        }
        Ok(names)
    }
}

#[async_trait]
impl Bucket for Guarded {
    async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<Put, BucketError> {
        self.between_checks(self.bucket.put_if_absent(key, bytes)).await
    }

    async fn put_file_if_absent(
        &self,
        key: &str,
        file: Arc<File>,
        len: u64,
    ) -> Result<Option<Put>, BucketError> {
        self.between_checks(self.bucket.put_file_if_absent(key, file, len)).await
    }

    async fn get(&self, key: &str) -> Result<Bytes, BucketError> {
        self.read(|| self.bucket.get(key)).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        self.read(|| self.bucket.get_range(key, range.clone())).await
    }

    async fn list(&self, prefix: &str, limit: usize) -> Result<Vec<String>, BucketError> {
        self.listing(self.bucket.list(prefix, limit)).await
    }

    async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError> {
        self.listing(self.bucket.folders(folder)).await
    }

    async fn sizes(&self, folder: &str) -> Result<Vec<(String, u64)>, BucketError> {
        self.listing(self.bucket.sizes(folder)).await
    }

    async fn remove_empty_folders(&self, folder: &str) -> Result<(), BucketError> {
        self.between_checks(self.bucket.remove_empty_folders(folder)).await
    }

    async fn delete(&self, key: &str) -> Result<(), BucketError> {
        self.between_checks(self.bucket.delete(key)).await
    }

    async fn delete_all(&self, keys: &[String]) -> Result<(), BucketError> {
        if keys.is_empty() {
            return Ok(());
        }
        self.between_checks(self.bucket.delete_all(keys)).await
    }

    fn is_local(&self) -> bool {
        self.bucket.is_local()
    }

    fn is_throttling(&self) -> bool {
        self.bucket.is_throttling()
    }

    fn address(&self) -> String {
        self.bucket.address()
    }
}
