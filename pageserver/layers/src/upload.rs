//! A timeline's layers in the object store: uploads new ones before a manifest names them, and
//! deletes old ones after none does. Both follow the rules in `manifest::rules`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use bucket::Put;

use crate::StorageError;
use crate::key_lsn::KeyLsn;
use crate::layer::Layer;
use crate::layer_meta::LayerName;
use crate::manifest::rules;
use crate::timeline::Timeline;
use crate::timeline::state::Replaced;

/// While runs queue up, this many are uploaded without waiting for a manifest in between.
const RUNS_AT_ONCE: usize = 4;

impl Timeline {
    /// Uploads the oldest runs that exist only locally, and says so in a manifest. Then deletes
    /// replaced layers.
    pub(crate) async fn upload_next(&self) -> Result<(), StorageError> {
        let oldest = || {
            // Under the lock, so that no merge of waiting runs takes this one meanwhile.
            let files = &self.state().files;
            files.unsent().first().map(|oldest| files.open(&oldest.run, &KeyLsn::ALL))
        };

        'runs: for (done, run) in std::iter::from_fn(oldest).take(RUNS_AT_ONCE).enumerate() {
            for (layer, _) in run {
                match self.upload(&layer).await {
                    // The runs before it get their manifest, and the next step tries again.
                    Err(_) if done > 0 => break 'runs,
                    outcome => outcome?,
                }
            }
            self.change(|state| state.compaction.ask());
        }

        self.publish().await?;
        self.delete_replaced().await
    }

    /// Uploads a layer, unless the object store has it.
    pub(crate) async fn upload(&self, layer: &Layer) -> Result<(), StorageError> {
        if layer.uploaded.load(Relaxed) {
            return Ok(());
        }

        let mut put = None;
        if let Some(file) = layer.local.held_file() {
            put = self
                .context
                .bucket
                .put_file_if_absent(&layer.object, file, layer.meta.size)
                .await?;
        }
        if put != Some(Put::Created) {
            self.upload_from_memory(layer).await?;
        }

        layer.uploaded.store(true, Relaxed);
        layer.local.hold(None);
        if self.context.bucket.is_local() {
            layer.local.remove();
        } else {
            layer.local.keep.store(true, Relaxed);
        }
        Ok(())
    }

    /// Also finds out whether an object that exists already is this layer.
    async fn upload_from_memory(&self, layer: &Layer) -> Result<(), StorageError> {
        let path = layer.local.path();
        let bytes =
            layer.local.read(0..layer.meta.size).await.map_err(|error| {
                StorageError::Unavailable(format!("{}: {error}", path.display()))
            })?;
        if !bucket::put_once(&*self.context.bucket, &layer.object, bytes).await? {
            return Err(StorageError::Corrupt(format!(
                "another object exists at {}, which was to be a new layer",
                layer.object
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
                .map(|replaced| replaced.layer.object.clone())
                .collect()
        };

        self.context.bucket.delete_all(&objects).await?;
        let is_deleted = |replaced: &mut Replaced| objects.contains(&replaced.layer.object);
        let deleted: Vec<Replaced> =
            self.change(|state| state.replaced.extract_if(.., is_deleted).collect());
        deleted.iter().for_each(|replaced| replaced.layer.local.remove());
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
