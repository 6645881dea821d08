//! System calls on files and on the disk that holds them. Nothing here knows what the files contain.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// The unit in which a file system allocates space.
const BLOCK_BYTES: u64 = 4096;
const ZEROS: &[u8] = &[0; 64 << 10];

/// Makes creations, renames and deletions in `dir` durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Replaces `dir/name` as a whole, durably. A crash leaves the old or the new content, and perhaps a `.new` file that the next call
/// overwrites.
pub fn replace_file(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.new"));
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    sync_dir(dir)
}

/// Writes zeros between two offsets. They are not durable before the file is synced.
pub fn write_zeros(file: &File, mut from: u64, to: u64) -> io::Result<()> {
    while from < to {
        let len = (to - from).min(ZEROS.len() as u64);
        file.write_all_at(&ZEROS[..len as usize], from)?;
        from += len;
    }
    Ok(())
}

/// Offset of the first byte at or after `offset` that is not in a hole; `None` if only holes follow.
pub fn next_data(file: &File, offset: u64) -> io::Result<Option<u64>> {
    seek(file, offset, libc::SEEK_DATA)
}

/// Offset of the next hole at or after `offset`. The end of the file counts as one.
pub fn next_hole(file: &File, offset: u64) -> io::Result<u64> {
    Ok(seek(file, offset, libc::SEEK_HOLE)?.unwrap_or(offset))
}

/// Gives back the space of whole blocks between two offsets, whose content nobody needs. Does nothing where the file system has no holes.
pub fn punch_hole(file: &File, from: u64, to: u64) -> io::Result<()> {
    let from = from.next_multiple_of(BLOCK_BYTES);
    if from >= to {
        return Ok(());
    }
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // SAFETY: a system call on a descriptor that we own.
    if unsafe { libc::fallocate(file.as_raw_fd(), mode, from as libc::off_t, (to - from) as libc::off_t) } == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(()),
        error => Err(error),
    }
}

fn seek(file: &File, offset: u64, whence: libc::c_int) -> io::Result<Option<u64>> {
    // SAFETY: lseek only moves the position of a descriptor that we own, and all our reads and writes name their own position.
    let found = unsafe { libc::lseek(file.as_raw_fd(), offset as libc::off_t, whence) };
    if found >= 0 {
        return Ok(Some(found as u64));
    }
    match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
        error => Err(error),
    }
}

/// Bytes that can still be written to the file system of `dir`.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let path = std::ffi::CString::new(dir.as_os_str().as_bytes())?;
    let mut stat = std::mem::MaybeUninit::<libc::statvfs>::uninit();
    // SAFETY: both pointers are valid for the call, which fills `stat` if it returns zero.
    let stat = unsafe {
        if libc::statvfs(path.as_ptr(), stat.as_mut_ptr()) != 0 {
            return Err(io::Error::last_os_error());
        }
        stat.assume_init()
    };
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Ends the process after a write or sync has failed. Nobody can tell then what is on the disk, and the kernel may report success for a
/// second attempt although the data is lost. The next start reads what is really there.
pub fn exit_after_failed_write(what: &str, error: &io::Error) -> ! {
    tracing::error!(
        "cannot make {what} durable: {error}. The safekeeper ends; what it acknowledged is safe, and it goes on when it is started again"
    );
    std::process::exit(74)
}
