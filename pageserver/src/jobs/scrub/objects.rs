//! Which stored data a scrub checks, and how it checks each kind.

use std::collections::BTreeMap;
use std::sync::Arc;

use archive::Segment;
use bucket::BucketError;
use bucket::checked::{Checked, Verdict};
use layers::{Scrubber, StorageError, StoredLayer};
use pagefs::WorkingSet;
use types::TimelineId;

use crate::rules::scrub::Position;
use crate::shared::context::Context;
use crate::shared::kept_files;
use crate::timeline::Attributes;

/// Compares the bytes of an object with its checksum. The error says what is wrong.
pub type Check = fn(&[u8]) -> Result<(), String>;

/// Folders whose objects another role writes, below the cluster's folder, each with its check.
pub type OtherFolders = &'static [(&'static str, Check)];

/// What is checked in one step.
pub enum Item {
    /// An object that is checked by itself.
    Object(Check),
    /// An object that is only a hint, so that deleting it repairs it.
    Hint(Check),
    /// The manifests of a timeline do not fit together, for this reason.
    BrokenManifests(String),
    /// A layer.
    Layer(StoredLayer),
    /// All objects of one WAL segment.
    Segment(Segment),
}

/// Lists and checks the objects of a cluster.
pub struct Objects {
    /// The pageserver.
    pub context: Arc<Context>,
    /// What it checks for other roles.
    pub other_folders: OtherFolders,
}

impl Objects {
    /// What a timeline has now, or else the cluster itself, by key.
    pub async fn list(&self, id: Option<TimelineId>) -> anyhow::Result<BTreeMap<String, Item>> {
        let (context, mut items) = (&*self.context, BTreeMap::new());
        let mut add_folder = async |folder: &str, item: &(dyn Fn() -> Item + Sync)| {
            let prefix = format!("{}/{folder}/", context.tenant_id);
            let keys = context.bucket.list(&prefix, usize::MAX).await?;
            items.extend(keys.into_iter().map(|key| (key, item())));
            anyhow::Ok(())
        };
        let Some(id) = id else {
            for (folder, check) in self.other_folders {
                add_folder(folder, &|| Item::Object(*check)).await?;
            }
            return Ok(items);
        };

        let manifests = format!("timelines/{id}/manifests");
        add_folder(&manifests, &|| Item::Object(Scrubber::check_manifest)).await?;
        add_folder(&format!("slots/{id}"), &|| Item::Object(kept_files::check_slots)).await?;
        add_folder(&format!("working-sets/{id}"), &|| Item::Hint(check_working_set)).await?;

        match context.storage.scrubber().inventory(id).await {
            Ok(None) => {}
            Ok(Some(inventory)) => {
                let layers = inventory.layers.into_iter();
                items.extend(layers.map(|layer| (layer.key.clone(), Item::Layer(layer))));
                let attributes: Attributes = serde_json::from_value(inventory.attributes)?;
                let segments = context.archive.expected_segments(id, attributes.wal_segment_size);
                let folder = format!("{}/wal/{id}/segments/", context.tenant_id);
                let item =
                    |segment: Segment| (folder.clone() + &segment.name(), Item::Segment(segment));
                items.extend(segments.await?.into_iter().map(item));
            }
            Err(StorageError::Corrupt(what)) => {
                let key = format!("{}/{manifests}/", context.tenant_id);
                items.insert(key, Item::BrokenManifests(what));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(items)
    }

    /// Reads and checks one item, and repairs it if that is possible.
    pub async fn check(&self, key: &str, item: &Item) -> anyhow::Result<Checked> {
        let context = &*self.context;
        match item {
            Item::Object(check) => self.check_object(key, *check).await,
            Item::Hint(check) => {
                let checked = self.check_object(key, *check).await?;
                let Verdict::Damaged(what) = checked.verdict else { return Ok(checked) };
                context.bucket.delete(key).await?;
                Ok(Checked { verdict: Verdict::Repaired(what), ..checked })
            }
            Item::BrokenManifests(what) => {
                let what = format!("{what}; so the timeline's layers and WAL cannot be checked");
                Ok(Checked { bytes: 0, verdict: Verdict::Damaged(what) })
            }
            Item::Layer(layer) => Ok(context.storage.scrubber().scrub(layer).await?),
            Item::Segment(segment) => Ok(context.archive.scrub(*segment).await?),
        }
    }

    /// The state of an object now. One that is no longer needed counts as intact.
    pub async fn check_again(&self, (id, key): &Position) -> anyhow::Result<Verdict> {
        match self.list(*id).await?.get(key) {
            Some(item) => Ok(self.check(key, item).await?.verdict),
            None => Ok(Verdict::Intact),
        }
    }

    async fn check_object(&self, key: &str, check: Check) -> anyhow::Result<Checked> {
        let bytes = match self.context.bucket.get(key).await {
            // A newer one has replaced it since the listing.
            Err(BucketError::NotFound(_)) => {
                return Ok(Checked { bytes: 0, verdict: Verdict::Intact });
            }
            bytes => bytes?,
        };
        let checking = move || Checked { bytes: bytes.len() as u64, verdict: check(&bytes).into() };
        Ok(tokio::task::spawn_blocking(checking).await?)
    }
}

fn check_working_set(bytes: &[u8]) -> Result<(), String> {
    WorkingSet::decode(bytes).map(drop).map_err(|_| "it does not match its checksum".into())
}
