//! Local copies of layers for a pageserver that does not run yet. The node that would take over
//! keeps them in the directory in which its pageserver will look for copies.
//!
//! This only reads the object store, so it fences nobody. Whatever a crash leaves is checked by the
//! pageserver like any other copy.

use std::collections::{BTreeSet, VecDeque};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bucket::Bucket;
use types::{Priority, TenantId, TimelineId};

use crate::StorageError;
use crate::manifest::{Origin, sequence};
use crate::parts::disk::{PartCache, entries};
use crate::parts::extents::Worth;
use crate::parts::fetcher::Fetcher;
use crate::parts::object::Object;

/// The bytes that are on their way at the same time.
const BYTES_AT_ONCE: u64 = 16 << 20;

/// Copies the layers of `timelines` and of their ancestors into `dir`, as far as they fit into
/// `limit` bytes: all indexes first, and then the smallest layers. The copies of `sleepers`
/// stay as they are while there is room. Other files there are removed.
pub async fn update(
    bucket: &Arc<dyn Bucket>,
    tenant_id: TenantId,
    timelines: &[TimelineId],
    sleepers: &[TimelineId],
    dir: &Path,
    limit: u64,
) -> Result<(), StorageError> {
    let cache = PartCache::open(dir.to_owned(), limit).await;
    let mut others = BTreeSet::from_iter(
        files(dir).await.iter().filter_map(|(_, path)| Some(path.parent()?.to_owned())),
    );
    let mut layers = Vec::new();
    let mut pending = VecDeque::from_iter(timelines.iter().copied());
    let mut seen = BTreeSet::new();
    while let Some(id) = pending.pop_front() {
        let prefix = format!("{tenant_id}/timelines/{id}/");
        if !seen.insert(id) {
            continue;
        }
        let Some(newest) = unless_damaged(sequence::read_newest(&**bucket, &prefix).await)? else {
            // Any of the other copies may be its own, or those of an ancestor.
            others.clear();
            continue;
        };
        if let Some(newest) = newest {
            if let Origin::Branch { ancestor, .. } = newest.content.head.base {
                pending.push_back(ancestor);
            }
            let dir = dir.join(id.to_string());
            let object =
                |meta: &Arc<_>| Arc::new(Object::new(&format!("{prefix}layers/"), &dir, meta));
            let objects = Vec::from_iter(newest.content.tree.layers.values().map(object));
            layers.extend(objects.clone());
            others.remove(&dir);
            cache.sweep(dir, objects).await;
        }
    }
    let sleepers = BTreeSet::from_iter(sleepers.iter().map(|id| dir.join(id.to_string())));
    let needed: u64 = layers.iter().map(|layer| cache.missing_bytes(layer, &layer.all())).sum();
    for dir in others.difference(&sleepers).chain(others.intersection(&sleepers)) {
        if !sleepers.contains(dir) || cache.room() < needed {
            cache.sweep(dir.clone(), Vec::new()).await;
        }
    }

    layers.sort_by_key(|layer| layer.all().end);
    let mut parts = Vec::from_iter(layers.iter().map(|layer| (layer, layer.indexes.clone())));
    parts.extend(layers.iter().map(|layer| (layer, layer.all())));
    let fetcher = Fetcher::new(bucket.clone(), cache.clone());
    for (layer, range) in parts {
        if cache.missing_bytes(layer, &range) > cache.room() {
            break;
        }
        for start in range.clone().step_by(BYTES_AT_ONCE as usize) {
            let piece = start..range.end.min(start + BYTES_AT_ONCE);
            let filled =
                fetcher.fill(layer, piece.clone(), Priority::Background, Worth::Spare).await;
            if unless_damaged(filled)?.is_some() && cache.missing_bytes(layer, &piece) > 0 {
                return Err(StorageError::Unavailable(
                    format!("{} takes no more copies", dir.display()).into(),
                ));
            }
        }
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

/// The files of all timelines in `dir`, with the space that they take.
async fn files(dir: &Path) -> Vec<(u64, PathBuf)> {
    let dir = dir.to_owned();
    let listing = tokio::task::spawn_blocking(move || {
        let files = entries(&dir).flat_map(|timeline| entries(&timeline));
        files.filter_map(|path| Some((path.metadata().ok()?.blocks() * 512, path))).collect()
    });
    listing.await.unwrap_or_default()
}
