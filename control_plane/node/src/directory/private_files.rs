//! Files and directories that only their owner can read.

use std::os::unix::fs::PermissionsExt as _;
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
