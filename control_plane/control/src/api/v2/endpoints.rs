//! Routes to endpoints and to their connection strings. A branch has one endpoint of each type at
//! most, and both sleep after the same time.

use catalog::branch::{Branch, Placement};
use catalog::roles::EndpointKind;
use serde::Deserialize;
use serde_json::{Value, json};
use wire::http::{ApiError, ErrorCode, Json, Query};
use wire::proxy::POOLER_SUFFIX;

use super::errors::{after_undo, malformed, unsupported};
use super::operations::{Action, done};
use super::scope::{InProject, has_endpoint};
use super::settings::{self, EndpointSettings, sleep_seconds};
use super::{Answer, Created, created, databases, ids, objects, roles};
use crate::branches::Extras;
use crate::branches::branch_reconciler::await_storage;
use crate::endpoints::placement::{Stop, check_startable};
use crate::endpoints::sleep::{self, SetSleep};
use crate::{endpoints, postgres};

#[derive(Deserialize)]
pub struct Request {
    endpoint: Fields,
}

/// An endpoint in a request.
#[derive(Deserialize)]
pub struct Fields {
    branch_id: Option<String>,
    #[serde(rename = "type")]
    kind: Option<Kind>,
    #[serde(default)]
    settings: EndpointSettings,
    suspend_timeout_seconds: Option<i64>,
    disabled: Option<bool>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    ReadWrite,
    ReadOnly,
}

#[derive(Deserialize)]
pub struct UriQuery {
    branch_id: Option<String>,
    endpoint_id: Option<String>,
    database_name: Option<String>,
    role_name: Option<String>,
    /// Python's client writes `True`.
    pooled: Option<String>,
}

impl Fields {
    /// Which endpoint of a branch is meant.
    pub fn kind(&self) -> Result<EndpointKind, ApiError> {
        Ok(match self.kind.ok_or_else(|| malformed("an endpoint needs a type"))? {
            Kind::ReadWrite => EndpointKind::Primary,
            Kind::ReadOnly => EndpointKind::Replica,
        })
    }

    /// Fails if the caller cannot have these settings.
    fn check(&self, scope: &InProject) -> Result<(), ApiError> {
        self.suspend_timeout_seconds.map(sleep_seconds).transpose()?;
        if self.settings.for_postgres()?.is_empty() { Ok(()) } else { scope.require_cluster() }
    }

    async fn apply(&self, scope: &InProject, branch: &Branch) -> Result<(), ApiError> {
        self.check(scope)?;
        settings::apply(scope, Some(&branch.name), self.settings.for_postgres()?).await?;
        if let Some(seconds) = self.suspend_timeout_seconds.map(sleep_seconds).transpose()?
            && seconds != branch.sleep_after_seconds
        {
            sleep::set(&scope.state, &branch.name, SetSleep { seconds }).await?;
        }
        Ok(())
    }

    /// Adds this endpoint to a branch that is about to be made, so that one put has all of it. If
    /// the node dies before it has started the endpoint, the first client does that.
    pub fn plan(&self, scope: &InProject, new: &mut Extras) -> Result<(), ApiError> {
        self.check(scope)?;
        new.settings.extend(self.settings.for_postgres()?);
        if let Some(seconds) = self.suspend_timeout_seconds.map(sleep_seconds).transpose()? {
            sleep::check_seconds(seconds)?;
            new.sleep_after_seconds = seconds.or(new.sleep_after_seconds);
        }
        let is_replica = self.kind()? == EndpointKind::Replica;
        new.placements[usize::from(is_replica)] = Placement {
            is_stopped: self.disabled == Some(true),
            // A branch counts as having a replica once that has had a node.
            last_node_id: is_replica.then(|| scope.state.node.id()),
            ..Placement::default()
        };
        Ok(())
    }

    /// Returns once this endpoint of `branch` has accepted connections.
    pub async fn start(&self, scope: &InProject, branch: &Branch) -> Result<(), ApiError> {
        await_storage(&scope.state, &branch.name).await?;
        endpoints::start(&scope.state, &branch.name, self.kind()?).await?;
        if self.disabled == Some(true) {
            endpoints::stop_on_purpose(&scope.state, &branch.name, self.kind()?).await?;
        }
        Ok(())
    }
}

