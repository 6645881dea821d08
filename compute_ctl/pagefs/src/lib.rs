//! CORE: decides for a lazily hydrated PGDATA which bytes are here, what to fetch, and what to
//! evict.
//!
//! - [`Contents`]: which bytes of one file are local, which only the pageserver has, and how they
//!   get from one to the other
//! - [`Survey`]: which chunks of all files are evicted first
//! - [`Buffers`]: which pages Postgres uses without reading them from the mount
//! - [`Misses`]: which regions of files are worth fetching whole
//! - [`Difference`]: what is kept of a written page that was evicted
//! - [`Extent`]: what a scratch object has of pages that could not be evicted
//! - [`Seal`] and [`WorkingSet`]: what a compute leaves for the next one
//! - [`Tree`]: names, directories and links, in memory
//! - [`path`] and [`parse`]: from a file of pages to its path, and back
//! - [`needed_first`]: what to fetch while Postgres starts
//!
//! No IO happens here; `compute_ctl::fuse` carries out what this decides.
//!
//! # The one rule
//! A byte is *remote* only if a scratch object, or the pageserver together with a kept difference,
//! can give it back. So nothing that Postgres wrote is ever overwritten by an older version (hazard
//! H-P13), and nothing from before a truncation comes back (hazard H-P2).
//!
//! # After a crash
//! All of this is lost, together with the local bytes that it describes: a compute starts afresh
//! from the storage.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod chunk;
mod names;
mod ranges;
mod tree;
mod vectors;
mod warm;

mod buffers;
mod chunks;

mod difference;
mod misses;
mod read_ahead;
mod scratch;
mod seal;
mod survey;
mod working_set;

mod contents;

pub use buffers::{Buffers, DESCRIPTOR_BYTES, Fingerprint, Hottest};
pub use chunk::{CHUNK_BYTES, ChunkNumber, Millis};
pub use contents::eviction::{Comparison, Evicted, Unused};
pub use contents::spilling::Spill;
pub use contents::{Checks, Contents, Plan};
pub use difference::{Candidate, Damaged, Difference, Differences, Verdict, is_sequence};
pub use misses::Misses;
pub use names::{BLOCKS_PER_SEGMENT, Segment, TABLESPACES_DIRECTORY, is_temporary, parse, path};
pub use read_ahead::window;
pub use scratch::{Extent, ScratchId, Unpacked, sparsest};
pub use seal::{LoggedFile, Seal, SealedChunk, UnloggedFile};
pub use survey::{ChunkUse, HOTTEST, Survey};
pub use tree::{Entry, Inode, Node, Object, ROOT, Tree, TreeError};
pub use warm::needed_first;
pub use working_set::{REQUEST_BLOCKS, WorkingSet};
