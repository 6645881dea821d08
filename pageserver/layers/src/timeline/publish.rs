//! Makes a timeline's state durable: a manifest says what the object store holds, and what must not
//! be forgotten.

use std::sync::Arc;

use types::{Lsn, TimelineId};

use super::Timeline;
use crate::StorageError;
use crate::backoff::BACKOFF;
use crate::manifest::rules;
use crate::manifest::sequence::Outcome;

impl Timeline {
    /// Writes a manifest that says what the state says. Returns at once if the newest one does.
    /// Changes that come during the put are left to the next call, since they may never end.
    pub(crate) async fn publish(&self) -> Result<(), StorageError> {
        let mut manifests = self.manifests.lock().await;
        let copies = self.context.config.outage_copies.as_ref();
        loop {
            let content = {
                let state = self.state();
                if let Some(error @ (StorageError::Fenced { .. } | StorageError::Unavailable(_))) =
                    &state.halted
                {
                    return Err(error.clone());
                }
                state.content(self.origin)
            };

            // Otherwise an earlier manifest may have to be put first.
            let is_last = manifests.is_settled();
            if !manifests.prepare(content)? {
                manifests.copy_to(copies, self.id).await;
                return Ok(());
            }
            let attaching_nonce = manifests.attaching_nonce();
            if let Some(nonce) = attaching_nonce {
                self.context.note_attempt(nonce);
            }

            match manifests.put().await? {
                Outcome::Durable => {
                    let durable = manifests.content().head.remote_consistent_lsn;
                    self.change(|state| {
                        state.lsns.remote_consistent_lsn =
                            state.lsns.remote_consistent_lsn.max(durable)
                    });
                    manifests.copy_to(copies, self.id).await;
                    let deleting = manifests.delete_obsolete();
                    if attaching_nonce.is_some() {
                        // The start of a compute waits for this call.
                        tokio::spawn(deleting);
                    } else {
                        deleting.await;
                    }
                }
                Outcome::Refused { number } => return Err(self.fence(number)),
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Halts the timeline if another writer has taken it over. Otherwise that shows only when the
    /// next manifest is put.
    pub(crate) async fn check_ownership(self: Arc<Timeline>) {
        let mut backoff = BACKOFF;
        loop {
            let manifests = self.manifests.lock().await;
            match manifests.is_outdated().await {
                Ok(false) => return,
                Ok(true) => return drop(self.fence(manifests.stamp().sequence + 1)),
                Err(_) => drop(manifests),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    fn fence(&self, number: u64) -> StorageError {
        let reason = format!("another pageserver wrote manifest {number}");
        let fenced = StorageError::Fenced { timeline: self.id, reason };
        tracing::error!(%fenced, "stopped writing");
        self.change(|state| state.halted = Some(fenced.clone()));
        fenced
    }

    /// Replaces [`Timeline::attributes`]. Durable when this returns.
    pub async fn set_attributes(&self, attributes: serde_json::Value) -> Result<(), StorageError> {
        self.change(|state| state.attributes = attributes);
        self.publish().await
    }

    /// Keeps the timeline for its branches only: it takes no more versions, and drops those after
    /// its highest pin. It must have ingested up to there. Durable when this returns; repeat it
    /// after an error.
    ///
    /// Everything that branches depend on is uploaded first, since no WAL is read for a hidden
    /// timeline after a crash (hazard H-S8).
    pub async fn hide(&self) -> Result<(), StorageError> {
        self.flush().await?;
        self.change(|state| {
            match state.pins.highest().filter(|pin| *pin > state.lsns.remote_consistent_lsn) {
                Some(lsn) => {
                    Err(StorageError::Ahead { lsn, ingest_lsn: state.lsns.remote_consistent_lsn })
                }
                None => {
                    state.hidden = true;
                    state.note_release();
                    Ok(())
                }
            }
        })?;
        self.publish().await
    }

    /// Promises a branch that everything it can see at `lsn` stays (hazard H-D8). Durable when this
    /// returns.
    pub(crate) async fn pin(&self, child: TimelineId, lsn: Lsn) -> Result<(), StorageError> {
        self.change(|state| state.check_readable(lsn).map(|()| state.pins.insert(child, lsn)))?;
        self.publish().await?;

        if !rules::is_pinned(self.manifests.lock().await.content(), child, lsn) {
            return Err(StorageError::Conflict(format!(
                "timeline {child} is being deleted: use a new id"
            )));
        }
        Ok(())
    }

    /// Removes the pin of a branch that is gone, and lets merges free what only that branch saw.
    pub(crate) async fn unpin(&self, child: TimelineId) -> Result<(), StorageError> {
        self.change(|state| {
            if state.pins.remove(child).is_some_and(|lsn| lsn < state.gc_cutoff || state.hidden) {
                state.note_release();
            }
        });
        self.publish().await
    }

    /// Whether it is copying from its ancestor.
    pub(crate) fn is_inheriting(&self) -> bool {
        self.state().is_inheriting(self.id)
    }

    /// Halts the timeline unless branches depend on it. From then on its manifest says "deleted".
    pub(crate) fn close_for_deletion(&self) -> Result<(), StorageError> {
        self.change(|state| {
            if let Some((child, lsn)) = state.pins.by_child().iter().next() {
                return Err(StorageError::Conflict(format!(
                    "timeline {} has {} branches, for example {child} at {lsn}: delete them first",
                    self.id,
                    state.pins.by_child().len()
                )));
            }
            state.halted = Some(StorageError::NotFound(self.id));
            Ok(())
        })
    }
}
