//! All timelines of this pageserver: how they are opened, created, imported, hidden and deleted.
//!
//! The object store knows which timelines exist; here is only which of them are awake. A timeline
//! is opened on demand, and `upkeep.rs` puts it to sleep again. Nothing here has to
//! survive a crash: the agenda tells the next start which timelines have work left.

pub mod backup;
pub mod data_directory;
pub mod import;
pub mod spool;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use layers::{Origin, StorageError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use types::{HasCause as _, Lsn, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::import::NewBackup;
use wire::pages::Reason;
use wire::pageserver::{Imported, NewTimeline, State, Status, TimelineStatus};

use crate::error::{ReadError, change_failed};
use crate::ingest::receiver;
use crate::rules::retention::Retention;
use crate::shared::context::Context;
use crate::timeline::entry::{Entry, EntryState, InUse};
use crate::timeline::status::{attaching_status, status_of};
use crate::timeline::{Attributes, Timeline};
use crate::timelines::backup::Backup;

/// Longest that a request waits for its timeline to be opened.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// All timelines of this pageserver.
pub struct Timelines {
    /// What they share.
    pub context: Arc<Context>,
    entries: Mutex<BTreeMap<TimelineId, Arc<Entry>>>,
    /// Timelines that [`Timelines::is_deleted`] has looked up, and that this process has not
    /// deleted since.
    not_deleted: Mutex<BTreeSet<TimelineId>>,
}

impl Timelines {
    /// All of them asleep.
    pub fn new(context: Arc<Context>) -> Arc<Timelines> {
        Arc::new(Timelines { context, entries: Mutex::default(), not_deleted: Mutex::default() })
    }

    /// A timeline, which is woken if it sleeps. It receives WAL only once a reader waits for some.
    pub async fn get(&self, id: TimelineId) -> Result<InUse, ReadError> {
        let opening = async {
            let (entry, _gate) = self.enter(id).await?;
            let timeline = self.open_or_forget(&entry).await?;
            Ok(InUse::new(entry, timeline))
        };
        timeout(OPEN_TIMEOUT, opening).await.unwrap_or_else(|_| {
            Err(ReadError::busy(format!("timeline {id} is still being opened")))
        })
    }

    /// As [`Timelines::get`], for callers that want to see new WAL, too.
    pub async fn follow(&self, id: TimelineId) -> Result<InUse, ReadError> {
        self.get(id).await.inspect(|timeline| timeline.set_following(true))
    }

    /// A timeline, then its ancestors.
    pub async fn lineage(&self, id: TimelineId) -> Result<Vec<InUse>, ReadError> {
        let mut lineage = vec![self.get(id).await?];
        while let Some((ancestor, _)) = lineage.last().and_then(|last| last.store.ancestor()) {
            lineage.push(self.get(ancestor.id()).await?);
        }
        Ok(lineage)
    }

    /// Creates a branch, or returns it if it exists already.
    ///
    /// The ancestor must be open here, since only its owner may pin its history for the branch;
    /// storage does that first (hazard H-D8). The call waits until the ancestor has ingested the
    /// WAL up to the branch point. As only committed WAL is ingested, no election can take that WAL
    /// back any more.
    pub async fn create(&self, id: TimelineId, new: NewTimeline) -> Result<InUse, ApiError> {
        let NewTimeline { pg_timeline_id, ancestor, history_seconds } = new;
        if let Some(timeline) = if_found(self.get(id).await)? {
            let begins_there = match (ancestor, timeline.store.origin()) {
                (None, Origin::Root { .. }) => true,
                (Some(at), Origin::Branch { ancestor, lsn }) => {
                    ancestor == at.timeline_id && lsn == at.lsn
                }
                _ => false,
            };
            if timeline.attributes.pg_timeline_id != pg_timeline_id || !begins_there {
                return Err(ApiError::conflict(
                    ErrorCode::TimelineExists,
                    format!("timeline {id} exists already and began elsewhere"),
                ));
            }
            return Ok(timeline);
        }

        let Some(at) = ancestor else {
            return Err(ApiError::conflict(
                ErrorCode::TimelineEmpty,
                format!(
                    "a timeline without ancestor comes from a data directory: PUT \
                     /v1/timelines/{id}/import"
                ),
            ));
        };

        let parent = self.get(at.timeline_id).await?;
        let _lease = parent.leases.take(at.lsn);
        parent.check_readable()?;
        parent.wait_for(at.lsn).await?;

        let attributes =
            Attributes { pg_timeline_id, prev_record_lsn: at.prev_record_lsn, ..parent.attributes };
        let retention = Retention::of_branch(history_seconds, self.context.mark(at.lsn));
        let origin = Origin::Branch { ancestor: at.timeline_id, lsn: at.lsn };
        self.context
            .storage
            .create(id, origin, attributes.to_json(&retention))
            .await
            .map_err(change_failed)?;
        Ok(self.get(id).await?)
    }

