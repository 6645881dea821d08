//! Names one endpoint of a branch, and sets its size and when it sleeps.

use std::collections::BTreeMap;

use catalog::Catalog;
use catalog::branch::Branch;
use catalog::clients::Clients;
use catalog::endpoint_options::Size;
use catalog::feature_level::FeatureLevel;
use catalog::roles::{EndpointKind, REPLICAS_MAX};
use futures::future::join_all;
use node::shared::blocking;
use node::shared::state::SharedState;
use node::supervisor::computes;
use serde::{Deserialize, Serialize};
use wire::http::{ApiError, ErrorCode};

use super::sleep::{self, SetSleep};

/// A change of one endpoint. What is absent stays.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ChangeEndpoint {
    /// Its memory; 0 for that of its branch.
    pub memory_bytes: Option<u64>,
    /// Its processor time in thousandths of a core; 0 for that of its branch.
    pub cpu_millicores: Option<u64>,
    /// When it sleeps.
    pub sleep: Option<SetSleep>,
    /// Restart it if it is awake. Otherwise it gets its size at its next start.
    pub now: bool,
}

/// How the endpoints of a project get their sizes, or a change of that in which what is absent
/// stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SizeRules {
    /// The memory of each endpoint of a new branch; 0 for as much as the project's limit allows.
    pub memory_bytes: Option<u64>,
    /// The same for processor time, in thousandths of a core.
    pub cpu_millicores: Option<u64>,
    /// Whether compute units in `/api/v2` set the size of an endpoint.
    pub compute_units: Option<bool>,
}

impl SizeRules {
    /// The rules in the catalog.
    pub fn of(clients: &Clients) -> SizeRules {
        let Size { memory_bytes, cpu_millicores } = clients.default_size;
        SizeRules { memory_bytes, cpu_millicores, compute_units: Some(clients.uses_compute_units) }
    }

    /// Whether this changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == SizeRules::default()
    }

    /// The size that this gives.
    pub fn size(self) -> Size {
        Size { memory_bytes: self.memory_bytes, cpu_millicores: self.cpu_millicores }
    }

    /// Makes this change, and returns the size of new branches.
    pub fn apply(
        self,
        state: &SharedState,
        catalog: &mut Catalog,
        project: &str,
    ) -> Result<Size, ApiError> {
        let size =
            resize(state, catalog, project, catalog.clients_of(project).default_size, self.size())?;
        catalog.change_clients(project, |clients| {
            clients.default_size = size;
            clients.uses_compute_units = self.compute_units.unwrap_or(clients.uses_compute_units);
        })?;
        Ok(size)
    }
}

/// The endpoint that a request means.
pub fn kind_of(is_replica: bool, number: Option<u8>) -> Result<EndpointKind, ApiError> {
    let kind = EndpointKind::numbered(number.unwrap_or(is_replica.into()));
    kind.filter(|kind| kind.is_replica() || !is_replica).ok_or_else(|| {
        let message = format!("the replicas of a branch have the numbers 1 to {REPLICAS_MAX}");
        ApiError::bad_request(ErrorCode::RequestMalformed, message)
    })
}

/// The most memory that a node has.
pub fn memory_max(state: &SharedState) -> Option<u64> {
    state.node.view().reports.values().filter_map(|report| report.memory_bytes).max()
}

/// The computes that a node asks another about.
#[derive(Default, Serialize, Deserialize)]
pub struct Computes {
    ids: Vec<String>,
}

/// The sizes with which these computes are running on this node.
pub async fn sizes_here(
    state: &SharedState,
    Computes { mut ids }: Computes,
) -> Result<BTreeMap<String, Size>, ApiError> {
    ids.retain(|id| state.node.serving.lock().contains_key(id));
    let cluster = state.cluster.clone();
    let with_size = move |id: String| computes::last_size(&cluster, &id).map(|size| (id, size));
    blocking::run(move || Ok(ids.into_iter().filter_map(with_size).collect())).await
}

/// The same for all endpoints of `branches`, on the nodes that answer.
pub async fn present_sizes(state: &SharedState, branches: &[&Branch]) -> BTreeMap<String, Size> {
    let view = state.node.view();
    let mut by_node = BTreeMap::<_, Computes>::new();
    for branch in branches {
        // A follower has no Postgres.
        for kind in branch.endpoints().filter(|kind| kind.is_replica() || !branch.is_followed) {
            if let Some(node_id) = branch.placement(kind).node_id.filter(|id| view.can_call(*id)) {
                by_node.entry(node_id).or_default().ids.push(kind.process_id(&branch.name));
            }
        }
    }
    let asked = by_node.into_iter().map(async |(node_id, computes)| {
        if node_id == view.own_id {
            return sizes_here(state, computes).await.ok();
        }
        let api = sleep::api_of(state, node_id, sleep::LIST_TIMEOUT)?;
        api.post("/v1/machine/sizes", &computes).await.ok()
    });
    join_all(asked).await.into_iter().flatten().flatten().collect()
}

/// `size` after a `change`, if the project and the nodes allow that.
pub fn resize(
    state: &SharedState,
    catalog: &Catalog,
    project: &str,
    size: Size,
    change: Size,
) -> Result<Size, ApiError> {
    let invalid = |message| ApiError::bad_request(ErrorCode::SettingInvalid, message);
    if !change.is_empty() {
        state.require_level(FeatureLevel::SIZES)?;
    }
    let size = catalog.system(project).limits.resize(size, change).map_err(invalid)?;
    match memory_max(state).filter(|most| change.memory_bytes > Some(*most)) {
        Some(most) => Err(invalid(format!("no node has more than {} MiB of memory", most >> 20))),
        None => Ok(size),
    }
}

/// Stores a change of an endpoint of the branch `name`.
pub async fn change(
    state: &SharedState,
    name: &str,
    kind: EndpointKind,
    change: ChangeEndpoint,
) -> Result<Branch, ApiError> {
    let ChangeEndpoint { memory_bytes, cpu_millicores, sleep, .. } = change;
    state.require_level(FeatureLevel::SIZES)?;
    sleep::check_seconds(sleep.and_then(|sleep| sleep.seconds))?;
    let set = |catalog: &mut Catalog| {
        let mut branch = catalog.live_branch(name)?.clone();
        let mut own = branch.options(kind).clone();
        own.size = resize(
            state,
            catalog,
            branch.project(),
            own.size,
            Size { memory_bytes, cpu_millicores },
        )?;
        own.sleep_after_seconds = sleep.map_or(own.sleep_after_seconds, |sleep| sleep.seconds);
        branch.set_options(kind, own);
        catalog.branches.put(branch.clone());
        Ok(branch)
    };
    let branch = state.catalog.update(set).await?;
    state.update_view().await;
    Ok(branch)
}
