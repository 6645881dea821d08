//! Routes to endpoints and to their connection strings.

use catalog::Catalog;
use catalog::branch::{Branch, Placement};
use catalog::endpoint_options::EndpointOptions;
use catalog::feature_level::FeatureLevel;
use catalog::roles::{EndpointKind, REPLICAS_MAX};
use catalog::settings::Settings;
use serde::Deserialize;
use serde_json::{Value, json};
use wire::http::{ApiError, ErrorCode, Json, Query};
use wire::proxy::POOLER_SUFFIX;

use super::errors::{after_undo, malformed, unsupported};
use super::operations::{Action, done};
use super::scope::InProject;
use super::settings::{ComputeUnits, EndpointSettings, sleep_seconds};
use super::warnings::Unread;
use super::{Answer, Created, created, databases, ids, objects, roles};
use crate::branches::Extras;
use crate::branches::branch_reconciler::await_storage;
use crate::endpoints::config;
use crate::endpoints::placement::{Stop, check_startable};
use crate::postgres::reload;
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
    name: Option<String>,
    #[serde(flatten)]
    units: ComputeUnits,
    #[serde(flatten)]
    unread: Unread,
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

const NAME_CHARS_MAX: usize = 256;
/// A primary's libraries are its branch's, since its data may be of no use without them.
const LIBRARIES: &str = "shared_preload_libraries";

impl Fields {
    /// Which endpoint this is to be: for a replica, the first that does not `exist`.
    fn new_kind(
        &self,
        scope: &InProject,
        exists: impl Fn(EndpointKind) -> bool,
    ) -> Result<EndpointKind, ApiError> {
        let is_replica = matches!(
            self.kind.ok_or_else(|| malformed("an endpoint needs a type"))?,
            Kind::ReadOnly
        );
        let kind =
            EndpointKind::all().find(|kind| kind.is_replica() == is_replica && !exists(*kind));
        if kind > Some(EndpointKind::FIRST_REPLICA) {
            scope.state.require_level(FeatureLevel::SIZES)?;
        }
        kind.ok_or_else(|| {
            let message = format!(
                "a branch can have one read_write endpoint and {REPLICAS_MAX} read_only ones"
            );
            ApiError::conflict(ErrorCode::EndpointExists, message)
        })
    }

    /// Postgres's settings, if the caller may have them.
    async fn checked_settings(&self, scope: &InProject) -> Result<Settings, ApiError> {
        let given = self.settings.for_postgres(&scope.warnings)?;
        let system = scope.catalog.system(&scope.project);
        for (name, value) in &given {
            scope.rights.check_setting(system, name, Some(value))?;
        }
        config::check_all(&scope.state, system.postgres_version, &given).await?;
        config::merge(Settings::new(), &given)
    }

    /// Writes these fields and the `given` settings into an endpoint's options and into its branch.
    fn write(
        &self,
        scope: &InProject,
        (kind, own): (EndpointKind, &mut EndpointOptions),
        of_branch: &mut Settings,
        mut given: Settings,
    ) -> Result<(), ApiError> {
        scope.warnings.add_unread(&self.unread);
        if !self.settings.units.is_empty() || self.settings.suspend_timeout_seconds.is_some() {
            scope
                .warnings
                .add("compute units and the time to sleep have no effect inside settings");
        }
        let level = scope.state.require_level(FeatureLevel::SIZES);
        if let Err(error) = &level {
            scope.warnings.add(format!("the endpoint's settings may have no effect yet: {error}"));
        }
        if kind == EndpointKind::Primary {
            // Earlier versions read only the settings of the branch.
            of_branch.extend(given.extract_if(.., |name, _| name == LIBRARIES || level.is_err()));
        }
        own.settings = config::merge(own.settings.clone(), &given)?;
        // A client that sends back the units which it was shown changes nothing.
        let size = self.units.size(scope, Some(&scope.project)).or(own.size);
        if !self.units.are(objects::compute_units(own.size)) {
            own.size = size;
        } else if size != own.size {
            scope.warnings.add(
                "the endpoint keeps its size, which counts as this number of compute units \
                 already: 'varve endpoint set' changes it",
            );
        }
        if let Some(seconds) = self.suspend_timeout_seconds {
            own.sleep_after_seconds = sleep_seconds(seconds)?;
        }
        if let Some(name) = &self.name {
            own.name = Some(name.chars().take(NAME_CHARS_MAX).collect());
        }
        Ok(())
    }

