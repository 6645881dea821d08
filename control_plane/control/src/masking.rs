//! What the operation that masks a project needs from the control plane: the schema, the rules and
//! the key (hazard H-I10). `libs/mask` has the rules themselves.
//!
//! ```text
//! TENANT/masking/PROJECT-TIME-HASH     one file of rules, for the project with this number
//! ```
//! Rules are too long for the catalog, so an operation's parameters only name their object.
//!
//! # Crash story
//! The object is written before the catalog names it. One that nothing names is deleted after an
//! hour, and no name comes again after that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bucket::BucketError;
use catalog::branch::Branch;
use catalog::feature_level::FeatureLevel;
use catalog::refresh::MASK_KIND;
use catalog::roles::EndpointKind;
use catalog::{Catalog, CatalogError};
use jiff::Timestamp;
use mask::rules::Rules;
use mask::schema::{self, Database, Schema};
use node::directory::password::NO_KEY;
use node::shared::blocking::{self, internal};
use node::shared::state::SharedState;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::http::{ApiError, ErrorCode};

use crate::imports::refused;
use crate::postgres::tasks;

/// Time for the operation to begin after its rules were stored.
const GRACE_SECONDS: i64 = 3600;
const INTERVAL: Duration = Duration::from_secs(600);

/// The parameters of the operation. Its subject is the masked project.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaskProject {
    /// The project with the real data.
    pub project: String,
    /// The name under which the rules are stored.
    pub rules: String,
    /// How many tables and indexes are worked on at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jobs: Option<u16>,
}

/// Rules that are to be stored.
#[derive(Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRules {
    /// The content of their file.
    pub text: String,
}

/// How a project is masked.
#[derive(Serialize, Deserialize, utoipa::ToSchema)]
pub struct Masking {
    /// The project with the real data.
    pub project: String,
    /// The content of the file of rules.
    pub text: String,
}

/// What only the worker gets.
#[derive(Serialize, Deserialize)]
pub struct Secrets {
    /// See [`Masking::text`].
    pub text: String,
    /// The key follows from this.
    pub secret: String,
}

fn folder(state: &SharedState) -> String {
    format!("{}/masking/", state.cluster.settings.tenant_id)
}

/// The project's number and the time in the name of an object.
fn parts_of(name: &str) -> Option<(u32, i64)> {
    let [project, time, hash] = Vec::from_iter(name.split('-')).try_into().ok()?;
    hex::decode(hash).ok()?;
    project.parse().ok().zip(time.parse().ok())
}

/// No other project has it, not even a later one with its name.
fn number_of(catalog: &Catalog, project: &str) -> Result<u32, CatalogError> {
    catalog.check_project(project)?;
    Ok(catalog.projects.get(project).map_or(0, |own| own.number))
}

fn unavailable(error: BucketError) -> ApiError {
    ApiError::unavailable(ErrorCode::ObjectStore, error.to_string())
}

/// All that needs a rule on `branch`.
pub async fn schema_of(state: &SharedState, branch: &Branch) -> Result<Schema, ApiError> {
    let settings =
        state.catalog.get().await?.settings_for(branch, EndpointKind::Primary, BTreeMap::new());
    let read = |view: Branch| async move {
        let ask = async |database: &str, query: &str| {
            let statements = [schema::SESSION.into(), query.into()];
            let rows = tasks::run(state, &view, &tasks::sql_in(database, statements)).await?;
            Ok::<_, ApiError>(Vec::from_iter(rows.into_iter().flatten().flatten()))
        };
        let mut found = Schema { settings: settings.into_keys().collect(), ..Schema::default() };
        for name in tasks::open_databases(state, &view, None).await? {
            if ["template0", "template1"].contains(&name.as_str()) {
                continue;
            }
            if found.databases.is_empty() {
                found.settings.extend(ask(&name, schema::SETTINGS).await?);
            }
            let rows = ask(&name, schema::TABLES).await?;
            let tables: Result<_, _> = rows.iter().map(|row| serde_json::from_str(row)).collect();
            let tables = tables.map_err(|error| internal(error.into()))?;
            let extras = ask(&name, schema::EXTRAS).await?.into_iter().collect();
            found.databases.insert(name, Database { tables, extras });
        }
        // Varve's own notes on the source mean nothing in a copy.
        found.settings.retain(|name| name.contains('.') && !name.starts_with("varve."));
        Ok(found)
    };
    tasks::with_readable(state, branch, None, read).await
}

