//! Gives an imported project a new copy of its source. An operation's worker calls [`begin`], waits
//! for the import, and calls [`switch::switch`]. `catalog::refresh_changes` has the crash story.

mod additions;
mod logins;
mod written;

pub mod switch;

use catalog::feature_level::FeatureLevel;
use catalog::operation::Operation;
use catalog::project::Project;
use catalog::refresh::{self, FailedRefresh, Recipe, SERVER_KIND};
use catalog::{Catalog, CatalogError, branch_name};
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::http::{ApiError, ErrorCode};

pub use self::additions::{Additions, DUMP_KIND, JOBS_MAX};
use self::written::Written;
use crate::branches::retention_settings::check_seconds;
use crate::branches::{age, branch_reconciler, followed};
use crate::imports::{self, NewImport, Server, refused, server_copy};
use crate::projects;

/// The parameters of the operation. Its subject is the project.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Request {
    /// The name of a new branch that keeps the present state of `main`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_as: Option<String>,
    /// Once it has succeeded, the project is refreshed at this interval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every_seconds: Option<u64>,
    /// How this and later copies are made. If absent, as the last one, but from the operation's
    /// source if that has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub import: Option<NewRecipe>,
    /// This and later copies leave out what cannot be made here. They must be dumps.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skip_unsupported: bool,
    /// Further options for this and later dumps.
    #[serde(skip_serializing_if = "Additions::is_empty")]
    pub add: Additions,
}

/// An import that reads the operation's source, if that has one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewRecipe {
    /// A kind of operation that makes a project, or `import-server`.
    pub kind: String,
    /// Those of that kind.
    #[serde(default)]
    pub parameters: serde_json::Map<String, Value>,
    /// See [`Operation::user`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<u32>,
}

/// The import that makes a refresh's copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Copying {
    /// Its operation.
    pub import_operation: String,
    /// See [`Operation::user`].
    pub import_user: Option<u32>,
    /// What its checks have found, and later the switch.
    pub warnings: Vec<String>,
}

/// How old a project's copy is, and when it gets the next.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RefreshInfo {
    /// The project.
    pub project: String,
    /// The kind of import that a refresh repeats; absent if it has to be given a source.
    pub kind: Option<String>,
    /// The options of that import, if it is a dump that has any.
    #[schema(value_type = Option<Object>)]
    pub dump_options: Option<Value>,
    /// When the source had the data of `main`; absent after a promotion.
    #[schema(value_type = Option<String>)]
    pub data_time: Option<Timestamp>,
    /// The interval of its schedule.
    pub every_seconds: Option<u64>,
    /// When the next refresh begins by itself.
    #[schema(value_type = Option<String>)]
    pub next_at: Option<Timestamp>,
    /// The refresh that is running.
    pub operation: Option<String>,
    /// The last one, if it has failed.
    pub failure: Option<FailedRefresh>,
}

/// At which interval a project is refreshed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// From the beginning of one copy to the next; never if absent.
    #[serde(default)]
    pub every_seconds: Option<u64>,
}

/// See [`RefreshInfo`].
pub fn describe(
    state: &SharedState,
    catalog: &Catalog,
    name: &str,
) -> Result<RefreshInfo, ApiError> {
    imports::find(catalog, name)?;
    let project = catalog.live_project(name)?;
    let refresh = project.refresh.as_ref();
    let is_own = |one: &&Operation| one.kind == refresh::KIND && one.subject == name;
    let recipe = last_recipe(project);
    Ok(RefreshInfo {
        project: name.into(),
        dump_options: recipe.as_ref().and_then(additions::options_of),
        kind: recipe.map(|recipe| recipe.kind),
        data_time: age::data_time(state, catalog, name),
        every_seconds: refresh.and_then(|refresh| refresh.every_seconds),
        next_at: catalog.refresh_due(project),
        operation: catalog.active_operations().find(is_own).map(|one| one.id.clone()),
        failure: refresh.and_then(|refresh| refresh.failure.clone()),
    })
}

/// Sets or ends the schedule of a project, and makes no copy.
pub async fn schedule(
    state: &SharedState,
    name: &str,
    Schedule { every_seconds }: Schedule,
) -> Result<RefreshInfo, ApiError> {
    check_seconds(every_seconds)?;
    if every_seconds.is_some() {
        state.require_level(FeatureLevel::REFRESH)?;
    }
    let change = |catalog: &mut Catalog| {
        catalog.schedule_refresh(name, every_seconds)?;
        describe(state, catalog, name)
    };
    state.catalog.update(change).await
}

