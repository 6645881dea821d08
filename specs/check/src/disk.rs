//! What a safekeeper's disk holds, and how a start recovers it.

use std::ops::Range;

use consensus::{Change, Configuration, History, Saved};
use types::{Lsn, Term};

use crate::bounds::{Mutation, START};

/// Content of a log: the term that wrote each record. Zero is a record that was never written.
pub type Wal = Vec<u64>;

/// One timeline on one disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Disk {
    /// The records that really are there, whatever `saved` claims.
    pub wal: Wal,
    /// What the state machine takes to be there.
    pub saved: Saved,
}

/// The records between two positions, as indexes into a [`Wal`].
pub fn records(from: Lsn, to: Lsn) -> Range<usize> {
    (from.0 - START) as usize..(to.0 - START) as usize
}

impl Disk {
    /// A timeline that has not been written to yet.
    pub fn empty(configuration: Configuration) -> Disk {
        let start = Lsn(START);
        let saved = Saved {
            configuration,
            term: Term(0),
            history: History::new(start),
            flush_lsn: start,
            commit_lsn: start,
        };
        Disk { wal: vec![], saved }
    }

    /// A write reaches the disk. `content` has the records of an append.
    pub fn apply(&mut self, change: &Change, content: &Wal, mutation: Option<Mutation>) {
        match change {
            Change::Append { from, to } => {
                let range = records(*from, *to);
                self.wal.resize(self.wal.len().max(range.end), 0);
                self.wal[range].copy_from_slice(content);
            }
            Change::Truncate { .. } if mutation == Some(Mutation::StaleTailStays) => {}
            Change::Truncate { to } => self.wal.truncate(records(Lsn(START), *to).end),
            Change::Control { .. } => {}
        }
        self.saved.apply(change);
    }

    /// Recovers as a start does: scans for the end of the log from the last position known to be
    /// committed, and erases the rest.
    pub fn recover(&mut self, mutation: Option<Mutation>) {
        let committed = records(Lsn(START), self.saved.commit_lsn).end;
        let first_gap = self.wal.iter().skip(committed).position(|record| *record == 0);
        let end = first_gap.map_or(self.wal.len().max(committed), |gap| committed + gap);
        if mutation != Some(Mutation::StaleTailStays) {
            self.wal.truncate(end);
        }
        self.saved.flush_lsn = Lsn(START + end as u64);
    }
}
