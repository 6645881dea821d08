//! Makes a timeline out of its newest manifest and of the local copies of layers that are still
//! good.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use types::TimelineId;

use crate::StorageError;
use crate::context::Context;
use crate::files::Files;
use crate::layer::{Layer, LocalFile};
use crate::layer_meta::LayerMeta;
use crate::manifest::Content;
use crate::manifest::sequence::ManifestSequence;
use crate::timeline::Timeline;
use crate::timeline::state::State;

/// The timeline as its newest manifest describes it. Local files that the manifest does not name
/// are removed, and their WAL is ingested again (hazard H-D22).
pub async fn restore(
    context: &Arc<Context>,
    id: TimelineId,
    ancestor: Option<Arc<Timeline>>,
    manifests: ManifestSequence,
) -> Result<Arc<Timeline>, StorageError> {
    let content = manifests.content();
    let copies = find_copies(context, id, content).await?;

    let layer = |meta: &Arc<LayerMeta>| {
        let is_copied = copies.contains(&meta.name.to_string());
        let local = LocalFile::new(context.layer_path(id, meta.name), is_copied);
        local.keep.store(true, Relaxed);
        Arc::new(Layer::new(context.clone(), id, meta.clone(), local, true))
    };

    let files = Files::new(content.tree.clone(), content.tree.layers.values().map(layer));
    let state = State::restored(content, files, ancestor, manifests.is_settled());
    Ok(Arc::new(Timeline::new(context.clone(), id, manifests, state)))
}

/// Names of the layers of which the local disk has a copy. All other local files of the timeline
/// are removed.
async fn find_copies(
    context: &Context,
    id: TimelineId,
    content: &Content,
) -> Result<BTreeSet<String>, StorageError> {
    let mut sizes = BTreeMap::new();
    // If the object store is local, copies would gain nothing.
    if !context.bucket.is_local() {
        sizes
            .extend(content.tree.layers.values().map(|layer| (layer.name.to_string(), layer.size)));
    }

    let dir = context.dir(id);
    let path = dir.clone();
    let swept = tokio::task::spawn_blocking(move || sweep(&path, &sizes))
        .await
        .map_err(io::Error::other)
        .and_then(|swept| swept);
    swept.map_err(|error| StorageError::Unavailable(format!("{}: {error}", dir.display())))
}

/// Removes every file in `dir` that is not a whole copy of a layer, and returns the names of those
/// that are. `sizes` are the bytes of each layer.
fn sweep(dir: &Path, sizes: &BTreeMap<String, u64>) -> io::Result<BTreeSet<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?,
    };

    let mut copies = BTreeSet::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().into_string().unwrap_or_default();
        let outcome = match entry.metadata() {
            Ok(metadata) if sizes.get(&name) == Some(&metadata.len()) => {
                copies.insert(name);
                Ok(())
            }
            Ok(_) => fs::remove_file(entry.path()),
            Err(error) => Err(error),
        };
        // A timeline that was open in this process until now removes its own files, too.
        outcome.or_else(|error| {
            if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
        })?;
    }
    Ok(copies)
}
