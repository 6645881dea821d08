//! Making, changing, deleting and recovering projects.
//!
//! Each is one change of the catalog. The planner does what follows from it: it stops the endpoints
//! of a deleted project, and deletes its data when its time is over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::branch::Stage;
use catalog::clients::Clients;
use catalog::feature_level::FeatureLevel;
use catalog::project::{DatabaseSystem, Limits, Origin, Project};
use catalog::roles::pageserver_id;
use catalog::roster::{NodeEntry, NodeRole};
use catalog::{Catalog, CatalogError, DEFAULT_PROJECT, MAIN, branch_name};
use jiff::Timestamp;
use node::shared::blocking::internal;
use node::shared::state::SharedState;
use node::supervisor::probes;
use planner::host::sleep::PERIOD_DEFAULT;
use planner::observed::report::major_suffix;
use planner::observed::view::View;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use tokio::time::timeout;
use types::{Architecture, Major, TimelineId};
use wire::http::{ApiError, ErrorCode};

use crate::branches::retention_settings::{self, check_seconds};
use crate::branches::{branch_reconciler, expiry, first_data, followed, from_now};
use crate::endpoints::clients::ClientRules;
use crate::endpoints::options::SizeRules;
use crate::endpoints::{self, config, sleep};
use crate::usage::{self, Usage};

/// How long a deleted project can be recovered.
const RECOVERY_SECONDS: u64 = 7 * 24 * 3600;
/// How long a request to delete a project for good waits for its name to be free.
const PURGE_TIMEOUT: Duration = Duration::from_secs(10);
/// What `initdb` chooses.
const WAL_SEGMENT_SIZE: u32 = 16 << 20;
/// Extensions that many applications need, and that Postgres does not mark as trusted.
const EXTENSIONS: [&str; 3] = ["pg_stat_statements", "postgis", "vector"];
/// What a backend takes before it has done any work.
const CLIENT_BYTES: u64 = 2 << 20;
const EXTENSIONS_MAX: usize = 1000;
/// Longest name of a role or an extension, as in Postgres.
const NAME_LEN_MAX: usize = 63;

/// What a new project should be.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewProject {
    /// Its name.
    pub name: String,
    /// Its major of Postgres; the first project's if absent.
    #[serde(default)]
    #[schema(value_type = Option<u32>)]
    pub postgres_version: Option<Major>,
    /// Whether pages carry checksums.
    #[serde(default)]
    pub data_checksums: bool,
    /// A locale that every host has, for example `de_DE.UTF-8`. Without one, text sorts by code
    /// point.
    #[serde(default)]
    pub locale: Option<String>,
    /// The role that owns the database `postgres`; `owner` if absent.
    #[serde(default)]
    pub owner: Option<String>,
    /// A further database of that role's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// See [`Clients::display_name`]. No request below `/v1` can give it.
    #[serde(skip)]
    pub display_name: Option<String>,
    /// Postgres's settings, likewise.
    #[serde(skip)]
    pub settings: BTreeMap<String, String>,
    /// The annotations of its `main`, likewise.
    #[serde(skip)]
    pub annotations: BTreeMap<String, String>,
    /// Whether that role is a superuser, who can run programs on the host.
    #[serde(default)]
    pub superuser: bool,
    /// Its retention period in seconds; the first project's present one if absent.
    #[serde(default)]
    pub history_seconds: Option<u64>,
    /// As in a change of a project.
    #[serde(default)]
    pub extensions: Option<BTreeSet<String>>,
    /// As in a change of a project.
    #[serde(default, deserialize_with = "known_limits")]
    pub limits: Limits,
    /// Its rules for clients.
    #[serde(default, skip_serializing_if = "ClientRules::is_empty")]
    pub clients: ClientRules,
    /// The sizes of its endpoints.
    #[serde(default, skip_serializing_if = "SizeRules::is_empty")]
    pub sizes: SizeRules,
}

