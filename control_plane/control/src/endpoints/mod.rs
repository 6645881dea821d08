//! What commands do with the endpoints of branches: describe, start, stop and restart them.

pub mod clients;
pub mod config;
pub mod connection;
pub mod log;
pub mod options;
pub(crate) mod placement;
pub mod sleep;

use anyhow::Context as _;
use catalog::Catalog;
use catalog::addresses::{POSTGRES_PORT, with_port};
use catalog::branch::{Branch, Placement};
use catalog::endpoint_options::Size;
use catalog::feature_level::FeatureLevel;
use catalog::roles::EndpointKind;
use node::shared::blocking::internal;
use node::shared::node::Operation;
use node::shared::state::SharedState;
use node::supervisor::{computes, endpoint_files};
use planner::observed::report::{EndpointReport, ScriptState};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use types::Generation;
use wire::http::{ApiError, ErrorCode};

use self::connection::{proxy_hosts, urlencode};
use self::placement::{Start, Stop};

/// Whether an endpoint accepts connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointState {
    /// It does.
    Running,
    /// It has no process, and its next client wakes it.
    Asleep,
    /// It was stopped, or has not started yet.
    Stopped,
}

/// A branch's compute.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Endpoint {
    /// The branch that it serves.
    pub branch: String,
    /// Its name for the proxy. It stays when the branch is renamed or restored.
    #[serde(default)]
    pub id: String,
    /// Whether it only reads.
    pub replica: bool,
    /// The number of a replica, from 1; 0 for the primary.
    #[serde(default)]
    pub number: u8,
    /// What it may use from its next start on.
    #[serde(default)]
    pub size: Size,
    /// In a listing: what it may use until then, if that differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub present_size: Option<Size>,
    /// Whether it is a replica whose pages the next primary takes over.
    #[serde(default)]
    pub standby: bool,
    /// `running` or `stopped`; `asleep` only if it has been told to sleep.
    #[schema(value_type = String)]
    pub state: EndpointState,
    /// Its start has begun, and it accepts no connections yet, whatever `state` says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
    /// How to connect, with the generated password if the cluster keeps it; only while it is
    /// running, and only in the first project.
    pub connection_string: Option<String>,
    /// Rises each time it is started on request, or moves.
    #[schema(value_type = u32)]
    pub generation: Generation,
    /// Whether it is started again when it ends, and by `varve up` after `varve down`: it ran
    /// before, and was not stopped on purpose.
    #[serde(default)]
    pub should_run: bool,
    /// The node that has it, if the cluster has several hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// That node does not answer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub node_is_down: bool,
    /// `running` or `failed`, while its branch script keeps it from accepting connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub script: Option<ScriptState>,
    /// It sleeps after this time without work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep_after_seconds: Option<u64>,
    /// In a listing: why it does not sleep now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_awake_by: Vec<String>,
}

/// Who logs in to a branch.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Login {
    /// The owner of its project.
    pub user: String,
    /// The password that Varve has generated, if a node can decrypt it. SQL may have changed it
    /// since.
    pub password: Option<String>,
    /// The database that the project was made with, or `postgres`.
    #[serde(default = "usual_database")]
    pub database: String,
    /// Present if the branch follows a source, and so lacks the owner: the source's first
    /// superuser.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_superuser: Option<String>,
}

/// For the answers of earlier versions.
fn usual_database() -> String {
    "postgres".into()
}

/// The owner of a branch, with the generated password.
pub fn login(state: &SharedState, catalog: &Catalog, branch: &Branch) -> Login {
    Login {
        user: catalog.owner_of(branch.project()).into(),
        password: state.node.password_of(branch),
        database: catalog.database_of(branch.project()).into(),
        source_superuser: branch.is_followed.then(|| computes::superuser(catalog, branch)),
    }
}

/// Whether an endpoint has a process.
pub fn is_running(state: &SharedState, branch: &Branch, kind: EndpointKind) -> bool {
    state.node.view().endpoint(branch, kind).is_some_and(|report| !report.is_down)
}

/// Where clients reach an endpoint's own port now, as libpq lists hosts.
fn hosts_of(state: &SharedState, branch: &Branch, kind: EndpointKind) -> Option<String> {
    let view = state.node.view();
    let port = branch.port_of(kind);
    if state.node.is_standalone() {
        let process = state.processes.find(&kind.process_id(&branch.name));
        let is_asleep = view.endpoint(branch, kind).is_some_and(|report| report.is_asleep);
        return match process.filter(|process| process.running).map(|process| process.record) {
            Some(record) if !is_asleep && !computes::is_relayed(&record) => Some(record.listen_pg),
            None if !is_asleep => None,
            _ => Some(with_port(computes::DIRECT_HOST, port)),
        };
    }

    // A load balancer cannot know the ports of the other endpoints.
    let public_host = state.node.public_side.borrow().public_host.clone();
    let hosts = match public_host {
        Some(host) if port == catalog::addresses::POSTGRES_PORT => vec![with_port(&host, port)],
        _ => Vec::from_iter(proxy_hosts(&view.roster).map(|host| with_port(host, port))),
    };
    view.is_serving(branch, kind).then(|| hosts.join(","))
}

