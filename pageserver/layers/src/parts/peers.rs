//! Asks other nodes for parts of layers before the object store is asked. `peer_cache` is what
//! answers there.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use types::{NodeId, TimelineId};

use super::extents::FileId;
use super::holders::{Holders, in_stripes};
use crate::layer_meta::LayerName;

/// A layer whose stripes the nodes hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLayer {
    /// The timeline that has it.
    pub timeline_id: TimelineId,
    /// Its name there.
    pub name: LayerName,
    /// Bytes of the file.
    pub size: u64,
    /// Byte at which its first index begins.
    pub index_offset: u64,
}

/// What a pageserver wants the nodes to hold. It has all such layers of each timeline that it
/// names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// Among whom they are divided.
    pub holders: Holders,
    /// The layers, the smallest first.
    pub layers: Vec<SharedLayer>,
}

/// Bytes that lie in one stripe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartRequest {
    /// The timeline that has their layer.
    pub timeline_id: TimelineId,
    /// That layer.
    pub name: LayerName,
    /// Where they are in it.
    pub range: Range<u64>,
}

/// The way to the nodes.
#[async_trait]
pub trait Peers: Send + Sync {
    /// `None` if that node lacks the bytes, or does not answer.
    async fn read(&self, node_id: NodeId, request: PartRequest) -> Option<Bytes>;
}

/// Where the layers of the last announcement are.
pub struct Sharing {
    /// The way there.
    pub peers: Arc<dyn Peers>,
    /// Who has which stripe.
    pub holders: Holders,
    /// The layers, by the names of their files in the cache.
    pub layers: BTreeMap<FileId, SharedLayer>,
}

impl Sharing {
    /// A `range` of one of the layers, if its holders have all of it. Nothing has checked the
    /// bytes.
    pub async fn read(&self, file: FileId, range: Range<u64>) -> Option<Bytes> {
        let SharedLayer { timeline_id, name, .. } = *self.layers.get(&file)?;
        let read = async |range: Range<u64>| {
            let len = range.end - range.start;
            let node_id = self.holders.at(name, range.start).ok_or(())?;
            let bytes = self.peers.read(node_id, PartRequest { timeline_id, name, range }).await;
            bytes.filter(|bytes| bytes.len() as u64 == len).ok_or(())
        };
        let mut parts = try_join_all(in_stripes(range).map(read)).await.ok()?;
        if parts.len() == 1 { parts.pop() } else { Some(parts.concat().into()) }
    }
}
