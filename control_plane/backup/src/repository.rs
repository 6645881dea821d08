//! The second store, with the key of its objects.
//!
//! ```text
//! cluster/TENANT.KEY   empty: whose backups these are. KEY is a fingerprint, or `plain`
//! records/NAME         see `RecordName`
//! data/FOLDER/NAME     see `Stored`
//! ```

use std::collections::BTreeSet;
use std::io::Read as _;
use std::sync::Arc;

use bucket::outage::Cause;
use bucket::requests::uncounted;
use bucket::{Bucket, BucketError, Credentials};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use types::{HasCause as _, TenantId};

use crate::envelope::{self, Key, Unreadable};
use crate::error::BackupError;
use crate::record::{FORMAT, RECORDS, Record, RecordName, Stored};
use crate::transfer::compute;

const OWNERS: &str = "cluster/";
const NO_KEY: &str = "plain";
/// The most that a record, an index or a manifest may have once it is decompressed.
const UNPACKED_BYTES_MAX: u64 = 1 << 30;

/// All that is needed to read or write backups.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Access {
    /// Their store.
    pub url: String,
    /// Absent if it takes what the environment has.
    pub credentials: Option<Credentials>,
    /// Absent if they are not encrypted.
    pub key: Option<Key>,
}

/// The backups of one cluster.
#[derive(Clone)]
pub struct Repository {
    bucket: Arc<dyn Bucket>,
    key: Option<Key>,
}

/// `bytes` in a zstd frame.
pub fn pack(bytes: &[u8]) -> Result<Vec<u8>, BackupError> {
    zstd::bulk::compress(bytes, 0).map_err(|error| BackupError::Store(error.to_string()))
}

