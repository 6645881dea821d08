//! Adds up what each project uses: the bytes that it stores, the WAL that it has written, and the
//! time for which its endpoints have run.
//!
//! WAL is counted from positions, which are saved together with the sums. So an older state counts
//! the same WAL once more from where it was, and ends at the same sums.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::Catalog;
use catalog::branch::{Branch, Stage};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::{Lsn, TimelineId};

/// The objects of a timeline are measured this often while it is written, in seconds.
const BUSY_INTERVAL: u64 = 60;
/// It counts as written for this long afterwards, while uploads and merges follow.
const BUSY_FOR: u64 = 180;
/// At other times only garbage collection changes them.
const IDLE_INTERVAL: u64 = 24 * 3600;

/// What a project has used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Its objects in the store, as they were measured last.
    pub stored_bytes: u64,
    /// All WAL of all its branches, deleted ones included.
    pub wal_bytes: u64,
    /// For how long its endpoints have accepted connections, all added up.
    pub compute_millis: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Counted {
    project: u32,
    /// Its WAL is counted up to here.
    lsn: Lsn,
    stored_bytes: u64,
    /// In seconds since 1970.
    written_at: i64,
    measured_at: i64,
}

/// The usage of all projects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meter {
    /// By the project's number, which is never used again. The first project has 0.
    projects: BTreeMap<u32, Totals>,
    timelines: BTreeMap<TimelineId, Counted>,
    /// Whether it has been brought up to date since it was loaded.
    #[serde(skip)]
    pub is_current: bool,
}

/// The number under which a project is counted.
pub fn number(catalog: &Catalog, project: &str) -> u32 {
    catalog.projects.get(project).map_or(0, |project| project.number)
}

impl Meter {
    /// What a project has used; `None` if it was never used.
    pub fn of(&self, catalog: &Catalog, project: &str) -> Option<Totals> {
        self.projects.get(&number(catalog, project)).copied()
    }

    /// What all projects have used, by their [numbers](number).
    pub fn totals(&self) -> &BTreeMap<u32, Totals> {
        &self.projects
    }

    /// The bytes that a branch's present timeline has stored, and the WAL that it has written.
    pub fn of_branch(&self, branch: &Branch) -> Option<(u64, u64)> {
        let counted = self.timelines.get(&branch.timeline_id)?;
        Some((counted.stored_bytes, counted.lsn.0.saturating_sub(branch.start_lsn.0)))
    }

    /// Notes that the WAL of a timeline is committed up to `lsn`.
    pub fn note_wal(&mut self, catalog: &Catalog, timeline: &Branch, lsn: Lsn, now: Timestamp) {
        let project = number(catalog, timeline.project());
        let counted = self.timelines.entry(timeline.timeline_id).or_insert(Counted {
            project,
            lsn: timeline.start_lsn,
            stored_bytes: 0,
            written_at: now.as_second(),
            measured_at: 0,
        });

        let totals = self.projects.entry(project).or_default();
        if lsn > counted.lsn {
            totals.wal_bytes += lsn.bytes_since(counted.lsn);
            (counted.lsn, counted.written_at) = (lsn, now.as_second());
        }
    }

    /// Notes that an endpoint of a branch has run for `time` more.
    pub fn note_compute(&mut self, catalog: &Catalog, branch: &Branch, time: Duration) {
        let totals = self.projects.entry(number(catalog, branch.project())).or_default();
        totals.compute_millis += time.as_millis() as u64;
    }

    /// Continues from `newer` in place of `base`, from which this meter has begun. Its WAL has to
    /// be counted again.
    pub fn rebase(&mut self, base: &Meter, mut newer: Meter) {
        for (number, totals) in &self.projects {
            let before = base.projects.get(number).map_or(0, |base| base.compute_millis);
            newer.projects.entry(*number).or_default().compute_millis +=
                totals.compute_millis.saturating_sub(before);
        }
        *self = newer;
    }

