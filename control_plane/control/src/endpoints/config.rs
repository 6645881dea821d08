//! Postgres's settings for a project and for single branches. Endpoints take them at their
//! next start.

use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::settings::{self, Settings};
use catalog::{Catalog, branch_name};
use node::directory::settings::postgres_for;
use node::shared::blocking;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::Major;
use wire::http::{ApiError, ErrorCode};

/// One setting.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Setting {
    /// Its name, in lower case.
    pub name: String,
    /// Its value, without quotes.
    pub value: String,
    /// The branch for which it is set; absent if it is set for the project.
    pub branch: Option<String>,
}

/// A change of one setting.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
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
}

/// What a change of a setting means for the endpoints.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ConfigChanged {
    /// The value that it had before.
    pub previous: Option<String>,
    /// The branches whose endpoints run, and keep the previous value until they are restarted.
    pub needs_restart: Vec<String>,
}

/// All settings of a project, or those that count for one of its branches.
pub async fn list(
    state: &SharedState,
    project: &str,
    branch: Option<&str>,
) -> Result<Vec<Setting>, ApiError> {
    let catalog = state.catalog.get().await?;
    let describe = |settings: &Settings, branch: Option<&Branch>| -> Vec<Setting> {
        let describe = |(name, value): (&String, &String)| Setting {
            name: name.clone(),
            value: value.clone(),
            branch: branch.map(|branch| branch.short_name().into()),
        };
        settings.iter().map(describe).collect()
    };

    let mut all = describe(&catalog.system(project).settings, None);
    if let Some(name) = branch {
        let branch = catalog.live_branch(&branch_name::full(project, name))?;
        all.retain(|setting| !branch.settings.contains_key(&setting.name));
        all.extend(describe(&branch.settings, Some(branch)));
    } else {
        all.extend(
            catalog
                .live_branches_of(project)
                .flat_map(|branch| describe(&branch.settings, Some(branch))),
        );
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
    let update = |catalog: &mut Catalog| {
        let Some(branch) = &only else {
            return catalog.change_system(project, |system| apply(&mut system.settings))?;
        };
        let mut branch = catalog.live_branch(branch)?.clone();
        let previous = apply(&mut branch.settings)?;
        catalog.branches.put(branch);
        Ok(previous)
    };
    let previous = state.catalog.update(update).await?;

    let catalog = state.catalog.get().await?;
    let concerned = catalog.live_branches_of(project).filter(|branch| match &only {
        Some(only) => branch.name == *only,
        None => !branch.settings.contains_key(&name),
    });
    let running = concerned
        .filter(|branch| EndpointKind::ALL.iter().any(|kind| branch.placement(*kind).should_run));
    let needs_restart = if previous == change.value {
        vec![]
    } else {
        running.map(|branch| branch.short_name().into()).collect()
    };
    Ok(ConfigChanged { previous, needs_restart })
}

fn invalid(reason: String) -> ApiError {
    ApiError::bad_request(ErrorCode::SettingInvalid, reason)
}

fn normalize(name: &str) -> String {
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
