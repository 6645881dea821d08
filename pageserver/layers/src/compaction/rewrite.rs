//! Turns runs into new layers: reads them as one stream, prunes it, shortens its chains and writes
//! it.

use std::sync::Arc;

use super::merge::MergedRuns;
use super::prune::{Inherited, Pruner};
use crate::StorageError;
use crate::backoff::BACKOFF;
use crate::files::OpenRun;
use crate::key_lsn::KeyLsn;
use crate::layer::Layer;
use crate::parts::extents::Worth;
use crate::retention::Retention;
use crate::timeline::Timeline;
use crate::timeline::state::Replaced;
use crate::timeline::whole::ChainShortener;
use crate::write::RunWriter;

/// The name of merging in a timeline's status.
pub const MERGING: &str = "merging layers";

/// What is rewritten, and how.
pub struct Rewrite<'a> {
    /// The runs that are read.
    pub inputs: Vec<OpenRun>,
    /// What must stay readable.
    pub retention: &'a Retention,
    /// From where on the inputs have the timeline's oldest versions: see [`Pruner::new`].
    pub oldest_from: Option<KeyLsn>,
    /// Set if the inputs are the ancestor's.
    pub inherited: Option<Inherited>,
    /// Keys and LSNs at which a new file begins, in order.
    pub borders: Vec<KeyLsn>,
    /// Size at which a new file begins.
    pub file_bytes: u64,
}

impl Timeline {
    /// Writes the new layers and uploads each when it is finished, so that the local disk holds one
    /// at a time. Layers that the caller does not put into the tree are deleted again.
    pub(crate) async fn rewrite(
        &self,
        rewrite: Rewrite<'_>,
    ) -> Result<Vec<Arc<Layer>>, StorageError> {
        let Rewrite { inputs, retention, oldest_from, inherited, borders, file_bytes } = rewrite;
        let work = async {
            let mut entries = MergedRuns::new(inputs).await?;
            let mut pruner = Pruner::new(self, retention, oldest_from, inherited);
            let mut chains = ChainShortener::new(self, retention, None);
            let mut writer = RunWriter::new(self).for_merge(file_bytes).with_borders(borders);
            let mut layers = Vec::new();

            loop {
                let piece = entries.piece().await?;
                let is_last = piece.is_empty();
                let mut kept = pruner.prune(piece).await?;
                chains.shorten(&mut kept).await;
                writer = writer.write(kept, is_last).await?;

                for layer in writer.take_finished() {
                    self.upload_output(&layer).await?;
                    layers.push(layer);
                }
                if is_last {
                    return Ok(layers);
                }
            }
        };
        self.share().merge_clock.count_polls(Box::pin(work)).await
    }

    /// Uploads a layer that is not in the tree yet.
    pub(super) async fn upload_output(&self, layer: &Arc<Layer>) -> Result<(), StorageError> {
        // The layer counts as replaced until it is in the tree. So however the merge ends, nothing
        // is left behind.
        self.change(|state| state.replaced.push(Replaced::new(layer.clone())));

        let mut backoff = BACKOFF;
        while let Err(error) = self.upload(layer, Worth::Spare).await {
            self.state().check_running()?;
            if !layer.object.whole_path().exists() {
                return Err(error);
            }
            // Retry only the upload: an outage of the object store must not cost us the merge.
            self.report(MERGING, Some(&error));
            tokio::time::sleep(backoff.next_delay()).await;
        }

        self.report(MERGING, None);
        Ok(())
    }
}
