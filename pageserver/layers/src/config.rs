//! Settings of the storage engine, with the reasons for their defaults.

use std::path::PathBuf;
use std::time::Duration;

use types::{PageserverId, TenantId};

use crate::OutageCopies;

/// Settings of [`crate::Storage`].
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// Local directory for layers that are not uploaded yet and copies of those that are. Nothing
    /// in it is needed after a restart.
    pub dir: PathBuf,
    /// Where each manifest is copied, if anywhere.
    pub outage_copies: Option<OutageCopies>,
    /// Timelines are opened from those copies. The bucket must then refuse all requests, since the
    /// store may have newer manifests.
    pub is_offline: bool,
    /// Objects are stored below `TENANT_ID/timelines/`.
    pub tenant_id: TenantId,
    /// New timelines get this number, and those with another one are refused.
    pub pageserver: PageserverId,
    /// Tells from the attributes of a timeline which project it belongs to. Projects get equal
    /// [shares](crate::Share).
    pub project_of: fn(&serde_json::Value) -> u64,
    /// Memory for versions that are in no file yet, over all timelines.
    pub memory_bytes: usize,
    /// Memory for blocks and indexes of layer files.
    pub cache_bytes: usize,
    /// Local disk for copies of layers that the object store has. Layers that are not uploaded yet
    /// come on top. See also [`crate::Storage::limit_copies`].
    pub disk_bytes: u64,
    /// Local disk for layers that the object store does not have yet, over all timelines. Beyond it
    /// ingest waits.
    pub unsent_bytes: u64,
    /// When a timeline is opened, its smallest layers are fetched at once, up to this many bytes. A
    /// start would otherwise wait for their indexes and blocks one after the other.
    pub small_layers_bytes: u64,
    /// The most that one merge reads. The sizes of partitions follow from it.
    pub merge_bytes: u64,
    /// The most that one timeline gathers in memory before it writes a layer.
    pub layer_bytes: usize,
    /// Size at which a run goes on in another file.
    pub file_bytes: u64,
    /// Versions in memory are written at least this often, so that safekeepers can drop WAL.
    pub flush_interval: Duration,
    /// Deltas of one key in a row before a whole value takes the place of the next.
    pub deltas_max: usize,
    /// How long a replaced layer stays in the object store at least. Readers in this process keep
    /// it for as long as they need it.
    pub grace: Duration,
}

impl StorageConfig {
    /// The defaults: for a pageserver with a few gigabytes of memory.
    pub fn new(dir: PathBuf, tenant_id: TenantId) -> StorageConfig {
        StorageConfig {
            dir,
            outage_copies: None,
            is_offline: false,
            tenant_id,
            pageserver: PageserverId::FIRST,
            project_of: |_| 0,
            memory_bytes: 512 << 20,
            cache_bytes: 256 << 20,
            disk_bytes: 10 << 30,
            unsent_bytes: 2 << 30,
            small_layers_bytes: 16 << 20,
            merge_bytes: 2 << 30,
            layer_bytes: 96 << 20,
            file_bytes: 128 << 20,
            flush_interval: Duration::from_secs(60),
            deltas_max: 64,
            grace: Duration::from_secs(2),
        }
    }
}
