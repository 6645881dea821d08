//! One host of a cluster: its directory, its processes, and its connections to the other hosts.
//!
//! A node runs what the catalog and the roster give it. Changing those for the whole cluster is the
//! work of the crate `control`.

// From the bottom up: a module uses only those in its own paragraph and above it.
pub mod directory;
pub mod version;

pub mod processes;

pub mod shared;

pub mod supervisor;

pub mod peers;
pub mod public;
