//! Lists and ends the clients of an endpoint. Postgres knows its sessions, and only the proxy
//! beside it knows their addresses and the pooler's clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::branch::Branch;
use catalog::roles::{EndpointKind, PROXY};
use node::processes::api_client::ApiClient;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use wire::http::{ApiError, ErrorCode};
use wire::proxy::{Client, ClientKind, PROXY_API};

use super::tasks::{self, failed, name_in, sql};
use crate::endpoints::sleep;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The sessions of clients. `{hides}` says whether those of superusers are left out.
const SESSIONS: &str = "\
    SELECT pid, encode(namesend(usename), 'hex'), encode(namesend(datname), 'hex'),
        application_name, extract(epoch FROM now() - backend_start)::bigint, coalesce(state, '')
    FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid
    WHERE backend_type = 'client backend'
        AND NOT (rolsuper AND ({hides} OR application_name IN ('varve', 'compute_ctl')))";

/// Which clients are meant: those that match all that is given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ClientFilter {
    /// Their ids.
    pub ids: Option<BTreeSet<u32>>,
    /// Their role.
    pub role: Option<String>,
    /// Their database.
    pub database: Option<String>,
    /// Their `application_name`.
    pub application: Option<String>,
    /// Needed if nothing else is given.
    pub all: bool,
}

impl ClientFilter {
    /// Whether `client` is meant.
    pub fn matches(&self, client: &Client) -> bool {
        let texts = [
            (&self.role, &client.role),
            (&self.database, &client.database),
            (&self.application, &client.application),
        ];
        self.ids.as_ref().is_none_or(|ids| ids.contains(&client.id))
            && texts.iter().all(|(wanted, own)| wanted.as_ref().is_none_or(|wanted| wanted == *own))
    }
}

/// All clients of an endpoint, or those that were ended because they match `end`. This wakes
/// nothing.
pub async fn of_endpoint(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    end: Option<ClientFilter>,
) -> Result<Vec<Client>, ApiError> {
    if end == Some(ClientFilter::default()) {
        let message = "say which clients to end: by their ids, role or database, or all";
        return Err(ApiError::bad_request(ErrorCode::RequestMalformed, message));
    }
    if !tasks::is_awake(state, branch, kind) {
        return Ok(vec![]);
    }
    let id = state.catalog.get().await?.endpoint_id(branch.branch_id, kind);
    let other = branch.placement(kind).node_id.filter(|node_id| *node_id != state.node.id());
    match other.and_then(|node_id| sleep::api_of(state, node_id, TIMEOUT)) {
        Some(api) => {
            api.post(&format!("/v1/machine/endpoints/{id}/clients"), &end).await.map_err(failed)
        }
        None => here(state, &id, end).await,
    }
}

/// The same for the endpoint `id` of this node.
pub async fn here(
    state: &SharedState,
    id: &str,
    end: Option<ClientFilter>,
) -> Result<Vec<Client>, ApiError> {
    let catalog = state.catalog.get().await?;
    let branch = catalog.endpoint_with(id).and_then(|(number, _)| catalog.branches.live(number));
    // A key for the project may do no more than its owner, who cannot end a superuser's session.
    let hides = !branch.is_some_and(|branch| catalog.has_superuser(branch.project()));
    let query = sql([SESSIONS.replace("{hides}", &hides.to_string())]);
    let rows = tasks::run_here(state, id, &query).await?;
    let mut sessions =
        BTreeMap::from_iter(rows.iter().filter_map(|row| session_in(row)).map(|own| (own.id, own)));

    let proxy = state
        .processes
        .is_running(PROXY)
        .then(|| ApiClient::new(PROXY_API, &state.cluster, TIMEOUT));
    let path = format!("/v1/endpoints/{id}/clients");
    let mut all = Vec::new();
    if let Some(proxy) = &proxy {
        for known in proxy.get::<Vec<Client>>(&path, &[]).await.map_err(failed)? {
            if known.kind == ClientKind::Pooled {
                all.push(known);
            } else if let Some(session) = sessions.remove(&known.id) {
                all.push(Client { kind: known.kind, address: known.address, ..session });
            }
        }
    }
    all.extend(sessions.into_values());
    all.sort_by_key(|client| (std::cmp::Reverse(client.seconds), client.id));

    let Some(filter) = end else { return Ok(all) };
    all.retain(|client| filter.matches(client));
    let (pooled, backends): (Vec<_>, Vec<_>) =
        all.iter().partition(|client| client.kind == ClientKind::Pooled);
    if let Some(proxy) = proxy {
        let ids = Vec::from_iter(pooled.iter().map(|client| client.id));
        proxy.post::<()>(&format!("{path}/end"), &ids).await.map_err(failed)?;
    }
    // Unlike a cancel request, this never has a commit acknowledged that the quorum lacks.
    let pids = Vec::from_iter(backends.iter().map(|client| client.id));
    let statement =
        format!("SELECT pg_terminate_backend(pid) FROM unnest(ARRAY{pids:?}::int[]) pid");
    tasks::run_here(state, id, &sql([statement])).await?;
    Ok(all)
}

fn session_in(row: &[Option<String>]) -> Option<Client> {
    let [Some(pid), Some(role), Some(database), Some(application), Some(seconds), Some(state)] =
        row
    else {
        return None;
    };
    Some(Client {
        id: pid.parse().ok()?,
        kind: ClientKind::Other,
        role: name_in(role),
        database: name_in(database),
        application: application.clone(),
        address: None,
        seconds: seconds.parse().unwrap_or_default(),
        state: state.clone(),
    })
}