/// The refresh `id`, and what it was asked for. The name in `keep_as` is the full one.
fn running(catalog: &Catalog, id: &str) -> Result<(Operation, Request), ApiError> {
    let operation = catalog.running_refresh(id)?.clone();
    let mut request = Request::deserialize(&operation.parameters).map_err(refused)?;
    request.keep_as = request.keep_as.map(|name| branch_name::full(&operation.subject, &name));
    if let Some(name) = &request.keep_as
        && branch_name::project(name) != operation.subject
    {
        return Err(CatalogError::OtherProject(name.clone()).into());
    }
    Ok((operation, request))
}

/// A follower may have got another address since its import, which may be that of a version that
/// kept no recipe.
fn last_recipe(project: &Project) -> Option<Recipe> {
    let stored = project.refresh.as_ref().map(|refresh| refresh.recipe.clone());
    let import = project.import.as_ref()?;
    // Without a key to encrypt it, a dump's login was in a file that is gone.
    let is_whole = |recipe: &Recipe| recipe.parameters["source_file"].is_null();
    let Some(source) = &import.source else { return stored.filter(is_whole) };
    let options = Server {
        follow: import.follows,
        lasting_slot: source.insists_on_slot,
        rate: source.rate,
        accept_collations: stored.is_some_and(|own| own.parameters["accept_collations"] == true),
        ..Server::default()
    };
    Some(Recipe {
        kind: SERVER_KIND.into(),
        parameters: imports::recipe::options_of(&options),
        encrypted_source: Some(source.encrypted_address.clone()),
        ..Recipe::default()
    })
}

fn recipe_for(
    project: &Project,
    operation: &Operation,
    request: &Request,
) -> Result<Recipe, ApiError> {
    let Some(NewRecipe { kind, parameters, user }) = request.import.clone() else {
        let last = last_recipe(project).ok_or_else(|| {
            refused(format!(
                "Varve does not know the source of '{0}'. Name it as for an import, as in 'varve \
                 refresh URL --dump --project {0}'. A promotion forgets the source, and a \
                 server's login is remembered only if a node has a password_key",
                project.name
            ))
        })?;
        return with_source_of(operation, last);
    };
    if !(kind.starts_with("import-") || kind == refresh::MASK_KIND) {
        return Err(refused(format!("an operation of the kind '{kind}' makes no copy")));
    }
    let recipe = Recipe {
        kind,
        parameters: Value::Object(parameters),
        encrypted_source: operation.encrypted_source.clone(),
        is_remote: operation.is_remote,
        node_id: if operation.is_remote { None } else { operation.node_id },
        user,
    };

    // People hand out the keys of a masked project, and its branches stay.
    let masks = project.refresh.as_ref().and_then(|own| own.recipe.masked_project());
    if masks != recipe.masked_project() {
        return Err(refused(format!(
            "'{}' would mix masked data with other data: use a new project",
            project.name
        )));
    }
    Ok(recipe)
}

/// Gives the `last` recipe the server that the operation names, if it names one.
fn with_source_of(operation: &Operation, last: Recipe) -> Result<Recipe, ApiError> {
    let Some(source) = &operation.encrypted_source else { return Ok(last) };
    if last.encrypted_source.is_none() {
        return Err(refused(match last.masked_project() {
            Some(real) => {
                format!("it is a masked copy: give the server to the refresh of '{real}'")
            }
            None => "the last copy came from files, so name the server with all its options".into(),
        }));
    }
    let recipe = Recipe { encrypted_source: Some(source.clone()), ..last };
    // A key must not get the rights of the user on a host who has made the last copy.
    Ok(if operation.is_remote {
        Recipe { is_remote: true, node_id: None, user: None, ..recipe }
    } else {
        recipe
    })
}

/// Checks that the refresh `id` may replace its project's `main`, and begins its import. It can be
/// repeated.
pub async fn begin(state: &SharedState, id: &str) -> Result<Copying, ApiError> {
    state.require_level(FeatureLevel::REFRESH)?;
    let catalog = state.catalog.get().await?;
    let (operation, request) = running(&catalog, id)?;
    let name = &operation.subject;
    check_seconds(request.every_seconds)?;
    crate::endpoints::check_may_call_source(&catalog, name)?;
    let main = catalog.check_refreshable(name, request.keep_as.as_deref())?;
    let mut recipe = recipe_for(catalog.live_project(name)?, &operation, &request)?;
    request.add.apply(request.skip_unsupported, &mut recipe)?;
    if request.every_seconds.is_some() {
        catalog.check_schedulable(name, &recipe)?;
    }
    if request.keep_as.is_none() {
        branch_reconciler::await_storage(state, &main.name).await?;
        Written::default().check_running(state, name).await?;
    }

    let ends_following = main.is_followed && recipe.parameters["follow"] != true;
    let mut copying = match recipe.kind.as_str() {
        SERVER_KIND => begin_backup(state, refresh::copy_name(id), recipe).await?,
        _ => begin_operation(state, id, recipe).await?,
    };
    if ends_following {
        copying.warnings.push(format!(
            "after this refresh '{name}' no longer follows its source, unless you cancel it and \
             give --follow"
        ));
    }
    Ok(copying)
}

