//! The WAL quorum as pure state machines: [`Proposer`] and [`Acceptor`],
//! `step(event) -> Vec<Effect>`.
//!
//! The WAL of one timeline lies on a few safekeepers (acceptors). One compute at a time (the
//! proposer) writes it. This crate decides who may write, which WAL is committed, and what a member
//! must throw away. It knows no disk, network, clock or randomness, and never sees a byte of WAL:
//! only positions.
//!
//! # When does a commit count?
//! `commit.rs` decides that: [`commit_lsn_of_leader`] while a compute leads,
//! [`commit_lsn_without_leader`] if it died before it could announce its last commit.
//!
//! # The protocol
//! 1. An acceptor greets each connection with its [`Configuration`] and [`State`].
//! 2. With greetings of a majority the proposer asks for votes in a term above all that it has
//!    seen. A vote is a promise to take nothing from lower terms; it is given once per term and
//!    leaves only when the term, *and every write before it*, is on disk.
//! 3. With a majority of votes it leads (`proposer/election.rs`). It takes over the newest log
//!    among the voters: that with the highest last term, and of those the longest. Its own term
//!    begins at that log's end. It sends all members the log's [`History`]: which term wrote from
//!    where on.
//! 4. An acceptor compares histories, cuts off what the leader's log does not have, makes the new
//!    history durable, and says how far its log reaches.
//! 5. The leader sends what is missing there, at first from another member, then its own WAL
//!    (`proposer/replication.rs`). `commit_lsn` is the highest position that a majority has on disk
//!    under the leader's term, once it is at or past the term's start. It travels with every
//!    append; an empty one announces it.
//!
//! All positions are record boundaries.
//!
//! # Disks
//! A change goes to disk as a numbered [`Write`](Effect::Write). Writes settle in the order of
//! their numbers, and the driver reports them with `Persisted`. A message about a state names the
//! write that makes it true, and the driver holds the message back until that write has settled. To
//! the receiver this looks like a slow network. A crash therefore loses only the newest writes, the
//! first of them perhaps in part, and no message that relied on any of them has been sent.
//!
//! # Disks that return to an earlier state
//! A disk may return to an earlier state, with a snapshot of its machine or from a backup, and
//! forget promises and commits. Usually the object store can tell
//! (`docs/internals/rfcs/0005-registration.md`), and such a disk counts as another member. What
//! remains uncertain shows in a member's [`Standing`]:
//! - [`InStep`](Standing::InStep): since its process started, it has had everything committed. A
//!   majority of such members elects a leader by itself.
//! - [`Listed`](Standing::Listed): it may lack the last minute. Then the elected log must hold what
//!   pageserver and archive know to be [`Committed`].
//! - [`Unknown`](Standing::Unknown): it may have forgotten anything. Its vote counts only if *all*
//!   members have voted for the same proposer.
//!
//! # Members
//! A member is a node *and* one formatting of its disk. A node that lost its disk is another
//! member, without a vote (hazard H-D2), until a change of the [`Configuration`] admits it. A term
//! belongs to one generation of the configuration: a leader that learns of a newer one campaigns
//! there with its own log.

mod acceptor;
mod commit;
mod history;
mod invariants;
mod membership;
mod messages;
mod proposer;
mod recovery;

pub use acceptor::{Acceptor, Change, Effect, Event, Saved, WriteId};
pub use commit::{commit_lsn_of_leader, commit_lsn_without_leader};
pub use history::{Committed, HISTORY_LEN_MAX, History, HistoryError, TermStart};
pub use invariants::{
    invariant_committed_is_kept, invariant_committed_logs_agree, invariant_one_leader_per_term,
};
pub use membership::{
    Configuration, ConfigurationError, MEMBERS_MAX, Member, NotYet, Report, check_handover,
};
pub use messages::{PeerState, Refusal, Reply, Request, Standing, State};
pub use proposer::{Effect as ProposerEffect, Event as ProposerEvent, Phase, Proposer};
pub use recovery::{Log, NewerIn};
