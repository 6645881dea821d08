//! Decisions about what happens in a cluster by itself. They are pure functions of the catalog, the
//! nodes' reports and the time. The crates `node` and `control` carry them out.
//!
//! | question | function |
//! |---|---|
//! | Which node is in control? | [`view::View::controller`] |
//! | Does an endpoint or the pageserver move? | [`moves::due`] |
//! | To which node does an endpoint go? | [`view::View::node_for_endpoint`] |
//! | Which safekeepers should the quorum have? | [`members::wanted_members`] |
//! | What is left of creating or deleting a branch? | [`steps::due`] |
//! | How much history does a timeline keep? | [`retention::updates`] |
//! | Has a branch expired? | [`deadlines::Deadlines`] |
//! | When is a failed process started again? | [`restarts::decide`] |

// From the bottom up: a module uses only those in its own paragraph and above it.
pub mod deadlines;
pub mod members;
pub mod restarts;
pub mod retention;
pub mod steps;
pub mod view;

pub mod moves;
