//! Free space on the disk that holds a mount's local files.
//!
//! # A full disk
//! With the kernel's writeback cache, Postgres never learns that a write failed: the page would
//! silently go back to its old version, and WAL built on that would damage the timeline (hazard
//! H-P4). So writes must not fail, and space runs out in steps:
//! 1. Below [`HEADROOM`], fetched pages are no longer kept: reading costs time, not space.
//! 2. When a write finds the disk full, it gets the reserve that was set aside at the start. From
//!    then on Postgres cannot reserve space for larger extensions (it reports "No space left on
//!    device"), and [`DiskSpace::low`] tells the supervisor to stop it cleanly.
//! 3. When the reserve is used up as well, the mount fails, and the compute ends with it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, StatVfs, fallocate, statvfs};
use tokio::sync::watch;

/// Least space that is set aside for writes on a full disk; see [`reserve_len`].
const RESERVE_MIN: u64 = 64 << 20;
/// Free bytes that fetched pages leave to writes and to WAL, but at most a quarter of the disk.
/// Safekeepers on the same disk refuse WAL below half of it.
const HEADROOM: u64 = 1 << 30;
/// Bytes of fetched pages between two checks of the free space.
const KEPT_BETWEEN_CHECKS: u64 = 16 << 20;

/// Tracks the free space of a mount's disk, and holds a reserve so that writes do not fail.
pub struct DiskSpace {
    /// A directory on that disk.
    directory: PathBuf,
    /// A file that only takes up space, until a write needs that.
    reserve: Mutex<Option<File>>,
    /// The reserve has been given away.
    is_low: watch::Sender<bool>,
    /// Bytes of fetched pages that may be kept before the next check of the free space.
    allowance: AtomicU64,
    /// Whether the last check found too little space to keep fetched pages.
    is_crowded: AtomicBool,
}

/// More than the kernel keeps dirty for one FUSE mount, which is 1% of a fifth of its memory.
fn reserve_len() -> u64 {
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib = memory.lines().find_map(|line| {
        line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    kib.map_or(RESERVE_MIN, |kib| (kib * 1024 / 400).max(RESERVE_MIN))
}

/// Whether an error means that there is no space.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl DiskSpace {
    /// Sets the reserve aside, in `directory`.
    pub fn reserve(directory: &Path) -> io::Result<DiskSpace> {
        let reserve = File::create(directory.join("reserve"))?;
        match fallocate(&reserve, FallocateFlags::empty(), 0, reserve_len()) {
            Ok(()) => {}
            Err(rustix::io::Errno::OPNOTSUPP) => {
                tracing::warn!("{} cannot reserve space against a full disk", directory.display())
            }
            Err(error) => return Err(error.into()),
        }

        Ok(DiskSpace {
            directory: directory.to_owned(),
            reserve: Mutex::new(Some(reserve)),
            is_low: watch::Sender::new(false),
            allowance: AtomicU64::new(0),
            is_crowded: AtomicBool::new(false),
        })
    }

    /// The disk's figures.
    pub fn status(&self) -> io::Result<StatVfs> {
        Ok(statvfs(&self.directory)?)
    }

    /// Whether the disk has room for `bytes` of fetched pages without taking it from writes.
    pub fn may_keep_pages(&self, bytes: u64) -> bool {
        let take = |allowance: u64| allowance.checked_sub(bytes);
        if self.allowance.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok() {
            return !self.is_crowded.load(Ordering::Relaxed);
        }

        let is_crowded = self.status().is_ok_and(|disk| {
            let headroom = HEADROOM.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 4);
            disk.f_bavail.saturating_mul(disk.f_frsize) < headroom
        });
        if is_crowded && !self.is_crowded.load(Ordering::Relaxed) {
            tracing::warn!(
                directory = %self.directory.display(),
                "disk nearly full: pages from the pageserver are no longer kept"
            );
        }

        self.is_crowded.store(is_crowded, Ordering::Relaxed);
        self.allowance.store(KEPT_BETWEEN_CHECKS, Ordering::Relaxed);
        !is_crowded
    }

    /// Does `write`, which must not fail for lack of space: on a full disk it gets the reserve, and
    /// is done again.
    pub fn write_with_reserve(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        match write() {
            Err(error) if is_full(&error) => {
                let reserve = self.reserve.lock().take();
                if let Some(reserve) = reserve {
                    tracing::error!(
                        directory = %self.directory.display(),
                        "disk full: writes continue in the reserved space, and Postgres must stop"
                    );
                    reserve.set_len(0)?;
                    self.is_low.send_replace(true);
                }
                // Another thread may just have released the reserve.
                write()
            }
            result => result,
        }
    }

    /// Fails once the reserve is in use: what Postgres reserves for itself must not eat it.
    pub fn check_not_low(&self) -> io::Result<()> {
        if *self.is_low.borrow() { Err(io::Error::from_raw_os_error(libc::ENOSPC)) } else { Ok(()) }
    }

    /// Returns when a write has found the disk full.
    pub async fn low(&self) {
        // The sender is in `self`: it cannot be gone.
        let _ = self.is_low.subscribe().wait_for(|is_low| *is_low).await;
    }
}
