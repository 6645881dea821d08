//! Shows the copy of a running server as an operation. Its follower does the work, and its steps
//! are those of the project's import, so only a cancellation is stored as an operation.

use catalog::operation::{Failure, Operation, OperationState};
use catalog::project::Project;
use catalog::{Catalog, CatalogError};
use jiff::Timestamp;
use node::shared::state::SharedState;
use node::supervisor::workers::Output;
use wire::http::{ApiError, ErrorCode};
use wire::import::Progress;

use super::progress;
use crate::projects;

/// The id of the operation that shows the copy for `project`.
pub fn id_of(project: &Project) -> String {
    format!("import-{}", project.number)
}

fn is_copying(project: &Project) -> bool {
    project.import.as_ref().is_some_and(|own| own.source.is_some() && own.consistent.is_none())
}

fn progress_of(state: &SharedState, catalog: &Catalog, project: &str) -> Progress {
    progress::describe(state, catalog, project)
        .ok()
        .and_then(|info| info.progress)
        .unwrap_or_default()
}

fn describe(state: &SharedState, catalog: &Catalog, project: &Project) -> Option<Operation> {
    if catalog.operation(&id_of(project)).is_ok() && project.deleted_at.is_some() {
        return None;
    }
    let consistent = project.import.as_ref()?.consistent;
    let Progress { has_failed, trouble, .. } = progress_of(state, catalog, &project.name);
    let (state, ended_at) = match consistent {
        Some(end) => (OperationState::Done, Some(end.time)),
        None if !is_copying(project) => return None,
        None if project.deleted_at.is_some() => (OperationState::Cancelled, project.deleted_at),
        None if has_failed => (OperationState::Failed, Some(Timestamp::now())),
        None => (OperationState::Running, None),
    };
    let step = match &trouble {
        Some(trouble) if ended_at.is_none() => format!("copying the server: {trouble}"),
        _ => "copying the server".into(),
    };

    Some(Operation {
        id: id_of(project),
        kind: "import-server".into(),
        subject: project.name.clone(),
        created_at: project.created_at,
        ended_at,
        node_id: catalog.main_of(&project.name).and_then(|main| main.placement.node_id),
        steps: vec![step],
        steps_done: consistent.is_some().into(),
        state,
        failure: (state == OperationState::Failed)
            .then(|| Failure { message: trouble.unwrap_or_default(), exit_code: 1 }),
        ..Operation::default()
    })
}

/// The copies that have not succeeded, for as long as their projects exist.
pub fn unfinished(state: &SharedState, catalog: &Catalog) -> Vec<Operation> {
    let projects = catalog.projects.all().filter(|project| is_copying(project));
    projects.filter_map(|project| describe(state, catalog, project)).collect()
}

/// The copy with this id, also after its end.
pub fn find(state: &SharedState, catalog: &Catalog, id: &str) -> Option<Operation> {
    let mut imported = catalog.projects.all().filter(|project| project.import.is_some());
    describe(state, catalog, imported.find(|project| id_of(project) == id)?)
}

/// The copy with this id, if its cancellation has not got as far as to drop the source's slot.
pub fn half_cancelled(catalog: &Catalog, id: &str) -> Option<Operation> {
    let stored = catalog.operation(id).ok()?;
    let project = catalog.projects.get(&stored.subject)?;
    (id_of(project) == id && !catalog.is_purged(&project.name))
        .then(|| Operation { state: OperationState::CleaningUp, ..stored.clone() })
}

/// How far a copy is.
pub fn output(state: &SharedState, catalog: &Catalog, copy: &Operation) -> Output {
    let Progress { copied_bytes, total_bytes, .. } = progress_of(state, catalog, &copy.subject);
    Output { text: String::new(), next: 0, done_bytes: copied_bytes, total_bytes }
}

/// Deletes the project of a copy that has not succeeded, which also frees the source's WAL. A crash
/// in between leaves a deleted project with its slot, and a repeated request finishes the work.
pub async fn cancel(state: &SharedState, copy: Operation) -> Result<Operation, ApiError> {
    if matches!(copy.state, OperationState::Done | OperationState::Cancelled) {
        return Ok(copy);
    }
    let check = |catalog: &Catalog| match catalog.projects.get(&copy.subject) {
        Some(project) if id_of(project) == copy.id && is_copying(project) => Ok(()),
        _ => Err(CatalogError::NoOperation(copy.id.clone())),
    };
    let record = |catalog: &mut Catalog, warnings: &[String]| {
        check(catalog)?;
        catalog.operations.retain(|other| other.id != copy.id);
        catalog.add_operation(Operation {
            state: OperationState::Cancelled,
            ended_at: Some(Timestamp::now()),
            failure: None,
            result: serde_json::json!({ "warnings": warnings }),
            ..copy.clone()
        });
        Ok(())
    };

    match projects::delete_with(state, &copy.subject, true, record).await {
        // The copy has ended meanwhile.
        Err(error) if error.code == ErrorCode::OperationNotFound => {}
        outcome => drop(outcome?),
    }
    let catalog = state.catalog.get().await?;
    find(state, &catalog, &copy.id).map_or_else(|| Ok(catalog.operation(&copy.id)?.clone()), Ok)
}
