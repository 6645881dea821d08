//! Starts and stops computes on this machine. Which machine an endpoint runs on is not decided
//! here: see `endpoints`.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use catalog::branch::Branch;
use catalog::roles::{EndpointKind, Role};
use catalog::{Catalog, CatalogError};
use compute_ctl::Notes;
use tokio::time::{Instant, sleep};
use types::{Generation, Major};
use wire::auth::Scope;
use wire::compute;
use wire::http::{ApiError, ErrorCode};
use wire::port::free_ports;
use wire::safekeeper::Ancestor;

use crate::directory::private_files::make_private_dir;
use crate::directory::{local_dirs, postgres};
use crate::processes::api_client::ApiClient;
use crate::processes::background::log_tail;
use crate::shared::blocking::{self, internal};
use crate::shared::state::SharedState;
use crate::supervisor::process_start;

/// Longest that a compute may take to accept connections: it waits for a quorum and for the
/// pageserver to catch up.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest that a compute may take to stop cleanly before it is killed; nothing committed is lost
/// by that.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest that a port may stay taken before the endpoint goes to another one.
const PORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks of whether a compute is ready, or a port is free.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Starts a branch's compute if it is not running, and returns once it accepts connections. From
/// now on it is started again whenever it dies.
pub async fn start(state: &SharedState, branch: &str, kind: EndpointKind) -> Result<(), ApiError> {
    state.catalog.get().await?.live_branch(branch)?;
    prepare_replica(state, branch, kind).await?;

    let id = kind.process_id(branch);
    let lock = state.process_lock(&id);
    let _starting = lock.lock().await;
    state.processes.allow_start(&id).map_err(internal)?;
    start_locked(state, branch, kind).await
}

/// Whether the compute `id` could start with the Postgres and the settings that this machine has
/// now.
pub fn check_settings(state: &SharedState, id: &str) -> anyhow::Result<()> {
    let settings = state.cluster.current_settings()?;
    postgres::check(&settings.postgres_dir, Some(settings.postgres_version))?;
    process_start::check_configuration::<compute_ctl::Config>(&state.cluster, Role::Compute, id)
}

/// Starts a branch's compute that has died, unless it was stopped or started meanwhile.
pub async fn start_again(
    state: &SharedState,
    branch: &str,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    prepare_replica(state, branch, kind).await?;

    let id = kind.process_id(branch);
    let lock = state.process_lock(&id);
    let _starting = lock.lock().await;
    // Without a record its branch was renamed or deleted.
    if state.processes.is_stopped(&id)
        || state.processes.find(&id).is_none_or(|process| process.running)
    {
        return Ok(());
    }

    start_locked(state, branch, kind).await
}

/// Starts the primary before a replica that [lacks a checkpoint](Branch::lacks_checkpoint), and
/// stops it again unless it should run. A crash in between leaves the primary running.
async fn prepare_replica(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    if kind != EndpointKind::Replica {
        return Ok(());
    }

    let id = EndpointKind::Primary.process_id(name);
    let _starting = state.process_lock(&id).lock_owned().await;
    let catalog = state.catalog.get().await?;
    let Some(branch) = catalog.live_branch(name).ok().filter(|branch| branch.lacks_checkpoint())
    else {
        return Ok(());
    };

    let should_run = should_run(state, branch, EndpointKind::Primary);
    state.processes.allow_start(&id).map_err(internal)?;
    start_locked(state, name, EndpointKind::Primary).await?;
    if should_run { Ok(()) } else { stop_locked(state, id).await }
}

/// Needs the lock of the endpoint's process.
async fn start_locked(state: &SharedState, name: &str, kind: EndpointKind) -> Result<(), ApiError> {
    let branch = state.catalog.get().await?.branch(name)?.clone();
    let id = kind.process_id(name);
    // A compute that has been killed keeps its lock until its last thread is gone, so only an
    // answer proves that it runs.
    if state.processes.is_running(&id) && await_ready(state, &branch, kind).await? {
        return Ok(());
    }

    let assigned_port = branch.port_of(kind);
    let port = usable_port(assigned_port).await?;
    let branch = state
        .catalog
        .update(|catalog| {
            // Refuse a deleted branch: the deletion has stopped its endpoint, or does so next.
            let mut branch = catalog.live_branch(name)?.clone();
            if kind == EndpointKind::Primary {
                branch.generation = Generation(branch.generation.0 + 1);
            }
            // If another program has the port now, the endpoint keeps it all the same, and uses it
            // again from its next start on.
            if assigned_port == 0 {
                branch.set_port_of(kind, port);
            }
            catalog.branches.put(branch.clone());
            Ok(branch)
        })
        .await?;

    launch(state, &branch, kind, port).await
}

