//! The folder for the temporary files of one run of all tests.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Context as _, ensure};

const MIB: u64 = 1 << 20;
/// A cluster reports a problem below 2 GiB, and the largest tests write another 2 GiB.
const FREE_BYTES_MIN: u64 = 4096 * MIB;
/// A task that outlives its test may create a few empty folders again.
const LEFT_BYTES_MAX: u64 = 8 * MIB;

/// Runs `tests` with a new folder, which is removed afterwards. Fails at once if the disk is too
/// full, because many tests would otherwise fail slowly, each with a different message. Also fails
/// if the tests leave their files behind.
pub fn with_folder(tests: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    // Postgres runs as another user, and must reach its files.
    let folder = tempfile::Builder::new()
        .prefix("varve")
        .permissions(fs::Permissions::from_mode(0o1777))
        .tempdir()
        .context("cannot make a temporary folder")?;
    let name = folder.path().display();

    let disk = rustix::fs::statvfs(folder.path())?;
    let free = disk.f_bavail * disk.f_frsize;
    ensure!(
        free >= FREE_BYTES_MIN,
        "the tests need {} MiB on the disk of {name}, and {} MiB are free: make room, or set \
         TMPDIR to a folder on another disk",
        FREE_BYTES_MIN / MIB,
        free / MIB
    );

    tests(folder.path())?;

    let mut large = Vec::new();
    for entry in fs::read_dir(folder.path())? {
        let path = entry?.path();
        if bytes_in(&path)? > LEFT_BYTES_MAX {
            large.push(path);
        }
    }
    if !large.is_empty() {
        let _ = folder.keep();
        anyhow::bail!("the tests passed, but did not remove their files: {large:?}");
    }

    Ok(())
}

fn bytes_in(path: &Path) -> std::io::Result<u64> {
    let metadata = fs::symlink_metadata(path)?;
    if !metadata.is_dir() {
        return Ok(metadata.blocks() * 512);
    }

    fs::read_dir(path)?.map(|entry| bytes_in(&entry?.path())).sum()
}
