//! Gives the `main` of a further project its first data, when the project is first used.
//!
//! # Crash story
//! The catalog has the timeline's id and the system identifier from the start. The pageserver takes
//! one import under that id, whole or not at all. A later attempt, also by another node, finds it
//! there and goes on with it. Then one put makes the branch an incomplete one like any other.

use std::path::PathBuf;
use std::time::Duration;

use axum::http::StatusCode;
use catalog::Catalog;
use catalog::branch::{Branch, Retention, Stage};
use catalog::project::Project;
use node::directory::postgres;
use node::directory::settings::postgres_for;
use node::processes::api_client::{ApiClient, CallError};
use node::shared::blocking;
use node::shared::state::SharedState;
use serde::de::IgnoredAny;
use types::{Major, NodeId, PageserverId, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::safekeeper::Boundary;

use crate::branches::initdb;

/// Longest that another node may take to make the first data.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for a new pageserver to be placed and started.
const PAGESERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes the first data of the timeline `id`, if it [has none](Stage::Empty). A node that lacks the
/// project's major asks one that has it. Needs the lock of the project.
pub async fn make(state: &SharedState, id: TimelineId) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let Some(main) = catalog.branches.get(id).filter(|main| main.stage == Stage::Empty) else {
        return Ok(());
    };
    catalog.check_imported(main)?;

    let major = catalog.system_of(main).postgres_version;
    let missing = match find_postgres(state, major).await {
        Ok(postgres_dir) => return import(state, &catalog, main, postgres_dir).await,
        Err(missing) => missing,
    };

    let other = nodes_with(state, major).into_iter().find(|other| *other != state.node.id());
    let address = other.and_then(|other| state.node.routes_to_apis.lock().get(&other).cloned());
    let api = ApiClient::new(&address.ok_or(missing)?, &state.cluster, TIMEOUT);
    let path = format!("/v1/projects/{}/storage", main.project());
    api.post::<IgnoredAny>(&path, &()).await.map_err(|error| match error {
        refusal if refusal.has_code(ErrorCode::ProjectInvalid) => {
            ApiError::bad_request(ErrorCode::ProjectInvalid, refusal.to_string())
        }
        CallError::Refused { status, body } => ApiError::new(status, ErrorCode::Storage, body),
        other => ApiError::unavailable(ErrorCode::StorageUnreachable, other.to_string()),
    })?;
    state.catalog.catch_up().await
}

/// This machine's installation of `major`.
pub async fn find_postgres(state: &SharedState, major: Major) -> Result<PathBuf, ApiError> {
    let cluster = state.cluster.clone();
    let find = move || {
        Ok(postgres::check(&postgres_for(&cluster.current_settings()?, major)?, Some(major))?.dir)
    };
    let missing = |error: ApiError| ApiError::conflict(ErrorCode::PostgresMissing, error.message);
    blocking::run(find).await.map_err(missing)
}

/// The nodes that answer, and could run an endpoint of `major`.
pub fn nodes_with(state: &SharedState, major: Major) -> Vec<NodeId> {
    let view = state.node.view();
    let has_it = |id: &NodeId| view.reports[id].majors.iter().flatten().any(|own| *own == major);
    view.reports.keys().copied().filter(|id| has_it(id) && view.can_call(*id)).collect()
}

async fn import(
    state: &SharedState,
    catalog: &Catalog,
    main: &Branch,
    postgres_dir: PathBuf,
) -> Result<(), ApiError> {
    let id = main.timeline_id;
    let pageserver = state.storage.pageserver_of(catalog, main);
    await_pageserver(state, pageserver.id).await;
    let start = match pageserver.applied_wal(id).await {
        Ok(applied) => Boundary { lsn: applied.lsn, prev_record_lsn: applied.prev_record_lsn },
        Err(error) if error.status == StatusCode::NOT_FOUND => {
            let project = catalog.live_project(main.project())?.clone();
            let tar = data_directory(state, postgres_dir, project, main).await?;
            let imported = pageserver.import(id, tar.into()).await?;
            Boundary { lsn: imported.lsn, prev_record_lsn: imported.prev_record_lsn }
        }
        Err(error) => return Err(error),
    };

    // The planner would do this too, but can record it only while the catalog stands still.
    let seconds = main.period();
    let has_retention = pageserver.set_history(id, seconds, Some(catalog.version)).await.is_ok();
    let note = |catalog: &mut Catalog| {
        let is_unchanged = catalog.branches.get(id) == Some(main);
        catalog.note_first_data(id, start);
        if has_retention && is_unchanged {
            catalog.branches.change(id, |main| main.note_retention(Some(Retention { seconds })));
        }
        Ok(())
    };
    state.catalog.update(note).await
}

/// Waits for a pageserver that is being started for its first project. If it does not come, the
/// next call says so.
async fn await_pageserver(state: &SharedState, id: PageserverId) {
    state.update_view().await;
    let answers = state.node.until(|view| view.has_pageserver(id).then_some(()));
    let _ = tokio::time::timeout(PAGESERVER_TIMEOUT, answers).await;
}

async fn data_directory(
    state: &SharedState,
    postgres_dir: PathBuf,
    project: Project,
    main: &Branch,
) -> Result<Vec<u8>, ApiError> {
    let password = main.password.clone();
    let password = password.ok_or_else(|| ApiError::internal("the project has no password"))?;
    let cluster = state.cluster.clone();
    let turn = state.process_lock("initdb").lock_owned().await;
    let has_locale = project.origin.locale.is_some();
    let making = blocking::run(move || {
        let _turn = turn;
        Ok(initdb::for_project(&cluster, &postgres_dir, &project, &password.verifier))
    });
    making.await?.map_err(|error| {
        if !has_locale || !error.is::<initdb::Refused>() {
            return blocking::internal(error);
        }
        let message = format!("{error:#}\nInstall the locale: 'locale -a' shows all");
        ApiError::bad_request(ErrorCode::ProjectInvalid, message)
    })
}
