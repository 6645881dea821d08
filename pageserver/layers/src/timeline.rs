//! One timeline: its parts, and how they wait for each other. The files in the folder `timeline`
//! add what can be done with it.
//!
//! Everything that changes is in one [`State`] under one lock. Each change wakes the tasks that
//! wait on the state: readers, ingest and the background work ([`crate::workers`]), which share
//! nothing else.
//!
//! Crash story: memory and local files are lost, as if never put; ingest resumes from
//! `remote_consistent_lsn`.

pub mod lookup;
pub mod publish;
pub mod put;
pub mod read;
pub mod space;
pub mod state;
pub mod whole;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering::Relaxed};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;
use tokio::task::JoinSet;
use types::{HasCause, Key, Lsn, Message, TimelineId};

use crate::StorageError;
use crate::context::Context;
use crate::files::Files;
use crate::manifest::Origin;
use crate::manifest::sequence::ManifestSequence;
use crate::share::Share;
use state::{State, TimelineLsns};

/// What a timeline holds and how its background work is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineStats {
    /// Bytes in memory that are in no file yet.
    pub memory_bytes: u64,
    /// Layer files, without those of ancestors.
    pub layers: u64,
    /// Bytes of these files.
    pub layer_bytes: u64,
    /// Bytes of the files that are not uploaded yet.
    pub local_only_bytes: u64,
    /// The most files of this timeline that a read searches.
    pub runs: u64,
    /// Why ingest is slowed down or waits, if it does.
    pub slowed: Option<String>,
    /// Kinds of background work whose last attempt failed, and why.
    pub trouble: Vec<(&'static str, Message)>,
    /// The damaged layers that reads have found so far.
    pub damage: Vec<String>,
}

/// One timeline's versions.
pub struct Timeline {
    pub(crate) context: Arc<Context>,
    share: Arc<Share>,
    id: TimelineId,
    origin: Origin,
    /// The writer epoch under which we write manifests and name layers.
    pub(crate) epoch: u32,
    /// What the clock of merges showed at the last `put`.
    merge_nanos: AtomicU64,
    /// Until when its layers are copied to the local disk, by the cache's clock.
    pub(crate) wants_copies_until: AtomicI32,
    /// The manifests in the object store.
    pub(crate) manifests: tokio::sync::Mutex<ManifestSequence>,
    state: RwLock<State>,
    /// Changes with the state, except when a `put` only moves the end of history.
    changes: watch::Sender<()>,
    /// Changes whenever the state does. It is separate from `changes` because puts are frequent and
    /// only need to wake readers of branches.
    arrivals: watch::Sender<()>,
    /// The background work.
    pub(crate) workers: Mutex<JoinSet<()>>,
    /// Each upload of a layer shares this, and a deletion takes it.
    pub(crate) uploads: tokio::sync::RwLock<()>,
}

impl Timeline {
    /// A timeline as its newest manifest describes it, without background work.
    pub(crate) fn new(
        context: Arc<Context>,
        id: TimelineId,
        manifests: ManifestSequence,
        state: State,
    ) -> Timeline {
        Timeline {
            share: context.shares.of((context.config.project_of)(&state.attributes)),
            context,
            id,
            origin: manifests.content().head.origin,
            epoch: manifests.epoch(),
            merge_nanos: AtomicU64::new(0),
            wants_copies_until: AtomicI32::new(0),
            manifests: tokio::sync::Mutex::new(manifests),
            state: RwLock::new(state),
            changes: watch::Sender::new(()),
            arrivals: watch::Sender::new(()),
            workers: Mutex::default(),
            uploads: tokio::sync::RwLock::default(),
        }
    }

    /// Its id.
    pub fn id(&self) -> TimelineId {
        self.id
    }

    /// Its project's part of the storage.
    pub fn share(&self) -> &Arc<Share> {
        &self.share
    }

    /// Where its history begins.
    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// The opaque data stored at its creation or by [`Timeline::set_attributes`].
    pub fn attributes(&self) -> serde_json::Value {
        self.state().attributes.clone()
    }

    /// How far its versions are ingested, written and uploaded.
    pub fn lsns(&self) -> TimelineLsns {
        self.state().lsns
    }

    /// The timeline on which it is based now, and at which LSN. That is its origin, until it has
    /// inherited from a hidden ancestor.
    pub fn ancestor(&self) -> Option<(Arc<Timeline>, Lsn)> {
        let state = self.state();
        state.ancestor.clone().map(|ancestor| (ancestor, state.base.lsn()))
    }

    /// Where the retained history begins; zero while all history is retained.
    pub fn gc_cutoff(&self) -> Lsn {
        self.state().gc_cutoff
    }

    /// The timelines that are based on this one, and at which LSNs.
    pub fn pins(&self) -> BTreeMap<TimelineId, Lsn> {
        BTreeMap::clone(self.state().pins.by_child())
    }

    /// The last position on which another timeline is based.
    pub fn highest_pin(&self) -> Option<Lsn> {
        self.state().pins.highest()
    }

    /// Whether it only exists for its branches, see [`Timeline::hide`].
    pub fn is_hidden(&self) -> bool {
        self.state().hidden
    }