/// The endpoints of some branches.
fn of_branches(scope: &InProject, branches: &[&Branch]) -> Vec<Value> {
    let mut all = Vec::new();
    for branch in branches {
        let kinds = EndpointKind::ALL.into_iter().filter(|kind| has_endpoint(branch, *kind));
        all.extend(kinds.map(|kind| objects::endpoint(scope, branch, kind)));
    }
    all
}

/// What the answer to the creation of a branch or a project has beside that: endpoints, operations,
/// roles and databases. It has a connection string if there is no choice of role and database.
pub async fn surroundings(scope: &InProject, branch: &Branch) -> Result<Value, ApiError> {
    let kinds =
        Vec::from_iter(EndpointKind::ALL.into_iter().filter(|kind| has_endpoint(branch, *kind)));
    let actions =
        [Action::CreateBranch].into_iter().chain(kinds.iter().copied().map(Action::Start));
    let operations = Vec::from_iter(actions.map(|action| done(scope, action, branch)));

    let mut all_roles = vec![];
    let mut all_databases = vec![];
    let mut uris = vec![];
    if let Some(kind) = kinds.first() {
        all_roles = postgres::roles::list(&scope.state, branch).await?;
        all_databases = databases::listed(scope, branch).await?;
        if let ([role], [database]) = (&all_roles[..], &all_databases[..]) {
            let id = scope.catalog.endpoint_id(branch.branch_id, *kind);
            let password = postgres::roles::password_of(&scope.state, &scope.catalog, branch, role);
            uris.extend(
                password
                    .map(|own| objects::connection(scope, &id, &role.name, &own, &database.name)),
            );
        }
    }

    let all_roles = Vec::from_iter(all_roles.iter().map(|one| roles::describe(scope, branch, one)));
    let all_databases =
        Vec::from_iter(all_databases.iter().map(|one| databases::describe(scope, branch, one)));
    Ok(json!({
        "branch": objects::branch(scope, branch),
        "endpoints": of_branches(scope, &[branch]),
        "operations": operations,
        "roles": all_roles,
        "databases": all_databases,
        "connection_uris": uris,
    }))
}

async fn changed(
    scope: InProject,
    seen: &Branch,
    kind: EndpointKind,
    action: Action,
) -> Result<Value, ApiError> {
    let scope = scope.refreshed().await?;
    let branch = scope.current(seen)?;
    let endpoint = objects::endpoint(&scope, &branch, kind);
    Ok(json!({ "endpoint": endpoint, "operations": [done(&scope, action, &branch)] }))
}

pub async fn list(scope: InProject) -> Answer {
    let branches = Vec::from_iter(scope.branches());
    Ok(Json(json!({ "endpoints": of_branches(&scope, &branches) })))
}

pub async fn list_of_branch(scope: InProject) -> Answer {
    Ok(Json(json!({ "endpoints": of_branches(&scope, &[&scope.branch()?]) })))
}

pub async fn get(scope: InProject) -> Answer {
    let (branch, kind) = scope.endpoint()?;
    Ok(Json(json!({ "endpoint": objects::endpoint(&scope, &branch, kind) })))
}

pub async fn create(scope: InProject, Json(Request { endpoint }): Json<Request>) -> Created {
    let id =
        endpoint.branch_id.as_ref().ok_or_else(|| malformed("an endpoint needs a branch_id"))?;
    let branch = scope.branch_with(id)?;
    let kind = endpoint.kind()?;
    scope.require_own(&branch)?;
    if has_endpoint(&branch, kind) {
        let message = "this branch has an endpoint of that type already, and can have only one";
        return Err(ApiError::conflict(ErrorCode::EndpointExists, message));
    }

    endpoint.apply(&scope, &branch).await?;
    if let Err(error) = endpoint.start(&scope, &branch).await {
        let undone = endpoints::stop_as(&scope.state, &branch.name, kind, Stop::Removed).await;
        return Err(after_undo(error, "endpoint", undone));
    }
    created(changed(scope, &branch, kind, Action::Start(kind)).await?)
}

