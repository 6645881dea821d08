//! Carries messages between computes, nodes and the control plane, and does what the state machines
//! want done.

use std::collections::VecDeque;

use consensus::{
    Acceptor, Change, Effect, Event, History, PeerState, ProposerEffect, ProposerEvent, Reply,
    Request,
};
use types::{Lsn, NodeId, Term};

use super::{Body, Compute, Message, Party, TimelineCopy, World};
use crate::bounds::{Bounds, Mutation, START};
use crate::disk::{Wal, records};

/// Most records that a node gives at once: a member that lags catches up in pieces, and may stop in
/// the middle.
const DONATED_MAX: usize = 2;

impl World {
    /// The connection between a compute and a node breaks, and is made again.
    pub(super) fn connect(&mut self, compute: usize, node: usize, bounds: &Bounds) {
        self.tell_compute(compute, ProposerEvent::Disconnected(NodeId(node as u32)), bounds);
        self.tell_node(node, Party::Compute(compute), Event::Connected, bounds);
    }

    /// Connects a compute to all nodes that it cannot reach, then lets it ask for votes.
    pub(super) fn campaign(&mut self, compute: usize, bounds: &Bounds) {
        for node in 0..self.nodes.len() {
            if !self.computes[compute].core.present_members().contains(&self.nodes[node].member) {
                self.connect(compute, node, bounds);
            }
        }

        self.tell_compute(compute, ProposerEvent::Campaign, bounds);
    }

    /// A leader writes one record.
    pub(super) fn extend(&mut self, compute: usize, bounds: &Bounds) {
        let Compute { core, wal, .. } = &mut self.computes[compute];
        wal.push(core.term().0);
        let end = Lsn(START + wal.len() as u64);
        self.tell_compute(compute, ProposerEvent::Extended(end), bounds);
    }

    pub(super) fn deliver(&mut self, message: Message, bounds: &Bounds) {
        let Message { compute, node, member, body } = message;
        match body {
            Body::Request(..) | Body::Donation(..) if self.nodes[node].member != member => {}
            Body::Donation(term, from, wal) => {
                self.deliver_donation(compute, node, term, from, wal, bounds)
            }
            Body::Request(request, wal) => {
                let from =
                    if let Request::Append { from, .. } = &request { *from } else { Lsn(START) };
                self.tell_node_with_wal(
                    node,
                    Party::Compute(compute),
                    Event::Received(request),
                    (from, &wal),
                    bounds,
                );
            }
            Body::Reply(reply, wal) => {
                if let Reply::Vote { state, term, .. } = &reply
                    && *term == self.computes[compute].core.term()
                {
                    self.computes[compute].votes.push((state.log_position(), wal));
                }
                self.tell_compute(compute, ProposerEvent::Received { from: member, reply }, bounds);
            }
        }
    }

    fn deliver_donation(
        &mut self,
        compute: usize,
        node: usize,
        term: Term,
        from: Lsn,
        mut wal: Wal,
        bounds: &Bounds,
    ) {
        let newest_term_start = self.computes[compute].core.history().map(History::newest);
        if let Some(term_start) = newest_term_start.filter(|term_start| term_start.term != term) {
            // The compute has won another term since it asked. The same bytes belong to its new
            // term by now: see `note_term_start`.
            let records_with_positions = wal.iter_mut().zip(from.0..);
            for (record, _) in
                records_with_positions.filter(|(_, position)| *position >= term_start.start_lsn.0)
            {
                *record = term_start.term.0;
            }
        }

        let to = Lsn(from.0 + wal.len() as u64);
        self.computes[compute].fetched = Some((node, from, wal));
        self.tell_compute(
            compute,
            ProposerEvent::Fetched { node_id: NodeId(node as u32), from, to },
            bounds,
        );
    }

    /// Lets a node see an event, and does what its state machine says.
    pub(super) fn tell_node(&mut self, node: usize, party: Party, event: Event, bounds: &Bounds) {
        self.tell_node_with_wal(node, party, event, (Lsn(START), &vec![]), bounds);
    }