/// Stores rules for `project`, and returns the parameters of an operation that applies them.
pub async fn store(
    state: &SharedState,
    project: &str,
    NewRules { text }: NewRules,
) -> Result<MaskProject, ApiError> {
    state.require_level(FeatureLevel::REFRESH)?;
    let (text, parsed) = blocking::run(move || Ok((text.clone(), Rules::parse(&text)))).await?;
    parsed.map_err(refused)?;

    let number = number_of(&*state.catalog.get().await?, project)?;
    let hash = hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..16]);
    let rules = format!("{number}-{}-{hash}", Timestamp::now().as_second());
    state.check_store().await.map_err(unavailable)?;
    let key = folder(state) + &rules;
    bucket::put_once(&*state.bucket, &key, text.into()).await.map_err(unavailable)?;
    Ok(MaskProject { project: project.into(), rules, jobs: None })
}

async fn load(state: &SharedState, name: &str) -> Result<String, ApiError> {
    let unknown = || refused("no rules are stored under this name: run 'varve mask apply' again");
    parts_of(name).ok_or_else(unknown)?;
    let bytes = match state.bucket.get(&(folder(state) + name)).await {
        Err(BucketError::NotFound(_)) => return Err(unknown()),
        found => found.map_err(unavailable)?,
    };
    let is_whole = name.ends_with(&hex::encode(&digest(&SHA256, &bytes).as_ref()[..16]));
    let text = if is_whole { String::from_utf8(bytes.into()).ok() } else { None };
    text.ok_or_else(|| refused("the stored rules are damaged: run 'varve mask apply' again"))
}

fn parameters_of(kind: &str, parameters: &Value) -> Option<MaskProject> {
    if kind == MASK_KIND { MaskProject::deserialize(parameters).ok() } else { None }
}

/// How `project` was masked, if it is a masked copy.
pub async fn describe(state: &SharedState, project: &str) -> Result<Option<Masking>, ApiError> {
    let catalog = state.catalog.get().await?;
    let refresh = catalog.projects.get(project).and_then(|own| own.refresh.as_ref());
    let parameters =
        refresh.and_then(|own| parameters_of(&own.recipe.kind, &own.recipe.parameters));
    let Some(MaskProject { project, rules, .. }) = parameters else { return Ok(None) };
    Ok(Some(Masking { project, text: load(state, &rules).await? }))
}

/// The parameters and the subject of the operation `id`, if its source is the one that its rules
/// were written for.
fn running(catalog: &Catalog, id: &str) -> Result<(MaskProject, String), ApiError> {
    let operation = catalog.operation(id)?;
    let parameters = parameters_of(&operation.kind, &operation.parameters);
    let (true, Some(parameters)) = (operation.is_active(), parameters) else {
        return Err(refused(format!("operation {id} is not masking a project")));
    };
    let project = &parameters.project;
    let number = number_of(catalog, project)?;
    if parts_of(&parameters.rules).is_some_and(|(theirs, _)| theirs != number) {
        return Err(refused(format!(
            "the rules were given for another project than the one that is now called \
             '{project}'. If they are right for it too, run 'varve mask apply' again"
        )));
    }
    Ok((parameters, operation.subject.clone()))
}

/// The rules and the key of the operation `id`. The key is stored nowhere, and is the same for each
/// copy of one project.
pub async fn secrets(state: &SharedState, id: &str) -> Result<Secrets, ApiError> {
    let catalog = state.catalog.get().await?;
    let (MaskProject { project, rules, .. }, _) = running(&catalog, id)?;
    let key = state.node.password_key.lock().ok_or_else(|| {
        let message = format!("the key of the masking follows from that of passwords: {NO_KEY}");
        ApiError::conflict(ErrorCode::PasswordUnknown, message)
    })?;
    // The sources of roles' passwords begin with a digit.
    let source = format!("masking of project {}", number_of(&catalog, &project)?);
    Ok(Secrets { text: load(state, &rules).await?, secret: key.derive(source.as_bytes()) })
}

