//! Parts of layers: how they are fetched from the object store, and kept on the local disk
//! (`docs/internals/rfcs/0014-reads.md`). This module knows bytes and ranges, but no keys.

pub mod disk;
pub mod extents;
pub mod fetcher;
pub mod holders;
pub mod object;
pub mod peers;
pub mod reader;
pub mod requests;
