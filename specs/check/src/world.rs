//! A small world around the production state machines: disks that lose what was not synced, and a
//! network that delays, reorders, repeats and loses.
//!
//! One record is one unit of LSN, and its content is the term that wrote it. So a disk shows what
//! really happened, whatever the histories claim, and every committed record can be compared with
//! what was committed there before. The model checker walks through all small worlds, the
//! simulation through many larger ones; both perform the same [`Action`]s.
//!
//! What may fail, within the [`Bounds`]:
//! - Safekeepers crash. Each crash loses every write that was not reported as settled, or keeps a
//!   part of the first one.
//! - Any message is late, repeated or lost.
//! - A disk loses everything. Then it is another member, which a change of the quorum may admit.
//! - A disk returns to an earlier state. It then counts as another member as well, except in two
//!   cases that cannot be detected (hazard H-N1). In the first, the object store does not answer,
//!   and only a minority of disks may return. In the second, less than a minute is missing: no
//!   election took place in that time, and the pageserver has applied all that was committed in it.
//!
//! What may not fail: an fsync that was reported.
//!
//! This file has the state of the world and says what can happen next. How it happens is in the
//! files below `world/`.

mod failures;
mod healing;
mod members;
mod messages;
mod truth;

use std::collections::VecDeque;

use consensus::{
    Acceptor, Change, Committed, Configuration, History, Member, PeerState, Phase, Proposer,
    ProposerEvent, Reply, Request, Standing, WriteId,
};
use types::{Generation, Incarnation, Lsn, NodeId, Term};

pub use members::ControlPlane;

use crate::action::Action;
use crate::bounds::{Bounds, START};
use crate::disk::{Disk, Wal};

/// One timeline on one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TimelineCopy {
    /// The state machine that is tested.
    pub acceptor: Acceptor,
    /// What its writes have made of the disk.
    pub disk: Disk,
    /// Writes that have not reached the disk, oldest first, with the records of appends.
    writes: VecDeque<(WriteId, Change, Wal)>,
    /// Replies that wait for a write, and who is to get them.
    held_replies: Vec<(WriteId, Party, Reply)>,
}

impl TimelineCopy {
    /// Starts an acceptor on what `disk` holds.
    pub fn open(member: Member, disk: Disk, standing: Standing) -> TimelineCopy {
        let acceptor = Acceptor::new(member, disk.saved.clone(), standing);
        TimelineCopy { acceptor, disk, writes: VecDeque::new(), held_replies: vec![] }
    }
}

/// A machine that can run a safekeeper.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    /// Its number, and the current formatting of its disk.
    pub member: Member,
    /// `None` while it has no part in the quorum.
    pub copy: Option<TimelineCopy>,
    /// An earlier state of its disk.
    snapshot: Option<Disk>,
}

/// The sender of a request to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Party {
    /// A proposer, by its number.
    Compute(usize),
    /// The control plane, which changes the members.
    ControlPlane,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Compute {
    /// The state machine that is tested.
    core: Proposer,
    /// The last term that it won.
    last_won_term: Term,
    /// Logs that came with votes of the current term, each with its last term and its end.
    votes: Vec<((Term, Lsn), Wal)>,
    /// Its log, once it leads.
    wal: Wal,
    /// WAL that another node gave for this node, and where it begins.
    fetched: Option<(usize, Lsn, Wal)>,
}

impl Compute {
    fn new() -> Compute {
        Compute {
            core: Proposer::new(Generation(0)),
            last_won_term: Term(0),
            votes: vec![],
            wal: vec![],
            fetched: None,
        }
    }
}

/// What a message says, with the WAL that goes with it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Body {
    Request(Request, Wal),
    Reply(Reply, Wal),
    /// WAL for a node, from another node, since the compute did not write it itself: the term in
    /// which it was asked for, and where it begins.
    Donation(Term, Lsn, Wal),
}

/// A message between a compute and a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Message {
    compute: usize,
    node: usize,
    /// The disk at that node. A connection does not outlive it.
    member: Member,
    body: Body,
}

