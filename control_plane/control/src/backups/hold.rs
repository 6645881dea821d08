//! Ends the hold on what was restored from a backup.

use backup::RecordName;
use catalog::Catalog;
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use types::Generation;
use wire::compute::Task;
use wire::http::{ApiError, ErrorCode};

use super::{LOOK_TIMEOUT, job, open};
use crate::endpoints::{self, Paused};
use crate::postgres::tasks;

/// Endpoints that are started at the same time.
const STARTS_MAX: usize = 8;

/// What is to be turned on after a restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Resume {
    /// Only this project. If absent: the backups, and all projects whose original is not in this
    /// cluster.
    pub project: Option<String>,
    /// Even if the original seems to run, or if subscriptions may miss changes.
    pub force: bool,
}

/// What was turned on.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Resumed {
    /// The projects that were on hold.
    pub projects: Vec<String>,
    /// Whether the backups were.
    pub backups: bool,
    /// Why some endpoints were not restarted, and what stays on hold.
    pub warnings: Vec<String>,
}

/// Fails if the original of this restored cluster has lately made a backup. A store that cannot be
/// read tells nothing, and must not keep a restored cluster from its work.
async fn check_original_is_gone(state: &SharedState) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let Some(settings) = catalog.backups.as_ref().filter(|own| own.is_on_hold) else {
        return Ok(());
    };
    let newest = timeout(LOOK_TIMEOUT, async { open(state, settings).await?.records(1).await });
    let Ok(Ok(newest)) = newest.await else { return Ok(()) };
    let Some(RecordName { ended_at, .. }) = newest.first() else { return Ok(()) };
    let age = Timestamp::now().duration_since(*ended_at).unsigned_abs();
    if *ended_at > settings.since && age < settings.age_max() {
        let message = format!(
            "the original seems to run: it has made a backup at {ended_at:.0}, which is after this \
             restore. Once you have stopped it for good, repeat this with --force"
        );
        return Err(ApiError::conflict(ErrorCode::Conflict, message));
    }
    Ok(())
}

/// The projects whose hold a request ends, which may name `only` one.
fn resumed_projects(catalog: &Catalog, only: Option<&str>) -> Vec<String> {
    let is_meant =
        |name: &&str| only.map_or(catalog.original_of(name).is_none(), |only| only == *name);
    catalog.projects_on_hold().filter(is_meant).map(String::from).collect()
}

/// The names of the subscriptions of a started branch that may have slots on their publishers. The
/// first copy of a table has a slot of its own, whatever its subscription's `slot_name` is.
async fn subscriptions_with_slots(
    state: &SharedState,
    branch: &Branch,
) -> Result<Vec<String>, ApiError> {
    const DATABASES: &str = "SELECT encode(namesend(datname), 'hex') FROM pg_database
        WHERE oid IN (SELECT subdbid FROM pg_subscription)";
    const WITH_SLOTS: &str = "SELECT encode(namesend(subname), 'hex') FROM pg_subscription
        WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND (subslotname <> '' OR oid IN
                (SELECT srsubid FROM pg_subscription_rel WHERE srsubstate IN ('i', 'd', 'f')))";
    let names = async |database: Option<String>, query: &str| {
        let task = Task::Sql { database, statements: vec![query.into()] };
        let rows = tasks::run(state, branch, &task).await?;
        Ok::<_, ApiError>(Vec::from_iter(
            rows.iter().flatten().flatten().map(|own| tasks::name_in(own)),
        ))
    };
    let mut all = Vec::new();
    for database in names(None, DATABASES).await? {
        all.extend(names(Some(database), WITH_SLOTS).await?);
    }
    Ok(all)
}

/// Those of any branch, for people. An endpoint that had no node is stopped again, since the nodes
/// may not have room for all. A crash in between leaves it running.
async fn subscriptions_of(state: &SharedState, branch: &Branch) -> Result<Vec<String>, ApiError> {
    let name = &branch.name;
    let asking = async {
        if branch.placement.is_stopped {
            endpoints::start(state, name, EndpointKind::Primary).await?;
        }
        let started = state.catalog.get().await?.same_branch(branch)?.clone();
        subscriptions_with_slots(state, &started).await
    };
    let names = asking.await;
    if branch.placement.is_stopped {
        endpoints::stop_again(state, branch).await?;
    } else if !branch.placement.should_run {
        endpoints::stop(state, name, EndpointKind::Primary).await?;
    }
    let names = names.map_err(|error| {
        let message = format!(
            "'{name}' may have subscriptions, which 'varve backup resume --force' passes over: \
             {error}"
        );
        ApiError { message, ..error }
    })?;
    Ok(names.iter().map(|own| format!("{own} on '{name}'")).collect())
}

