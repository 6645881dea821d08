//! CORE: decides for a lazily hydrated PGDATA which bytes are here, and what to fetch.
//!
//! - [`Contents`]: which bytes of one file are local, which only the pageserver has, and what to
//!   fetch before a read
//! - [`Tree`]: names, directories and links, in memory
//! - [`path`] and [`parse`]: from a file of pages to its path, and back
//! - [`needed_first`]: what to fetch while Postgres starts
//!
//! No IO happens here; `compute_ctl::fuse` carries out what this decides.
//!
//! # The one rule
//! A byte is *remote* until it has been fetched, written or cut off, and never becomes remote
//! again. So nothing that Postgres wrote is ever overwritten by an older version (hazard H-P13),
//! and nothing from before a truncation comes back (hazard H-P2).
//!
//! # After a crash
//! All of this is lost, together with the local bytes that it describes: a compute starts afresh
//! from the storage.

mod contents;
mod names;
mod ranges;
mod tree;
mod warm;

pub use contents::{Contents, Plan};
pub use names::{BLOCKS_PER_SEGMENT, TABLESPACES_DIRECTORY, parse, path};
pub use tree::{Entry, Inode, Node, Object, ROOT, Tree, TreeError};
pub use warm::needed_first;
