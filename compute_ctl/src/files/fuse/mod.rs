//! pagefs: a data directory as a FUSE mount, whose pages come from the pageserver when Postgres
//! first reads them.
//!
//! The crate `pagefs` decides (names, which bytes are where, what to fetch); this module carries
//! out.
//!
//! # Files, from the bottom up
//! Each uses only those above it in this list.
//! ```text
//! kernel        connections, limits, the read-ahead window
//! cache_full    decides whether the cache is reported as full, and why
//! cost          what a round of background work has cost
//! health        whether the mount can still be trusted
//! reserve       what happens when the disk runs full
//! size_limit    what happens when the branch has reached its limit
//! local_files   files on local disk that hold the bytes of mounted ones
//! writeback     has them written to the disk steadily
//! scratch       objects in the store that hold what the disk has no room for
//! store         what all files share: local disk and pageserver
//! mounted_file  one file: its local bytes, and how missing ones get there
//! files         all files by name
//! forgetting    gives up what WAL leaves out of written pages
//! kept_files    replication slots and settings, which the pageserver keeps for the next compute
//! spiller       moves what cannot be evicted to scratch objects
//! evictor       keeps the local files within their limit
//! sealing       leaves them to the next start
//! backend       inspects a process of Postgres from outside
//! buffers       finds out which pages Postgres uses in its buffers
//! warming       fetches pages ahead of their use
//! cancel        ends a waiting read whose query is cancelled
//! reader        answers reads
//! filesystem    answers everything else that the kernel asks
//! mount         begins and ends a mount
//! ```
//!
//! # Rules
//! - The kernel caches writes and decides sizes; this process learns of both later. So the files
//!   must be changed only through the mount.
//! - A write never fails: on trouble the whole connection ends, and [`Mounted::failed`] says why
//!   (hazard H-P4, see `reserve`).
//! - A local file that has vanished ends the connection too, and only Postgres may delete through
//!   the mount (hazard H-D45).
//! - The local files are a cache. A page leaves it only if the pageserver or a scratch object can
//!   give it back as Postgres has written it, or as a restart would
//!   (`docs/internals/rfcs/0009-local-disk.md`).
//!
//! # After a crash
//! Everything local is worthless: the next start mounts afresh, in an empty directory, and takes a
//! dead mount away first.

mod backend;
mod buffers;
mod cache_full;
mod cancel;
mod cost;
mod evictor;
mod files;
mod filesystem;
mod forgetting;
mod free_space;
mod health;
mod kept_files;
mod kernel;
mod local_files;
mod mount;
mod mounted_file;
mod reader;
mod reserve;
mod scratch;
mod sealing;
mod size_limit;
mod spiller;
mod store;
#[cfg(test)]
mod tests;
mod warming;
mod writeback;

pub use cost::return_free_memory;
pub use free_space::{ChangedMap, LoggedMaps};
pub use kernel::{available, try_mount};
pub use mount::{MountError, Mounted, Options, mount};
pub use reserve::{Room, is_full, room_for_start};
pub use sealing::checksum;
pub use size_limit::can_inspect;
