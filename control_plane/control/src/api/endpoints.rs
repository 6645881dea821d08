//! Routes that start and stop endpoints, read their logs, and set Postgres's settings.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::HeaderMap;
use catalog::branch::Branch;
use catalog::branch_name;
use catalog::endpoint_options::Size;
use catalog::roles::EndpointKind;
use futures::future::join_all;
use node::shared::state::SharedState;
use serde::Deserialize;
use utoipa::IntoParams;
use wire::cache::Warming;
use wire::compute::{Reload, WarmingRequest};
use wire::http::{Admin, ApiError, ErrorBody, Json, Path, Query};
use wire::problems::{Problem, ProblemCode};

use super::access::called_host;
use super::permissions::{Need, Resource, Rights};
use super::scope::{BranchName, EndpointQuery, InProject, Page};
use super::{Answer, Shared, to_the_end};
use crate::branches::branch_reconciler::await_storage;
use crate::endpoints::config::{self, ConfigChanged, SetConfig, Setting};
use crate::endpoints::connection::{self, Connection};
use crate::endpoints::log::{self, Log, LogQuery};
use crate::endpoints::options::{self, ChangeEndpoint, kind_of};
use crate::endpoints::sleep::{self, SetSleep};
use crate::endpoints::{self, Endpoint, EndpointState, Login};
use crate::postgres::{databases, reload, roles, tasks};
use crate::status::findings::{ClusterProblem, Findings};
use crate::status::machine_status;

const TLS_RELOADED: &str = "if TLS is on, only Postgres's log tells whether it can use this value. \
    If 'varve logs' shows \"SSL configuration was not reloaded\", correct it: TLS goes on as it \
    was, but is off after the next start";

/// Which way to an endpoint is wanted.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct ConnectionQuery {
    /// To the read replica.
    #[serde(default)]
    replica: bool,
    /// The number of that replica; 1 if absent.
    number: Option<u8>,
    /// To any replica that does not lag.
    #[serde(default)]
    any_replica: bool,
    /// The role; the project's owner if absent.
    role: Option<String>,
    /// The database; if absent, the one that the project was made with, or `postgres`.
    database: Option<String>,
    /// Through the pooler.
    #[serde(default)]
    pooled: bool,
}

/// Whose settings are listed.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct ConfigQuery {
    /// Only those that count for this branch.
    branch: Option<String>,
}

/// The compute of each branch, and those read replicas that were ever started.
#[utoipa::path(
    get,
    path = "/v1/endpoints",
    params(Page),
    responses((status = 200, body = Vec<Endpoint>))
)]
pub async fn list_endpoints(
    InProject(project): InProject,
    State(state): Shared,
    Query(page): Query<Page>,
) -> Answer<Vec<Endpoint>> {
    let sleepers = sleep::of_all(&state, Some(&project)).await;
    let catalog = state.catalog.get().await?;
    let branches = Vec::from_iter(page.of_branches(&catalog, &project));
    let sizes = options::present_sizes(&state, &branches).await;
    let describe = |branch, kind: EndpointKind| {
        let mut endpoint = endpoints::describe(&state, &catalog, branch, kind);
        let id = kind.process_id(&branch.name);
        endpoint.present_size = sizes.get(&id).copied().filter(|size| *size != endpoint.size);
        match sleepers.iter().find(|one| one.process == id) {
            Some(one) if one.asleep => endpoint.state = EndpointState::Asleep,
            // Its compute is still stopping.
            Some(_) if endpoint.state == EndpointState::Asleep => {}
            Some(one) => endpoint.kept_awake_by.clone_from(&one.kept_awake_by),
            None => {}
        }
        endpoint
    };

    let mut endpoints = Vec::new();
    for branch in branches {
        let is_listed = |kind: &EndpointKind| {
            let placement = branch.placement(*kind);
            !kind.is_replica()
                || branch.port_of(*kind) != 0
                || placement.node_id.or(placement.last_node_id).is_some()
        };
        endpoints.extend(branch.endpoints().filter(is_listed).map(|kind| describe(branch, kind)));
    }

    // Asking a primary for its password would wake it, or keep it awake.
    let may_sleep = |branch: &Branch| catalog.sleep_period(branch, EndpointKind::Primary).is_some();
    let complete = async |endpoint: Endpoint| {
        if catalog.branches.named(&endpoint.branch).is_some_and(may_sleep) {
            return endpoint;
        }
        roles::with_present_password(&state, endpoint).await
    };
    Ok(Json(join_all(endpoints.into_iter().map(complete)).await))
}

