//! What a backup needs of a timeline: its newest manifest as one object, and the layers that this
//! names. Nothing is opened for that, so nobody is fenced or woken.

use std::collections::BTreeMap;
use std::sync::Arc;

use bucket::Bucket;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use types::{Lsn, PageserverId, TenantId, TimelineId};

use crate::StorageError;
use crate::manifest::stored::Manifest;
use crate::manifest::{Origin, Overlap, sequence};
use crate::scrub::StoredLayer;

/// How a timeline depends on others, and they on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    /// Where a read continues that finds nothing in this timeline.
    pub base: Option<(TimelineId, Lsn)>,
    /// While it moves that base down, its pin may be as low as this.
    pub lowest_pin: Option<Lsn>,
    /// The branches that it keeps readable.
    pub pins: BTreeMap<TimelineId, Lsn>,
    /// Its layers hold everything up to here.
    pub end_lsn: Lsn,
    /// It only exists for its branches.
    pub is_hidden: bool,
    /// It has nothing any more.
    pub is_deleted: bool,
}

/// One manifest, with all that it builds on.
pub struct ManifestCopy(Manifest);

fn prefix(tenant_id: TenantId, id: TimelineId) -> String {
    format!("{tenant_id}/timelines/{id}/")
}

impl ManifestCopy {
    /// The newest of a timeline, if it has any.
    pub async fn read(
        bucket: &dyn Bucket,
        tenant_id: TenantId,
        id: TimelineId,
    ) -> Result<Option<ManifestCopy>, StorageError> {
        let mut newest = sequence::read_newest(bucket, &prefix(tenant_id, id)).await?;
        // The copy has today's format, which lacks what earlier releases wrote in place of this.
        newest.iter_mut().for_each(|own| own.content.head.overlap = own.content.overlap());
        Ok(newest.map(ManifestCopy))
    }

    /// Reads what [`ManifestCopy::encode`] has made.
    pub fn decode(bytes: &[u8]) -> Result<ManifestCopy, String> {
        Manifest::decode(None, bytes).map(ManifestCopy)
    }

    /// The key and the bytes of the one object with which a store has this manifest.
    pub fn encode(&self, tenant_id: TenantId, id: TimelineId) -> Result<(String, Bytes), String> {
        let (bytes, _) = self.0.to_copy().map_err(|error| error.to_string())?;
        Ok((sequence::key(&prefix(tenant_id, id), self.0.stamp.sequence), bytes))
    }

    /// The layers that it names.
    pub fn layers(&self, tenant_id: TenantId, timeline: TimelineId) -> Vec<StoredLayer> {
        let folder = prefix(tenant_id, timeline);
        let layers = self.0.content.tree.layers.values().cloned();
        layers
            .map(|meta| StoredLayer {
                key: format!("{folder}layers/{}", meta.name),
                timeline,
                meta,
            })
            .collect()
    }

    /// What it says about other timelines.
    pub fn outline(&self) -> Outline {
        let head = &self.0.content.head;
        Outline {
            base: match head.base {
                Origin::Branch { ancestor, lsn } => Some((ancestor, lsn)),
                Origin::Root { .. } => None,
            },
            lowest_pin: head.overlap.map(|overlap| match overlap {
                Overlap::Lowering(goal) => goal,
                Overlap::Lasting => Lsn::INVALID,
            }),
            pins: BTreeMap::clone(&self.0.content.pins),
            end_lsn: head.remote_consistent_lsn,
            is_hidden: head.hidden,
            is_deleted: head.deleted,
        }
    }

    /// The attributes of its timeline.
    pub fn attributes_mut(&mut self) -> &mut serde_json::Value {
        &mut self.0.content.attributes
    }

    /// Drops the pins of all timelines that are no children any more.
    pub fn keep_pins(&mut self, is_child: impl Fn(TimelineId) -> bool) {
        Arc::make_mut(&mut self.0.content.pins).retain(|id, _| is_child(*id));
    }

    /// Gives it to a `pageserver`, and each timeline that it names a `new_id`.
    pub fn rename(&mut self, pageserver: PageserverId, new_id: impl Fn(TimelineId) -> TimelineId) {
        let content = &mut self.0.content;
        let head = &mut content.head;
        for origin in [&mut head.origin, &mut head.base] {
            if let Origin::Branch { ancestor, .. } = origin {
                *ancestor = new_id(*ancestor);
            }
        }
        head.former_ancestor = head.former_ancestor.map(&new_id);
        head.pageserver = pageserver;
        content.pins = Arc::new(content.pins.iter().map(|(id, lsn)| (new_id(*id), *lsn)).collect());
    }
}
