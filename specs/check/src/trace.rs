//! Records a simulated run in the terms of the specification, `specs/tla/Quorum.tla`, so that TLC
//! can decide whether the specification allows that run (`specs/tla/Trace.tla`).
//!
//! A node's state is only what is on its disk. Where a leader's term begins, the specification has
//! a record that the code does not need, and the histories say where to insert it. Each campaign
//! counts as a compute of its own, since the specification does not model late messages from
//! earlier campaigns.

use std::collections::BTreeSet;
use std::fmt::{Display, Write as _};

use consensus::History;
use types::{Lsn, Term};

use crate::action::Action;
use crate::bounds::{Bounds, START};
use crate::disk::records;
use crate::world::World;

/// A log as the specification has it: the term that wrote each record, plus one record for the
/// start of each term.
pub type Log = Vec<u64>;

/// What a node has on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeState {
    /// Whether it takes part. If not, the rest is what it had when it last did.
    pub has: bool,
    /// The generation of the members that it knows.
    pub generation: u32,
    /// The highest term that it promised.
    pub promised: u64,
    /// Its log.
    pub log: Log,
}

/// One attempt of a compute to lead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Campaign {
    /// The number of the compute.
    pub compute: usize,
    /// The term that it wants to lead.
    pub term: u64,
    /// Generation of the configuration in which its votes are counted.
    pub generation: u32,
    /// The leader's log, once it has won.
    pub wal: Option<Log>,
}

/// One state of the specification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// All nodes.
    pub nodes: Vec<NodeState>,
    /// All campaigns so far.
    pub campaigns: Vec<Campaign>,
    /// Generation of the newest configuration that was decided, and the term that comes with it.
    pub decided: (u32, u64),
    /// The longest log that anyone called committed.
    pub committed: Log,
}

/// A run, state by state. What the specification does not see is left out.
#[derive(Clone, Debug)]
pub struct Recording {
    /// The members at first, and in the end.
    pub members: [BTreeSet<usize>; 2],
    /// What happened.
    pub states: Vec<State>,
}

/// Converts a log for the specification, by adding a record at each position where a term begins.
fn log(content: &[u64], history: &History, end: Lsn) -> Log {
    let content = &content[records(Lsn(START), end)];
    let term_starts_from = |lsn: Lsn| {
        history
            .term_starts()
            .iter()
            .filter(move |term_start| term_start.start_lsn == lsn && term_start.term != Term(0))
    };

    let mut log = Log::new();
    for (lsn, writer) in (START..).zip(content.iter().map(Some).chain([None])) {
        log.extend(
            term_starts_from(Lsn(lsn)).map(|term_start| term_start.term.0).chain(writer.copied()),
        );
    }
    log
}

impl State {
    fn new(world: &World) -> State {
        let empty = NodeState { has: false, generation: 1, promised: 0, log: vec![] };
        let mut state = State {
            nodes: vec![empty; world.nodes.len()],
            campaigns: vec![],
            decided: (1, 0),
            committed: vec![],
        };
        state.observe(world);
        state
    }

    fn observe(&mut self, world: &World) {
        for (seen, node) in self.nodes.iter_mut().zip(&world.nodes) {
            seen.has = node.copy.is_some();
            if let Some(copy) = &node.copy {
                let saved = &copy.disk.saved;
                seen.generation = saved.configuration.generation.0;
                seen.promised = saved.term.0;
                seen.log = log(&copy.disk.wal, &saved.history, saved.flush_lsn);
            }
        }

        for (compute, (proposer, wal)) in world.proposers_with_logs().enumerate() {
            let term = proposer.term();
            let Some(configuration) = proposer.configuration() else { continue };
            let own_history = proposer.history().filter(|history| history.newest().term == term);
            let wal = own_history.map(|history| log(wal, history, proposer.end_lsn()));
            match self
                .campaigns
                .iter_mut()
                .find(|campaign| (campaign.compute, campaign.term) == (compute, term.0))
            {
                Some(campaign) => campaign.wal = wal,
                None if term == Term(0) => {}
                None => self.campaigns.push(Campaign {
                    compute,
                    term: term.0,
                    generation: configuration.generation.0,
                    wal,
                }),
            }
        }

        let (configuration, floor) = &world.control_plane.decided;
        self.decided = (configuration.generation.0, floor.0);
        self.committed = log(&world.committed, &world.committed_history, world.committed_lsn());
    }
}