/// Starts the compute that the catalog has placed on this node at its version `placed_at`, unless
/// it has been moved since.
pub async fn start_placed(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
    placed_at: u64,
) -> Result<(), ApiError> {
    let id = kind.process_id(name);
    let _starting = state.process_lock(&id).lock_owned().await;
    state.processes.allow_start(&id).map_err(internal)?;

    let mut branch = state.catalog.get().await?.live_branch(name)?.clone();
    let notes = Notes::in_dir(state.cluster.process_dir(&id));
    if !state.processes.is_running(&id) || !await_ready(state, &branch, kind).await? {
        let next_start = |catalog: &mut Catalog| {
            let mut branch = catalog.live_branch(name)?.clone();
            if branch.placement(kind).placed_at != placed_at {
                return Err(CatalogError::Changed(name.into()).into());
            }
            if kind == EndpointKind::Primary {
                branch.may_inherit_subscriptions |=
                    branch.generation == Generation(0) && branch.ancestor.is_some();
                branch.generation = Generation(branch.generation.0 + 1);
            }
            catalog.branches.put(branch.clone());
            Ok(branch)
        };

        branch = state.catalog.update(next_start).await?;
        make_private_dir(&state.cluster.process_dir(&id), None).map_err(internal)?;
        notes.forget_inherited_subscriptions();
        if branch.may_inherit_subscriptions && kind == EndpointKind::Primary {
            notes.keep_inherited_subscriptions().map_err(|error| internal(error.into()))?;
        }
        launch(state, &branch, kind, usable_port(0).await?).await?;
    }

    // Clear the flag before any client can connect and create a subscription of its own.
    if branch.may_inherit_subscriptions
        && kind == EndpointKind::Primary
        && !notes.has_inherited_subscriptions()
    {
        state
            .catalog
            .update_branch(branch.timeline_id, |branch| branch.may_inherit_subscriptions = false)
            .await?;
    }
    Ok(())
}

/// Starts a compute with the branch's generation, and returns once it accepts connections.
async fn launch(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    port: u16,
) -> Result<(), ApiError> {
    let name = &branch.name;
    let id = kind.process_id(name);
    let catalog = state.catalog.get().await?;
    spawn_compute(
        state,
        branch,
        kind,
        port,
        catalog.branches.history(branch),
        catalog.postgres_version,
    )
    .await
    .map_err(|error| {
        ApiError::unavailable(
            ErrorCode::EndpointStartFailed,
            format!("the endpoint of '{name}' does not start: {error:#}"),
        )
    })?;

    if !await_ready(state, branch, kind).await? {
        let log = log_tail(&state.cluster.process_log(&id));
        return Err(ApiError::unavailable(
            ErrorCode::EndpointStartFailed,
            format!("the endpoint of '{name}' ended while it started:\n{log}"),
        ));
    }
    Ok(())
}

async fn spawn_compute(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    port: u16,
    ancestors: Vec<Ancestor>,
    major: Major,
) -> anyhow::Result<()> {
    let cluster = &state.cluster;
    let settings = cluster.current_settings()?;
    let id = kind.process_id(&branch.name);

    // A node has chosen its Postgres before it could read the catalog.
    let postgres_dir = match settings.postgres_version == major {
        true => settings.postgres_dir.clone(),
        false => postgres::find(cluster.postgres_ids()?, Some(major))?.dir,
    };

    let scope = if kind == EndpointKind::Replica { Scope::Replica } else { Scope::Compute };
    let token_file = process_start::write_token(cluster, &id, scope, Some(branch.timeline_id))?;
    let dir = cluster.process_dir(&id);
    // Postgres's own user passes through here to its data, and cannot list or read anything: the
    // files are for their owner only.
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o711))?;

    let object_folder =
        settings.object_folder().filter(|folder| folder.exists()).map(PathBuf::from);
    let replica = state.processes.find(&EndpointKind::Replica.process_id(&branch.name));
    let standby = replica
        .filter(|replica| replica.running && branch.has_standby && kind == EndpointKind::Primary);

    let config = compute_ctl::Config {
        endpoint_id: id.clone(),
        generation: branch.generation,
        tenant_id: settings.tenant_id,
        timeline_id: branch.timeline_id,
        pg_timeline_id: branch.pg_timeline_id,
        ancestors,
        auth_public_key: cluster.issuer()?.public_key(),
        auth_keys_file: Some(cluster.public_keys_file()),
        token_file,
        listen_pg: format!("127.0.0.1:{port}"),
        listen_http: format!("127.0.0.1:{}", free_ports(1)?[0]),
        socket_dir: Some(cluster.socket_dir()),
        local_dir: local_dirs::of_compute(cluster, &id)?,
        endpoint_dir: Some(dir),
        postgres_dir,
        postgres_user: settings.postgres_user,
        superuser: compute_ctl::Config::default_superuser(),
        replica: kind == EndpointKind::Replica,
        ephemeral: branch.ephemeral,
        hydrate: toml::Value::from(settings.hydrate)
            .try_into()
            .context("hydrate in cluster.toml")?,
        hidden: [cluster.dir.clone()].into_iter().chain(object_folder).collect(),
        safekeepers_file: cluster.safekeepers_file(),
        pageserver: compute_ctl::Pageserver {
            listen_pg: settings.pageserver.listen_pg,
            listen_http: settings.pageserver.listen_http,
        },
        standby: standby.map(|replica| compute_ctl::Standby {
            listen_http: replica.record.listen_http,
            local_dir: replica.record.local_dir,
        }),
        settings: BTreeMap::new(),
    };

    process_start::start(state, Role::Compute, &id, &config).await
}

