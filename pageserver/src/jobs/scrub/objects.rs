//! Which stored data a scrub checks, and how it checks each kind.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use archive::Segment;
use bucket::checked::{Checked, Verdict};
use bucket::{Bucket, BucketError};
use futures::future::BoxFuture;
use layers::{Inventory, Scrubber, StorageError, StoredLayer};
use pagefs::WorkingSet;
use tokio::time::sleep;
use types::{PageserverId, TenantId, TimelineId};

use crate::ingest::replay;
use crate::rules::scrub::Position;
use crate::shared::context::Context;
use crate::shared::kept_files;
use crate::timeline::Attributes;
use crate::timelines::Timelines;

/// Compares the bytes of an object with its checksum. The error says what is wrong.
pub type Check = fn(&[u8]) -> Result<(), String>;

/// The timelines that the catalog counts on, or what is wrong with the catalog.
pub type Listed = Result<Vec<TimelineId>, String>;

/// How the objects of the control plane are checked. The pageserver does not know their formats.
#[derive(Clone, Copy)]
pub struct CatalogChecks {
    /// Their folders below the cluster's, each with the check of one object.
    pub folders: &'static [(&'static str, Check)],
    /// Reads the newest catalog, with all objects that it builds on.
    pub read: fn(Arc<dyn Bucket>, TenantId) -> BoxFuture<'static, anyhow::Result<Listed>>,
}

/// How often reading must fail, while the object store answers other requests, to count as damage.
const ATTEMPTS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What is checked in one step.
pub enum Item {
    /// An object that is checked by itself.
    Object(Check),
    /// An object that is only a hint, so that deleting it repairs it.
    Hint(Check),
    /// The objects of a folder are missing or do not fit together, for this reason.
    Broken(String),
    /// A layer.
    Layer(StoredLayer),
    /// All objects of one WAL segment.
    Segment(Segment),
}

/// Items by their keys.
pub type Items = BTreeMap<String, Item>;

/// Lists and checks the objects of a cluster.
pub struct Objects {
    /// The pageserver.
    pub context: Arc<Context>,
    /// Its timelines. One is woken only to repair it.
    pub timelines: Arc<Timelines>,
    /// Absent if there is no control plane.
    pub catalog: Option<CatalogChecks>,
}

impl Objects {
    /// What a timeline has now, or else the cluster itself, by key. Nothing if that is for another
    /// pageserver to check.
    pub async fn list(&self, id: Option<TimelineId>) -> anyhow::Result<Items> {
        // The first pageserver takes all that names no other.
        let owner = match id {
            Some(id) => self.persistently(|| self.owner(id)).await?,
            None => Ok(None),
        };
        if owner.ok().flatten().unwrap_or_default() != self.context.id {
            return Ok(Items::new());
        }

        let (folder, listed) = match id {
            Some(id) => (manifests(id), self.persistently(|| self.of_timeline(id)).await?),
            None => ("catalog".into(), self.persistently(|| self.of_cluster()).await?),
        };
        Ok(listed.unwrap_or_else(|what| [(self.prefix(&folder), Item::Broken(what))].into()))
    }

    async fn owner(&self, id: TimelineId) -> anyhow::Result<Option<PageserverId>> {
        match self.context.storage.owner(id).await {
            Err(StorageError::Corrupt(_)) => Ok(None),
            owner => Ok(owner?),
        }
    }

    async fn of_cluster(&self) -> anyhow::Result<Items> {
        let context = &*self.context;
        let mut items = Items::new();
        let Some(CatalogChecks { folders, read }) = self.catalog else { return Ok(items) };
        for (folder, check) in folders {
            items.extend(self.keys(folder).await?.map(|key| (key, Item::Object(*check))));
        }

        match read(context.bucket.clone(), context.tenant_id).await? {
            Ok(timelines) => {
                for id in timelines {
                    items.extend(self.if_lost(id).await?);
                }
            }
            Err(what) => items.extend([(self.prefix("catalog"), Item::Broken(what))]),
        }
        Ok(items)
    }

    async fn of_timeline(&self, id: TimelineId) -> anyhow::Result<Items> {
        let context = &*self.context;
        let mut items = Items::new();
        let keys = self.keys(&manifests(id)).await?;
        items.extend(keys.map(|key| (key, Item::Object(check_manifest))));
        let keys = self.keys(&format!("slots/{id}")).await?;
        items.extend(keys.map(|key| (key, Item::Object(kept_files::check_slots))));
        let keys = self.keys(&format!("working-sets/{id}")).await?;
        items.extend(keys.map(|key| (key, Item::Hint(check_working_set))));

        let inventory = match context.storage.scrubber().inventory(id).await {
            Err(StorageError::Corrupt(what)) => {
                let what = format!("{what}; so the timeline's layers and WAL cannot be checked");
                items.insert(self.prefix(&manifests(id)), Item::Broken(what));
                None
            }
            inventory => inventory?,
        };
        let Some(Inventory { attributes, ancestor, start_lsn, layers }) = inventory else {
            return Ok(items);
        };

        if let Some(ancestor) = ancestor {
            items.extend(self.if_lost(ancestor).await?);
        }
        items.extend(layers.into_iter().map(|layer| (layer.key.clone(), Item::Layer(layer))));
        let attributes: Attributes = serde_json::from_value(attributes)?;
        let start_lsn = attributes.first_lsn(start_lsn);
        let wal_segment_size = attributes.wal_segment_size;
        let folder = self.prefix(&format!("wal/{id}/segments"));
        for segment in context.archive.expected_segments(id, start_lsn, wal_segment_size).await? {
            items.insert(format!("{folder}{}", segment.name()), Item::Segment(segment));
        }
        Ok(items)
    }

