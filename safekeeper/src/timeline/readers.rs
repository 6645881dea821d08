//! The clients that stream a timeline's WAL from this safekeeper, and how far each of them is. This
//! module keeps WAL on this disk for them, and tells proposers what read replicas show and which
//! rows they need. All of it is forgotten when the process ends: readers connect again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use types::Lsn;
use wire::proposer::{Feedback, Replica};
use wire::replication::HotStandbyFeedback;

/// How long a standby's feedback counts after the standby was last heard: Postgres's default
/// `wal_sender_timeout`.
const FEEDBACK_TIMEOUT: Duration = Duration::from_secs(60);
/// Feedback that has not changed is passed on again after this time, if its standby is still there.
const FEEDBACK_RENEWAL: Duration = Duration::from_secs(5);

/// The feedback of connected standbys by a random id of each, with the time at which they were last
/// heard.
#[derive(Clone, Debug, Default)]
pub struct Feedbacks(BTreeMap<u64, (HotStandbyFeedback, Instant)>);

impl Feedbacks {
    /// What a proposer is told at the time `now`.
    pub fn at(&self, now: Instant) -> Vec<Feedback> {
        let current = self.0.iter().filter_map(|(standby, (horizon, heard_at))| {
            let valid_for = (*heard_at + FEEDBACK_TIMEOUT).checked_duration_since(now)?;
            Some(Feedback { standby: *standby, horizon: *horizon, valid_for })
        });
        current.collect()
    }
}

/// Why no more WAL will come for a timeline at this safekeeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The timeline was deleted or hidden: no branch has it any more.
    NoBranch,
    /// This safekeeper has left the timeline's quorum.
    Retired,
}

/// The connected readers of one timeline, by a number that each gets when it connects.
#[derive(Default)]
pub struct Readers {
    last_number: AtomicU64,
    /// The position from which on each reader still needs WAL.
    needed_from: Mutex<BTreeMap<u64, Lsn>>,
    /// Those readers that apply WAL and say how far.
    replicas: watch::Sender<BTreeMap<u64, Replica>>,
    feedbacks: watch::Sender<Feedbacks>,
    /// The replication slots that are in use at this safekeeper.
    slots: watch::Sender<BTreeSet<String>>,
    ending: watch::Sender<Option<Ending>>,
}

impl Readers {
    /// Notes a new reader that needs WAL from `lsn` on. It is forgotten when the returned guard is
    /// dropped.
    pub fn connect(self: &Arc<Self>, lsn: Lsn) -> Reader {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed);
        let reader = Reader { all: self.clone(), number, feedback_id: rand::random() };
        reader.has_received(lsn);
        reader
    }

    /// Tells readers that no more WAL will come.
    pub fn end(&self, ending: Ending) {
        self.ending.send_replace(Some(ending));
    }

    /// Why no more WAL will come, now and whenever that changes.
    pub fn ending(&self) -> watch::Receiver<Option<Ending>> {
        self.ending.subscribe()
    }

    /// Where the slowest reader is, if there are any.
    pub fn slowest(&self) -> Option<Lsn> {
        self.needed_from().values().min().copied()
    }

    /// The read replicas, now and whenever one comes, goes or has applied more.
    pub fn replicas(&self) -> watch::Receiver<BTreeMap<u64, Replica>> {
        self.replicas.subscribe()
    }

    /// The feedback of standbys, now and whenever some is changed or renewed.
    pub fn feedbacks(&self) -> watch::Receiver<Feedbacks> {
        self.feedbacks.subscribe()
    }

    /// Marks a slot as in use until the returned guard is dropped; `None` if it is in use already.
    pub fn claim_slot(self: &Arc<Self>, name: &str) -> Option<SlotClaim> {
        let was_free = self.slots.send_if_modified(|slots| slots.insert(name.into()));
        was_free.then(|| SlotClaim { all: self.clone(), name: name.into() })
    }

    /// Returns when a slot is not in use.
    pub async fn wait_for_slot(&self, name: &str) {
        // The sender lives as long as `self`.
        let _ = self.slots.subscribe().wait_for(|slots| !slots.contains(name)).await;
    }

    fn needed_from(&self) -> MutexGuard<'_, BTreeMap<u64, Lsn>> {
        self.needed_from.lock()
    }
}

/// The use of a replication slot.
pub struct SlotClaim {
    all: Arc<Readers>,
    name: String,
}

impl Drop for SlotClaim {
    fn drop(&mut self) {
        self.all.slots.send_if_modified(|slots| slots.remove(&self.name));
    }
}

/// One connected reader.
pub struct Reader {
    all: Arc<Readers>,
    number: u64,
    /// Distinguishes its feedback from that of readers at other safekeepers, and from before a
    /// restart.
    feedback_id: u64,
}

impl Reader {
    /// The reader has everything before `lsn`.
    pub fn has_received(&self, lsn: Lsn) {
        self.all.needed_from().insert(self.number, lsn);
    }

    /// The reader is a replica called `name`, and shows everything before `apply_lsn` to its
    /// clients.
    pub fn has_applied(&self, name: &str, apply_lsn: Lsn) {
        self.all.replicas.send_if_modified(|replicas| {
            let replica = replicas
                .entry(self.number)
                .or_insert_with(|| Replica { name: name.into(), apply_lsn: Lsn::INVALID });
            std::mem::replace(&mut replica.apply_lsn, apply_lsn) != apply_lsn
        });
    }

    /// The reader is a standby that has just been heard, and `horizon` is its newest feedback.
    pub fn needs_rows(&self, horizon: HotStandbyFeedback) {
        let now = Instant::now();
        self.all.feedbacks.send_if_modified(|Feedbacks(all)| {
            let is_known = match all.get(&self.feedback_id) {
                Some((told, told_at)) => {
                    *told == horizon && (!horizon.holds_rows() || now < *told_at + FEEDBACK_RENEWAL)
                }
                None => !horizon.holds_rows(),
            };

            if !is_known {
                all.insert(self.feedback_id, (horizon, now));
            }
            !is_known
        });
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.all.needed_from().remove(&self.number);
        self.all.replicas.send_if_modified(|replicas| replicas.remove(&self.number).is_some());
        // Proposers keep its feedback until that expires: the standby may be on its way to another
        // safekeeper.
        self.all.feedbacks.send_if_modified(|Feedbacks(all)| {
            all.remove(&self.feedback_id);
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_feedback_of_a_silent_standby_expires() {
        let readers = Arc::new(Readers::default());
        let reader = readers.connect(Lsn(8));
        let mut feedbacks = readers.feedbacks();
        reader.needs_rows(HotStandbyFeedback::default());
        assert!(!feedbacks.has_changed().unwrap(), "its feedback is off");

        let horizon = HotStandbyFeedback { xmin: Some(800), catalog_xmin: None };
        reader.needs_rows(horizon);
        let told = feedbacks.borrow_and_update().clone();
        let now = Instant::now();
        let [Feedback { horizon: passed_on, valid_for, .. }] =
            told.at(now + FEEDBACK_TIMEOUT / 2)[..]
        else {
            panic!("{told:?}")
        };
        assert!(passed_on == horizon && valid_for <= FEEDBACK_TIMEOUT / 2);
        assert_eq!(told.at(now + FEEDBACK_TIMEOUT + Duration::from_millis(1)), []);

        reader.needs_rows(HotStandbyFeedback::default());
        assert!(feedbacks.has_changed().unwrap(), "turning it off is news");
    }
}
