//! The object store seam: immutable objects, created once, in a local folder, in S3, or in
//! the stores of Azure and Google.
//!
//! Nothing here knows what the objects mean. Varve never overwrites an object: the only write is
//! [`Bucket::put_if_absent`], and who owns a sequence of objects is decided by whose put wins. So
//! an object store that lets two of them win is refused at start ([`probe()`]).
//!
//! Crash story: an object is there whole or not at all. A put whose answer was lost is asked again
//! until it is resolved ([`put_once`]).

use std::cell::Cell;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use types::{Cause, HasCause, Message};

pub mod cached;
pub mod checked;
pub mod conformance;
mod folder;
pub mod format;
pub mod guard;
mod offline;
pub mod outage;
mod probe;
#[cfg(feature = "s3")]
mod remote;
pub mod requests;
pub mod speed;
#[cfg(feature = "testing")]
pub mod testing;

pub use folder::{Folder, TEMPORARY};
pub use offline::Offline;
pub use probe::{probe, probe_at_start, route};
#[cfg(feature = "s3")]
pub use remote::s3::S3;

/// Why the object store did not do what it was asked. The kind says what the caller can do; the
/// text is a whole sentence for people, which for a failure of the store as a whole is that of
/// [`outage`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// No such object. Asking again does not help.
    #[error("the object store has no object '{0}'")]
    NotFound(String),
    /// A transient failure, or an unknown outcome: retry.
    #[error("{0}")]
    Unavailable(Message),
    /// Refused for a reason that asking again does not change: rights, settings, a bad key.
    #[error("{0}")]
    Refused(Message),
}

impl HasCause for BucketError {
    fn known_cause(&self) -> Option<Box<Cause>> {
        match self {
            BucketError::NotFound(_) => None,
            BucketError::Unavailable(message) | BucketError::Refused(message) => {
                message.known_cause()
            }
        }
    }
}

impl BucketError {
    /// Counts this error among the process's [failures](requests::failures), unless it only says
    /// that an object does not exist.
    fn counted(self) -> BucketError {
        if !matches!(self, BucketError::NotFound(_)) {
            requests::count_failure();
        }
        self
    }
}

/// What became of a conditional put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    /// The object did not exist and now does, durably.
    Created,
    /// An object with this key existed and is unchanged. It may be our own: see [`put_once`].
    Exists,
}