/// A change of a project. What is absent stays. Endpoints take extensions and limits at their next
/// start.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeProject {
    /// The extensions that the owner may create, beside those that Postgres trusts.
    #[serde(default)]
    pub extensions: Option<BTreeSet<String>>,
    /// New limits; 0 removes one.
    #[serde(default, deserialize_with = "known_limits")]
    pub limits: Limits,
    /// New rules for its clients.
    #[serde(default, skip_serializing_if = "ClientRules::is_empty")]
    pub clients: ClientRules,
    /// The sizes of its endpoints.
    #[serde(default, skip_serializing_if = "SizeRules::is_empty")]
    pub sizes: SizeRules,
    /// Run it on this kind of processor from now on: `x86-64` or `arm64`. Before PostgreSQL 18, the
    /// indexes of `pg_trgm` then need `REINDEX`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub architecture: Option<Architecture>,
    /// Restart the endpoints that are awake.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
}

/// Reads limits, and refuses a misspelt one, which would leave the project without it.
fn known_limits<'de, D: Deserializer<'de>>(input: D) -> Result<Limits, D::Error> {
    let given = serde_json::Map::deserialize(input)?;
    let limits = Limits::deserialize(given.clone()).map_err(D::Error::custom)?;
    let known = serde_json::to_value(limits).map_err(D::Error::custom)?;
    match given.iter().find(|(name, value)| !value.is_null() && known.get(name).is_none()) {
        Some((name, _)) => Err(D::Error::custom(format!("there is no limit `{name}`"))),
        None => Ok(limits),
    }
}

/// Where a project is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProjectState {
    /// It has no storage yet.
    Unused,
    /// Its import has not ended.
    Importing,
    /// It has been used.
    Active,
    /// It is closed, and can be recovered.
    Deleted,
    /// Its data is being deleted.
    Purging,
}

/// One project.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProjectInfo {
    /// Its name.
    pub name: String,
    /// Where it is in its life.
    pub state: ProjectState,
    /// Its major of Postgres.
    #[schema(value_type = u32)]
    pub postgres_version: Major,
    /// The kind of processor that it needs before PostgreSQL 18: `x86-64` or `arm64`.
    #[serde(default)]
    #[schema(value_type = String)]
    pub architecture: Architecture,
    /// When it was made.
    #[schema(value_type = String)]
    pub created_at: Timestamp,
    /// The role that owns it.
    pub owner: String,
    /// Whether that role was made a superuser.
    pub superuser: bool,
    /// Whether pages carry checksums.
    pub data_checksums: bool,
    /// The locale that it was made with, if any.
    pub locale: Option<String>,
    /// The retention period of those of its branches that have none of their own.
    pub history_seconds: u64,
    /// The extensions that the owner may create, beside those that Postgres trusts.
    pub extensions: BTreeSet<String>,
    /// What it may use.
    pub limits: Limits,
    /// Its rules for clients.
    #[serde(default)]
    pub clients: ClientRules,
    /// The sizes of its endpoints.
    #[serde(default, skip_serializing_if = "SizeRules::is_empty")]
    pub sizes: SizeRules,
    /// The process that serves its pages.
    #[serde(default)]
    pub pageserver: String,
    /// The one that it is moving to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<String>,
    /// Whether it has its pageserver to itself, or is about to.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub alone: bool,
    /// How many branches it has.
    pub branches: u64,
    /// What it has used. Only the answers to `GET` have this, and only if it can be told.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
    /// If it is deleted: until when it can be recovered.
    #[schema(value_type = Option<String>)]
    pub recoverable_until: Option<Timestamp>,
    /// The owner's password. Only the answer to its creation has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// What will not work with the limits and extensions that were just given.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl ProjectInfo {
    /// Whether it can run on this machine's kind of processor.
    pub fn runs_here(&self) -> bool {
        Architecture::OWN.can_read(self.architecture, self.postgres_version)
    }
}

