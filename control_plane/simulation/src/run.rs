//! One world from its first start to the end of its faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::roster::Roster;
use persistence::catalog_store::CatalogStore;
use persistence::roster_store::RosterStore;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use types::NodeId;

use crate::invariants::SEARCH_TIME;
use crate::operator::add_node;
use crate::rules::{Flaw, Invariant, Violation};
use crate::store::{Route, finish};
use crate::world::{Disk, Ledger, TENANT, World};

/// From this seed on, endpoints have sizes and branches have several replicas.
pub const FIRST_SEED_WITH_SIZES: u64 = 1 << 32;
/// From this seed on, an imported project is refreshed too.
pub const FIRST_SEED_WITH_REFRESHES: u64 = 1 << 33;
/// From this seed on, projects move to other pageservers too.
pub const FIRST_SEED_WITH_MOVES: u64 = 1 << 34;
/// In one step, each node gets one heartbeat from each other, and acts once.
const STEP: Duration = Duration::from_millis(250);
/// The step after one in which nothing happened.
const IDLE_STEP: Duration = Duration::from_secs(1);
/// Faults and commands in one world.
const EVENTS: usize = 12;

/// What happened in one world.
#[derive(Debug, PartialEq, Eq)]
pub struct Run {
    /// Faults, commands and actions, each with its time.
    pub log: Vec<String>,
    /// The invariants that did not hold, each once.
    pub violations: Vec<Violation>,
}

/// Simulates the world that `seed` stands for, with a flaw in its control plane or without.
pub fn simulate(seed: u64, flaw: Option<Flaw>) -> Run {
    // The stores set timeouts, which need a runtime. None of them ever runs out.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.unwrap_or_else(|error| panic!("there is no runtime: {error}"));
    let _context = runtime.enter();

    let mut world = World::new(seed, flaw);
    world.fill();
    for _ in 0..EVENTS {
        if world.is_over() {
            break;
        }

        if world.random.random_ratio(3, 5) {
            world.inject_fault();
        } else {
            world.give_command();
        }

        if world.random.random() {
            let pause = STEP * world.random.random_range(0..20);
            world.run_until(pause, |_| false);
        } else {
            world.run_until(3 * SEARCH_TIME, World::check_rest);
        }
    }

    if !world.is_over() {
        world.heal();
    }
    Run { log: world.log, violations: world.violations }
}

impl World {
    /// A cluster whose nodes have just started. One in four begins as `varve up` makes it.
    fn new(seed: u64, flaw: Option<Flaw>) -> World {
        let mut random = StdRng::seed_from_u64(seed);
        let mut roster = Roster::new(TENANT, String::new(), 3600);
        add_node(&mut roster, &[]);

        // Most faults need few nodes, and a world's cost grows with their square.
        let many = random.random_range(6..=9);
        let mut count = [3, 3, 3, 3, 3, 4, 4, 5, 5, many][random.random_range(0..10)];
        if random.random_ratio(1, 4) {
            count = random.random_range(1..=3);
            roster.nodes[0].safekeepers = Some([1, 2, 3].map(NodeId).into());
            roster.node_id_last = NodeId(3);
        }
        for _ in 1..count {
            add_node(&mut roster, &World::random_roles(&mut random));
        }
        if count == 1 {
            roster.nodes[0].port = 0;
        }

        let objects = Arc::default();
        let route = Route::to(&objects);
        finish(RosterStore::create(&*route, &roster)).unwrap_or_else(|error| panic!("{error}"));
        let reader = (
            RosterStore::resume(route.clone(), roster.clone(), None),
            CatalogStore::unread(route, TENANT, None),
            0,
        );

        let capacity = random.random_ratio(1, 8).then(|| random.random_range(2..6));
        let mut world = World {
            capacity,
            memory_bytes: (seed >= FIRST_SEED_WITH_SIZES).then_some(4 << 30),
            owners: Default::default(),
            has_moves: seed >= FIRST_SEED_WITH_MOVES,
            has_refreshes: seed >= FIRST_SEED_WITH_REFRESHES,
            // The search for another flaw takes longer with it.
            has_sleep: flaw.map_or(seed % 4 == 3, |flaw| flaw == Flaw::SleepIsUnseen),
            store_delay: Duration::ZERO,
            remembered_delay: Default::default(),
            random,
            flaw,
            now: Duration::ZERO,
            disturbed_at: Duration::ZERO,
            is_busy: true,
            hosts: BTreeMap::new(),
            cuts: BTreeSet::new(),
            objects,
            backup: None,
            timelines: BTreeMap::new(),
            wal: BTreeMap::new(),
            damaged_pages: None,
            restore: None,
            roster: Arc::new(roster.clone()),
            catalog: None,
            reader,
            ledger: Ledger::default(),
            log: vec![],
            violations: vec![],
        };
        for node in &roster.nodes {
            world.note(format_args!("{} has {:?}", node.name, node.roles));
            world.add_host(node.node_id);
        }
        world
    }

