//! Which log a timeline continues from after the loss of its quorum.
//!
//! There is one rule, that of elections: the log whose last term is highest is the newest, and
//! among those the longest. It holds for members' disks, old copies of them and the archive alike.

use types::{Lsn, Term};

use crate::history::{Committed, History};

/// WAL that is left somewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// Which leader wrote which part of it.
    pub history: History,
    /// Where it ends.
    pub end: Lsn,
}

/// Where more of a timeline is left than in a member's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewerIn {
    /// The pageserver has applied WAL that the log lacks.
    Pages,
    /// The archived log is newer.
    Archive,
}

impl Log {
    /// The measure by which logs are compared.
    pub fn position(&self) -> (Term, Lsn) {
        (self.history.last_log_term(self.end), self.end)
    }

    /// Whether this log has all of `kept`, which may end in a term that has written nothing.
    pub fn contains(&self, kept: Committed) -> bool {
        self.position() == (kept.term, kept.lsn) || self.history.contains_committed(self.end, kept)
    }

    /// Fails unless a timeline can continue from this log. No compute would start on one that lacks
    /// applied or archived WAL (hazard H-N3).
    pub fn check_newest(&self, applied: Committed, archived: Option<&Log>) -> Result<(), NewerIn> {
        if !self.contains(applied) {
            Err(NewerIn::Pages)
        } else if archived.is_some_and(|archived| archived.position() > self.position()) {
            Err(NewerIn::Archive)
        } else {
            Ok(())
        }
    }
}
