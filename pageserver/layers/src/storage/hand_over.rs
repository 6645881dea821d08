//! Gives timelines to a pageserver with another number (`docs/internals/rfcs/0010-projects.md`).
//!
//! # Crash story
//! Each timeline changes its owner with one manifest, which also begins a writer epoch, so the
//! former owner's earlier processes are fenced. Until all of a family have that, some of them
//! cannot be opened anywhere. A repeated call does the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use types::{PageserverId, TimelineId};

use super::Storage;
use crate::StorageError;
use crate::manifest::sequence::{ManifestSequence, Outcome};
use crate::manifest::stored::Manifest;
use crate::manifest::{Content, Origin, outage_copy};

/// Manifests that are read or written at the same time.
const MANIFESTS_AT_ONCE: usize = 32;

/// Makes a timeline's attributes for its next owner. An error refuses the whole call.
pub type Translation<'a> = &'a (dyn Fn(&Value) -> Result<Value, StorageError> + Sync);

/// Some timelines with all their ancestors and branches, each with its newest manifest. One that is
/// deleted, or not made yet, has none.
type Family = BTreeMap<TimelineId, Option<Manifest>>;

impl Storage {
    /// Gives `ids` with all their ancestors and branches to the pageserver `to`, and returns those
    /// that exist. Readers here get [`StorageError::Unavailable`] from the moment at which the
    /// first one is closed.
    pub async fn hand_over(
        &self,
        ids: &[TimelineId],
        to: PageserverId,
        translate: Translation<'_>,
    ) -> Result<Vec<TimelineId>, StorageError> {
        // It would close timelines that it could not open again.
        if self.context.config.is_offline {
            let message = "the pageserver runs without the object store, so nothing can move";
            return Err(StorageError::Unavailable(message.into()));
        }
        let mut family = self.read_family(ids.iter().copied().collect(), to, translate).await?;
        // The next owner then has next to no WAL to read again.
        let open = Vec::from_iter(family.keys().filter_map(|id| self.open_one(*id)));
        for flushed in join_all(open.iter().map(|timeline| timeline.flush())).await {
            if let Err(error @ StorageError::Unavailable(_)) = flushed {
                return Err(error);
            }
        }

        // A branch may be made until its ancestor is closed.
        let mut closed = Arc::new(BTreeSet::new());
        while closed.len() < family.len() {
            closed = self.mark_leaving(family.into_keys().collect());
            join_all(closed.iter().map(|id| self.close_for_good(*id))).await;
            family = self.read_family(BTreeSet::clone(&closed), to, translate).await?;
        }

        let existing = family.into_iter().filter_map(|(id, newest)| Some((id, newest?)));
        let puts = Vec::from_iter(existing.map(|(id, newest)| {
            async move { self.put_owner(id, newest, to, translate).await.map(|()| id) }.boxed()
        }));
        stream::iter(puts).buffer_unordered(MANIFESTS_AT_ONCE).try_collect().await
    }

    /// Keeps timelines from being opened until the result is dropped. From then on their manifests
    /// decide again, also after a call that came too late and was refused.
    fn mark_leaving(&self, ids: BTreeSet<TimelineId>) -> Arc<BTreeSet<TimelineId>> {
        let ids = Arc::new(ids);
        let mut all = self.leaving.lock();
        all.retain(|others| others.strong_count() > 0);
        all.push(Arc::downgrade(&ids));
        ids
    }

    /// Fails if a timeline is being handed over.
    pub(super) fn check_not_leaving(&self, id: TimelineId) -> Result<(), StorageError> {
        if self.leaving.lock().iter().filter_map(Weak::upgrade).any(|ids| ids.contains(&id)) {
            let message = format!("timeline {id} is moving to another pageserver");
            return Err(StorageError::Unavailable(message.into()));
        }
        Ok(())
    }

    /// Reads the family of `unread`, and checks that all of it can go to `to`.
    async fn read_family(
        &self,
        mut unread: BTreeSet<TimelineId>,
        to: PageserverId,
        translate: Translation<'_>,
    ) -> Result<Family, StorageError> {
        let mut family = Family::new();
        while !unread.is_empty() {
            let read =
                |id| async move { Ok::<_, StorageError>((id, self.newest_manifest(id).await?)) };
            let reads = Vec::from_iter(std::mem::take(&mut unread).into_iter().map(read));
            let found: Family =
                stream::iter(reads).buffer_unordered(MANIFESTS_AT_ONCE).try_collect().await?;
            for (id, newest) in found {
                let newest = newest.filter(|newest| !newest.content.head.deleted);
                if let Some(newest) = &newest {
                    if newest.content.head.pageserver != to {
                        self.check_pageserver(id, newest)?;
                        translate(&newest.content.attributes)?;
                    }
                    unread.extend(relatives(&newest.content));
                }
                family.insert(id, newest);
            }
            unread.retain(|id| !family.contains_key(id));
        }
        Ok(family)
    }

    /// Closes a timeline that is leaving, also if it is just being opened or made.
    async fn close_for_good(&self, id: TimelineId) {
        let slot = self.slots().get(&id).cloned();
        if let Some(slot) = slot
            && let Ok(timeline) = slot.get_or_try_init(|| std::future::ready(Err(()))).await
        {
            self.abandon(timeline).await;
        }
        self.sleepers().remove(&id);
        // During an outage this pageserver would serve it from that copy.
        outage_copy::remove(self.context.config.outage_copies.as_ref(), id).await;
    }

    async fn put_owner(
        &self,
        id: TimelineId,
        newest: Manifest,
        to: PageserverId,
        translate: Translation<'_>,
    ) -> Result<(), StorageError> {
        if newest.content.head.pageserver == to {
            return Ok(());
        }
        let mut content = newest.content.clone();
        content.head.pageserver = to;
        content.attributes = translate(&content.attributes)?;

        let bucket = self.context.bucket.clone();
        let mut manifests =
            ManifestSequence::resume(bucket, self.context.prefix(id), newest, false);
        manifests.prepare(content)?;
        // This put may land after the call has failed and the timeline is open here again.
        if let Some(nonce) = manifests.attaching_nonce() {
            self.context.note_attempt(nonce);
        }
        if let Outcome::Refused { number } = manifests.put().await? {
            // The last put of the timeline that was closed may land late.
            let message = format!("manifest {number} of timeline {id} was written meanwhile");
            return Err(StorageError::Unavailable(message.into()));
        }
        tokio::spawn(manifests.delete_obsolete());
        self.context.parts().sweep(self.context.dir(id), Vec::new()).await;
        Ok(())
    }
}

/// The timelines that one with this `content` opens, or that open it.
fn relatives(Content { head, pins, .. }: &Content) -> impl Iterator<Item = TimelineId> {
    let base = match head.base {
        Origin::Branch { ancestor, .. } => Some(ancestor),
        Origin::Root { .. } => None,
    };
    base.into_iter().chain(head.former_ancestor).chain(pins.keys().copied())
}
