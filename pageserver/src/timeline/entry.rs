//! A timeline that is awake or being woken, and who uses it.

use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use types::{Message, TimelineId};

use crate::timeline::Timeline;

/// A timeline from its first request until it sleeps again, or turns out not to exist.
pub struct Entry {
    /// The timeline's id.
    pub id: TimelineId,
    /// Held while the timeline is opened, imported, taken into use or put to sleep.
    pub gate: Arc<tokio::sync::Mutex<()>>,
    /// Empty until it is open.
    pub timeline: OnceLock<Arc<Timeline>>,
    /// Cancelled when the timeline is closed in this process. Its next use makes a new entry.
    pub closing: CancellationToken,
    /// Another writer has written its manifest, and a task is finding out which one.
    pub is_fenced: AtomicBool,
    /// A task does its upkeep.
    pub has_upkeep: AtomicBool,
    state: Mutex<EntryState>,
}

/// What changes about an [`Entry`].
#[derive(Clone, Debug, Default)]
pub struct EntryState {
    /// Why the last attempt to open it failed, or its upkeep if it is open.
    pub trouble: Option<Message>,
    /// It cannot be opened, because another pageserver has taken it over while it slept.
    pub is_moved: bool,
    /// It belongs to a pageserver with another number.
    pub is_foreign: bool,
    /// Replication slots that keep WAL from before the retention period, with what to do about
    /// each.
    pub lagging_slots: Vec<String>,
    /// Who uses it.
    pub usage: Usage,
}

/// Who uses a timeline. If two readings are equal and have no users, the timeline was not used in
/// between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Requests and connections that use it now.
    pub users: usize,
    /// When the last of them ended; `None` if it is awake only for its own upkeep, or for a branch.
    pub ended_at: Option<Instant>,
}

impl Entry {
    /// Nothing is opened yet.
    pub fn new(id: TimelineId, closing: CancellationToken) -> Entry {
        let (gate, timeline, is_fenced, has_upkeep, state) = Default::default();
        Entry { id, gate, timeline, closing, is_fenced, has_upkeep, state }
    }

    /// What changes about it. Do not hold this across IO.
    pub fn state(&self) -> MutexGuard<'_, EntryState> {
        self.state.lock()
    }
}

/// An open timeline, which does not fall asleep before this is dropped.
pub struct InUse {
    entry: Arc<Entry>,
    timeline: Arc<Timeline>,
}

impl InUse {
    /// The caller must hold the gate of `entry`, and `timeline` must be that entry's timeline.
    pub fn new(entry: Arc<Entry>, timeline: Arc<Timeline>) -> InUse {
        entry.state().usage.users += 1;
        InUse { entry, timeline }
    }
}

impl Deref for InUse {
    type Target = Arc<Timeline>;

    fn deref(&self) -> &Arc<Timeline> {
        &self.timeline
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        let usage = &mut self.entry.state().usage;
        *usage = Usage { users: usage.users - 1, ended_at: Some(Instant::now()) };
    }
}