/// For the other nodes: the sizes with which these computes are running here.
pub async fn sizes_here(
    _: Admin,
    State(state): Shared,
    Json(computes): Json<options::Computes>,
) -> Answer<BTreeMap<String, Size>> {
    options::sizes_here(&state, computes).await.map(Json)
}

/// Starts a branch's compute if needed; answers once it accepts connections.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/start",
    params(("branch" = String, Path), EndpointQuery),
    responses(
        (status = 200, body = Endpoint),
        (status = 404, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
pub async fn start_endpoint(
    BranchName(branch): BranchName,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
) -> Answer<Endpoint> {
    let start = async move {
        await_storage(&state, &branch).await?;
        let kind = query.kind()?;
        if query.standby {
            endpoints::set_standby(&state, &branch, true).await?;
        }
        let endpoint = endpoints::start(&state, &branch, kind).await?;
        Ok(roles::with_present_password(&state, endpoint).await)
    };
    to_the_end(start).await.map(Json)
}

/// For a node whose proxy has a client: gives the endpoint a node, unless it was stopped.
pub async fn place_endpoint(
    BranchName(branch): BranchName,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
) -> Answer<Endpoint> {
    let place = async move {
        await_storage(&state, &branch).await?;
        endpoints::place_for_client(&state, &branch, query.kind()?).await
    };
    to_the_end(place).await.map(Json)
}

/// How to reach a branch's compute through the proxy. Only a role or a database, which have to
/// be looked up, make this start it.
#[utoipa::path(
    get,
    path = "/v1/endpoints/{branch}/connection",
    params(("branch" = String, Path), ConnectionQuery),
    responses((status = 200, body = Connection))
)]
pub async fn endpoint_connection(
    BranchName(name): BranchName,
    State(state): Shared,
    Query(query): Query<ConnectionQuery>,
    headers: HeaderMap,
) -> Answer<Connection> {
    let called = called_host(&headers);
    let kind = if query.any_replica {
        EndpointKind::FIRST_REPLICA
    } else {
        kind_of(query.replica, query.number)?
    };
    let catalog = state.catalog.get().await?;
    let branch = catalog.live_branch(&name)?;
    let mut login = roles::owner(&state, &catalog, branch).await;
    if let Some(name) = query.role {
        let role = roles::get(&state, branch, &name).await?;
        let password = roles::password_of(&state, &catalog, branch, &role);
        login = Login { user: name, password, source_superuser: None, ..login };
    }
    if let Some(name) = query.database {
        login.database = databases::get(&state, branch, &name).await?.name;
    }
    let way = connection::describe_for(
        &state,
        &catalog,
        (branch, kind),
        query.pooled,
        called.as_deref(),
        login,
    );
    Ok(Json(if query.any_replica { way.to_any_replica(&catalog, branch) } else { way }))
}

/// Sets the size of one endpoint, or when it sleeps.
#[utoipa::path(
    put,
    path = "/v1/endpoints/{branch}",
    params(("branch" = String, Path), EndpointQuery),
    request_body = ChangeEndpoint,
    responses((status = 200, body = Endpoint), (status = 409, body = ErrorBody))
)]
pub async fn change_endpoint(
    BranchName(name): BranchName,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
    Json(change): Json<ChangeEndpoint>,
) -> Answer<Endpoint> {
    let kind = query.kind()?;
    let set = async move {
        let branch = options::change(&state, &name, kind, change).await?;
        if change.now {
            reload::restart(&state, &branch, kind).await?;
        }
        let endpoint = endpoints::describe_named(&state, &name, kind).await?;
        Ok(roles::with_present_password(&state, endpoint).await)
    };
    to_the_end(set).await.map(Json)
}

/// Sets after how long without work a branch's computes sleep.
#[utoipa::path(
    put,
    path = "/v1/endpoints/{branch}/sleep",
    params(("branch" = String, Path)),
    request_body = SetSleep,
    responses((status = 200, body = Endpoint))
)]
pub async fn set_sleep(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(new): Json<SetSleep>,
) -> Answer<Endpoint> {
    let set = async move {
        let branch = sleep::set(&state, &name, new).await?;
        Ok(endpoints::describe(
            &state,
            &*state.catalog.get().await?,
            &branch,
            EndpointKind::Primary,
        ))
    };
    to_the_end(set).await.map(Json)
}

