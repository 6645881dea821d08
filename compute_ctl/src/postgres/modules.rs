//! The shared libraries that Varve has Postgres load where no setting does the job. Each has a
//! few kilobytes. Their sources are in `module/`, and each data directory has them.

use std::path::Path;

use rustix::fs::StatVfsMountFlags;

/// One shared library.
pub struct Module {
    /// Where it is, below PGDATA. Base backups leave out what is in that directory.
    pub path: &'static str,
    /// The content of its file.
    pub content: &'static [u8],
}

/// Holds logical decoding back to what the quorum has. Postgres would send what it has flushed
/// locally, and after a crash the consumer would be ahead of the next compute (hazard H-P17).
pub const DECODING: Module = Module {
    path: "pg_dynshmem/varve_decoding.so",
    content: include_bytes!(concat!(env!("OUT_DIR"), "/decoding.so")),
};

/// Ends the launcher of `pg_cron`, so that jobs can be scheduled and none runs (hazard H-P86).
pub const NO_CRON_JOBS: Module = Module {
    path: "pg_dynshmem/varve_no_cron_jobs.so",
    content: include_bytes!(concat!(env!("OUT_DIR"), "/no_cron_jobs.so")),
};

/// Logs pages of free space maps. Only a session of compute_ctl loads it.
pub const FREE_SPACE: Module = Module {
    path: "pg_dynshmem/varve_free_space.so",
    content: include_bytes!(concat!(env!("OUT_DIR"), "/free_space.so")),
};

/// All modules.
pub const ALL: [Module; 3] = [DECODING, FREE_SPACE, NO_CRON_JOBS];

/// Whether Postgres could load a module from the data directory `data`. It always can from a mount
/// of ours, but not from a disk that is mounted with `noexec`. Blocks.
pub fn can_load_from(data: &Path) -> bool {
    !rustix::fs::statvfs(data).is_ok_and(|disk| disk.f_flag.contains(StatVfsMountFlags::NOEXEC))
}
