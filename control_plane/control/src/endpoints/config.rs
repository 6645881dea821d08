//! Postgres's settings for a project, a branch or an endpoint, as the catalog stores them.

use catalog::branch::Branch;
use catalog::feature_level::FeatureLevel;
use catalog::roles::EndpointKind;
use catalog::settings::{self, Settings};
use catalog::{Catalog, branch_name};
use node::directory::settings::postgres_for;
use node::shared::blocking;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::Major;
use wire::http::{ApiError, ErrorCode};

use super::options::kind_of;

/// One setting.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Setting {
    /// Its name, in lower case.
    pub name: String,
    /// Its value, without quotes.
    pub value: String,
    /// The branch for which it is set; absent if it is set for the project.
    pub branch: Option<String>,
    /// Present if it is set for one endpoint: 0 for the primary, or the number of a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<u8>,
}

/// A change of one setting.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetConfig {
    /// Its name.
    pub name: String,
    /// Its new value; without one, it is removed.
    #[serde(default)]
    pub value: Option<String>,
    /// The branch for which it is set; the project if absent.
    #[serde(default)]
    pub branch: Option<String>,
    /// Only for one endpoint of that branch: 0 for the primary, or the number of a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<u8>,
    /// Endpoints that are awake take it at once, by a restart if there is no other way.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
}

/// What a change of a setting means for the endpoints.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ConfigChanged {
    /// The value that it had before.
    pub previous: Option<String>,
    /// The branches whose endpoints run, and keep the previous value until they are restarted.
    pub needs_restart: Vec<String>,
    /// The branches of which an endpoint was restarted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restarted: Vec<String>,
    /// Present if some endpoint keeps another value, or cannot work with this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// All settings of a project, or those that count for one of its branches.
pub async fn list(
    state: &SharedState,
    project: &str,
    branch: Option<&str>,
) -> Result<Vec<Setting>, ApiError> {
    let catalog = state.catalog.get().await?;
    let describe = |settings: &Settings, branch: Option<&Branch>, endpoint| -> Vec<Setting> {
        let describe = |(name, value): (&String, &String)| Setting {
            name: name.clone(),
            value: value.clone(),
            branch: branch.map(|branch| branch.short_name().into()),
            endpoint,
        };
        settings.iter().map(describe).collect()
    };

    let of_branch = |branch: &Branch| {
        let mut all = describe(&branch.settings, Some(branch), None);
        for (number, own) in (0..).zip(&branch.endpoint_options) {
            all.extend(describe(&own.settings, Some(branch), Some(number)));
        }
        all
    };
    let mut all = describe(&catalog.system(project).settings, None, None);
    if let Some(name) = branch {
        let branch = catalog.live_branch(&branch_name::full(project, name))?;
        all.retain(|setting| !branch.settings.contains_key(&setting.name));
        all.extend(of_branch(branch));
    } else {
        all.extend(catalog.live_branches_of(project).flat_map(of_branch));
    }
    Ok(all)
}

/// Sets or removes a setting.
pub async fn set(
    state: &SharedState,
    project: &str,
    change: &SetConfig,
) -> Result<ConfigChanged, ApiError> {
    let name = normalize(&change.name);
    if let Some(value) = &change.value {
        let major = state.catalog.get().await?.system(project).postgres_version;
        check(state, major, &name, value).await?;
    }

    let apply = |settings: &mut Settings| {
        let previous = settings.get(&name).cloned();
        let changed = settings::change(settings, &name, change.value.as_deref());
        changed.map(|()| previous).map_err(invalid)
    };
    let only = change.branch.as_ref().map(|branch| branch_name::full(project, branch));
    let kind = change.endpoint.map(|number| kind_of(false, Some(number))).transpose()?;
    if kind.is_some() {
        state.require_level(FeatureLevel::SIZES)?;
        only.as_ref().ok_or_else(|| invalid("name the branch of the endpoint".into()))?;
    }
    let update = |catalog: &mut Catalog| {
        let Some(branch) = &only else {
            return catalog.change_system(project, |system| apply(&mut system.settings))?;
        };
        let mut branch = catalog.live_branch(branch)?.clone();
        let previous = match kind {
            None => apply(&mut branch.settings)?,
            Some(kind) => {
                let mut own = branch.options(kind).clone();
                let previous = apply(&mut own.settings)?;
                branch.set_options(kind, own);
                previous
            }
        };
        catalog.branches.put(branch);
        Ok(previous)
    };
    let previous = state.catalog.update(update).await?;

    let catalog = state.catalog.get().await?;
    let mut needs_restart = Vec::new();
    if previous != change.value {
        needs_restart.extend(
            concerned(&catalog, project, change).map(|(branch, _)| branch.short_name().to_owned()),
        );
        needs_restart.dedup();
    }
    let warning = warning_for(&catalog, project, change);
    Ok(ConfigChanged { previous, needs_restart, restarted: vec![], warning })
}

