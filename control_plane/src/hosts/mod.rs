//! A cluster of several hosts: one bucket, and one `varve node` on each host
//! (`docs/rfcs/0007-hosts.md`).
//!
//! A node is the control plane of `varve up` with what it takes to have neighbours. Its roles are
//! the same, and still know only loopback: the node's relay carries their connections to other
//! hosts.
//!
//! # A host is lost
//! 1. Its reports stop arriving, and the other nodes say so in theirs (`reports`).
//! 2. When a majority cannot reach it (`view`), the node in control gives its endpoints and its
//!    pageserver to others (`failover`).
//! 3. Those read that in the catalog and the roster (`following`), and start them (`hosting`,
//!    `pages`).
//! 4. Every node's ports lead to the new places (`routing`). Clients that connected meanwhile were
//!    held, and go on.
//!
//! # Files, from the bottom up
//! ```text
//! addresses      ports, and names of services (pure)
//! roster         which nodes there are (pure)
//! polling        when a node asks the object store (pure)
//! announcing     tells the nodes of a command's change of the roster
//! roster_store   the roster in the object store
//! config         node.toml
//! view           what a node knows, and what follows from it (pure)
//! node           what all parts of a running node share
//! on every node
//!   joining        its start
//!   reports        hears the other nodes
//!   following      reads roster and catalog
//!   routing        its ports, and where they lead
//!   signing_keys   exchanges its key for tokens
//!   hosting, pages runs the endpoints and the pageserver that it is given
//!   readiness      says when it is ready
//! on the node in control
//!   placement      starts and stops endpoints on any node
//!   failover       moves what cannot stay
//!   quorum         makes the quorum what the roster says
//!   status         the nodes, and what is wrong with them
//! agent          runs all of it
//! ```

pub mod addresses;
pub mod agent;
mod announcing;
pub mod config;
mod failover;
mod following;
mod hosting;
pub mod joining;
pub mod node;
mod pages;
pub mod placement;
mod polling;
mod quorum;
mod readiness;
mod reports;
pub mod roster;
pub mod roster_store;
mod routing;
mod signing_keys;
pub mod status;
pub mod view;
