//! The state that all operations of the control plane share. It depends on none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bucket::{Bucket, BucketError};
use catalog::branch::Branch;
use catalog::feature_level::FeatureLevel;
use catalog::{Catalog, addresses};
use import::course::Identity;
use parking_lot::Mutex;
use persistence::catalog_store::CatalogStore;
use planner::observed::usage::Meter;
use types::{PageserverId, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::import::Progress;
use wire::problems::Problems;

use crate::directory::abilities::Ability;
use crate::directory::cluster::{Cluster, history_in};
use crate::directory::settings::{self, Profile};
use crate::processes::Processes;
use crate::shared::jobs::Jobs;
use crate::shared::lag::Lags;
use crate::shared::locks::{ChangeLocks, NamedLocks, SharedQuestions};
use crate::shared::node::Node;
use crate::shared::pageserver_client::PageserverClient;
use crate::shared::public_side::MadeCertificate;
use crate::shared::storage::Storage;

/// Longest wait for the object store's answer to a check.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a running control plane.
pub struct SharedState {
    /// Settings and keys.
    pub cluster: Cluster,
    /// This host among the others.
    pub node: Arc<Node>,
    /// The cluster's processes on this machine.
    pub processes: Processes,
    /// Clients of the safekeepers and the pageservers.
    pub storage: Storage,
    /// The object store.
    pub bucket: Arc<dyn Bucket>,
    /// Branches, their endpoints and the members of the quorum.
    pub catalog: CatalogStore,
    /// Held while branches are made or deleted, and while the quorum changes.
    pub locks: ChangeLocks,

    /// What is wrong in the control plane's own work.
    pub problems: Problems,
    /// What its host can do, a moment after its start.
    pub abilities: OnceLock<Vec<Ability>>,
    /// Its background work.
    pub jobs: Jobs,
    /// Positions in WAL that should move, as the last polls found them.
    pub lags: Mutex<Lags>,
    /// The timelines that had problems at the last check of all.
    pub troubled_timelines: Mutex<Vec<TimelineId>>,
    /// What the projects have used, while this node counts that.
    pub meter: Mutex<Option<Meter>>,
    /// The caches on this machine's disk, as of the last second.
    pub caches: Mutex<Vec<wire::cache::ProcessCache>>,
    /// The numbers of the projects that have links to their pageserver on this machine.
    pub linked_projects: Mutex<BTreeSet<u32>>,
    /// What each follower or importing command has last told this node, and when.
    pub followers: Mutex<BTreeMap<TimelineId, (Progress, Instant)>>,
    /// Asks the source of each project where its WAL ends. The error is a reason for people.
    pub source_positions: SharedQuestions<Result<Identity, String>>,
    /// This node's own certificate for clients.
    pub made_certificate: Mutex<MadeCertificate>,
    /// Known only while this node is in control.
    pub backup_attempt: Mutex<BackupAttempt>,

    process_locks: NamedLocks,
}

/// What the catalog does not say of backups.
#[derive(Clone, Debug, Default)]
pub struct BackupAttempt {
    /// While one runs: the bytes that it has copied, and those that it knows of.
    pub progress: Option<(u64, u64)>,
    /// If the last one has failed: the request that it was for, and why.
    pub failure: Option<(u64, String)>,
}

impl SharedState {
    /// Starts nothing, and reads nothing: a safekeeper must not wait for the object store (hazard
    /// H-N13).
    pub fn new(cluster: Cluster, node: Arc<Node>) -> SharedState {
        let bucket = node.roster.bucket().clone();
        let tenant_id = cluster.settings.tenant_id;
        SharedState {
            processes: Processes::new(&cluster.dir),
            storage: Storage::new(&cluster),
            catalog: CatalogStore::unread(
                bucket.clone(),
                tenant_id,
                cluster.catalog_version_file(),
            ),
            bucket,
            cluster,
            node,
            locks: ChangeLocks::default(),
            problems: Problems::default(),
            abilities: OnceLock::new(),
            jobs: Jobs::default(),
            lags: Mutex::default(),
            troubled_timelines: Mutex::default(),
            meter: Mutex::default(),
            caches: Mutex::default(),
            linked_projects: Mutex::default(),
            followers: Mutex::default(),
            source_positions: SharedQuestions::default(),
            made_certificate: Mutex::default(),
            backup_attempt: Mutex::default(),
            process_locks: NamedLocks::default(),
        }
    }

    /// How this node runs its processes.
    pub fn profile(&self) -> Profile {
        self.cluster.settings.profile()
    }

    /// Where this node's own management API listens.
    pub fn own_api(&self) -> String {
        if self.profile().listens_directly {
            self.cluster.settings.api.clone()
        } else {
            self.node.loopback.api()
        }
    }

    /// Where a pageserver listens while it runs on this node.
    pub fn own_pageserver(&self, id: PageserverId) -> wire::nodes::Node {
        if self.profile().listens_directly {
            self.storage.route_to_pageserver(id)
        } else if id.is_first() {
            self.node.loopback.pageserver()
        } else {
            addresses::further_pageserver(self.node.id(), id, false)
        }
    }

    /// The pageserver that has a timeline of the catalog.
    pub async fn pageserver_of(&self, id: TimelineId) -> Result<PageserverClient, ApiError> {
        let catalog = self.catalog.get().await?;
        let timeline = catalog.branches.get(id).ok_or_else(|| {
            ApiError::not_found(ErrorCode::BranchNotFound, format!("timeline {id} was deleted"))
        })?;
        Ok(self.storage.pageserver_of(&catalog, timeline))
    }

    /// All pageservers that should run.
    pub fn pageservers(&self) -> Vec<PageserverClient> {
        self.node.view().pageservers().into_iter().map(|id| self.storage.pageserver(id)).collect()
    }

    /// The pageserver for a new project.
    pub fn pageserver_for_new_project(&self, catalog: &Catalog) -> PageserverId {
        catalog.projects.emptiest_pageserver(self.node.roster.get().pageservers_max())
    }

    /// The safekeepers of this node, as `safekeepers.toml` listed them when it was last read.
    pub fn own_safekeepers(&self) -> Vec<wire::nodes::Node> {
        let mut all = self.cluster.safekeepers.last_read();
        all.retain(|safekeeper| !self.node.loopback.is_relayed(safekeeper));
        all
    }

    /// Puts the newest roster and catalog that were read or written into the node's view.
    pub async fn update_view(&self) {
        let _updating = self.process_lock("view").lock_owned().await;
        // Until it is taken over, such a catalog would say that no endpoint should run.
        let catalog = self.catalog.get().await.ok().filter(|catalog| !catalog.predates_nodes());
        let roster = self.node.roster.get();
        self.node.change_view(|view| view.set_desired(roster, catalog));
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
            return Err(BucketError::Unavailable(reason.into()));
        }

        Ok(())
    }

    /// The retention period with which the pageserver should run. A longer one in `cluster.toml`
    /// counts at once, so that nothing is lost before `varve up` has put it into the roster.
    pub fn history_seconds(&self) -> u64 {
        let in_file =
            self.profile().has_retention_in_file.then(|| settings::read(&self.cluster.dir).ok());
        let in_file =
            in_file.flatten().map(|settings| history_in(&settings.configuration.pageserver));
        self.node.roster.get().history_seconds.max(in_file.unwrap_or_default())
    }

    /// Fails unless all nodes have last started with a version that has `level`.
    pub fn require_level(&self, level: FeatureLevel) -> Result<(), ApiError> {
        let roster = self.node.roster.get();
        let mut others = roster.nodes.iter().filter(|node| node.node_id != self.node.id());
        let Some(old) = others.find(|node| node.is_below(level)) else { return Ok(()) };
        let message = format!(
            "the node '{}' has a version of Varve that cannot do this: upgrade or remove it",
            old.name
        );
        Err(ApiError::conflict(ErrorCode::NodeOutdated, message))
    }

    /// Raises the catalog to `format`, unless some node could then not read it (hazard H-V2).
    pub fn raise_format(&self, catalog: &mut Catalog, format: u64) -> Result<(), ApiError> {
        self.require_level(FeatureLevel::OLDEST)?;
        catalog.format_min = catalog.format_min.max(Some(format));
        Ok(())
    }

    /// Tells all nodes that an ephemeral branch is in use.
    pub fn renew(&self, branch: &Branch) {
        if !branch.ephemeral {
            return;
        }

        self.node.history.lock().deadlines.renew(branch);
        self.node.change_view(|view| {
            let catalog = view.catalog.clone();
            let renewals = &mut view.own_mut().renewals;
            renewals.retain(|id, _| {
                catalog.as_ref().is_some_and(|catalog| catalog.branches.live(*id).is_some())
            });
            *renewals.entry(branch.branch_id).or_default() += 1;
        });
    }

    /// The lock under which the process `id` is started or stopped.
    pub fn process_lock(&self, id: &str) -> Arc<tokio::sync::Mutex<()>> {
        self.process_locks.get(id)
    }
}
