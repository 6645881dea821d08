//! What a cluster should be: its projects and branches, the members of its quorum, and its nodes.
//!
//! The [`Catalog`] and the [`Roster`](roster::Roster) are plain values. The crate
//! `persistence` keeps them in the object store.

// From the bottom up: a module uses only those in its own paragraph and above it.
pub mod backup;
pub mod branch_name;
pub mod endpoint_options;
pub mod feature_level;
pub mod import;
pub mod operation;
pub mod refresh;

pub mod clients;
mod error;
pub mod project;
pub mod roles;

pub mod addresses;
pub mod backup_changes;
pub mod branch;
mod branch_script;
pub mod branch_tree;
mod catalog;
pub mod endpoint_id;
mod import_changes;
pub mod invariants;
mod operation_changes;
pub mod placement;
mod project_changes;
pub mod project_moves;
pub mod recovery;
pub mod refresh_changes;
pub mod roster;
mod service;
pub mod settings;
pub mod snapshot;
mod upgrade;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use branch_name::{DEFAULT_PROJECT, MAIN};
pub use catalog::{Catalog, FORMAT_WITH_PROJECTS};
pub use error::CatalogError;
