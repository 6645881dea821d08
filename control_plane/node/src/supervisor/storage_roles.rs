//! Starts the storage roles: the safekeepers and the pageservers.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, bail};
use catalog::roles::{Role, pageserver_id, safekeeper_id};
use futures::future::join_all;
use jiff::Timestamp;
use planner::host::duties::{self, PageserverMode};
use tokio::time::{Instant, sleep};
use types::PageserverId;
use wire::auth::Scope;
use wire::http::ApiError;
use wire::nodes::Node;

use crate::directory::cluster::Cluster;
use crate::processes::api_client::ApiClient;
use crate::processes::background::start_failure;
use crate::shared::blocking::{self, internal};
use crate::shared::state::SharedState;
use crate::supervisor::process_start;

/// Longest that a storage role may take until its API answers. It replays what it has on disk
/// first.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest that a role may take to answer if its start is long over.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// Longest that the pageserver may take to stop before it is killed; killing it loses nothing.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// A storage role, with its number and its addresses.
#[derive(Clone, Debug)]
pub enum StorageRole {
    /// A safekeeper.
    Safekeeper(Node),
    /// A pageserver.
    Pageserver(PageserverId, Node),
}

impl StorageRole {
    /// The id of its process.
    pub fn id(&self) -> String {
        match self {
            StorageRole::Safekeeper(node) => safekeeper_id(node.node_id),
            StorageRole::Pageserver(id, _) => pageserver_id(*id),
        }
    }

    /// Whether it is a safekeeper, and not a pageserver.
    pub fn is_safekeeper(&self) -> bool {
        matches!(self, StorageRole::Safekeeper(_))
    }

    fn listen_http(&self) -> &str {
        let (StorageRole::Safekeeper(node) | StorageRole::Pageserver(_, node)) = self;
        &node.listen_http
    }
}

/// All storage roles that should run on this machine now. The first pageserver comes last.
pub fn all(state: &SharedState) -> Vec<StorageRole> {
    // People and commands may have changed the file.
    state.cluster.safekeepers.all();
    let safekeepers = state.own_safekeepers().into_iter().map(StorageRole::Safekeeper);

    let view = state.node.view();
    let mut pageservers = Vec::from_iter(view.roster.pageservers_on(view.own_id));
    pageservers.retain(|id| duties::pageserver_mode(&view, *id).is_some());
    let role = |id| StorageRole::Pageserver(id, state.own_pageserver(id));
    safekeepers.chain(pageservers.into_iter().rev().map(role)).collect()
}

/// The ids of the pageservers' processes that run on this machine.
pub fn running_pageservers(state: &SharedState) -> Vec<String> {
    let running = state.processes.list().into_iter().filter(|process| process.running);
    let records = running.map(|process| process.record);
    records.filter(|record| record.role == Role::Pageserver).map(|record| record.id).collect()
}

/// Starts those of `roles` that are not running, all at once, and waits for them.
///
/// A cluster with data goes on without a minority of its safekeepers: one broken disk must not keep
/// it down. Supervision keeps trying to start them.
pub async fn start_all(state: &SharedState, roles: &[StorageRole]) -> Result<(), ApiError> {
    let outcomes = join_all(roles.iter().map(|role| start_and_await(state, role))).await;
    let failures: Vec<(&StorageRole, anyhow::Error)> = roles
        .iter()
        .zip(outcomes)
        .filter_map(|(role, outcome)| Some((role, outcome.err()?)))
        .collect();

    let safekeepers = roles.iter().filter(|role| role.is_safekeeper()).count();
    let is_minority =
        2 * failures.len() < safekeepers && failures.iter().all(|(role, _)| role.is_safekeeper());
    if is_minority && state.catalog.exists().await {
        failures.iter().for_each(|(_, error)| tracing::error!("{error:#}"));
        return Ok(());
    }

    // A pageserver's failure is the last one, and the one to name: nothing works without it.
    failures.into_iter().next_back().map_or(Ok(()), |(_, error)| Err(internal(error)))
}

async fn start_and_await(state: &SharedState, role: &StorageRole) -> anyhow::Result<()> {
    state.processes.allow_start(&role.id())?;
    start(state, role).await?;
    await_answer(state, role).await
}

/// Starts a role unless it is running or was stopped on purpose. Returns when it has registered.
pub async fn start(state: &SharedState, role: &StorageRole) -> anyhow::Result<()> {
    let id = role.id();
    let lock = state.process_lock(&id);
    let _starting = lock.lock().await;
    if state.processes.is_running(&id) || state.processes.is_stopped(&id) {
        return Ok(());
    }

    let cluster = &state.cluster;
    if let StorageRole::Safekeeper(node) = role
        && cluster.safekeepers.find(node.node_id).is_none()
    {
        // It was removed since this start was decided: a safekeeper is taken off the list before
        // its process is forgotten.
        return Ok(());
    }

    let token_file = process_start::write_token(cluster, &id, Scope::Storage, None)?;
    match role.clone() {
        StorageRole::Safekeeper(node) => {
            process_start::start(
                state,
                Role::Safekeeper,
                &id,
                &safekeeper_config(cluster, node, token_file)?,
            )
            .await
        }
        StorageRole::Pageserver(number, node) => {
            let config = pageserver_config(state, number, node, token_file)?;
            let table = toml::Table::try_from(&config)?;
            let table = process_start::with_own_keys::<pageserver::Config>(
                cluster,
                Role::Pageserver,
                table,
            )?;
            if number.is_first() {
                return process_start::start_as_given(state, Role::Pageserver, &id, &table).await;
            }

            // A folder or an address in the settings is that of the first pageserver.
            let pageserver::Config { limits, .. } = table.try_into()?;
            let config = pageserver::Config { limits, ..config };
            process_start::start_as_given(state, Role::Pageserver, &id, &config).await
        }
    }
}

