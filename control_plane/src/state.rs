//! What all operations of the control plane share. It knows none of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use wire::problems::Problems;

use crate::catalog_store::CatalogStore;
use crate::cluster::Cluster;
use crate::deadlines::Deadlines;
use crate::lag::Lags;
use crate::processes::Processes;
use crate::storage::Storage;

/// The state of a running control plane.
pub struct SharedState {
    /// Settings and keys.
    pub cluster: Cluster,
    /// The cluster's processes on this machine.
    pub processes: Processes,
    /// Clients of the safekeepers and the pageserver.
    pub storage: Storage,
    /// Branches, their endpoints and the members of the quorum.
    pub catalog: CatalogStore,
    /// Held while branches are made or deleted, and while the quorum changes: so no child appears under a branch that is being deleted, for
    /// example.
    pub change_lock: tokio::sync::Mutex<()>,
    /// Wakes whoever brings storage in line with the catalog.
    pub chores: Notify,
    /// What is wrong in the control plane's own work.
    pub problems: Problems,
    /// Positions in WAL that should move, as the last looks found them.
    pub lags: Mutex<Lags>,
    deadlines: Mutex<Deadlines>,
    process_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl SharedState {
    /// Opens the catalog; starts nothing.
    pub async fn open(cluster: Cluster) -> anyhow::Result<SharedState> {
        let bucket = bucket::open(&cluster.settings.object_store).await?;
        let version_file = cluster.dir.join("catalog.version");
        Ok(SharedState {
            processes: Processes::new(&cluster.dir),
            storage: Storage::new(&cluster)?,
            catalog: CatalogStore::open(bucket, cluster.settings.tenant_id, version_file).await,
            cluster,
            change_lock: tokio::sync::Mutex::default(),
            chores: Notify::new(),
            deadlines: Mutex::default(),
            problems: Problems::default(),
            lags: Mutex::default(),
            process_locks: Mutex::default(),
        })
    }

    /// When branches expire.
    pub fn deadlines(&self) -> MutexGuard<'_, Deadlines> {
        self.deadlines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lock under which the process `id` is started or stopped.
    pub fn process_lock(&self, id: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.process_locks.lock().unwrap_or_else(PoisonError::into_inner);
        // Names come and go; a lock that nobody holds or waits for is made again when it is needed.
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry(id.into()).or_default().clone()
    }
}
