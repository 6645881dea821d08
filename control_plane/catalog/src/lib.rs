//! What a cluster should be: its branches, the members of its quorum, and its nodes.
//!
//! The [`Catalog`] and the [`Roster`](roster::Roster) are plain values. Only [`store`] does IO.

// From the bottom up: a module uses only those in its own paragraph and above it.
pub mod addresses;
pub mod branch_name;

pub mod roles;

pub mod branch;
pub mod branch_tree;
mod catalog;
pub mod placement;
pub mod roster;
pub mod settings;

pub mod store;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use catalog::{Catalog, CatalogError, MAIN};
