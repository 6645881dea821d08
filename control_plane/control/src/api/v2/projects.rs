//! Routes to projects. Neon's names of projects are free text and can change, so Varve's name is
//! the id.

use std::collections::BTreeMap;

use catalog::endpoint_options::Size;
use catalog::roles::EndpointKind;
use catalog::{Catalog, DEFAULT_PROJECT, MAIN, branch_name};
use serde::Deserialize;
use serde_json::{Value, json};
use types::Major;
use wire::http::{ApiError, ErrorCode, Json, Query};

use super::branches::check_annotations;
use super::errors::{after_undo, malformed, unsupported};
use super::objects::{self, without_nulls};
use super::scope::{Account, InProject};
use super::settings::{self, ComputeUnits, EndpointSettings, ProjectSettings};
use super::warnings::Unread;
use super::{Answer, Created, created, endpoints, ids};
use crate::branches::first_data::find_postgres;
use crate::branches::retention_settings::{self, Period};
use crate::endpoints::options::SizeRules;
use crate::postgres::reload;
use crate::projects::{self, ChangeProject, NewProject, ProjectInfo};

const NAME_CHARS_MAX: usize = 256;
/// Leaves room for a suffix in the name of a project.
const STEM_LEN_MAX: usize = 32;
/// Libraries that need `shared_preload_libraries`, and that people often have.
const PRELOADED: [(&str, &str); 8] = [
    ("auto_explain", "Logs the plans of slow statements"),
    ("pg_cron", "Runs jobs on a schedule"),
    ("pg_hint_plan", "Takes hints for the planner from comments"),
    ("pg_partman_bgw", "Maintains partitions"),
    ("pg_prewarm", "Fills the buffers again after a start"),
    ("pg_stat_statements", "Keeps statistics of statements"),
    ("pgaudit", "Logs statements for an audit"),
    ("timescaledb", "Stores time series"),
];

#[derive(Deserialize)]
pub struct ListQuery {
    cursor: Option<String>,
    limit: Option<usize>,
    #[serde(default)]
    search: String,
    recoverable: Option<String>,
}

#[derive(Deserialize)]
pub struct Request {
    project: Fields,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    name: Option<String>,
    settings: ProjectSettings,
    default_endpoint_settings: EndpointSettings,
    history_retention_seconds: Option<u64>,
    pg_version: Option<Major>,
    store_passwords: Option<bool>,
    branch: FirstBranch,
    /// Older clients give the default size here.
    #[serde(flatten)]
    units: ComputeUnits,
    #[serde(flatten)]
    unread: Unread,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(default)]
struct FirstBranch {
    #[serde(flatten)]
    unread: Unread,
    name: Option<String>,
    role_name: Option<String>,
    database_name: Option<String>,
    annotations: BTreeMap<String, String>,
}

impl Fields {
    fn check_name(&self) -> Result<(), ApiError> {
        let is_good = |name: &String| (1..=NAME_CHARS_MAX).contains(&name.chars().count());
        if self.name.iter().all(is_good) {
            Ok(())
        } else {
            Err(malformed("a name has 1 to 256 characters"))
        }
    }

    /// The size of new endpoints. `project` is `None` while it is being made.
    fn sizes(&self, account: &Account, project: Option<&str>) -> SizeRules {
        let [newer, older] = [&self.default_endpoint_settings.units, &self.units]
            .map(|units| units.size(account, project));
        let Size { memory_bytes, cpu_millicores } = newer.or(older);
        let of_first = account.catalog.clients_of(DEFAULT_PROJECT).uses_compute_units;
        SizeRules {
            memory_bytes,
            cpu_millicores,
            compute_units: project.is_none().then_some(of_first),
        }
    }

    /// A period of 0 is the shortest that there is.
    fn history_seconds(&self) -> Option<u64> {
        self.history_retention_seconds.map(|seconds| seconds.max(1))
    }
}

/// A name for Varve that looks like `wanted`.
fn stem(wanted: &str) -> String {
    let words = wanted.split(|letter: char| !letter.is_ascii_alphanumeric());
    let joined = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-").to_lowercase();
    let stem = joined.trim_start_matches(|letter: char| !letter.is_ascii_lowercase());
    let stem = stem[..stem.len().min(STEM_LEN_MAX)].trim_end_matches('-');
    if stem.is_empty() || !ids::is_own_id(stem) { "project".into() } else { stem.into() }
}

