//! When a scrub begins, how fast it reads, and what it remembers. No clock and no IO.

use std::time::Duration;

use bucket::checked::{Checked, Verdict};
use serde::{Deserialize, Serialize};
use types::TimelineId;
use wire::scrub::{Damage, Scrub};

/// The most findings of each kind that are remembered.
const FINDINGS_MAX: usize = 1000;
/// A small object counts as this large for the pace, which then limits requests, too.
const OBJECT_BYTES_MIN: u64 = 256 << 10;

/// The timeline of an object, and its key. A scrub goes through the objects in this order.
pub type Position = (Option<TimelineId>, String);

/// All that a scrub keeps across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// What operators see.
    pub scrub: Scrub,
    /// The last object that was checked.
    pub position: Position,
    /// The cluster's age when a scrub was last completed.
    finished_at_age: u64,
}

impl Progress {
    /// Whether a scrub has to begin by itself. An interval of zero means never.
    pub const fn is_due(&self, age: u64, interval: u64) -> bool {
        !self.scrub.is_running
            && interval > 0
            && age.saturating_sub(self.finished_at_age) >= interval
    }

    /// Begins a new scrub. Known damage stays until its object is checked again.
    pub fn begin(&mut self, is_requested: bool) {
        self.position = Position::default();
        self.scrub = Scrub {
            number: self.scrub.number + 1,
            is_running: true,
            is_requested,
            finished_at: self.scrub.finished_at,
            damaged: std::mem::take(&mut self.scrub.damaged),
            ..Scrub::default()
        };
    }

    /// Counts an object as checked by the running scrub.
    pub fn advance(&mut self, position: Position, checked: Checked) {
        self.scrub.objects += 1;
        self.scrub.bytes += checked.bytes;
        self.scrub.trouble = None;
        self.note(&position, checked.verdict);
        self.position = position;
    }

    /// Notes trouble if a scrub at full speed is still at the `objects` of a while ago.
    pub fn note_stall(&mut self, objects: u64) {
        let scrub = &mut self.scrub;
        if scrub.is_running && scrub.is_requested && scrub.objects == objects {
            let why = "it waits for the object store, or repairs a layer from the archived WAL";
            scrub.trouble.get_or_insert_with(|| why.into());
        }
    }

    /// Replaces what is known about an object.
    pub fn note(&mut self, (timeline_id, object): &Position, verdict: Verdict) {
        self.scrub.damaged.retain(|damage| damage.object != *object);
        // A folder that cannot be used needs no finding beside that of its damaged object.
        let is_in =
            |object: &str, folder: &str| folder.ends_with('/') && object.starts_with(folder);
        if self.scrub.damaged.iter().any(|damage| is_in(&damage.object, object)) {
            return;
        }
        if matches!(verdict, Verdict::Damaged(_)) {
            self.scrub.damaged.retain(|damage| !is_in(object, &damage.object));
        }

        let (findings, message) = match verdict {
            Verdict::Intact => return,
            Verdict::Repaired(message) => (&mut self.scrub.repaired, message),
            Verdict::Damaged(message) => (&mut self.scrub.damaged, message),
        };
        if findings.len() < FINDINGS_MAX {
            findings.push(Damage { object: object.clone(), timeline_id: *timeline_id, message });
        }
    }

    /// Ends the running scrub. `now` is in seconds since 1970.
    pub fn finish(&mut self, age: u64, now: u64) {
        self.scrub.trouble = None;
        self.scrub.is_running = false;
        self.scrub.total_bytes = self.scrub.bytes;
        self.scrub.finished_at = Some(now);
        self.finished_at_age = age;
    }
}

/// How long a scrub that nobody waits for pauses after reading `bytes`.
pub fn pause(bytes: u64, mib_per_second: u32) -> Duration {
    let rate = f64::from(mib_per_second.max(1)) * f64::from(1 << 20);
    Duration::from_secs_f64(bytes.max(OBJECT_BYTES_MIN) as f64 / rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(key: &str) -> Position {
        (Some(TimelineId([1; 16])), key.into())
    }

    #[test]
    fn the_interval_counts_from_the_end_of_the_last_scrub() {
        let mut progress = Progress::default();
        assert_eq!([99, 100].map(|age| progress.is_due(age, 100)), [false, true]);
        assert!(!progress.is_due(100, 0));

        progress.begin(false);
        assert!(!progress.is_due(1000, 100));
        progress.finish(1000, 1);
        assert_eq!([5, 1099, 1100].map(|age| progress.is_due(age, 100)), [false, false, true]);
    }

    #[test]
    fn damage_is_known_until_its_object_is_intact() {
        let damaged = || Checked { bytes: 1, verdict: Verdict::Damaged("a bit".into()) };
        let mut progress = Progress::default();
        for _ in 0..2 {
            progress.begin(true);
            progress.advance(at("a"), damaged());
            progress.advance(at("b"), damaged());
        }
        assert_eq!((progress.scrub.objects, progress.scrub.damaged.len()), (2, 2));

        progress.begin(true);
        progress.note(&at("a"), Verdict::Repaired("a bit".into()));
        assert_eq!((progress.scrub.damaged.len(), progress.scrub.repaired.len()), (1, 1));
        progress.note(&at("b"), Verdict::Intact);
        assert!(progress.scrub.damaged.is_empty());
    }

    #[test]
    fn an_object_that_makes_its_folder_useless_counts_once() {
        let mut progress = Progress::default();
        for key in ["manifests/", "manifests/7", "manifests/"] {
            progress.note(&at(key), Verdict::Damaged("cut off".into()));
        }
        let objects = progress.scrub.damaged.iter().map(|damage| damage.object.as_str());
        assert_eq!(Vec::from_iter(objects), ["manifests/7"]);
    }

    #[test]
    fn a_requested_scrub_that_stands_still_has_trouble_until_it_advances() {
        let mut progress = Progress::default();
        progress.begin(true);
        progress.note_stall(0);
        assert!(progress.scrub.trouble.is_some());

        progress.advance(at("a"), Checked { bytes: 1, verdict: Verdict::Intact });
        progress.note_stall(0);
        assert_eq!(progress.scrub.trouble, None);
    }

    #[test]
    fn the_pace_limits_bytes_and_requests() {
        assert_eq!(pause(16 << 20, 8), Duration::from_secs(2));
        assert_eq!(pause(10, 0), Duration::from_millis(250));
    }
}
