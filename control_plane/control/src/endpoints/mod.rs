//! The endpoints of branches, wherever they run: on this machine (`computes`), or on the node that
//! they are given (`hosts::placement`).

pub(crate) mod failover;
pub(crate) mod placement;

use anyhow::Context as _;
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use node::shared::blocking::internal;
use node::shared::node::Node;
use node::shared::state::SharedState;
use node::supervisor::{computes, endpoint_files};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use types::Generation;
use wire::http::ApiError;

/// Whether an endpoint accepts connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointState {
    /// It does.
    Running,
    /// It was stopped, or has not started yet.
    Stopped,
}

/// A branch's compute.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Endpoint {
    /// The branch that it serves.
    pub branch: String,
    /// Whether it only reads.
    pub replica: bool,
    /// Whether it is a replica whose pages the next primary takes over.
    #[serde(default)]
    pub standby: bool,
    /// `running` or `stopped`.
    #[schema(value_type = String)]
    pub state: EndpointState,
    /// How to connect, with the generated password if the cluster keeps it; only while it is
    /// running.
    pub connection_string: Option<String>,
    /// How often it was started.
    #[schema(value_type = u32)]
    pub generation: Generation,
    /// Whether it is started again when it ends, and by `varve up` after `varve down`: it ran
    /// before, and was not stopped on purpose.
    #[serde(default)]
    pub should_run: bool,
    /// The node that has it, if the cluster has several hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// Whether an endpoint has a process.
pub fn is_running(state: &SharedState, branch: &Branch, kind: EndpointKind) -> bool {
    match &state.node {
        Some(node) => node.view().endpoint(branch, kind).is_some(),
        None => state.processes.is_running(&kind.process_id(&branch.name)),
    }
}

/// An endpoint of `branch` as it is now.
pub async fn describe(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    let (connection_string, should_run, node) = if let Some(node) = &state.node {
        let (view, placement) = (node.view(), branch.placement(kind));
        let url = view
            .is_serving(branch, kind)
            .then(|| placement::connection_string(&view.roster, branch.port_of(kind)));
        (url, placement.should_run, placement.node_id.map(|id| view.roster.name_of(id)))
    } else {
        let running =
            state.processes.find(&kind.process_id(&branch.name)).filter(|process| process.running);
        let password = urlencode(&state.catalog.get().await?.password);
        let url = running.map(|process| {
            format!("postgresql://postgres:{password}@{}/postgres", process.record.listen_pg)
        });
        (url, computes::should_run(state, branch, kind), None)
    };

    Ok(Endpoint {
        branch: branch.name.clone(),
        replica: kind == EndpointKind::Replica,
        standby: kind == EndpointKind::Replica && branch.has_standby,
        state: if connection_string.is_some() {
            EndpointState::Running
        } else {
            EndpointState::Stopped
        },
        connection_string,
        generation: branch.generation,
        should_run,
        node,
    })
}

async fn describe_named(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    describe(state, state.catalog.get().await?.branch(name)?, kind).await
}

/// Starts a branch's compute if it is not running, and returns once it accepts connections. From
/// now on it is started again whenever it dies.
pub async fn start(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    match &state.node {
        Some(node) => start_on_node(state, node, name, kind).await?,
        None => computes::start(state, name, kind).await?,
    }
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

async fn start_on_node(
    state: &SharedState,
    node: &Node,
    name: &str,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    if kind == EndpointKind::Replica && branch.lacks_checkpoint() {
        placement::start(state, node, name, EndpointKind::Primary).await?;
        if !branch.placement.should_run {
            stop(state, name, EndpointKind::Primary).await?;
        }
    }
    placement::start(state, node, name, kind).await
}

/// Stops a branch's compute until it is started again; committed data stays.
pub async fn stop(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
) -> Result<Endpoint, ApiError> {
    state.catalog.get().await?.branch(name)?;
    if let Some(node) = &state.node {
        let _placing = placement::lock(state, name, kind).await;
        placement::stop(state, node, state.catalog.get().await?.branch(name)?, kind, false).await?;
    } else {
        computes::stop(state, name, kind).await?;
    }
    describe_named(state, name, kind).await
}

/// Stops a branch's compute and starts it again. If something is missing that a start needs, it
/// goes on running instead.
///
/// On one machine, a crash in between leaves the endpoint stopped on purpose, as
/// `varve endpoint stop` does. In a cluster of nodes, the next node in control starts it.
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

    if let Some(node) = &state.node {
        let _placing = placement::lock(state, branch, kind).await;
        placement::stop(state, node, state.catalog.get().await?.live_branch(branch)?, kind, true)
            .await?;
    } else {
        computes::stop(state, branch, kind).await?;
    }
    start(state, branch, kind).await
}