impl Message {
    /// The two parties, and whether the compute is the sender.
    fn connection(&self) -> (usize, usize, bool) {
        (self.compute, self.node, matches!(self.body, Body::Request(..)))
    }
}

/// The state of everything.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    /// All machines for safekeepers.
    pub nodes: Vec<Node>,
    /// The control plane, which changes the members.
    pub control_plane: ControlPlane,
    computes: Vec<Compute>,
    /// Messages in flight, oldest first.
    network: Vec<Message>,
    crashes: u32,
    wipes: u32,
    rollbacks: u32,
    /// What the pageserver has applied.
    applied: Committed,
    /// Terms that were won, in any order.
    pub won_terms: Vec<Term>,
    /// The longest log that anyone called committed.
    pub committed: Wal,
    /// The history of that log.
    pub committed_history: History,
    /// States that members had at some time, for gossip that is late.
    recorded_peer_states: Vec<PeerState>,
    /// The first thing that went wrong, if anything did.
    pub fault: Option<&'static str>,
}

fn member(node: usize) -> Member {
    Member { node_id: NodeId(node as u32), incarnation: Incarnation([0; 16]) }
}

impl World {
    /// A new timeline that has not been written to yet.
    pub fn new(bounds: &Bounds) -> World {
        let members = (0..bounds.nodes).map(member).collect();
        let configuration = Configuration::new(Generation(1), members)
            .unwrap_or_else(|error| unreachable!("{error}"));
        let node = |index| {
            let open = || {
                TimelineCopy::open(
                    member(index),
                    Disk::empty(configuration.clone()),
                    Standing::InStep,
                )
            };
            Node { member: member(index), copy: (index < bounds.nodes).then(open), snapshot: None }
        };

        World {
            nodes: (0..bounds.nodes + bounds.spares).map(node).collect(),
            control_plane: ControlPlane::new(configuration.clone()),
            computes: (0..bounds.computes).map(|_| Compute::new()).collect(),
            network: vec![],
            crashes: 0,
            wipes: 0,
            rollbacks: 0,
            applied: Committed { lsn: Lsn(START), term: Term(0) },
            won_terms: vec![],
            committed: vec![],
            committed_history: History::new(Lsn(START)),
            recorded_peer_states: vec![],
            fault: None,
        }
    }

    /// Number of messages in flight.
    pub fn messages(&self) -> usize {
        self.network.len()
    }

    /// The proposers.
    pub fn proposers(&self) -> impl Iterator<Item = &Proposer> {
        self.computes.iter().map(|compute| &compute.core)
    }

    /// The proposers, with the content of their logs.
    pub fn proposers_with_logs(&self) -> impl Iterator<Item = (&Proposer, &Wal)> {
        self.computes.iter().map(|compute| (&compute.core, &compute.wal))
    }

    /// The timeline's copies, with the numbers of their nodes.
    pub fn copies(&self) -> impl Iterator<Item = (usize, &TimelineCopy)> {
        self.nodes.iter().enumerate().filter_map(|(index, node)| Some((index, node.copy.as_ref()?)))
    }

    /// The acceptors of all nodes that have the timeline.
    pub fn acceptors(&self) -> impl Iterator<Item = &Acceptor> {
        self.copies().map(|(_, copy)| &copy.acceptor)
    }

    /// End of the longest log that anyone called committed.
    pub fn committed_lsn(&self) -> Lsn {
        Lsn(START + self.committed.len() as u64)
    }

    /// Everything that can happen next, except for what only the simulation does: connections that
    /// are made again, and messages that are repeated or lost.
    pub fn actions(&self, bounds: &Bounds) -> Vec<Action> {
        let mut actions = self.compute_actions(bounds);
        let deliverable = (0..self.network.len())
            .filter(|message| !bounds.orderly || self.is_first_of_connection(*message));
        actions.extend(deliverable.map(|message| Action::Deliver { message, again: false }));

        for (node, copy) in self.copies() {
            actions.extend(self.node_actions(node, copy, bounds));
        }
        if bounds.rollbacks > 0 && self.applied.lsn < self.committed_lsn() {
            actions.push(Action::Ingest);
        }
        actions.extend(self.member_actions(bounds));
        actions
    }