    /// What it has in files now.
    pub(crate) fn files(&self) -> Arc<Files> {
        self.state().files.clone()
    }

    /// Its sizes, and the health of its background work.
    pub fn stats(&self) -> TimelineStats {
        let slowed = self.why_slowed();
        let is_in_use = self.wants_copies_until.load(Relaxed) > self.context.parts().now();
        let reading = if is_in_use { self.context.fetcher.trouble() } else { None };
        let reading = reading.map(|error| ("fetching layers", error));
        let state = self.state();
        let files = &state.files;
        TimelineStats {
            memory_bytes: state.memory_bytes() as u64,
            layers: files.layers.len() as u64,
            layer_bytes: files.tree.bytes(),
            local_only_bytes: files.unsent_bytes(),
            runs: files.depth as u64,
            slowed,
            trouble: state
                .trouble
                .iter()
                .map(|(work, error)| (*work, error.clone()))
                .chain(reading)
                .collect(),
            damage: files
                .layers
                .values()
                .filter_map(|layer| layer.damage().pop())
                .map(|damage| damage.message)
                .collect(),
        }
    }

    /// Whether another writer has written its manifest, so that nothing can be read or written here
    /// any more.
    pub(crate) fn is_fenced(&self) -> bool {
        matches!(self.state().halted, Some(StorageError::Fenced { .. }))
    }

    /// Whether a process that still works with wrong versions of the first release may be adding to
    /// them. Until [`Timeline::trust_after`], no version of the keys in question counts
    /// ([`crate::Materialize::is_distrusted`]).
    pub fn is_distrusted(&self) -> bool {
        self.state().distrusted_until == Lsn::MAX
    }

    /// Says that versions after `lsn` are right: they count from now on. Call it before they are
    /// put.
    ///
    /// Only the first call changes anything, so it does not matter how often WAL is read again.
    /// A crash before the next manifest leaves everything as it was, and the next call counts; no
    /// version is trusted too early.
    pub fn trust_after(&self, lsn: Lsn) {
        if self.is_distrusted() {
            self.change(|state| state.distrusted_until = lsn);
        }
    }

    /// The LSN above which this timeline's versions of `key` can be trusted.
    pub(crate) fn trusted_after(&self, key: &Key) -> Lsn {
        if self.context.materialize.is_distrusted(key) {
            self.state().distrusted_until
        } else {
            Lsn::INVALID
        }
    }

    /// This timeline, then its ancestors.
    pub(crate) fn lineage(self: &Arc<Timeline>) -> Vec<Arc<Timeline>> {
        self.holders(Lsn::INVALID)
    }

    /// The timelines that must be running for this one to work: its ancestor, its former ancestor,
    /// and theirs.
    pub(crate) fn dependencies(&self) -> Vec<Arc<Timeline>> {
        let direct = |timeline: &Timeline| {
            let state = timeline.state();
            [state.ancestor.clone(), state.former_ancestor.clone()].into_iter().flatten()
        };

        let mut found = BTreeMap::new();
        let mut pending: Vec<_> = direct(self).collect();
        while let Some(timeline) = pending.pop() {
            if found.insert(Arc::as_ptr(&timeline), timeline.clone()).is_none() {
                pending.extend(direct(&timeline));
            }
        }
        found.into_values().collect()
    }

    /// The timelines in which a branch at `lsn` of this one needs a pin: itself, and if `lsn` is
    /// before its base its ancestors, too.
    pub(crate) fn holders(self: &Arc<Timeline>, lsn: Lsn) -> Vec<Arc<Timeline>> {
        let next = |timeline: &Arc<Timeline>| {
            timeline.ancestor().filter(|(_, base)| lsn < *base).map(|(ancestor, _)| ancestor)
        };
        std::iter::successors(Some(self.clone()), next).collect()
    }

    /// The state as it is now. Do not hold it across IO.
    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    /// Changes the state and wakes all tasks that wait for something in it.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state_mut());
        self.changes.send_replace(());
        self.arrivals.send_replace(());
        result
    }

    /// Waits until `check` finds something in the state.
    pub(crate) async fn wait<T>(&self, check: impl FnMut(&State) -> Option<T>) -> T {
        self.wait_for(self.changes.subscribe(), check).await
    }

    async fn wait_for<T>(
        &self,
        mut changes: watch::Receiver<()>,
        mut check: impl FnMut(&State) -> Option<T>,
    ) -> T {
        loop {
            if let Some(found) = check(&self.state()) {
                return found;
            }
            // This fails only if the sender is gone, and `self` owns the sender.
            let _ = changes.changed().await;
        }
    }

    /// Remembers and logs what goes wrong with a kind of background work, once until it changes.
    /// Without `error` the work has succeeded.
    pub(crate) fn report(&self, work: &'static str, error: Option<&StorageError>) {
        let message = error.map(HasCause::to_message);
        if self.state().trouble.get(work) == message.as_ref() {
            return;
        }

        match message {
            Some(message) => {
                tracing::warn!(timeline = %self.id, work, error = %message, "will be tried again");
                self.change(|state| state.trouble.insert(work, message));
            }
            None => {
                tracing::info!(timeline = %self.id, work, "works again");
                self.change(|state| state.trouble.remove(work));
            }
        }
    }
}