/// Gives the empty project of the operation `id` these `settings`, and the allowed extensions and
/// the branch script of its source.
pub async fn set_up(
    state: &SharedState,
    id: &str,
    settings: BTreeMap<String, String>,
) -> Result<(), ApiError> {
    let set_up = |catalog: &mut Catalog| {
        let (MaskProject { project: source, .. }, subject) = running(catalog, id)?;
        let extensions = catalog.projects.get(&source).map(|own| own.extensions.clone());
        let script = catalog.system(&source).branch_script.clone();
        Ok(catalog.change_project(&subject, |own| {
            own.system.settings.clone_from(&settings);
            // So a refresh takes later changes on the source, and keeps those of the copy's users.
            own.import.iter_mut().for_each(|own| own.source_settings.clone_from(&settings));
            if own.copy_for.is_none() {
                own.system.branch_script = script;
                own.extensions.extend(extensions.into_iter().flatten());
            }
        })?)
    };
    state.catalog.update(set_up).await
}

/// The names of the rules that a project or an operation needs.
fn needed(catalog: &Catalog) -> BTreeSet<String> {
    let recipes = catalog.projects.all().filter_map(|own| Some(&own.refresh.as_ref()?.recipe));
    let recipes = recipes.map(|recipe| (&recipe.kind, &recipe.parameters));
    let operations = catalog.active_operations().map(|one| (&one.kind, &one.parameters));
    let all = recipes.chain(operations).filter_map(|(kind, own)| parameters_of(kind, own));
    all.map(|parameters| parameters.rules).collect()
}

/// Deletes the rules that are not needed, unless `stored` says that there are none.
async fn remove_unused(
    state: &SharedState,
    stored: &mut Option<BTreeSet<String>>,
) -> anyhow::Result<()> {
    let view = state.node.view();
    let is_done = view.catalog.as_ref().is_none_or(|own| Some(needed(own)) == *stored);
    if is_done || !view.is_in_control() || view.own().health.clock_error.is_some() {
        return Ok(());
    }
    let folder = folder(state);
    let keys = state.bucket.list(&folder, usize::MAX).await?;
    let mut names = BTreeSet::from_iter(
        keys.iter().filter_map(|key| key.strip_prefix(&folder).map(String::from)),
    );
    if !names.is_empty() {
        state.catalog.refresh().await?;
        let needed = needed(&*state.catalog.get().await?);
        let unused = names.extract_if(.., |name| is_unused(name, &needed, Timestamp::now()));
        let keys = Vec::from_iter(unused.map(|name| format!("{folder}{name}")));
        state.bucket.delete_all(&keys).await?;
    }
    *stored = Some(names);
    Ok(())
}

fn is_unused(name: &str, needed: &BTreeSet<String>, now: Timestamp) -> bool {
    let is_old = parts_of(name).is_some_and(|(_, time)| time < now.as_second() - GRACE_SECONDS);
    is_old && !needed.contains(name)
}

/// Deletes unused rules, for as long as the node runs.
pub async fn run(state: Arc<SharedState>) {
    let mut job = state.jobs.add("delete the rules of masked projects that are gone", INTERVAL);
    let mut stored = None;
    loop {
        job.pause().await;
        job.round(remove_unused(&state, &mut stored)).await;
    }
}

#[cfg(test)]
mod tests {
    use catalog::operation::Operation;
    use catalog::refresh::{Recipe, Refresh};
    use catalog::testing::{add_project, catalog};
    use serde_json::json;
    use types::TimelineId;

    use super::*;

    #[test]
    fn rules_stay_while_they_are_needed_and_serve_only_their_own_project() {
        let mut catalog = catalog();
        add_project(&mut catalog, "shop", TimelineId([10; 16])).unwrap();
        let own = format!("{}-0-ab", number_of(&catalog, "shop").unwrap());
        let parameters = |rules: &str| json!({ "project": "shop", "rules": rules });
        for (id, rules) in [("own", own.as_str()), ("former", "999-0-ab")] {
            let one = Operation { id: id.into(), kind: MASK_KIND.into(), ..Operation::default() };
            catalog.add_operation(Operation { parameters: parameters(rules), ..one });
        }
        assert!(running(&catalog, "own").is_ok());
        assert!(running(&catalog, "former").unwrap_err().message.contains("another project"));

        let recipe = Recipe {
            kind: MASK_KIND.into(),
            parameters: parameters("1-0-cd"),
            ..Recipe::default()
        };
        let refresh = Some(Refresh { recipe, ..Refresh::default() });
        catalog.change_project("shop", |project| project.refresh = refresh).unwrap();
        let now = Timestamp::from_second(2 * GRACE_SECONDS).unwrap();
        let names = [&own, "1-0-cd", "1-7000-ef", "1-0-../x", "1-0-ef"];
        let unused = names.map(|name| is_unused(name, &needed(&catalog), now));
        assert_eq!(unused, [false, false, false, false, true]);
    }
}
