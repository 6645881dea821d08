//! The writer's side of the protocol: wins a term, brings a majority up to the end of the newest
//! log, then spreads its own WAL.
//!
//! This file says what a proposer hears ([`Event`]), what it wants done ([`Effect`]) and what it
//! knows. `election.rs` decides when it leads, `replication.rs` what it sends as a leader and how
//! far that is committed.
//!
//! It keeps no WAL. To a member that is up to date it sends every extension at once; for one that
//! is behind it asks the driver to [`Fetch`](Effect::Fetch) what is missing there, from the
//! driver's memory or from a [donor](Proposer::donors). One slow member never holds up another.
//! Nothing here survives a crash: a proposer that restarts campaigns again, in a higher term.

mod election;
mod replication;

use std::collections::BTreeMap;

use types::{Generation, Lsn, NodeId, Term};

use crate::{Committed, Configuration, History, Member, Refusal, Reply, Request, State};

/// What happens to a proposer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// Time to ask for votes in a new term. Nothing happens before a majority has greeted us: the
    /// driver tries again later.
    Campaign,
    /// A member answered.
    Received {
        /// The member, as it named itself in its greeting.
        from: Member,
        /// Its answer.
        reply: Reply,
    },
    /// The connection to a node broke. The next one begins with a new greeting.
    Disconnected(NodeId),
    /// The leader's log got longer, by whole records, and ends here now.
    Extended(Lsn),
    /// The driver has WAL for a member, as [`Effect::Fetch`] asked.
    Fetched {
        /// The member's node.
        node_id: NodeId,
        /// Where the WAL begins: as in [`Effect::Fetch`].
        from: Lsn,
        /// Where it ends: a record boundary.
        to: Lsn,
    },
    /// Time to tell members what is committed, and that the leader is alive.
    Announce,
    /// What pageserver and archive know to be committed, as [`Effect::FindCommitted`] asked; `None`
    /// if they cannot tell.
    FoundCommitted(Option<Vec<Committed>>),
}

/// What a proposer wants done.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Send a message. The driver adds the WAL of an append.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        request: Request,
    },
    /// Get WAL for a member, as much as is convenient, then report [`Event::Fetched`].
    Fetch {
        /// The member's node.
        node_id: NodeId,
        /// Where the WAL must begin: the end of the member's log.
        from: Lsn,
    },
    /// Some voters may have forgotten commits: ask pageserver and archive what they know to be
    /// committed, then report [`Event::FoundCommitted`].
    FindCommitted,
    /// The first election is won. The compute may write, and its WAL begins here.
    Won {
        /// End of the log that it took over.
        end_lsn: Lsn,
    },
    /// Everything up to here is committed.
    Committed(Lsn),
    /// Another compute was promised this term. A candidate may campaign again. A leader is deposed
    /// for good, and so is a candidate whose endpoint has been started again since.
    Superseded(Term),
    /// The newest log that a majority has lacks something that was committed: it must not be built
    /// upon (hazards H-D2 and H-N3).
    LostData {
        /// Where the newest log ends, or where it leaves the committed one.
        end_lsn: Lsn,
        /// What is known to have been committed.
        commit_lsn: Lsn,
    },
    /// A member refuses to take part, for a reason that operators should see.
    MemberRefused {
        /// The member's node.
        node_id: NodeId,
        /// The reason.
        refusal: Refusal,
    },
}

/// How far a proposer has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Waiting for greetings of a majority, or for the next campaign. A proposer that has led
    /// before still takes WAL.
    Waiting,
    /// Waiting for votes.
    Candidate,
    /// It takes WAL and spreads it to the members.
    Leader,
    /// The final phase. The proposer was superseded, either after it led or by a later start of the
    /// endpoint, or it was stopped by lost data.
    Deposed,
}

/// How far the proposer has come with one member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// There is no connection, or the member refused to take part.
    Away,
    /// It has greeted us.
    Greeted,
    /// It has voted for us in the current term.
    Voted,
    /// It has been sent our history, and has not said yet how much of that log it has.
    Joining,
    /// It has our log up to `flush_lsn`, and WAL up to `sent_lsn` is on its way.
    Following { sent_lsn: Lsn },
    /// It lacks WAL from `from` on, which the driver is getting for it.
    Fetching { from: Lsn },
}

/// What the proposer knows of one member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Follower {
    stage: Stage,
    /// The quorum that it belongs to.
    configuration: Configuration,
    /// Its log when it greeted us or voted for us.
    state: State,
    /// How much of our log it has on disk, by what it acknowledged in our term on this connection.
    flush_lsn: Option<Lsn>,
    /// The newest `commit_lsn` that it was sent.
    announced_lsn: Lsn,
    /// Whether its acknowledgements count for commits: it still knows whom it promised to follow,
    /// or has voted for us since it may have forgotten that.
    is_counted: bool,
}

/// What pageserver and archive know to be committed, as far as the current campaign has heard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum CommittedElsewhere {
    /// They have not answered, or were not asked.
    NoAnswer,
    /// They cannot tell.
    Unknown,
    /// The elected log must hold all of this.
    Known(Vec<Committed>),
}

