//! One member's side of the protocol: what it promises, what it keeps, what it throws away.
//!
//! An acceptor holds two states: `saved`, which a restart would find on the disk, and `next`, which
//! will be there once every write issued so far has settled. Replies describe `next` and wait for
//! the newest write, so that a promise never leaves out WAL that is still on its way to the disk
//! (hazard H-D3). What readers and other members get (`commit_lsn`, [`Acceptor::peer_state`]) comes
//! from `saved`.

use std::collections::VecDeque;

use types::{Lsn, Term};

use crate::{
    Configuration, History, Member, PeerState, Refusal, Reply, Request, Standing, State,
    commit_lsn_without_leader,
};

/// Farthest that one message may raise either half of a term (hazard H-D15). To refuse an honest
/// proposer, a member would have to miss a million starts of the endpoint, or a million elections
/// within one start.
const TERM_JUMP_MAX: u32 = 1 << 20;

/// Whether `asked` is too far past `ours`, in either half: the generation of the endpoint's start,
/// or the number of the election within that start.
fn is_term_jump(ours: Term, asked: Term) -> bool {
    let our_generation = ours.generation().0;
    let asked_generation = asked.generation().0;
    // Each start of an endpoint counts its elections from one on.
    let our_election = if asked_generation == our_generation { ours.0 as u32 } else { 0 };
    let asked_election = asked.0 as u32;

    asked_generation > our_generation.saturating_add(TERM_JUMP_MAX)
        || asked > ours && asked_election > our_election.saturating_add(TERM_JUMP_MAX)
}

/// Number of a write. Writes settle in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

/// What a disk holds of one timeline, besides the bytes of its WAL.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Saved {
    /// The quorum. Its generation never falls.
    pub configuration: Configuration,
    /// Highest term promised. Never falls.
    pub term: Term,
    /// Which terms wrote the log that was accepted last. Its newest term is at most `term`.
    pub history: History,
    /// End of the WAL. Falls only by [`Change::Truncate`], never below what is committed.
    pub flush_lsn: Lsn,
    /// A position that is known to be committed; others may know of later ones.
    pub commit_lsn: Lsn,
}

/// One thing to be made durable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// WAL in `from..to`, where `from` is the log's end. A crash may keep any whole records from
    /// its beginning.
    Append {
        /// End of the log before.
        from: Lsn,
        /// End of the log after.
        to: Lsn,
    },
    /// Nothing may be left past `to`: what a later scan could take for WAL is overwritten with
    /// zeros before this counts as done (hazard H-D4).
    Truncate {
        /// End of the log after.
        to: Lsn,
    },
    /// Everything but the WAL, replaced as a whole: the control file.
    Control {
        /// The new [`Saved::configuration`].
        configuration: Configuration,
        /// The new [`Saved::term`].
        term: Term,
        /// The new [`Saved::history`].
        history: History,
        /// The new [`Saved::commit_lsn`].
        commit_lsn: Lsn,
    },
}

impl Saved {
    /// What the disk holds once `change` has settled.
    pub fn apply(&mut self, change: &Change) {
        match change {
            Change::Append { to, .. } | Change::Truncate { to } => self.flush_lsn = *to,
            Change::Control { configuration, term, history, commit_lsn } => {
                self.configuration = configuration.clone();
                self.term = *term;
                self.history = history.clone();
                self.commit_lsn = *commit_lsn;
            }
        }
    }
}

/// What happens to an acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// A proposer connected.
    Connected,
    /// It sent a request.
    Received(Request),
    /// All writes up to this one are on disk.
    Persisted(WriteId),
    /// The states that other members reported while there is no proposer. Each state was durable at
    /// some time.
    Peers(Vec<PeerState>),
    /// A change of the quorum's members was decided. The answer is a greeting in the new
    /// generation.
    Reconfigure {
        /// The decided configuration.
        configuration: Configuration,
        /// Every term up to this one may have been led before it (hazard H-D16).
        term: Term,
    },
    /// The driver wants `commit_lsn` on disk, so that a restart knows it.
    Checkpoint,
    /// The object store, which was unreachable when the process started, has confirmed that it
    /// knows of no newer disk of this member.
    RegistrationConfirmed,
    /// A majority was lost for good, and an operator has decided to continue with this log. It is
    /// no longer possible to tell how much of the log was committed, so all of it counts as
    /// committed.
    WholeLogCommitted,
}