fn warning_for(catalog: &Catalog, project: &str, change: &SetConfig) -> Option<String> {
    let name = normalize(&change.name);
    let is_too_small = |(branch, kind): &(&Branch, EndpointKind)| {
        exceeds_memory(&name, change.value.as_deref(), catalog.size_of(branch, *kind).memory_bytes)
    };
    if let Some((branch, _)) = concerned(catalog, project, change).find(is_too_small) {
        return Some(format!(
            "an endpoint of '{}' has less memory than that, and will run out of it: lower {name}, \
             or raise the size with 'varve endpoint set'",
            branch.short_name()
        ));
    }

    let only = change.branch.as_ref().map(|branch| branch_name::full(project, branch));
    let has_own = |branch: &&Branch| {
        only.as_ref().is_none_or(|only| *only == branch.name)
            && change.endpoint.is_none()
            && branch.endpoint_options.iter().any(|own| own.settings.contains_key(&name))
    };
    let branch = catalog.live_branches_of(project).find(has_own)?.short_name();
    Some(format!(
        "an endpoint of '{branch}' keeps its own {name}: unset that with --primary or --replica"
    ))
}

/// Whether a setting has Postgres take all of `memory_bytes` for its buffers.
pub fn exceeds_memory(name: &str, value: Option<&str>, memory_bytes: Option<u64>) -> bool {
    let Some((value, memory_bytes)) = value.zip(memory_bytes) else { return false };
    // A bare number counts pages of 8 KiB. Postgres also reads hexadecimal ones, and those with a
    // unit or a fraction count as too large here.
    let pages = match value.trim().to_ascii_lowercase().split_once("0x") {
        Some((_, digits)) => Some(u64::from_str_radix(digits, 16).unwrap_or(u64::MAX) as f64),
        None => value.trim().parse::<f64>().ok(),
    };
    let megabytes = pages.map(|pages| pages / 128.0).or(compute_ctl::parse_megabytes(value));
    normalize(name) == "shared_buffers" && megabytes >= Some((memory_bytes >> 20) as f64)
}

/// The endpoints that should run, and for which a `change` counts.
pub fn concerned<'a>(
    catalog: &'a Catalog,
    project: &'a str,
    change: &'a SetConfig,
) -> impl Iterator<Item = (&'a Branch, EndpointKind)> {
    let name = normalize(&change.name);
    let all = catalog
        .live_branches_of(project)
        .flat_map(|branch| branch.endpoints().map(move |kind| (branch, kind)));
    all.filter(move |(branch, kind)| {
        let reaches_branch = match &change.branch {
            Some(only) => branch.name == branch_name::full(project, only),
            None => !branch.settings.contains_key(&name),
        };
        let reaches_endpoint = match change.endpoint {
            Some(only) => kind.number() == only,
            None => !branch.options(*kind).settings.contains_key(&name),
        };
        reaches_branch && reaches_endpoint && branch.placement(*kind).should_run
    })
}

fn invalid(reason: String) -> ApiError {
    ApiError::bad_request(ErrorCode::SettingInvalid, reason)
}

/// The name of a setting as the catalog has it.
pub fn normalize(name: &str) -> String {
    name.trim().to_ascii_lowercase()
}

/// Adds the settings that a new branch or project was given to those that it has anyway.
pub fn merge(mut all: Settings, given: &Settings) -> Result<Settings, ApiError> {
    for (name, value) in given {
        settings::change(&mut all, &normalize(name), Some(value)).map_err(invalid)?;
    }
    Ok(all)
}

/// Refuses those settings if endpoints would run without one of them.
pub async fn check_all(
    state: &SharedState,
    major: Major,
    given: &Settings,
) -> Result<(), ApiError> {
    for (name, value) in given {
        check(state, major, &normalize(name), value).await?;
    }
    Ok(())
}

/// Refuses a setting that endpoints would run without.
async fn check(state: &SharedState, major: Major, name: &str, value: &str) -> Result<(), ApiError> {
    settings::change(&mut Settings::new(), name, Some(value)).map_err(invalid)?;
    let cluster = state.cluster.clone();
    let setting = (name.to_owned(), value.to_owned());
    let objection = blocking::run(move || {
        let postgres_dir = postgres_for(&cluster.current_settings()?, major).ok();
        Ok(compute_ctl::check_setting(&setting.0, &setting.1, major, postgres_dir.as_deref()))
    });
    objection.await?.map_or(Ok(()), |reason| Err(invalid(format!("{name} was not set: {reason}"))))
}