async fn describe(account: &Account, name: &str) -> Result<Value, ApiError> {
    let info = projects::describe_with_usage(&account.state, &account.catalog, &[name]).await?;
    Ok(objects::project(account, &info[0]))
}

pub async fn list(account: Account, Query(query): Query<ListQuery>) -> Answer {
    let catalog = &account.catalog;
    let search = query.search.to_lowercase();
    let wants_deleted = query.recoverable.is_some_and(|flag| flag.eq_ignore_ascii_case("true"));
    let is_wanted = |name: &&str| {
        let shown = catalog.clients_of(name).display_name.as_deref().unwrap_or_default();
        account.sees(name)
            && Some(*name) != query.cursor.as_deref()
            && !catalog.is_purged(name)
            && catalog.check_project(name).is_err() == wants_deleted
            && [&ids::of_project(catalog, name), shown]
                .iter()
                .any(|own| own.to_lowercase().contains(&search))
    };
    let names = projects::names(catalog, query.cursor.as_deref().unwrap_or_default());
    let names = Vec::from_iter(names.filter(is_wanted).take(query.limit.unwrap_or(10)));

    let all = projects::describe_with_usage(&account.state, catalog, &names).await?;
    Ok(Json(without_nulls(json!({
        "projects": Vec::from_iter(all.iter().map(|info| objects::project(&account, info))),
        "pagination": names.last().map(|last| json!({ "cursor": last })),
        "applications": {},
        "integrations": {},
    }))))
}

/// Projects are not shared between accounts, since there is only one.
pub async fn list_shared(_: Account) -> Answer {
    Ok(Json(json!({ "projects": [] })))
}

pub async fn get(scope: InProject) -> Answer {
    Ok(Json(json!({ "project": describe(&scope, &scope.project).await? })))
}

pub async fn create(account: Account, Json(Request { project: fields }): Json<Request>) -> Created {
    fields.check_name()?;
    check_annotations(&fields.branch.annotations)?;
    if fields.branch.name.as_ref().is_some_and(|name| name != MAIN) {
        return Err(unsupported("other name than 'main' for the first branch of a project"));
    }
    if fields.store_passwords == Some(false) {
        return Err(unsupported("projects whose generated passwords cannot be read again"));
    }

    let (limits, clients, settings) =
        fields.settings.translate(&fields.default_endpoint_settings, &account.warnings)?;
    account.warnings.add_unread(&fields.unread);
    account.warnings.add_unread(&fields.branch.unread);
    let sizes = fields.sizes(&account, None);
    let database = fields.branch.database_name.as_deref().unwrap_or("neondb");
    let mut new = NewProject {
        name: stem(fields.name.as_deref().unwrap_or_default()),
        display_name: fields.name.clone(),
        postgres_version: fields.pg_version,
        history_seconds: fields.history_seconds(),
        owner: fields.branch.role_name.or_else(|| Some(format!("{database}_owner"))),
        database: Some(database.into()),
        limits,
        clients,
        sizes,
        settings: settings.into_iter().collect(),
        annotations: fields.branch.annotations,
        ..NewProject::default()
    };
    let state = account.state.clone();
    let made = match projects::create(&state, new.clone()).await {
        Err(error)
            if matches!(error.code, ErrorCode::ProjectExists | ErrorCode::OperationUnderWay) =>
        {
            new.name += &format!("-{:06x}", rand::random::<u32>() >> 8);
            projects::create(&state, new).await?
        }
        outcome => outcome?,
    };

    made.warnings.iter().for_each(|warning| account.warnings.add(warning));
    match complete(account, &made).await {
        Ok(answer) => created(answer),
        Err(error) => {
            Err(after_undo(error, "project", projects::delete(&state, &made.name, true).await))
        }
    }
}

/// Starts a new project, and returns the answer to its creation.
async fn complete(account: Account, made: &ProjectInfo) -> Result<Value, ApiError> {
    let scope = account.enter(made.name.clone()).await?;
    let main = branch_name::full(&made.name, MAIN);
    projects::make_storage(&scope.state, &made.name).await?;
    crate::endpoints::start(&scope.state, &main, EndpointKind::Primary).await?;

    let scope = scope.refreshed().await?;
    let main = scope.default_branch()?;
    let mut answer = endpoints::surroundings(&scope, main).await?;
    answer["project"] = objects::project(&scope, made);

    // This is the only answer with the password, if no node has the key to it.
    let password = made.password.as_deref().unwrap_or_default();
    let id = scope.catalog.endpoint_id(main.branch_id, EndpointKind::Primary);
    let database = scope.catalog.database_of(&made.name);
    answer["connection_uris"] =
        json!([objects::connection(&scope, &id, &made.owner, password, database)]);
    answer["roles"].get_mut(0).into_iter().for_each(|owner| owner["password"] = password.into());
    Ok(answer)
}

