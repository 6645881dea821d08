//! Many worlds, each drawn from one number: the same seed gives the same world, step by step.

use crate::action::Action;
use crate::bounds::Bounds;
use crate::world::World;

/// SplitMix64: a small generator that never changes, so that a seed means the same world in every
/// version.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, limit: usize) -> usize {
        (self.next() % limit.max(1) as u64) as usize
    }
}

/// How a world went.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What went wrong, the invariant that broke, or what did not recover after all failures had
    /// ended.
    pub failure: Option<&'static str>,
    /// Everything that happened.
    pub actions: Vec<Action>,
    /// The world at its end.
    pub world: World,
}

/// Performs `steps` steps of the world `seed`, then ends all failures and demands progress.
pub fn simulate(seed: u64, steps: usize, bounds: &Bounds) -> Outcome {
    let mut random = Random(seed);
    let mut world = World::new(bounds);
    let mut actions = Vec::new();
    // Worlds differ in how often something goes wrong, and in how fast disks are: always the same
    // mixture would always miss the same things.
    let trouble_percent = random.below(30);
    let disk_speed = 1 + random.below(8);

    for _ in 0..steps {
        let Some(action) = choose(&mut random, &world, bounds, trouble_percent, disk_speed) else {
            continue;
        };

        world.perform(&action, bounds);
        actions.push(action);
        if let Some(failure) = world.failure() {
            return Outcome { failure: Some(failure), actions, world };
        }
    }

    let stuck = world.heal(bounds);
    // If an invariant broke, that is why the world got stuck, so report the invariant first.
    let failure = world.failure().or(stuck);
    Outcome { failure, actions, world }
}

fn choose(
    random: &mut Random,
    world: &World,
    bounds: &Bounds,
    trouble_percent: usize,
    disk_speed: usize,
) -> Option<Action> {
    if random.below(100) < trouble_percent {
        let compute = random.below(bounds.computes);
        let node = random.below(bounds.nodes);
        let messages = world.messages();
        return match random.below(6) {
            0 => Some(Action::Connect { compute, node }),
            1 => Some(Action::Announce { compute }),
            2 if messages > 0 => Some(Action::Lose { message: random.below(messages) }),
            3 if messages > 0 => {
                Some(Action::Deliver { message: random.below(messages), again: true })
            }
            4 => Some(Action::RecordPeerStates),
            5 => Some(Action::Gossip { node, late: true }),
            _ => None,
        };
    }

    let actions = world.actions(bounds);
    // Elections, crashes and changes are rare in comparison, or nothing would ever be written.
    let weight = |action: &Action| match action {
        Action::Campaign { .. }
        | Action::Crash { .. }
        | Action::Wipe { .. }
        | Action::Gossip { .. } => 1,
        Action::TakeSnapshot { .. } | Action::RestoreSnapshot { .. } => 1,
        Action::Replace { .. }
        | Action::Join { .. }
        | Action::Tell { .. }
        | Action::Retire { .. } => 1,
        Action::HandOver | Action::TakeBack | Action::RestartControlPlane => 1,
        Action::Settle { .. } => disk_speed,
        _ => 8,
    };

    let total = actions.iter().map(weight).sum();
    let mut left = random.below(total);
    actions.into_iter().find(|action| {
        let is_chosen = left < weight(action);
        left = left.saturating_sub(weight(action));
        is_chosen
    })
}
