//! All timelines of this safekeeper: which there are, and what became of lost, deleted and retired
//! ones.
//!
//! The list and the data directory change together, under a lock for each timeline. A deleted
//! timeline is stopped first, so that a task that still holds it gets an error instead of writing
//! into files that are about to go.
//!
//! A timeline that no task holds and that has no work left *sleeps*: only the state that the API
//! reports stays in memory, and jobs do not see it. [`Timelines::get`] wakes it. The disk does not
//! record which timelines sleep, so each control file and the end of each log are checked after a
//! start: in the background, or at the first request for that timeline.

mod tombstones;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use consensus::{Configuration, Event, Member, Refusal, Standing};
use parking_lot::{Mutex, MutexGuard, RwLock};
use types::{Generation, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::safekeeper::{NewTimeline, Quarantined, TimelineState};

use crate::config::Config;
use crate::context::Context;
use crate::storage::control_file::{ControlFile, Identity};
use crate::storage::data_dir::{DataDir, Found};
use crate::storage::disk;
use crate::storage::wal_archive::WalArchive;
use crate::storage::wal_reader::WalReader;
use crate::storage::wal_segments::WalSegments;
use crate::timeline::readers::Ending;
use crate::timeline::{Stopped, Timeline};

/// Timelines that are checked at the same time after a start. Each waits for the disk a few times.
const OPENING_THREADS: usize = 16;
/// Timelines that can be created or deleted at the same time.
const CHANGE_LOCKS: usize = 64;

/// What this safekeeper has of one timeline.
#[derive(Clone)]
enum Entry {
    /// Its files have not been read since the start.
    Unchecked,
    /// In use.
    Open(Arc<Timeline>),
    /// Closed in this state, until the next request for it.
    Asleep(Box<TimelineState>),
    /// Its files are damaged or lost, for the reason in the text. It has no vote until an operator
    /// repairs or replaces this member.
    Quarantined(String),
    /// Deleted for ever.
    Deleted,
    /// This disk has left the quorum. It can join again only in a later generation than this one.
    Retired(Generation),
}

impl Entry {
    fn of(id: TimelineId, found: Found) -> Entry {
        match found {
            Found::Deleted => Entry::Deleted,
            Found::Retired(generation) => Entry::Retired(generation),
            Found::Lost => Entry::quarantined(id, "its files are gone from this disk".into()),
            Found::Present => Entry::Unchecked,
        }
    }

    fn quarantined(id: TimelineId, reason: String) -> Entry {
        tracing::error!(timeline = %id, "quarantined: {reason}");
        Entry::Quarantined(reason)
    }

    /// Fails if the process lacks resources, which says nothing about the files.
    fn checked(id: TimelineId, opened: io::Result<Timeline>) -> Result<Entry, ApiError> {
        let is_shortage = |error: &io::Error| {
            matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
                || matches!(error.kind(), ErrorKind::OutOfMemory | ErrorKind::StorageFull)
        };
        match opened {
            Ok(timeline) if timeline.may_sleep(Duration::ZERO) => {
                Ok(Entry::Asleep(Box::new(timeline.state())))
            }
            Ok(timeline) => Ok(Entry::Open(Arc::new(timeline))),
            Err(error) if is_shortage(&error) => Err(cannot_open_now(id, &error)),
            Err(error) => Ok(Entry::quarantined(id, error.to_string())),
        }
    }
}

fn cannot_open_now(id: TimelineId, error: &io::Error) -> ApiError {
    let message = format!("cannot open timeline {id} now: {error}");
    ApiError::unavailable(ErrorCode::TimelineStopped, message)
}

/// All timelines that this disk has or remembers.
#[derive(Default)]
struct Entries {
    all: BTreeMap<TimelineId, Entry>,
    /// The ids of those that are [`Entry::Open`], so that jobs need not visit the others.
    open: BTreeSet<TimelineId>,
}

impl Entries {
    fn set(&mut self, id: TimelineId, entry: Entry) {
        if matches!(entry, Entry::Open(_)) {
            self.open.insert(id);
        } else {
            self.open.remove(&id);
        }
        self.all.insert(id, entry);
    }
}

/// The timelines of one safekeeper.
pub struct Timelines {
    /// What they share.
    pub context: Context,
    /// See [`Timelines::lock_for_copy`].
    copying: [tokio::sync::Mutex<()>; 32],
    data_dir: DataDir,
    entries: RwLock<Entries>,
    /// See [`tombstones`]. Taken before any other lock.
    catalog_version_min: RwLock<u64>,
    /// See [`Timelines::stop_all`].
    is_stopped: AtomicBool,
    /// One of them is held while a timeline is created, woken or deleted, always the same one for
    /// the same timeline. Other timelines need not wait for its fsyncs.
    change_locks: [Mutex<()>; CHANGE_LOCKS],
}

impl Timelines {
    /// Opens the data directory in `config` without asking an object store whether it is in its
    /// newest state. For use inside of another process.
    pub fn open_unregistered(config: &Config) -> anyhow::Result<Timelines> {
        Timelines::open(config, DataDir::open(config)?, Standing::Unknown)
    }

    /// Lists the timelines in the data directory, and reads none of them. A damaged one does not
    /// keep the others from their work. `standing` is what the object store says about the disk.
    pub fn open(
        config: &Config,
        data_dir: DataDir,
        standing: Standing,
    ) -> anyhow::Result<Timelines> {
        let archive = config
            .object_store
            .as_deref()
            .map(|url| Arc::new(WalArchive::new(url, config.store_guard(), config.tenant_id)));
        let context = Context::new(data_dir.member, config.disk_reserve_bytes, archive)?;
        context.is_listed.store(standing > Standing::Unknown, Ordering::Release);

        let mut entries = Entries::default();
        for (id, found) in data_dir.timelines()? {
            entries.set(id, Entry::of(id, found));
        }

        Ok(Timelines {
            context,
            copying: Default::default(),
            catalog_version_min: RwLock::new(data_dir.catalog_version_min()?),
            data_dir,
            entries: RwLock::new(entries),
            is_stopped: AtomicBool::new(false),
            change_locks: [(); CHANGE_LOCKS].map(Mutex::new),
        })
    }

    /// Reads the files of all timelines that have not been read since the start, unless
    /// `is_cancelled`. After an error some are left for the next call. Blocks on the disk.
    pub fn check_all(&self, is_cancelled: impl Fn() -> bool + Sync) -> Result<(), ApiError> {
        let entries = self.entries.read();
        let unchecked = entries.all.iter().filter(|(_, entry)| matches!(entry, Entry::Unchecked));
        let ids = Vec::from_iter(unchecked.map(|(id, _)| *id));
        drop(entries);

        let threads = ids.len().min(OPENING_THREADS);
        let ids = Mutex::new(ids.into_iter());
        let outcome = Mutex::new(Ok(()));
        let next = || if is_cancelled() { None } else { ids.lock().next() };
        let check = |id| {
            if let Err(error) = self.checked_entry(id) {
                *outcome.lock() = Err(error);
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| std::iter::from_fn(next).for_each(check));
            }
        });
        outcome.into_inner()
    }

    /// An entry that is not [`Entry::Unchecked`]. Blocks on the disk if it was.
    fn checked_entry(&self, id: TimelineId) -> Result<Option<Entry>, ApiError> {
        match self.entry(id) {
            Some(Entry::Unchecked) => self.checked_entry_locked(id, &self.lock_for_change(id)),
            entry => Ok(entry),
        }
    }

    fn checked_entry_locked(
        &self,
        id: TimelineId,
        _lock: &MutexGuard<'_, ()>,
    ) -> Result<Option<Entry>, ApiError> {
        if matches!(self.entry(id), Some(Entry::Unchecked)) {
            let opened = Timeline::open(id, &self.timeline_dir(id), &self.context);
            self.set_entry(id, Entry::checked(id, opened)?);
        }

        if self.is_stopped.load(Ordering::SeqCst) {
            self.stop(id);
        }
        Ok(self.entry(id))
    }

    /// What this safekeeper's disk is called in every quorum.
    pub fn member(&self) -> Member {
        self.context.member
    }

    /// Space left on the data directory's disk; zero if it cannot be determined.
    pub fn disk_free_bytes(&self) -> u64 {
        disk::free_bytes(self.data_dir.path()).unwrap_or_default()
    }

    /// How many timelines can be used, and those that cannot.
    pub fn census(&self) -> (usize, Vec<Quarantined>) {
        let mut usable = 0;
        let mut quarantined = Vec::new();
        for (id, entry) in &self.entries.read().all {
            match entry {
                Entry::Unchecked | Entry::Open(_) | Entry::Asleep(_) => usable += 1,
                Entry::Quarantined(reason) => {
                    quarantined.push(Quarantined { timeline_id: *id, reason: reason.clone() })
                }
                Entry::Deleted | Entry::Retired(_) => {}
            }
        }
        (usable, quarantined)
    }

    /// The states of all usable timelines that have been [checked](Timelines::check_all). Wakes
    /// none.
    pub fn states(&self) -> Vec<TimelineState> {
        let entries: Vec<Entry> = self.entries.read().all.values().cloned().collect();
        let free_bytes = self.disk_free_bytes();
        entries.into_iter().filter_map(|entry| self.state_of(entry, free_bytes)).collect()
    }

    /// As [`Timelines::states`], for those that are awake and for `others`. May block on the disk.
    pub fn awake_states_and(
        &self,
        others: Vec<TimelineId>,
    ) -> Result<Vec<TimelineState>, ApiError> {
        let ids = BTreeSet::from_iter(self.entries.read().open.iter().copied().chain(others));
        let free_bytes = self.disk_free_bytes();
        let mut states = Vec::new();
        for id in ids {
            states.extend(self.checked_entry(id)?.and_then(|one| self.state_of(one, free_bytes)));
        }
        Ok(states)
    }

    /// A timeline's state. Does not wake it.
    pub fn state(&self, id: TimelineId) -> Result<TimelineState, ApiError> {
        let state =
            self.checked_entry(id)?.and_then(|entry| self.state_of(entry, self.disk_free_bytes()));
        state.map_or_else(|| Ok(self.get(id)?.state()), Ok)
    }

    /// A timeline, unless it sleeps.
    pub fn get_if_awake(&self, id: TimelineId) -> Option<Arc<Timeline>> {
        let Entry::Open(timeline) = self.entry(id)? else { return None };
        Some(timeline)
    }

    fn state_of(&self, entry: Entry, disk_free_bytes: u64) -> Option<TimelineState> {
        match entry {
            Entry::Open(timeline) => Some(timeline.state()),
            Entry::Asleep(state) => {
                let refusing = (disk_free_bytes <= self.context.disk_reserve_bytes)
                    .then(|| Refusal::DiskFull.to_string());
                Some(TimelineState {
                    standing: state.standing.max(self.context.standing()),
                    refusing,
                    ..*state
                })
            }
            Entry::Unchecked | Entry::Quarantined(_) | Entry::Deleted | Entry::Retired(_) => None,
        }
    }

    /// All timelines that are awake and for which `is_wanted` holds.
    pub fn open_timelines(&self, is_wanted: impl Fn(&Timeline) -> bool) -> Vec<Arc<Timeline>> {
        let entries = self.entries.read();
        let open = entries.open.iter().filter_map(|id| {
            if let Entry::Open(timeline) = entries.all.get(id)? { Some(timeline) } else { None }
        });
        open.filter(|timeline| is_wanted(timeline)).cloned().collect()
    }

    /// Closes the timelines that no task holds, that have no work left, and that have not been
    /// requested for the time `unused`. Blocks on the disk.
    pub fn put_to_sleep(&self, unused: Duration) {
        // One reference is the list's, one is ours. Others can get one only from the list, under
        // its lock.
        let is_free = |timeline: &Arc<Timeline>| {
            Arc::strong_count(timeline) == 2 && timeline.may_sleep(unused)
        };
        for timeline in
            self.open_timelines(|timeline| timeline.may_sleep(unused)).into_iter().filter(is_free)
        {
            let published = timeline.published();
            timeline.go_idle();
            let state = timeline.state();

            let mut entries = self.entries.write();
            // A timeline that has left the list was stopped before, and is not free.
            if is_free(&timeline) && timeline.published() == published {
                entries.set(timeline.id, Entry::Asleep(Box::new(state)));
            }
        }
    }

    /// Opens a timeline that fell asleep in `state`. If its files have less than that, they have no
    /// vote (hazard H-D2).
    fn wake(&self, state: &TimelineState) -> Result<Entry, ApiError> {
        let id = state.timeline_id;
        let is_damage = |error: &io::Error| {
            matches!(
                error.kind(),
                ErrorKind::InvalidData | ErrorKind::NotFound | ErrorKind::UnexpectedEof
            )
        };

        let reason =
            match Timeline::reopen(id, &self.timeline_dir(id), &self.context, state.standing) {
                Ok(timeline) if timeline.state().report() == state.report() => {
                    return Ok(Entry::Open(Arc::new(timeline)));
                }
                Ok(_) => "its files were changed while it was not in use".to_owned(),
                Err(error) if is_damage(&error) => error.to_string(),
                Err(error) => return Err(cannot_open_now(id, &error)),
            };

        Ok(Entry::quarantined(id, reason))
    }

    /// A timeline, which stays awake while it is held. The error says why there is none. Waking it
    /// blocks on the disk for a few reads.
    pub fn get(&self, id: TimelineId) -> Result<Arc<Timeline>, ApiError> {
        let timeline = match self.entry(id) {
            Some(Entry::Open(timeline)) => timeline,
            _ => self.get_locked(id, &self.lock_for_change(id))?,
        };

        if self.is_stopped.load(Ordering::SeqCst) {
            timeline.stop();
        }
        timeline.touch();
        Ok(timeline)
    }

    fn get_locked(
        &self,
        id: TimelineId,
        lock: &MutexGuard<'_, ()>,
    ) -> Result<Arc<Timeline>, ApiError> {
        let mut entry = self.checked_entry_locked(id, lock)?;
        if let Some(Entry::Asleep(state)) = &entry {
            let woken = self.wake(state)?;
            self.set_entry(id, woken.clone());
            entry = Some(woken);
        }

        match entry {
            Some(Entry::Open(timeline)) => Ok(timeline),
            Some(Entry::Unchecked | Entry::Asleep(_)) => unreachable!("it has just been woken"),
            Some(Entry::Quarantined(reason)) => {
                let message = format!(
                    "timeline {id} is quarantined on safekeeper {}: {reason}. The other members \
                     continue without it",
                    self.member().node_id
                );
                Err(ApiError::new(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    ErrorCode::TimelineQuarantined,
                    message,
                ))
            }
            Some(Entry::Deleted) => Err(ApiError::new(
                StatusCode::GONE,
                ErrorCode::TimelineDeleted,
                format!("timeline {id} has been deleted"),
            )),
            None | Some(Entry::Retired(_)) => Err(ApiError::not_found(
                ErrorCode::TimelineNotFound,
                format!("safekeeper {} has no timeline {id}", self.member().node_id),
            )),
        }
    }

    fn entry(&self, id: TimelineId) -> Option<Entry> {
        self.entries.read().all.get(&id).cloned()
    }

    fn set_entry(&self, id: TimelineId, entry: Entry) {
        self.entries.write().set(id, entry);
    }

    fn lock_for_change(&self, id: TimelineId) -> MutexGuard<'_, ()> {
        self.change_locks[usize::from(id.0[15]) % CHANGE_LOCKS].lock()
    }

    /// Refuses a quorum from before this disk left it: a caller that names it has read an old
    /// catalog (hazard H-N17).
    pub fn refuse_old_quorum(
        &self,
        id: TimelineId,
        configuration: &Configuration,
    ) -> Result<(), ApiError> {
        match self.entry(id) {
            Some(Entry::Retired(generation)) if configuration.generation <= generation => {
                let message = format!(
                    "safekeeper {} left the quorum of timeline {id} in generation {generation}: \
                     generation {} is older",
                    self.member().node_id,
                    configuration.generation
                );
                Err(ApiError::conflict(ErrorCode::OldQuorum, message))
            }
            _ => Ok(()),
        }
    }

    /// Held while the files of a timeline that is not in use yet are copied or put together.
    /// Timelines share a few locks, which also bounds the number of such jobs.
    pub async fn lock_for_copy(&self, id: TimelineId) -> tokio::sync::MutexGuard<'_, ()> {
        self.copying[usize::from(id.0[0]) % self.copying.len()].lock().await
    }

    /// Makes a timeline. Repeating it changes nothing. Blocks on the disk.
    pub fn create(&self, id: TimelineId, new: NewTimeline) -> Result<Arc<Timeline>, ApiError> {
        let lock = self.lock_for_change(id);
        let control = ControlFile::for_new_timeline(new)
            .map_err(|message| ApiError::bad_request(ErrorCode::InvalidTimeline, message))?;
        let member = self.member();
        if !control.configuration.contains(member) {
            let message = format!(
                "safekeeper {} is disk {} now, which is not a member of this quorum: it lost its \
                 data, or the request is old. Replace the member instead",
                member.node_id, member.incarnation
            );
            return Err(ApiError::conflict(ErrorCode::NotAMember, message));
        }
        self.refuse_old_quorum(id, &control.configuration)?;

        match self.get_locked(id, &lock) {
            // Its quorum may have changed since, or be about to. Another request handles that: see
            // `jobs::membership`.
            Ok(timeline) if has_same_beginning(&timeline.identity, &control.identity) => {
                return Ok(timeline);
            }
            Ok(_) => {
                return Err(ApiError::conflict(
                    ErrorCode::TimelineDiffers,
                    format!("timeline {id} exists with another beginning"),
                ));
            }
            Err(error) if error.status != StatusCode::NOT_FOUND => return Err(error),
            Err(_) => {}
        }

        let created =
            Timeline::create(&self.timeline_dir(id), &control).and_then(|()| self.adopt(id));
        let timeline = created
            .map_err(|error| ApiError::internal(format!("cannot make timeline {id}: {error}")))?;
        tracing::info!(timeline = %id, start_lsn = %control.identity.start_lsn, "created");
        Ok(timeline)
    }

    /// Takes a timeline into use whose files are complete. Blocks on the disk.
    pub fn adopt(&self, id: TimelineId) -> io::Result<Arc<Timeline>> {
        let timeline = Arc::new(Timeline::open(id, &self.timeline_dir(id), &self.context)?);
        self.data_dir.mark_as_known(id)?;
        self.set_entry(id, Entry::Open(timeline.clone()));
        Ok(timeline)
    }

    /// Where a timeline's files are, or will be.
    pub fn timeline_dir(&self, id: TimelineId) -> PathBuf {
        self.data_dir.timeline_dir(id)
    }

    /// Directories with what earlier members on this disk had of a timeline.
    pub fn earlier_copies(&self, id: TimelineId) -> Vec<PathBuf> {
        self.data_dir.earlier_copies(id)
    }

    /// Reads WAL of a timeline that is not in use yet, from its directory and the archive.
    pub fn reader_before_use(&self, id: TimelineId, identity: &Identity) -> WalReader {
        WalReader::new(
            id,
            WalSegments::new(&self.timeline_dir(id), identity),
            self.context.archive.clone(),
        )
    }

    /// Removes files of a timeline that is not in use. Blocks on the disk.
    pub fn remove_unused_files(&self, id: TimelineId) -> io::Result<()> {
        self.data_dir.remove_files(id)
    }

    /// Deletes a timeline for ever, also a quarantined one. Repeating it changes nothing, or
    /// deletes the archived WAL if that failed before. Blocks on the disk and on the object store.
    pub fn delete(&self, id: TimelineId) -> Result<(), ApiError> {
        let lock = self.lock_for_change(id);
        self.end_readers(id, Ending::NoBranch);
        self.stop(id);
        self.set_entry(id, Entry::Deleted);
        self.data_dir
            .delete(id)
            .map_err(|error| ApiError::internal(format!("cannot delete timeline {id}: {error}")))?;
        drop(lock);
        tracing::info!(timeline = %id, "deleted");

        let Some(archive) = &self.context.archive else { return Ok(()) };
        let deleted = archive.delete(id);
        deleted.map_err(|error| {
            ApiError::unavailable(
                ErrorCode::ObjectStore,
                format!("the archived WAL of timeline {id} is still there: {error}"),
            )
        })
    }

    /// Removes this member's copy of a timeline, because the quorum goes on without it. The
    /// archive and the other members keep theirs. Repeating it changes nothing. Blocks on the disk.
    pub fn retire(&self, id: TimelineId) -> Result<(), ApiError> {
        let _lock = self.lock_for_change(id);
        let generation = match self.entry(id) {
            None | Some(Entry::Deleted | Entry::Retired(_)) => return Ok(()),
            Some(Entry::Open(timeline)) => timeline.published().peer_state.generation,
            Some(Entry::Asleep(state)) => state.generation,
            // Without a readable control file the generation is not known, and no later quorum is
            // refused.
            Some(Entry::Unchecked | Entry::Quarantined(_)) => {
                ControlFile::read(&self.timeline_dir(id))
                    .map(|control| control.configuration.generation)
                    .unwrap_or_default()
            }
        };

        self.end_readers(id, Ending::Retired);
        self.stop(id);
        let retired = self.data_dir.retire(id, generation);
        retired.map_err(|error| {
            ApiError::internal(format!("cannot remove the copy of timeline {id}: {error}"))
        })?;
        self.set_entry(id, Entry::Retired(generation));

        self.context.archive.iter().for_each(|archive| archive.clear_cache());
        tracing::info!(timeline = %id, "retired");
        Ok(())
    }

    /// Stops a timeline before its files are removed, so that nothing writes into a directory that
    /// is half gone.
    fn stop(&self, id: TimelineId) {
        if let Some(Entry::Open(timeline)) = self.entry(id) {
            timeline.stop();
        }
    }

    /// Tells the connected readers of a timeline that no more WAL will come. One that sleeps has
    /// none.
    pub fn end_readers(&self, id: TimelineId, ending: Ending) {
        if let Some(Entry::Open(timeline)) = self.entry(id) {
            timeline.readers.end(ending);
        }
    }

    /// Makes every timeline refuse requests from now on, including those that are woken later.
    pub fn stop_all(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.open_timelines(|_| true).iter().for_each(|timeline| timeline.stop());
    }

    /// Saves what is known to be committed in every timeline and closes all files, before the
    /// process ends. Blocks on the disk.
    pub fn go_idle(&self) {
        for timeline in self.open_timelines(|_| true) {
            timeline.go_idle();
        }
    }
}

/// Whether two identities are those of one timeline. Its list of ancestors gets shorter in the
/// catalog when their data is gone.
fn has_same_beginning(ours: &Identity, asked: &Identity) -> bool {
    *ours == Identity { ancestors: ours.ancestors.clone(), ..asked.clone() }
}

/// Runs work that blocks on the disk in a thread that may block. The work runs to completion even
/// if the returned future is dropped.
pub async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    wire::task::spawn_blocking(work).await.map_err(|error| ApiError::internal(error.to_string()))?
}

/// Lets a timeline's state machine see an event that needs no answer. Returns when everything that
/// it changes is on disk.
pub async fn step_on_disk(timeline: &Arc<Timeline>, event: Event) -> Result<(), ApiError> {
    let timeline = timeline.clone();
    let stopped =
        |error: Stopped| ApiError::unavailable(ErrorCode::TimelineStopped, error.to_string());
    on_disk(move || timeline.step(event).map(drop).map_err(stopped)).await
}