/// Waits until a compute accepts connections; `false` if its process is gone.
async fn await_ready(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
) -> Result<bool, ApiError> {
    let id = kind.process_id(&branch.name);
    let deadline = Instant::now() + START_TIMEOUT;
    let mut reason = String::from("it does not answer");
    let api = ApiClient::new("", &state.cluster, Duration::from_secs(5));

    loop {
        let Some(process) = state.processes.find(&id).filter(|process| process.running) else {
            return Ok(false);
        };
        if let Ok(status) = api
            .at(&process.record.listen_http)
            .get::<compute::Status>("/v1/status", &[("wait", "true".into())])
            .await
        {
            if status.state == compute::State::Running {
                return Ok(true);
            }
            reason = status.reason.unwrap_or_else(|| "it is not ready".into());
        }

        if Instant::now() > deadline {
            let log = log_tail(&state.cluster.process_log(&id));
            let message =
                format!("the endpoint of '{}' does not start: {reason}\n{log}", branch.name);
            return Err(ApiError::unavailable(ErrorCode::EndpointStartFailed, message));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Stops a branch's compute until it is started again; committed data stays.
pub async fn stop(state: &SharedState, name: &str, kind: EndpointKind) -> Result<(), ApiError> {
    let id = kind.process_id(name);
    let lock = state.process_lock(&id);
    let _stopping = lock.lock().await;
    stop_locked(state, id).await
}

/// Stops the compute `id` cleanly, without marking it to stay stopped. Needs its lock.
pub async fn pause(state: &SharedState, id: String) -> Result<(), ApiError> {
    let processes = state.processes.clone();
    blocking::run(move || processes.stop(&id, STOP_TIMEOUT)).await
}

/// Ends the compute `id` at once; committed data stays.
pub async fn kill(state: &SharedState, id: &str) -> Result<(), ApiError> {
    let (processes, cluster, id) = (state.processes.clone(), state.cluster.clone(), id.to_owned());
    let kill = move || {
        processes.keep_stopped(&id)?;
        processes.stop(&id, Duration::ZERO)?;
        compute_ctl::clean_up_after(&local_dirs::of_compute(&cluster, &id)?)
    };
    blocking::run(kill).await
}

/// Whether the management API of the compute `id` answers soon.
pub async fn answers(state: &SharedState, id: &str) -> bool {
    let Some(process) = state.processes.find(id) else { return false };
    let api = ApiClient::new(&process.record.listen_http, &state.cluster, START_TIMEOUT);
    api.get_quickly::<compute::Status>("/v1/status").await.is_ok()
}

/// Whether a compute ran here before, and was not stopped on purpose.
pub fn should_run(state: &SharedState, branch: &Branch, kind: EndpointKind) -> bool {
    !branch.ephemeral
        && state
            .processes
            .find(&kind.process_id(&branch.name))
            .is_some_and(|process| state.processes.should_run(&process))
}

/// Needs the lock of the process `id`.
async fn stop_locked(state: &SharedState, id: String) -> Result<(), ApiError> {
    let processes = state.processes.clone();
    let stop = move || {
        processes.keep_stopped(&id)?;
        processes.stop(&id, STOP_TIMEOUT)
    };
    blocking::run(stop).await
}

/// The port that an endpoint had before, so that connection strings stay right, or a temporary one
/// if another program has taken it. This waits a little first: the Postgres of a killed compute
/// needs a moment to release its port.
async fn usable_port(assigned: u16) -> Result<u16, ApiError> {
    let deadline = Instant::now() + PORT_TIMEOUT;
    while assigned != 0 && Instant::now() < deadline {
        if TcpListener::bind(("127.0.0.1", assigned)).is_ok() {
            return Ok(assigned);
        }
        sleep(POLL_INTERVAL).await;
    }

    free_ports(1)
        .map(|ports| ports[0])
        .map_err(|error| ApiError::internal(format!("no free port: {error}")))
}
