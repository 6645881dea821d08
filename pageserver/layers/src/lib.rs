//! Versions of keys by LSN, durable in an object store: a log-structured merge tree whose entries
//! are `(key, LSN) -> value`.
//!
//! It knows nothing of Postgres. A value is *whole*, or a *delta* that changes the version before
//! it, and the user of this crate says how a whole value is built from deltas ([`Materialize`]).
//!
//! # The files, from the bottom up
//!
//! Each uses only files that come before it in this list.
//!
//! - `config`, `error`, `materialize`: settings; errors; what storage must know about values
//! - `backoff`, `backpressure`: delays between retries; delays of ingest while merges are behind
//! - `key_lsn`, `search`, `retention`: the order of entries; the versions that a read needs; the
//!   LSNs that must stay readable
//! - `layer_meta`, `tree`: what is known of a file; **how files are stacked**
//! - `manifest`: what a manifest says
//! - `manifest/rules`: **who writes what first, and what may be deleted when**
//! - `manifest/format_1`, `stored`, `sequence`: the encoding of manifests; one timeline's manifests
//!   in the object store
//! - `format`, `cache`: the encoding of a layer file; parts of such files in memory
//! - `context`: what all timelines share
//! - `layer`, `files`: one file, local or remote; all files of a timeline
//! - `memory`: versions that are in no file yet
//! - `timeline/state`, `timeline`: the mutable state of a timeline; waiting for changes
//! - `timeline/publish`: makes the state durable
//! - `timeline/lookup`, `timeline/whole`: finds versions, in ancestors too; builds whole values
//!   from deltas
//! - `timeline/read`, `put`, `space`: the calls for readers, for ingest and for reports on space
//! - `write`, `upload`: memory to files; files to the object store
//! - `compaction/plan`: what to merge next
//! - `compaction/merge`, `prune`, `rewrite`: several runs as one stream; **what is dropped**; from
//!   runs to new layers
//! - `compaction/unsent`: merges without the object store
//! - `compaction/inherit/plan`, `estimate`: **when a timeline copies from its ancestor**; what it
//!   needs there
//! - `compaction/inherit`: copies that, and moves the timeline's pin
//! - `compaction`: takes one step after the other
//! - `workers`: does all this in the background, and retries what fails
//! - `storage/restore`, `storage/budget`: a timeline from its newest manifest; shares of memory and
//!   disk
//! - `storage`, `storage/delete`, `sleep`: all timelines of a tenant

mod backoff;
mod backpressure;
mod cache;
mod compaction;
mod config;
mod context;
mod error;
mod files;
mod format;
mod key_lsn;
mod layer;
mod layer_meta;
mod manifest;
mod materialize;
mod memory;
mod retention;
mod search;
mod storage;
mod timeline;
mod tree;
mod upload;
mod workers;
mod write;

pub use config::StorageConfig;
pub use error::StorageError;
pub use manifest::Origin;
pub use materialize::{Materialize, Meaning};
pub use storage::Storage;
pub use timeline::space::Space;
pub use timeline::state::TimelineLsns;
pub use timeline::{Timeline, TimelineStats};
pub use types::{Value, Version};
