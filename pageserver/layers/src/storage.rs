//! All timelines of one tenant: creates them, opens them, and ensures that each is open only once.

mod budget;
mod delete;
mod hand_over;
pub mod local_copies;
mod restore;
mod sleep;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bucket::Bucket;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, RwLock};
use types::{Lsn, PageserverId, TimelineId};

use self::sleep::Sleeper;
use crate::context::Context;
use crate::manifest::sequence::{self, ManifestSequence};
use crate::manifest::stored::Manifest;
use crate::manifest::{Content, Origin, outage_copy, rules};
use crate::timeline::Timeline;
use crate::{Materialize, Scrubber, StorageConfig, StorageError, StoredLayer};

/// How often memory is shared out again and timelines are checked for old unwritten changes.
const TICK: Duration = Duration::from_secs(1);
/// How long opening a timeline waits for the attaching manifest; after that reads begin without it.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(3);
/// A suspended writer can take the next manifest number once or twice before it notices. More
/// failures mean that two pageservers are competing for the timeline.
const ATTACH_TRIES: usize = 4;
/// Ancestors that are opened by nested calls. Each takes some of the stack, so the rest of a longer
/// lineage is opened in a loop.
const NESTING_MAX: usize = 16;
/// How long closing waits for the object store.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A timeline, once it is open.
type Slot = Arc<OnceCell<Arc<Timeline>>>;

/// All timelines of one tenant, in one object store.
pub struct Storage {
    context: Arc<Context>,
    /// The timelines that are open, or being opened.
    timelines: Mutex<BTreeMap<TimelineId, Slot>>,
    /// The timelines that this process has put to sleep.
    sleepers: Mutex<BTreeMap<TimelineId, Sleeper>>,
    /// For each hand-over that is under way, the timelines that must not be opened again.
    leaving: Mutex<Vec<Weak<BTreeSet<TimelineId>>>>,
    /// Read-locked while a timeline is opened, created or deleted, so that none is put to sleep
    /// meanwhile. The write lock is only ever tried, never awaited.
    opening: RwLock<()>,
}

impl Drop for Storage {
    fn drop(&mut self) {
        for timeline in self.open_timelines() {
            timeline.abort();
        }
    }
}

impl Storage {
    /// Opens storage; reads nothing yet.
    pub async fn open(
        config: StorageConfig,
        bucket: Arc<dyn Bucket>,
        materialize: Arc<dyn Materialize>,
    ) -> Result<Arc<Storage>, StorageError> {
        let made = tokio::fs::create_dir_all(&config.dir).await;
        made.map_err(|error| {
            StorageError::Unavailable(format!("{}: {error}", config.dir.display()).into())
        })?;

        let context = Arc::new(Context::new(config, bucket, materialize).await);
        let storage = Arc::new(Storage {
            context,
            timelines: Mutex::default(),
            sleepers: Mutex::default(),
            leaving: Mutex::default(),
            opening: RwLock::default(),
        });
        tokio::spawn(tick(Arc::downgrade(&storage)));
        if !storage.context.bucket.is_local() {
            tokio::spawn(local_copies::copy_ahead(
                Arc::downgrade(&storage),
                storage.context.clone(),
            ));
        }
        Ok(storage)
    }