async fn begin_operation(
    state: &SharedState,
    id: &str,
    recipe: Recipe,
) -> Result<Copying, ApiError> {
    let import = Operation {
        id: refresh::import_id(id),
        kind: recipe.kind,
        subject: refresh::copy_name(id),
        parameters: recipe.parameters,
        encrypted_source: recipe.encrypted_source,
        is_remote: recipe.is_remote,
        created_at: Timestamp::now(),
        node_id: recipe.node_id,
        has_local_files: recipe.node_id.is_some(),
        user: recipe.user,
        ..Operation::default()
    };
    let add = |catalog: &mut Catalog| {
        catalog.running_refresh(id)?;
        let is_new = catalog.operation(&import.id).is_err();
        if is_new {
            catalog.add_operation(import.clone());
        }
        Ok(is_new)
    };
    state.catalog.update_if(add).await?;
    Ok(Copying { import_operation: import.id, import_user: import.user, warnings: Vec::new() })
}

async fn begin_backup(
    state: &SharedState,
    name: String,
    recipe: Recipe,
) -> Result<Copying, ApiError> {
    let mut warnings = Vec::new();
    if state.catalog.get().await?.projects.get(&name).is_none() {
        let server = Some(Server::deserialize(&recipe.parameters).map_err(refused)?);
        let encrypted = recipe.encrypted_source.ok_or_else(|| refused("it has no source"))?;
        let address = state.node.decrypt_address(&encrypted).map_err(|error| {
            refused(format!("{error:#}. Name the source again: 'varve refresh URL'"))
        })?;
        let new = NewImport { name: name.clone(), server, ..NewImport::default() };
        warnings = imports::begin_at(state, new, Some(address)).await?.warnings;
    }
    let import_operation = server_copy::id_of(state.catalog.get().await?.live_project(&name)?);
    Ok(Copying { import_operation, import_user: None, warnings })
}

/// Deletes the temporary project `name` if its refresh has failed. Fails for as long as its slot
/// may be left on the source, so that `varve status` names that.
pub async fn delete_copy(state: &SharedState, name: &str) -> Result<(), ApiError> {
    let check = |catalog: &mut Catalog, _: &[String]| match catalog.projects.get(name) {
        Some(project) if catalog.is_abandoned_copy(project) => Ok(()),
        _ => Err(CatalogError::NoProject(name.into())),
    };
    let catalog = state.catalog.get().await?;
    let source = catalog.import_of(name).and_then(|import| import.source.as_ref());
    if let Some(source) = source.filter(|source| source.has_lasting_slot) {
        if catalog.check_project(name).is_ok() {
            projects::delete_with(state, name, false, check).await?;
        }
        if let Some(advice) = followed::drop_slot(state, source).await.first() {
            return Err(refused(format!("{advice}. Then run 'varve project delete {name} --now'")));
        }
    }
    match projects::delete_with(state, name, true, check).await {
        Err(error) if error.code == ErrorCode::ProjectNotFound => Ok(()),
        outcome => outcome.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use catalog::testing::{add_refreshable, catalog};
    use types::TimelineId;

    use super::*;

    #[test]
    fn a_new_login_keeps_the_options_and_no_right_of_a_local_user() {
        let last = Recipe {
            parameters: json!({ "options": { "jobs": 3 } }),
            encrypted_source: Some("old".into()),
            user: Some(0),
            ..Recipe::default()
        };
        let encrypted_source = Some("new".to_owned());
        let operation = Operation {
            encrypted_source: encrypted_source.clone(),
            is_remote: true,
            ..Operation::default()
        };
        let expected = Recipe { encrypted_source, is_remote: true, user: None, ..last.clone() };
        assert_eq!(with_source_of(&operation, last).unwrap(), expected);
        assert!(with_source_of(&operation, Recipe::default()).is_err(), "that had no server");
    }

    #[test]
    fn a_dump_whose_login_was_in_a_file_needs_its_source_again() {
        let mut catalog = catalog();
        add_refreshable(&mut catalog, "prod", TimelineId([10; 16]), false).unwrap();
        let mut project = catalog.live_project("prod").unwrap().clone();
        project.import.as_mut().unwrap().source = None;
        let mut repeat = |parameters| {
            project.refresh.as_mut().unwrap().recipe.parameters = parameters;
            recipe_for(&project, &Operation::default(), &Request::default())
        };
        repeat(json!({ "source_file": null })).unwrap();
        let refusal = repeat(json!({ "source_file": "source-1" })).unwrap_err().to_string();
        assert!(refusal.contains("'varve refresh URL --dump --project prod'"), "{refusal}");
    }
}