/// An endpoint of `branch` as it is now.
pub fn describe(
    state: &SharedState,
    catalog: &Catalog,
    branch: &Branch,
    kind: EndpointKind,
) -> Endpoint {
    let node = &state.node;
    let placement = branch.placement(kind);
    let hosts = hosts_of(state, branch, kind);
    let period = catalog.sleep_period(branch, kind);
    let rests = period.is_some() && !placement.should_run && branch.is_startable_by_clients(kind);
    let view = node.view();
    let is_starting =
        |report: &EndpointReport| report.is_waking || (report.boot_id.is_none() && !report.is_down);
    let endpoint_state = match view.endpoint(branch, kind) {
        Some(report) if report.is_asleep && !report.is_waking => EndpointState::Asleep,
        _ if hosts.is_some() => EndpointState::Running,
        _ if rests => EndpointState::Asleep,
        _ => EndpointState::Stopped,
    };

    let connection_string = if branch.has_ports() {
        hosts.map(|hosts| {
            if catalog.service.domain.is_some() && branch.port_of(kind) == POSTGRES_PORT {
                return connection::describe(state, catalog, (branch, kind), false, None)
                    .connection_string;
            }
            let password = node
                .password_of(branch)
                .map(|password| format!(":{}", urlencode(&password)))
                .unwrap_or_default();
            // libpq tries the next host only after a timeout.
            let options = if node.is_standalone() { "" } else { "?connect_timeout=5" };
            format!("postgresql://postgres{password}@{hosts}/postgres{options}")
        })
    } else {
        None
    };

    let is_stopped_by_hand = placement.node_id == Some(node.id())
        && state.processes.is_stopped_alone(&kind.process_id(&branch.name));
    Endpoint {
        branch: branch.short_name().into(),
        replica: kind.is_replica(),
        standby: branch.is_standby(kind),
        number: kind.number(),
        size: catalog.size_of(branch, kind),
        present_size: None,
        id: catalog.endpoint_id(branch.branch_id, kind),
        state: endpoint_state,
        starting: placement.should_run && view.endpoint(branch, kind).is_some_and(is_starting),
        script: view.script_state(branch),
        sleep_after_seconds: period.map(|period| period.as_secs()),
        kept_awake_by: vec![],
        connection_string,
        generation: branch.generation,
        should_run: placement.should_run && !is_stopped_by_hand && !branch.ephemeral,
        node: if node.is_standalone() {
            None
        } else {
            placement.node_id.map(|id| node.roster.get().name_of(id))
        },
        node_is_down: placement.node_id.is_some_and(|id| !view.reports.contains_key(&id)),
    }
}

/// The endpoint of the branch with this full name.
pub async fn describe_named(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    let catalog = state.catalog.get().await?;
    Ok(describe(state, &catalog, catalog.branch(name)?, kind))
}

/// Starts a branch's compute if it is not running, and returns once it accepts connections. From
/// now on it is started again whenever it dies.
pub async fn start(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    start_on(state, name, kind, Start::Wanted).await?;
    let endpoint = describe_named(state, name, kind).await?;
    if endpoint.state != EndpointState::Stopped || state.node.is_standalone() {
        return Ok(endpoint);
    }

    // Its node was lost in this moment: wait for the next one.
    start_on(state, name, kind, Start::Wanted).await?;
    describe_named(state, name, kind).await
}

/// Gives an endpoint a node for a client of the proxy, who waits there for its start.
pub async fn place_for_client(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    placement::check_startable(&branch, kind)?;
    if kind.is_replica() {
        // Otherwise each client would have the script run again, even before its login.
        if let Some(script @ ScriptState::Failed) = state.node.view().script_state(&branch) {
            return Err(ApiError::unavailable(ErrorCode::ScriptFailed, script.in_words()));
        }
        write_checkpoint(state, name).await?;
    }
    placement::place_for_client(state, name, kind).await?;
    describe_named(state, name, kind).await
}

/// Sets whether a branch's read replica is its standby.
pub async fn set_standby(
    state: &SharedState,
    name: &str,
    has_standby: bool,
) -> Result<(), ApiError> {
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    if branch.has_standby == has_standby {
        return Ok(());
    }
    state.catalog.update_branch(branch.timeline_id, |branch| branch.has_standby = has_standby).await
}

