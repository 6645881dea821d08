//! Replaces small files as a whole. Only their owner can read them.
//!
//! # Crash story
//! The content is synced under a temporary name and then renamed. A crash leaves the old content or
//! the new one, and perhaps a file that ends in `.new`, which the next attempt replaces.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Replaces the file at `path`. After a loss of power it may have its old content again, until
/// [`sync_dir`] has been called.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    // A leftover may have other permissions, or be a link.
    let temporary = path.with_added_extension("new");
    let _ = fs::remove_file(&temporary);

    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;

    fs::rename(&temporary, path)
}

/// Replaces the file `name` in `dir` durably.
pub fn replace(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    write(&dir.join(name), content)?;
    sync_dir(dir)
}

/// Makes creations, renames and deletions in `dir` durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
