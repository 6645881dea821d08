//! What commands need to know of sleep. Only an endpoint's own node knows what keeps it awake, so
//! that node is asked (hazard H-V13).

use std::collections::BTreeSet;
use std::time::Duration;

use catalog::branch::Branch;
use catalog::branch_name;
use catalog::roles::EndpointKind;
use futures::future::join_all;
use node::peers::joining;
use node::processes::api_client::ApiClient;
use node::public::endpoints;
use node::shared::blocking;
use node::shared::state::SharedState;
use node::supervisor::sleep::rule;
use planner::host::sleep::PERIOD_MIN;
use serde::{Deserialize, Serialize};
use types::NodeId;
use wire::http::{ApiError, ErrorCode};
use wire::proxy::{Refusal, Wake};

/// Longest wait for another node's list.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait for a wake there.
const WAKE_TIMEOUT: Duration = Duration::from_secs(45);
/// A year.
const SECONDS_MAX: u64 = 366 * 24 * 3600;

/// An endpoint that has a node, and may sleep.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SleepStatus {
    /// The id of its process.
    pub process: String,
    /// Whether it sleeps.
    pub asleep: bool,
    /// What keeps it awake.
    pub kept_awake_by: Vec<String>,
}

/// When the endpoints of a branch sleep.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetSleep {
    /// After this time without work; never if it is 0, and as their project says if it is absent.
    #[serde(default)]
    pub seconds: Option<u64>,
}

/// Fails unless an endpoint can be told to sleep after this time, or never.
pub fn check_seconds(seconds: Option<u64>) -> Result<(), ApiError> {
    let least = PERIOD_MIN.as_secs();
    if seconds.is_some_and(|given| given != 0 && !(least..=SECONDS_MAX).contains(&given)) {
        let message = format!("an endpoint can sleep after {least} seconds to a year, or never");
        return Err(ApiError::bad_request(ErrorCode::DurationInvalid, message));
    }
    Ok(())
}

/// Why the endpoints of a project stay awake, although it was just told to sleep after `seconds`.
pub async fn why_not(state: &SharedState, seconds: Option<u64>) -> Option<String> {
    seconds.filter(|seconds| *seconds > 0)?;
    let has_fuse = if state.node.is_standalone() {
        // Its entry in the roster does not say.
        let _turn = state.process_lock("fuse").lock_owned().await;
        let cluster = state.cluster.clone();
        blocking::run(move || joining::has_fuse(&cluster)).await.ok()?
    } else {
        state.node.roster.get().nodes.iter().any(|node| node.has_fuse)
    };
    let reason = "without FUSE its endpoints do not sleep, since each wake would copy the whole \
                  database. 'varve endpoint set --sleep-after' lets those of one branch sleep";
    (!has_fuse).then(|| reason.into())
}

/// Sets when the endpoints of the branch `name` sleep. Running ones go by it at once.
pub async fn set(
    state: &SharedState,
    name: &str,
    SetSleep { seconds }: SetSleep,
) -> Result<Branch, ApiError> {
    check_seconds(seconds)?;
    let seen = state.catalog.get().await?.live_branch(name)?.clone();
    let change = |branch: &mut Branch| {
        branch.sleep_after_seconds = seconds;
        branch.endpoint_options.iter_mut().for_each(|own| own.sleep_after_seconds = None);
    };
    let branch = state.catalog.update(|catalog| Ok(catalog.change_branch(&seen, change)?)).await?;
    state.update_view().await;
    Ok(branch)
}

/// The endpoints of this node that may sleep.
pub fn of_machine(state: &SharedState) -> Vec<SleepStatus> {
    let gates = state.node.gates.lock().clone();
    let may_sleep = gates.into_iter().filter(|(_, gate)| rule(state, &gate.endpoint).is_some());
    let statuses = may_sleep.map(|(process, gate)| {
        let has_stopped = !state.node.serving.lock().contains_key(&process);
        let asleep = has_stopped && gate.is_closed() && !gate.is_wanted();
        let mut kept_awake_by = if asleep { vec![] } else { gate.kept_awake_by() };
        if !asleep && kept_awake_by.is_empty() {
            let reason = if has_stopped { "it has not started yet" } else { "it was used lately" };
            kept_awake_by.push(reason.into());
        }
        SleepStatus { process, asleep, kept_awake_by }
    });
    statuses.collect()
}

/// The management API of another node.
pub fn api_of(state: &SharedState, node_id: NodeId, timeout: Duration) -> Option<ApiClient> {
    let address = state.node.routes_to_apis.lock().get(&node_id).cloned()?;
    Some(ApiClient::new(&address, &state.cluster, timeout))
}

/// The same for one project or for all, on the nodes that answer.
pub async fn of_all(state: &SharedState, project: Option<&str>) -> Vec<SleepStatus> {
    let view = state.node.view();
    let Some(catalog) = &view.catalog else { return vec![] };
    let is_wanted = |name: &str| project.is_none_or(|wanted| branch_name::project(name) == wanted);
    let homes = view.wanted_endpoints().filter_map(|(branch, kind)| {
        if !is_wanted(&branch.name) {
            return None;
        }
        catalog.sleep_period(branch, kind)?;
        branch.placement(kind).node_id.filter(|id| view.can_call(*id))
    });

    let asked = BTreeSet::from_iter(homes).into_iter().map(async |node_id| {
        if node_id == view.own_id {
            return Some(of_machine(state));
        }
        api_of(state, node_id, LIST_TIMEOUT)?.get("/v1/machine/sleep", &[]).await.ok()
    });
    let mut all = Vec::from_iter(join_all(asked).await.into_iter().flatten().flatten());
    all.retain(|one| {
        EndpointKind::of_process(&one.process).is_some_and(|(_, name)| is_wanted(&name))
    });
    all
}

/// Wakes the endpoint `id` of this node as a login would.
pub async fn wake_here(state: &SharedState, id: &str) -> Result<(), Refusal> {
    endpoints::wake(state, id, Wake::ForLogin).await.map(drop)
}

/// Wakes an endpoint that may sleep. If its node cannot be asked, its next client does that.
pub async fn wake(state: &SharedState, seen: &Branch, kind: EndpointKind) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let branch = catalog.same_branch(seen)?;
    let is_asleep = state.node.view().endpoint(branch, kind).is_some_and(|report| report.is_asleep);
    let may_sleep = is_asleep || catalog.sleep_period(branch, kind).is_some();
    if !may_sleep {
        return Ok(());
    }
    let Some(node_id) = branch.placement(kind).node_id else { return Ok(()) };

    let id = catalog.endpoint_id(branch.branch_id, kind);
    let outcome = match api_of(state, node_id, WAKE_TIMEOUT) {
        Some(api) => api.post(&format!("/v1/machine/sleep/{id}/wake"), &()).await.unwrap_or(Ok(())),
        None => wake_here(state, &id).await,
    };
    match outcome {
        Err(refusal) if !refusal.is_temporary => {
            Err(ApiError::unavailable(ErrorCode::EndpointStartFailed, refusal.message))
        }
        _ => Ok(()),
    }
}
