//! What is done for the whole cluster: operations on projects, branches, endpoints and the quorum,
//! the status, and the management API.
//!
//! [`agent`] runs all of it on one node. Commands come in through [`api`]. What happens by itself
//! is decided by [`planner::plan`], and carried out by [`executor`] on the node that is in control.
//!
//! # A host is lost
//! 1. Its reports stop, and the other nodes say so in theirs (`node::peers::reports`).
//! 2. When a majority cannot reach it, the plan moves its endpoints and its pageserver
//!    ([`planner::decisions::moves`]). The executor writes their new places.
//! 3. The chosen nodes read that in the catalog and the roster, and start them
//!    (`node::supervisor`).
//! 4. Every node's ports lead to the new places (`node::peers::routing`). Clients that connected
//!    meanwhile were held, and go on.

// From the bottom up: a module uses only those in its own paragraph and above it.
pub mod api_keys;
pub mod audit;
pub mod endpoints;
pub mod usage;
mod usage_history;

pub mod safekeepers;

pub mod branches;

pub mod backups;
pub mod imports;
pub mod operations;
pub mod postgres;
pub mod projects;
pub mod startup;

mod changes;
pub mod masking;
pub mod project_moves;
pub mod refresh;

mod console;
pub mod status;

pub mod api;
pub mod executor;

pub mod agent;
mod gateway;
mod monitoring;
pub mod server;