    /// Makes a timeline from a data directory, given as a tar archive.
    pub async fn import<E>(
        &self,
        id: TimelineId,
        tar: impl Stream<Item = Result<Bytes, E>> + Send + Unpin + 'static,
    ) -> Result<Imported, ApiError>
    where
        E: std::error::Error + Send + Sync + 'static,
    {
        let exists = || {
            ApiError::conflict(
                ErrorCode::TimelineExists,
                format!("timeline {id} exists already: import into a new one"),
            )
        };

        // The gate keeps other tasks from opening the timeline: they would mistake this import for
        // an interrupted one.
        let (entry, gate) = timeout(OPEN_TIMEOUT, self.enter(id)).await.map_err(|_| exists())??;
        if if_found(self.open(&entry).await)?.is_some() {
            return Err(exists());
        }

        self.context.agenda.begin_work(id).await.map_err(ReadError::from)?;
        let imported = import::import(&self.context, id, tar).await?;
        drop(gate);
        self.get(id).await?;
        Ok(imported)
    }

    /// Does `work` on the timeline of a base backup, after the work of earlier calls. With `new`,
    /// the timeline is made first.
    pub async fn with_backup<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        id: TimelineId,
        new: Option<NewBackup>,
        work: impl FnOnce(Backup) -> F,
    ) -> Result<T, ApiError> {
        let (entry, _gate) = self.enter(id).await?;
        let working = async {
            work(match new {
                Some(new) => Backup::begin(&self.context, id, new).await?,
                None => Backup::of(
                    self.context.storage.open_timeline(id).await.map_err(ReadError::from)?,
                )?,
            })
            .await
        };
        let outcome = working.await;
        if entry.timeline.get().is_none() {
            self.forget(&entry);
        }
        outcome
    }

    /// Takes a timeline away from its users: it keeps what its branches need, and is deleted with
    /// the last of them (hazard H-S8).
    pub async fn hide(&self, id: TimelineId) -> Result<(), ApiError> {
        let Some(timeline) = if_found(self.get(id).await)? else { return Ok(()) };
        let Some(highest_pin) = timeline.store.highest_pin() else { return self.delete(id).await };

        self.context.agenda.begin_work(id).await.map_err(ReadError::from)?;
        timeline.wait_for(highest_pin).await?;
        timeline.store.hide().await.map_err(change_failed)?;
        timeline.set_following(false);

        // For the safekeepers, which tell stock readers. After a crash before this, the control
        // plane repeats the call.
        self.context.archive.hide(id).await.map_err(ReadError::from)?;
        self.context.scratch.delete(id).await.map_err(ReadError::from)?;
        Ok(())
    }

    /// Deletes a timeline. Storage refuses while others depend on it; the timeline then keeps
    /// working.
    pub async fn delete(&self, id: TimelineId) -> Result<(), ApiError> {
        let lineage = match self.lineage(id).await {
            Err(error) if error.reason == Reason::Busy => return Err(error.into()),
            // One that is damaged, or half deleted, must still be deletable.
            lineage => lineage.unwrap_or_default(),
        };

        // Ancestors that lose a pin have space to give back, also if this process dies now.
        let branch_point =
            lineage.first().map_or(Lsn::MAX, |timeline| timeline.store.origin().lsn());
        for ancestor in lineage.iter().skip(1) {
            self.context.agenda.begin_work(ancestor.id).await.map_err(ReadError::from)?;
            if ancestor.store.origin().lsn() <= branch_point {
                break;
            }
        }

        self.delete_layers(id).await.map_err(change_failed)?;
        self.context.replication_slots.delete(id).await.map_err(ReadError::from)?;
        self.context.working_sets.delete(id).await.map_err(ReadError::from)?;
        self.context.scratch.delete(id).await.map_err(ReadError::from)?;
        self.close(id);
        Ok(())
    }