pub async fn change(scope: InProject, Json(Request { endpoint }): Json<Request>) -> Answer {
    let (branch, kind) = scope.endpoint()?;
    let own_id = ids::of_branch(&scope.catalog, branch.branch_id);
    if endpoint.branch_id.as_ref().is_some_and(|id| *id != own_id) {
        return Err(unsupported("endpoints that move to another branch: restore this one from it"));
    }

    endpoint.apply(&scope, &branch).await?;
    match (endpoint.disabled, branch.placement(kind).is_stopped) {
        (Some(true), false) => {
            drop(endpoints::stop_on_purpose(&scope.state, &branch.name, kind).await?)
        }
        (Some(false), true) => {
            await_storage(&scope.state, &branch.name).await?;
            endpoints::start(&scope.state, &branch.name, kind).await?;
        }
        _ => {}
    }
    changed(scope, &branch, kind, Action::ApplyConfig).await.map(Json)
}

pub async fn delete(scope: InProject) -> Answer {
    let (branch, kind) = scope.endpoint()?;
    if branch.protected {
        let message = format!(
            "the endpoint stays, because its branch '{}' is protected",
            branch.short_name()
        );
        return Err(ApiError::conflict(ErrorCode::BranchProtected, message));
    }
    if kind == EndpointKind::Replica {
        endpoints::set_standby(&scope.state, &branch.name, false).await?;
    }
    endpoints::stop_as(&scope.state, &branch.name, kind, Stop::Removed).await?;
    changed(scope, &branch, kind, Action::Suspend(kind)).await.map(Json)
}

pub async fn start(scope: InProject) -> Answer {
    let (branch, kind) = scope.endpoint()?;
    check_startable(&branch, kind)?;
    await_storage(&scope.state, &branch.name).await?;
    endpoints::start(&scope.state, &branch.name, kind).await?;
    changed(scope, &branch, kind, Action::Start(kind)).await.map(Json)
}

pub async fn suspend(scope: InProject) -> Answer {
    let (branch, kind) = scope.endpoint()?;
    endpoints::stop(&scope.state, &branch.name, kind).await?;
    changed(scope, &branch, kind, Action::Suspend(kind)).await.map(Json)
}

pub async fn restart(scope: InProject) -> Answer {
    let (branch, kind) = scope.endpoint()?;
    check_startable(&branch, kind)?;
    await_storage(&scope.state, &branch.name).await?;
    endpoints::restart(&scope.state, &branch.name, kind).await?;
    changed(scope, &branch, kind, Action::Start(kind)).await.map(Json)
}

pub async fn connection_uri(scope: InProject, Query(query): Query<UriQuery>) -> Answer {
    let named = query.branch_id.as_ref().map(|id| scope.branch_with(id)).transpose()?;
    let branch = named.as_ref().map_or_else(|| scope.default_branch(), Ok)?;
    let mut id = query
        .endpoint_id
        .unwrap_or_else(|| scope.catalog.endpoint_id(branch.branch_id, EndpointKind::Primary));
    let (branch, _) = scope.endpoint_with(&id)?;
    scope.require_own(&branch)?;
    if named.is_some_and(|named| named.branch_id != branch.branch_id) {
        return Err(malformed(format!("the endpoint '{id}' belongs to another branch")));
    }

    let name = query.database_name.as_deref().unwrap_or(scope.catalog.database_of(&scope.project));
    let database = postgres::databases::get(&scope.state, &branch, name).await?;
    let role = query.role_name.as_deref().unwrap_or(scope.catalog.owner_of(&scope.project));
    let password = postgres::roles::reveal(&scope.state, &branch, role).await?.password;
    if query.pooled.is_some_and(|flag| flag.eq_ignore_ascii_case("true")) {
        id += POOLER_SUFFIX;
    }
    let connection =
        objects::connection(&scope, &id, role, &password.unwrap_or_default(), &database.name);
    Ok(Json(json!({ "uri": connection["connection_uri"] })))
}