/// The project `name`, also if it is deleted.
pub fn describe(
    state: &SharedState,
    catalog: &Catalog,
    name: &str,
) -> Result<ProjectInfo, ApiError> {
    let project = catalog.projects.get(name);
    let main = catalog.main_of(name);
    let first = main.and_then(|main| catalog.branches.lineage(main).last());
    let created_at = project.map(|own| own.created_at).or(first.map(|first| first.created_at));
    let created_at = created_at.ok_or_else(|| CatalogError::NoProject(name.into()))?;

    let origin = project.map(|project| &project.origin);
    let system = catalog.system(name);
    Ok(ProjectInfo {
        name: name.into(),
        state: match main {
            None => ProjectState::Purging,
            Some(_) if catalog.check_project(name).is_err() => ProjectState::Deleted,
            Some(_) if catalog.import_of(name).is_some_and(|own| own.consistent.is_none()) => {
                ProjectState::Importing
            }
            Some(main) if main.stage == Stage::Empty => ProjectState::Unused,
            Some(_) => ProjectState::Active,
        },
        postgres_version: system.postgres_version,
        architecture: system.architecture,
        created_at,
        owner: catalog.owner_of(name).into(),
        superuser: origin.is_none_or(|origin| origin.owner_is_superuser),
        data_checksums: origin
            .map_or(state.node.roster.get().data_checksums, |origin| origin.data_checksums),
        locale: origin.and_then(|origin| origin.locale.clone()),
        history_seconds: retention_settings::of_project(state, catalog, name).seconds,
        extensions: project.map(|project| project.extensions.clone()).unwrap_or_default(),
        limits: system.limits,
        clients: ClientRules::of(catalog.clients_of(name)),
        sizes: SizeRules::of(catalog.clients_of(name)),
        pageserver: pageserver_id(project.map(|project| project.pageserver).unwrap_or_default()),
        moving_to: project.and_then(|project| project.moving).map(|own| pageserver_id(own.to)),
        alone: project.is_some_and(|project| project.is_alone),
        branches: catalog.live_branches_of(name).count() as u64,
        recoverable_until: main.and_then(|main| main.expires_at),
        usage: None,
        password: None,
        warnings: Vec::new(),
    })
}

/// The projects `names`, with their usage.
pub async fn describe_with_usage(
    state: &SharedState,
    catalog: &Catalog,
    names: &[&str],
) -> Result<Vec<ProjectInfo>, ApiError> {
    let usages = usage::of(state, catalog, names).await;
    let with_usage = |name: &&str| {
        Ok(ProjectInfo { usage: usages.get(*name).copied(), ..describe(state, catalog, name)? })
    };
    names.iter().map(with_usage).collect()
}

/// The names of all projects that sort at or after `first`, deleted ones included.
pub fn names<'a>(catalog: &'a Catalog, first: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let further = |first| catalog.projects.starting_at(first).map(|project| project.name.as_str());
    let before = further(first).take_while(|name| *name < DEFAULT_PROJECT);
    let own = (first <= DEFAULT_PROJECT).then_some(DEFAULT_PROJECT);
    before.chain(own).chain(further(first.max(DEFAULT_PROJECT)))
}

/// Makes a project. Its storage is made when it is first used.
pub async fn create(state: &Arc<SharedState>, new: NewProject) -> Result<ProjectInfo, ApiError> {
    let sleep_after = new.clients.sleep_after_seconds;
    let sizes = new.sizes;
    let listed = new.extensions.clone();
    let annotations = new.annotations.clone();
    let project = plan_project(state, &*state.catalog.get().await?, new)?;
    let name = &project.name;
    let major = project.system.postgres_version;
    if first_data::nodes_with(state, major).is_empty() {
        // It may have been installed a moment ago.
        first_data::find_postgres(state, major).await.map_err(|error| {
            let message = format!("no node has PostgreSQL {major}: install postgresql-{major}");
            ApiError { message, ..error }
        })?;
    }

    config::check_all(state, major, &project.system.settings).await?;

    let (password, stored) = state.node.generate_password().map_err(internal)?;
    let timeline_id = TimelineId(rand::random());
    let add = |catalog: &mut Catalog| {
        state.raise_format(catalog, catalog::FORMAT_WITH_PROJECTS)?;
        let pageserver = state.pageserver_for_new_project(catalog);
        catalog.add_project(
            Project { pageserver, ..project.clone() },
            timeline_id,
            stored.clone(),
        )?;
        catalog.check_no_operation_on(name)?;
        let size = sizes.apply(state, catalog, name)?;
        catalog.branches.change(timeline_id, |main| {
            main.annotations.clone_from(&annotations);
            main.size = size;
        });
        Ok(())
    };
    state.catalog.update(add).await?;

    // Only `initdb` can tell whether a locale is usable.
    if project.origin.locale.is_some()
        && let Err(error) = make_storage(state, name).await
    {
        delete(state, name, true).await?;
        let message = format!("the project was not made: {error}");
        return Err(ApiError { message, ..error });
    }

    let made = describe(state, &*state.catalog.get().await?, name)?;
    let mut made =
        with_warnings(state, ProjectInfo { password: Some(password), ..made }, listed.as_ref())
            .await;
    made.warnings.extend(sleep::why_not(state, sleep_after).await);
    Ok(made)
}

