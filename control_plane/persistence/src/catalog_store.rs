//! Keeps the catalog in the object store: one new object for each change, created only if no other
//! writer has taken its version number.
//!
//! Keys are `TENANT/catalog/` + the version counted down from the largest number, in 16 hexadecimal
//! digits, so the newest sorts first.
//!
//! # Changes that wait share a put
//! A change takes the writer's lock twice. First it joins the next version, and then it queues up
//! again, behind the changes that have waited meanwhile. The first to get the lock for the second
//! time puts that version for all of them (hazard H-V8).
//!
//! # Two control planes
//! A control plane starts a new *epoch* with its first change, and again after another control
//! plane wrote in between. In that case it finds its next version number taken, reads the newest
//! catalog, and applies the change again to that catalog.
//!
//! A control plane that slept for long may try to put its next version once more, and must find
//! that number taken (hazard H-D1). So the first version of each epoch is never deleted, nor is the
//! last one before it. All others are deleted when a later snapshot is there.
//!
//! A control plane that starts an epoch may have read a stale version, and find the next number
//! free because that version was written and deleted meanwhile. So the first put of an epoch counts
//! only if nothing newer is there after it, or if the next version starts another epoch on top of
//! it.
//!
//! # An older format
//! The first thing that a control plane does with such a catalog is to put the next version, a
//! snapshot in today's format. That begins an epoch, so it stays: older programs find their next
//! number taken, or a newest object that they refuse (hazard H-S6).
//!
//! # An unreachable or outdated bucket
//! The control plane also runs without a catalog, and still supervises the storage roles. A bucket
//! whose newest catalog is older than one that this machine has seen is not mounted, or was
//! restored from a copy (hazard H-N4). Nothing is written there, and above all no new cluster is
//! bootstrapped, until an operator has decided what to do.
//!
//! # Crash story
//! A crash before the put changes nothing. After a crash between the put and its answer the change
//! is stored, and a repeated request finds it already made. If this process lives and the answer is
//! lost, the outcome is open: the same object is put again before anything else, which settles
//! whether the change counts (hazard H-D10). Versions before a snapshot that a crash leaves behind
//! are deleted when the next epoch begins.
//!
//! So a put that failed may still count, long after its command has ended. To make that rare, each
//! change first reads from the store: if that fails, nothing is put, and nothing happens later. If
//! the put itself fails, the error says that the change may still be carried out, and
//! [`CatalogStore::unsettled_change`] names it until that is decided (hazard H-S70).

mod difference;

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bucket::{Bucket, BucketError};
use bytes::Bytes;
use catalog::branch::{Branch, Stage};
use catalog::{Catalog, invariants};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use parking_lot::MutexGuard;
use tokio::sync::{Mutex, RwLock, watch};
use types::{HasCause as _, Message, TenantId, TimelineId};
use wire::http::{ApiError, ErrorCode};

use crate::catalog_file::{CatalogFile, CatalogFileError, Object};
use crate::message_of;

/// How often a change is retried because other writers were faster, before its caller gets an
/// error.
const ATTEMPTS: usize = 20;
/// Edits that are fetched at the same time.
const PARALLEL: usize = 32;
/// Longest wait for the read before a change.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// A put that is under way for longer is reported as unsettled.
const SLOW_PUT: Duration = Duration::from_secs(5);

/// Why there is no catalog before the first attempt to read it.
const UNREAD: &str = "the catalog has not been read yet";

type Change<'a> = &'a mut (dyn FnMut(&mut Catalog) -> Result<(), ApiError> + Send);