/// What an acceptor wants done.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Make this durable, after all earlier writes, then report [`Event::Persisted`]. If it fails,
    /// the process ends.
    Write {
        /// Its number.
        id: WriteId,
        /// What to write.
        change: Change,
    },
    /// Answer the sender of the event, but not before the write `after` has settled.
    Reply {
        /// The write that makes the reply true; `None` if everything that it reports is on disk.
        after: Option<WriteId>,
        /// The answer.
        reply: Reply,
    },
}

/// One timeline on one member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Acceptor {
    member: Member,
    /// What the disk holds.
    saved: Saved,
    /// What it will hold once `unsettled` is empty.
    next: Saved,
    /// Writes that were issued and not yet reported as durable, oldest first.
    unsettled: VecDeque<(WriteId, Change)>,
    /// How far our log is committed, as the current leader or members with the same log said. It
    /// may be past what is on disk, never past what was written.
    heard_commit_lsn: Lsn,
    /// Whether the disk may have forgotten something.
    standing: Standing,
    /// The last term that was promised since the process started. Kept only while the standing is
    /// unknown.
    promised_since_start: Option<Term>,
}

impl Acceptor {
    /// Resumes from what the disk holds, after a start. `standing` is what the object store could
    /// say about that disk.
    pub fn new(member: Member, saved: Saved, standing: Standing) -> Acceptor {
        assert!(
            saved.configuration.contains(member),
            "{member:?} is not in {:?}",
            saved.configuration
        );
        Acceptor {
            member,
            next: saved.clone(),
            unsettled: VecDeque::new(),
            heard_commit_lsn: saved.commit_lsn,
            saved,
            standing,
            promised_since_start: None,
        }
    }

    /// Whether this disk may have forgotten something.
    pub fn standing(&self) -> Standing {
        self.standing
    }

    /// What a restart would find.
    pub fn saved(&self) -> &Saved {
        &self.saved
    }

    /// How far the log is committed *and* durable here. Readers get WAL up to this position, which
    /// never falls.
    pub fn commit_lsn(&self) -> Lsn {
        self.saved.commit_lsn.max(self.heard_commit_lsn.min(self.saved.flush_lsn))
    }

    /// What other members are told.
    pub fn peer_state(&self) -> PeerState {
        PeerState {
            member: self.member,
            generation: self.saved.configuration.generation,
            last_log_term: self.saved.history.last_log_term(self.saved.flush_lsn),
            history_term: self.saved.history.newest().term,
            flush_lsn: self.saved.flush_lsn,
            commit_lsn: self.commit_lsn(),
            standing: self.standing,
        }
    }

    /// The highest term promised, even if the promise is still on its way to the disk.
    pub fn term(&self) -> Term {
        self.next.term
    }

    /// End of the log once every write issued so far has settled.
    pub fn written_lsn(&self) -> Lsn {
        self.next.flush_lsn
    }

    /// Takes one event and returns what is to be done.
    pub fn step(&mut self, event: Event) -> Vec<Effect> {
        match event {
            Event::Connected => vec![self.greeting()],
            Event::Reconfigure { configuration, term } => self.on_reconfigure(configuration, term),
            Event::Received(request) => self
                .on_request(request)
                .unwrap_or_else(|refusal| vec![self.reply(Reply::Refused(refusal))]),
            Event::Persisted(id) => {
                self.on_persisted(id);
                vec![]
            }
            Event::Peers(peers) => {
                self.on_peers(&peers);
                vec![]
            }
            Event::RegistrationConfirmed => {
                self.standing = self.standing.max(Standing::Listed);
                self.promised_since_start = None;
                vec![]
            }
            Event::WholeLogCommitted => {
                self.heard_commit_lsn = self.next.flush_lsn;
                vec![self.write_commit_lsn()]
            }
            Event::Checkpoint if self.commit_lsn() == self.next.commit_lsn => vec![],
            Event::Checkpoint => vec![self.write_commit_lsn()],
        }
    }

