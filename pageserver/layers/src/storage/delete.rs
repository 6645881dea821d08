//! Deletes timelines, and removes the pins of branches that are gone.
//!
//! The order: a last manifest says "deleted", then the layers are deleted, then the ancestor's pin
//! is removed (rule 7 of `manifest::rules`). A crash in between leaves a timeline that cannot be
//! opened any more, and repeating the call finishes the deletion.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::timeout;
use types::{Lsn, TimelineId};

use super::Storage;
use crate::StorageError;
use crate::manifest::sequence::{self, ManifestSequence, Outcome};
use crate::manifest::stored::Manifest;
use crate::manifest::{Content, Origin, rules};
use crate::timeline::Timeline;

/// How long a deletion waits for uploads that are under way. A cancelled one may still arrive after
/// the layers were listed, and then stays until the timeline's tombstones are removed.
const UPLOADS_TIMEOUT: Duration = Duration::from_secs(5);
/// How many other timelines' manifests are read at the same time.
const READS_AT_ONCE: usize = 16;

/// A timeline that has a pin at `lsn` for a damaged one.
struct Holder {
    id: TimelineId,
    ancestor: Option<TimelineId>,
    lsn: Lsn,
}

fn has_branch(id: TimelineId, child: TimelineId) -> StorageError {
    StorageError::Conflict(format!(
        "timeline {id} has branches, for example {child}: delete them first"
    ))
}