async fn start_on(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
    why: Start,
) -> Result<(), ApiError> {
    if kind > EndpointKind::FIRST_REPLICA {
        state.require_level(FeatureLevel::SIZES)?;
    }
    if kind.is_replica() {
        write_checkpoint(state, name).await?;
    } else {
        check_may_follow(&*state.catalog.get().await?, name)?;
    }
    placement::start(state, name, kind, why).await
}

/// Fails if a restore has put `project` on hold, so that it must not call its source.
pub fn check_may_call_source(catalog: &Catalog, project: &str) -> Result<(), ApiError> {
    if catalog.system(project).hold.is_none() {
        return Ok(());
    }
    let message = format!(
        "'{project}' is a copy on hold, and calls its source only after 'varve backup resume \
         --project {project}'. Its replicas and branches can be used now"
    );
    Err(ApiError::conflict(ErrorCode::Conflict, message))
}

/// The same, if the primary of the branch `name` is a follower.
pub(crate) fn check_may_follow(catalog: &Catalog, name: &str) -> Result<(), ApiError> {
    let branch = catalog.live_branch(name)?;
    let project = branch.project();
    let has_source = catalog.import_of(project).is_some_and(|import| import.source.is_some());
    if branch.is_followed && has_source { check_may_call_source(catalog, project) } else { Ok(()) }
}

/// Starts the primary of a branch that [lacks a checkpoint](Branch::lacks_checkpoint), and stops it
/// again as [`stop_again`] does. A crash in between leaves the primary running.
pub async fn write_checkpoint(state: &SharedState, name: &str) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let branch = catalog.live_branch(name)?.clone();
    catalog.check_imported(&branch)?;
    // The safekeepers do not have the checkpoint with which `initdb` has ended.
    let is_unused = branch.generation == Generation(0) && !branch.is_followed;
    if !is_unused && !branch.lacks_checkpoint() && !branch.is_in_first_start() {
        return Ok(());
    }

    // The planner would start the replica as soon as the primary has a generation.
    let _operation = state.node.begin_operation(branch.timeline_id);
    placement::start(state, name, EndpointKind::Primary, Start::Temporary).await?;
    if !branch.placement.should_run {
        stop_again(state, &branch).await?;
    }
    Ok(())
}

/// Stops a primary that Varve has started for itself, in the way in which it was stopped `before`.
/// One that clients may start goes on running if it was asked for meanwhile.
pub async fn stop_again(state: &SharedState, before: &Branch) -> Result<(), ApiError> {
    let how = match before.placement {
        Placement { is_removed: true, .. } => Stop::Removed,
        Placement { is_stopped: true, .. } => Stop::OnPurpose,
        _ => Stop::UnlessWanted,
    };
    stop_as(state, &before.name, EndpointKind::Primary, how).await.map(drop)
}

/// Stops a branch's compute until a command or a client of the proxy starts it again; committed
/// data stays.
pub async fn stop(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    stop_as(state, name, kind, Stop::UntilNeeded).await
}

/// The same until a command starts it.
pub async fn stop_on_purpose(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    stop_as(state, name, kind, Stop::OnPurpose).await
}

/// Stops a branch's compute in one of these ways.
pub(crate) async fn stop_as(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
    how: Stop,
) -> Result<Endpoint, ApiError> {
    let _placing = placement::lock(state, name, kind).await;
    let branch = state.catalog.get().await?.branch(name)?.clone();
    let is_here = branch.placement(kind).node_id == Some(state.node.id());

    match placement::stop(state, name, kind, how).await {
        Err(error) if error.code == ErrorCode::ObjectStore && is_here && !branch.deleting => {
            placement::stop_by_hand(state, &kind.process_id(name)).await?;
        }
        outcome => drop(outcome?),
    }
    describe_named(state, name, kind).await
}

/// Stops a branch's compute and starts it again. If something is missing that a start needs, it
/// goes on running instead.
///
/// After a crash in between, the planner starts it.
pub async fn restart(
    state: &SharedState,
    branch: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    check_start(state, branch, kind).await.map_err(|error| {
        let message = format!(
            "the endpoint of '{branch}' was not stopped, because it could not start again: {}",
            error.message
        );
        ApiError { message, ..error }
    })?;

    // An operation may exceed a node's capacity. That is only for an endpoint that has its place.
    let before = state.catalog.get().await?.live_branch(branch)?.clone();
    let was = before.placement(kind);
    let _operation = was.node_id.map(|_| state.node.begin_operation(before.timeline_id));
    let placing = placement::lock(state, branch, kind).await;
    let has_stopped_it =
        placement::stop(state, branch, kind, Stop::as_before(was.should_run)).await?;
    drop(placing);

    start_on(state, branch, kind, Start::after(has_stopped_it)).await?;
    describe_named(state, branch, kind).await
}

