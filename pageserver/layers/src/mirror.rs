//! Local copies of layers for a pageserver that does not run yet. The node that would take over
//! keeps them in the directory in which its pageserver will look for copies.
//!
//! This only reads the object store, so it fences nobody. Whatever a crash leaves is checked by the
//! pageserver like any other copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

use bucket::Bucket;
use types::{TenantId, TimelineId};

use crate::StorageError;
use crate::download::download;
use crate::manifest::{Origin, sequence};

/// Copies the layers of `timelines` and of their ancestors into `dir`, the smallest first, as far
/// as they fit into `limit` bytes. All other files there are removed.
pub async fn update(
    bucket: &dyn Bucket,
    tenant_id: TenantId,
    timelines: &[TimelineId],
    dir: &Path,
    limit: u64,
) -> Result<(), StorageError> {
    let mut layers = Vec::new();
    let (mut pending, mut seen) = (VecDeque::from_iter(timelines.iter().copied()), BTreeSet::new());
    while let Some(id) = pending.pop_front() {
        let prefix = format!("{tenant_id}/timelines/{id}/");
        if seen.insert(id)
            && let Some(Some(newest)) =
                unless_damaged(sequence::read_newest(bucket, &prefix).await)?
        {
            if let Origin::Branch { ancestor, .. } = newest.content.head.base {
                pending.push_back(ancestor);
            }
            layers.extend(newest.content.tree.layers.values().map(|layer| {
                let path = dir.join(id.to_string()).join(layer.name.to_string());
                (layer.size, format!("{prefix}layers/{}", layer.name), path)
            }));
        }
    }

    layers.sort_unstable();
    let mut bytes = 0;
    layers.retain(|(size, ..)| {
        bytes += size;
        bytes <= limit
    });

    let wanted: BTreeMap<&PathBuf, u64> =
        layers.iter().map(|(size, _, path)| (path, *size)).collect();
    let mut present = BTreeSet::new();
    for (size, path) in files(dir).await {
        if wanted.get(&path) == Some(&size) {
            present.insert(path);
        } else {
            let _ = tokio::fs::remove_file(path).await;
        }
    }

    for (size, key, path) in layers.iter().filter(|(.., path)| !present.contains(path)) {
        unless_damaged(download(bucket, key, *size, path).await)?;
    }
    Ok(())
}

/// A damaged or missing object must not keep the others from being copied. The scrub reports it.
fn unless_damaged<T>(outcome: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match outcome {
        Err(StorageError::Corrupt(_)) => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Removes the largest copies in `dir` until the rest fits into `limit` bytes. Returns what that
/// takes.
pub async fn trim(dir: &Path, limit: u64) -> u64 {
    let mut files = files(dir).await;
    files.sort_unstable();

    let mut bytes = files.iter().map(|(size, _)| size).sum();
    while bytes > limit
        && let Some((size, path)) = files.pop()
    {
        let _ = tokio::fs::remove_file(path).await;
        bytes -= size;
    }
    bytes
}

/// The files of all timelines in `dir`, with their sizes.
async fn files(dir: &Path) -> Vec<(u64, PathBuf)> {
    let dir = dir.to_owned();
    let listing = tokio::task::spawn_blocking(move || {
        let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
        let files = entries(dir).flat_map(|timeline| entries(timeline.path()));
        files.filter_map(|file| Some((file.metadata().ok()?.len(), file.path()))).collect()
    });
    listing.await.unwrap_or_default()
}