/// The newest catalog, and the only way to change it.
pub struct CatalogStore {
    bucket: Arc<dyn Bucket>,
    tenant_id: TenantId,
    /// A file on this machine with the number of the newest version that was seen. It may be
    /// behind. Without a file, only what this process has read counts as seen.
    version_file: Option<PathBuf>,
    /// The newest catalog that was read or written, `None` before the cluster has data, or why it
    /// cannot be read. There is no reason before the first attempt.
    current: RwLock<Result<Option<Arc<CatalogFile>>, Option<Message>>>,
    /// An attempt to read it has failed before the first one that succeeded. The node clears this
    /// when it has stopped its pageservers for their restart.
    pub was_unreadable: AtomicBool,
    /// What readers get for as long as the catalog has never been read.
    fallback: parking_lot::Mutex<Option<Arc<Catalog>>>,
    /// Signals each change of `current`.
    changed: watch::Sender<()>,
    writer: Mutex<Writer>,
    /// What [`Writer::pending`] would change. Kept outside the writer, which stays locked while a
    /// put hangs.
    unsettled: parking_lot::Mutex<Option<Unsettled>>,
}

#[derive(Clone)]
struct Unsettled {
    before: Arc<Catalog>,
    after: Arc<Catalog>,
    /// When to start reporting the change.
    named_from: Instant,
}

#[derive(Default)]
struct Writer {
    /// The nonce of the last version that this process wrote. The process's epoch continues for as
    /// long as that version is the newest.
    last_nonce: Option<u64>,
    /// A put whose outcome is unknown.
    pending: Option<(Arc<CatalogFile>, Bytes)>,
    /// The next version, until its put begins. It vanishes if all its callers are cancelled.
    next: Weak<Batch>,
}

/// Changes that share one put.
struct Batch {
    before: Arc<CatalogFile>,
    after: parking_lot::Mutex<Catalog>,
    /// What [`CatalogStore::put`] has returned; absent before it is called.
    outcome: parking_lot::Mutex<Option<Result<bool, ApiError>>>,
}

fn key(tenant_id: TenantId, version: u64) -> String {
    format!("{tenant_id}/catalog/{:016x}", u64::MAX - version)
}

fn not_written(error: &BucketError) -> ApiError {
    ApiError::unavailable(ErrorCode::ObjectStore, error.to_message())
}

impl CatalogStore {
    /// Reads the newest catalog, if there is any yet, and writes nothing there. If it cannot be
    /// read, [`CatalogStore::get`] says so.
    pub async fn open(
        bucket: Arc<dyn Bucket>,
        tenant_id: TenantId,
        version_file: impl Into<Option<PathBuf>>,
    ) -> CatalogStore {
        let store = CatalogStore::unread(bucket, tenant_id, version_file);
        if let Err(error) = store.reload().await {
            tracing::error!("{}", error.message);
        }
        store
    }

    /// As [`CatalogStore::open`], without waiting for the object store: there is no catalog until
    /// [`CatalogStore::refresh`].
    pub fn unread(
        bucket: Arc<dyn Bucket>,
        tenant_id: TenantId,
        version_file: impl Into<Option<PathBuf>>,
    ) -> CatalogStore {
        let current = RwLock::new(Err(None));
        CatalogStore {
            bucket,
            tenant_id,
            version_file: version_file.into(),
            current,
            was_unreadable: AtomicBool::new(false),
            fallback: parking_lot::Mutex::default(),
            changed: watch::Sender::default(),
            writer: Mutex::default(),
            unsettled: parking_lot::Mutex::default(),
        }
    }

    /// Reads the catalog again: another control plane may have changed it (hazard H-N17).
    pub async fn refresh(&self) -> Result<(), ApiError> {
        let mut writer = self.writer.lock().await;
        // First, so that nothing is put into a bucket that went back.
        self.reload().await?;
        if writer.pending.is_some() {
            self.settle_pending(&mut writer).await?;
            self.reload().await?;
        }

        drop(writer);
        self.migrate().await
    }

    /// Reads what other control planes have written, and writes nothing.
    pub async fn catch_up(&self) -> Result<(), ApiError> {
        let _writer = self.writer.lock().await;
        self.reload().await
    }

    /// Fails if the store has gone back to before the known catalog. That takes one request while
    /// all is well.
    pub async fn confirm(&self) -> Result<(), ApiError> {
        let _writer = self.writer.lock().await;
        self.check_store().await
    }