    /// As [`World::tell_node`], with the WAL that came with the event, and where that begins.
    fn tell_node_with_wal(
        &mut self,
        node: usize,
        party: Party,
        event: Event,
        (wal_start, wal): (Lsn, &Wal),
        bounds: &Bounds,
    ) {
        let Some(copy) = &mut self.nodes[node].copy else { return };
        for effect in copy.acceptor.step(event) {
            let Some(copy) = &mut self.nodes[node].copy else { return };
            match effect {
                Effect::Write { id, change } => {
                    let content = match &change {
                        Change::Append { from, to } => wal
                            [(from.0 - wal_start.0) as usize..(to.0 - wal_start.0) as usize]
                            .to_vec(),
                        _ => vec![],
                    };
                    copy.writes.push_back((id, change, content));
                }
                Effect::Reply { after, reply } => match (after, mutate_vote(copy, reply, bounds)) {
                    (Some(_), vote @ Reply::Vote { .. })
                        if bounds.mutation == Some(Mutation::VoteBeforeDurable) =>
                    {
                        self.answer(node, party, vote, bounds);
                    }
                    (Some(id), reply) => copy.held_replies.push((id, party, reply)),
                    (None, reply) => self.answer(node, party, reply, bounds),
                },
            }
        }
    }

    /// A reply leaves its node. Greetings arrive at once: they promise nothing, and worlds stay
    /// smaller.
    pub(super) fn answer(&mut self, node: usize, party: Party, reply: Reply, bounds: &Bounds) {
        let member = self.nodes[node].member;
        let Some(copy) = &self.nodes[node].copy else { return };
        let Party::Compute(compute) = party else { return self.control_plane.hear(member, &reply) };

        let wal = match &reply {
            Reply::Greeting { .. } => {
                return self.tell_compute(
                    compute,
                    ProposerEvent::Received { from: member, reply },
                    bounds,
                );
            }
            Reply::Vote { state, .. } => {
                copy.disk.wal[records(Lsn(START), state.flush_lsn)].to_vec()
            }
            _ => vec![],
        };
        self.send(compute, node, Body::Reply(reply, wal));
    }

    fn send(&mut self, compute: usize, node: usize, body: Body) {
        let message = Message { compute, node, member: self.nodes[node].member, body };
        // A second copy would add nothing: repeated messages are an action of their own.
        if !self.network.contains(&message) {
            self.network.push(message);
        }
    }

    /// Lets a compute see an event, and does what its state machine says.
    pub(super) fn tell_compute(&mut self, compute: usize, event: ProposerEvent, bounds: &Bounds) {
        let term = self.computes[compute].core.term();
        let mut effects = VecDeque::from(self.computes[compute].core.step(event));
        if self.computes[compute].core.term() != term {
            self.computes[compute].votes.clear();
        }

        self.note_term_start(compute);
        while let Some(effect) = effects.pop_front() {
            if let Some(answer) = self.carry_out(compute, effect, bounds) {
                effects.extend(self.computes[compute].core.step(answer));
                self.note_term_start(compute);
            }
        }
    }

    /// Does what a compute's state machine wants done. Returns the answer, if one comes at once.
    fn carry_out(
        &mut self,
        compute: usize,
        effect: ProposerEffect,
        bounds: &Bounds,
    ) -> Option<ProposerEvent> {
        match effect {
            ProposerEffect::Send { to, request } => {
                let node = to.0 as usize;
                let wal = self.wal_of_request(compute, node, &request);
                self.send(compute, node, Body::Request(request, wal));
            }
            ProposerEffect::Fetch { node_id, from } => {
                self.check_donors(compute, node_id, from);
                return self.fetch(compute, node_id, from, bounds);
            }
            ProposerEffect::Committed(lsn) => {
                let Compute { core, wal, .. } = &self.computes[compute];
                let Some(history) = core.history().cloned() else {
                    unreachable!("a leader has a log")
                };
                let content = wal[records(Lsn(START), lsn)].to_vec();
                self.note_commit(&content, &history);
            }
            ProposerEffect::FindCommitted => {
                let known = if bounds.mutation == Some(Mutation::NothingCompared) {
                    vec![]
                } else {
                    vec![self.applied]
                };
                return Some(ProposerEvent::FoundCommitted(Some(known)));
            }
            // The alarm is right if disks have returned to an earlier state, or were wiped and
            // still vote.
            ProposerEffect::LostData { .. } if self.rollbacks > 0 => {}
            ProposerEffect::LostData { .. }
                if self.wipes > 0 && self.copies().count() == self.nodes.len() => {}
            ProposerEffect::LostData { .. } => self.note_fault("an alarm without a loss"),
            ProposerEffect::MemberRefused { .. } => {
                self.note_fault("a member refuses an honest leader")
            }
            ProposerEffect::Won { .. } | ProposerEffect::Superseded(_) => {}
        }
        None
    }

