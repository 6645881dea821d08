//! The WAL quorum as a model for Stateright: all orders of messages, writes and crashes within
//! small bounds.

use consensus::{
    Phase, invariant_committed_is_kept, invariant_committed_logs_agree,
    invariant_one_leader_per_term,
};
use stateright::{Model, Property};
use types::Lsn;

use crate::action::Action;
use crate::bounds::Bounds;
use crate::world::World;

/// One timeline's quorum and its computes.
#[derive(Clone, Copy, Debug)]
pub struct Quorum(pub Bounds);

type Invariant = fn(&World) -> bool;

const INVARIANTS: [(&str, Invariant); 4] = [
    ("one leader per term", one_leader_per_term),
    ("committed logs agree", committed_logs_agree),
    ("committed WAL is kept by every later leader", committed_is_kept),
    ("committed WAL is never replaced", nothing_went_wrong),
];

impl World {
    /// What went wrong, or else the first invariant that is broken.
    pub fn failure(&self) -> Option<&'static str> {
        let (name, _) = INVARIANTS.iter().find(|(_, holds)| !holds(self))?;
        Some(self.fault.unwrap_or(name))
    }
}

fn one_leader_per_term(world: &World) -> bool {
    invariant_one_leader_per_term(&world.won_terms)
}

fn committed_logs_agree(world: &World) -> bool {
    let logs: Vec<_> = world
        .acceptors()
        .map(|acceptor| {
            (&acceptor.saved().history, acceptor.saved().flush_lsn, acceptor.commit_lsn())
        })
        .collect();
    logs.iter().enumerate().all(|(index, one)| {
        logs[..index].iter().all(|other| invariant_committed_logs_agree(*one, *other))
    })
}

fn committed_is_kept(world: &World) -> bool {
    world.proposers().all(|proposer| {
        invariant_committed_is_kept((&world.committed_history, world.committed_lsn()), proposer)
    })
}

fn nothing_went_wrong(world: &World) -> bool {
    world.fault.is_none()
}

impl Model for Quorum {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::with_leader(&self.0)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend(world.actions(&self.0));
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.perform(&action, &self.0);
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Quorum>> {
        vec![
            Property::<Quorum>::always("one leader per term", |_, world| {
                one_leader_per_term(world)
            }),
            Property::<Quorum>::always("committed logs agree", |_, world| {
                committed_logs_agree(world)
            }),
            Property::<Quorum>::always(
                "committed WAL is kept by every later leader",
                |_, world| committed_is_kept(world),
            ),
            Property::<Quorum>::always("committed WAL is never replaced", |_, world| {
                nothing_went_wrong(world)
            }),
            // Without these a model that never gets anywhere would pass.
            Property::<Quorum>::sometimes("a record is committed", |_, world| {
                world.committed_lsn() > Lsn(1)
            }),
            Property::<Quorum>::sometimes("a second leader takes over", |_, world| {
                world.won_terms.len() > 1
            }),
            Property::<Quorum>::sometimes("a leader is deposed", |_, world| {
                world.proposers().any(|proposer| proposer.phase() == Phase::Deposed)
            }),
        ]
    }
}
