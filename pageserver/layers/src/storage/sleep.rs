//! Closes timelines that have nothing to do. A sleeping timeline has no tasks, and takes 32 bytes
//! of memory besides the list of its local copies.
//!
//! Falling asleep writes nothing, so a crash changes nothing. If a timeline's newest manifest is
//! still ours when it is opened again, its epoch continues: attaching each time would leave two
//! manifests for ever (hazard H-S19).

use types::TimelineId;

use super::Storage;
use super::local_copies::Dormant;
use crate::StorageError;
use crate::manifest::Stamp;
use crate::timeline::Timeline;

impl Storage {
    /// Closes a timeline, unless it has work left or an open timeline depends on it. Returns
    /// whether it is closed now. Callers that still hold it get [`StorageError::Unavailable`] and
    /// must open it again.
    pub async fn sleep(&self, id: TimelineId) -> bool {
        let timeline = {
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

            let Some(stamp) = timeline.halt_if_idle() else { return false };
            self.sleepers().insert(id, stamp);
            self.slots().remove(&id);
            let copies = Dormant::of(&timeline);
            if !copies.is_empty() {
                self.dormant.lock().insert(id, copies);
            }
            timeline
        };

        timeline.stop().await;
        true
    }

    /// Whether `newest` is the manifest with which a timeline fell asleep here. If another
    /// pageserver has attached since, we are fenced as if it had been awake: work that falls due
    /// must not take it back.
    pub(super) fn is_still_ours(
        &self,
        id: TimelineId,
        newest: &Stamp,
    ) -> Result<bool, StorageError> {
        match self.sleepers().get(&id) {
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
    /// manifest's stamp.
    fn halt_if_idle(&self) -> Option<Stamp> {
        let manifests =
            self.manifests.try_lock().ok().filter(|manifests| manifests.is_settled())?;
        self.change(|state| {
            if state.content(self.origin()) != *manifests.content() {
                // A caller stopped before its change was published. Wake compaction, each step of
                // which publishes first.
                state.compaction.ask();
            }

            state.is_idle().then(|| {
                state.halted = Some(StorageError::Unavailable(format!(
                    "timeline {} was idle and has been closed",
                    self.id()
                )));
                manifests.stamp()
            })
        })
    }
}