/// Stops a branch's compute cleanly. No client of the proxy starts it.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/stop",
    params(("branch" = String, Path), EndpointQuery),
    responses((status = 200, body = Endpoint), (status = 404, body = ErrorBody))
)]
pub async fn stop_endpoint(
    BranchName(branch): BranchName,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
) -> Answer<Endpoint> {
    let stop = async move {
        let kind = query.kind()?;
        if query.standby {
            endpoints::set_standby(&state, &branch, false).await?;
        }
        endpoints::stop_on_purpose(&state, &branch, kind).await
    };
    to_the_end(stop).await.map(Json)
}

/// Stops a branch's compute cleanly and starts it again. If something that a start needs is
/// missing, the compute keeps running.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/restart",
    params(("branch" = String, Path), EndpointQuery),
    responses(
        (status = 200, body = Endpoint),
        (status = 404, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
pub async fn restart_endpoint(
    BranchName(branch): BranchName,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
) -> Answer<Endpoint> {
    let restart = async move {
        await_storage(&state, &branch).await?;
        let endpoint = endpoints::restart(&state, &branch, query.kind()?).await?;
        Ok(roles::with_present_password(&state, endpoint).await)
    };
    to_the_end(restart).await.map(Json)
}

/// Has a branch's primary fetch all pages that fit into its cache, and returns at once. The
/// endpoint is started or woken, unless it was stopped on purpose.
#[utoipa::path(
    post,
    path = "/v1/endpoints/{branch}/warm",
    params(("branch" = String, Path)),
    responses(
        (status = 200, body = Warming),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
pub async fn warm_endpoint(BranchName(branch): BranchName, state: Shared) -> Answer<Warming> {
    warming(state, &branch, WarmingRequest { begin: true }).await
}

/// How far a branch's primary has come with fetching pages ahead of their use. This too starts or
/// wakes the endpoint.
#[utoipa::path(
    get,
    path = "/v1/endpoints/{branch}/warm",
    params(("branch" = String, Path)),
    responses(
        (status = 200, body = Warming),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody),
        (status = 503, body = ErrorBody)
    )
)]
pub async fn get_warming(BranchName(branch): BranchName, state: Shared) -> Answer<Warming> {
    warming(state, &branch, WarmingRequest { begin: false }).await
}

/// For the other nodes: passes a request about warming to an endpoint of this one.
pub async fn warm_here(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Json(request): Json<WarmingRequest>,
) -> Answer<Warming> {
    tasks::run_here(&state, &id, &request).await.map(Json)
}

/// For the other nodes: passes new settings to an endpoint of this one.
pub async fn reload_here(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
    Json(request): Json<Reload>,
) -> Answer<Vec<String>> {
    tasks::run_here(&state, &id, &request).await.map(Json)
}

async fn warming(State(state): Shared, name: &str, request: WarmingRequest) -> Answer<Warming> {
    let branch = state.catalog.get().await?.branch(name)?.clone();
    to_the_end(async move { tasks::run(&state, &branch, &request).await }).await.map(Json)
}

/// The end of the log of a branch's compute, from the node that runs it or ran it last.
#[utoipa::path(
    get,
    path = "/v1/endpoints/{branch}/log",
    params(("branch" = String, Path), LogQuery),
    responses((status = 200, body = Log), (status = 404, body = ErrorBody))
)]
pub async fn endpoint_log(
    BranchName(branch): BranchName,
    State(state): Shared,
    Query(query): Query<LogQuery>,
) -> Answer<Log> {
    log::read(&state, &branch, query).await.map(Json)
}

/// What is wrong with a branch's compute, for example a setting that its start left out.
#[utoipa::path(
    get,
    path = "/v1/endpoints/{branch}/problems",
    params(("branch" = String, Path), EndpointQuery),
    responses((status = 200, body = Vec<Problem>), (status = 404, body = ErrorBody))
)]
pub async fn endpoint_problems(
    BranchName(branch): BranchName,
    State(state): Shared,
    Query(query): Query<EndpointQuery>,
) -> Answer<Vec<Problem>> {
    state.catalog.get().await?.branch(&branch)?;
    let id = query.kind()?.process_id(&branch);

    let all = problems_in(&state, branch_name::project(&branch)).await.into_iter();
    Ok(Json(all.filter(|found| process_of(found) == id).map(|found| found.problem).collect()))
}

/// What is wrong with the computes of a project. Unlike the status, a key for the project may read
/// this.
#[utoipa::path(get, path = "/v1/problems", responses((status = 200, body = Vec<ClusterProblem>)))]
pub async fn list_problems(
    InProject(project): InProject,
    State(state): Shared,
) -> Answer<Vec<ClusterProblem>> {
    Ok(Json(problems_in(&state, &project).await))
}

