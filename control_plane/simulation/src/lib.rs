//! Simulates clusters of 1 to 9 nodes, with the faults of real hosts and commands at random.
//!
//! The planner, the views, the nodes' duties, and the catalog and the roster with their stores are
//! the production code, over an object store in memory. What does IO in production is a small model
//! here: heartbeats and processes (`node`), the executor (`executor`) and commands (`operator`). A
//! seed replays exactly.
//!
//! [`Invariant`] lists what must hold. A [`Flaw`] puts a known fault back, to show that the
//! simulation finds it.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod rules;
mod store;
mod wal;

mod world;

mod compute;
mod executor;
mod faults;
mod invariants;
mod node;
mod operator;
mod project_moves;
mod refreshes;
mod safekeepers;
mod workers;

mod run;
#[cfg(test)]
mod scale;

pub use rules::{Flaw, Invariant, Violation};
pub use run::{
    FIRST_SEED_WITH_MOVES, FIRST_SEED_WITH_REFRESHES, FIRST_SEED_WITH_SIZES, Run, simulate,
};
