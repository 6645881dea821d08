//! Files and directories that only their owner can read.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::Context as _;
use wire::durable_file;

/// Writes a file that only its owner can read, whole or not at all.
pub fn write_private(path: &Path, content: &str) -> anyhow::Result<()> {
    durable_file::write(path, content.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Makes the names in a directory outlast a loss of power.
pub fn sync_dir(dir: &Path) -> anyhow::Result<()> {
    durable_file::sync_dir(dir).with_context(|| format!("cannot sync {}", dir.display()))
}

/// Makes a directory that only its owner can enter. `owner` is a user id and a group id; `None`
/// means the user who runs Varve.
pub fn make_private_dir(path: &Path, owner: Option<(u32, u32)>) -> anyhow::Result<()> {
    std::fs::create_dir_all(path).with_context(|| format!("cannot make {}", path.display()))?;
    if let Some((uid, gid)) = owner {
        std::os::unix::fs::chown(path, Some(uid), Some(gid))?;
    }
    Ok(std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700))?)
}

/// Takes all rights to a folder from other users, among them `postgres`, the user and group that
/// run Postgres. What its owner grants to another group or to single users stays granted.
pub fn close_to_others(folder: &Path, postgres: Option<(u32, u32)>) -> std::io::Result<()> {
    let metadata = folder.metadata()?;
    let has_its_group = postgres.is_some_and(|(_, gid)| gid == metadata.gid());
    let closed = if has_its_group { 0o077 } else { 0o007 };
    if metadata.mode() & closed == 0 {
        return Ok(());
    }
    std::fs::set_permissions(folder, std::fs::Permissions::from_mode(metadata.mode() & !closed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_stays_open_to_its_group_unless_postgres_runs_in_that() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o2775)).unwrap();
        let gid = dir.path().metadata().unwrap().gid();
        for (postgres, mode) in [(None, 0o2770), (Some(gid + 1), 0o2770), (Some(gid), 0o2700)] {
            close_to_others(dir.path(), postgres.map(|gid| (1, gid))).unwrap();
            assert_eq!(dir.path().metadata().unwrap().mode() & 0o7777, mode);
        }
    }
}