/// Adds what will not work in a project whose list of extensions may just have been set.
async fn with_warnings(
    state: &Arc<SharedState>,
    mut project: ProjectInfo,
    listed: Option<&BTreeSet<String>>,
) -> ProjectInfo {
    project.warnings = conflicts(project.limits, project.branches);

    if project.limits.size_bytes.is_some() {
        // The setting `hydrate` may have changed a moment ago. The change of the project is stored,
        // so it is no reason to fail if this does.
        let state = state.clone();
        let _ = wire::task::spawn_blocking(move || probes::report_capacity(&state)).await;
    }
    let view = state.node.view();
    project.warnings.extend(unenforced(&view, project.limits));
    let major = project.postgres_version;
    let is_first = view.catalog.as_ref().is_some_and(|own| own.first.postgres_version == major);
    let suffix = if is_first { String::new() } else { major_suffix(major) };
    let is_installed = |name: &str| {
        let mut offers = view.reports.values().flat_map(|report| &report.extensions);
        offers.any(|offered| offered.contains(&format!("{name}{suffix}")))
    };
    // Each Postgres has plpgsql, so without that no node has looked at this major yet.
    if is_installed("plpgsql") {
        for name in listed.into_iter().flatten() {
            if !is_installed(name) {
                let warning = format!("no node has the extension '{name}' for PostgreSQL {major}");
                project.warnings.push(warning);
            }
        }
    }
    project
}

/// The warnings for the hosts that run endpoints, and cannot enforce some of these `limits`.
fn unenforced(view: &View, limits: Limits) -> Vec<String> {
    const FUSE: &str = "FUSE, which hydrate = \"eager\" turns off, and a view into processes";
    let wanted = [
        ("size", limits.size_bytes, FUSE),
        ("memory", limits.memory_bytes, "cgroups"),
        ("cpu", limits.cpu_millicores, "cgroups"),
    ];
    let hosts = view.roster.nodes.iter().filter(|node| node.is(NodeRole::Compute));
    let is_fuse_preferred = hosts.clone().any(|node| node.has_fuse);
    let hosts = hosts.filter(|node| node.has_fuse || !is_fuse_preferred);

    let warning = |(name, _, need): (&str, _, &str)| {
        let fails = |node: &&NodeEntry| {
            view.reports.get(&node.node_id).is_some_and(|own| own.unenforced_limits.contains(name))
        };
        let names = Vec::from_iter(hosts.clone().filter(fails).map(|node| &*node.name));
        (!names.is_empty()).then(|| {
            format!(
                "Varve cannot enforce --max-{name} on '{}', so endpoints run there without it. It \
                 needs {need}: 'varve doctor' shows what a host lacks",
                names.join("', '")
            )
        })
    };
    wanted.into_iter().filter(|(_, limit, _)| limit.is_some()).filter_map(warning).collect()
}

/// What is wrong with the limits of a project that has this many branches.
fn conflicts(limits: Limits, branches: u64) -> Vec<String> {
    let mut conflicts = Vec::new();
    if limits.branches.is_some_and(|limit| limit < branches) {
        conflicts.push(format!("its {branches} branches stay, although they exceed the limit"));
    }
    if let (Some(memory), Some(clients)) = (limits.memory_bytes, limits.connections)
        && clients * CLIENT_BYTES > memory
    {
        conflicts.push(format!(
            "{clients} clients need about {} MiB of memory, and the limit is {} MiB: the endpoint \
             will be killed, or will not start",
            (clients * CLIENT_BYTES) >> 20,
            memory >> 20
        ));
    }
    conflicts
}

