//! What the worker that restores a dump asks of the control plane.

use std::collections::BTreeSet;

use catalog::Catalog;
use catalog::import::Import;
use catalog::project::{Limits, Project};
use compute_ctl::NewSystem;
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::TimelineId;
use wire::http::{ApiError, ErrorCode};

use super::find;
use crate::branches::{history, initdb};

/// The catalog keeps this many names of objects that a dump has left out.
const LEFT_OUT_MAX: usize = 1000;
/// An error names this many of them.
const NAMED_MAX: usize = 10;

/// A command begins to restore a dump.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restoring {
    /// See [`catalog::import::Import::restorer`].
    pub restorer: u32,
    /// The one that it replaces.
    pub previous: Option<u32>,
}

/// The end of the import of a dump.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restored {
    /// The database that it has made.
    pub database: String,
    /// See [`catalog::import::Import::restorer`].
    #[serde(default)]
    pub restorer: Option<u32>,
}

/// What the trial of a dump could not make.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeftOut {
    /// Their kinds, names and databases.
    pub objects: BTreeSet<String>,
}

/// A worker wants an empty `main`. See [`Catalog::restart_dump`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restart {
    /// That worker.
    pub restoring: Restoring,
    /// The first database, if the worker sends files.
    pub database: Option<String>,
}

/// Where a dump can be restored.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// In a Postgres of the worker's, whose files are then imported.
    Local {
        /// What that Postgres begins with.
        system: NewSystem,
        /// The number of the project, by which it is isolated.
        number: u32,
        /// The extensions that the project allows.
        extensions: BTreeSet<String>,
    },
    /// Only in the project's own Postgres, for this reason.
    Project(String),
}

/// Where the dump of the project `name` can be restored, as far as the catalog can tell.
pub fn place(catalog: &Catalog, name: &str) -> Result<Place, ApiError> {
    let (_, main) = find(catalog, name)?;
    let project = catalog.live_project(name)?;
    let limits = Limits { branches: None, connections: None, ..project.system.limits };
    if !limits.is_empty() {
        return Ok(Place::Project("only that keeps to the project's limits".into()));
    }
    let (Some(password), true) = (&main.password, main.is_unused_by_clients()) else {
        return Ok(Place::Project("that has run already".into()));
    };

    // The dump makes the database.
    let without_database = Project { database: None, ..project.clone() };
    let system = NewSystem {
        major: project.system.postgres_version,
        system_id: project.system.system_id,
        data_checksums: project.origin.data_checksums,
        first_sql: initdb::owner_sql(&without_database, &password.verifier),
    };
    Ok(Place::Local { system, number: project.number, extensions: project.extensions.clone() })
}

/// Gives the `main` of `project` an empty timeline. The request can be repeated.
pub async fn restart(state: &SharedState, project: &str, new: Restart) -> Result<(), ApiError> {
    let Restart { restoring: Restoring { restorer, previous }, database } = new;
    let _changing = state.locks.project(project).await;
    let id = TimelineId(rand::random());
    let change = |catalog: &mut Catalog| {
        if find(catalog, project)?.0.restorer != Some(restorer) {
            catalog.restart_dump(project, (previous, restorer), id, database.as_deref())?;
        }
        Ok(())
    };
    state.catalog.update(change).await
}

/// Records which `objects` the dump of `project` leaves out, before it copies a row.
pub async fn note_left_out(
    state: &SharedState,
    project: &str,
    objects: BTreeSet<String>,
) -> Result<(), ApiError> {
    let change = |catalog: &mut Catalog| {
        check_accepted(catalog, project, &objects)?;
        let left_out = Vec::from_iter(objects.iter().take(LEFT_OUT_MAX).cloned());
        let import = find(catalog, project)?.0.clone();
        if import.consistent.is_some() || import.left_out == left_out {
            return Ok(false);
        }
        catalog.change_project(project, |own| own.import = Some(Import { left_out, ..import }))?;
        Ok::<_, ApiError>(true)
    };
    state.catalog.update_if(change).await.map(drop)
}

/// A refresh that only repeats the last import may leave out no more than that one did, since
/// nobody may read its output.
fn check_accepted(catalog: &Catalog, copy: &str, all: &BTreeSet<String>) -> Result<(), ApiError> {
    let Some(refresh) = catalog.refresh_with_copy(copy) else { return Ok(()) };
    let accepted = &find(catalog, &refresh.subject)?.0.left_out;
    // What follows the last name of a full list is not known.
    let is_known = |one: &&String| accepted.len() < LEFT_OUT_MAX || Some(*one) <= accepted.last();
    let new = all.iter().filter(is_known).filter(|one| accepted.binary_search(one).is_err());
    let new = Vec::from_iter(new.map(String::as_str));
    if new.is_empty() || !catalog::refresh::repeats_import(&refresh.parameters) {
        return Ok(());
    }

    let message = format!(
        "the source has further objects that cannot be made here ({}): {}. Install what they need, \
         or repeat the refresh with --skip-unsupported added, to leave them out too",
        new.len(),
        new[..new.len().min(NAMED_MAX)].join(", "),
    );
    Err(ApiError::conflict(ErrorCode::PostgresRefused, message))
}

/// Records that a dump is restored in the `main` of `project`.
pub async fn end(state: &SharedState, project: &str, restored: Restored) -> Result<(), ApiError> {
    let Restored { database, restorer } = restored;
    let main = find(&*state.catalog.get().await?, project)?.1.clone();
    let end = Some((main.timeline_id, history::position_at(state, &main, None).await?.lsn));
    let note = |catalog: &mut Catalog| {
        Ok(catalog.end_dump(project, restorer, &database, end, Timestamp::now())?)
    };
    state.catalog.update(note).await
}
