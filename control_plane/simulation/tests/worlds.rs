//! `VARVE_SEEDS` says how many worlds are simulated, and `VARVE_FIRST_SEED` skips the first of
//! them. `VARVE_SEED` replays one, and prints what happens in it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use simulation::{
    FIRST_SEED_WITH_MOVES, FIRST_SEED_WITH_REFRESHES, FIRST_SEED_WITH_SIZES, Flaw, Invariant,
    simulate,
};

/// Worlds in an ordinary run.
const SEEDS: u64 = 2000;
/// A long run prints a line after this many worlds.
const PROGRESS_SEEDS: u64 = 50_000;
/// A flaw shows within this many worlds.
const FLAW_SEEDS: u64 = 3000;

fn number(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().expect("a number"))
}

/// The seeds below `count` whose worlds break an invariant.
fn failing_seeds(count: u64) -> BTreeMap<Invariant, Vec<u64>> {
    let next = AtomicU64::new(number("VARVE_FIRST_SEED").unwrap_or(0));
    let search = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
            .take_while(|seed| *seed < count);
        let failures = seeds.filter_map(|seed| {
            if seed > 0 && seed % PROGRESS_SEEDS == 0 {
                println!("{seed} of {count} worlds");
            }
            let invariant = simulate(seed, None).violations.first()?.invariant;
            println!("world {seed} breaks {invariant:?}");
            Some((invariant, seed))
        });
        failures.collect::<Vec<_>>()
    };

    let mut found: BTreeMap<Invariant, Vec<u64>> = BTreeMap::new();
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(search)).collect();
        for (invariant, seed) in
            threads.into_iter().flat_map(|thread| thread.join().expect("no panic"))
        {
            found.entry(invariant).or_default().push(seed);
        }
    });
    found
}

#[test]
fn simulated_clusters_keep_all_invariants() {
    if let Some(seed) = number("VARVE_SEED") {
        let run = simulate(seed, None);
        println!("{}", run.log.join("\n"));
        return assert_eq!(run.violations, []);
    }

    let found = failing_seeds(number("VARVE_SEEDS").unwrap_or(SEEDS));
    assert!(found.is_empty(), "VARVE_SEED replays these: {found:?}");
}

#[test]
fn worlds_with_sizes_and_several_replicas_keep_all_invariants() {
    for seed in (FIRST_SEED_WITH_SIZES..).take(SEEDS as usize / 4) {
        assert_eq!(simulate(seed, None).violations, [], "world {seed}");
    }
}

#[test]
fn worlds_with_moving_projects_keep_all_invariants() {
    let mut seeds = (FIRST_SEED_WITH_MOVES..).take(SEEDS as usize / 4);
    let mut log = Vec::new();
    for seed in seeds.clone() {
        let run = simulate(seed, None);
        assert_eq!(run.violations, [], "world {seed}");
        log.extend(run.log.into_iter().filter(|line| line.contains("the project")));
    }
    let count = |words| log.iter().filter(|line| line.contains(words)).count();
    assert!(count("move the project") > 100 && count("a pageserver to itself") > 5);

    let stays_behind = |seed| {
        let violations = simulate(seed, Some(Flaw::MoveEndsEarly)).violations;
        violations.iter().any(|one| one.invariant == Invariant::TimelinesAreWithTheirProject)
    };
    assert!(seeds.any(stays_behind));
}

#[test]
fn worlds_with_refreshes_keep_all_invariants() {
    let mut switches = 0;
    for seed in (FIRST_SEED_WITH_REFRESHES..).take(SEEDS as usize / 4) {
        let run = simulate(seed, None);
        assert_eq!(run.violations, [], "world {seed}");
        switches += run.log.iter().filter(|line| line.contains("has a new copy")).count();
    }
    assert!(switches > SEEDS as usize / 16, "only {switches} refreshes have succeeded");
}

/// Each of these has shown a fault of the planner that an ordinary run is too short to find. They
/// mean that for as long as the simulation draws the same numbers.
#[test]
fn rare_worlds_keep_all_invariants() {
    for seed in [5518, 119_814, 146_552, 333_279, 473_766, 495_060, 809_080, 947_570, 965_876] {
        assert_eq!(simulate(seed, None).violations, [], "world {seed}");
    }
}

/// A world that has shown a rare flaw. It is tried first, which saves the search as long as the
/// simulation draws the same numbers.
fn known_seed(flaw: Flaw) -> Option<u64> {
    match flaw {
        Flaw::GenerationIsNotLearned => Some(849),
        Flaw::LostBranchPointsStay => Some(418),
        _ => None,
    }
}

#[test]
fn each_flaw_breaks_its_invariant() {
    let mut unseen = Vec::new();
    for (flaw, invariant) in Flaw::ALL {
        let breaks = |seed: &u64| {
            simulate(*seed, Some(flaw)).violations.iter().any(|found| found.invariant == invariant)
        };
        match known_seed(flaw).into_iter().chain(0..FLAW_SEEDS).find(breaks) {
            Some(seed) => println!("{flaw:?} breaks {invariant:?} in world {seed}"),
            None => unseen.push(flaw),
        }
    }
    assert_eq!(unseen, []);
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..20 {
        assert_eq!(simulate(seed, None), simulate(seed, None));
    }
}