/// Makes the storage of a project's `main`, unless that has it.
pub async fn make_storage(state: &SharedState, name: &str) -> Result<(), ApiError> {
    branch_reconciler::await_storage(state, &branch_name::full(name, MAIN)).await
}

/// An earlier version would drop an architecture from the catalog, and run the project anywhere.
fn checked(state: &SharedState, architecture: Architecture) -> Result<Architecture, ApiError> {
    if !architecture.is_implied() {
        state.require_level(FeatureLevel::PLATFORMS)?;
    }
    Ok(architecture)
}

/// `REINDEX` on an endpoint that still runs on the old kind of processor would build the old order.
fn check_stopped(state: &SharedState, catalog: &Catalog, name: &str) -> Result<(), ApiError> {
    let view = state.node.view();
    let mut branches = catalog.live_branches_of(name);
    match branches.find(|branch| branch.endpoints().any(|kind| view.is_serving(branch, kind))) {
        Some(branch) => Err(invalid(format!(
            "an endpoint of '{}' runs: stop all endpoints of the project before you change its \
             architecture",
            branch.name
        ))),
        None => Ok(()),
    }
}

pub(crate) fn invalid(message: String) -> ApiError {
    ApiError::bad_request(ErrorCode::ProjectInvalid, message)
}

/// The catalog's record for `new`, without its number and its pageserver.
pub(crate) fn plan_project(
    state: &SharedState,
    catalog: &Catalog,
    new: NewProject,
) -> Result<Project, ApiError> {
    check_seconds(new.history_seconds)?;
    let origin = Origin {
        owner: new.owner.unwrap_or_else(|| "owner".into()),
        owner_is_superuser: new.superuser,
        data_checksums: new.data_checksums,
        locale: new.locale,
    };
    check_origin(&origin)?;
    let extensions = new.extensions.unwrap_or_else(|| EXTENSIONS.map(String::from).into());
    check_extensions(&extensions)?;

    let database = new.database.filter(|name| name != "postgres");
    let is_bad = |name: &&String| {
        !is_plain(name, "_-") || ["template0", "template1"].contains(&name.as_str())
    };
    if let Some(name) = database.as_ref().filter(is_bad) {
        return Err(invalid(format!(
            "'{name}' cannot be the first database's name: use letters, digits, '_' and '-'"
        )));
    }

    let sleep_after_seconds = Some(PERIOD_DEFAULT.as_secs());
    let display_name = new.display_name;
    let mut clients = Clients { sleep_after_seconds, display_name, ..Clients::default() };
    new.clients.apply(&mut clients)?;

    let created_at = Timestamp::now();
    let system = DatabaseSystem {
        // As in Postgres, the upper half tells when the system was made.
        system_id: (created_at.as_second() as u64) << 32 | u64::from(rand::random::<u32>()),
        wal_segment_size: WAL_SEGMENT_SIZE,
        postgres_version: new.postgres_version.unwrap_or(catalog.first.postgres_version),
        architecture: checked(state, state.node.view().architecture_for_new_data())?,
        settings: config::merge(BTreeMap::new(), &new.settings)?,
        limits: Limits::default().changed_by(new.limits).map_err(invalid)?,
        branch_script: None,
        hold: None,
    };
    Ok(Project {
        name: new.name,
        number: 0,
        pageserver: Default::default(),
        created_at,
        system,
        origin,
        import: None,
        refresh: None,
        copy_for: None,
        moving: None,
        moved_at: None,
        is_alone: false,
        first_system_id: None,
        database,
        history_seconds: new
            .history_seconds
            .unwrap_or(retention_settings::of_cluster(state).seconds),
        extensions,
        clients,
        deleted_at: None,
        unknown: Default::default(),
    })
}

/// Whether `name` is short, begins with a letter, and has only letters, digits and these `signs`.
fn is_plain(name: &str, signs: &str) -> bool {
    name.len() <= NAME_LEN_MAX
        && name.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || signs.contains(letter))
}