    fn compute_actions(&self, bounds: &Bounds) -> Vec<Action> {
        let highest_term = self.proposers().map(|core| core.term().0).max().unwrap_or_default();

        let mut actions = Vec::new();
        for (index, Compute { core, wal, .. }) in self.computes.iter().enumerate() {
            if matches!(core.phase(), Phase::Waiting | Phase::Candidate)
                && highest_term < bounds.terms
            {
                actions.push(Action::Campaign { compute: index });
            }
            if core.phase() == Phase::Leader
                && core.commit_lsn().is_valid()
                && wal.len() < bounds.records as usize
            {
                actions.push(Action::Extend { compute: index });
            }
        }
        actions
    }

    fn is_first_of_connection(&self, message: usize) -> bool {
        let connection = self.network[message].connection();
        !self.network[..message].iter().any(|earlier| earlier.connection() == connection)
    }

    fn node_actions(&self, node: usize, copy: &TimelineCopy, bounds: &Bounds) -> Vec<Action> {
        let mut actions = Vec::new();
        if let Some((_, change, _)) = copy.writes.front() {
            actions.push(Action::Settle {
                node,
                writes: if bounds.orderly { copy.writes.len() } else { 1 },
            });
            let size =
                if let Change::Append { from, to } = change { to.bytes_since(*from) } else { 1 };
            if self.crashes < bounds.crashes {
                actions.extend((0..=size).map(|kept| Action::Crash { node, kept }));
            }
        }

        if self.wipes < bounds.wipes {
            actions.push(Action::Wipe { node });
        }
        if self.rollbacks < bounds.rollbacks {
            actions.push(Action::TakeSnapshot { node });
            if self.nodes[node].snapshot.is_some() {
                actions.push(Action::RestoreSnapshot { node });
            }
        }
        if bounds.gossip && copy.acceptor.commit_lsn() < copy.acceptor.saved().flush_lsn {
            actions.push(Action::Gossip { node, late: false });
        }
        actions
    }

    /// Makes `action` happen.
    pub fn perform(&mut self, action: &Action, bounds: &Bounds) {
        match *action {
            Action::Connect { compute, node } => self.connect(compute, node, bounds),
            Action::Campaign { compute } => self.campaign(compute, bounds),
            Action::Extend { compute } => self.extend(compute, bounds),
            Action::Announce { compute } => {
                self.tell_compute(compute, ProposerEvent::Announce, bounds)
            }
            Action::Deliver { message, again } => {
                let message = if again {
                    self.network[message].clone()
                } else {
                    self.network.remove(message)
                };
                self.deliver(message, bounds);
            }
            Action::Lose { message } => drop(self.network.remove(message)),
            Action::Settle { node, writes } => (0..writes).for_each(|_| self.settle(node, bounds)),
            Action::Crash { node, kept } => self.crash(node, kept, bounds),
            Action::Wipe { node } => self.wipe(node, bounds),
            Action::TakeSnapshot { node } => self.take_snapshot(node),
            Action::RestoreSnapshot { node } => self.restore_snapshot(node, bounds),
            Action::Ingest => self.ingest(),
            Action::RecordPeerStates => {
                self.recorded_peer_states = self.acceptors().map(Acceptor::peer_state).collect()
            }
            Action::Gossip { node, late } => self.gossip(node, late, bounds),
            Action::Replace { leaving, joining } => self.replace(leaving, joining, bounds),
            Action::Join { node, donor } => self.join(node, donor, bounds),
            Action::Tell { node } => self.tell_member(node, bounds),
            Action::HandOver => self.hand_over(bounds),
            Action::TakeBack => self.control_plane.take_back(),
            Action::RestartControlPlane => self.control_plane.restart(),
            Action::Retire { node } => self.become_new_member(node, bounds),
        }

        self.note_commits();
    }

    /// The pageserver applies everything that is committed.
    fn ingest(&mut self) {
        let term = self.committed.last().map_or(Term(0), |writer| Term(*writer));
        self.applied = Committed { lsn: self.committed_lsn(), term };
    }
}