/// A place that keeps immutable objects under keys like `a/b/c`: letters, digits, `-`, `_`, `.` and
/// `/`, no part starting with a dot.
#[async_trait]
pub trait Bucket: Send + Sync {
    /// Stores `bytes` under `key` if nothing is there. One of any number of concurrent callers gets
    /// [`Put::Created`].
    async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<Put, BucketError>;
    /// Stores `bytes` under a `key` that nobody gives another meaning. The store need not know
    /// conditional puts.
    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), BucketError> {
        self.put_if_absent(key, bytes).await.map(drop)
    }
    /// As [`Bucket::put_if_absent`], for the first `len` bytes of `file`, which are never in memory
    /// all at once. `None` if this store cannot do that, or the file cannot be read: then nothing
    /// was stored.
    async fn put_file_if_absent(
        &self,
        _key: &str,
        _file: Arc<File>,
        _len: u64,
    ) -> Result<Option<Put>, BucketError> {
        Ok(None)
    }
    /// The whole object.
    async fn get(&self, key: &str) -> Result<Bytes, BucketError>;
    /// The bytes in `range`, which must lie inside the object.
    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, BucketError>;
    /// Whether there is an object with this key. The object must not be empty.
    async fn contains(&self, key: &str) -> Result<bool, BucketError> {
        match self.get_range(key, 0..1).await {
            Ok(_) => Ok(true),
            Err(BucketError::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
    /// The first `limit` keys that start with `prefix`. Those in one folder come in the order of
    /// their bytes; about the order of folders stores disagree (`a-b/` and `a/`).
    async fn list(&self, prefix: &str, limit: usize) -> Result<Vec<String>, BucketError>;
    /// The names directly below `folder` (which ends in `/`, or is empty) that have objects below
    /// them.
    async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError>;
    /// All keys below `folder` (which ends in `/`), each with its object's length.
    async fn sizes(&self, folder: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let mut sizes = Vec::new();
        for key in self.list(folder, usize::MAX).await? {
            match self.get(&key).await {
                Ok(bytes) => sizes.push((key, bytes.len() as u64)),
                Err(BucketError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(sizes)
    }
    /// Removes `folder` (which ends in `/`) and the folders below it, as far as they hold no
    /// object. S3 has no such folders. A put into one of them at the same moment may fail.
    async fn remove_empty_folders(&self, _folder: &str) -> Result<(), BucketError> {
        Ok(())
    }
    /// Removes the object; it is no error if there is none.
    async fn delete(&self, key: &str) -> Result<(), BucketError>;
    /// Removes all these objects, in as few requests as the store needs; it is no error if some are
    /// not there. After an error some may be gone.
    async fn delete_all(&self, keys: &[String]) -> Result<(), BucketError> {
        for key in keys {
            self.delete(key).await?;
        }
        Ok(())
    }
    /// Whether reading here costs what reading a local file costs, so that a local copy gains
    /// nothing.
    fn is_local(&self) -> bool;
    /// Whether the store has lately asked for fewer requests.
    fn is_throttling(&self) -> bool {
        false
    }
    /// Where the store is, for messages.
    fn address(&self) -> String {
        "of this cluster".into()
    }
}

/// How the addresses of stores on other machines begin.
pub const SCHEMES: [&str; 3] = ["s3", "az", "gs"];
/// How the names of the environment variables begin that may hold the keys to a store.
pub const VARIABLE_PREFIXES: [&str; 4] = ["AWS_", "AZURE_", "GOOGLE_", "IDENTITY_"];

/// Opens the object store at `url`: a folder (a path or `file://`), `s3://BUCKET[/PREFIX]`, or the
/// same with `az` for Azure and `gs` for Google. Credentials and settings come from where each
/// provider's own tools take them. Creates nothing.
pub async fn open(url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
    open_with(url, None).await
}

/// How to reach a store on another machine, in place of what the environment says.
#[derive(Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Credentials {
    /// As `AWS_ACCESS_KEY_ID`.
    pub aws_access_key_id: Option<String>,
    /// As `AWS_SECRET_ACCESS_KEY`.
    pub aws_secret_access_key: Option<String>,
    /// The server, unless it is Amazon's or Google's.
    pub endpoint_url: Option<String>,
    /// For S3; `us-east-1` if absent.
    pub region: Option<String>,
    /// As `AZURE_STORAGE_CONNECTION_STRING`. Earlier versions refuse this field and the next.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub azure_storage_connection_string: Option<String>,
    /// The text of the JSON file that Google gives out for a service account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub google_service_account_key: Option<String>,
}

/// As [`open`]. With `credentials`, no others are taken from the environment.
pub async fn open_with(
    url: &str,
    credentials: Option<&Credentials>,
) -> Result<Arc<dyn Bucket>, BucketError> {
    let refuse = |message: String| Err(BucketError::Refused(message.into()));
    if url.starts_with("s3://")
        && let Some(server) = server_of(url, credentials)
        && !(server.is_empty() || server.contains("://"))
    {
        return refuse(format!("the S3 server '{server}' needs https:// or http:// before it"));
    }
    // The futures are boxed, since looking for credentials takes many steps.
    match (url.split_once("://").unwrap_or(("file", url)), credentials) {
        #[cfg(feature = "s3")]
        (("s3", place), None) => Ok(Arc::new(Box::pin(S3::from_environment(place)).await?)),
        #[cfg(feature = "s3")]
        (("s3", place), Some(own)) => Ok(Arc::new(S3::with_credentials(place, own)?)),
        #[cfg(feature = "clouds")]
        ((scheme @ ("az" | "gs"), place), own) => {
            use remote::cloud::{Cloud, Provider};
            Ok(Arc::new(Box::pin(Cloud::open(Provider::of(scheme), place, own)).await?))
        }
        ((scheme, _), _) if SCHEMES.contains(&scheme) => refuse(format!(
            "this build of Varve has left out {scheme}:// stores, as './run' does to save time: \
             use the package, or 'cargo install'"
        )),
        (("file", _), Some(_)) => refuse("a folder takes no credentials".into()),
        (("file", path), None) if !path.is_empty() && !path.contains("://") => {
            Ok(Arc::new(Folder::open(path.as_ref()).await?))
        }
        _ => refuse(format!(
            "the object store '{url}' is neither a folder nor s3://BUCKET/PREFIX, \
             az://CONTAINER/PREFIX or gs://BUCKET/PREFIX"
        )),
    }
}

/// The server to which [`open_with`] would lead, if `credentials` or the environment name one. The
/// same URL is another store at another server, such as in another account of Azure.
pub fn server_of(url: &str, credentials: Option<&Credentials>) -> Option<String> {
    let server = match (url.split_once("://")?.0, credentials) {
        ("s3", Some(own)) => own.endpoint_url.clone(),
        ("s3", None) => ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]
            .into_iter()
            .find_map(|name| std::env::var(name).ok()),
        #[cfg(feature = "clouds")]
        (scheme @ ("az" | "gs"), own) => {
            remote::cloud::Provider::of(scheme).settings(own).ok().map(|(_, server)| server)
        }
        _ => None,
    };
    server.map(|server| server.trim_end_matches('/').into())
}

/// Work that is given a timeout waits for no more requests, one after the other.
const REQUESTS_IN_A_ROW: u32 = 16;

/// Gives up on `work`, which waits for `bucket`, after `timeout`. A put may still land after that.
/// A store that answers slowly gets more time, and so do objects that arrive at a useful rate.
pub async fn within<T>(
    bucket: &dyn Bucket,
    timeout: Duration,
    work: impl Future<Output = T>,
) -> Result<T, BucketError> {
    let began = tokio::time::Instant::now();
    let mut work = std::pin::pin!(work);
    let waiting = async {
        loop {
            let allowed = timeout
                + requests::answer_time() * REQUESTS_IN_A_ROW
                + requests::DOWNLOAD_TIME.with(Cell::get);
            let left = allowed.saturating_sub(began.elapsed());
            if left.is_zero() {
                requests::count_failure();
                let reason = outage::no_answer(&bucket.address(), allowed);
                return Err(BucketError::Unavailable(reason));
            }
            if let Ok(outcome) = tokio::time::timeout(timeout.min(left), &mut work).await {
                return Ok(outcome);
            }
        }
    };
    requests::DOWNLOAD_TIME.scope(Cell::default(), waiting).await
}

/// Stores an object and says whether the one that is there now is ours (hazard H-D10).
///
/// "Exists" does not mean that another writer was first: the answer to our own first attempt may
/// have been lost, and S3 clients retry requests by themselves. So the stored object is compared
/// with `bytes`, which must hold something that no other writer produces: a random nonce.
///
/// After [`BucketError::Unavailable`] the outcome is unknown and the put may still land later. The
/// caller repeats the same call until it is resolved, and until then puts nothing that depends on
/// it and deletes nothing that the object may name.
pub async fn put_once(bucket: &dyn Bucket, key: &str, bytes: Bytes) -> Result<bool, BucketError> {
    match bucket.put_if_absent(key, bytes.clone()).await? {
        Put::Created => Ok(true),
        Put::Exists => match bucket.get(key).await {
            Ok(found) => Ok(found == bytes),
            Err(BucketError::NotFound(key)) => Err(BucketError::Unavailable(
                format!("the object store says that '{key}' exists, and does not have it").into(),
            )),
            Err(error) => Err(error),
        },
    }
}