    /// The finding if a timeline that is needed has no manifest. Even a deleted one has some.
    async fn if_lost(&self, id: TimelineId) -> anyhow::Result<Option<(String, Item)>> {
        let prefix = self.prefix(&manifests(id));
        let is_lost = self.context.bucket.list(&prefix, 1).await?.is_empty();
        Ok(is_lost.then(|| (prefix, Item::Broken("they are all missing".into()))))
    }

    fn prefix(&self, folder: &str) -> String {
        format!("{}/{folder}/", self.context.tenant_id)
    }

    async fn keys(&self, folder: &str) -> anyhow::Result<std::vec::IntoIter<String>> {
        Ok(self.context.bucket.list(&self.prefix(folder), usize::MAX).await?.into_iter())
    }

    /// The result of `read`, or why it keeps failing although the object store answers: file
    /// systems with checksums report damage as an error. Fails itself during an outage.
    async fn persistently<T, F: Future<Output = anyhow::Result<T>>>(
        &self,
        read: impl Fn() -> F,
    ) -> anyhow::Result<Result<T, String>> {
        let mut failure = String::new();
        for _ in 0..ATTEMPTS {
            match read().await {
                Ok(found) => return Ok(Ok(found)),
                Err(error) => failure = format!("it cannot be read: {error:#}"),
            }
            self.context.bucket.list(&self.prefix("scrub"), 1).await?;
            sleep(RETRY_DELAY).await;
        }
        Ok(Err(failure))
    }

    /// Reads and checks one item, and repairs it if that is possible.
    pub async fn check(&self, key: &str, item: &Item) -> anyhow::Result<Checked> {
        let checked = self.persistently(|| self.try_check(key, item)).await?;
        Ok(checked.unwrap_or_else(|what| Checked { bytes: 0, verdict: Verdict::Damaged(what) }))
    }

    async fn try_check(&self, key: &str, item: &Item) -> anyhow::Result<Checked> {
        let context = &*self.context;
        match item {
            Item::Object(check) => self.check_object(key, *check).await,
            Item::Hint(check) => {
                let checked = self.check_object(key, *check).await?;
                let Verdict::Damaged(what) = checked.verdict else { return Ok(checked) };
                context.bucket.delete(key).await?;
                Ok(Checked { verdict: Verdict::Repaired(what), ..checked })
            }
            Item::Broken(what) => Ok(Checked { bytes: 0, verdict: Verdict::Damaged(what.clone()) }),
            Item::Layer(layer) => {
                let checked = context.storage.scrubber().scrub(layer).await?;
                if !matches!(checked.verdict, Verdict::Damaged(_)) {
                    context.storage.forget_damage(layer);
                }
                Ok(checked)
            }
            Item::Segment(segment) => Ok(context.archive.scrub(*segment).await?),
        }
    }

    async fn repair_from_wal(&self, layer: &StoredLayer) -> anyhow::Result<()> {
        let timeline = self.timelines.get(layer.timeline).await?;
        Box::pin(replay::repair(&self.context, Arc::clone(&timeline), layer)).await
    }

    /// The state of an object now. One that is no longer needed counts as intact. A layer that is
    /// still damaged is made again from the WAL, if that is possible.
    pub async fn check_again(&self, (id, key): &Position) -> anyhow::Result<Verdict> {
        let items = self.list(*id).await?;
        let Some(item) = items.get(key) else {
            return Ok(match self.hidden_by(*id, key, &items).await? {
                Some(what) => Verdict::Damaged(format!(
                    "it was found damaged earlier. Restore {what} first, without which it cannot \
                     be checked"
                )),
                None => Verdict::Intact,
            });
        };

        Ok(match (self.check(key, item).await?.verdict, item) {
            (Verdict::Damaged(what), Item::Layer(layer)) => match self.repair_from_wal(layer).await
            {
                Ok(()) => Verdict::Repaired(what),
                Err(error) => {
                    Verdict::Damaged(format!("{what}, and WAL cannot repair it: {error:#}"))
                }
            },
            (verdict, _) => verdict,
        })
    }

    /// What keeps an object that is not among its owner's `items` from being listed. `None` means
    /// that it is no longer needed.
    async fn hidden_by(
        &self,
        id: Option<TimelineId>,
        key: &str,
        items: &Items,
    ) -> anyhow::Result<Option<&'static str>> {
        let Some(id) = id else {
            // A listing that has failed has only its own finding.
            let has_failed = items.keys().eq([&self.prefix("catalog")]);
            return Ok(has_failed.then_some("the catalog"));
        };

        let layers = self.prefix(&format!("timelines/{id}/layers"));
        if !key.starts_with(&layers) && !key.starts_with(&self.prefix(&format!("wal/{id}"))) {
            return Ok(None);
        }
        // Of a timeline that was deleted long ago, neither manifests nor layers are left.
        let is_hidden = items.contains_key(&self.prefix(&manifests(id)))
            || (self.if_lost(id).await?.is_some()
                && !self.context.bucket.list(&layers, 1).await?.is_empty());
        Ok(is_hidden.then_some("the timeline's manifests"))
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
        Ok(wire::task::spawn_blocking(checking).await?)
    }
}

fn manifests(id: TimelineId) -> String {
    format!("timelines/{id}/manifests")
}

fn check_manifest(bytes: &[u8]) -> Result<(), String> {
    Scrubber::check_manifest(bytes).map_err(|what| {
        format!("{what}; if it is the newest, the timeline's layers and WAL cannot be checked")
    })
}

fn check_working_set(bytes: &[u8]) -> Result<(), String> {
    WorkingSet::decode(bytes).map(drop).map_err(|_| "it does not match its checksum".into())
}