    /// The timelines whose objects should be measured, those that have waited longest first.
    pub fn due(&self, now: Timestamp) -> Vec<TimelineId> {
        let is_due = |(_, counted): &(_, &Counted)| {
            let is_busy = counted.measured_at < counted.written_at + BUSY_FOR as i64;
            let interval = if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL };
            // The clock may have been set back.
            now.as_second().abs_diff(counted.measured_at) >= interval
        };
        let mut due = Vec::from_iter(self.timelines.iter().filter(is_due));
        due.sort_by_key(|(_, counted)| counted.measured_at);
        due.into_iter().map(|(id, _)| *id).collect()
    }

    /// Notes what the objects of a timeline take.
    pub fn note_stored(&mut self, id: TimelineId, bytes: u64, now: Timestamp) {
        let Some(counted) = self.timelines.get_mut(&id) else { return };
        let totals = self.projects.entry(counted.project).or_default();
        totals.stored_bytes = totals.stored_bytes.saturating_sub(counted.stored_bytes) + bytes;
        (counted.stored_bytes, counted.measured_at) = (bytes, now.as_second());
    }

    /// Takes each timeline's bytes from a project that has lost it, and gives them to the one that
    /// has it after a refresh. Forgets the projects that are gone.
    pub fn follow(&mut self, catalog: &Catalog) {
        let projects = &mut self.projects;
        self.timelines.retain(|id, counted| {
            let timeline = catalog.branches.get(*id).filter(|own| own.stage != Stage::Gone);
            let present = timeline.map(|own| number(catalog, own.project()));
            let former = counted.project;
            if present == Some(former) {
                return true;
            }
            let totals = projects.entry(former).or_default();
            totals.stored_bytes = totals.stored_bytes.saturating_sub(counted.stored_bytes);
            if former != 0 && catalog.projects.all().all(|own| own.number != former) {
                projects.remove(&former);
            }
            let Some(present) = present else { return false };
            projects.entry(present).or_default().stored_bytes += counted.stored_bytes;
            counted.project = present;
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use catalog::DEFAULT_PROJECT;
    use catalog::testing::{add_project, catalog};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + second).unwrap()
    }

    #[test]
    fn a_deleted_branch_takes_its_bytes_with_it_and_leaves_its_wal_counted() {
        let mut catalog = catalog();
        let mut meter = Meter::default();
        add_project(&mut catalog, "shop", TimelineId([9; 16])).unwrap();
        for (name, written) in [("main", 50), ("main", 20), ("test", 7), ("shop:main", 1000)] {
            let branch = catalog.branch(name).unwrap();
            meter.note_wal(&catalog, branch, Lsn(branch.start_lsn.0 + written), at(0));
            meter.note_stored(branch.timeline_id, written, at(0));
        }
        let bytes = |meter: &Meter, catalog: &Catalog, project| {
            meter.of(catalog, project).map(|totals| (totals.stored_bytes, totals.wal_bytes))
        };
        assert_eq!(bytes(&meter, &catalog, DEFAULT_PROJECT), Some((27, 57)));
        assert_eq!(bytes(&meter, &catalog, "shop"), Some((1000, 1000)));

        catalog.branches.remove(catalog.branch("test").unwrap().timeline_id);
        meter.follow(&catalog);
        assert_eq!(bytes(&meter, &catalog, DEFAULT_PROJECT), Some((20, 57)));

        catalog.branches.change(TimelineId([9; 16]), |moved| moved.name = "copy".into());
        meter.follow(&catalog);
        assert_eq!(bytes(&meter, &catalog, DEFAULT_PROJECT), Some((1020, 57)));
        assert_eq!(bytes(&meter, &catalog, "shop"), Some((0, 1000)));
    }

    #[test]
    fn a_timeline_is_measured_for_a_while_after_a_write_and_then_daily() {
        let catalog = catalog();
        let mut meter = Meter::default();
        let main = catalog.branch("main").unwrap();
        meter.note_wal(&catalog, main, main.start_lsn, at(0));

        let measured = (0..90_000).step_by(20).filter(|second| {
            let due = meter.due(at(*second));
            due.iter().for_each(|id| meter.note_stored(*id, 1, at(*second)));
            !due.is_empty()
        });
        assert_eq!(Vec::from_iter(measured), [0, 60, 120, 180, 86_580]);
    }

    #[test]
    fn what_the_last_controller_saves_late_is_added_to_what_was_counted_since() {
        let catalog = catalog::testing::catalog();
        let after = |meter: &Meter, seconds| {
            let mut meter = meter.clone();
            meter.note_compute(
                &catalog,
                catalog.branch("main").unwrap(),
                Duration::from_secs(seconds),
            );
            meter
        };
        let base = after(&Meter::default(), 100);
        let mut meter = after(&base, 3);
        meter.rebase(&base, after(&base, 20));
        assert_eq!(meter.of(&catalog, "default").unwrap().compute_millis, 123_000);
    }
}
