//! Compares the layers in the object store with their manifests and checksums, and repairs damaged
//! ones from their cached parts. Timelines are not opened for this, so nobody is fenced or woken.
//!
//! # Crash story
//! An object cannot be overwritten, so a repair deletes it and puts it again. Before that, the
//! intact bytes are put under `repairs/TIMELINE/LAYER` in the pageserver's folder. After a crash at
//! any point, [`Scrubber::finish_repairs`] finds them there. They stay until that later call has
//! seen the layer intact, because a deletion that had timed out may still land after the put.

use std::sync::Arc;

use bucket::checked::{Checked, Verdict};
use bucket::{Bucket, BucketError};
use bytes::Bytes;
use types::{Lsn, TimelineId};

use crate::context::Context;
use crate::layer_meta::LayerMeta;
use crate::manifest::stored::Manifest;
use crate::manifest::{Origin, sequence};
use crate::{StorageError, format};

/// Checks the objects of all timelines.
pub struct Scrubber(pub(crate) Arc<Context>);

/// What the newest manifest of a timeline says.
pub struct Inventory {
    /// The attributes with which the timeline was created.
    pub attributes: serde_json::Value,
    /// The timeline from which it reads what it does not have itself.
    pub ancestor: Option<TimelineId>,
    /// Where its own history begins.
    pub start_lsn: Lsn,
    /// The layers that the object store must have.
    pub layers: Vec<StoredLayer>,
}

/// A layer that a manifest names.
#[derive(Clone)]
pub struct StoredLayer {
    /// Its key in the object store.
    pub key: String,
    /// The timeline to which it belongs.
    pub timeline: TimelineId,
    pub(crate) meta: Arc<LayerMeta>,
}

impl StoredLayer {
    /// The bytes of its file.
    pub fn size(&self) -> u64 {
        self.meta.size
    }

    /// Compares every byte of its `file` with a checksum. The error says what is wrong.
    pub fn verify(&self, file: &[u8]) -> Result<(), String> {
        format::verify(file, &self.meta)
    }
}

impl Scrubber {
    /// Compares one manifest with its checksum.
    pub fn check_manifest(bytes: &[u8]) -> Result<(), String> {
        Manifest::check(bytes)
    }

    /// Reads the newest manifest and all that it builds on; `None` if the timeline is deleted.
    pub async fn inventory(&self, timeline: TimelineId) -> Result<Option<Inventory>, StorageError> {
        let newest = sequence::read_newest(self.bucket(), &self.0.prefix(timeline)).await?;
        let layer = |meta: &Arc<LayerMeta>| StoredLayer {
            key: format!("{}{}", self.0.layers_prefix(timeline), meta.name),
            timeline,
            meta: meta.clone(),
        };

        let content = newest.map(|newest| newest.content).filter(|content| !content.head.deleted);
        Ok(content.map(|content| Inventory {
            layers: content.tree.layers.values().map(layer).collect(),
            ancestor: match content.head.base {
                Origin::Branch { ancestor, .. } => Some(ancestor),
                Origin::Root { .. } => None,
            },
            start_lsn: content.head.origin.lsn(),
            attributes: content.attributes,
        }))
    }

    /// Reads all of a layer, and repairs it if it is damaged and a copy is intact.
    pub async fn scrub(&self, layer: &StoredLayer) -> Result<Checked, StorageError> {
        let verdict = match verified(self.get(&layer.key).await?, layer).await? {
            Ok(_) => Verdict::Intact,
            // A merge may have replaced it since the inventory.
            Err(_) if !self.is_needed(layer).await? => Verdict::Intact,
            Err(what) if self.repair(layer).await? => Verdict::Repaired(what),
            Err(what) => Verdict::Damaged(what),
        };
        Ok(Checked { bytes: layer.meta.size, verdict })
    }

