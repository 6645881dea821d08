//! What proposers, acceptors and peers tell each other. How that looks as bytes is in
//! `libs/wire/src/proposer.rs`.

use serde::{Deserialize, Serialize};
use types::{Generation, Lsn, Term};

use crate::{Configuration, History, Member};

/// How sure it is that a member's disk has not returned to an earlier state, in which it would have
/// forgotten promises and commits (hazards H-N1 and H-N13).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Standing {
    /// The object store has not answered since the member's process started, so the state of the
    /// disk cannot be checked.
    Unknown,
    /// The member's process started with the newest disk that the object store knows of. What
    /// happened in the last minute before that may be missing.
    Listed,
    /// Since its process started, the member has had everything that a leader called committed.
    #[default]
    InStep,
}

/// A member's promise and log, as they are or will be on its disk when the message leaves.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct State {
    /// The highest term promised to anyone.
    pub term: Term,
    /// Which terms wrote the log.
    pub history: History,
    /// End of the log.
    pub flush_lsn: Lsn,
    /// How much of it the member knows to be committed.
    pub commit_lsn: Lsn,
    /// Whether the disk may have forgotten something.
    #[serde(default)]
    pub standing: Standing,
}

impl State {
    /// The measure by which logs are compared: newest term first, then length.
    pub fn log_position(&self) -> (Term, Lsn) {
        (self.history.last_log_term(self.flush_lsn), self.flush_lsn)
    }
}

/// From a proposer to an acceptor. It counts only in the generation of the quorum's configuration
/// that it names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// "Promise to take nothing from terms below this one."
    Vote {
        /// Generation of the configuration in which the votes are counted.
        generation: Generation,
        /// The term that the proposer wants to lead.
        term: Term,
    },
    /// "I lead: this is my log."
    Elected {
        /// Generation of the configuration that elected the leader.
        generation: Generation,
        /// The leader's term.
        term: Term,
        /// The leader's log; its newest term is the leader's own.
        history: History,
    },
    /// "This is the next WAL." Without WAL it announces `commit_lsn`, or is a heartbeat.
    Append {
        /// Generation of the configuration that elected the leader.
        generation: Generation,
        /// The leader's term.
        term: Term,
        /// Where the WAL begins.
        from: Lsn,
        /// Where it ends.
        to: Lsn,
        /// How far the leader's log is committed; zero while the leader does not know.
        commit_lsn: Lsn,
    },
}

/// From an acceptor to a proposer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reply {
    /// The first message on every connection, and the answer to a request that names another
    /// generation than the acceptor's.
    Greeting {
        /// The quorum that the acceptor belongs to.
        configuration: Configuration,
        /// Its promise and its log.
        state: State,
    },
    /// The promise that was asked for.
    Vote {
        /// Generation that the request named.
        generation: Generation,
        /// The term that was asked for: the acceptor takes nothing from lower ones any more.
        term: Term,
        /// The log that came with the promise; nothing from lower terms will change it.
        state: State,
    },
    /// The leader's log is on disk here up to `flush_lsn`.
    Flushed {
        /// Generation that the request named.
        generation: Generation,
        /// The leader's term.
        term: Term,
        /// How much of the leader's log is durable here.
        flush_lsn: Lsn,
    },
    /// The acceptor does not do what it was asked.
    Refused(Refusal),
}

/// Why an acceptor does not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// A higher term has already been promised. For a vote request, it may also be the same term.
    #[error("term {term} has been promised to another compute")]
    StaleTerm {
        /// The term that was promised.
        term: Term,
    },
    /// The leader's history has not been accepted here, or there is a gap before the WAL: the
    /// leader must send its history again.
    #[error("the leader's log has not been accepted here")]
    NotJoined,
    /// A term so high that a few more such jumps would use up all terms (hazard H-D15).
    #[error(
        "a jump from term {term} to {asked}: if this safekeeper is of an older version than the \
         compute, restart it"
    )]
    TermJump {
        /// The acceptor's term.
        term: Term,
        /// The proposer's term.
        asked: Term,
    },
    /// Obeying would destroy committed WAL: either the quorum has lost data, or this is no honest
    /// leader (hazard H-D15).
    #[error(
        "WAL up to {commit_lsn} is committed, and the leader's log diverges from it at \
         {common_lsn}"
    )]
    WouldLoseCommitted {
        /// How far the acceptor's log is committed.
        commit_lsn: Lsn,
        /// Where the two logs part.
        common_lsn: Lsn,
    },
    /// The message contradicts itself.
    #[error("a malformed request: {0}")]
    Malformed(&'static str),
    /// The disk is nearly full (decided by the driver, not by the state machine).
    #[error(
        "no disk space for more WAL: make room on its disk, or lower the safekeepers' \
         disk_reserve_bytes"
    )]
    DiskFull,
    /// This timeline's WAL takes too much of the disk, compared with the space that is left for all
    /// timelines (also decided by the driver).
    #[error(
        "the WAL of this branch takes {} MiB of the disk, too much for the {} MiB that are left \
         for all branches. It can continue once WAL is archived or the disk has more room",
        local_bytes >> 20,
        spare_bytes >> 20
    )]
    DiskShareUsed {
        /// Bytes that this timeline's WAL takes.
        local_bytes: u64,
        /// Bytes that all timelines together can still take.
        spare_bytes: u64,
    },
}

/// What members tell each other while there is no leader: only what is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerState {
    /// The member that this is about.
    pub member: Member,
    /// Generation of the configuration that it knows.
    pub generation: Generation,
    /// Term of its newest WAL.
    pub last_log_term: Term,
    /// The newest term in its history, even if no WAL of it has arrived.
    pub history_term: Term,
    /// End of its log.
    pub flush_lsn: Lsn,
    /// How much of its log it knows to be committed.
    pub commit_lsn: Lsn,
    /// Whether it may have forgotten whom it promised to follow.
    #[serde(default)]
    pub standing: Standing,
}
