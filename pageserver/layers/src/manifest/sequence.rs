//! The sequence of a timeline's manifests in the object store: reads its end and adds to it, by the
//! rules in `rules`.
//!
//! After a crash before a put, the old manifest stays authoritative. Layers that only the new one
//! names are left over, and the next writer to attach removes them. After a crash that follows the
//! put, the new manifest is authoritative. If the caller is cancelled midway or the outcome is
//! unknown, the manifest stays unresolved, and the next caller repeats that same put before
//! anything else.

use std::collections::BTreeMap;
use std::sync::Arc;

use bucket::{Bucket, BucketError};
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use types::TimelineId;

use super::outage_copy::OutageCopy;
use super::stored::Manifest;
use super::{Content, Stamp, rules};
use crate::{OutageCopies, StorageError};

/// Edits that are read at the same time.
const REQUESTS_AT_ONCE: usize = 32;

/// The end of one timeline's sequence, and the manifest that is to follow it.
pub struct ManifestSequence {
    bucket: Arc<dyn Bucket>,
    /// The prefix of the timeline's objects, with a slash at the end.
    prefix: String,
    /// The newest manifest that is known to be durable.
    newest: Manifest,
    /// Whether `newest` is ours. Otherwise our next manifest attaches.
    is_ours: bool,
    /// The manifest that follows, as it is put, until its outcome is known.
    unresolved: Option<(Manifest, Bytes)>,
    copy: OutageCopy,
}

/// What became of a manifest.
pub enum Outcome {
    /// It is the newest now.
    Durable,
    /// Another writer's manifest has its number: we have been fenced.
    Refused {
        /// That number.
        number: u64,
    },
}

impl ManifestSequence {
    /// Puts the first manifest of a new timeline; `None` if another writer has done so.
    pub async fn begin(
        bucket: Arc<dyn Bucket>,
        prefix: String,
        content: Content,
    ) -> Result<Option<ManifestSequence>, StorageError> {
        let (first, body) = encode(None, Stamp::first(rand::random()), content)?;
        let is_created =
            bucket::put_once(&*bucket, &key(&prefix, first.stamp.sequence), body).await?;
        Ok(is_created.then_some(ManifestSequence {
            bucket,
            prefix,
            newest: first,
            is_ours: true,
            unresolved: None,
            copy: OutageCopy::default(),
        }))
    }

    /// Continues after `newest`. `is_ours` says that this process has put it and left nothing
    /// unfinished; otherwise the next manifest attaches.
    pub fn resume(
        bucket: Arc<dyn Bucket>,
        prefix: String,
        newest: Manifest,
        is_ours: bool,
    ) -> ManifestSequence {
        ManifestSequence {
            bucket,
            prefix,
            newest,
            is_ours,
            unresolved: None,
            copy: OutageCopy::default(),
        }
    }

    /// Number and writer of the newest durable manifest.
    pub const fn stamp(&self) -> Stamp {
        self.newest.stamp
    }

    /// The newest durable manifest.
    pub const fn newest(&self) -> &Manifest {
        &self.newest
    }

    /// Whether the object store has a manifest after the newest one that we know, and that cannot
    /// be ours.
    pub async fn is_outdated(&self) -> Result<bool, StorageError> {
        let ours = key(&self.prefix, self.newest.stamp.sequence);
        let newest = newest_key(&*self.bucket, &self.prefix).await?;
        Ok(self.is_settled() && newest.is_some_and(|newest| newest < ours))
    }

    /// What the newest durable manifest says.
    pub const fn content(&self) -> &Content {
        &self.newest.content
    }

    /// The epoch under which we write.
    pub const fn epoch(&self) -> u32 {
        if self.is_ours {
            self.newest.stamp.writer_epoch
        } else {
            self.newest.stamp.writer_epoch + 1
        }
    }

    /// Whether the newest manifest is ours and no put is unresolved.
    pub const fn is_settled(&self) -> bool {
        self.is_ours && self.unresolved.is_none()
    }