    /// Deletes a timeline from storage, then from the agenda. Repeating it does what is left.
    async fn delete_layers(&self, id: TimelineId) -> Result<(), StorageError> {
        let outcome = self.context.storage.delete(id).await;
        self.not_deleted().remove(&id);
        match outcome {
            Ok(()) | Err(StorageError::NotFound(_)) => {
                Ok(self.context.agenda.set(id, None).await?)
            }
            Err(error) => Err(error),
        }
    }

    /// Whether a timeline was deleted. It is not woken, and only the first call for it asks the
    /// object store.
    pub async fn is_deleted(&self, id: TimelineId) -> Result<bool, ReadError> {
        // Noted first, so that a deletion during the lookup takes the note away.
        if !self.not_deleted().insert(id) {
            return Ok(false);
        }

        let found = match self.context.storage.is_deleted(id).await {
            // This process would not learn of its deletion.
            Err(StorageError::Foreign { .. }) => {
                self.not_deleted().remove(&id);
                return Ok(false);
            }
            // Its users hear of the damage. It must not keep the answer about other timelines from
            // the caller.
            Err(StorageError::Corrupt(_)) => Ok(false),
            found => found,
        };
        if !matches!(found, Ok(false)) {
            self.not_deleted().remove(&id);
        }
        Ok(found?)
    }

    /// Drops what this process remembers of a timeline that goes to or comes from another one.
    pub async fn note_moved(&self, id: TimelineId) {
        self.not_deleted().remove(&id);
        self.context.replication_slots.remove_copy(id).await;
    }

    fn not_deleted(&self) -> MutexGuard<'_, BTreeSet<TimelineId>> {
        self.not_deleted.lock()
    }