/// One compute's attempt to write a timeline.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposer {
    phase: Phase,
    term: Term,
    committed_elsewhere: CommittedElsewhere,
    /// The quorum in which votes and acknowledgements are counted.
    configuration: Option<Configuration>,
    followers: BTreeMap<Member, Follower>,
    /// The node that had the newest log in the last election that we won.
    elected_donor: Option<NodeId>,
    /// Which terms wrote our log; its newest term is our own. `None` until we have led.
    history: Option<History>,
    end_lsn: Lsn,
    commit_lsn: Lsn,
}

impl Proposer {
    /// A proposer that knows no members yet. `generation` is that of the endpoint's start, and no
    /// other proposer may have it.
    pub fn new(generation: Generation) -> Proposer {
        Proposer {
            phase: Phase::Waiting,
            term: Term::before(generation),
            committed_elsewhere: CommittedElsewhere::NoAnswer,
            configuration: None,
            followers: BTreeMap::new(),
            elected_donor: None,
            history: None,
            end_lsn: Lsn::INVALID,
            commit_lsn: Lsn::INVALID,
        }
    }

    /// The proposer's current phase.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// The term that it campaigns for or leads.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Which terms wrote the leader's log; the newest term is our own. `None` until we have led.
    pub fn history(&self) -> Option<&History> {
        self.history.as_ref()
    }

    /// End of the leader's log.
    pub fn end_lsn(&self) -> Lsn {
        self.end_lsn
    }

    /// How far the log is committed; zero until that is known for all that the leader took over.
    pub fn commit_lsn(&self) -> Lsn {
        self.commit_lsn
    }

    /// The quorum, once any member has named it.
    pub fn configuration(&self) -> Option<&Configuration> {
        self.configuration.as_ref()
    }

    /// Members that have greeted us and can still be reached.
    pub fn present_members(&self) -> Vec<Member> {
        self.followers
            .iter()
            .filter(|(_, follower)| follower.stage != Stage::Away)
            .map(|(member, _)| *member)
            .collect()
    }

    /// Takes one event and returns what is to be done.
    pub fn step(&mut self, event: Event) -> Vec<Effect> {
        if self.phase == Phase::Deposed {
            return vec![];
        }

        match event {
            Event::Campaign => self.campaign(),
            Event::Received { from, reply } => self.on_reply(from, reply),
            Event::Disconnected(node_id) => self.on_disconnected(node_id),
            Event::Extended(end_lsn) => self.on_extended(end_lsn),
            Event::Fetched { node_id, from, to } => self.on_fetched(node_id, from, to),
            Event::Announce => self.announce(),
            Event::FoundCommitted(commits) => self.on_compared(commits),
        }
    }

    fn on_reply(&mut self, from: Member, reply: Reply) -> Vec<Effect> {
        match reply {
            Reply::Greeting { configuration, state } => {
                self.on_greeting(from, configuration, state)
            }
            Reply::Vote { generation, term, state } if self.is_current(generation, term) => {
                self.on_vote(from, state)
            }
            Reply::Flushed { generation, term, flush_lsn } if self.is_current(generation, term) => {
                self.on_flushed(from, flush_lsn)
            }
            // Late answers to earlier terms or generations count for nothing (hazard H-D3).
            Reply::Vote { .. } | Reply::Flushed { .. } => vec![],
            Reply::Refused(Refusal::StaleTerm { term }) => self.on_stale_term(from, term),
            Reply::Refused(Refusal::NotJoined) => self.on_not_joined(from),
            Reply::Refused(refusal) => {
                if let Some(follower) = self.followers.get_mut(&from) {
                    follower.stage = Stage::Away;
                }
                vec![Effect::MemberRefused { node_id: from.node_id, refusal }]
            }
        }
    }

    fn on_disconnected(&mut self, node_id: NodeId) -> Vec<Effect> {
        for (_, follower) in
            self.followers.iter_mut().filter(|(member, _)| member.node_id == node_id)
        {
            follower.stage = Stage::Away;
            follower.flush_lsn = None;
        }
        vec![]
    }

    fn is_current(&self, generation: Generation, term: Term) -> bool {
        self.configuration
            .as_ref()
            .is_some_and(|configuration| configuration.generation == generation)
            && self.term == term
    }

    fn generation(&self) -> Generation {
        self.configuration
            .as_ref()
            .map(|configuration| configuration.generation)
            .unwrap_or_default()
    }

    /// Whether `member` can be reached and knows this very configuration.
    fn is_present(&self, member: Member, configuration: &Configuration) -> bool {
        let follower = self.followers.get(&member);
        follower.is_some_and(|follower| {
            follower.stage != Stage::Away
                && follower.configuration.generation == configuration.generation
        })
    }

    /// Members with a vote in our configuration that can be reached and know it.
    fn present_voters(&self) -> Vec<Member> {
        let Some(configuration) = &self.configuration else { return vec![] };
        configuration
            .voters()
            .into_iter()
            .filter(|member| self.is_present(*member, configuration))
            .collect()
    }
}

#[cfg(test)]
mod tests;
