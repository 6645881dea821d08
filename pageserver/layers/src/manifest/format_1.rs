//! Reads manifests of format 1, each of which describes the whole timeline. Their runs become the
//! stack of one partition, which merges then split.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use types::{Lsn, TimelineId};

use super::{Content, Head, Origin, Stamp};
use crate::key_lsn::KeyLsn;
use crate::layer_meta::{LayerMeta, Sample};
use crate::tree::Tree;

/// Writers of format 1 kept this many manifests of their epoch.
pub const KEPT: u64 = 8;

#[derive(Deserialize)]
struct Manifest {
    #[serde(flatten)]
    stamp: Stamp,
    origin: Origin,
    attributes: serde_json::Value,
    remote_consistent_lsn: Lsn,
    gc_cutoff: Lsn,
    pins: Arc<BTreeMap<TimelineId, Lsn>>,
    /// The first release did not write it.
    distrusted_until: Option<Lsn>,
    /// Newest first.
    runs: Vec<Run>,
    deleted: bool,
}

#[derive(Deserialize)]
struct Run {
    layers: Vec<LayerMeta>,
}

/// What a stored manifest says.
pub fn decode(bytes: &[u8]) -> serde_json::Result<(Stamp, Content)> {
    let old: Manifest = serde_json::from_slice(bytes)?;

    // Of these files only two entries are known, until they are merged for the first time.
    let with_samples = |layer: LayerMeta| {
        let samples =
            [layer.first, layer.last].map(|key_lsn| Sample { key_lsn, until: None }).to_vec();
        Arc::new(LayerMeta { samples, ..layer })
    };

    let mut tree = Tree::default();
    let runs = old
        .runs
        .into_iter()
        .rev()
        .map(|run| tree.add(run.layers.into_iter().map(with_samples)))
        .collect();
    tree.partitions.insert(KeyLsn::MIN, runs);

    let empty = Content::empty(old.origin, old.attributes);
    let head = Head {
        remote_consistent_lsn: old.remote_consistent_lsn,
        gc_cutoff: old.gc_cutoff,
        distrusted_until: old.distrusted_until.unwrap_or(Lsn::MAX),
        deleted: old.deleted,
        ..empty.head
    };
    Ok((old.stamp, Content { head, pins: old.pins, tree: Arc::new(tree), ..empty }))
}