    /// Signals whenever [`CatalogStore::get`] may have something newer.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    fn unsettled(&self) -> MutexGuard<'_, Option<Unsettled>> {
        self.unsettled.lock()
    }

    /// Whether a put has failed or hangs, so that [`CatalogStore::refresh`] has to settle it.
    pub fn has_unsettled_change(&self) -> bool {
        self.unsettled().as_ref().is_some_and(|change| Instant::now() >= change.named_from)
    }

    /// Describes what a failed or hanging put would change; `None` if users would notice nothing.
    pub fn unsettled_change(&self) -> Option<String> {
        let change =
            self.unsettled().clone().filter(|change| Instant::now() >= change.named_from)?;
        difference::describe(&change.before, &change.after)
    }

    /// The timelines that have a folder beside the catalog, from one listing.
    pub async fn stored_timelines(&self) -> Result<BTreeSet<TimelineId>, ApiError> {
        let folders = self.bucket.folders(&format!("{}/timelines/", self.tenant_id)).await;
        let folders = folders
            .map_err(|error| ApiError::unavailable(ErrorCode::ObjectStore, error.to_message()))?;
        Ok(folders.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Brings the catalog, if there is one, and the bucket's mark to today's format.
    pub async fn migrate(&self) -> Result<(), ApiError> {
        let Ok(file) = self.file().await else { return Ok(()) };
        if file.has_old_format() {
            self.update(|_| Ok(())).await?;
        }
        bucket::format::mark(&*self.bucket, &self.tenant_id.to_string())
            .await
            .map_err(|error| not_written(&error))
    }

    async fn newest_key(&self) -> Result<Option<String>, BucketError> {
        Ok(self.bucket.list(&format!("{}/catalog/", self.tenant_id), 1).await?.pop())
    }

    async fn read_newest(&self) -> anyhow::Result<Option<Arc<CatalogFile>>> {
        bucket::format::check(&*self.bucket, &self.tenant_id.to_string()).await?;
        for _ in 0..ATTEMPTS {
            let Some(key) = self.newest_key().await? else { return Ok(None) };
            let read = self.read_up_to(key.clone()).await;
            // Since the listing, another control plane may have written a snapshot, and deleted
            // what that replaces.
            if read.is_ok() || self.newest_key().await? == Some(key) {
                return read.map(Some);
            }
        }

        anyhow::bail!("other control planes keep changing it: try again, or stop them")
    }

    /// Reads an object, and the snapshot and edits that it builds on.
    async fn read_up_to(&self, last_key: String) -> anyhow::Result<Arc<CatalogFile>> {
        let last = self.read_object(last_key).await?;
        let known = self.file().await.ok();
        if let Some(known) = known.clone().filter(|known| last.is_last_of(known)) {
            return Ok(known);
        }

        // Nodes follow each change: they read the edits since their last poll, not all since the
        // snapshot.
        let mut versions = last.builds_on();
        let mut file = None;
        if let Some(known) = known.filter(|known| versions.contains(&known.catalog.version))
            && (last.follows(&known)
                || self
                    .read_object(key(self.tenant_id, known.catalog.version))
                    .await?
                    .is_last_of(&known))
        {
            versions.start = known.catalog.version + 1;
            file = Some(CatalogFile::clone(&known));
        }

        let mut earlier = futures::stream::iter(versions)
            .map(|version| self.read_object(key(self.tenant_id, version)))
            .buffered(PARALLEL);
        while let Some(object) = earlier.next().await {
            file = Some(CatalogFile::read(file, object?)?);
        }
        Ok(Arc::new(CatalogFile::read(file, last)?))
    }

    async fn read_object(&self, key: String) -> anyhow::Result<Object> {
        match self.bucket.get(&key).await {
            Err(BucketError::NotFound(_)) => {
                Err(CatalogFileError::Damaged(format!("{key} is missing")).into())
            }
            found => Object::decode(&found?).context(key),
        }
    }

    /// Reads the newest catalog. If that fails, the one that was read before stays.
    async fn reload(&self) -> Result<(), ApiError> {
        let outcome = self.try_reload().await;
        if let Err(error) = &outcome
            && let Err(trouble) = &mut *self.current.write().await
        {
            *trouble = Some(error.to_message());
            self.was_unreadable.store(true, Relaxed);
        }
        outcome
    }

    async fn try_reload(&self) -> Result<(), ApiError> {
        let newest = self.read_newest().await;
        let newest = newest.map_err(|error| {
            ApiError::unavailable(
                ErrorCode::ObjectStore,
                message_of(&error.context("the catalog cannot be read")),
            )
        })?;

        let found = newest.as_ref().map_or(0, |file| file.catalog.version);
        let seen = self.version_seen().await;
        if found < seen {
            let message = format!(
                "the object store has version {found} of the cluster's catalog, and {seen} was \
                 there before: it is not mounted, or was restored from a copy. Bring the right \
                 one back; to continue with this one and without what is missing, delete {}",
                self.version_file.as_deref().unwrap_or("catalog.version".as_ref()).display()
            );
            return Err(ApiError::unavailable(ErrorCode::ObjectStoreOlder, message));
        }

        if found > seen {
            self.remember_version(found);
        }
        *self.current.write().await = Ok(newest);
        *self.fallback.lock() = None;
        self.changed.send_replace(());
        Ok(())
    }

    fn remember_version(&self, version: u64) {
        let Some(file) = &self.version_file else { return };
        // In place: ext4 starts to write a file out as soon as it was truncated and filled again.
        let opened = OpenOptions::new().write(true).create(true).truncate(false).open(file);
        let written = opened.and_then(|mut file| {
            let text = version.to_string();
            file.write_all(text.as_bytes())?;
            file.set_len(text.len() as u64)
        });
        if let Err(error) = written {
            tracing::warn!(%error, "cannot remember the catalog's version");
        }
    }

    async fn version_seen(&self) -> u64 {
        let Some(file) = &self.version_file else {
            return self.get().await.map_or(0, |catalog| catalog.version);
        };
        let text = std::fs::read_to_string(file).unwrap_or_default();
        text.trim().parse().unwrap_or_default()
    }

    async fn file(&self) -> Result<Arc<CatalogFile>, ApiError> {
        let current = self.current.read().await.clone().map_err(|reason| {
            ApiError::unavailable(ErrorCode::ObjectStore, reason.unwrap_or_else(|| UNREAD.into()))
        })?;
        current.ok_or_else(|| {
            ApiError::unavailable(
                ErrorCode::NotInitialised,
                "the cluster has no data yet, since its first start has not finished: 'varve \
                 status' shows what it waits for",
            )
        })
    }

    /// Why there is no catalog, if it cannot be read.
    pub async fn trouble(&self) -> Option<Message> {
        Some(self.current.read().await.clone().err()?.unwrap_or_else(|| UNREAD.into()))
    }

    /// The catalog as of now; an error before the cluster has data.
    pub async fn get(&self) -> Result<Arc<Catalog>, ApiError> {
        let read = self.file().await.map(|file| file.catalog.clone());
        read.or_else(|error| self.fallback.lock().clone().ok_or(error))
    }

    /// Lets [`CatalogStore::get`] return `copy` until the catalog can be read, if that has the
    /// newest version which this machine has seen. Changes still fail.
    pub async fn fall_back_to(&self, copy: Arc<Catalog>) {
        let is_newest =
            copy.tenant_id == self.tenant_id && copy.version == self.version_seen().await;
        if is_newest && self.trouble().await.is_some() {
            *self.fallback.lock() = Some(copy);
            self.changed.send_replace(());
        }
    }

    /// Whether the cluster has data.
    pub async fn exists(&self) -> bool {
        matches!(&*self.current.read().await, Ok(Some(_)))
    }

    /// Stores the first catalog.
    pub async fn create(&self, catalog: Catalog) -> Result<(), ApiError> {
        let mut writer = self.writer.lock().await;
        if self.put(&mut writer, None, Catalog { version: 1, ..catalog }).await? {
            drop(writer);
            return self.migrate().await;
        }

        Err(ApiError::conflict(
            ErrorCode::CatalogExists,
            "another control plane has just bootstrapped this cluster: try again",
        ))
    }

    /// Changes the catalog: `change` works on a copy, which counts once it is stored. `change` is
    /// called again if another control plane was faster.
    pub async fn update<T: Send>(
        &self,
        change: impl Fn(&mut Catalog) -> Result<T, ApiError> + Sync,
    ) -> Result<T, ApiError> {
        let mut last = None;
        self.store_change(&mut |catalog| change(catalog).map(|value| last = Some(value))).await?;
        last.ok_or_else(|| ApiError::internal("a change that was stored has no result"))
    }

    /// Boxed so that this crate compiles it: see the release profile in `Cargo.toml`.
    #[inline(never)]
    fn store_change<'a>(&'a self, change: Change<'a>) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(self.change_until_stored(change))
    }

    async fn change_until_stored(&self, change: Change<'_>) -> Result<(), ApiError> {
        // The read that hangs has the writer's lock, and the change would be made long afterwards.
        if self.fallback.lock().is_some() {
            let not_made = |error: ApiError| ApiError {
                message: format!("the change was not made: {error}"),
                ..error
            };
            self.file().await.map_err(not_made)?;
        }
        for _ in 0..ATTEMPTS {
            let mut writer = self.writer.lock().await;
            let batch = self.next_batch(&mut writer).await.map_err(|error| ApiError {
                message: format!("the change was not made: {error}"),
                ..error
            })?;

            let mut next = batch.after.lock().clone();
            let result = change(&mut next).and_then(|()| {
                invariants::check(&batch.after.lock(), &next).map_err(|breach| {
                    ApiError::internal(format!("the change was not made, since {breach}"))
                })
            });
            match result {
                Ok(()) => *batch.after.lock() = next,
                Err(_) if Arc::strong_count(&batch) == 1 => return result,
                // The refusal may be due to another change of the batch, and holds only if that
                // does.
                Err(_) => {}
            }
            drop(writer);

            match self.put_batch(&batch).await {
                Ok(true) => return result,
                Err(error) if result.is_ok() => return Err(error),
                _ => {}
            }
        }
        Err(ApiError::unavailable(
            ErrorCode::CatalogContended,
            "other control planes keep changing this cluster's catalog: try again, or stop them",
        ))
    }

    /// The batch that a change can join.
    async fn next_batch(&self, writer: &mut Writer) -> Result<Arc<Batch>, ApiError> {
        let version = self.file().await?.catalog.version;
        let is_current = |batch: &Arc<Batch>| batch.before.catalog.version == version;
        if let Some(batch) = writer.next.upgrade().filter(is_current) {
            return Ok(batch);
        }

        self.check_store().await?;
        self.settle_pending(writer).await?;
        let before = self.file().await?;
        let after = Catalog::clone(&before.catalog).into();
        let batch = Arc::new(Batch { before, after, outcome: Default::default() });
        writer.next = Arc::downgrade(&batch);
        Ok(batch)
    }

    /// Stores a batch unless another of its callers has, and returns whether it counts.
    async fn put_batch(&self, batch: &Arc<Batch>) -> Result<bool, ApiError> {
        let mut writer = self.writer.lock().await;
        if let Some(outcome) = batch.outcome.lock().clone() {
            return outcome;
        }

        let is_next = writer.next.ptr_eq(&Arc::downgrade(batch));
        if !is_next || self.file().await?.catalog.version != batch.before.catalog.version {
            // A newer catalog was read meanwhile.
            return Ok(false);
        }

        // This is what the other callers find if this one is cancelled.
        let message = "a change of the catalog was interrupted, and may still be carried out";
        *batch.outcome.lock() = Some(Err(ApiError::unavailable(ErrorCode::ObjectStore, message)));
        writer.next = Weak::new();

        let mut next = batch.after.lock().clone();
        next.version += 1;
        let outcome = self.put(&mut writer, Some(&batch.before), next).await;
        *batch.outcome.lock() = Some(outcome.clone());
        outcome
    }

    /// Makes sure that the store answers, and still has the version that the next one would build
    /// on (hazard H-N4).
    async fn check_store(&self) -> Result<(), ApiError> {
        let key = key(self.tenant_id, self.file().await?.catalog.version);
        match bucket::within(&*self.bucket, CHECK_TIMEOUT, self.bucket.get_range(&key, 0..1))
            .await
            .flatten()
        {
            Ok(_) => Ok(()),
            // Another control plane's snapshot has replaced it, or the store went back in time.
            Err(BucketError::NotFound(_)) => self.reload().await,
            Err(error) => Err(not_written(&error)),
        }
    }

    /// Deletes all versions before the newest snapshot, also those that fence earlier writers.
    ///
    /// That is safe only where no other control plane can exist. It removes the password that
    /// earlier versions of `varve up` wrote into each version.
    pub async fn delete_history(&self) -> Result<(), ApiError> {
        let file = self.file().await?;
        let listed = self.bucket.list(&format!("{}/catalog/", self.tenant_id), usize::MAX).await;
        let mut keys = listed.map_err(|error| not_written(&error))?;

        let oldest_needed = key(self.tenant_id, file.snapshot_version());
        keys.retain(|key| *key > oldest_needed);
        self.bucket.delete_all(&keys).await.map_err(|error| not_written(&error))
    }

    /// As [`CatalogStore::update`], but nothing is written if `change` returns `false`.
    pub async fn update_if(
        &self,
        change: impl Fn(&mut Catalog) -> Result<bool, ApiError> + Sync,
    ) -> Result<bool, ApiError> {
        let unchanged = || ApiError::conflict(ErrorCode::BranchChanged, "");
        match self.update(|catalog| change(catalog)?.then_some(true).ok_or_else(unchanged)).await {
            Err(error) if error.code == ErrorCode::BranchChanged => Ok(false),
            outcome => outcome,
        }
    }

    /// Changes the branch with this timeline, if it is still there.
    pub async fn update_branch(
        &self,
        id: TimelineId,
        change: impl Fn(&mut Branch) + Sync,
    ) -> Result<(), ApiError> {
        self.update(|catalog| {
            catalog.branches.change(id, &change);
            Ok(())
        })
        .await
    }

    /// Stores `catalog`, and returns whether it has become part of the catalog's history. If not,
    /// another control plane was faster, and its catalog was read.
    async fn put(
        &self,
        writer: &mut Writer,
        before: Option<&CatalogFile>,
        mut catalog: Catalog,
    ) -> Result<bool, ApiError> {
        if writer.last_nonce != Some(catalog.nonce) {
            catalog.epoch += 1;
            catalog.epoch_start = catalog.version;
        }

        catalog.nonce = rand::random();
        let (file, bytes) = CatalogFile::write(before, catalog);
        let named_from = Instant::now() + SLOW_PUT;
        *self.unsettled() = before.map(|before| Unsettled {
            before: before.catalog.clone(),
            after: file.catalog.clone(),
            named_from,
        });
        writer.pending = Some((Arc::new(file), bytes));

        let error = match self.settle_pending(writer).await {
            Ok(counts) => return Ok(counts),
            Err(error) => error,
        };

        if let Some(change) = self.unsettled().as_mut() {
            change.named_from = Instant::now();
        }
        let Some(change) = self.unsettled_change() else { return Err(error) };
        let message = format!(
            "{change} may still be carried out, and 'varve status' names it until that is \
             decided: {error}"
        );
        Err(ApiError { message, ..error })
    }

    /// Repeats the last put if its outcome is unknown. Returns whether that change counts; without
    /// an open put, `true`.
    async fn settle_pending(&self, writer: &mut Writer) -> Result<bool, ApiError> {
        let Some((file, bytes)) = writer.pending.clone() else { return Ok(true) };

        let version = file.catalog.version;
        let key = key(self.tenant_id, version);
        let mut counts = bucket::put_once(&*self.bucket, &key, bytes)
            .await
            .map_err(|error| not_written(&error))?;
        let mut is_newest = counts;
        let begins_epoch = file.catalog.epoch_start == version;
        if counts && begins_epoch {
            is_newest = self.newest_key().await.map_err(|error| not_written(&error))? == Some(key);
            counts = is_newest || self.has_successor(&file).await?;
        }

        writer.pending = None;
        *self.unsettled() = None;
        writer.last_nonce = is_newest.then_some(file.catalog.nonce);
        if !counts {
            tracing::info!(version, "another control plane has changed the catalog");
            self.reload().await?;
            return Ok(false);
        }

        if self.file().await.is_ok_and(|current| current.catalog.version > version) {
            // The put had landed long ago, and later versions were read since.
            return Ok(true);
        }

        *self.current.write().await = Ok(Some(file.clone()));
        self.changed.send_replace(());
        if is_newest {
            if begins_epoch || file.is_snapshot() {
                self.delete(&file.replaced).await;
            }
            self.remember_version(version);
        } else if let Err(error) = self.reload().await {
            // The change is made, whatever can be read now. The next one finds its number taken,
            // and reads again.
            tracing::warn!("{}", error.message);
        }
        Ok(true)
    }

    /// Deletes versions that a snapshot has replaced. Any that an error leaves behind are never
    /// read.
    async fn delete(&self, versions: &[u64]) {
        let keys: Vec<String> =
            versions.iter().map(|version| key(self.tenant_id, *version)).collect();
        if let Err(error) = self.bucket.delete_all(&keys).await {
            tracing::warn!(%error, "cannot delete old versions of the catalog");
        }
    }

    /// Whether another control plane has built on `first`, the first version of an epoch.
    ///
    /// If so, the next version begins the next epoch, and is never deleted. If `first` took a
    /// number that was free only because its object had been deleted, the next version names that
    /// object's checksum, or was deleted too.
    async fn has_successor(&self, first: &CatalogFile) -> Result<bool, ApiError> {
        let next = match self.bucket.get(&key(self.tenant_id, first.catalog.version + 1)).await {
            Ok(bytes) => {
                Object::decode(&bytes).map_err(|error| ApiError::internal(format!("{error:#}")))?
            }
            Err(BucketError::NotFound(_)) => return Ok(false),
            Err(error) => return Err(not_written(&error)),
        };
        Ok(next.follows(first))
    }
}

