//! The folder for the temporary files of one run of all tests.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};

const MIB: u64 = 1 << 20;
/// A cluster reports a problem below 2 GiB, and the largest tests write another 2 GiB.
const FREE_BYTES_MIN: u64 = 4096 * MIB;

/// Runs `tests` with a new folder, which is removed with all that they have left there, unless they
/// fail. Fails at once if the disk is too full, because many tests would otherwise fail slowly,
/// each with a different message.
pub fn with_folder(tests: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut folder = tempfile::Builder::new()
        .prefix("varve")
        .tempdir()
        .context("cannot make a temporary folder")?;
    let name = folder.path().display().to_string();
    // Postgres runs as another user, and must reach its files whatever the umask is.
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o1777))?;

    let disk = rustix::fs::statvfs(folder.path())?;
    let free = disk.f_bavail * disk.f_frsize;
    ensure!(
        free >= FREE_BYTES_MIN,
        "the tests need {} MiB on the disk of {name}, and {} MiB are free: make room, or set \
         TMPDIR to a folder on another disk",
        FREE_BYTES_MIN / MIB,
        free / MIB
    );

    let outcome = tests(folder.path());
    folder.disable_cleanup(outcome.is_err());
    outcome.with_context(|| format!("the files of the tests are kept in {name}"))
}