/// Fails if subscriptions still have the slots of the original. They would go on where that has
/// left them. A disabled one counts too, since `DROP SUBSCRIPTION` would drop its slot.
async fn check_subscriptions(state: &SharedState, only: Option<&str>) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let projects = resumed_projects(&catalog, only);
    let projects = projects.iter().filter(|name| catalog.check_project(name).is_ok());
    let branches = projects.flat_map(|name| catalog.live_branches_of(name));
    // A backup does not tell which were awake. A first start detaches inherited subscriptions.
    let is_asked = |own: &&Branch| {
        !(own.is_followed || own.ephemeral || own.is_snapshot() || own.preparation.is_under_way())
            && own.generation > Generation(0)
    };
    let asking = Vec::from_iter(branches.filter(is_asked).map(|own| subscriptions_of(state, own)));
    let found = stream::iter(asking).buffered(STARTS_MAX).collect::<Vec<_>>().await;
    let found = found.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    if found.is_empty() {
        return Ok(());
    }
    let message = format!(
        "these subscriptions still have slots of their originals: {}. They would take changes away \
         from those, and miss what those have received since this copy was made. Drop those that \
         have not finished their first copy, while the hold keeps them from their publishers. For \
         the others, run ALTER SUBSCRIPTION … DISABLE and ALTER SUBSCRIPTION … SET (slot_name = \
         NONE), and later copy their tables anew. If the original is gone and nothing was \
         published in that time, add --force to 'varve backup resume'",
        found.join(", ")
    );
    Err(ApiError::conflict(ErrorCode::Conflict, message))
}

/// Ends the hold on what was restored. An endpoint that a crash keeps from its restart holds back
/// its subscriptions and jobs until its next start.
pub async fn resume(state: &SharedState, wanted: Resume) -> Result<Resumed, ApiError> {
    let Resume { project, force } = wanted;
    if !force {
        // One flag passes over both, so the caller has to hear of both.
        let original = check_original_is_gone(state).await;
        match (original, check_subscriptions(state, project.as_deref()).await) {
            (Err(one), Err(other)) => {
                return Err(ApiError { message: format!("{one}. Also, {other}"), ..one });
            }
            (one, other) => one.and(other)?,
        }
    }
    let end = |catalog: &mut Catalog| {
        project.iter().try_for_each(|name| catalog.check_project(name))?;
        let mut projects = resumed_projects(catalog, project.as_deref());
        projects.iter().for_each(|name| catalog.end_hold(name));
        projects.retain(|name| catalog.check_project(name).is_ok());

        let held = catalog.backups.as_mut().filter(|own| own.is_on_hold && project.is_none());
        let backups = held.is_some();
        if let Some(settings) = held {
            (settings.is_on_hold, settings.since) = (false, Timestamp::now());
        }
        Ok::<_, ApiError>(Resumed { projects, backups, warnings: vec![] })
    };
    let resumed = state.catalog.update(end).await?;

    state.update_view().await;
    let catalog = state.catalog.get().await?;
    let branches = resumed.projects.iter().flat_map(|name| catalog.live_branches_of(name));
    let awake = branches.filter(|branch| !branch.is_followed && job::is_awake(state, branch));
    let restarts = Vec::from_iter(awake.map(|branch| restart(state, &branch.name)));
    let mut warnings = stream::iter(restarts).buffered(STARTS_MAX).concat().await;
    if catalog.backups.as_ref().is_some_and(|own| own.is_on_hold) {
        let rest = "the backups stay on hold until 'varve backup resume' runs without --project \
                    and without VARVE_PROJECT";
        warnings.push(rest.into());
    }
    Ok(Resumed { warnings, ..resumed })
}

async fn restart(state: &SharedState, name: &str) -> Vec<String> {
    let errors = match Paused::stop(state, name).await {
        Ok(paused) => paused.start_as(state, name).await,
        Err(error) => vec![error],
    };
    let id = EndpointKind::Primary.process_id(name);
    errors.iter().map(|error| format!("{id} needs a restart: {error}")).collect()
}