    /// The records that go with a request: those that were fetched for this very append, or the
    /// compute's own.
    fn wal_of_request(&mut self, compute: usize, node: usize, request: &Request) -> Wal {
        let Request::Append { from, to, .. } = request else { return vec![] };
        let Compute { wal, fetched, .. } = &mut self.computes[compute];
        let is_for_this = |(receiver, start, given): &mut (usize, Lsn, Wal)| {
            let end = start.0 + given.len() as u64;
            (*receiver, *start, end) == (node, *from, to.0)
        };

        match fetched.take_if(is_for_this) {
            Some((.., given)) => given,
            None => wal[records(*from, *to)].to_vec(),
        }
    }

    /// Gets WAL for a member that lags, from the compute itself if it wrote that, or else from
    /// another node.
    fn fetch(
        &mut self,
        compute: usize,
        node_id: NodeId,
        from: Lsn,
        bounds: &Bounds,
    ) -> Option<ProposerEvent> {
        let core = &self.computes[compute].core;
        let is_own = core.history().is_some_and(|history| history.newest().start_lsn <= from);
        // The model checker's worlds would grow too large with donations.
        if is_own || bounds.orderly {
            return Some(ProposerEvent::Fetched { node_id, from, to: core.end_lsn() });
        }

        let term = core.term();
        let Some(wal) = self.donation(compute, node_id, from) else {
            return Some(ProposerEvent::Disconnected(node_id));
        };
        self.send(compute, node_id.0 as usize, Body::Donation(term, from, wal));
        None
    }

    /// WAL for a member that lags, from a node that has not promised a higher term than the
    /// compute's.
    fn donation(&self, compute: usize, receiver: NodeId, from: Lsn) -> Option<Wal> {
        let core = &self.computes[compute].core;
        core.donors(from, receiver).into_iter().find_map(|(donor, end)| {
            let copy = self.nodes[donor.0 as usize]
                .copy
                .as_ref()
                .filter(|copy| copy.acceptor.term() == core.term())?;
            let asked = records(from, end);
            let given = copy.disk.wal.get(
                asked.start..asked.end.min(copy.disk.wal.len()).min(asked.start + DONATED_MAX),
            )?;
            (!given.is_empty()).then(|| given.to_vec())
        })
    }

    /// A node hears the states of the other members: their current states, or if `late`, those of
    /// some time ago.
    pub(super) fn gossip(&mut self, node: usize, late: bool, bounds: &Bounds) {
        let mut peers: Vec<PeerState> = if late {
            self.recorded_peer_states.clone()
        } else {
            self.acceptors().map(Acceptor::peer_state).collect()
        };

        let Some(copy) = &mut self.nodes[node].copy else { return };
        let ours = copy.acceptor.peer_state();
        peers.retain(|peer| peer.member != ours.member);
        for peer in &mut peers {
            match bounds.mutation {
                Some(Mutation::CommitByHearsay) => peer.last_log_term = ours.last_log_term,
                Some(Mutation::AnyCopyCommits) => peer.history_term = peer.last_log_term,
                _ => {}
            }
        }

        copy.acceptor.step(Event::Peers(peers));
    }
}

/// A vote as it would be without the rules that it waits for earlier writes and includes them.
fn mutate_vote(copy: &TimelineCopy, mut reply: Reply, bounds: &Bounds) -> Reply {
    if let Reply::Vote { state, .. } = &mut reply
        && matches!(
            bounds.mutation,
            Some(Mutation::VoteBeforeDurable | Mutation::VoteForgetsWritesUnderWay)
        )
    {
        state.flush_lsn = copy.acceptor.saved().flush_lsn;
    }
    reply
}
