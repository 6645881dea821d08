//! Copies single objects to the second store, each once, and only if it is intact.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bucket::{Bucket, BucketError};
use parking_lot::Mutex;
use types::TenantId;

use crate::error::BackupError;
use crate::record::{Object, Stored};
use crate::repository::Repository;
use crate::transfer::{Progress, Transfers, compute};

/// Why something was not copied.
#[derive(Clone, Debug)]
pub enum Failure {
    /// The second store fails, which ends the backup.
    Fatal(BackupError),
    /// The cluster has moved on, so the timeline has to be read again.
    Outdated(String),
    /// The first store has it, and it is damaged.
    Damaged(String),
    /// The first store does not give it, for this reason.
    Unreadable(String),
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        Failure::Fatal(error)
    }
}

/// The objects of one backup.
pub struct Copier<'a> {
    /// The first store.
    pub source: &'a dyn Bucket,
    /// The cluster's folder there.
    pub tenant_id: TenantId,
    repository: &'a Repository,
    series: u64,
    folder: u64,
    /// The folders of the objects that the second store has, by their names.
    known: Mutex<BTreeMap<String, u64>>,
    /// The keys that were not found once.
    vanished: Mutex<BTreeSet<String>>,
    transfers: Transfers<'a>,
    copied_bytes: AtomicU64,
}

impl<'a> Copier<'a> {
    /// Goes on with what earlier attempts have left in `folder`.
    pub async fn resume(
        (source, tenant_id): (&'a dyn Bucket, TenantId),
        repository: &'a Repository,
        series: u64,
        folder: u64,
        progress: &'a Progress,
    ) -> Result<Copier<'a>, BackupError> {
        let names = repository.names_in(folder).await?;
        Ok(Copier {
            source,
            tenant_id,
            repository,
            series,
            folder,
            known: Mutex::new(names.into_iter().map(|name| (name, folder)).collect()),
            vanished: Mutex::default(),
            transfers: Transfers::new(progress),
            copied_bytes: AtomicU64::new(0),
        })
    }

    /// The bytes that it has put.
    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes.load(Relaxed)
    }

    /// Lets it take over these objects of the backup's base.
    pub fn learn<'b>(&self, objects: impl IntoIterator<Item = &'b Stored>) {
        let entries = objects.into_iter().map(|stored| (stored.name.clone(), stored.folder));
        self.known.lock().extend(entries);
    }

    fn own_key<'b>(&self, key: &'b str) -> &'b str {
        key.split_once('/').map_or(key, |(_, own)| own)
    }

    fn name(&self, key: &str, content: &[u8]) -> String {
        self.repository.name(&[&self.series.to_le_bytes(), self.own_key(key).as_bytes(), content])
    }

    fn find(&self, name: &str) -> Option<Stored> {
        self.known.lock().get(name).map(|folder| Stored { folder: *folder, name: name.into() })
    }

    /// Whether [`Copier::copy`] needs no request for this object.
    pub fn has(&self, key: &str, bytes: u64) -> bool {
        bytes == 0 || self.find(&self.name(key, b"")).is_some()
    }

    /// Announces that these objects will be copied, with their keys and lengths.
    pub fn expect<'b>(&self, objects: impl IntoIterator<Item = (&'b str, u64)>) {
        let new = objects.into_iter().filter(|(key, bytes)| !self.has(key, *bytes));
        self.transfers.expect(new.map(|(_, bytes)| bytes).sum());
    }

    async fn store(&self, name: String, content: Vec<u8>) -> Result<Stored, BackupError> {
        if let Some(stored) = self.find(&name) {
            return Ok(stored);
        }
        let len = content.len() as u64;
        let stored = Stored { folder: self.folder, name };
        self.repository.put(stored.key(), content).await?;
        self.copied_bytes.fetch_add(len, Relaxed);
        self.learn([&stored]);
        Ok(stored)
    }

    /// Stores a `content` for the `key` of the first store, which may have others at other times.
    pub async fn keep(&self, key: &str, content: Vec<u8>) -> Result<Object, BackupError> {
        let bytes = content.len() as u64;
        let stored = self.store(self.name(key, &content), content).await?;
        Ok(Object {
            key: self.own_key(key).into(),
            bytes,
            stored: Some(stored),
            is_essential: false,
        })
    }

    /// Stores an index.
    pub async fn keep_index(&self, content: Vec<u8>) -> Result<Stored, BackupError> {
        self.store(self.name("", &content), content).await
    }

    /// Reads an object of the first store. One that is not found was replaced, unless it is asked
    /// for again.
    pub async fn read(&self, key: &str) -> Result<Vec<u8>, Failure> {
        match self.source.get(key).await {
            Ok(bytes) => Ok(bytes.into()),
            Err(BucketError::NotFound(_)) if self.vanished.lock().insert(key.into()) => {
                Err(Failure::Outdated(format!("{key} has vanished")))
            }
            Err(error) => Err(Failure::Unreadable(error.to_string())),
        }
    }

    /// Copies an object with these `bytes` whose key never has another content, if it passes its
    /// `check`.
    pub async fn copy(
        &self,
        key: &str,
        bytes: u64,
        check: impl FnOnce(&[u8]) -> Result<(), String> + Send + 'static,
    ) -> Result<Object, Failure> {
        let name = self.name(key, b"");
        let mut stored = self.find(&name);
        if stored.is_none() && bytes > 0 {
            let _turn = self.transfers.turn(bytes).await;
            let content = self.read(key).await?;
            let content = compute(move || check(&content).map(|()| content)).await?;
            let damaged = |what| Failure::Damaged(format!("{key} is damaged: {what}"));
            stored = Some(self.store(name, content.map_err(damaged)?).await?);
        }
        Ok(Object { key: self.own_key(key).into(), bytes, stored, is_essential: false })
    }
}