    /// Prepares a manifest that says `content`. Returns whether there is one to put: not if the
    /// newest already says so.
    ///
    /// If a put is unresolved, that manifest has to come first: nothing else is prepared, and the
    /// caller repeats this call after it.
    pub fn prepare(&mut self, content: Content) -> Result<bool, StorageError> {
        if !rules::can_begin_put(self.unresolved.as_ref().map(|(manifest, _)| &manifest.stamp)) {
            return Ok(true);
        }
        if self.is_ours && self.newest.content == content {
            return Ok(false);
        }

        let nonce = rand::random();
        let newest = self.newest.stamp;
        let next = if self.is_ours { newest.next(nonce) } else { newest.attaching(nonce) };
        if !rules::can_follow(&newest, &next, self.is_ours) {
            return Err(StorageError::Invalid(format!(
                "manifest {} would break the order of writers",
                next.sequence
            )));
        }

        self.unresolved = Some(encode(Some(&self.newest), next, content)?);
        Ok(true)
    }

    /// The nonce of the manifest that is to be put, if we attach with it.
    pub fn attaching_nonce(&self) -> Option<u64> {
        if self.is_ours {
            None
        } else {
            self.unresolved.as_ref().map(|(manifest, _)| manifest.stamp.nonce)
        }
    }

    /// Puts the prepared manifest. After an error its outcome is unknown, and the next call repeats
    /// the same put.
    pub async fn put(&mut self) -> Result<Outcome, StorageError> {
        // Cloned and not taken, because the caller may be cancelled while we wait.
        let Some((next, body)) = self.unresolved.clone() else { return Ok(Outcome::Durable) };
        let number = next.stamp.sequence;
        let key = key(&self.prefix, number);
        let is_created = bucket::put_once(&*self.bucket, &key, body).await?;

        // Rule 3: another writer may have continued and deleted this number since we last read.
        if !is_created
            || newest_key(&*self.bucket, &self.prefix).await?.is_some_and(|newest| newest < key)
        {
            return Ok(Outcome::Refused { number });
        }

        self.newest = next;
        self.is_ours = true;
        self.unresolved = None;
        Ok(Outcome::Durable)
    }

    /// Makes sure that `copies` has the newest durable manifest of the timeline `id`.
    pub async fn copy_to(&mut self, copies: Option<&OutageCopies>, id: TimelineId) {
        if let Some(copies) = copies {
            Box::pin(self.copy.update(copies, id, &self.newest)).await;
        }
    }

    /// Deletes the manifests that the newest has made obsolete. A failure only leaves a few unused
    /// kilobytes behind.
    pub fn delete_obsolete(&self) -> impl Future<Output = ()> + use<> {
        let bucket = self.bucket.clone();
        let prefix = self.prefix.clone();
        let keys: Vec<String> =
            self.newest.obsolete().iter().map(|number| key(&prefix, *number)).collect();
        async move {
            if let Err(error) = bucket.delete_all(&keys).await {
                tracing::warn!(prefix, %error, "cannot delete old manifests");
            }
        }
    }
}

/// Reads the newest manifest of the timeline whose objects lie below `prefix`; `None` if there is
/// none.
pub async fn read_newest(
    bucket: &dyn Bucket,
    prefix: &str,
) -> Result<Option<Manifest>, StorageError> {
    let list = async || bucket.list(&format!("{prefix}manifests/"), REQUESTS_AT_ONCE).await;
    let mut keys = list().await?;
    while !keys.is_empty() {
        let damage = match read_chain(bucket, prefix, &keys).await {
            Err(damage @ StorageError::Corrupt(_)) => damage,
            outcome => return outcome.map(Some),
        };

        // Nothing is wrong if its writer has continued and deleted old manifests since the listing.
        let before = std::mem::replace(&mut keys, list().await?);
        if keys.first() == before.first() {
            return Err(damage);
        }
    }
    Ok(None)
}