    /// Mostly waits for the bootstrap, and makes some branches. Otherwise the faults begin before
    /// there is data.
    fn fill(&mut self) {
        if self.random.random_ratio(1, 10) {
            return;
        }

        self.run_until(SEARCH_TIME, |world| world.now.as_secs() >= 4 && world.catalog.is_some());
        let main =
            self.catalog.as_ref().and_then(|catalog| catalog.branch(catalog::MAIN).ok().cloned());
        let Some(main) = main else { return };
        for _ in 0..[0, 0, 1, 2, 3, 8][self.random.random_range(0..6)] {
            self.create_branch(NodeId(1), &main);
        }
        if self.random.random_ratio(1, 4) || self.has_moves {
            for _ in 0..self.random.random_range(1..=4) {
                self.create_project(NodeId(1));
            }
        }

        if self.has_refreshes {
            self.add_refreshed_project(NodeId(1));
        }

        self.run_until(8 * STEP, |_| false);
        self.back_up_store();
    }

    /// A world ends with its first violation. One with a flaw goes on, since that may break several
    /// invariants.
    fn is_over(&self) -> bool {
        !self.violations.is_empty() && self.flaw.is_none()
    }

    /// Takes steps for `time`, or until `is_done`.
    fn run_until(&mut self, time: Duration, is_done: impl Fn(&mut World) -> bool) {
        let end = self.now + time;
        while self.now < end && !self.is_over() {
            self.step();
            if is_done(self) {
                return;
            }
        }
    }

    fn step(&mut self) {
        self.now += if std::mem::take(&mut self.is_busy) { STEP } else { IDLE_STEP };
        self.deliver_late_puts();
        for host in self.hosts.values_mut() {
            if matches!(host.disk, Disk::Slow(until) if until + 4 * IDLE_STEP <= self.now) {
                host.disk = Disk::Works;
            }
        }

        self.note_troubles();
        let mut order = self.running();
        order.shuffle(&mut self.random);
        for id in order {
            self.exchange_reports(id);
            if !self.hangs(id) {
                self.follow_store(id);
                self.execute(id);
            }
            self.run_host(id);
        }

        self.continue_restore();
        self.read_store();
        self.check_safety();
    }

    /// Ends all faults, and expects the cluster to come to rest.
    fn heal(&mut self) {
        self.repair_all();
        self.note("all faults end");
        self.disturbed_at = self.now;
        self.restore.iter_mut().for_each(|restore| restore.is_calm = false);

        self.run_until(3 * SEARCH_TIME, |world| {
            world.allow_recovery();
            world.check_rest() && world.work_left().is_none()
        });
        if self.violations.is_empty()
            && let Some(left) = self.work_left()
        {
            self.violate(Invariant::PlanRunsOut, left);
        }
    }
}