fn check_origin(Origin { owner, locale, .. }: &Origin) -> Result<(), ApiError> {
    let is_reserved =
        owner.starts_with("pg_") || ["public", "none", compute_ctl::OWN_ROLE].contains(&&**owner);
    if is_reserved {
        return Err(invalid(format!("the role '{owner}' is reserved: choose another owner")));
    }
    if !is_plain(owner, "_-") {
        return Err(invalid(format!(
            "'{owner}' cannot be the owner's name: use up to {NAME_LEN_MAX} letters, digits, '_' \
             and '-', and begin with a letter"
        )));
    }

    match locale.as_ref().filter(|locale| !is_plain(locale, "_-.@")) {
        Some(locale) => Err(invalid(format!("'{locale}' is not a locale: 'locale -a' shows all"))),
        None => Ok(()),
    }
}

fn check_extensions(names: &BTreeSet<String>) -> Result<(), ApiError> {
    if names.len() > EXTENSIONS_MAX {
        return Err(invalid(format!("a project may list {EXTENSIONS_MAX} extensions")));
    }
    match names.iter().find(|name| !is_plain(name, "_-")) {
        Some(name) => Err(invalid(format!("'{name}' cannot be the name of an extension"))),
        None => Ok(()),
    }
}

/// Changes the extensions, the limits or the rules for the clients of a project.
pub async fn change(
    state: &Arc<SharedState>,
    name: &str,
    change: &ChangeProject,
) -> Result<ProjectInfo, ApiError> {
    change.extensions.iter().try_for_each(check_extensions)?;
    let architecture = change.architecture.map(|new| checked(state, new)).transpose()?;
    let set = |catalog: &mut Catalog| {
        if architecture.is_some_and(|new| !catalog.system(name).runs_on(new)) {
            check_stopped(state, catalog, name)?;
        }
        if let Some(extensions) = &change.extensions {
            catalog.change_project(name, |project| project.extensions.clone_from(extensions))?;
        }

        let limits = catalog.system(name).limits.changed_by(change.limits).map_err(invalid)?;
        if !limits.is_empty() {
            state.raise_format(catalog, catalog::FORMAT_WITH_PROJECTS)?;
        }
        catalog.change_system(name, |system| {
            system.limits = limits;
            system.architecture = architecture.unwrap_or(system.architecture);
        })?;
        catalog.change_clients(name, |clients| change.clients.apply(clients))??;
        change.sizes.apply(state, catalog, name)?;
        describe(state, catalog, name)
    };
    let mut project =
        with_warnings(state, state.catalog.update(set).await?, change.extensions.as_ref()).await;
    state.update_view().await;

    let restricts = change.clients.require_tls == Some(true)
        || change.clients.allowed_addresses.as_ref().is_some_and(|list| !list.is_empty());
    if restricts && name == DEFAULT_PROJECT {
        let warning =
            "these rules hold at the proxy, and not at the ports of this project's endpoints";
        project.warnings.push(warning.into());
    }
    if change.architecture.is_some() && project.postgres_version < Major::V18 {
        let warning = "after a change of the architecture, indexes of pg_trgm miss rows until you \
                       run REINDEX, on each branch and after each restore to an earlier moment";
        project.warnings.push(warning.into());
    }
    project.warnings.extend(sleep::why_not(state, change.clients.sleep_after_seconds).await);
    Ok(project)
}

/// Closes a project, and returns once its endpoints have stopped. Its data stays for a week, unless
/// it is to go `now`. Deleting a deleted project again does not change that time.
pub async fn delete(state: &SharedState, name: &str, now: bool) -> Result<ProjectInfo, ApiError> {
    delete_with(state, name, now, |_, _| Ok(())).await
}

