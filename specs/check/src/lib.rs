//! Checks the production state machines of the WAL quorum: every small world by a model checker,
//! many larger ones drawn at random from a seed.
//!
//! `specs/README.md` has the table of what is checked, and with which bounds.

mod action;
mod bounds;
mod disk;
mod quorum;
mod simulation;
mod trace;
mod world;

pub use action::Action;
pub use bounds::{Bounds, Mutation};
pub use quorum::Quorum;
pub use simulation::{Outcome, simulate};
pub use trace::{Campaign, Log, NodeState, Recording, State};
pub use world::World;
