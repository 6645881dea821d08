//! Versions of keys by LSN, durable in an object store: a log-structured merge tree whose entries
//! are `(key, LSN) -> value`.
//!
//! It knows nothing of Postgres. A value is *whole*, or a *delta* that changes the version before
//! it, and the user of this crate says how a whole value is built from deltas ([`Materialize`]).
//!
//! # Where to begin
//! - How files are stacked: `tree.rs`.
//! - Who writes what first, and what may be deleted when: `manifest/rules.rs`.
//! - How a read gets its bytes: `timeline/lookup.rs`, then `parts.rs`.
//! - What a merge drops: `compaction/prune.rs`.
//! - When a timeline copies from its ancestor: `compaction/inherit/plan.rs`.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod config;
mod error;
mod materialize;
mod outage_copies;

mod backoff;
mod backpressure;
mod key_lsn;
mod local_file;
mod retention;
mod search;

mod layer_meta;
mod manifest;
mod share;
mod tree;

mod parts;

mod cache;
mod context;
mod format;

mod files;
mod layer;
mod memory;

mod timeline;

pub mod mirror;
mod peer_cache;
mod scrub;
mod upload;
mod write;

mod timeline_copy;

mod compaction;

mod workers;

mod storage;

pub use compaction::replace::Loss;
pub use config::StorageConfig;
pub use error::{StorageError, is_damage};
pub use manifest::Origin;
pub use materialize::{Materialize, Meaning};
pub use outage_copies::OutageCopies;
pub use parts::holders::Holders;
pub use parts::peers::{Announcement, PartRequest, Peers};
pub use parts::reader::Reader;
pub use peer_cache::{PeerCache, PeerCacheStats};
pub use scrub::{Inventory, Scrubber, StoredLayer};
pub use share::Share;
pub use storage::Storage;
pub use storage::local_copies::CopyStats;
pub use timeline::space::{Extent, Space};
pub use timeline::state::TimelineLsns;
pub use timeline::{Timeline, TimelineStats};
pub use timeline_copy::{ManifestCopy, Outline};
pub use types::{Value, Version};
