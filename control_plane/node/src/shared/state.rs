//! The state that all operations of the control plane share. It depends on none of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bucket::{Bucket, BucketError};
use catalog::store::catalog_store::CatalogStore;
use parking_lot::{Mutex, MutexGuard};
use planner::deadlines::Deadlines;
use tokio::sync::Notify;
use wire::http::{ApiError, ErrorCode};
use wire::problems::Problems;

use crate::directory::cluster::{Cluster, history_in};
use crate::processes::Processes;
use crate::shared::lag::Lags;
use crate::shared::node::Node;
use crate::shared::storage::Storage;

/// Longest wait for the object store's answer to a check.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a running control plane.
pub struct SharedState {
    /// Settings and keys.
    pub cluster: Cluster,
    /// This host among the others; absent if the whole cluster is on this machine.
    pub node: Option<Arc<Node>>,
    /// The cluster's processes on this machine.
    pub processes: Processes,
    /// Clients of the safekeepers and the pageserver.
    pub storage: Storage,
    /// The object store.
    pub bucket: Arc<dyn Bucket>,
    /// Branches, their endpoints and the members of the quorum.
    pub catalog: CatalogStore,
    /// Held while branches are made or deleted, and while the quorum changes: so no child appears
    /// under a branch that is being deleted, for example.
    pub change_lock: tokio::sync::Mutex<()>,
    /// Wakes the reconciler, which brings storage in line with the catalog.
    pub reconciler_wakeup: Notify,
    /// What is wrong in the control plane's own work.
    pub problems: Problems,
    /// Positions in WAL that should move, as the last polls found them.
    pub lags: Mutex<Lags>,
    deadlines: Mutex<Deadlines>,
    process_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl SharedState {
    /// Opens the catalog; starts nothing.
    pub async fn open(cluster: Cluster, node: Option<Arc<Node>>) -> anyhow::Result<SharedState> {
        let version_file = cluster.dir.join("catalog.version");
        let bucket = match &node {
            Some(node) => node.roster.bucket().clone(),
            None => bucket::open(&cluster.settings.object_store).await?,
        };

        let catalog = match &node {
            // A node's safekeeper must not wait for the object store (hazard H-N13).
            Some(_) => {
                CatalogStore::unread(bucket.clone(), cluster.settings.tenant_id, version_file)
            }
            None => {
                CatalogStore::open(bucket.clone(), cluster.settings.tenant_id, version_file).await
            }
        };

        Ok(SharedState {
            processes: Processes::new(&cluster.dir),
            storage: Storage::new(&cluster),
            bucket,
            catalog,
            cluster,
            node,
            change_lock: tokio::sync::Mutex::default(),
            reconciler_wakeup: Notify::new(),
            deadlines: Mutex::default(),
            problems: Problems::default(),
            lags: Mutex::default(),
            process_locks: Mutex::default(),
        })
    }

    /// Fails unless the object store answers and has this cluster. A store that is not mounted
    /// returns an empty listing, without an error.
    pub async fn check_store(&self) -> Result<(), BucketError> {
        let folder = format!("{}/catalog/", self.cluster.settings.tenant_id);
        let listed =
            bucket::within(&*self.bucket, STORE_TIMEOUT, self.bucket.list(&folder, 1)).await??;
        if listed.is_empty() {
            let reason = format!(
                "the object store {} has no catalog of this cluster. Check that it is mounted",
                self.bucket.address()
            );
            return Err(BucketError::Unavailable(reason));
        }

        Ok(())
    }

    /// The retention period that the cluster should have.
    pub fn history_seconds(&self) -> anyhow::Result<u64> {
        match &self.node {
            Some(node) => Ok(node.roster.get().history_seconds),
            None => Ok(history_in(&self.cluster.current_settings()?.configuration.pageserver)),
        }
    }

    /// Refuses a new name of a branch that some node could not serve yet (hazard H-N68).
    pub fn check_nodes_take(&self, name: &str) -> Result<(), ApiError> {
        let Some(roster) = self.node.as_ref().map(|node| node.roster.get()) else { return Ok(()) };
        let Some(old) = roster.too_old_for(name) else { return Ok(()) };

        let message = format!(
            "the node '{}' runs an earlier version, which cannot serve a branch called '{name}': \
             upgrade it, or use up to 63 of the characters A-Z a-z 0-9 - _ .",
            old.name
        );
        Err(ApiError::conflict(ErrorCode::NodeOutdated, message))
    }

    /// When branches expire.
    pub fn deadlines(&self) -> MutexGuard<'_, Deadlines> {
        self.deadlines.lock()
    }

    /// The lock under which the process `id` is started or stopped.
    pub fn process_lock(&self, id: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.process_locks.lock();
        // Ids come and go, so drop the locks that no task holds or waits for. They are made again
        // on demand.
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry(id.into()).or_default().clone()
    }
}