/// Checks what a start needs: settings, Postgres, room on the disk, the object store, a quorum and
/// the pageserver.
async fn check_start(
    state: &SharedState,
    branch: &str,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let timeline_id = catalog.live_branch(branch)?.timeline_id;
    computes::check_settings(state, &kind.process_id(branch)).map_err(internal)?;
    check_room(state, &kind.process_id(branch))?;

    // Each start changes the catalog, so test that with an empty change.
    state.catalog.update(|catalog| Ok(catalog.live_branch(branch).map(drop)?)).await?;
    state.storage.commit_lsn(timeline_id, &catalog.quorum).await?;
    state.pageserver_of(timeline_id).await?.applied_wal(timeline_id).await.map(drop)
}

/// Fails if the endpoint `id` runs on this node, and other starts would take the room on the disk
/// that its stop frees.
fn check_room(state: &SharedState, id: &str) -> Result<(), ApiError> {
    let view = state.node.view();
    let mut others = view.own().endpoints.iter().filter(|(other, _)| *other != id);
    let process = state.processes.find(id).filter(|process| process.running);
    let disk = process.and_then(|own| wire::cache::disk_space(&own.record.local_dir).ok());
    let has_waiting = others.any(|(_, own)| own.boot_id.is_none() && !own.is_down);
    if disk.is_some_and(|disk| disk.is_short()) && has_waiting {
        let message = "the disk is nearly full, and other endpoints that wait for their start \
                       would take its room. Stop those, or free some space";
        return Err(ApiError::unavailable(ErrorCode::DiskFull, message));
    }
    Ok(())
}

/// Stops a branch's computes for good, and deletes their files.
pub async fn remove(state: &SharedState, branch: &str) -> Result<(), ApiError> {
    for kind in state.catalog.get().await?.branch(branch)?.endpoints().rev() {
        stop(state, branch, kind).await?;
    }
    endpoint_files::delete(state, branch).await
}

/// All endpoints of a branch, stopped for a moment. If this is dropped, or the node dies, the
/// planner starts those that should run.
pub struct Paused {
    /// Each with whether it had a node.
    were_running: Vec<(EndpointKind, bool)>,
    locks: Vec<OwnedMutexGuard<()>>,
    _operation: Operation,
}

impl Paused {
    /// Stops them cleanly, unless their settings would keep them from starting again.
    pub async fn stop(state: &SharedState, name: &str) -> Result<Paused, ApiError> {
        let mut locks = Vec::new();
        for kind in EndpointKind::all() {
            locks.push(placement::lock(state, name, kind).await);
            let id = kind.process_id(name);
            if state.processes.is_running(&id) {
                computes::check_settings(state, &id)
                    .with_context(|| {
                        format!("nothing was changed, because {id} could not start again")
                    })
                    .map_err(internal)?;
            }
        }

        let catalog = state.catalog.get().await?;
        let branch = catalog.live_branch(name)?;
        let mut paused = Paused {
            were_running: vec![],
            locks,
            _operation: state.node.begin_operation(branch.timeline_id),
        };
        for kind in branch.endpoints().rev() {
            let should_run = describe(state, &catalog, branch, kind).should_run;
            let has_stopped_it =
                placement::stop(state, name, kind, Stop::as_before(should_run)).await?;
            paused.were_running.extend(should_run.then_some((kind, has_stopped_it)));
        }
        Ok(paused)
    }

    /// Starts those that ran, under the name that their branch has now, and waits for them. Returns
    /// why some do not start.
    pub async fn start_as(mut self, state: &SharedState, name: &str) -> Vec<ApiError> {
        self.locks.clear();
        let mut reasons = Vec::new();
        for (kind, has_stopped_it) in self.were_running.iter().rev() {
            let Err(error) = start_on(state, name, *kind, Start::after(*has_stopped_it)).await
            else {
                continue;
            };
            reasons.push(error.clone());
            // The planner starts the replica once the primary serves.
            if matches!(error.code, ErrorCode::ScriptRunning | ErrorCode::ScriptFailed) {
                break;
            }
        }
        reasons
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_password_fits_into_a_connection_string() {
        for password in ["plain", "a b", "p@ss:w/ord?#%", "grün", "&='\"\\"] {
            let url =
                format!("postgresql://postgres:{}@127.0.0.1:5432/postgres", urlencode(password));
            let config: tokio_postgres::Config = url.parse().unwrap();
            assert_eq!(config.get_password(), Some(password.as_bytes()), "{url}");
        }
    }
}
