//! System calls on files and on the disk that holds them. Nothing here knows what the files
//! contain.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The unit in which a file system allocates space.
const BLOCK_BYTES: u64 = 4096;
const ZEROS: &[u8] = &[0; 64 << 10];

/// Writes zeros between two offsets. They are not durable before the file is synced.
pub fn write_zeros(file: &File, mut from: u64, to: u64) -> io::Result<()> {
    while from < to {
        let len = (to - from).min(ZEROS.len() as u64);
        file.write_all_at(&ZEROS[..len as usize], from)?;
        from += len;
    }
    Ok(())
}

/// Gives back the space of whole blocks between two offsets, whose content is not needed. Does
/// nothing where the file system has no holes.
pub fn punch_hole(file: &File, from: u64, to: u64) -> io::Result<()> {
    try_punch(file, from.next_multiple_of(BLOCK_BYTES), to).map(drop)
}

/// Leaves only zeros between two offsets. They are not durable before the file is synced.
///
/// It does not ask where the file has data: to answer `SEEK_DATA` or `SEEK_HOLE` for a changed
/// file, ZFS first writes out its whole pool.
pub fn erase(file: &File, from: u64, to: u64) -> io::Result<()> {
    if try_punch(file, from, to)? { Ok(()) } else { overwrite_data(file, from, to) }
}

/// As [`erase`], for file systems without holes.
fn overwrite_data(file: &File, from: u64, to: u64) -> io::Result<()> {
    let mut buffer = vec![0; ZEROS.len()];
    for at in (from..to).step_by(ZEROS.len()) {
        let len = (to - at).min(ZEROS.len() as u64) as usize;
        file.read_exact_at(&mut buffer[..len], at)?;
        if buffer[..len] != ZEROS[..len] {
            file.write_all_at(&ZEROS[..len], at)?;
        }
    }
    Ok(())
}

/// Makes a hole of exactly these bytes. Returns `false` if the file system has no holes, or is too
/// full to record one more.
fn try_punch(file: &File, from: u64, to: u64) -> io::Result<bool> {
    if from >= to {
        return Ok(true);
    }

    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // SAFETY: a system call on a descriptor that we own.
    if unsafe {
        libc::fallocate(file.as_raw_fd(), mode, from as libc::off_t, (to - from) as libc::off_t)
    } == 0
    {
        return Ok(true);
    }

    match io::Error::last_os_error() {
        error if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSPC)) => Ok(false),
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

/// Ends the process after a write or sync has failed. The content of the disk is then unknown, and
/// the kernel may report success for a second attempt although the data is lost. The next start
/// reads what is really there.
pub fn exit_after_failed_write(what: &str, error: &io::Error) -> ! {
    tracing::error!(
        "cannot make {what} durable: {error}. The safekeeper is exiting; what it acknowledged is \
         safe, and it continues when it is started again"
    );
    std::process::exit(74)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_given_bytes_are_erased_with_and_without_holes() {
        for method in [erase, overwrite_data] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let mut expected = vec![7; 200_000];
            std::fs::write(&file, &expected).unwrap();

            method(file.as_file(), 1001, 150_003).unwrap();
            expected[1001..150_003].fill(0);
            assert!(std::fs::read(&file).unwrap() == expected);
        }
    }
}