impl Recording {
    /// Performs a run again and writes down what the specification can see.
    pub fn new(actions: &[Action], bounds: &Bounds) -> Recording {
        let mut world = World::new(bounds);
        let mut state = State::new(&world);
        let mut states = vec![state.clone()];

        for action in actions {
            world.perform(action, bounds);
            state.observe(&world);
            if states.last() != Some(&state) {
                states.push(state.clone());
            }
        }

        let newest = world.control_plane.decided.0.settled();
        let members = [
            (0..bounds.nodes).collect(),
            newest.members.iter().map(|member| member.node_id.0 as usize).collect(),
        ];
        Recording { members, states }
    }

    /// The module `Recorded`, which `Trace.tla` reads.
    pub fn module(&self) -> String {
        let campaigns = self.states.last().map_or(0, |state| state.campaigns.len());
        let last = self.states.iter().flat_map(|state| &state.campaigns);
        let (terms, lengths) = last
            .map(|campaign| (campaign.term, campaign.wal.as_ref().map_or(0, Vec::len)))
            .unzip::<_, _, Vec<_>, Vec<_>>();

        let mut text = String::from("---- MODULE Recorded ----\nEXTENDS Naturals\n");
        for (name, members) in ["OldSeen", "NewSeen"].iter().zip(&self.members) {
            let _ = writeln!(text, "{name} == {{{}}}", list(members.iter().map(|node| node + 1)));
        }
        let _ = writeln!(text, "ComputesSeen == 1..{campaigns}");
        let _ = writeln!(text, "MaxTermSeen == {}", terms.iter().max().unwrap_or(&0));
        let _ = writeln!(text, "MaxLenSeen == {}", lengths.iter().max().unwrap_or(&0));
        let nodes = self.members.iter().flatten().max().map_or(0, |last| last + 1);

        let _ = writeln!(
            text,
            "States == <<\n{}>>",
            self.states
                .iter()
                .map(|state| state.text(nodes, campaigns))
                .collect::<Vec<_>>()
                .join(",\n")
        );
        let _ = writeln!(
            text,
            "Commits == {}\n====",
            tuple(self.states.iter().map(|state| tuple(&state.committed)))
        );
        text
    }
}

impl State {
    fn text(&self, nodes: usize, campaigns: usize) -> String {
        let nodes = &self.nodes[..nodes];
        let campaigns: Vec<Option<&Campaign>> =
            (0..campaigns).map(|index| self.campaigns.get(index)).collect();
        let phase = |campaign: &Option<&Campaign>| match campaign {
            None => "\"idle\"",
            Some(Campaign { wal: None, .. }) => "\"candidate\"",
            Some(Campaign { wal: Some(_), .. }) => "\"leader\"",
        };
        let wal = |campaign: &Option<&Campaign>| {
            tuple(campaign.and_then(|campaign| campaign.wal.as_ref()).into_iter().flatten())
        };

        format!(
            "[has |-> {}, gen |-> {}, promised |-> {}, log |-> {}, term |-> {}, cgen |-> {}, \
             phase |-> {}, wal |-> {}, decided |-> {}, floor |-> {}]",
            tuple(nodes.iter().map(|node| if node.has { "TRUE" } else { "FALSE" })),
            tuple(nodes.iter().map(|node| node.generation)),
            tuple(nodes.iter().map(|node| node.promised)),
            tuple(nodes.iter().map(|node| tuple(&node.log))),
            tuple(campaigns.iter().map(|campaign| campaign.map_or(0, |campaign| campaign.term))),
            tuple(
                campaigns.iter().map(|campaign| campaign.map_or(1, |campaign| campaign.generation))
            ),
            tuple(campaigns.iter().map(phase)),
            tuple(campaigns.iter().map(wal)),
            self.decided.0,
            self.decided.1,
        )
    }
}

fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn tuple(items: impl IntoIterator<Item = impl Display>) -> String {
    format!("<<{}>>", list(items))
}