/// The inverse of [`pack`], for the content of the object `key`.
pub fn unpack(key: &str, packed: &[u8]) -> Result<Vec<u8>, BackupError> {
    let mut bytes = Vec::new();
    let decoder = zstd::stream::read::Decoder::new(packed);
    let read = decoder.and_then(|all| all.take(UNPACKED_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|_| damaged(key))?;
    Ok(bytes)
}

/// `value` as records and indexes are stored.
pub fn encode(value: &impl Serialize) -> Result<Vec<u8>, BackupError> {
    pack(&serde_json::to_vec(value).map_err(|error| BackupError::Store(error.to_string()))?)
}

/// The error for an object that is not what it should be.
pub fn damaged(key: &str) -> BackupError {
    BackupError::Damaged { key: key.into(), what: "damaged" }
}

/// An error of the second store. Its credentials do not come from where those of the first do.
fn failed(error: BucketError) -> BackupError {
    let is_about_credentials = |cause: &types::Cause| {
        matches!(Cause::of(cause), Some(Cause::CredentialsRejected | Cause::NoCredentials))
    };
    match error.known_cause() {
        Some(cause) if is_about_credentials(&cause) => BackupError::Store(format!(
            "{}. Give the right ones with --credentials-file, which 'varve backup set' takes too",
            cause.message
        )),
        _ => error.into(),
    }
}

impl Repository {
    /// Sends no request.
    pub async fn open(access: &Access) -> Result<Repository, BackupError> {
        let bucket = uncounted(bucket::open_with(&access.url, access.credentials.as_ref())).await?;
        Ok(Repository::new(bucket, access.key))
    }

    /// The backups in `bucket`.
    pub fn new(bucket: Arc<dyn Bucket>, key: Option<Key>) -> Repository {
        Repository { bucket, key }
    }

    /// Where they are, for messages.
    pub fn address(&self) -> String {
        self.bucket.address()
    }

    /// Whether they have a key.
    pub fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// The name of an object that is what these `parts` say.
    pub(crate) fn name(&self, parts: &[&[u8]]) -> String {
        hex::encode(envelope::hash(self.key, parts))
    }

    /// Makes the store that of a cluster's backups, unless it is another's, or has another key.
    pub async fn claim(&self, tenant_id: TenantId) -> Result<(), BackupError> {
        if self.list(OWNERS, 1).await?.is_empty() {
            uncounted(self.bucket.put(&self.owner_key(tenant_id), Bytes::new()))
                .await
                .map_err(failed)?;
        }
        self.check_owner(tenant_id).await
    }

    fn owner_key(&self, tenant_id: TenantId) -> String {
        format!("{OWNERS}{tenant_id}.{}", self.key.map_or(NO_KEY.into(), Key::fingerprint))
    }

    /// Fails unless the store was claimed for this cluster and this key.
    pub async fn check_owner(&self, tenant_id: TenantId) -> Result<(), BackupError> {
        let address = self.address();
        let owners = self.list(OWNERS, 2).await?;
        let Some(other) = owners.iter().find(|key| **key != self.owner_key(tenant_id)) else {
            let message = format!(
                "{address} has lost the backups, or is not mounted. To begin anew there, repeat \
                 'varve backup set'"
            );
            return if owners.is_empty() { Err(BackupError::Refused(message)) } else { Ok(()) };
        };

        let (tenant, key) = other[OWNERS.len()..].split_once('.').unwrap_or_default();
        if tenant == tenant_id.to_string() {
            let error = self.other_key((key != NO_KEY).then_some(key));
            return Err(BackupError::Refused(format!(
                "{error}. To change that, name a new prefix"
            )));
        }
        Err(BackupError::Refused(format!(
            "{address} has the backups of another cluster, {tenant}, and this one is {tenant_id}: \
             name another prefix"
        )))
    }

    fn other_key(&self, fingerprint: Option<&str>) -> BackupError {
        let address = self.address();
        BackupError::Refused(match (fingerprint, self.key) {
            (None, _) => format!("the backups in {address} are not encrypted, and a key was given"),
            (Some(needed), None) => format!(
                "the backups in {address} are encrypted: give the key with the fingerprint \
                 {needed} with --key-file"
            ),
            (Some(needed), Some(given)) => format!(
                "that is the wrong key: its fingerprint is {}, and the backups in {address} need \
                 {needed}",
                given.fingerprint()
            ),
        })
    }

    pub(crate) async fn list(
        &self,
        prefix: &str,
        limit: usize,
    ) -> Result<Vec<String>, BackupError> {
        uncounted(self.bucket.list(prefix, limit)).await.map_err(failed)
    }

    /// The names of the objects in a folder.
    pub(crate) async fn names_in(&self, folder: u64) -> Result<BTreeSet<String>, BackupError> {
        let prefix = Stored::folder_key(folder);
        let keys = self.list(&prefix, usize::MAX).await?;
        Ok(keys.iter().filter_map(|key| key.strip_prefix(&prefix)).map(Into::into).collect())
    }

    pub(crate) async fn delete(&self, keys: &[String]) -> Result<(), BackupError> {
        uncounted(self.bucket.delete_all(keys)).await.map_err(failed)
    }

    pub(crate) async fn remove_empty_folder(&self, folder: &str) -> Result<(), BackupError> {
        uncounted(self.bucket.remove_empty_folders(folder)).await.map_err(failed)
    }

    /// The newest backups, up to `limit`, the newest first.
    pub async fn records(&self, limit: usize) -> Result<Vec<RecordName>, BackupError> {
        Ok(self
            .list(RECORDS, limit)
            .await?
            .iter()
            .filter_map(|key| RecordName::parse(key))
            .collect())
    }

    pub(crate) async fn put(&self, key: String, content: Vec<u8>) -> Result<(), BackupError> {
        let own = self.key;
        let sealing = move || (envelope::seal(own, &key, content), key);
        let (bytes, key) = compute(sealing).await?;
        uncounted(self.bucket.put(&key, bytes.into())).await.map_err(failed)
    }

    async fn open_object(&self, key: &str) -> Result<Result<Vec<u8>, Unreadable>, BackupError> {
        let bytes = match uncounted(self.bucket.get(key)).await {
            Err(BucketError::NotFound(_)) => {
                return Err(BackupError::Damaged { key: key.into(), what: "missing" });
            }
            bytes => bytes.map_err(failed)?,
        };
        let own = self.key;
        let key = key.to_owned();
        compute(move || envelope::open(own, &key, bytes.into())).await
    }

    /// The content of an object that a record names. The record has shown that the key is right.
    pub(crate) async fn get(&self, stored: &Stored) -> Result<Vec<u8>, BackupError> {
        self.open_object(&stored.key()).await?.map_err(|_| damaged(&stored.key()))
    }

    /// The same for an index.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        stored: &Stored,
    ) -> Result<T, BackupError> {
        let key = stored.key();
        serde_json::from_slice(&unpack(&key, &self.get(stored).await?)?).map_err(|_| damaged(&key))
    }

    pub(crate) async fn read_record(&self, name: &RecordName) -> Result<Record, BackupError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }

        let key = name.key();
        let json = match self.open_object(&key).await? {
            Ok(packed) => unpack(&key, &packed)?,
            Err(Unreadable::OtherKey(needed)) => return Err(self.other_key(needed.as_deref())),
            Err(Unreadable::Damaged) => return Err(damaged(&key)),
        };
        match serde_json::from_slice(&json) {
            Ok(Head { format }) if format > FORMAT => Err(BackupError::Refused(format!(
                "a newer Varve has made that backup: its format is {format}, and this program \
                 knows up to {FORMAT}"
            ))),
            _ => serde_json::from_slice(&json).map_err(|_| damaged(&key)),
        }
    }
}
