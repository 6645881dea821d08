//! Makes a timeline out of its newest manifest.

use std::sync::Arc;

use types::TimelineId;

use crate::context::Context;
use crate::files::Files;
use crate::layer::Layer;
use crate::layer_meta::LayerMeta;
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
) -> Arc<Timeline> {
    let content = manifests.content();
    let layer =
        |meta: &Arc<LayerMeta>| Arc::new(Layer::new(context.clone(), id, meta.clone(), None));
    let files = Files::new(content.tree.clone(), content.tree.layers.values().map(layer));

    let mut cached = Vec::new();
    // If the object store is local, a cache would gain nothing.
    if !context.bucket.is_local() {
        cached.extend(files.layers.values().map(|layer| layer.object.clone()));
    }
    context.parts().sweep(context.dir(id), cached).await;

    let state = State::restored(content, files, ancestor, manifests.is_settled());
    Arc::new(Timeline::new(context.clone(), id, manifests, state))
}