    /// The status of this process and the timelines that are awake.
    pub fn status(&self) -> Status {
        // Those that an earlier process left at work do not sleep: they are about to be woken.
        let mut timelines: BTreeMap<TimelineId, _> = self
            .context
            .agenda
            .due(0)
            .into_iter()
            .map(|id| (id, attaching_status(id, None)))
            .collect();

        for entry in self.awake() {
            let status =
                entry.timeline.get().map(|timeline| status_of(timeline)).unwrap_or_else(|| {
                    let EntryState { trouble, is_moved, .. } = entry.state().clone();
                    TimelineStatus {
                        state: if is_moved { State::Moved } else { State::Attaching },
                        ..attaching_status(entry.id, trouble.map(|why| why.text))
                    }
                });
            timelines.insert(entry.id, status);
        }

        Status {
            node_id: self.context.node_id,
            // Without the store it counts from zero, and a move by that age would erase history.
            age_seconds: (!self.context.is_offline).then(|| self.context.age.seconds()),
            timelines: timelines.into_values().collect(),
            problems: self.context.problems.list(),
        }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<TimelineId, Arc<Entry>>> {
        self.entries.lock()
    }

    /// The timelines that are awake or being woken.
    pub fn awake(&self) -> Vec<Arc<Entry>> {
        self.entries().values().cloned().collect()
    }

    /// Whether a timeline is awake, and can be read at once.
    pub fn is_open(&self, id: TimelineId) -> bool {
        self.entries().get(&id).is_some_and(|entry| entry.timeline.get().is_some())
    }

    /// How many timelines are awake or being woken.
    pub fn awake_count(&self) -> usize {
        self.entries().len()
    }

    /// The entry of a timeline, created if need be. If no request opens the timeline, its upkeep
    /// does.
    pub fn wake(&self, id: TimelineId) -> Arc<Entry> {
        self.entries()
            .entry(id)
            .or_insert_with(|| Arc::new(Entry::new(id, self.context.stopping.child_token())))
            .clone()
    }

    /// The entry of a timeline, with its gate.
    async fn enter(&self, id: TimelineId) -> Result<(Arc<Entry>, OwnedMutexGuard<()>), ReadError> {
        while !self.context.stopping.is_cancelled() {
            let entry = self.wake(id);
            let gate = entry.gate.clone().lock_owned().await;
            // A closed entry means that the timeline fell asleep while we waited for the gate.
            if !entry.closing.is_cancelled() {
                return Ok((entry, gate));
            }
        }
        Err(ReadError::busy("the pageserver is stopping"))
    }

    /// Ends the tasks and connections of a timeline that storage has closed.
    pub fn close(&self, id: TimelineId) {
        if let Some(entry) = self.entries().remove(&id) {
            entry.closing.cancel();
        }
    }

    /// As [`Timelines::close`], unless another entry has replaced this one.
    pub fn forget(&self, entry: &Arc<Entry>) {
        let mut entries = self.entries();
        if entries.get(&entry.id).is_some_and(|current| Arc::ptr_eq(current, entry)) {
            entries.remove(&entry.id);
        }
        entry.closing.cancel();
    }

    /// The entry's timeline, which is opened if it is not open yet. If this pageserver has no
    /// such timeline, the entry ends. Needs the gate.
    pub async fn open_or_forget(&self, entry: &Arc<Entry>) -> Result<Arc<Timeline>, ReadError> {
        self.open(entry).await.inspect_err(|error| {
            if error.reason == Reason::NotFound || entry.state().is_foreign {
                self.forget(entry);
            } else {
                tracing::warn!(timeline = %entry.id, %error, "cannot open a timeline");
                entry.state().trouble = Some(error.to_message());
            }
        })
    }

    async fn open(&self, entry: &Entry) -> Result<Arc<Timeline>, ReadError> {
        if let Some(timeline) = entry.timeline.get() {
            return Ok(timeline.clone());
        }

        let context = &self.context;
        let timeline =
            Arc::new(Timeline::new(self.open_store(entry).await?, entry.closing.clone())?);
        if !timeline.store.is_hidden() && !import::is_complete(&timeline).await? {
            let message = "its bootstrap data cannot be found, so it is not opened. Nothing was \
                           deleted: look for objects that the bucket has lost";
            return Err(ReadError::unreadable(message));
        }

        if context.agenda.is_at_work(entry.id) {
            // It did not fall asleep, so computes may have had leases.
            timeline.leases.expect_reader(Lsn::INVALID);
        }

        // WAL that was only in memory at a crash is read again (hazard H-S5). Branches may depend
        // on it.
        let is_behind_pin =
            timeline.store.highest_pin().is_some_and(|pin| pin > timeline.ingest_lsn());
        timeline
            .set_following(is_behind_pin || context.agenda.is_due(entry.id, context.age.seconds()));
        receiver::start(context.clone(), timeline.clone());

        context.metrics.wakings.inc();
        entry.state().trouble = None;
        Ok(entry.timeline.get_or_init(|| timeline).clone())
    }

    /// Opens a timeline in storage. Deletes it instead if its import or its deletion was
    /// interrupted.
    async fn open_store(&self, entry: &Entry) -> Result<Arc<layers::Timeline>, ReadError> {
        let id = entry.id;
        let opened = self.context.storage.open_timeline(id).await;
        entry.state().is_moved = matches!(opened, Err(StorageError::Fenced { .. }));
        let store = match opened {
            Err(error @ StorageError::Foreign { .. }) => {
                entry.state().is_foreign = true;
                self.context.agenda.set(id, None).await?;
                return Err(error.into());
            }
            // This must not look as if the timeline itself had been deleted.
            Err(StorageError::NotFound(ancestor)) if ancestor != id => {
                return Err(ReadError::unreadable(format!(
                    "it depends on timeline {ancestor}, which the object store does not have"
                )));
            }
            Err(error @ StorageError::NotFound(_))
                if self.context.agenda.is_due(id, self.context.age.seconds()) =>
            {
                self.delete_layers(id).await?;
                return Err(error.into());
            }
            opened => opened?,
        };

        let attributes = Attributes::of(&store)?;
        if attributes.unfinished && attributes.backup_start_lsn.is_some() {
            return Err(ReadError::not_found(format!("timeline {id} is still being imported")));
        }
        if attributes.unfinished {
            // Writes a manifest: from here on storage refuses any process that may still be
            // importing it.
            store.flush().await?;
            self.delete_layers(id).await?;
            return Err(ReadError::not_found(format!(
                "the import of timeline {id} was interrupted: repeat it as a new one"
            )));
        }
        Ok(store)
    }
}

/// `None` in place of the error that there is no such timeline.
pub fn if_found<T>(opened: Result<T, ReadError>) -> Result<Option<T>, ReadError> {
    match opened {
        Err(error) if error.reason == Reason::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}