fn safekeeper_config(
    cluster: &Cluster,
    node: Node,
    token_file: PathBuf,
) -> anyhow::Result<safekeeper::Config> {
    Ok(safekeeper::Config {
        node_id: node.node_id,
        listen_pg: node.listen_pg,
        listen_http: node.listen_http,
        socket_dir: Some(cluster.socket_dir()),
        tenant_id: cluster.settings.tenant_id,
        auth_public_key: cluster.issuer()?.public_key(),
        auth_keys_file: Some(cluster.public_keys_file()),
        token_file,
        data_dir: cluster.process_dir(&safekeeper_id(node.node_id)).join("data"),
        safekeepers_file: cluster.safekeepers_file(),
        object_store: Some(cluster.settings.object_store.clone()),
        catalog_version_file: Some(cluster.catalog_version_file()),
        wal_keep_bytes: u64::from(cluster.budget()?.wal_keep_mib()) << 20,
        disk_reserve_bytes: cluster.disk()?.reserve(),
        idle_seconds: safekeeper::Config::default_idle_seconds(),
    })
}

fn pageserver_config(
    state: &SharedState,
    id: PageserverId,
    node: Node,
    token_file: PathBuf,
) -> anyhow::Result<pageserver::Config> {
    let cluster = &state.cluster;
    let budget = cluster.budget()?;
    // A node may get several further pageservers, and all keep layers while the store is away.
    let unsent_mib = if id.is_first() {
        budget.unsent_mib()
    } else {
        (budget.unsent_mib() / 4).max(budget.layer_mib())
    };
    Ok(pageserver::Config {
        node_id: node.node_id,
        pageserver_id: id,
        listen_pg: node.listen_pg,
        listen_http: node.listen_http,
        socket_dir: Some(cluster.socket_dir()),
        tenant_id: cluster.settings.tenant_id,
        auth_public_key: cluster.issuer()?.public_key(),
        auth_keys_file: Some(cluster.public_keys_file()),
        token_file,
        data_dir: cluster.process_dir(&pageserver_id(id)).join("data"),
        safekeepers_file: cluster.safekeepers_file(),
        object_store: cluster.settings.object_store.clone(),
        catalog_version_file: Some(cluster.catalog_version_file()),
        object_store_is_probed: state.profile().probes_store,
        probed_file: Some(cluster.process_dir(&pageserver_id(id)).join("probed")),
        is_offline: duties::pageserver_mode(&state.node.view(), id) != Some(PageserverMode::Online),
        history_seconds: state.history_seconds(),
        limits: pageserver::Limits {
            layer_mib: budget.layer_mib(),
            unsent_mib,
            ..pageserver::Limits::default()
        },
    })
}

async fn await_answer(state: &SharedState, role: &StorageRole) -> anyhow::Result<()> {
    let id = role.id();
    let api = ApiClient::new(role.listen_http(), &state.cluster, Duration::from_secs(2));
    let running = state.processes.find(&id).filter(|process| process.running);
    let uptime = running
        .and_then(|process| process.record.started_at)
        .map(|at| Timestamp::now().duration_since(at));
    let time_left = START_TIMEOUT.saturating_sub(uptime.unwrap_or_default().unsigned_abs());
    let has_started_long_ago = time_left < ANSWER_TIMEOUT;
    let deadline = Instant::now() + time_left.max(ANSWER_TIMEOUT);
    let mut tried_again = false;
    loop {
        if api.get_bytes("/healthz", &[]).await.is_ok() {
            return Ok(());
        }

        let is_running = state.processes.is_running(&id);
        if Instant::now() > deadline && has_started_long_ago && is_running {
            bail!("{id} runs and does not answer: end it with kill -9, and it is started again");
        }
        if Instant::now() > deadline || (!is_running && tried_again) {
            // A role waits for the object store, and tells that only to its log.
            if is_running && state.catalog.exists().await {
                state.check_store().await.with_context(|| format!("{id} does not start"))?;
            }
            bail!("{id} does not start:\n{}", start_failure(&state.cluster.process_log(&id)));
        }
        if !is_running {
            // The old process was still exiting when `start` checked: a killed process keeps its
            // lock until its last thread is gone.
            tried_again = true;
            start(state, role).await?;
        }

        sleep(Duration::from_millis(10)).await;
    }
}

/// Follows each read of the catalog that succeeds.
///
/// If the catalog could not be read before, the object store was unreachable or was the wrong one,
/// and the pageservers may have found none of their timelines there. Then they are stopped, so that
/// they start afresh.
pub async fn stop_stale_pageservers(state: &SharedState) -> Result<(), ApiError> {
    let _stopping = state.process_lock("stale pageservers").lock_owned().await;
    if state.catalog.was_unreadable.load(Relaxed) {
        tracing::info!("the catalog has become readable: restarting the pageservers of this node");
        let processes = state.processes.clone();
        let ids = running_pageservers(state);
        blocking::run(move || ids.iter().try_for_each(|id| processes.stop(id, STOP_TIMEOUT)))
            .await?;
        state.catalog.was_unreadable.store(false, Relaxed);
    }
    Ok(())
}