/// Puts the `last` manifest of a timeline behind one that cannot be read. Returns `false` if a
/// writer has gone on meanwhile.
pub async fn end_damaged(
    bucket: &dyn Bucket,
    prefix: &str,
    last: Content,
) -> Result<bool, StorageError> {
    let newest = newest_key(bucket, prefix).await?.unwrap_or_default();
    let position = newest.rsplit('/').next().and_then(|name| u64::from_str_radix(name, 16).ok());
    let sequence = position.and_then(|position| (u64::MAX - position).checked_add(1));
    let sequence =
        sequence.ok_or_else(|| StorageError::Corrupt(format!("'{newest}' is no manifest")))?;

    // Each epoch has begun with a manifest, so none is as high as this.
    let writer_epoch = u32::try_from(sequence).unwrap_or(u32::MAX);
    let stamp =
        Stamp { sequence, writer_epoch, attached_at: sequence, ..Stamp::first(rand::random()) };
    let key = key(prefix, sequence);
    Ok(bucket::put_once(bucket, &key, encode(None, stamp, last)?.1).await?
        && newest_key(bucket, prefix).await? == Some(key))
}

async fn newest_key(bucket: &dyn Bucket, prefix: &str) -> Result<Option<String>, BucketError> {
    Ok(bucket.list(&format!("{prefix}manifests/"), 1).await?.pop())
}

/// Reads the manifest at the first of the `listed` keys, with the snapshot and the edits on which
/// it builds. Those that are listed right behind it are probably among them, and are fetched too.
async fn read_chain(
    bucket: &dyn Bucket,
    prefix: &str,
    listed: &[String],
) -> Result<Manifest, StorageError> {
    let follows = |pair: &&[String]| {
        let position = |key: &str| u64::from_str_radix(key.rsplit('/').next()?, 16).ok();
        position(&pair[0]).and_then(|newer| newer.checked_add(1)) == position(&pair[1])
    };
    let likely = &listed[..=listed.windows(2).take_while(follows).count()];
    let fetched = join_all(likely.iter().map(|key| bucket.get(key))).await;
    let fetched: BTreeMap<&String, _> = likely.iter().zip(fetched).collect();

    let damaged = |key: &str, damage: String| StorageError::Corrupt(format!("{key}: {damage}"));
    let last_key = &listed[0];
    let last = fetched[last_key].clone()?;
    let numbers = Manifest::builds_on(&last).map_err(|damage| damaged(last_key, damage))?;

    let read = |number| {
        let key = key(prefix, number);
        let known = fetched.get(&key).cloned();
        async move {
            match known {
                Some(bytes) => (bytes, key),
                None => (bucket.get(&key).await, key),
            }
        }
    };
    let mut earlier = stream::iter(numbers).map(read).buffered(REQUESTS_AT_ONCE);
    let mut before = None;
    while let Some((bytes, key)) = earlier.next().await {
        before = Some(Manifest::decode(before, &bytes?).map_err(|damage| damaged(&key, damage))?);
    }
    let manifest = Manifest::decode(before, &last).map_err(|damage| damaged(last_key, damage))?;

    if key(prefix, manifest.stamp.sequence) != *last_key {
        return Err(damaged(
            last_key,
            format!("it is a copy of manifest {}", manifest.stamp.sequence),
        ));
    }
    manifest.content.tree.check().map_err(|damage| damaged(last_key, damage))?;
    Ok(manifest)
}

/// The key of a manifest. Numbers count down in it, so the newest sorts first and one listing of
/// one key finds it.
pub fn key(prefix: &str, number: u64) -> String {
    format!("{prefix}manifests/{:016x}", u64::MAX - number)
}

fn encode(
    before: Option<&Manifest>,
    stamp: Stamp,
    content: Content,
) -> Result<(Manifest, Bytes), StorageError> {
    let refused =
        |reason: String| StorageError::Invalid(format!("a manifest cannot be written: {reason}"));
    // What could not be read again must not be written.
    if before.is_none_or(|before| before.content.tree != content.tree) {
        content.tree.check().map_err(refused)?;
    }
    Manifest::encode(before, stamp, content).map_err(|error| refused(error.to_string()))
}
