//! Starts and stops endpoints on other hosts: it writes into the catalog where they are to run, and
//! waits until their nodes report so.
//!
//! # Crash story
//! Each step is one change of the catalog, which nodes follow by themselves (`hosting`). An
//! endpoint that should run and has no node gets one from the next node in control (`failover`).
//! Two nodes that decide at the same time cannot both succeed: a change counts only if the
//! placement still is what its author saw.

use std::collections::BTreeSet;
use std::time::Duration;

use catalog::addresses::{FIRST_BRANCH_PORT, POSTGRES_PORT, with_port};
use catalog::branch::{Branch, Placement};
use catalog::roles::EndpointKind;
use catalog::roster::{NodeRole, NodeState, Roster};
use catalog::{Catalog, CatalogError, MAIN};
use node::shared::node::Node;
use node::shared::state::SharedState;
use planner::view::View;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use types::NodeId;
use wire::http::{ApiError, ErrorCode};

/// Longer than a node waits for a start or a stop itself.
const TIMEOUT: Duration = Duration::from_secs(75);
/// How long a start waits for the last nodes to open the endpoint's port.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps this node from moving an endpoint, and from starting or stopping it for another request.
pub async fn lock(state: &SharedState, branch: &str, kind: EndpointKind) -> OwnedMutexGuard<()> {
    state.process_lock(&format!("placing {}", kind.process_id(branch))).lock_owned().await
}

/// How clients reach an endpoint: through any proxy node. The string has no password, since nodes
/// do not know it.
pub fn connection_string(roster: &Roster, port: u16) -> String {
    let proxies = roster.nodes.iter().filter(|node| {
        node.is(NodeRole::Proxy) && node.key.is_some() && node.state != NodeState::Leaving
    });
    let hosts: Vec<String> = proxies.map(|node| with_port(&node.address, port)).collect();
    format!("postgresql://postgres@{}/postgres?connect_timeout=5", hosts.join(","))
}

/// Gives an endpoint a node unless it has one, and returns once it accepts connections.
pub async fn start(
    state: &SharedState,
    node: &Node,
    name: &str,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    let placing = lock(state, name, kind).await;
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    if branch.placement(kind).node_id.is_none() {
        let target = node.view().node_for_endpoint(&branch, kind).ok_or_else(|| {
            ApiError::unavailable(
                ErrorCode::NoNode,
                format!(
                    "no node can run the endpoint of '{name}' now: 'varve status' shows what they \
                     lack"
                ),
            )
        })?;
        place(state, &branch, kind, true, Some(target)).await?;
    }
    drop(placing);

    let version = state.catalog.get().await?.version;
    let outcome = |view: &View| {
        let catalog = view.catalog.as_ref().filter(|catalog| catalog.version >= version)?;
        let Some(branch) =
            catalog.same_branch(&branch).ok().filter(|branch| branch.placement(kind).should_run)
        else {
            return Some(Err(format!("the endpoint of '{name}' was stopped while it started")));
        };
        let report = view.endpoint(branch, kind)?;
        if report.boot_id.is_some() { Some(Ok(())) } else { report.failure.clone().map(Err) }
    };
    let outcome = timeout(TIMEOUT, node.until(outcome)).await;
    let outcome = outcome.unwrap_or_else(|_| {
        Err(format!("the endpoint of '{name}' does not start: 'varve status' tells why"))
    });
    outcome.map_err(|reason| ApiError::unavailable(ErrorCode::EndpointStartFailed, reason))?;

    let has_spread = |view: &View| {
        view.reports.values().all(|report| report.catalog_version >= version).then_some(())
    };
    let _ = timeout(SPREAD_TIMEOUT, node.until(has_spread)).await;
    Ok(())
}

/// Takes an endpoint from its node, and returns once that node has stopped it or is unreachable.
/// Needs the [`lock`].
pub async fn stop(
    state: &SharedState,
    node: &Node,
    branch: &Branch,
    kind: EndpointKind,
    should_run: bool,
) -> Result<Branch, ApiError> {
    let before = branch.placement(kind);
    if before.node_id.is_none() && before.should_run == should_run {
        return Ok(branch.clone());
    }

    let branch = place(state, branch, kind, should_run, None).await?;
    let Some(node_id) = before.node_id else { return Ok(branch) };

    let id = kind.process_id(&branch.name);
    let version = branch.placement(kind).placed_at;
    let has_stopped = |view: &View| {
        let report = view.reports.get(&node_id);
        report
            .is_none_or(|report| {
                report.catalog_version >= version && !report.endpoints.contains_key(&id)
            })
            .then_some(())
    };
    timeout(TIMEOUT, node.until(has_stopped)).await.map_err(|_| {
        let message = format!(
            "{} has not stopped {id} yet: 'varve status' tells why",
            node.roster.get().name_of(node_id)
        );
        ApiError::unavailable(ErrorCode::EndpointStopFailed, message)
    })?;
    Ok(branch)
}

/// Records where an endpoint is to run, unless its placement has changed since it was `seen`. Needs
/// the [`lock`].
pub async fn place(
    state: &SharedState,
    seen: &Branch,
    kind: EndpointKind,
    should_run: bool,
    node_id: Option<NodeId>,
) -> Result<Branch, ApiError> {
    let change = |catalog: &mut Catalog| {
        let branch = catalog
            .branches
            .get(seen.timeline_id)
            .filter(|branch| branch.placement(kind) == seen.placement(kind));
        let mut branch = branch
            .filter(|branch| !(branch.deleting && should_run))
            .ok_or_else(|| CatalogError::Changed(seen.name.clone()))?
            .clone();

        branch
            .set_placement(kind, Placement { should_run, node_id, placed_at: catalog.version + 1 });
        if should_run && branch.port_of(kind) == 0 {
            let port = if branch.name == MAIN && kind == EndpointKind::Primary {
                POSTGRES_PORT
            } else {
                free_port(catalog)?
            };
            branch.set_port_of(kind, port);
        }

        catalog.branches.put(branch.clone());
        Ok(branch)
    };
    state.catalog.update(change).await
}

/// The lowest port that no endpoint has, below those that Linux gives to outgoing connections.
fn free_port(catalog: &Catalog) -> Result<u16, ApiError> {
    let taken: BTreeSet<u16> =
        catalog.live_branches().flat_map(|branch| [branch.port, branch.replica_port]).collect();
    let free = (FIRST_BRANCH_PORT..32_768).find(|port| !taken.contains(port));
    free.ok_or_else(|| {
        ApiError::conflict(
            ErrorCode::NoPort,
            "all ports for endpoints belong to branches: delete some",
        )
    })
}
