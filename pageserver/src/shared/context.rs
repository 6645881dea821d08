//! What all timelines and listeners of this process share: the object store, the safekeepers,
//! caches, metrics and the list of problems.
//!
//! Nothing here is specific to one timeline. After a crash all of it is built again.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use archive::Archive;
use bucket::{Bucket, BucketError};
use jiff::Timestamp;
use layers::{OutageCopies, Storage, StorageConfig};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use types::{Backoff, Lsn, NodeId, PageserverId, TenantId};
use wire::auth::Verifier;
use wire::nodes::Nodes;
use wire::problems::Problems;

use crate::config::{Config, LAYERS_DIR, OUTAGE_DIR};
use crate::rules::retention::{Mark, work_interval};
use crate::shared::agenda::Agenda;
use crate::shared::cache::Cache;
use crate::shared::cluster_age::ClusterAge;
use crate::shared::kept_files::KeptFiles;
use crate::shared::metrics::Metrics;
use crate::shared::page_builder::PageMaterializer;
use crate::shared::page_cache::PageCache;
use crate::shared::peers::Peers;
use crate::shared::safekeepers::Safekeepers;
use crate::shared::scratch::Scratch;
use crate::shared::scrub_state::ScrubState;

/// Delays between attempts to reach an object store that does not answer.
pub const OBJECT_STORE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// What all timelines and listeners share.
pub struct Context {
    /// The number of this pageserver's node.
    pub node_id: NodeId,
    /// Its own number.
    pub id: PageserverId,
    /// The cluster's folder in the object store.
    pub tenant_id: TenantId,
    /// The object store.
    pub bucket: Arc<dyn Bucket>,
    /// It never uses that store. See [`Config::is_offline`].
    pub is_offline: bool,
    /// Checks the token of every client.
    pub verifier: Verifier,
    /// All versions of all keys of all timelines.
    pub storage: Arc<Storage>,
    /// Its copies on the local disk.
    pub cache: Cache,
    /// The nodes that hold parts of its largest layers.
    pub peers: Arc<Peers>,
    /// The archived WAL of all timelines.
    pub archive: Archive,
    /// For how long the cluster has run.
    pub age: ClusterAge,
    /// Which timelines have work due.
    pub agenda: Agenda,
    /// The retention period of timelines that have none of their own, in seconds.
    pub history_seconds: u64,
    /// How long an unused timeline stays awake.
    pub idle_time: Duration,
    /// The computes' files of replication slots.
    pub replication_slots: KeptFiles,
    /// The blocks that the computes have used last.
    pub working_sets: KeptFiles,
    /// The pages that they have no room for.
    pub scratch: Scratch,
    /// How far the scrub has come, and what it has found.
    pub scrub: ScrubState,
    /// How long the cluster runs between two scrubs; 0 if only operators start them.
    pub scrub_interval_seconds: u64,
    /// How fast a scrub reads that no operator has started.
    pub scrub_mib_per_second: u32,
    /// Where WAL comes from.
    pub safekeepers: Safekeepers,
    /// Pages that took redo to build.
    pub page_cache: PageCache,
    /// The metrics of this process.
    pub metrics: Metrics,
    /// What needs an operator's attention here.
    pub problems: Problems,
    /// Directory in which imported archives are unpacked. Emptied by each start.
    pub scratch_dir: PathBuf,
    /// All tasks that must have ended before the process does.
    pub tasks: TaskTracker,
    /// Cancelled when the process is to end.
    pub stopping: CancellationToken,
}

