//! Versions of keys by LSN, durable in an object store: a log-structured merge tree whose entries
//! are `(key, LSN) -> value`.
//!
//! It knows nothing of Postgres. A value is *whole*, or a *delta* that changes the version before
//! it, and the user of this crate says how a whole value is built from deltas ([`Materialize`]).
//!
//! # Where to begin
//! - How files are stacked: `tree.rs`.
//! - Who writes what first, and what may be deleted when: `manifest/rules.rs`.
//! - What a merge drops: `compaction/prune.rs`.
//! - When a timeline copies from its ancestor: `compaction/inherit/plan.rs`.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod config;
mod error;
mod materialize;

mod backoff;
mod backpressure;
mod copies;
mod key_lsn;
mod retention;
mod search;

mod layer_meta;
mod manifest;
mod share;
mod tree;

mod cache;
mod context;
mod format;

mod files;
mod layer;
mod memory;

mod download;
mod timeline;

pub mod mirror;
mod scrub;
mod upload;
mod write;

mod compaction;

mod workers;

mod storage;

pub use compaction::replace::Loss;
pub use config::StorageConfig;
pub use copies::{CopyStats, CopyUse};
pub use error::{DAMAGED, StorageError};
pub use manifest::Origin;
pub use materialize::{Materialize, Meaning};
pub use scrub::{Inventory, Scrubber, StoredLayer};
pub use share::Share;
pub use storage::Storage;
pub use timeline::space::{Extent, Space};
pub use timeline::state::TimelineLsns;
pub use timeline::{Timeline, TimelineStats};
pub use types::{Value, Version};
