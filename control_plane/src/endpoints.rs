//! Starting and stopping the computes of branches.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};
use types::Generation;
use wire::auth::Scope;
use wire::compute;
use wire::http::ApiError;
use wire::port::free_ports;
use wire::safekeeper::Ancestor;

use crate::api_client::ApiClient;
use crate::background::log_tail;
use crate::blocking::{self, internal};
use crate::branch::Branch;
use crate::roles::{EndpointKind, Role};
use crate::state::SharedState;
use crate::{endpoint_files, local_dirs, postgres, process_start};

/// Longest that a compute may take to accept connections: it waits for a quorum and for the pageserver to catch up.
const START_PATIENCE: Duration = Duration::from_secs(60);
/// Longest that a compute may take to stop cleanly before it is killed; nothing committed is lost by that.
const STOP_PATIENCE: Duration = Duration::from_secs(60);
/// Longest that a port may stay taken before the endpoint goes to another one.
const PORT_PATIENCE: Duration = Duration::from_secs(5);
/// Between two looks at whether a compute is ready, or a port is free.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A branch's compute.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Endpoint {
    /// The branch that it serves.
    pub branch: String,
    /// Whether it only reads.
    pub replica: bool,
    /// `running` or `stopped`.
    pub state: String,
    /// How to connect, with the generated password; only while it is running.
    pub connection_string: Option<String>,
    /// How often it was started.
    #[schema(value_type = u32)]
    pub generation: Generation,
    /// Whether it is started again when it ends, and by `varve up` after `varve down`: it ran before, and nobody stopped it.
    #[serde(default)]
    pub should_run: bool,
}

/// An endpoint of `branch` as it is now.
pub async fn describe(state: &SharedState, branch: &Branch, kind: EndpointKind) -> Result<Endpoint, ApiError> {
    let process = state.processes.find(&kind.process_id(&branch.name));
    let running = process.as_ref().filter(|process| process.running);
    let password = urlencode(&state.catalog.get().await?.password);
    Ok(Endpoint {
        branch: branch.name.clone(),
        replica: kind == EndpointKind::Replica,
        state: if running.is_some() { "running" } else { "stopped" }.into(),
        connection_string: running.map(|process| format!("postgresql://postgres:{password}@{}/postgres", process.record.listen_pg)),
        generation: branch.generation,
        should_run: process.is_some_and(|process| state.processes.should_run(&process)) && !branch.ephemeral,
    })
}

/// Starts a branch's compute if it is not running, and returns once it accepts connections. From now on it is started again whenever it
/// dies.
pub async fn start(state: &SharedState, branch: &str, kind: EndpointKind) -> Result<Endpoint, ApiError> {
    state.catalog.get().await?.live_branch(branch)?;
    prepare_replica(state, branch, kind).await?;
    let id = kind.process_id(branch);
    let lock = state.process_lock(&id);
    let _starting = lock.lock().await;
    state.processes.allow_start(&id).map_err(internal)?;
    start_locked(state, branch, kind).await
}

/// Stops a branch's compute and starts it again. If something is missing that a start needs, it goes on running instead.
///
/// Dying in between leaves it stopped on purpose, as `varve endpoint stop` does.
pub async fn restart(state: &SharedState, branch: &str, kind: EndpointKind) -> Result<Endpoint, ApiError> {
    check_start(state, branch, kind).await.map_err(|error| {
        let message = format!("the endpoint of '{branch}' was not stopped, because it could not start again: {}", error.message);
        ApiError { message, ..error }
    })?;
    stop(state, branch, kind).await?;
    start(state, branch, kind).await
}

/// Looks for what a start needs: settings, Postgres, the object store, a quorum and the pageserver.
async fn check_start(state: &SharedState, branch: &str, kind: EndpointKind) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let timeline_id = catalog.live_branch(branch)?.timeline_id;
    check_settings(state, &kind.process_id(branch)).map_err(internal)?;
    // Each start is a change of the catalog: so this makes one, which changes nothing.
    state.catalog.update(|catalog| Ok(catalog.live_branch(branch).map(drop)?)).await?;
    state.storage.commit_lsn(timeline_id, &catalog.quorum).await?;
    state.storage.applied_wal(timeline_id).await.map(drop)
}

fn check_settings(state: &SharedState, id: &str) -> anyhow::Result<()> {
    postgres::check(&state.cluster.current_settings()?.postgres_dir)?;
    process_start::check_configuration::<compute_ctl::Config>(&state.cluster, Role::Compute, id)
}

/// Both endpoints of a branch, stopped for a moment. Nobody starts them until this is dropped; then supervision starts those that ran.
pub struct Paused {
    were_running: Vec<EndpointKind>,
    locks: Vec<OwnedMutexGuard<()>>,
}

