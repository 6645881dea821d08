//! The quorum under the model checker and in simulated worlds, with all its rules and without one
//! of them.

use check::{Bounds, Mutation, Quorum, simulate};
use stateright::{Checker as _, Model as _};
use types::Generation;

const SIMULATED: Bounds = Bounds::SIMULATED;

/// What went wrong in a world, ignoring failures in which it merely got stuck.
fn loss(seed: u64, bounds: &Bounds) -> Option<&'static str> {
    simulate(seed, 400, bounds)
        .failure
        .filter(|failure| !failure.starts_with("no progress") && *failure != "messages without end")
}

/// The kind of world that belongs to a seed.
fn bounds_of(seed: u64) -> Bounds {
    let mut bounds = SIMULATED;
    if seed.is_multiple_of(3) {
        bounds.nodes = 5;
    }
    if seed.is_multiple_of(4) {
        bounds.wipes = 1;
    }
    if seed.is_multiple_of(2) {
        bounds.spares = 1 + seed as usize % 3;
        bounds.member_changes = 3;
        bounds.take_backs = seed % 8 < 4;
    }

    // Disks return to an earlier state only in worlds with fixed members. After a change, the
    // object store decides which of them may come back.
    if seed % 4 == 1 {
        bounds.object_store_answers = !seed.is_multiple_of(5);
        bounds.rollbacks = if bounds.object_store_answers { 3 } else { 1 };
    }
    bounds
}

/// Simulates one world, in which nothing may go wrong. Returns whether its members changed, as 0
/// or 1.
fn simulate_safely(seed: u64) -> u64 {
    let bounds = bounds_of(seed);
    let outcome = simulate(seed, 400, &bounds);
    if let Some(failure) = outcome.failure {
        let last = outcome
            .actions
            .iter()
            .rev()
            .take(40)
            .rev()
            .map(|action| format!("{action:?}\n"))
            .collect::<String>();
        panic!(
            "seed {seed}: {failure}\nafter {} actions, the last ones were\n{last}repeat: \
             VARVE_SEED={seed} cargo test -p check simulated_worlds",
            outcome.actions.len()
        );
    }

    u64::from(outcome.world.control_plane.decided.0.generation > Generation(2))
}

/// Worlds of a fixed set, or the one that `VARVE_SEED` names.
#[test]
fn simulated_worlds_keep_what_was_committed() {
    let named: Option<u64> = std::env::var("VARVE_SEED").ok().and_then(|seed| seed.parse().ok());
    let count =
        std::env::var("VARVE_SEEDS").ok().and_then(|count| count.parse().ok()).unwrap_or(2_000);
    let (first, count) = named.map_or((0, count), |seed| (seed, 1));

    let threads = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let changed: u64 = std::thread::scope(|scope| {
        let share = move |thread| (first + thread..first + count).step_by(threads as usize);
        let run = |thread| scope.spawn(move || share(thread).map(simulate_safely).sum::<u64>());
        let running: Vec<_> = (0..threads).map(run).collect();
        running
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .sum()
    });

    println!("the members changed in {changed} of {count} worlds");
    assert!(named.is_some() || changed > count / 10, "hardly any world changes its members");
}

#[test]
fn changes_are_taken_back_while_records_are_committed() {
    let is_one = |seed: &u64| {
        let world = simulate(*seed, 400, &bounds_of(*seed)).world;
        world.control_plane.take_backs > 0 && world.committed.len() > 2
    };
    assert!((0..200).filter(is_one).count() > 10);
}

#[test]
fn a_seed_is_a_world() {
    let one = simulate(7, 400, &SIMULATED);
    let two = simulate(7, 400, &SIMULATED);
    assert_eq!((one.actions, one.world), (two.actions, two.world));
}

/// A world that has shown a rare loss. It is tried first, which saves the search as long as the
/// simulation draws the same numbers.
fn known_seed(mutation: Mutation) -> Option<u64> {
    match mutation {
        Mutation::WipedDiskVotes => Some(4379),
        Mutation::AnyCopyCommits => Some(28173),
        Mutation::NothingCompared => Some(5098),
        _ => None,
    }
}

/// Each rule is needed: without it some world loses committed WAL.
#[test]
fn without_any_rule_something_is_lost() {
    for mutation in [
        Mutation::WipedDiskVotes,
        Mutation::VoteBeforeDurable,
        Mutation::VoteForgetsWritesUnderWay,
        Mutation::StaleTailStays,
        Mutation::CommitByHearsay,
        Mutation::AnyCopyCommits,
        Mutation::NoJointMajority,
        Mutation::JoinersForgetTerms,
        Mutation::EarlyReportsCount,
        Mutation::JoinersStayBehind,
        Mutation::OldDiskVotes,
        Mutation::NothingCompared,
    ] {
        let wipes = u32::from(mutation == Mutation::WipedDiskVotes);
        let gossip = matches!(mutation, Mutation::CommitByHearsay | Mutation::AnyCopyCommits);
        let changing = matches!(
            mutation,
            Mutation::NoJointMajority
                | Mutation::JoinersForgetTerms
                | Mutation::EarlyReportsCount
                | Mutation::JoinersStayBehind
        );
        let (spares, member_changes) = if changing { (2, 3) } else { (0, 0) };
        let rollbacks = if matches!(mutation, Mutation::OldDiskVotes | Mutation::NothingCompared) {
            2
        } else {
            0
        };
        let bounds = Bounds {
            mutation: Some(mutation),
            wipes,
            gossip,
            spares,
            member_changes,
            rollbacks,
            ..SIMULATED
        };

        let mut seeds = known_seed(mutation).into_iter().chain(0..200_000);
        let found = seeds.find_map(|seed| loss(seed, &bounds).map(|failure| (seed, failure)));
        println!("{mutation:?}: {found:?}");
        assert!(
            found.is_some(),
            "{mutation:?} changes nothing: the simulation cannot see that rule"
        );
    }
}

/// Every order of messages, writes and one crash, up to a depth at which a second leader has taken
/// over what the first one committed.
#[test]
fn small_worlds_are_safe_in_every_order() {
    let depth =
        std::env::var("VARVE_DEPTH").ok().and_then(|depth| depth.parse().ok()).unwrap_or(12);
    let bounds = Bounds {
        nodes: 3,
        spares: 0,
        member_changes: 0,
        take_backs: false,
        computes: 2,
        terms: 2,
        records: 1,
        crashes: 1,
        wipes: 0,
        rollbacks: 0,
        object_store_answers: true,
        gossip: false,
        orderly: true,
        mutation: None,
    };

    let checker = Quorum(bounds).checker().threads(2).target_max_depth(depth).spawn_bfs().join();
    println!(
        "{} states, {} unique, depth {}",
        checker.state_count(),
        checker.unique_state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
}