/// Gives a store that has no catalog this one, as the beginning of a new epoch. Returns whether it
/// has the only one there now. Repeating it changes nothing.
pub async fn put_restored(bucket: &dyn Bucket, mut catalog: Catalog) -> Result<bool, BucketError> {
    catalog.version += 1;
    catalog.epoch += 1;
    catalog.epoch_start = catalog.version;
    let folder = format!("{}/catalog/", catalog.tenant_id);
    let key = key(catalog.tenant_id, catalog.version);
    if bucket.list(&folder, 1).await?.is_empty() {
        bucket::format::mark(bucket, &catalog.tenant_id.to_string()).await?;
        bucket.put_if_absent(&key, CatalogFile::write(None, catalog).1).await?;
    }
    Ok(bucket.list(&folder, 2).await? == [key])
}

/// Reads the newest catalog from the object store alone. Returns the timelines of its complete
/// branches, or what is damaged.
pub async fn stored_branches(
    bucket: Arc<dyn Bucket>,
    tenant_id: TenantId,
) -> anyhow::Result<Result<Vec<TimelineId>, String>> {
    match CatalogStore::unread(bucket, tenant_id, None).read_newest().await {
        Ok(file) => {
            let branches = file.iter().flat_map(|file| {
                file.catalog.live_branches().filter(|branch| !file.catalog.is_importing(branch))
            });
            let complete = branches.filter(|branch| branch.stage == Stage::Complete);
            Ok(Ok(complete.map(|branch| branch.timeline_id).collect()))
        }
        Err(error) => match error.downcast_ref() {
            Some(CatalogFileError::Damaged(reason)) => Ok(Err(reason.clone())),
            _ => Err(error),
        },
    }
}

#[cfg(test)]
mod tests;
