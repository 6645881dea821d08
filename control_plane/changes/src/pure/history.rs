//! The timelines that hold a branch's WAL, and the names of its commits.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use archive::Stretch;
use types::{Lsn, Major, PgTimelineId};

/// Postgres's number of a timeline, and where a commit record begins there: `3-016B3748`. The id of
/// a transaction would not do, since those repeat after a restore (hazard H-R7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitName {
    /// The timeline.
    pub timeline: PgTimelineId,
    /// The start of the record.
    pub lsn: Lsn,
}

impl fmt::Display for CommitName {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(output, "{}-{:08X}", self.timeline.0, self.lsn.0)
    }
}

impl FromStr for CommitName {
    type Err = String;

    fn from_str(text: &str) -> Result<CommitName, String> {
        let parse = |(timeline, lsn): (&str, &str)| {
            let lsn = u64::from_str_radix(lsn, 16).ok().filter(|_lsn| lsn.len() >= 8)?;
            Some(CommitName { timeline: PgTimelineId(timeline.parse().ok()?), lsn: Lsn(lsn) })
        };
        text.trim().split_once('-').and_then(parse).ok_or_else(|| {
            format!(
                "'{text}' is not the name of a commit, like 1-016B3748: 'varve commits' lists them"
            )
        })
    }
}

/// Where a branch's WAL is.
#[derive(Clone, Debug)]
pub struct History {
    /// Its ancestors, the oldest first, and then its own timeline.
    pub stretches: Vec<Stretch>,
    /// The end of what is committed.
    pub end: Lsn,
    /// No transaction was open where the first stretch begins.
    pub begins_idle: bool,
    /// The major that has written it.
    pub major: Major,
    /// Bytes in a segment.
    pub segment_size: u32,
}

impl History {
    /// Each timeline with the part of the branch's WAL that it has.
    pub fn parts(&self) -> impl Iterator<Item = (Stretch, Range<Lsn>)> {
        let ends = self.stretches.iter().skip(1).map(|next| next.start_lsn).chain([self.end]);
        self.stretches.iter().zip(ends).map(|(own, end)| (*own, own.start_lsn..end))
    }

    /// The timeline that has the byte at `lsn`, with its part.
    pub fn part_at(&self, lsn: Lsn) -> Option<(Stretch, Range<Lsn>)> {
        self.parts().find(|(_, part)| part.contains(&lsn))
    }

    /// Whether that name could be one of its commits.
    pub fn covers(&self, name: CommitName) -> bool {
        self.part_at(name.lsn).is_some_and(|(own, _)| own.pg_timeline_id == name.timeline)
    }

    /// Where its own timeline begins.
    pub fn branch_point(&self) -> Lsn {
        self.stretches.last().map_or(self.end, |own| own.start_lsn)
    }

    /// The end of the WAL that it shares with `other`, if they have a past in common.
    pub fn fork(&self, other: &History) -> Option<Lsn> {
        let in_other = |(own, part): (Stretch, Range<Lsn>)| {
            let (_, theirs) = other.parts().find(|(one, _)| one.timeline_id == own.timeline_id)?;
            Some(part.end.min(theirs.end))
        };
        self.parts().filter_map(in_other).last()
    }
}

#[cfg(test)]
mod tests {
    use types::TimelineId;

    use super::*;

    fn history(starts: &[(u8, u64)], end: u64) -> History {
        let stretch = |(number, start): &(u8, u64)| Stretch {
            timeline_id: TimelineId([*number; 16]),
            pg_timeline_id: PgTimelineId((*number).into()),
            start_lsn: Lsn(*start),
        };
        let stretches = starts.iter().map(stretch).collect();
        History { stretches, end: Lsn(end), begins_idle: true, major: Major::V17, segment_size: 1 }
    }

    #[test]
    fn a_name_is_read_back_and_nothing_else_is_one() {
        let name = CommitName { timeline: PgTimelineId(3), lsn: Lsn(0x16B_3748) };
        assert_eq!(" 3-016b3748".parse(), Ok(name));
        assert_eq!(name.to_string().parse(), Ok(name));
        for text in ["", "3", "3-16B", "0/16B3748", "2026-11-22", "-1-016B3748", "3-016B374Z"] {
            assert!(text.parse::<CommitName>().is_err(), "{text}");
        }
    }

    /// Hazard H-R7.
    #[test]
    fn what_a_timeline_has_written_after_a_branch_left_it_is_not_that_branchs() {
        let restored = history(&[(1, 10), (2, 50)], 90);
        let name = |timeline, lsn| CommitName { timeline: PgTimelineId(timeline), lsn: Lsn(lsn) };
        let names = [name(1, 49), name(1, 50), name(2, 50), name(2, 49), name(2, 90)];
        assert_eq!(names.map(|name| restored.covers(name)), [true, false, true, false, false]);
    }

    #[test]
    fn two_histories_part_where_the_first_of_them_leaves_their_last_common_timeline() {
        let child = history(&[(1, 10), (2, 50), (3, 70)], 90);
        for (other, fork) in [
            (history(&[(1, 10)], 99), Some(50)),
            (history(&[(1, 10), (4, 30)], 99), Some(30)),
            (history(&[(1, 10), (2, 50), (4, 60)], 99), Some(60)),
            (history(&[(2, 50), (4, 80)], 99), Some(70)),
            (history(&[(5, 10)], 99), None),
        ] {
            assert_eq!([child.fork(&other), other.fork(&child)], [fork.map(Lsn); 2]);
        }
    }
}
