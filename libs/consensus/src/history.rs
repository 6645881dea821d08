//! Which term wrote which part of a log. Each term has one leader, so two logs with a term in
//! common are equal up to where one of them leaves that term.

use serde::{Deserialize, Serialize};
use types::{Lsn, Term};

/// Most terms that a history names: 16 bytes each, written once per election. A leader drops the
/// oldest beyond that. A member whose history has no term in common with the leader's keeps only
/// the WAL that it knows to be committed.
pub const HISTORY_LEN_MAX: usize = 1024;

/// Where a term begins in a log. The term wrote from `start_lsn` to the start of the next term, or
/// to the log's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TermStart {
    /// The term that wrote it.
    pub term: Term,
    /// Where it begins.
    pub start_lsn: Lsn,
}

/// Committed WAL, as the pageserver or the archive knows it: everything up to `lsn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Committed {
    /// Its end: a record boundary.
    pub lsn: Lsn,
    /// The term that wrote the last record before it.
    pub term: Term,
}

/// The terms of one log, oldest first: terms ascend, starts do not descend. There is at least one.
///
/// A member's history may name terms past the end of its WAL: it has accepted a leader's log whose
/// bytes are still to come.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct History(Vec<TermStart>);

/// A list of term starts that no log can have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// See [`HISTORY_LEN_MAX`].
    #[error("a history has 1 to {HISTORY_LEN_MAX} terms, not {0}")]
    Length(usize),
    /// Terms must ascend, and starts must not descend.
    #[error("term start {0} is not older than the next")]
    Order(usize),
}

impl History {
    /// The history of a timeline that has not been written to yet.
    pub fn new(start_lsn: Lsn) -> History {
        History(vec![TermStart { term: Term(0), start_lsn }])
    }

    /// The history that consists of `term_starts`; an error if they are too many or out of order.
    pub fn from_term_starts(term_starts: Vec<TermStart>) -> Result<History, HistoryError> {
        if !(1..=HISTORY_LEN_MAX).contains(&term_starts.len()) {
            return Err(HistoryError::Length(term_starts.len()));
        }

        match term_starts
            .windows(2)
            .position(|pair| pair[0].term >= pair[1].term || pair[0].start_lsn > pair[1].start_lsn)
        {
            Some(at) => Err(HistoryError::Order(at)),
            None => Ok(History(term_starts)),
        }
    }

    /// The starts of all terms, oldest first.
    pub fn term_starts(&self) -> &[TermStart] {
        &self.0
    }

    /// The start of the newest term.
    pub fn newest(&self) -> TermStart {
        self.0.last().copied().unwrap_or_else(|| unreachable!("a history has a term"))
    }

    /// The term of the newest WAL in a log that ends at `flush_lsn`. A term that begins right
    /// there counts: its leader's log is complete up to its own beginning. Zero if the history
    /// begins later.
    pub fn last_log_term(&self, flush_lsn: Lsn) -> Term {
        self.0
            .iter()
            .rev()
            .find(|term_start| term_start.start_lsn <= flush_lsn)
            .map_or(Term(0), |term_start| term_start.term)
    }

    /// Whether the log that ends at `end` holds what is known to be committed. Its length alone
    /// says nothing: a deposed leader may have written a longer one (hazard H-N3).
    pub fn contains_committed(&self, end: Lsn, committed: Committed) -> bool {
        // The oldest terms may have been dropped from the history. A log that has the newer terms
        // has their WAL, too.
        let last_term_start =
            self.0.iter().rev().find(|term_start| term_start.start_lsn < committed.lsn);
        committed.lsn <= end
            && last_term_start.is_none_or(|term_start| term_start.term == committed.term)
    }

    /// The history of a new leader whose log is ours up to `end`.
    pub fn succeeded_by(&self, term: Term, end: Lsn) -> History {
        let mut term_starts: Vec<TermStart> =
            self.0.iter().copied().filter(|term_start| term_start.start_lsn <= end).collect();
        assert!(
            term_starts.last().is_none_or(|term_start| term_start.term < term),
            "term {term} after {term_starts:?}"
        );

        term_starts.push(TermStart { term, start_lsn: end });
        let surplus = term_starts.len().saturating_sub(HISTORY_LEN_MAX);
        History(term_starts.split_off(surplus))
    }

