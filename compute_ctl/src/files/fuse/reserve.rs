//! Space that is set aside so that a mount's writes do not fail.
//!
//! With the kernel's writeback cache, Postgres never learns that a write failed: the page would
//! silently go back to its old version, and WAL built on that would damage the timeline (hazard
//! H-P4). Evictions and limits on statements keep the disk from filling (`types::DiskSpace`), but
//! another program may fill it all the same.
//! 1. A write that finds the disk full gets the reserve. From then on Postgres cannot reserve space
//!    for larger extensions, and [`Reserve::low`] tells the supervisor to stop it cleanly.
//! 2. When the reserve is used up as well, the mount fails, and the compute ends with it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, StatVfs, fallocate, statvfs};
use tokio::sync::watch;
use types::DiskSpace;

/// Least space that is set aside for writes on a full disk; see [`reserve_len`].
const RESERVE_MIN: u64 = 64 << 20;
/// A start writes up to two segments of WAL before it has its mount.
const FIRST_WAL_BYTES: u64 = 32 << 20;

/// The reserve on a mount's disk.
pub struct Reserve {
    /// A directory on that disk.
    directory: PathBuf,
    /// A file that only takes up space, until a write needs that. It has no name, so that it goes
    /// with this process.
    reserve: Mutex<Option<File>>,
    /// The reserve has been given away.
    is_low: watch::Sender<bool>,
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

/// The free space that [`Room::take`] needs.
pub fn room_for_start(disk: DiskSpace) -> u64 {
    disk.reserve() + reserve_len() + FIRST_WAL_BYTES
}

/// Space that a start holds for its reserve and its first WAL, so that no other start takes it.
#[derive(Debug)]
pub struct Room(File);

impl Room {
    /// Takes it from the disk of `directory`, which all starts on this host lock for that. Blocks.
    pub fn take(directory: &Path) -> io::Result<Room> {
        let locked = File::open(directory)?;
        locked.lock()?;
        allocate(directory, reserve_len() + FIRST_WAL_BYTES, room_for_start).map(Room)
    }
}

/// A file without a name that takes `len` bytes, if the disk has the `needed` free space.
fn allocate(directory: &Path, len: u64, needed: fn(DiskSpace) -> u64) -> io::Result<File> {
    // A reservation that is too large takes all free space before it fails. Meanwhile, the writes
    // of other roles on this disk would fail too.
    let disk = wire::cache::disk_space(directory)?;
    if disk.free < needed(disk) {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }

    let file = tempfile::tempfile_in(directory)?;
    match fallocate(&file, FallocateFlags::empty(), 0, len) {
        Ok(()) => {}
        Err(rustix::io::Errno::OPNOTSUPP) => {
            tracing::warn!("{} cannot reserve space against a full disk", directory.display())
        }
        Err(error) => return Err(error.into()),
    }
    Ok(file)
}

impl Reserve {
    /// Sets the reserve aside in `directory`, unless the start has taken that `room` already.
    pub fn new(directory: &Path, room: Option<Room>) -> io::Result<Reserve> {
        let reserve = match room {
            Some(Room(file)) => file,
            // The endpoints that run must not be stopped for this one.
            None => allocate(directory, reserve_len(), |disk| reserve_len() + disk.reserve() / 2)?,
        };
        reserve.set_len(reserve_len())?;

        Ok(Reserve {
            directory: directory.to_owned(),
            reserve: Mutex::new(Some(reserve)),
            is_low: watch::Sender::new(false),
        })
    }

    /// The disk's figures.
    pub fn status(&self) -> io::Result<StatVfs> {
        Ok(statvfs(&self.directory)?)
    }

    /// The disk's size and free space.
    pub fn disk(&self) -> io::Result<DiskSpace> {
        wire::cache::disk_space(&self.directory)
    }

    /// Does `write`, which must not fail for lack of space: on a full disk it gets the reserve, and
    /// is done again.
    pub fn write_with_reserve(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        match write() {
            Err(error) if is_full(&error) => {
                if self.release()? {
                    tracing::error!(
                        directory = %self.directory.display(),
                        "disk full: writes continue in the reserved space, and Postgres must stop"
                    );
                }
                // Another thread may just have released the reserve.
                write()
            }
            result => result,
        }
    }

    /// Gives the reserve away. Returns whether it was still there.
    pub fn release(&self) -> io::Result<bool> {
        // Other writers wait for this lock, and find the space free afterwards.
        let mut locked = self.reserve.lock();
        let Some(reserve) = locked.take() else { return Ok(false) };
        reserve.set_len(0)?;
        self.is_low.send_replace(true);
        Ok(true)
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
