//! The retention period: the one place that decides which history a timeline may drop. Pure rules,
//! without clock or IO.
//!
//! Age is counted in seconds for which the cluster has run (`cluster_age.rs`), never by dates, so
//! no step of a clock erases or freezes history (hazard H-S18). Now and then a timeline notes a
//! [`Mark`]: at this age the object store had everything up to this LSN.
//!
//! ```text
//!  -- dropped --|-- kept for leases --|---- inside the period ----|-- not uploaded --|
//!             cutoff             oldest mark   later marks   remote_consistent_lsn   ingest_lsn
//! ```
//! The newest mark that is older than the retention period is the *oldest* one: users are promised
//! everything from there on. The cutoff follows it as far as leases allow. What branches depend on
//! is kept by storage itself.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::Lsn;

/// Marks in one retention period: half a percent of the period is kept too long, for some 15 KB of
/// attributes.
const MARKS: u64 = 200;
/// A sleeping timeline is woken at most this often in one retention period.
const WAKINGS: u64 = 10;
/// The age of the pageserver that takes a timeline over may have been read this long before.
const HAND_OVER_SECONDS: u64 = 60;

/// At `age` the object store had everything up to `lsn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Whole seconds for which the cluster had run.
    pub age: u64,
    /// A `remote_consistent_lsn`: no crash takes it back.
    pub lsn: Lsn,
    /// What the clock showed. It names the oldest moment to people, and never decides what is kept.
    pub time: Timestamp,
}

/// What a timeline's manifest says about its history. A timeline of the first release begins with
/// the default, so all that it has gets one full retention period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    /// The length of the retention period in seconds; `None` for the cluster's.
    pub seconds: Option<u64>,
    /// The version of the catalog from which `seconds` comes; `None` if that is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catalog_version: Option<u64>,
    /// When the branch was made; `None` for imports and branches of the first release.
    pub born_at: Option<Timestamp>,
    /// The newest mark that has left the retention period; `None` while the period reaches back to
    /// the timeline's beginning.
    pub oldest: Option<Mark>,
    /// The marks inside the retention period, oldest first.
    marks: Vec<Mark>,
    /// Archived WAL before this LSN may be deleted.
    pub wal_cutoff: Lsn,
    /// WAL from the segment of this LSN on is needed by replication slots that only the primary has
    /// files of; zero if there are none.
    pub slots_lsn: Lsn,
    /// The number of the move that has brought it to the pageserver by whose age the marks go.
    #[serde(skip_serializing_if = "Option::is_none")]
    moved_with: Option<u64>,
}

impl Retention {
    /// The retention of a new branch.
    pub fn of_branch(seconds: Option<u64>, birth: Mark) -> Retention {
        Retention { seconds, born_at: Some(birth.time), marks: vec![birth], ..Retention::default() }
    }

    /// Sets the length of the retention period, unless the request is based on an older catalog
    /// than the current length is (hazard H-S81). In that case the error is the current length's
    /// version. A request without a version always counts: it comes from an earlier release, or the
    /// catalog has been rolled back.
    pub fn set_seconds(
        &mut self,
        seconds: Option<u64>,
        catalog_version: Option<u64>,
    ) -> Result<(), u64> {
        if let Some(newest) = self.catalog_version
            && catalog_version.is_some_and(|version| version < newest)
        {
            return Err(newest);
        }

        self.seconds = seconds;
        self.catalog_version = catalog_version;
        Ok(())
    }

    /// Turns the marks from the age `own` into the age `next` of another pageserver. They only get
    /// younger by that. Fails with the number of a move that is not older than this `number`.
    pub fn hand_over(&mut self, number: u64, own: u64, next: u64) -> Result<(), u64> {
        if let Some(newer) = self.moved_with.filter(|last| *last >= number) {
            return Err(newer);
        }
        self.moved_with = Some(number);
        for mark in &mut self.marks {
            // A move that has waited for the object store also finds marks from after `own`.
            let latest = next.saturating_add(HAND_OVER_SECONDS);
            mark.age = latest.saturating_add(mark.age).saturating_sub(own);
        }
        Ok(())
    }

    /// Forgets the ages and versions of the cluster that it comes from. Its marks count as made
    /// when the timeline is next opened.
    pub fn begin_anew(&mut self) {
        (self.catalog_version, self.moved_with) = (None, None);
        self.marks.iter_mut().for_each(|mark| mark.age = u64::MAX);
    }

    /// Whether it is time to [add](Retention::add) a mark, in a retention period of `seconds`.
    pub fn wants_mark(&self, age: u64, seconds: u64) -> bool {
        self.marks.last().is_none_or(|last| age >= last.age.saturating_add(mark_spacing(seconds)))
    }

