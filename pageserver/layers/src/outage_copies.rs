//! Local copies of the small objects that a start needs, for an outage of the object store.
//!
//! A child's manifest and that of its ancestor must fit together: with an old one, the child would
//! read what the ancestor has dropped since. So the folder only has what one process has written or
//! read, and that process copies each manifest before it acts on it.
//!
//! # Crash story
//! A copy is durable before its caller goes on. After a crash between a put and its copy, the
//! copies describe the moment before that put. A copy that cannot be replaced is removed.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

/// Copies with different names are mostly written at the same time.
const LOCKS: usize = 32;

/// One folder of copies. Each file has a CRC-32C of the rest, a line with the version, and the
/// object.
#[derive(Clone, Debug)]
pub struct OutageCopies {
    dir: PathBuf,
    locks: Arc<[Mutex<()>; LOCKS]>,
}

impl OutageCopies {
    /// The copies that the last process has left in `dir`.
    pub fn resume(dir: PathBuf) -> OutageCopies {
        OutageCopies { dir, locks: Arc::default() }
    }

    /// Removes all copies in `dir`. A process does that before it first writes to the store.
    pub fn clear(dir: &Path) -> io::Result<()> {
        match fs::remove_dir_all(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| File::open(dir.parent().unwrap_or(dir))?.sync_all()),
        }
    }

    /// The copy `name`, unless it is missing or damaged.
    pub async fn get(&self, name: &str) -> Option<Bytes> {
        let file = tokio::fs::read(self.dir.join(name)).await.ok()?;
        decode(&file).map(|(_, content)| Bytes::copy_from_slice(content))
    }

    /// Replaces the copy `name`, unless it has this `version` or one that sorts after it. Returns
    /// whether there is a copy now.
    pub async fn put(&self, name: String, version: String, content: Bytes) -> bool {
        let copies = self.clone();
        let putting = tokio::task::spawn_blocking(move || {
            let _writing = copies.locks[crc32c::crc32c(name.as_bytes()) as usize % LOCKS].lock();
            let path = copies.dir.join(&name);
            let old = fs::read(&path).unwrap_or_default();
            if decode(&old).is_some_and(|(known, _)| known >= version.as_bytes()) {
                return true;
            }
            let written = copies.write(&path, &[version.as_bytes(), b"\n", &content].concat());
            if let Err(error) = &written {
                tracing::warn!(%error, "{name} is not copied for an outage of the object store");
                let _ = fs::remove_file(path);
            }
            let _ = File::open(&copies.dir).and_then(|dir| dir.sync_all());
            written.is_ok()
        });
        putting.await.unwrap_or(false)
    }

    fn write(&self, path: &Path, checked: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let temporary = path.with_added_extension("new");
        let mut file = File::create(&temporary)?;
        file.write_all(&crc32c::crc32c(checked).to_le_bytes())?;
        file.write_all(checked)?;
        file.sync_all()?;
        fs::rename(temporary, path)
    }

    /// Removes the copy of an object whose timeline is deleted.
    pub async fn remove(&self, name: &str) {
        if tokio::fs::remove_file(self.dir.join(name)).await.is_ok()
            && let Ok(dir) = tokio::fs::File::open(&self.dir).await
        {
            let _ = dir.sync_all().await;
        }
    }
}

/// The version and the content in a file.
fn decode(file: &[u8]) -> Option<(&[u8], &[u8])> {
    let (checksum, checked) = file.split_first_chunk()?;
    let line_end = checked.iter().position(|byte| *byte == b'\n')?;
    let is_intact = u32::from_le_bytes(*checksum) == crc32c::crc32c(checked);
    is_intact.then(|| (&checked[..line_end], &checked[line_end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_copy_never_goes_back_and_a_damaged_one_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let copies = OutageCopies::resume(dir.path().into());
        for version in ["1", "3", "2"] {
            copies.put("a".into(), version.into(), version.into()).await;
        }
        assert_eq!(copies.get("a").await.unwrap(), "3");

        let intact = fs::read(dir.path().join("a")).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 1;
            assert!(decode(&damaged).is_none() && decode(&intact[..at]).is_none());
        }
    }
}
