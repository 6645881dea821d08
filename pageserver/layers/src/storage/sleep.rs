//! Closes timelines that have nothing to do. A sleeping timeline has no tasks, and takes some
//! hundred bytes of memory besides the list of its local copies.
//!
//! Falling asleep writes nothing to the object store, so a crash changes nothing. If a timeline's
//! newest manifest is still ours when it is opened again, its epoch continues: attaching each time
//! would leave two manifests for ever (hazard H-S19).
//!
//! A sleeper leaves a copy of its manifest on the local disk, and wakes from that without waiting
//! for the object store. It is then like a timeline that has never slept: it learns of another
//! writer in the background, or when its next manifest is refused. Only the process that has
//! written such a copy uses it.

use std::path::PathBuf;

use types::TimelineId;

use super::Storage;
use crate::StorageError;
use crate::manifest::Stamp;
use crate::manifest::stored::{Chain, Manifest};
use crate::timeline::Timeline;

/// What is remembered of a timeline that this process has put to sleep.
pub struct Sleeper {
    /// The stamp of its last manifest.
    stamp: Stamp,
    /// How that manifest is stored, for as long as its local copy may be used.
    chain: Option<Box<Chain>>,
}

impl Storage {
    /// Closes a timeline, unless it has work left or an open timeline depends on it. Returns
    /// whether it is closed now. Callers that still hold it get [`StorageError::Unavailable`] and
    /// must open it again.
    pub async fn sleep(&self, id: TimelineId) -> bool {
        let (timeline, copy) = {
            let Ok(_exclusive) = self.opening.try_write() else { return false };
            let Some(timeline) = self.open_one(id) else { return true };

            // Its pins do not tell: a former ancestor loses its pin first (hazard H-S82).
            let needs_it = |other: &Timeline| {
                let state = other.state();
                state
                    .ancestor
                    .iter()
                    .chain(&state.former_ancestor)
                    .any(|ancestor| ancestor.id() == id)
            };
            if !timeline.is_idle() || self.open_timelines().iter().any(|other| needs_it(other)) {
                return false;
            }

            let Some(newest) = timeline.halt_if_idle() else { return false };
            let is_remote = !self.context.bucket.is_local();
            let (copy, chain) = is_remote.then(|| newest.to_copy().ok()).flatten().unzip();
            self.sleepers().insert(id, Sleeper { stamp: newest.stamp, chain: chain.map(Box::new) });
            self.slots().remove(&id);
            (timeline, copy)
        };

        timeline.stop().await;
        if let Some(copy) = copy {
            // Without the file, or with a part of it, the manifest is read from the object store.
            self.context.parts().store_file(self.manifest_path(id), copy).await;
        }
        true
    }

    fn manifest_path(&self, id: TimelineId) -> PathBuf {
        self.context.dir(id).join("manifest")
    }

    /// The manifest with which a timeline fell asleep here, if its copy is still there. Each copy
    /// is given out once.
    pub(super) async fn kept_manifest(&self, id: TimelineId) -> Option<Manifest> {
        let take = |sleeper: &mut Sleeper| Some((sleeper.stamp, sleeper.chain.take()?));
        let (stamp, chain) = self.sleepers().get_mut(&id).and_then(take)?;
        let bytes = tokio::fs::read(self.manifest_path(id)).await.ok()?;
        Manifest::from_copy(&bytes, *chain).ok().filter(|manifest| manifest.stamp == stamp)
    }

    /// Whether `newest` is the manifest with which a timeline fell asleep here. If another
    /// pageserver has attached since, we are fenced as if it had been awake: work that falls due
    /// must not take it back.
    pub(super) fn is_still_ours(
        &self,
        id: TimelineId,
        newest: &Stamp,
    ) -> Result<bool, StorageError> {
        match self.sleepers().get(&id).map(|sleeper| &sleeper.stamp) {
            Some(ours)
                if newest.writer_epoch > ours.writer_epoch
                    && !self.context.is_attempt(newest.nonce) =>
            {
                Err(StorageError::Fenced {
                    timeline: id,
                    reason: format!("another pageserver wrote manifest {}", newest.sequence),
                })
            }
            ours => Ok(ours == Some(newest)),
        }
    }
}

impl Timeline {
    /// Halts the timeline if its newest manifest describes its whole state, and returns that
    /// manifest.
    fn halt_if_idle(&self) -> Option<Manifest> {
        let manifests =
            self.manifests.try_lock().ok().filter(|manifests| manifests.is_settled())?;
        self.change(|state| {
            if state.content(self.origin()) != *manifests.content() {
                // A caller stopped before its change was published. Wake compaction, each step of
                // which publishes first.
                state.compaction.ask();
            }

            state.is_idle().then(|| {
                state.halted = Some(StorageError::Unavailable(
                    format!("timeline {} was idle and has been closed", self.id()).into(),
                ));
                manifests.newest().clone()
            })
        })
    }
}