impl Storage {
    /// Deletes a timeline. Refused while branches of it exist. After an error it can be repeated.
    pub async fn delete(&self, id: TimelineId) -> Result<(), StorageError> {
        let _opening = self.opening.read().await;
        let last = self.write_last_manifest(id).await?;
        if !rules::can_delete_all_layers(&last) {
            return Err(StorageError::Conflict(format!(
                "another pageserver works with timeline {id}"
            )));
        }

        let layers = self.context.bucket.list(&self.context.layers_prefix(id), usize::MAX).await?;
        self.context.bucket.delete_all(&layers).await?;

        let base = if let Origin::Branch { ancestor, .. } = last.head.base {
            Some(ancestor)
        } else {
            None
        };
        for ancestor in [last.head.former_ancestor, base].into_iter().flatten() {
            match self.open_timeline(ancestor).await {
                Ok(ancestor) => {
                    // The furthest first: once the nearest has lost its pin it may be deleted, and
                    // the others could then no longer be found.
                    for holder in ancestor.lineage().into_iter().rev() {
                        holder.unpin(id).await?;
                    }
                }
                // Deleted since: then an earlier attempt of ours had removed the pin.
                Err(StorageError::NotFound(_)) => {}
                // Once it is repaired, or at its new pageserver, it finds the pin to be an orphan.
                Err(StorageError::Corrupt(_) | StorageError::Foreign { .. }) => {}
                Err(error) => return Err(error),
            }
        }

        self.slots().remove(&id);
        self.context.parts().sweep(self.context.dir(id), Vec::new()).await;
        match tokio::fs::remove_dir_all(self.context.dir(id)).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(timeline = %id, %error, "local copies of a deleted timeline stay");
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether the newest manifest of a timeline says that it is deleted. Opens nothing. A timeline
    /// of another pageserver that is not deleted is refused.
    pub async fn is_deleted(&self, id: TimelineId) -> Result<bool, StorageError> {
        match self.newest_manifest(id).await? {
            Some(newest) if !newest.content.head.deleted => {
                self.check_pageserver(id, &newest).map(|()| false)
            }
            newest => Ok(newest.is_some()),
        }
    }

    /// Ensures that the newest manifest says "deleted", and returns what it says.
    async fn write_last_manifest(&self, id: TimelineId) -> Result<Content, StorageError> {
        match self.open_timeline(id).await {
            Ok(timeline) => {
                for (child, lsn) in timeline.pins() {
                    if !self.unpin_if_orphan(&timeline, child, lsn).await? {
                        break;
                    }
                }

                timeline.close_for_deletion()?;
                let _no_uploads = timeout(UPLOADS_TIMEOUT, timeline.uploads.write()).await;
                timeline.stop().await;
                timeline.publish().await?;
                Ok(timeline.manifests.lock().await.content().clone())
            }
            // An earlier attempt got this far, or it or an ancestor is lost or damaged.
            Err(StorageError::NotFound(_) | StorageError::Corrupt(_)) => {
                if let Some(halted) = self.open_one(id) {
                    halted.publish().await?;
                }
                let newest = match self.newest_manifest(id).await {
                    Err(StorageError::Corrupt(_)) => return self.end_damaged(id).await,
                    newest => newest?.ok_or(StorageError::NotFound(id))?,
                };
                if newest.content.head.deleted {
                    Ok(newest.content)
                } else {
                    self.end_orphan(id, newest).await
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Writes the last manifest of a timeline whose own are damaged. Its pins are unknown, so all
    /// other timelines are asked whether they stand on it. Their pins also tell its ancestor.
    async fn end_damaged(&self, id: TimelineId) -> Result<Content, StorageError> {
        let mut holders = Vec::new();
        for others in self.timelines().await?.chunks(READS_AT_ONCE) {
            let found = try_join_all(others.iter().map(|other| self.find_pin(*other, id))).await?;
            holders.extend(found.into_iter().flatten());
        }

        let is_nearest = |one: &&Holder| holders.iter().all(|other| other.ancestor != Some(one.id));
        let origin = match holders.iter().find(is_nearest) {
            Some(nearest) => Origin::Branch { ancestor: nearest.id, lsn: nearest.lsn },
            None => Origin::Root { lsn: Lsn::INVALID },
        };
        let mut last = Content::deleted(Content::empty(origin, serde_json::Value::Null).head);
        last.head.pageserver = self.context.config.pageserver;
        if !sequence::end_damaged(&*self.context.bucket, &self.context.prefix(id), last.clone())
            .await?
        {
            return Err(StorageError::Conflict(format!(
                "another pageserver works with timeline {id}"
            )));
        }
        Ok(last)
    }

    /// The pin that `other` has for the timeline `id`. Fails if `other` needs that timeline.
    async fn find_pin(
        &self,
        other: TimelineId,
        id: TimelineId,
    ) -> Result<Option<Holder>, StorageError> {
        let content = match self.newest_manifest(other).await {
            Ok(Some(newest)) if !newest.content.head.deleted => newest.content,
            Ok(_) | Err(StorageError::Corrupt(_)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let ancestor = match content.head.base {
            Origin::Branch { ancestor, .. } if ancestor == id => return Err(has_branch(id, other)),
            Origin::Branch { ancestor, .. } => Some(ancestor),
            Origin::Root { .. } => None,
        };
        Ok(content.pins.get(&id).map(|lsn| Holder { id: other, ancestor, lsn: *lsn }))
    }

    /// Writes the last manifest of a timeline that cannot be opened, since an ancestor is lost or
    /// damaged. Returns what it says.
    async fn end_orphan(&self, id: TimelineId, newest: Manifest) -> Result<Content, StorageError> {
        for child in newest.content.pins.keys() {
            if !self.is_deleted(*child).await? {
                return Err(has_branch(id, *child));
            }
        }

        let last = Content::deleted(newest.content.head);
        let mut manifests = ManifestSequence::resume(
            self.context.bucket.clone(),
            self.context.prefix(id),
            newest,
            false,
        );
        manifests.prepare(last)?;
        match manifests.put().await? {
            Outcome::Durable => Ok(manifests.content().clone()),
            Outcome::Refused { .. } => {
                Err(StorageError::Conflict(format!("another pageserver works with timeline {id}")))
            }
        }
    }

    /// Forgets the pin of a branch that was never completed, or not completely deleted. Returns
    /// whether it did.
    pub(super) async fn unpin_if_orphan(
        &self,
        timeline: &Timeline,
        child: TimelineId,
        lsn: Lsn,
    ) -> Result<bool, StorageError> {
        if self.sleepers().contains_key(&child) {
            return Ok(false);
        }

        let mut newest = match self.newest_manifest(child).await {
            Err(StorageError::Corrupt(_)) => return Ok(false),
            newest => newest?.map(|newest| newest.content),
        };

        // A task that is creating a timeline holds its slot.
        let is_being_made = self
            .slots()
            .get(&child)
            .is_some_and(|slot| slot.initialized() || Arc::strong_count(slot) > 1);
        if newest.is_none() && !is_being_made {
            // Its first manifest may still be in flight, so we take that number.
            let head = Content::empty(
                Origin::Branch { ancestor: timeline.id(), lsn },
                serde_json::Value::Null,
            )
            .head;
            let taken = ManifestSequence::begin(
                self.context.bucket.clone(),
                self.context.prefix(child),
                Content::deleted(head),
            )
            .await?;
            newest = taken.map(|manifests| manifests.content().clone());
        }

        let is_orphan = rules::is_orphan_pin(newest.as_ref());
        if is_orphan {
            timeline.unpin(child).await?;
        }
        Ok(is_orphan)
    }
}