    fn on_request(&mut self, request: Request) -> Result<Vec<Effect>, Refusal> {
        let (Request::Vote { generation, term }
        | Request::Elected { generation, term, .. }
        | Request::Append { generation, term, .. }) = request;
        let ours = &self.next;

        if generation != ours.configuration.generation {
            return Ok(vec![self.greeting()]);
        }
        if is_term_jump(ours.term, term) {
            return Err(Refusal::TermJump { term: ours.term, asked: term });
        }
        let is_promised_already = matches!(request, Request::Vote { .. }) && term == ours.term;
        if term < ours.term || is_promised_already {
            return Err(Refusal::StaleTerm { term: ours.term });
        }

        match request {
            Request::Vote { .. } => Ok(self.vote(term)),
            Request::Elected { history, .. } => self.on_elected(term, history),
            Request::Append { from, to, commit_lsn, .. } => {
                self.on_append(term, from, to, commit_lsn)
            }
        }
    }

    /// Promises to take nothing from lower terms.
    fn vote(&mut self, term: Term) -> Vec<Effect> {
        let write =
            self.write_control(self.next.configuration.clone(), term, self.next.history.clone());
        self.promised_since_start = (self.standing == Standing::Unknown).then_some(term);

        let generation = self.next.configuration.generation;
        vec![write, self.reply(Reply::Vote { generation, term, state: self.next_state() })]
    }

    /// Makes our log a prefix of the leader's.
    ///
    /// First the WAL that the leader does not have is cut off, then the leader's history replaces
    /// ours, and only then may its WAL arrive. A crash after the first step leaves a shorter log
    /// with the old history, which still describes that log correctly.
    fn on_elected(&mut self, term: Term, history: History) -> Result<Vec<Effect>, Refusal> {
        if history.newest().term != term {
            return Err(Refusal::Malformed("a leader's newest term is its own"));
        }

        let mut effects = Vec::new();
        if self.next.history.newest().term != term {
            let commit_lsn =
                self.next.commit_lsn.max(self.heard_commit_lsn.min(self.next.flush_lsn));
            let common_lsn =
                self.next.history.common_end(self.next.flush_lsn, &history).unwrap_or(commit_lsn);
            if common_lsn < commit_lsn {
                return Err(Refusal::WouldLoseCommitted { commit_lsn, common_lsn });
            }

            if common_lsn < self.next.flush_lsn {
                effects.push(self.write(Change::Truncate { to: common_lsn }));
            }
            // Anything beyond this that the previous leader called committed referred to its own
            // log, not to the new leader's.
            self.heard_commit_lsn = commit_lsn;
            effects.push(self.write_control(self.next.configuration.clone(), term, history));
        }

        effects.push(self.flushed(term));
        Ok(effects)
    }

    /// Leaves the old generation for good. Whatever was acknowledged in it is on disk before the
    /// answer leaves, and part of the log that the answer shows.
    fn on_reconfigure(&mut self, configuration: Configuration, term: Term) -> Vec<Effect> {
        if configuration.generation <= self.next.configuration.generation {
            return vec![self.greeting()];
        }

        let write =
            self.write_control(configuration, term.max(self.next.term), self.next.history.clone());
        vec![write, self.greeting()]
    }

    fn on_append(
        &mut self,
        term: Term,
        from: Lsn,
        to: Lsn,
        commit_lsn: Lsn,
    ) -> Result<Vec<Effect>, Refusal> {
        if to < from {
            return Err(Refusal::Malformed("WAL that ends before it begins"));
        }
        if self.next.history.newest().term != term || from > self.next.flush_lsn {
            return Err(Refusal::NotJoined);
        }

        let mut effects = Vec::new();
        if to > self.next.flush_lsn {
            effects.push(self.write(Change::Append { from: self.next.flush_lsn, to }));
        }

        // Trust `commit_lsn` only for WAL that came with this message or before. Readers are given
        // whatever counts as committed, and the WAL after `to` may still turn out to be another
        // leader's.
        self.heard_commit_lsn = self.heard_commit_lsn.max(commit_lsn.min(to));
        self.improve_standing(term, commit_lsn);

        effects.push(self.flushed(term));
        Ok(effects)
    }

