//! Keeps the log of a role within bounds while the role runs.
//!
//! The role and its Postgres write through descriptors that they have inherited, so the file cannot
//! be renamed. Its beginning is copied to `log.old` and then cut off in place. A crash in between
//! leaves those lines in both files.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};

/// A longer log is rotated. One old log stays beside it.
pub const BYTES_MAX: u64 = 64 << 20;
/// How often the log's length is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Rotates `log` whenever it is too long, for as long as this process lives.
pub fn keep_rotating(log: PathBuf) -> io::Result<()> {
    let keep_checking = move || {
        let mut has_failed = false;
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            let outcome = rotate(&log, BYTES_MAX);
            if let (Err(error), false) = (&outcome, has_failed) {
                tracing::warn!(%error, "{} is too long, and cannot be rotated", log.display());
            }
            has_failed = outcome.is_err();
        }
    };
    std::thread::Builder::new().name("log".into()).spawn(keep_checking).map(drop)
}

fn rotate(log: &Path, bytes_max: u64) -> io::Result<()> {
    // Leave a symbolic link alone: its target is not Varve's to rotate.
    let Some(metadata) = log
        .symlink_metadata()
        .ok()
        .filter(|metadata| metadata.is_file() && metadata.len() > bytes_max)
    else {
        return Ok(());
    };

    let mut file = File::options().read(true).write(true).open(log)?;
    let mut old = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(log.with_extension("old"))?;

    // The kernel cuts off whole blocks only, and never the last one.
    let head = (metadata.len() - 1) / metadata.blksize() * metadata.blksize();
    io::copy(&mut (&mut file).take(head), &mut old)?;
    if fallocate(&file, FallocateFlags::COLLAPSE_RANGE, 0, head).is_ok() {
        return Ok(());
    }

    // Only ext4 and XFS can collapse a range. Elsewhere a line that is written between these two
    // calls is lost.
    io::copy(&mut file, &mut old)?;
    file.set_len(0)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_writer_goes_on_in_a_rotated_log_and_no_line_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let mut writer = File::options().create(true).append(true).open(&log).unwrap();
        let lines: String = (0..100_000).map(|number| format!("line {number}\n")).collect();
        writer.write_all(lines.as_bytes()).unwrap();

        rotate(&log, lines.len() as u64).unwrap();
        assert!(!log.with_extension("old").exists());

        rotate(&log, 1000).unwrap();
        writer.write_all(b"last\n").unwrap();

        let [old, new] =
            [log.with_extension("old"), log].map(|file| std::fs::read_to_string(file).unwrap());
        assert!(new.len() < lines.len() / 4);
        assert_eq!(old + &new, lines + "last\n");
    }
}