impl Paused {
    /// Stops them cleanly, unless their settings would keep them from starting again.
    pub async fn stop(state: &SharedState, branch: &str) -> Result<Paused, ApiError> {
        let mut paused = Paused { were_running: vec![], locks: vec![] };
        for kind in EndpointKind::ALL {
            let id = kind.process_id(branch);
            paused.locks.push(state.process_lock(&id).lock_owned().await);
            if state.processes.is_running(&id) {
                check_settings(state, &id)
                    .with_context(|| format!("nothing was changed, because {id} could not start again"))
                    .map_err(internal)?;
                paused.were_running.push(kind);
            }
        }
        for kind in paused.were_running.iter().rev() {
            let (processes, id) = (state.processes.clone(), kind.process_id(branch));
            blocking::run(move || processes.stop(&id, STOP_PATIENCE)).await?;
        }
        Ok(paused)
    }

    /// Starts those that ran, under the name that their branch has now, and waits for them. Returns why some do not start.
    pub async fn start_as(self, state: &SharedState, branch: &str) -> Vec<String> {
        drop(self.locks);
        let mut reasons = Vec::new();
        for kind in self.were_running {
            reasons.extend(start_again(state, branch, kind).await.err().map(|error| error.message));
        }
        reasons
    }
}

/// Starts a branch's compute that has died, unless somebody stopped or started it meanwhile.
pub async fn start_again(state: &SharedState, branch: &str, kind: EndpointKind) -> Result<(), ApiError> {
    prepare_replica(state, branch, kind).await?;
    let id = kind.process_id(branch);
    let lock = state.process_lock(&id);
    let _starting = lock.lock().await;
    // Without a record its branch was renamed or deleted.
    if state.processes.is_stopped(&id) || state.processes.find(&id).is_none_or(|process| process.running) {
        return Ok(());
    }
    start_locked(state, branch, kind).await.map(drop)
}

/// A replica begins at a checkpoint of its own timeline, which a restored branch lacks until its primary has run. So that is started first,
/// and stopped again unless it should run. Dying in between leaves it running.
async fn prepare_replica(state: &SharedState, name: &str, kind: EndpointKind) -> Result<(), ApiError> {
    if kind != EndpointKind::Replica {
        return Ok(());
    }
    let id = EndpointKind::Primary.process_id(name);
    let _starting = state.process_lock(&id).lock_owned().await;
    let catalog = state.catalog.get().await?;
    let is_new = |branch: &&Branch| branch.was_switched() && branch.generation == Generation(0);
    let Some(branch) = catalog.live_branch(name).ok().filter(is_new) else { return Ok(()) };
    let should_run = describe(state, branch, EndpointKind::Primary).await?.should_run;
    state.processes.allow_start(&id).map_err(internal)?;
    start_locked(state, name, EndpointKind::Primary).await?;
    if should_run { Ok(()) } else { stop_locked(state, id).await }
}

/// Needs the lock of the endpoint's process.
async fn start_locked(state: &SharedState, name: &str, kind: EndpointKind) -> Result<Endpoint, ApiError> {
    let branch = state.catalog.get().await?.branch(name)?.clone();
    let id = kind.process_id(name);
    // One that has been killed keeps its lock until its last thread is gone: only an answer is a sign of life.
    if state.processes.is_running(&id) && await_ready(state, &branch, kind).await? {
        return describe(state, &branch, kind).await;
    }
    let assigned_port = branch.port_of(kind);
    let port = usable_port(assigned_port).await?;
    let branch = state
        .catalog
        .update(|catalog| {
            // Whoever deletes it has stopped its endpoint, or does so next.
            let mut branch = catalog.live_branch(name)?.clone();
            if kind == EndpointKind::Primary {
                branch.generation = Generation(branch.generation.0 + 1);
            }
            // If another program has the port now, the endpoint keeps it all the same, and uses it again from its next start on.
            if assigned_port == 0 {
                branch.set_port_of(kind, port);
            }
            catalog.branches.put(branch.clone());
            Ok(branch)
        })
        .await?;
    let history = state.catalog.get().await?.branches.history(&branch);
    spawn_compute(state, &branch, kind, port, history)
        .await
        .map_err(|error| ApiError::unavailable("endpoint_start_failed", format!("the endpoint of '{name}' does not start: {error:#}")))?;
    if !await_ready(state, &branch, kind).await? {
        let log = log_tail(&state.cluster.process_log(&id));
        return Err(ApiError::unavailable("endpoint_start_failed", format!("the endpoint of '{name}' ended while it started:\n{log}")));
    }
    describe(state, &branch, kind).await
}