impl Context {
    /// Opens the object store. One that does not answer is waited for; one that does not keep its
    /// promises is refused (hazard H-D11).
    pub async fn open(config: Config, stopping: CancellationToken) -> anyhow::Result<Arc<Context>> {
        let sockets = config.sockets();
        let folder = config.folder();
        let scratch_dir = config.data_dir.join("scratch");
        // Archives that a killed process was unpacking.
        let _ = std::fs::remove_dir_all(&scratch_dir);
        std::fs::create_dir_all(&scratch_dir)
            .with_context(|| format!("cannot make {}", scratch_dir.display()))?;

        let (bucket, age, agenda) = open_bucket(&config).await?;
        let outage_dir = config.data_dir.join(OUTAGE_DIR);
        if !config.is_offline {
            OutageCopies::clear(&outage_dir)
                .with_context(|| format!("cannot empty {}", outage_dir.display()))?;
        }
        // The layers of a folder are not cached, so nothing could be read without it.
        let copies = (!bucket.is_local()).then(|| OutageCopies::resume(outage_dir));
        let storage = StorageConfig { outage_copies: copies.clone(), ..storage_config(&config) };
        let storage = Storage::open(storage, bucket.clone(), Arc::new(PageMaterializer)).await?;

        Ok(Arc::new(Context {
            node_id: config.node_id,
            id: config.pageserver_id,
            is_offline: config.is_offline,
            verifier: Verifier::from_hex(&config.auth_public_key, config.tenant_id)
                .context("auth_public_key")?
                .with_keys_file(config.auth_keys_file),
            cache: Cache::new(storage.clone(), config.data_dir),
            storage,
            peers: Peers::new(config.token_file.clone(), sockets.clone()),
            archive: Archive::new(bucket.clone(), config.tenant_id),
            age,
            agenda,
            history_seconds: config.history_seconds,
            idle_time: Duration::from_secs(config.limits.idle_seconds.into()),
            replication_slots: KeptFiles::slots(bucket.clone(), config.tenant_id).copied_to(copies),
            working_sets: KeptFiles::working_sets(bucket.clone(), config.tenant_id),
            scratch: Scratch::new(bucket.clone(), config.tenant_id),
            scrub: ScrubState::new(bucket.clone(), &folder),
            scrub_interval_seconds: config.limits.scrub_interval_seconds.into(),
            scrub_mib_per_second: config.limits.scrub_mib_per_second,
            tenant_id: config.tenant_id,
            bucket,
            safekeepers: Safekeepers::new(
                Nodes::open(&config.safekeepers_file)?,
                config.token_file,
                sockets,
            ),
            page_cache: PageCache::new(config.limits.pages_mib),
            metrics: Metrics::new()?,
            problems: Problems::default(),
            scratch_dir,
            tasks: TaskTracker::new(),
            stopping,
        }))
    }

    /// Runs `work` until it is done or the process stops.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(
            self.stopping.clone().run_until_cancelled_owned(futures::FutureExt::boxed(work)),
        );
    }

    /// A mark that says that `lsn` is written by now.
    pub fn mark(&self, lsn: Lsn) -> Mark {
        Mark { age: self.age.seconds(), lsn, time: Timestamp::now() }
    }
}

fn storage_config(config: &Config) -> StorageConfig {
    let bytes = |mib: u32| (mib as usize) << 20;
    StorageConfig {
        pageserver: config.pageserver_id,
        is_offline: config.is_offline,
        project_of: |attributes| attributes["system_id"].as_u64().unwrap_or_default(),
        memory_bytes: bytes(config.limits.open_layers_mib),
        cache_bytes: bytes(config.limits.blocks_mib),
        layer_bytes: bytes(config.limits.layer_mib),
        // A merge keeps one file at a time on the local disk.
        file_bytes: (u64::from(config.limits.layer_mib) << 20) / 3 * 4,
        disk_bytes: u64::from(config.limits.copies_mib) << 20,
        unsent_bytes: u64::from(config.limits.unsent_mib) << 20,
        // Upkeep uploads as often as each timeline's retention period requires. This interval only
        // matters while upkeep waits for the object store.
        flush_interval: 2 * work_interval(u64::MAX),
        ..StorageConfig::new(config.data_dir.join(LAYERS_DIR), config.tenant_id)
    }
}

async fn open_bucket(config: &Config) -> anyhow::Result<(Arc<dyn Bucket>, ClusterAge, Agenda)> {
    let url = &config.object_store;
    let folder = &config.folder();
    if config.is_offline {
        // Age and agenda only steer work that begins with a write to the store.
        let bucket = Arc::new(bucket::Offline(url.clone()));
        let age = ClusterAge::zero(bucket.clone(), folder);
        return Ok((bucket.clone(), age, Agenda::empty(bucket, folder, config.history_seconds)));
    }

    let mut backoff = OBJECT_STORE_BACKOFF;
    loop {
        let probed = async {
            let bucket = bucket::guard::open(url, config.store_guard()).await?;
            bucket::format::check(&*bucket, &config.tenant_id.to_string()).await?;
            if !config.object_store_is_probed {
                match &config.probed_file {
                    Some(file) => bucket::probe_at_start(&*bucket, url, file).await?,
                    None => bucket::probe(&*bucket).await?,
                }
            }
            let agenda = Agenda::load(bucket.clone(), folder, config.history_seconds);
            let (age, agenda) = tokio::try_join!(ClusterAge::load(bucket.clone(), folder), agenda)?;
            Ok((bucket, age, agenda))
        };

        match probed.await {
            Ok(opened) => return Ok(opened),
            Err(error @ BucketError::Unavailable(_)) => {
                tracing::warn!(%error, "waiting for the object store")
            }
            Err(error) => return Err(error).with_context(|| format!("object store {url}")),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