    fn slots(&self) -> MutexGuard<'_, BTreeMap<TimelineId, Slot>> {
        self.timelines.lock()
    }

    fn sleepers(&self) -> MutexGuard<'_, BTreeMap<TimelineId, Sleeper>> {
        self.sleepers.lock()
    }

    /// The timelines that are open, either on request or as the ancestor of an open timeline.
    pub fn open_ids(&self) -> Vec<TimelineId> {
        self.open_timelines().iter().map(|timeline| timeline.id()).collect()
    }

    /// The timeline, if it is open.
    fn open_one(&self, id: TimelineId) -> Option<Arc<Timeline>> {
        self.slots().get(&id).and_then(|slot| slot.get().cloned())
    }

    fn open_timelines(&self) -> Vec<Arc<Timeline>> {
        self.slots().values().filter_map(|slot| slot.get().cloned()).collect()
    }

    async fn newest_manifest(&self, id: TimelineId) -> Result<Option<Manifest>, StorageError> {
        if let StorageConfig { is_offline: true, outage_copies: Some(copies), .. } =
            &self.context.config
            && let Some(copy) = outage_copy::read(copies, id).await
        {
            return Ok(Some(copy));
        }
        sequence::read_newest(&*self.context.bucket, &self.context.prefix(id)).await
    }

    /// Refuses a timeline of another pageserver, which would be fenced if it were opened here.
    fn check_pageserver(&self, id: TimelineId, newest: &Manifest) -> Result<(), StorageError> {
        match (newest.content.head.pageserver, self.context.config.pageserver) {
            (owner, own) if owner == own => Ok(()),
            (owner, _) => Err(StorageError::Foreign { timeline: id, owner }),
        }
    }

    /// The pageserver that a timeline belongs to, also if it is deleted; `None` if it has no
    /// manifest. Opens nothing.
    pub async fn owner(&self, id: TimelineId) -> Result<Option<PageserverId>, StorageError> {
        Ok(self.newest_manifest(id).await?.map(|newest| newest.content.head.pageserver))
    }

    /// The timelines that have objects in the object store, found with one listing. This includes
    /// deleted timelines; opening one of those reports that it is gone.
    pub async fn timelines(&self) -> Result<Vec<TimelineId>, StorageError> {
        let folder = format!("{}/timelines/", self.context.config.tenant_id);
        Ok(self
            .context
            .bucket
            .folders(&folder)
            .await?
            .into_iter()
            .filter_map(|name| name.parse().ok())
            .collect())
    }

    /// Forgets the damage that reads have met in a layer which a scrub has since found intact.
    pub fn forget_damage(&self, layer: &StoredLayer) {
        let Some(timeline) = self.open_one(layer.timeline) else { return };
        timeline.files().layers.get(&layer.meta.name).inspect(|layer| layer.forget_damage());
    }

    /// What checks and repairs the objects of all timelines.
    pub fn scrubber(&self) -> Scrubber {
        Scrubber(self.context.clone())
    }

    /// Releases what is visible only before `cutoff`: reads there are refused from now on, and
    /// merges free the space. Branches keep what they depend on. Returns the cutoff that is durable
    /// now. The cutoff never moves back, and never beyond `remote_consistent_lsn`, where ingest
    /// resumes after a crash.
    pub async fn advance_cutoff(
        &self,
        timeline: &Timeline,
        cutoff: Lsn,
    ) -> Result<Lsn, StorageError> {
        let (cutoff, passed_pins) = {
            let state = timeline.state();
            state.check_running()?;
            let cutoff = cutoff.min(state.lsns.remote_consistent_lsn).max(state.gc_cutoff);
            // The cutoff of a hidden timeline has no reason to pass its last pin.
            let is_passed =
                |(lsn, _): &(Lsn, TimelineId)| *lsn < cutoff || (state.hidden && *lsn == cutoff);
            (cutoff, state.pins.since(state.gc_cutoff).take_while(is_passed).collect::<Vec<_>>())
        };

        // From here on these pins cost space.
        for (lsn, child) in passed_pins {
            self.unpin_if_orphan(timeline, child, lsn).await?;
        }

        timeline.change(|state| {
            if cutoff > state.gc_cutoff {
                state.gc_cutoff = cutoff;
                state.note_release();
            }
        });
        timeline.publish().await.map(|()| cutoff)
    }

    /// Creates a timeline. If it exists with the same origin it is opened instead; with another
    /// origin this is a [`StorageError::Conflict`].
    pub async fn create(
        &self,
        id: TimelineId,
        origin: Origin,
        attributes: serde_json::Value,
    ) -> Result<Arc<Timeline>, StorageError> {
        let timeline = self.open_slot(id, async {
            match self.load(id, Vec::new()).await {
                Err(StorageError::NotFound(_)) => self.create_new(id, origin, attributes).await,
                loaded => loaded,
            }
        });

        let timeline = timeline.await?;
        if timeline.origin() != origin {
            return Err(StorageError::Conflict(format!(
                "timeline {id} exists and begins elsewhere: {:?}",
                timeline.origin()
            )));
        }
        Ok(timeline)
    }

    /// Opens a timeline and its ancestors. Repeated calls return the same instance.
    pub async fn open_timeline(&self, id: TimelineId) -> Result<Arc<Timeline>, StorageError> {
        self.open_slot(id, self.load(id, Vec::new())).await
    }

    /// The timeline in `id`'s slot, opened by `open` unless another task opens it first.
    async fn open_slot(
        &self,
        id: TimelineId,
        open: impl Future<Output = Result<Arc<Timeline>, StorageError>>,
    ) -> Result<Arc<Timeline>, StorageError> {
        let _opening = self.opening.read().await;
        let slot = self.slots().entry(id).or_default().clone();
        match slot.get_or_try_init(|| open).await {
            Ok(timeline) => {
                let is_abandoned = |timeline: &Arc<Timeline>| {
                    matches!(timeline.state().halted, Some(StorageError::Unavailable(_)))
                };
                if timeline.dependencies().iter().any(is_abandoned) {
                    // Its ancestor was abandoned while this one was being opened on it.
                    self.abandon(timeline).await;
                }
                let halted = timeline.state().halted.clone();
                halted.map_or_else(|| Ok(timeline.clone()), Err)
            }
            Err(error) => {
                // Slots of timelines that do not exist must not pile up. If the only two owners are
                // the map and this call, no other task is opening the timeline.
                let mut slots = self.slots();
                if slot.get().is_none() && Arc::strong_count(&slot) == 2 {
                    slots.remove(&id);
                }
                Err(error)
            }
        }
    }

    /// Opens a timeline that the object store has. `descendants` are the timelines that it is
    /// opened for.
    fn load(
        &self,
        id: TimelineId,
        mut descendants: Vec<TimelineId>,
    ) -> BoxFuture<'_, Result<Arc<Timeline>, StorageError>> {
        async move {
            self.check_not_leaving(id)?;
            descendants.push(id);
            for _ in 0..ATTACH_TRIES {
                let kept = self.kept_manifest(id).await;
                let is_kept = kept.is_some();
                let newest = if is_kept { kept } else { self.newest_manifest(id).await? };
                let newest = newest
                    .filter(|manifest| !manifest.content.head.deleted)
                    .ok_or(StorageError::NotFound(id))?;
                self.check_pageserver(id, &newest)?;
                let is_ours = self.is_still_ours(id, &newest.stamp)?;

                let open = |other| self.open_ancestor(other, &descendants);
                let ancestor = match newest.content.head.base {
                    Origin::Root { .. } => None,
                    Origin::Branch { ancestor, .. } => Some(open(ancestor).await?),
                };
                let former_ancestor =
                    match OptionFuture::from(newest.content.head.former_ancestor.map(open)).await {
                        Some(Err(StorageError::NotFound(_))) => None,
                        opened => opened.transpose()?,
                    };

                let manifests = ManifestSequence::resume(
                    self.context.bucket.clone(),
                    self.context.prefix(id),
                    newest,
                    is_ours,
                );
                let timeline = restore::restore(&self.context, id, ancestor, manifests).await;
                timeline.change(|state| state.former_ancestor = former_ancestor);

                // The previous writer may have been faster with one more manifest. Then that one
                // counts: see rule 8 of `manifest::rules`.
                let (attached, _) = tokio::join!(
                    tokio::time::timeout(ATTACH_TIMEOUT, timeline.publish()),
                    tokio::time::timeout(ATTACH_TIMEOUT, local_copies::copy_small(&timeline))
                );
                if let Ok(Err(StorageError::Fenced { .. })) = attached {
                    continue;
                }
                match timeline.resume_lowering().await {
                    Err(StorageError::Fenced { .. }) if timeline.is_fenced() => continue,
                    outcome => outcome?,
                }

                self.sleepers().remove(&id);
                timeline.start();
                if is_kept {
                    timeline.workers.lock().spawn(timeline.clone().check_ownership());
                }
                return Ok(timeline);
            }
            Err(StorageError::Conflict(format!(
                "another pageserver keeps attaching timeline {id}: stop one of them"
            )))
        }
        .boxed()
    }

    /// Opens a timeline for `descendants`, which are being opened.
    async fn open_ancestor(
        &self,
        id: TimelineId,
        descendants: &[TimelineId],
    ) -> Result<Arc<Timeline>, StorageError> {
        let circle = |id| StorageError::Corrupt(format!("timeline {id} is its own ancestor"));
        if descendants.contains(&id) {
            return Err(circle(id));
        }

        let mut closed = Vec::new();
        let mut last = id;
        while descendants.len() == NESTING_MAX && self.open_one(last).is_none() {
            let base = self.newest_manifest(last).await?.map(|manifest| manifest.content.head.base);
            let Some(Origin::Branch { ancestor, .. }) = base else { break };
            if ancestor == id || descendants.contains(&ancestor) || closed.contains(&ancestor) {
                return Err(circle(ancestor));
            }
            closed.push(ancestor);
            last = ancestor;
        }

        // The oldest first: then each finds its own ancestor open.
        for ancestor in closed.into_iter().rev() {
            self.open_slot(ancestor, self.load(ancestor, descendants.to_vec())).await?;
        }
        self.open_slot(id, self.load(id, descendants.to_vec())).await
    }

    /// Creates the first manifest, after the ancestor's pin is durable.
    ///
    /// A crash between the two leaves a pin without a child, which is removed when the cutoff
    /// reaches it. Repeating the call completes the creation.
    async fn create_new(
        &self,
        id: TimelineId,
        origin: Origin,
        attributes: serde_json::Value,
    ) -> Result<Arc<Timeline>, StorageError> {
        let ancestor = match origin {
            Origin::Root { .. } => None,
            Origin::Branch { ancestor, lsn } => {
                let ancestor = self.open_timeline(ancestor).await?;
                for holder in ancestor.holders(lsn) {
                    holder.pin(id, lsn).await?;
                }
                Some(ancestor)
            }
        };

        let mut content = Content::empty(origin, attributes);
        content.head.pageserver = self.context.config.pageserver;
        let manifests =
            ManifestSequence::begin(self.context.bucket.clone(), self.context.prefix(id), content)
                .await?;
        let exists = || {
            StorageError::Conflict(format!(
                "timeline {id} was deleted, or another pageserver is creating it: use a new id"
            ))
        };

        let mut manifests = manifests.ok_or_else(exists)?;
        manifests.copy_to(self.context.config.outage_copies.as_ref(), id).await;
        let timeline = restore::restore(&self.context, id, ancestor, manifests).await;
        timeline.start();
        Ok(timeline)
    }

    /// Whether a timeline is open here, but another writer has written its manifest.
    pub fn is_fenced(&self, id: TimelineId) -> bool {
        self.open_one(id).is_some_and(|timeline| timeline.is_fenced())
    }

    /// Closes a timeline that was fenced by a late manifest of the writer *before* us, and its open
    /// descendants, as if the process had died for them: opening them again continues from that
    /// manifest. Returns their ids; none if another pageserver has taken the timeline over.
    ///
    /// Such a manifest can land late when the object store was slow. The writer before us may also
    /// be an attempt of this process to open the timeline, which was cancelled midway because its
    /// caller stopped waiting.
    pub async fn close_overtaken(&self, id: TimelineId) -> Result<Vec<TimelineId>, StorageError> {
        let Some(overtaken) = self.open_one(id).filter(|timeline| timeline.is_fenced()) else {
            return Ok(Vec::new());
        };

        let newest = self.newest_manifest(id).await?;
        let is_overtaken = |newest: Manifest| {
            rules::is_overtaken(
                &newest.stamp,
                overtaken.epoch,
                self.context.is_attempt(newest.stamp.nonce),
            )
        };
        if !newest.is_some_and(is_overtaken) {
            return Ok(Vec::new());
        }

        let mut open = self.open_timelines();
        // The timeline itself comes first: a task that opens a descendant now will notice, and
        // abandon that descendant. We must still return its id, so we check the timelines that were
        // open before as well as those that are open after.
        self.abandon(&overtaken).await;
        open.extend(self.open_timelines());

        let mut ids = vec![id];
        for timeline in open {
            if !ids.contains(&timeline.id())
                && timeline.dependencies().iter().any(|other| Arc::ptr_eq(other, &overtaken))
            {
                self.abandon(&timeline).await;
                ids.push(timeline.id());
            }
        }
        Ok(ids)
    }

    /// Stops a timeline for good and frees its slot, so that it can be opened again.
    async fn abandon(&self, timeline: &Arc<Timeline>) {
        timeline.change(|state| {
            state.halted = Some(StorageError::Unavailable(
                format!("timeline {} is opened again", timeline.id()).into(),
            ))
        });
        timeline.stop().await;

        let mut slots = self.slots();
        if slots
            .get(&timeline.id())
            .and_then(|slot| slot.get())
            .is_some_and(|open| Arc::ptr_eq(open, timeline))
        {
            slots.remove(&timeline.id());
        }
    }

    /// Writes to the object store all that the open timelines have now. A timeline that another
    /// writer has taken over, or that is being deleted, has nothing to write.
    pub async fn flush(&self) -> Result<(), StorageError> {
        let timelines = self.open_timelines();
        let flushes = join_all(timelines.iter().map(|timeline| timeline.flush())).await;
        let has_failed = |flush: &Result<(), _>| matches!(flush, Err(StorageError::Unavailable(_)));
        flushes.into_iter().find(has_failed).unwrap_or(Ok(()))
    }

    /// Writes everything to the object store and stops all background work. To be called before the
    /// process ends; without it nothing is lost, but WAL since the last upload is read again.
    pub async fn close(&self) -> Result<(), StorageError> {
        let timelines = self.open_timelines();
        let outcome =
            tokio::time::timeout(CLOSE_TIMEOUT, self.flush()).await.unwrap_or_else(|_| {
                Err(StorageError::Unavailable(
                "the object store does not accept the data that exists only here: its WAL will be \
                 read again"
                    .into(),
            ))
            });

        for timeline in timelines {
            timeline.stop().await;
            timeline.change(|state| {
                state
                    .halted
                    .get_or_insert(StorageError::Unavailable("storage is closed".into()))
                    .clone()
            });
        }
        outcome
    }
}

/// Each second: lets every timeline write what has become old, and shares out memory and disk.
async fn tick(storage: Weak<Storage>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(storage) = storage.upgrade() else { return };
        let step = || {
            let timelines = storage.open_timelines();
            timelines.iter().for_each(|timeline| timeline.tick());
            budget::share_out(&storage.context, &timelines);
        };
        if std::panic::catch_unwind(AssertUnwindSafe(step)).is_err() {
            tracing::error!(
                "allocating memory and disk budgets failed: a defect, please report it"
            );
        }
        let cache = storage.context.parts().clone();
        drop(storage);
        cache.evict().await;
    }
}