    /// Called when the leader of `term` has called everything up to `commit_lsn` committed. If all
    /// of that is here, this disk lacks nothing that it once had.
    ///
    /// That holds only for the newest leader: a deposed one does not know what its successor has
    /// committed. A disk that may have forgotten more than a minute may have forgotten the promise
    /// to that successor, so it trusts only a leader for which it has voted since its process
    /// started.
    fn improve_standing(&mut self, term: Term, commit_lsn: Lsn) {
        let own_wal_of_leader = self.next.history.newest().start_lsn..=self.next.flush_lsn;
        let is_newest_leader =
            self.standing == Standing::Listed || self.promised_since_start == Some(term);
        if is_newest_leader && own_wal_of_leader.contains(&commit_lsn) {
            self.standing = Standing::InStep;
            self.promised_since_start = None;
        }
    }

    fn on_persisted(&mut self, id: WriteId) {
        while self.unsettled.front().is_some_and(|(first, _)| *first <= id) {
            let Some((_, change)) = self.unsettled.pop_front() else { break };
            self.saved.apply(&change);
        }

        debug_assert!(
            !self.unsettled.is_empty() || self.saved == self.next,
            "all writes settled, yet {:?} is not {:?}",
            self.saved,
            self.next
        );
    }

    /// Finds out what is committed while there is no leader: what other members know to be
    /// committed, and what [`commit_lsn_without_leader`] makes of all states.
    ///
    /// What another member knows counts only if both logs end in the same term, for then one is a
    /// prefix of the other (hazard H-D17).
    fn on_peers(&mut self, peers: &[PeerState]) {
        let ours = self.peer_state();
        let others = peers.iter().filter(|state| state.member != ours.member);
        let states: Vec<PeerState> = std::iter::once(&ours).chain(others).copied().collect();
        let configuration = &self.saved.configuration;

        let has_same_log = |state: &&PeerState| {
            let is_member = configuration.contains(state.member)
                && state.generation == configuration.generation;
            is_member && state.last_log_term == ours.last_log_term
        };

        let known_to_members = states
            .iter()
            .filter(has_same_log)
            .map(|state| state.commit_lsn)
            .max()
            .unwrap_or_default();
        let on_majority = commit_lsn_without_leader(configuration, ours.last_log_term, &states)
            .unwrap_or_default();

        self.heard_commit_lsn =
            self.heard_commit_lsn.max(known_to_members.max(on_majority).min(ours.flush_lsn));
    }

    fn next_state(&self) -> State {
        let Saved { term, history, flush_lsn, .. } = self.next.clone();
        State { term, history, flush_lsn, commit_lsn: self.commit_lsn(), standing: self.standing }
    }

    fn write(&mut self, change: Change) -> Effect {
        // Numbers restart at one when no write is in flight. No old number is in use then, and
        // equal states stay equal for a model checker.
        let id = WriteId(self.unsettled.back().map_or(1, |(last, _)| last.0 + 1));
        self.next.apply(&change);
        self.unsettled.push_back((id, change.clone()));
        Effect::Write { id, change }
    }

    /// Saves what is known to be committed, with nothing else changed.
    fn write_commit_lsn(&mut self) -> Effect {
        self.write_control(
            self.next.configuration.clone(),
            self.next.term,
            self.next.history.clone(),
        )
    }

    fn write_control(
        &mut self,
        configuration: Configuration,
        term: Term,
        history: History,
    ) -> Effect {
        assert!(
            term >= self.next.term && history.newest().term <= term,
            "term {term} after {}, with {history:?}",
            self.next.term
        );

        let commit_lsn = self.commit_lsn();
        self.write(Change::Control { configuration, term, history, commit_lsn })
    }

    fn greeting(&self) -> Effect {
        self.reply(Reply::Greeting {
            configuration: self.next.configuration.clone(),
            state: self.next_state(),
        })
    }

    fn flushed(&self, term: Term) -> Effect {
        self.reply(Reply::Flushed {
            generation: self.next.configuration.generation,
            term,
            flush_lsn: self.next.flush_lsn,
        })
    }

    fn reply(&self, reply: Reply) -> Effect {
        Effect::Reply { after: self.unsettled.back().map(|(id, _)| *id), reply }
    }
}

#[cfg(test)]
mod tests;