    /// Changes an endpoint. As in Neon, a new size restarts it, and new settings do not.
    async fn apply(
        &self,
        scope: &InProject,
        seen: &Branch,
        kind: EndpointKind,
    ) -> Result<(), ApiError> {
        let given = self.checked_settings(scope).await?;
        let set = |catalog: &mut Catalog| {
            let mut branch = catalog.same_branch(seen)?.clone();
            if self.suspend_timeout_seconds == Some(0) {
                branch.hand_sleep_to_endpoints();
            }
            let mut own = branch.options(kind).clone();
            self.write(scope, (kind, &mut own), &mut branch.settings, given.clone())?;
            if !kind.is_replica() && scope.state.require_level(FeatureLevel::SIZES).is_err() {
                branch.sleep_after_seconds = own.sleep_after_seconds.or(branch.sleep_after_seconds);
            }
            branch.set_options(kind, own);
            catalog.branches.put(branch.clone());
            Ok(branch)
        };
        let branch = scope.state.catalog.update(set).await?;
        scope.state.update_view().await;

        if scope.catalog.size_of(&branch, kind) != scope.catalog.size_of(seen, kind) {
            return reload::restart(&scope.state, &branch, kind).await;
        }
        match reload::reload(&scope.state, &branch, kind, given).await {
            Ok(names) => names.iter().for_each(|name| {
                scope.warnings.add(format!("{name} counts from the endpoint's next start"))
            }),
            Err(error) => scope.warnings.add(error.message),
        }
        Ok(())
    }

    /// Adds this endpoint to a branch that is about to be made, so that one put has all of it. If
    /// the node dies before it has started the endpoint, the first client does that.
    pub async fn plan(&self, scope: &InProject, new: &mut Extras) -> Result<(), ApiError> {
        let kind =
            self.new_kind(scope, |kind| new.endpoints.contains_key(&kind)).map_err(|error| {
                match error.code {
                    ErrorCode::EndpointExists => {
                        ApiError::bad_request(ErrorCode::Unsupported, error.message)
                    }
                    _ => error,
                }
            })?;
        if self.branch_id.is_some() {
            scope.warnings.add("the endpoints of a new branch need no branch_id");
        }
        let mut own = EndpointOptions::default();
        self.write(
            scope,
            (kind, &mut own),
            &mut new.settings,
            self.checked_settings(scope).await?,
        )?;
        let placement = Placement {
            is_stopped: self.disabled == Some(true),
            // A branch counts as having a replica once that has had a node.
            last_node_id: kind.is_replica().then(|| scope.state.node.id()),
            ..Placement::default()
        };
        new.endpoints.insert(kind, (placement, own));
        Ok(())
    }
}

/// Returns once a new endpoint has accepted connections, and is stopped again if it `is_disabled`.
pub async fn start_new(
    scope: &InProject,
    branch: &Branch,
    kind: EndpointKind,
    is_disabled: bool,
) -> Result<(), ApiError> {
    await_storage(&scope.state, &branch.name).await?;
    endpoints::start(&scope.state, &branch.name, kind).await?;
    if is_disabled {
        endpoints::stop_on_purpose(&scope.state, &branch.name, kind).await?;
    }
    Ok(())
}

/// The endpoints of some branches.
fn of_branches(scope: &InProject, branches: &[&Branch]) -> Vec<Value> {
    let mut all = Vec::new();
    for branch in branches {
        let kinds = branch.endpoints().filter(|kind| branch.has_endpoint(*kind));
        all.extend(kinds.map(|kind| objects::endpoint(scope, branch, kind)));
    }
    all
}

/// What the answer to the creation of a branch or a project has beside that: endpoints, operations,
/// roles and databases. It has a connection string if there is no choice of role and database.
pub async fn surroundings(scope: &InProject, branch: &Branch) -> Result<Value, ApiError> {
    let kinds = Vec::from_iter(branch.endpoints().filter(|kind| branch.has_endpoint(*kind)));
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
    scope.require_own(&branch)?;
    // Two requests must not choose the same replica.
    let _turn = scope.state.process_lock(&format!("adding to {}", branch.name)).lock_owned().await;
    let scope = scope.refreshed().await?;
    let branch = scope.current(&branch)?;
    let kind = endpoint.new_kind(&scope, |kind| branch.has_endpoint(kind))?;
    endpoint.apply(&scope, &branch, kind).await?;
    if let Err(error) = start_new(&scope, &branch, kind, endpoint.disabled == Some(true)).await {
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

    if endpoint.kind.is_some_and(|given| matches!(given, Kind::ReadOnly) != kind.is_replica()) {
        scope.warnings.add("the type of an endpoint cannot change");
    }
    endpoint.apply(&scope, &branch, kind).await?;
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
    if branch.is_standby(kind) {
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