/// The same. Each change of the catalog begins with `also`, which gets the warnings so far and may
/// refuse it.
pub(crate) async fn delete_with(
    state: &SharedState,
    name: &str,
    now: bool,
    also: impl Fn(&mut Catalog, &[String]) -> Result<(), CatalogError> + Sync,
) -> Result<ProjectInfo, ApiError> {
    let changing = state.locks.project(name).await;
    let import = state.catalog.get().await?.import_of(name).cloned();
    let mut warnings = import.as_ref().map(followed::slots_left).unwrap_or_default();
    let source = import.and_then(|import| import.source);
    let close = |catalog: &mut Catalog, purges: bool, warnings: &[String]| {
        also(catalog, warnings)?;
        if catalog.projects.get(name).is_none_or(|project| project.deleted_at.is_none()) {
            catalog.delete_project(name, Timestamp::now(), from_now(RECOVERY_SECONDS))?;
        }
        if purges && !catalog.is_purged(name) {
            catalog.purge_project(name)?;
        }
        Ok((describe(state, catalog, name)?, catalog.clone()))
    };
    // A purge forgets the source, so it waits until the slot there is dropped.
    let purges = now && source.is_none();
    let (mut deleted, catalog) =
        state.catalog.update(|catalog| close(catalog, purges, &warnings)).await?;
    catalog.main_of(name).inspect(|main| expiry::note(state, main));

    for branch in catalog.live_branches_of(name) {
        for kind in branch.endpoints().rev() {
            endpoints::stop(state, &branch.name, kind).await?;
        }
    }
    if let Some(source) = source {
        let advice = followed::drop_slot(state, &source).await;
        let note = |catalog: &mut Catalog| {
            catalog.set_slots_of_deletion(name, &advice);
            let warnings = catalog.import_of(name).map(followed::slots_left).unwrap_or_default();
            // The advice has the time of the first deletion, and its notice may be over.
            let warnings = Vec::from_iter(BTreeSet::from_iter([warnings, advice.clone()].concat()));
            Ok((close(catalog, now, &warnings)?.0, warnings))
        };
        (deleted, warnings) = state.catalog.update(note).await?;
        if !now {
            let lost = "without its slot on the source, a recovery may not go on following";
            warnings.insert(0, lost.into());
        }
    }
    deleted.warnings.extend(warnings);
    drop(changing);

    if now {
        state.update_view().await;
        let is_gone = state
            .node
            .until(|view| view.catalog.as_ref()?.projects.get(name).is_none().then_some(()));
        let _ = timeout(PURGE_TIMEOUT, is_gone).await;
    }
    Ok(deleted)
}

/// Opens a deleted project again. Its endpoints start when they are needed.
pub async fn recover(state: &SharedState, name: &str) -> Result<ProjectInfo, ApiError> {
    let _changing = state.locks.project(name).await;
    let open = |catalog: &mut Catalog| {
        catalog.recover_project(name)?;
        describe(state, catalog, name)
    };
    state.catalog.update(open).await
}

#[cfg(test)]
mod tests {
    use catalog::testing::{add_project, catalog};

    use super::*;

    #[test]
    fn the_first_project_is_listed_in_its_place() {
        let mut catalog = catalog();
        add_project(&mut catalog, "shop", TimelineId([10; 16])).unwrap();
        add_project(&mut catalog, "blog", TimelineId([11; 16])).unwrap();

        let from = |first| names(&catalog, first).collect::<Vec<_>>().join(" ");
        assert_eq!([from(""), from("c"), from("e")], ["blog default shop", "default shop", "shop"]);
    }

    #[test]
    fn limits_that_do_not_fit_are_named() {
        let limits = Limits {
            branches: Some(2),
            connections: Some(100),
            memory_bytes: Some(1 << 30),
            ..Limits::default()
        };
        assert!(conflicts(limits, 2).is_empty());
        assert_eq!(conflicts(Limits { connections: Some(1000), ..limits }, 3).len(), 2);
    }

    #[test]
    fn a_misspelt_limit_is_refused() {
        let read =
            |limits| serde_json::from_str::<ChangeProject>(&format!(r#"{{"limits":{limits}}}"#));
        assert_eq!(read(r#"{"branches":2,"size_bytes":null}"#).unwrap().limits.branches, Some(2));
        assert!(read(r#"{"max_branches":2}"#).is_err());
    }

    #[test]
    fn no_owner_or_locale_gets_in_that_would_need_quotes() {
        let check = |owner: &str, locale: &str| {
            let owner = owner.into();
            let locale = Some(locale.into());
            check_origin(&Origin {
                owner,
                locale,
                owner_is_superuser: false,
                data_checksums: false,
            })
        };

        check("Shop_app-1", "de_DE.UTF-8@euro").unwrap();
        for owner in ["", "a\"b", "a\nb", "pg_monitor", "varve_compute", &"a".repeat(64)] {
            assert!(check(owner, "C").is_err(), "{owner}");
        }
        assert!(check("a", "../C").is_err());
    }
}
