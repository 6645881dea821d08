//! The caches on a node's local disk. Each second the node gives every compute and the pageserver
//! its share of the budget with `PUT /v1/cache`, and learns from the answer how the share is used.
//!
//! A role whose node is dead keeps its last share. Every role also watches the disk itself.

use std::fmt::Display;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use types::{DiskSpace, NodeId};
use utoipa::ToSchema;

/// Body of `PUT /v1/cache`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CacheShare {
    /// The most that the cache may take.
    pub bytes: u64,
}

/// Body of a pageserver's `PUT /v1/peers`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct PeerList {
    /// The budget of its own node. Layers are shared only if those in use exceed that.
    pub budget_bytes: u64,
    /// The nodes that hold parts of them, with its own.
    pub peers: Vec<Peer>,
}

/// A node that holds parts of layers.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Peer {
    /// Its number.
    #[schema(value_type = u32)]
    pub node_id: NodeId,
    /// The socket that leads there.
    pub address: String,
    /// Its budget, which its share of the parts follows.
    pub budget_bytes: u64,
}

/// The cache of one process. Its counts begin with the process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CacheStatus {
    /// The space that it takes.
    pub bytes: u64,
    /// The most that it may take at the moment, by its share and by the free space of the disk.
    pub limit_bytes: u64,
    /// The part of `bytes` that exists nowhere else, and cannot be evicted.
    pub unevictable_bytes: u64,
    /// Reads that the local disk has answered.
    pub hits: u64,
    /// Reads that had to wait for the pageserver, or for the object store.
    pub misses: u64,
    /// The space that evictions have freed.
    pub evicted_bytes: u64,
    /// The bytes of an endpoint's scratch objects, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spilled_bytes: Option<u64>,
    /// How long an endpoint's misses have taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<Waits>,
    /// How far an endpoint has come with fetching pages ahead of their use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warming: Option<Warming>,
    /// The evictable bytes, by the time since their last use. They include what warming will
    /// still fetch. Only `PUT /v1/cache` lists them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub by_age: Vec<AgedBytes>,
}

/// The time that reads of an endpoint have waited for pages, added up over all sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Waits {
    /// For the pageserver, without the time that this has waited for the object store.
    pub pageserver_millis: u64,
    /// For the object store, unless that is a folder.
    pub store_millis: u64,
    /// How long the endpoint has run.
    pub uptime_millis: u64,
}

/// The newest run of warming: fetching pages ahead of their use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Warming {
    /// Whether it is still going on.
    pub running: bool,
    /// Whether a user has asked for all pages. Otherwise it fetches the working set after a start.
    pub whole_branch: bool,
    /// The pages that it is to bring to the local disk.
    pub total_bytes: u64,
    /// Those that it has fetched, or found there. If fewer in the end and there is no `error`, the
    /// cache had no room for the rest.
    pub done_bytes: u64,
    /// Why some pages could not be fetched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Warming {
    /// The bytes that it is still going to fetch.
    pub const fn remaining_bytes(&self) -> u64 {
        if self.running { self.total_bytes.saturating_sub(self.done_bytes) } else { 0 }
    }
}

/// One cache of a node, as its status lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProcessCache {
    /// The id of the process that it belongs to.
    pub process: String,
    /// The name of its node, if the cluster has several hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// If not, these are the pages that the process has sealed when it stopped.
    pub running: bool,
    /// Its figures.
    #[serde(flatten)]
    pub status: CacheStatus,
}

/// A part of a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AgedBytes {
    /// Milliseconds since it was last used.
    pub age_millis: u64,
    /// The space that it takes.
    pub bytes: u64,
}

impl CacheStatus {
    /// Its figures for Prometheus, with names that begin with `prefix`.
    pub fn metrics(&self, prefix: &str) -> String {
        let metrics = [
            ("bytes", "Local disk that the cache takes", self.bytes),
            ("limit_bytes", "The most that the cache may take", self.limit_bytes),
            ("unevictable_bytes", "What cannot be evicted", self.unevictable_bytes),
            ("hits_total", "Reads that the local disk has answered", self.hits),
            ("misses_total", "Reads that it has not", self.misses),
            ("evicted_bytes_total", "Space that evictions have freed", self.evicted_bytes),
        ];
        let common = render_metrics(prefix, &metrics);
        let Some(Waits { pageserver_millis, store_millis, .. }) = self.waits else { return common };

        let seconds = |name, help, millis: u64| (name, help, millis as f64 / 1e3);
        let waits = [
            seconds("pageserver_wait_seconds_total", "Waits for the pageserver", pageserver_millis),
            seconds("store_wait_seconds_total", "Waits for the object store", store_millis),
        ];
        let run = self.warming.clone().unwrap_or_default();
        let warming = [
            ("warmed_bytes", "What warming has made local", run.done_bytes),
            ("warming_remaining_bytes", "What warming will fetch", run.remaining_bytes()),
        ];
        common + &render_metrics(prefix, &waits) + &render_metrics(prefix, &warming)
    }
}

/// Figures of a cache for Prometheus. Each has a name, a description and a value.
pub fn render_metrics<T: Display>(prefix: &str, metrics: &[(&str, &str, T)]) -> String {
    let render = |(name, help, value): &(&str, &str, T)| {
        types::metrics::single(&format!("{prefix}_cache_{name}"), help, value)
    };
    metrics.iter().map(render).collect()
}

/// The file system that `path` is on, or would be on if it were created.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let disk = rustix::fs::statvfs(path.ancestors().find(|dir| dir.exists()).unwrap_or(path))?;
    Ok(DiskSpace {
        size: disk.f_blocks.saturating_mul(disk.f_frsize),
        free: disk.f_bavail.saturating_mul(disk.f_frsize),
    })
}