/// Checks what a start needs: settings, Postgres, the object store, a quorum and the pageserver.
async fn check_start(
    state: &SharedState,
    branch: &str,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let timeline_id = catalog.live_branch(branch)?.timeline_id;
    computes::check_settings(state, &kind.process_id(branch)).map_err(internal)?;

    // Each start changes the catalog, so test that with an empty change.
    state.catalog.update(|catalog| Ok(catalog.live_branch(branch).map(drop)?)).await?;
    state.storage.commit_lsn(timeline_id, &catalog.quorum).await?;
    state.storage.applied_wal(timeline_id).await.map(drop)
}

/// Stops a branch's computes for good, and deletes their files.
pub async fn remove(state: &SharedState, branch: &str) -> Result<(), ApiError> {
    for kind in [EndpointKind::Replica, EndpointKind::Primary] {
        stop(state, branch, kind).await?;
    }
    endpoint_files::delete(state, branch).await
}

/// Both endpoints of a branch, stopped for a moment. They cannot be started until this value is
/// dropped; then those that ran restart automatically.
pub struct Paused {
    were_running: Vec<EndpointKind>,
    locks: Vec<OwnedMutexGuard<()>>,
}

impl Paused {
    /// Stops them cleanly, unless their settings would keep them from starting again.
    pub async fn stop(state: &SharedState, name: &str) -> Result<Paused, ApiError> {
        let mut paused = Paused { were_running: vec![], locks: vec![] };
        if let Some(node) = &state.node {
            for kind in EndpointKind::ALL {
                paused.locks.push(placement::lock(state, name, kind).await);
                let branch = state.catalog.get().await?.live_branch(name)?.clone();
                if branch.placement(kind).should_run {
                    placement::stop(state, node, &branch, kind, true).await?;
                    paused.were_running.push(kind);
                }
            }
            return Ok(paused);
        }

        for kind in EndpointKind::ALL {
            let id = kind.process_id(name);
            paused.locks.push(state.process_lock(&id).lock_owned().await);
            if state.processes.is_running(&id) {
                computes::check_settings(state, &id)
                    .with_context(|| {
                        format!("nothing was changed, because {id} could not start again")
                    })
                    .map_err(internal)?;
                paused.were_running.push(kind);
            }
        }

        for kind in paused.were_running.iter().rev() {
            computes::pause(state, kind.process_id(name)).await?;
        }
        Ok(paused)
    }

    /// Starts those that ran, under the name that their branch has now, and waits for them. Returns
    /// why some do not start.
    pub async fn start_as(self, state: &SharedState, name: &str) -> Vec<String> {
        let mut reasons = Vec::new();
        let mut locks = self.locks.into_iter();
        for kind in EndpointKind::ALL {
            // The replica's lock goes last: it may need a checkpoint of the primary.
            drop(locks.next());
            let started = match &state.node {
                _ if !self.were_running.contains(&kind) => continue,
                Some(node) => start_on_node(state, node, name, kind).await,
                None => computes::start_again(state, name, kind).await,
            };
            reasons.extend(started.err().map(|error| error.message));
        }
        reasons
    }
}

/// `text` encoded for use anywhere in a URL.
fn urlencode(text: &str) -> String {
    const ENCODED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ENCODED).to_string()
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