pub async fn change(scope: InProject, Json(Request { project: fields }): Json<Request>) -> Answer {
    fields.check_name()?;
    let state = &scope.state;
    let name = &scope.project;
    let (limits, clients, settings) =
        fields.settings.translate(&fields.default_endpoint_settings, &scope.warnings)?;
    scope.warnings.add_unread(&fields.unread);
    let sizes = fields.sizes(&scope, Some(name));

    let change = ChangeProject { limits, clients, sizes, ..ChangeProject::default() };
    projects::change(state, name, &change)
        .await?
        .warnings
        .iter()
        .for_each(|warning| scope.warnings.add(warning));
    settings::apply(&scope, settings).await?;

    let before = scope.catalog.system(name);
    let was_logical = before.settings.get("wal_level").is_some_and(|own| own == "logical");
    match fields.settings.enable_logical_replication {
        Some(true) if !was_logical => {
            if let Err(error) = reload::restart_all(state, name).await {
                scope.warnings.add(error.message);
            }
        }
        Some(false) if was_logical => scope.warnings.add("logical replication stays enabled"),
        _ => {}
    }
    if limits.size_bytes.is_some_and(|new| new != before.limits.size_bytes.unwrap_or(0)) {
        scope.warnings.add("logical_size_bytes counts from each endpoint's next start");
    }
    if fields.pg_version.is_some_and(|major| major != before.postgres_version)
        || fields.store_passwords == Some(false)
        || fields.branch != FirstBranch::default()
    {
        scope.warnings.add("branch, pg_version and store_passwords cannot change");
    }
    if let Some(seconds) = fields.history_seconds() {
        retention_settings::set_for_project(state, name, Period { seconds }).await?;
    }
    if fields.name.is_some() {
        let rename = |catalog: &mut Catalog| {
            Ok(catalog
                .change_clients(name, |clients| clients.display_name.clone_from(&fields.name))?)
        };
        state.catalog.update(rename).await?;
    }

    let scope = scope.refreshed().await?;
    Ok(Json(json!({ "project": describe(&scope, &scope.project).await?, "operations": [] })))
}

pub async fn delete(scope: InProject) -> Answer {
    let deleted = projects::delete(&scope.state, &scope.project, false).await?;
    let scope = scope.refreshed().await?;
    Ok(Json(json!({ "project": objects::project(&scope, &deleted) })))
}

pub async fn recover(account: Account) -> Answer {
    let name = account.project_in_path()?;
    let recovered = projects::recover(&account.state, &name).await?;
    let scope = account.enter(name).await?;
    let branches = Vec::from_iter(scope.branches().map(|branch| objects::branch(&scope, branch)));
    Ok(Json(json!({ "project": objects::project(&scope, &recovered), "branches": branches })))
}

/// Those that the node in control has for the project's major.
pub async fn preload_libraries(scope: InProject) -> Answer {
    let major = scope.catalog.system(&scope.project).postgres_version;
    let dir = find_postgres(&scope.state, major).await?;
    let is_installed = |(name, _): &(&str, &str)| {
        ["lib", "lib/postgresql"]
            .iter()
            .any(|below| dir.join(below).join(format!("{name}.so")).exists())
    };
    let libraries = PRELOADED.into_iter().filter(is_installed).map(|(name, description)| {
        json!({
            "library_name": name, "description": description, "version": "",
            "is_default": name == "pg_stat_statements", "is_experimental": false,
        })
    });
    Ok(Json(json!({ "libraries": Vec::from_iter(libraries) })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_gives_an_id() {
        for (name, id) in [
            ("My Shop_2!", "my-shop-2"),
            ("2026 Q1", "q1"),
            ("商店", "project"),
            ("shared", "project"),
        ] {
            assert_eq!(stem(name), id);
        }
        assert!(catalog::project::is_valid_name(&format!("{}-123abc", stem(&"a ".repeat(99)))));
    }
}