    /// Adds a mark, unless nothing was uploaded since the last one. The new mark replaces one that
    /// came early, so marks stay few.
    pub fn add(&mut self, mark: Mark, seconds: u64) {
        if self.marks.last().or(self.oldest.as_ref()).is_some_and(|last| last.lsn >= mark.lsn) {
            return;
        }

        if let [.., before, last] = self.marks[..]
            && last.age < before.age.saturating_add(mark_spacing(seconds))
        {
            self.marks.pop();
        }
        self.marks.push(mark);
    }

    /// Advances a retention period of `seconds` to `age`.
    pub fn move_to(&mut self, age: u64, seconds: u64) {
        // A crash takes the cluster's age back to what was saved last. Whatever a mark says, it was
        // made by now.
        self.marks.iter_mut().for_each(|mark| mark.age = mark.age.min(age));
        let outside = self.marks.partition_point(|mark| leaves_at(mark, seconds) <= age);
        self.oldest = self.marks.drain(..outside).next_back().or(self.oldest);
    }

    /// The age at which a timeline that falls asleep at `age` has history to drop; `None` if it
    /// never will.
    pub fn next_due(&self, age: u64, seconds: u64) -> Option<u64> {
        let first = leaves_at(self.marks.first()?, seconds);
        let last = leaves_at(self.marks.last()?, seconds);
        Some(first.max(age.saturating_add(seconds / WAKINGS)).min(last))
    }

    /// The LSN before which pages may be dropped; `None` while everything stays.
    ///
    /// Never beyond `remote_consistent_lsn`, where the timeline resumes after a crash. Never before
    /// `origin`: a branch with a cutoff does not read its ancestor's past any more.
    pub fn cutoff(
        &self,
        origin: Lsn,
        remote_consistent_lsn: Lsn,
        leases: impl IntoIterator<Item = Lsn>,
    ) -> Option<Lsn> {
        let cutoff = leases.into_iter().fold(self.oldest?.lsn.min(remote_consistent_lsn), Lsn::min);
        (cutoff >= origin).then_some(cutoff)
    }
}

fn mark_spacing(seconds: u64) -> u64 {
    seconds.div_ceil(MARKS).max(1)
}

/// Ages are rounded down, so a mark may be up to a second younger than it says.
fn leaves_at(mark: &Mark, seconds: u64) -> u64 {
    mark.age.saturating_add(seconds).saturating_add(1)
}

/// The interval of the work that a retention period of `seconds` waits for: uploads and deletions.
/// Each of them extends a short period by a sixteenth.
pub fn work_interval(seconds: u64) -> Duration {
    Duration::from_secs((seconds / 16).clamp(1, 60))
}

/// How often an idle timeline asks again who needs the WAL from before its retention period. Each
/// time costs two requests to the object store.
pub fn held_wal_interval(seconds: u64) -> Duration {
    Duration::from_secs((seconds / 16).clamp(1, 900))
}

/// How long history waits for a reader that is to come back. Computes try to connect once a second.
pub fn lease_grace(seconds: u64) -> Duration {
    Duration::from_secs((seconds / 16).clamp(10, 600))
}

/// Where a history begins after garbage collection has dropped its oldest part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Edge {
    /// The oldest position that is promised.
    pub lsn: Lsn,
    /// A moment by which that position had been written, if one is known.
    pub time: Option<Timestamp>,
}