    /// How far our log, which ends at `flush_lsn`, is also `leader`'s; `None` if the histories
    /// share no term.
    pub fn common_end(&self, flush_lsn: Lsn, leader: &History) -> Option<Lsn> {
        let end_of = |history: &History, index: usize| {
            history.0.get(index + 1).map_or(Lsn::MAX, |next| next.start_lsn)
        };

        let newest_common_term =
            self.0.iter().enumerate().rev().find_map(|(our_index, term_start)| {
                let their_index =
                    leader.0.binary_search_by_key(&term_start.term, |other| other.term).ok()?;
                (leader.0[their_index] == *term_start).then_some((our_index, their_index))
            });
        let (our_index, their_index) = newest_common_term?;
        Some(flush_lsn.min(end_of(self, our_index)).min(end_of(leader, their_index)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(term_starts: &[(u64, u64)]) -> History {
        History::from_term_starts(
            term_starts
                .iter()
                .map(|(term, start)| TermStart { term: Term(*term), start_lsn: Lsn(*start) })
                .collect(),
        )
        .unwrap()
    }

    #[test]
    fn logs_are_equal_until_one_leaves_the_common_term() {
        let ours = history(&[(0, 10), (1, 10), (3, 50)]);
        let end = |leader: &[(u64, u64)], flush: u64| {
            ours.common_end(Lsn(flush), &history(leader)).map(|lsn| lsn.0)
        };

        assert_eq!(
            end(&[(0, 10), (1, 10), (3, 50), (4, 90)], 80),
            Some(80),
            "the leader has all of it"
        );
        assert_eq!(
            end(&[(0, 10), (1, 10), (3, 50), (4, 70)], 80),
            Some(70),
            "term 3 wrote on after the leader's copy ended"
        );
        assert_eq!(
            end(&[(0, 10), (1, 10), (4, 60)], 80),
            Some(50),
            "the leader has nothing of term 3"
        );
        assert_eq!(end(&[(0, 10), (1, 10), (4, 40)], 80), Some(40), "nor the end of term 1");
        assert_eq!(end(&[(0, 10), (1, 10), (4, 40)], 30), Some(30), "we have less than both");
        assert_eq!(end(&[(7, 100), (8, 120)], 80), None);
    }

    #[test]
    fn a_term_counts_from_its_very_beginning() {
        let log = history(&[(0, 10), (2, 30), (5, 60)]);
        assert_eq!(log.last_log_term(Lsn(29)), Term(0));
        assert_eq!(log.last_log_term(Lsn(30)), Term(2));
        assert_eq!(log.last_log_term(Lsn(60)), Term(5));
        assert_eq!(log.succeeded_by(Term(6), Lsn(40)), history(&[(0, 10), (2, 30), (6, 40)]));
    }

    #[test]
    fn longer_is_not_newer() {
        // Term 2 wrote up to 400 on a member that was cut off; term 3 committed 120 to 250 on the
        // others.
        let stale = history(&[(0, 10), (1, 10), (2, 100)]);
        let newest = history(&[(0, 10), (1, 10), (2, 100), (3, 120)]);
        let committed = |lsn, term| Committed { lsn: Lsn(lsn), term: Term(term) };

        assert!(!stale.contains_committed(Lsn(400), committed(250, 3)));
        assert!(
            newest.contains_committed(Lsn(250), committed(250, 3))
                && !newest.contains_committed(Lsn(249), committed(250, 3))
        );
        assert!(
            stale.contains_committed(Lsn(400), committed(120, 2))
                && stale.contains_committed(Lsn(400), committed(10, 0))
        );
    }

    #[test]
    fn histories_stay_short() {
        let mut log = History::new(Lsn(8));
        for term in 1..3000 {
            log = log.succeeded_by(Term(term), Lsn(8 * term));
        }

        assert_eq!(log.term_starts().len(), HISTORY_LEN_MAX);
        assert_eq!(log.newest(), TermStart { term: Term(2999), start_lsn: Lsn(8 * 2999) });
    }

    #[test]
    fn disorder_is_refused() {
        let term_start = |term, start| TermStart { term: Term(term), start_lsn: Lsn(start) };
        assert_eq!(History::from_term_starts(vec![]), Err(HistoryError::Length(0)));
        assert_eq!(
            History::from_term_starts(vec![term_start(1, 8), term_start(1, 9)]),
            Err(HistoryError::Order(0))
        );
        assert_eq!(
            History::from_term_starts(vec![term_start(1, 8), term_start(2, 16), term_start(3, 8)]),
            Err(HistoryError::Order(1))
        );
    }
}
