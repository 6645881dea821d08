//! Which timelines have work due, and when: all that a start has to read, however many timelines
//! sleep (hazard H-S19).
//!
//! ```text
//! FOLDER/agenda/TIMELINE.AGE.RETENTION.NONCE
//!     empty: wake the timeline when the cluster has this age. RETENTION is the cluster's
//!     retention period when the note was written, in seconds
//! FOLDER/agenda/complete
//!     empty: timelines of the first release, which had no agenda, are on it
//! ```
//! `FOLDER` is the pageserver's own. The names hold all information, so one listing reads a
//! thousand notes, and a change costs the same however many there are. A branch that was never used
//! has no note.
//!
//! Crash story: a note is written before work is created, and a new note before the old ones are
//! deleted. The earliest counts, so a crash wakes a timeline once too often at worst. No name is
//! used twice, so a late deletion hits no newer note. A lost note loses no data: its work waits for
//! the timeline's next use.

use std::collections::BTreeMap;
use std::sync::Arc;

use bucket::{Bucket, BucketError};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use types::TimelineId;

/// The age in the note of a timeline that is at work.
const AT_WORK: u64 = 0;
/// The age in the note of a sleeping timeline that is to be checked as soon as possible.
const SOON: u64 = 1;
const COMPLETE: &str = "complete";

struct Note {
    key: String,
    age: u64,
    /// This process wrote it, so no earlier one can still be deleting it.
    is_ours: bool,
}

/// The durable notes that say when each timeline has to be woken for work.
pub struct Agenda {
    bucket: Arc<dyn Bucket>,
    folder: String,
    /// The cluster's retention period.
    history_seconds: u64,
    notes: Mutex<BTreeMap<TimelineId, Vec<Note>>>,
    /// Whether timelines of the first release were on the agenda when it was loaded.
    pub was_complete: bool,
}

impl Agenda {
    /// An agenda that has read no notes.
    pub fn empty(bucket: Arc<dyn Bucket>, own_folder: &str, history_seconds: u64) -> Agenda {
        let folder = format!("{own_folder}agenda/");
        Agenda { bucket, folder, history_seconds, notes: Mutex::default(), was_complete: true }
    }

    /// Reads all notes. Those that assumed a longer retention period than the cluster's
    /// `history_seconds` are due.
    pub async fn load(
        bucket: Arc<dyn Bucket>,
        own_folder: &str,
        history_seconds: u64,
    ) -> Result<Agenda, BucketError> {
        let Agenda { bucket, folder, .. } = Agenda::empty(bucket, own_folder, history_seconds);
        let keys = bucket.list(&folder, usize::MAX).await?;
        let parse = |key: &String| {
            let mut parts = key.strip_prefix(&folder)?.split('.');
            let id: TimelineId = parts.next()?.parse().ok()?;
            let age: u64 = parts.next()?.parse().ok()?;
            let retention: u64 = parts.next()?.parse().ok()?;
            let age = if retention > history_seconds { age.min(SOON) } else { age };
            Some((id, Note { key: key.clone(), age, is_ours: false }))
        };

        let mut notes: BTreeMap<TimelineId, Vec<Note>> = BTreeMap::new();
        for (id, note) in keys.iter().filter_map(parse) {
            notes.entry(id).or_default().push(note);
        }

        let was_complete = keys.contains(&format!("{folder}{COMPLETE}"));
        Ok(Agenda { bucket, folder, history_seconds, notes: Mutex::new(notes), was_complete })
    }

    fn notes(&self) -> MutexGuard<'_, BTreeMap<TimelineId, Vec<Note>>> {
        self.notes.lock()
    }

    fn has_note(&self, id: TimelineId, fits: impl Fn(&Note) -> bool) -> bool {
        self.notes().get(&id).is_some_and(|notes| notes.iter().any(fits))
    }

    /// The timelines that have work due at `age`.
    pub fn due(&self, age: u64) -> Vec<TimelineId> {
        self.notes()
            .iter()
            .filter(|(_, notes)| notes.iter().any(|note| note.age <= age))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether a timeline has work due at `age`.
    pub fn is_due(&self, id: TimelineId, age: u64) -> bool {
        self.has_note(id, |note| note.age <= age)
    }

    /// Whether a timeline has not fallen asleep since [`Agenda::begin_work`], in this process or an
    /// earlier one.
    pub fn is_at_work(&self, id: TimelineId) -> bool {
        self.is_due(id, AT_WORK)
    }

    /// Ensures that the next start wakes a timeline. The caller keeps it from falling asleep.
    /// Repeating it costs nothing.
    pub async fn begin_work(&self, id: TimelineId) -> Result<(), BucketError> {
        if self.has_note(id, |note| note.is_ours && note.age == AT_WORK) {
            Ok(())
        } else {
            self.set(id, Some(AT_WORK)).await
        }
    }

    /// Says at which age a timeline has work next, if ever.
    pub async fn set(&self, id: TimelineId, age: Option<u64>) -> Result<(), BucketError> {
        let mut old = Vec::new();
        for note in self.notes().get_mut(&id).into_iter().flatten() {
            // If its deletion fails, it is unknown whether the note still exists.
            note.is_ours = false;
            old.push(note.key.clone());
        }

        if let Some(age) = age {
            self.add(id, age).await?;
        }
        self.bucket.delete_all(&old).await?;

        let mut notes = self.notes();
        let left = notes.entry(id).or_default();
        left.retain(|note| !old.contains(&note.key));
        if left.is_empty() {
            notes.remove(&id);
        }
        Ok(())
    }

    async fn add(&self, id: TimelineId, age: u64) -> Result<(), BucketError> {
        let key = format!(
            "{}{id}.{age}.{}.{:016x}",
            self.folder,
            self.history_seconds,
            rand::random::<u64>()
        );
        self.bucket.put_if_absent(&key, Bytes::new()).await?;
        self.notes().entry(id).or_default().push(Note { key, age, is_ours: true });
        Ok(())
    }

    /// Schedules one check of each timeline in `all`. After an error or a crash the call is
    /// repeated.
    pub async fn complete(&self, all: Vec<TimelineId>) -> Result<(), BucketError> {
        for id in all {
            if !self.has_note(id, |_| true) {
                self.add(id, SOON).await?;
            }
        }

        self.bucket
            .put_if_absent(&format!("{}{COMPLETE}", self.folder), Bytes::new())
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_next_start_knows_what_is_due() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket::open(dir.path().to_str().unwrap()).await.unwrap();
        let load = async |retention| Agenda::load(bucket.clone(), "own/", retention).await.unwrap();
        let [working, sleeping, done, upgraded] = [1, 2, 3, 4].map(|byte| TimelineId([byte; 16]));

        let agenda = load(60).await;
        for id in [working, working, sleeping, done] {
            agenda.begin_work(id).await.unwrap();
        }
        agenda.set(sleeping, Some(90)).await.unwrap();
        agenda.set(done, None).await.unwrap();
        assert_eq!(bucket.list("", usize::MAX).await.unwrap().len(), 2);

        let agenda = load(60).await;
        assert_eq!((agenda.due(89), agenda.due(90)), (vec![working], vec![working, sleeping]));
        assert_eq!(load(30).await.due(50), [working, sleeping], "the window was shortened");
        assert!(!agenda.was_complete);

        agenda.complete(vec![sleeping, upgraded]).await.unwrap();
        let agenda = load(60).await;
        assert!(agenda.was_complete && agenda.is_at_work(working) && !agenda.is_at_work(upgraded));
        assert_eq!(agenda.due(50), [working, upgraded]);
    }
}