/// The edge of a timeline's history; `None` if all is there back to the import (hazard H-S14).
///
/// `lineage` is the origin and retention of the timeline, then of its ancestors. An ancestor whose
/// retention period has passed a branch point keeps that point and nothing before it.
pub fn edge(lineage: &[(Lsn, Retention)]) -> Option<Edge> {
    let mut branch_point = Edge { lsn: Lsn::MAX, time: None };
    for (origin, retention) in lineage {
        if let Some(oldest) = retention.oldest {
            let time = branch_point.time.map(|born_at| born_at.min(oldest.time));
            return Some(if oldest.lsn <= branch_point.lsn {
                Edge { lsn: oldest.lsn, time: time.or(Some(oldest.time)) }
            } else {
                Edge { lsn: branch_point.lsn, time }
            });
        }
        branch_point = Edge { lsn: branch_point.lsn.min(*origin), time: retention.born_at };
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mark(age: u64, lsn: u64) -> Mark {
        Mark { age, lsn: Lsn(lsn), time: Timestamp::from_second(age as i64).unwrap() }
    }

    fn passed(oldest: Mark) -> Retention {
        Retention { oldest: Some(oldest), ..Retention::default() }
    }

    #[test]
    fn the_cutoff_waits_for_age_leases_and_the_upload() {
        let mut retention = Retention::of_branch(None, mark(10, 100));
        retention.add(mark(20, 200), 60);
        let cutoff = |retention: &Retention, remote, leases: &[u64]| {
            retention.cutoff(Lsn(100), Lsn(remote), leases.iter().copied().map(Lsn))
        };

        retention.move_to(70, 60);
        assert_eq!((cutoff(&retention, 900, &[]), retention.next_due(20, 60)), (None, Some(71)));

        retention.move_to(71, 60);
        assert_eq!(cutoff(&retention, 900, &[]), Some(Lsn(100)));

        retention.move_to(81, 60);
        assert_eq!(
            (cutoff(&retention, 900, &[300]), retention.next_due(81, 60)),
            (Some(Lsn(200)), None)
        );
        assert_eq!(cutoff(&retention, 900, &[300, 150]), Some(Lsn(150)));
        assert_eq!(cutoff(&retention, 120, &[]), Some(Lsn(120)));
        assert_eq!(cutoff(&retention, 900, &[99]), None, "somebody reads the ancestor's past");

        retention.move_to(82, u64::MAX);
        assert_eq!(retention.oldest, Some(mark(20, 200)), "a longer window brings nothing back");
    }

    #[test]
    fn an_upgraded_timeline_keeps_all_for_one_retention() {
        let mut retention: Retention = serde_json::from_str("{}").unwrap();
        retention.add(mark(5000, 700), 60);
        retention.move_to(5060, 60);
        assert_eq!(retention.oldest, None);
        retention.move_to(5061, 60);
        assert_eq!(retention.oldest, Some(mark(5000, 700)));
    }

    #[test]
    fn a_lost_age_does_not_freeze_history() {
        let mut retention = Retention::of_branch(None, mark(1_000_000, 100));
        retention.move_to(0, 60);
        retention.move_to(61, 60);
        assert!(retention.oldest.is_some());
    }

    #[test]
    fn a_branch_reaches_back_as_far_as_its_ancestors_do() {
        let branch = Retention::of_branch(None, mark(50, 500));
        let edge_of = |own: &Retention, parent: Retention| {
            let edge = edge(&[(Lsn(500), own.clone()), (Lsn(1), parent)])?;
            Some((edge.lsn.0, edge.time.map(Timestamp::as_second)))
        };

        assert_eq!(edge_of(&branch, Retention::default()), None);
        assert_eq!(edge_of(&branch, passed(mark(30, 300))), Some((300, Some(30))));
        assert_eq!(edge_of(&branch, passed(mark(90, 900))), Some((500, Some(50))));
        assert_eq!(edge_of(&Retention::default(), passed(mark(90, 900))), Some((500, None)));
        assert_eq!(edge_of(&passed(mark(60, 600)), Retention::default()), Some((600, Some(60))));
    }

    proptest! {
        /// The LSN is the age at which it was written, and the clock shows any year (hazard H-S18).
        #[test]
        fn what_is_kept_depends_on_age_alone(
            seconds in 0u64..1500,
            steps in prop::collection::vec((any::<bool>(), 0i64..4_000_000_000), 2000),
        ) {
            let mut retention = Retention::default();
            for (age, (falls_asleep, clock)) in (1u64..).zip(steps) {
                if falls_asleep || retention.wants_mark(age, seconds) {
                    let time = Timestamp::from_second(clock).unwrap();
                    retention.add(Mark { time, ..mark(age, age) }, seconds);
                }
                retention.move_to(age, seconds);

                let cutoff = retention.cutoff(Lsn(1), Lsn(age), []);
                prop_assert!(cutoff.is_none_or(|cutoff| age - cutoff.0 > seconds));
                prop_assert!(
                    age - cutoff.unwrap_or_default().0 <= seconds + 2 * mark_spacing(seconds) + 1
                );
                prop_assert!(retention.marks.len() as u64 <= MARKS + 2);
            }
        }
    }

    #[test]
    fn another_pageserver_keeps_history_at_least_as_long_and_an_old_move_is_refused() {
        let birth = Mark { age: 5000, lsn: Lsn(8), time: Timestamp::UNIX_EPOCH };
        for (next, left) in [(1_000_000, 2061), (10, 2991)] {
            let mut retention = Retention::of_branch(None, birth);
            assert_eq!(retention.next_due(6000, 3000), Some(6000 + 2001));
            assert_eq!(retention.hand_over(7, 6000, next), Ok(()));
            assert_eq!(retention.next_due(next, 3000), Some(next + left));
            assert_eq!(retention.hand_over(5, next, 0), Err(7));
        }

        let mut late = Retention::of_branch(None, birth);
        assert_eq!(late.hand_over(7, 1000, 10), Ok(()), "the mark is made 4000 seconds later");
        assert_eq!(late.next_due(4070, 3000), Some(4070 + 3001));
    }
}
