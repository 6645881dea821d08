//! Watches what the state machines do, and compares it with what really is in the logs.

use consensus::{History, Phase};
use types::{Lsn, NodeId, Term};

use super::{Compute, TimelineCopy, World};
use crate::bounds::START;
use crate::disk::records;

impl World {
    /// Keeps the first thing that goes wrong: the others may follow from it.
    pub(super) fn note_fault(&mut self, what: &'static str) {
        self.fault.get_or_insert(what);
    }

    /// Gives a compute that has just won a term its log: that of the vote that it chose, or its own
    /// if it has led before.
    pub(super) fn note_term_start(&mut self, compute: usize) {
        let Compute { core, last_won_term, votes, wal, fetched } = &mut self.computes[compute];
        let Some(history) = core.history() else { return };
        if core.phase() != Phase::Leader || core.term() <= *last_won_term {
            return;
        }

        let start_lsn = history.newest().start_lsn;
        let taken_over = records(Lsn(START), start_lsn).end;
        if *last_won_term == Term(0) {
            // The history shows which vote the compute chose: by the term before its own, and where
            // that term ends. There may be late votes that it did not count.
            let previous_term = history
                .term_starts()
                .iter()
                .rev()
                .nth(1)
                .map_or(Term(0), |term_start| term_start.term);
            let chosen =
                votes.iter().find(|(log_position, _)| *log_position == (previous_term, start_lsn));
            *wal = chosen.map(|(_, wal)| wal.clone()).unwrap_or_default();
        }

        let is_complete = wal.len() >= taken_over;
        // What it had written beyond that belongs to its new term.
        wal.iter_mut().skip(taken_over).for_each(|record| *record = core.term().0);

        *last_won_term = core.term();
        *fetched = None;
        votes.clear();
        self.won_terms.push(core.term());

        if !is_complete {
            self.note_fault("a leader's log is in no vote");
        }
    }

    /// Checks that every node named as a donor has the leader's own records, unless that node has
    /// promised a higher term.
    pub(super) fn check_donors(&mut self, compute: usize, receiver: NodeId, from: Lsn) {
        let Compute { core, wal, .. } = &self.computes[compute];
        let all_agree = core.donors(from, receiver).into_iter().all(|(donor, end)| {
            let Some(copy) = &self.nodes[donor.0 as usize].copy else { return true };
            // A donor whose log was cut for a successor gives less, or nothing: never anything
            // else.
            let asked = records(from, end);
            let given = asked.start.min(copy.disk.wal.len())..asked.end.min(copy.disk.wal.len());
            copy.acceptor.term() != core.term() || copy.disk.wal[given.clone()] == wal[given]
        });

        if !all_agree {
            self.note_fault("a donor has another log");
        }
    }

    /// Records that a compute or a node calls this log committed, and checks it against earlier
    /// commits.
    pub(super) fn note_commit(&mut self, content: &[u64], history: &History) {
        let common_len = content.len().min(self.committed.len());
        if content[..common_len] != self.committed[..common_len] {
            self.note_fault("committed WAL was replaced");
        } else if content.len() > common_len {
            self.committed = content.to_vec();
            self.committed_history = history.clone();
        }
    }

    /// Takes note of what all nodes call committed, and checks that their histories name the true
    /// writer of each record.
    pub(super) fn note_commits(&mut self) {
        for index in 0..self.nodes.len() {
            let Some(TimelineCopy { acceptor, disk, .. }) = &self.nodes[index].copy else {
                continue;
            };

            let committed = disk.wal[records(Lsn(START), acceptor.commit_lsn())].to_vec();
            let history = disk.saved.history.clone();
            let mut flushed =
                disk.wal[..records(Lsn(START), disk.saved.flush_lsn).end].iter().zip(START..);
            let has_unknown_wal =
                flushed.any(|(writer, lsn)| Term(*writer) != history.last_log_term(Lsn(lsn)));

            self.note_commit(&committed, &history);
            if has_unknown_wal {
                self.note_fault("a log holds WAL that its history does not know");
            }
        }
    }
}
