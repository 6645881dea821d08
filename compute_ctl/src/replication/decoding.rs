//! Holds logical decoding back to what the quorum has. Postgres would send what it has flushed
//! locally, and after a crash the consumer would be ahead of the next compute (hazard H-P17).
//!
//! A module of a few kilobytes does that for every slot (`module/decoding.rs`). A primary preloads
//! it if it can have logical slots.

use std::path::Path;

use rustix::fs::StatVfsMountFlags;

/// Where the module is, below PGDATA. Base backups leave out what is in this directory.
pub const MODULE_PATH: &str = "pg_dynshmem/varve_decoding.so";
/// The module: a shared library.
pub const MODULE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/decoding.so"));

/// Whether Postgres could load the module from the data directory `data`. It always can from a
/// mount of ours, but not from a disk that is mounted with `noexec`. Blocks.
pub fn can_load_from(data: &Path) -> bool {
    !rustix::fs::statvfs(data).is_ok_and(|disk| disk.f_flag.contains(StatVfsMountFlags::NOEXEC))
}

/// The value of `shared_preload_libraries` that loads the module after the user's `libraries`.
pub fn with_module(libraries: Option<&str>) -> String {
    match libraries.map(str::trim).filter(|list| !list.is_empty()) {
        Some(list) => format!("{list},{MODULE_PATH}"),
        None => MODULE_PATH.into(),
    }
}
