//! A timeline's layers in the object store: uploads new ones before a manifest names them, and
//! deletes old ones after none does. Both follow the rules in `manifest::rules`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use bucket::Put;
use futures::future::join_all;

use crate::StorageError;
use crate::files::OpenRun;
use crate::key_lsn::KeyLsn;
use crate::layer::Layer;
use crate::layer_meta::LayerName;
use crate::local_file::LocalFile;
use crate::manifest::rules;
use crate::parts::extents::Worth;
use crate::timeline::Timeline;
use crate::timeline::state::Replaced;
use crate::tree::bytes_of;

/// The most runs that are uploaded at the same time.
const RUNS_AT_ONCE: usize = 8;
/// Several runs have no more bytes than this together, since an upload may hold its file in memory.
const BYTES_AT_ONCE: u64 = 128 << 20;

/// How many of the waiting runs are uploaded together, given their sizes from the oldest on.
fn count_at_once(sizes: impl IntoIterator<Item = u64>) -> usize {
    let mut bytes = 0;
    let fits = |(older, size): &(usize, u64)| {
        bytes += size;
        *older == 0 || bytes <= BYTES_AT_ONCE
    };
    sizes.into_iter().take(RUNS_AT_ONCE).enumerate().take_while(fits).count()
}

impl Timeline {
    /// Uploads the oldest runs that exist only locally.
    ///
    /// The uploads end in any order, and a manifest names a run only together with all older ones.
    /// If we die before that, the next writer removes the objects when it attaches.
    pub(crate) async fn upload_next(&self) -> Result<(), StorageError> {
        let upload_run = async |run: OpenRun| {
            for (layer, _) in run {
                // The compute compares its pages with these versions when it evicts them.
                self.upload(&layer, Worth::Reused).await?;
            }
            self.change(|state| {
                state.has_new_uploads = true;
                state.compaction.ask();
            });
            Ok(())
        };
        join_all(self.begin_uploads().into_iter().map(upload_run)).await.into_iter().collect()
    }

    /// Says in a manifest what is uploaded. Then deletes replaced layers.
    pub(crate) async fn publish_uploads(&self) -> Result<(), StorageError> {
        self.change(|state| state.has_new_uploads = false);
        self.publish().await?;
        self.delete_replaced().await
    }

    /// Marks the next runs under the lock, so that no merge of waiting runs replaces them.
    fn begin_uploads(&self) -> Vec<OpenRun> {
        let files = &self.state().files;
        let unsent = files.unsent();
        let count = match unsent.first() {
            // It has failed before, and is tried alone. So during an outage new runs can be merged.
            Some(oldest) if files.is_upload_begun(oldest) => 1,
            _ => count_at_once(unsent.iter().map(|shared| bytes_of(&shared.run))),
        };
        let runs: Vec<OpenRun> =
            unsent[..count].iter().map(|shared| files.open(&shared.run, &KeyLsn::ALL)).collect();
        runs.iter().flatten().for_each(|(layer, _)| layer.is_upload_begun.store(true, Relaxed));
        runs
    }

    /// Uploads a layer, unless the object store has it. Its file has this `worth` to the cache.
    pub(crate) async fn upload(&self, layer: &Layer, worth: Worth) -> Result<(), StorageError> {
        if layer.uploaded.load(Relaxed) {
            return Ok(());
        }
        let Some(local) = layer.local() else { return Ok(()) };

        let _uploading = self.uploads.read().await;
        let bucket = &self.context.bucket;
        let put = bucket.put_file_if_absent(&layer.object.key, local.file.clone(), layer.meta.size);
        if put.await? != Some(Put::Created) {
            self.upload_from_memory(layer, &local).await?;
        }
        layer.set_uploaded(worth).await;
        Ok(())
    }

    /// Also finds out whether an object that exists already is this layer.
    async fn upload_from_memory(
        &self,
        layer: &Layer,
        local: &LocalFile,
    ) -> Result<(), StorageError> {
        let bytes = local.read(0..layer.meta.size).await.map_err(|error| {
            StorageError::Unavailable(format!("{}: {error}", local.path.display()).into())
        })?;
        if !bucket::put_once(&*self.context.bucket, &layer.object.key, bytes).await? {
            return Err(StorageError::Corrupt(format!(
                "another object exists at {}, which was to be a new layer",
                layer.object.key
            )));
        }
        Ok(())
    }

    /// Deletes replaced layers that no manifest of ours names any more and no reader uses.
    async fn delete_replaced(&self) -> Result<(), StorageError> {
        let objects: Vec<String> = {
            // Held while we decide, so that no manifest is prepared meanwhile.
            let manifests = self.manifests.lock().await;
            let named = manifests.content().layer_names();
            let can_delete = |replaced: &&Replaced| {
                replaced.is_unused(self.context.config.grace)
                    && rules::can_delete_layer(
                        &replaced.layer.meta.name,
                        &named,
                        manifests.is_settled(),
                    )
            };
            self.state()
                .replaced
                .iter()
                .filter(can_delete)
                .map(|replaced| replaced.layer.object.key.clone())
                .collect()
        };

        self.context.bucket.delete_all(&objects).await?;
        let is_deleted = |replaced: &mut Replaced| objects.contains(&replaced.layer.object.key);
        let deleted: Vec<Replaced> =
            self.change(|state| state.replaced.extract_if(.., is_deleted).collect());
        for replaced in deleted {
            self.context.parts().remove(&replaced.layer.object).await;
        }
        Ok(())
    }

    /// Attaches, if that has not happened yet, and then removes what earlier writers left behind.
    /// `named` are the layers of the manifest from which we attach.
    pub(crate) async fn attach(&self, named: &BTreeSet<LayerName>) -> Result<(), StorageError> {
        self.publish().await?;

        let mut leftovers =
            self.context.bucket.list(&self.context.layers_prefix(self.id()), usize::MAX).await?;
        leftovers.retain(|key| {
            let name: Option<LayerName> = key.rsplit('/').next().and_then(|name| name.parse().ok());
            name.is_some_and(|name| rules::is_leftover(&name, self.epoch, named))
        });

        self.context.bucket.delete_all(&leftovers).await?;
        self.change(|state| state.is_attached = true);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_uploaded_together_only_if_they_fit_into_memory() {
        let count = |mebibytes: &[u64]| count_at_once(mebibytes.iter().map(|size| size << 20));
        assert_eq!(count(&[]), 0);
        assert_eq!(count(&[1; 9]), 8);
        assert_eq!(count(&[64, 64, 1]), 2);
        assert_eq!(count(&[1, 500, 1]), 1);
        assert_eq!(count(&[500, 1]), 1);
    }
}