async fn problems_in(state: &SharedState, project: &str) -> Vec<ClusterProblem> {
    let status = machine_status::collect_all(state).await;
    let is_own = |found: &ClusterProblem| {
        EndpointKind::of_process(process_of(found))
            .is_some_and(|(_, branch)| branch_name::project(&branch) == project)
    };
    let mut problems = Findings(status.problems);
    let mut notices = Findings(status.notices);
    if let Some(catalog) = &state.node.view().catalog {
        crate::status::imports::check_followers(state, catalog, &mut problems, &mut notices);
        crate::status::imports::check_refreshes(catalog, &mut problems);
    }
    problems.0.into_iter().chain(notices.0).filter(is_own).collect()
}

/// Among nodes, a process is called "ID on NODE".
fn process_of(found: &ClusterProblem) -> &str {
    found.process.split(' ').next().unwrap_or_default()
}

/// Postgres's settings that are set for the project and for branches. Those in a host's files and
/// by `ALTER SYSTEM` are not listed.
#[utoipa::path(
    get,
    path = "/v1/config",
    params(ConfigQuery),
    responses((status = 200, body = Vec<Setting>), (status = 404, body = ErrorBody))
)]
pub async fn list_config(
    InProject(project): InProject,
    State(state): Shared,
    Query(query): Query<ConfigQuery>,
) -> Answer<Vec<Setting>> {
    config::list(&state, &project, query.branch.as_deref()).await.map(Json)
}

/// Sets or removes one of Postgres's settings. Endpoints take it at their next start, or `now`.
/// Settings that could give rights or lift limits need a key for the cluster.
#[utoipa::path(
    put,
    path = "/v1/config",
    request_body = SetConfig,
    responses(
        (status = 200, body = ConfigChanged),
        (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
pub async fn set_config(
    InProject(project): InProject,
    State(state): Shared,
    rights: Rights,
    Json(change): Json<SetConfig>,
) -> Answer<ConfigChanged> {
    let catalog = state.catalog.get().await?;
    rights.check_setting(catalog.system(&project), &change.name, change.value.as_deref())?;
    let branch = change
        .branch
        .as_ref()
        .map(|name| catalog.live_branch(&branch_name::full(&project, name)))
        .transpose()?;
    let created_by = branch.and_then(|branch| branch.created_by.as_deref());
    rights.authorize(Need::Creator, Resource { project: Some(&project), created_by })?;

    let set = async move {
        let mut changed = config::set(&state, &project, &change).await?;
        if change.now {
            apply_now(&state, &project, &change, &mut changed).await?;
        }
        Ok(changed)
    };
    to_the_end(set).await.map(Json)
}

/// Gives a stored `change` to the endpoints that are awake, and notes the outcome in `changed`.
async fn apply_now(
    state: &SharedState,
    project: &str,
    change: &SetConfig,
    changed: &mut ConfigChanged,
) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let concerned = Vec::from_iter(config::concerned(&catalog, project, change));
    let ids = Vec::from_iter(concerned.iter().map(|(own, kind)| kind.process_id(&own.name)));
    let name = config::normalize(&change.name);
    // A certificate that cannot be used leaves `ssl` out.
    let is_of_tls = name == "ssl" || name.starts_with("ssl_");
    let is_left_out = |found: &ClusterProblem| {
        found.problem.code == ProblemCode::SettingLeftOut
            && (found.problem.subject == name || is_of_tls && found.problem.subject == "ssl")
            && ids.iter().any(|id| id == process_of(found))
    };

    // Only a start tries TLS again. Where it works, a reload keeps it even after a mistake.
    let mut without_tls = Vec::new();
    if is_of_tls {
        let left_out = problems_in(state, project).await.into_iter().filter(is_left_out);
        without_tls.extend(left_out.map(|found| process_of(&found).to_owned()));
    }
    changed.restarted = reload::apply(state, project, change, &without_tls).await?;
    changed.needs_restart.clear();

    if !changed.restarted.is_empty() {
        let left_out = problems_in(state, project).await.into_iter().find(is_left_out);
        changed.warning = left_out.map(|found| found.problem.message).or(changed.warning.take());
    }

    let was_reloaded = |&(branch, kind): &(&Branch, EndpointKind)| {
        tasks::is_awake(state, branch, kind)
            && !without_tls.contains(&kind.process_id(&branch.name))
    };
    if name.starts_with("ssl_") && change.value.is_some() && concerned.iter().any(was_reloaded) {
        changed.warning.get_or_insert(TLS_RELOADED.into());
    }
    Ok(())
}
