//! At which LSN a read is answered. Pure rules, without pages, time or IO.
//!
//! A request says: what I ask for has not changed after `not_modified_since`, and I must see
//! nothing newer than `read_lsn`. Every LSN in between gives the right answer. So a read waits for
//! ingest only if not even `not_modified_since` is ingested. And a compute that has lost its term
//! without knowing it never sees its successor's pages (hazards H-P11, H-D6).

use types::Lsn;

/// The LSNs at which a read may be answered, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval {
    not_modified_since: Lsn,
    read_lsn: Lsn,
}

impl Interval {
    /// `None` if no LSN is inside.
    pub fn new(not_modified_since: Lsn, read_lsn: Lsn) -> Option<Interval> {
        (not_modified_since <= read_lsn).then_some(Interval { not_modified_since, read_lsn })
    }

    /// WAL up to here must be ingested before there can be an answer.
    pub fn not_modified_since(self) -> Lsn {
        self.not_modified_since
    }

    /// Whether there can be an answer, given how far WAL is ingested.
    pub fn is_answerable(self, ingest_lsn: Lsn) -> bool {
        self.not_modified_since <= ingest_lsn
    }

    /// The newest LSN inside that is ingested. Only for an interval that [is
    /// answerable](Interval::is_answerable).
    pub fn newest(self, ingest_lsn: Lsn) -> Lsn {
        self.read_lsn.min(ingest_lsn)
    }
}

/// Groups reads so that as few LSNs as possible answer all of them: storage is searched once per
/// LSN. Each group has its LSN and its reads by index. All intervals must be answerable.
///
/// Taken in the order of their upper ends, each read joins the current group if the group's LSN is
/// inside its interval. That is the best possible: the first read of each group shares no LSN with
/// the first read of any other.
pub fn group_by_lsn(intervals: &[Interval], ingest_lsn: Lsn) -> Vec<(Lsn, Vec<usize>)> {
    let mut by_upper_end: Vec<usize> = (0..intervals.len()).collect();
    by_upper_end.sort_by_key(|index| intervals[*index].read_lsn);

    let mut groups: Vec<(Lsn, Vec<usize>)> = Vec::new();
    for index in by_upper_end {
        match groups.last_mut() {
            Some((lsn, members)) if intervals[index].not_modified_since <= *lsn => {
                members.push(index)
            }
            _ => groups.push((intervals[index].newest(ingest_lsn), vec![index])),
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intervals(ends: &[(u64, u64)]) -> Vec<Interval> {
        ends.iter().map(|(from, to)| Interval::new(Lsn(*from), Lsn(*to)).unwrap()).collect()
    }

    #[test]
    fn a_read_never_waits_for_wal_that_it_does_not_need() {
        // A primary far ahead of ingest: its page has not changed since 10, and 100 is ingested.
        let reads = intervals(&[(10, 500), (101, 500)]);
        assert_eq!([reads[0], reads[1]].map(|read| read.is_answerable(Lsn(100))), [true, false]);
        assert_eq!(group_by_lsn(&reads[..1], Lsn(100)), [(Lsn(100), vec![0])]);
    }

    #[test]
    fn nobody_sees_the_future() {
        assert_eq!(group_by_lsn(&intervals(&[(10, 50)]), Lsn(100)), [(Lsn(50), vec![0])]);
        assert_eq!(Interval::new(Lsn(51), Lsn(50)), None);
    }

    #[test]
    fn requests_of_one_compute_share_an_lsn() {
        // The commit LSN moved on while they were sent.
        assert_eq!(
            group_by_lsn(&intervals(&[(10, 80), (10, 70), (20, 90), (75, 95)]), Lsn(100)),
            [(Lsn(70), vec![1, 0, 2]), (Lsn(95), vec![3])]
        );
    }

    proptest::proptest! {
        #[test]
        fn every_read_is_answered_once_and_inside_its_interval(ends: Vec<(u8, u8)>, ingest: u8) {
            let ingest_lsn = Lsn(u64::from(ingest));
            let ends: Vec<(u64, u64)> =
                ends.iter().map(|(a, b)| (u64::from(*a.min(b)), u64::from(*a.max(b)))).collect();
            let mut intervals = intervals(&ends);
            intervals.retain(|interval| interval.is_answerable(ingest_lsn));

            let mut answered = Vec::new();
            for (lsn, members) in group_by_lsn(&intervals, ingest_lsn) {
                for index in members {
                    let Interval { not_modified_since, read_lsn } = intervals[index];
                    proptest::prop_assert!(
                        not_modified_since <= lsn && lsn <= read_lsn && lsn <= ingest_lsn
                    );
                    answered.push(index);
                }
            }

            answered.sort_unstable();
            proptest::prop_assert_eq!(answered, (0..intervals.len()).collect::<Vec<_>>());
        }
    }
}