    /// Completes the repairs that were interrupted, and removes the copies of those that have held.
    pub async fn finish_repairs(&self) -> Result<(), StorageError> {
        let folder = self.repairs_folder();
        for key in self.bucket().list(&folder, usize::MAX).await? {
            let timeline = key.strip_prefix(&folder).and_then(|rest| rest.split('/').next());
            let Some(Ok(timeline)) = timeline.map(str::parse) else { continue };
            let layers = match self.inventory(timeline).await {
                // The copy is needed again once an operator has restored the manifests.
                Err(StorageError::Corrupt(_)) => continue,
                inventory => inventory?.map(|inventory| inventory.layers).unwrap_or_default(),
            };

            if let Some(layer) = layers.iter().find(|layer| self.repair_key(layer) == key)
                && matches!(self.scrub(layer).await?.verdict, Verdict::Repaired(_))
            {
                continue;
            }
            self.bucket().delete(&key).await?;
        }
        Ok(())
    }

    /// Returns whether there was an intact copy.
    async fn repair(&self, layer: &StoredLayer) -> Result<bool, StorageError> {
        let bucket = self.bucket();
        let repair_key = self.repair_key(layer);
        let mut copy = verified(self.get(&repair_key).await?, layer).await?;
        if copy.is_err() {
            copy = verified(self.mend(layer).await?, layer).await?;
            let Ok(bytes) = &copy else { return Ok(false) };
            bucket.delete(&repair_key).await?;
            bucket.put_if_absent(&repair_key, bytes.clone()).await?;
        }
        let Ok(bytes) = copy else { return Ok(false) };

        bucket.delete(&layer.key).await?;
        bucket.put_if_absent(&layer.key, bytes).await?;
        // Its owner may have deleted it for good while it was away.
        if !self.is_needed(layer).await? {
            bucket.delete(&layer.key).await?;
        }
        Ok(true)
    }

    /// The object with its damaged blocks and indexes taken from the cache (hazard H-S32).
    async fn mend(&self, layer: &StoredLayer) -> Result<Option<Bytes>, StorageError> {
        let object = self.0.object(layer.timeline, &layer.meta);
        let Ok(mut cached) = tokio::fs::read(&object.path).await else {
            return Ok(tokio::fs::read(object.whole_path()).await.ok().map(Bytes::from));
        };
        let stored = self.get(&layer.key).await?.unwrap_or_default();
        let meta = layer.meta.clone();
        let mending = tokio::task::spawn_blocking(move || {
            object.mask(0, &mut cached);
            format::mend(stored.into(), &cached, &meta).map(Bytes::from)
        });
        mending.await.map_err(|error| StorageError::Unavailable(error.to_string().into()))
    }

    async fn is_needed(&self, layer: &StoredLayer) -> Result<bool, StorageError> {
        let inventory = self.inventory(layer.timeline).await?;
        Ok(inventory.is_some_and(|now| now.layers.iter().any(|named| named.key == layer.key)))
    }

    async fn get(&self, key: &str) -> Result<Option<Bytes>, BucketError> {
        match self.bucket().get(key).await {
            Err(BucketError::NotFound(_)) => Ok(None),
            bytes => bytes.map(Some),
        }
    }

    fn bucket(&self) -> &dyn Bucket {
        &*self.0.bucket
    }

    fn repairs_folder(&self) -> String {
        format!("{}repairs/", self.0.config.pageserver.folder(self.0.config.tenant_id))
    }

    fn repair_key(&self, layer: &StoredLayer) -> String {
        format!("{}{}/{}", self.repairs_folder(), layer.timeline, layer.meta.name)
    }
}

/// `file` if it is all of `layer` and intact, or else what is wrong with it.
async fn verified(
    file: Option<Bytes>,
    layer: &StoredLayer,
) -> Result<Result<Bytes, String>, StorageError> {
    let Some(file) = file else { return Ok(Err("it is missing".into())) };
    let meta = layer.meta.clone();
    let checking = tokio::task::spawn_blocking(move || format::verify(&file, &meta).map(|()| file));
    checking.await.map_err(|error| StorageError::Unavailable(error.to_string().into()))
}