async fn spawn_compute(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    port: u16,
    ancestors: Vec<Ancestor>,
) -> anyhow::Result<()> {
    let cluster = &state.cluster;
    let settings = cluster.current_settings()?;
    let id = kind.process_id(&branch.name);
    let scope = if kind == EndpointKind::Replica { Scope::Replica } else { Scope::Compute };
    let token_file = process_start::write_token(cluster, &id, scope, Some(branch.timeline_id))?;
    let dir = cluster.process_dir(&id);
    // Postgres's own user passes through here to its data, and cannot list or read anything: the files are for their owner only.
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o711))?;
    let object_folder = settings.object_folder().filter(|folder| folder.exists()).map(PathBuf::from);
    let config = compute_ctl::Config {
        endpoint_id: id.clone(),
        generation: branch.generation,
        tenant_id: settings.tenant_id,
        timeline_id: branch.timeline_id,
        pg_timeline_id: branch.pg_timeline_id,
        ancestors,
        auth_public_key: cluster.verifier()?.to_hex(),
        token_file,
        listen_pg: format!("127.0.0.1:{port}"),
        listen_http: format!("127.0.0.1:{}", free_ports(1)?[0]),
        local_dir: local_dirs::of_compute(cluster, &id)?,
        endpoint_dir: Some(dir),
        postgres_dir: settings.postgres_dir,
        postgres_user: settings.postgres_user,
        superuser: compute_ctl::Config::default_superuser(),
        replica: kind == EndpointKind::Replica,
        hydrate: toml::Value::from(settings.hydrate).try_into().context("hydrate in cluster.toml")?,
        hidden: [cluster.dir.clone()].into_iter().chain(object_folder).collect(),
        safekeepers_file: cluster.safekeepers_file(),
        pageserver: compute_ctl::Pageserver { listen_pg: settings.pageserver.listen_pg, listen_http: settings.pageserver.listen_http },
        settings: BTreeMap::new(),
    };
    process_start::start(state, Role::Compute, &id, &config).await
}

/// Waits until a compute accepts connections; `false` if its process is gone.
async fn await_ready(state: &SharedState, branch: &Branch, kind: EndpointKind) -> Result<bool, ApiError> {
    let id = kind.process_id(&branch.name);
    let deadline = Instant::now() + START_PATIENCE;
    let token = state.cluster.admin_token().map_err(internal)?;
    let mut reason = String::from("it does not answer");
    loop {
        let Some(process) = state.processes.find(&id).filter(|process| process.running) else { return Ok(false) };
        let api = ApiClient::new(&process.record.listen_http, token.clone(), Duration::from_secs(5));
        if let Ok(status) = api.get::<compute::Status>("/v1/status", &[]).await {
            if status.state == compute::State::Running {
                return Ok(true);
            }
            reason = status.reason.unwrap_or_else(|| "it is not ready".into());
        }
        if Instant::now() > deadline {
            let log = log_tail(&state.cluster.process_log(&id));
            let message = format!("the endpoint of '{}' does not start: {reason}\n{log}", branch.name);
            return Err(ApiError::unavailable("endpoint_start_failed", message));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Stops a branch's compute until somebody starts it; committed data stays.
pub async fn stop(state: &SharedState, name: &str, kind: EndpointKind) -> Result<Endpoint, ApiError> {
    let branch = state.catalog.get().await?.branch(name)?.clone();
    let id = kind.process_id(name);
    let lock = state.process_lock(&id);
    let _stopping = lock.lock().await;
    stop_locked(state, id).await?;
    describe(state, &branch, kind).await
}

/// Needs the lock of the process `id`.
async fn stop_locked(state: &SharedState, id: String) -> Result<(), ApiError> {
    let processes = state.processes.clone();
    let stop = move || {
        processes.keep_stopped(&id)?;
        processes.stop(&id, STOP_PATIENCE)
    };
    blocking::run(stop).await
}

/// Stops a branch's computes for good, and deletes their files.
pub async fn remove(state: &SharedState, branch: &str) -> Result<(), ApiError> {
    for kind in [EndpointKind::Replica, EndpointKind::Primary] {
        stop(state, branch, kind).await?;
    }
    endpoint_files::delete(state, branch).await
}

/// The port that an endpoint had before, so that connection strings stay right; another one for the time being if somebody took it. The
/// Postgres of a compute that was killed needs a moment to let go.
async fn usable_port(assigned: u16) -> Result<u16, ApiError> {
    let deadline = Instant::now() + PORT_PATIENCE;
    while assigned != 0 && Instant::now() < deadline {
        if TcpListener::bind(("127.0.0.1", assigned)).is_ok() {
            return Ok(assigned);
        }
        sleep(POLL_INTERVAL).await;
    }
    free_ports(1).map(|ports| ports[0]).map_err(|error| ApiError::internal(format!("no free port: {error}")))
}

/// `text` as it may stand anywhere in a URL.
fn urlencode(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    text.bytes().map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_password_fits_into_a_connection_string() {
        for password in ["plain", "a b", "p@ss:w/ord?#%", "grün", "&='\"\\"] {
            let url = format!("postgresql://postgres:{}@127.0.0.1:5432/postgres", urlencode(password));
            let config: tokio_postgres::Config = url.parse().unwrap();
            assert_eq!(config.get_password(), Some(password.as_bytes()), "{url}");
        }
    }
}
