//! Copies a layer from the object store to the local disk.
//!
//! The copy gets its name when it is complete, and is not synced. After a crash a file with a wrong
//! name or length is removed, and one with wrong bytes fails its checksums when it is read.

use std::io;
use std::path::Path;

use bucket::Bucket;
use tokio::io::AsyncWriteExt as _;

use crate::StorageError;
use crate::layer::LocalFile;

/// Bytes in one request.
const PIECE_BYTES: u64 = 16 << 20;

/// Copies the object `key`, which has `size` bytes, to `path`.
pub async fn download(
    bucket: &dyn Bucket,
    key: &str,
    size: u64,
    path: &Path,
) -> Result<(), StorageError> {
    let failed =
        |error: io::Error| StorageError::Unavailable(format!("{}: {error}", path.display()));
    tokio::fs::create_dir_all(path.parent().unwrap_or(path)).await.map_err(failed)?;
    // Removed if this fails or is cancelled.
    let partial = LocalFile::new(path.with_extension("partial"), true);
    let mut file = tokio::fs::File::create(partial.path()).await.map_err(failed)?;

    for start in (0..size).step_by(PIECE_BYTES as usize) {
        let piece = bucket.get_range(key, start..size.min(start + PIECE_BYTES)).await?;
        file.write_all(&piece).await.map_err(failed)?;
    }

    file.flush().await.map_err(failed)?;
    tokio::fs::rename(partial.path(), path).await.map_err(failed)?;
    partial.keep.store(true, std::sync::atomic::Ordering::Relaxed);
    Ok(())
}
