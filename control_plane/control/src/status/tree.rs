//! All branches of a project with what a picture of them needs. This wakes none of them.

use catalog::Catalog;
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};

use crate::branches::retention_settings;
use crate::imports::{self, ImportInfo};

/// What an endpoint is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// It accepts connections.
    Running,
    /// It should run, and does not yet.
    Starting,
    /// Its next client starts it.
    Asleep,
    /// Only a command starts it.
    Stopped,
}

/// One branch.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TreeEntry {
    /// Its name.
    pub name: String,
    /// The branch that it was made from, unless that is deleted.
    pub parent: Option<String>,
    /// When it was made.
    #[schema(value_type = String)]
    pub created_at: Timestamp,
    /// The moment of its parent that it was made from, as far as that is known as a time.
    #[schema(value_type = String)]
    pub branched_at: Timestamp,
    /// When it was last restored or reset.
    #[schema(value_type = Option<String>)]
    pub restored_at: Option<Timestamp>,
    /// When it is deleted automatically.
    #[schema(value_type = Option<String>)]
    pub expires_at: Option<Timestamp>,
    /// Its retention period.
    pub history_seconds: u64,
    /// What its own timeline takes in the object store, as measured last; absent before that.
    pub stored_bytes: Option<u64>,
    /// Whether it is protected.
    pub protected: bool,
    /// Whether it was made without the rows of its parent.
    pub schema_only: bool,
    /// Present while it holds the WAL of a server elsewhere, and cannot be written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<ImportInfo>,
    /// What its primary is doing.
    pub state: Activity,
}

/// What an endpoint is doing.
pub fn activity(state: &SharedState, branch: &Branch, kind: EndpointKind) -> Activity {
    if !branch.placement(kind).should_run {
        return if branch.is_startable_by_clients(kind) {
            Activity::Asleep
        } else {
            Activity::Stopped
        };
    }
    match state.node.view().endpoint(branch, kind) {
        Some(report) if report.is_asleep => Activity::Asleep,
        Some(report) if report.boot_id.is_some() => Activity::Running,
        _ => Activity::Starting,
    }
}

/// The branches of a project by name, without views of the past.
pub async fn of_project(state: &SharedState, catalog: &Catalog, project: &str) -> Vec<TreeEntry> {
    let period = retention_settings::of_project(state, catalog, project).seconds;
    let stored = |branch| Some(state.meter.lock().as_ref()?.of_branch(branch)?.0);

    let branches = catalog.live_branches_of(project).filter(|branch| !branch.ephemeral);
    let entries = branches.map(|branch| TreeEntry {
        name: branch.short_name().into(),
        parent: catalog.branches.parent(branch).map(|parent| parent.short_name().into()),
        created_at: branch.created_at,
        branched_at: branch.branched_at.unwrap_or(branch.created_at),
        restored_at: branch.restored_at,
        expires_at: branch.expires_at,
        history_seconds: branch.history_seconds.unwrap_or(period),
        stored_bytes: stored(branch),
        protected: branch.protected,
        schema_only: branch.is_schema_only(),
        import: branch
            .is_followed
            .then(|| imports::progress::describe(state, catalog, project).ok())
            .flatten(),
        state: activity(state, branch, EndpointKind::Primary),
    });
    entries.collect()
}
