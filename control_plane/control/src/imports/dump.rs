//! What the worker that restores a dump asks of the control plane.

use std::collections::BTreeSet;

use catalog::Catalog;
use catalog::project::{Limits, Project};
use compute_ctl::NewSystem;
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::TimelineId;
use wire::http::ApiError;

use super::find;
use crate::branches::{history, initdb};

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
