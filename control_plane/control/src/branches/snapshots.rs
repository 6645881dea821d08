//! Makes, lists and deletes [snapshots](catalog::snapshot), and keeps their schedules.
//!
//! # Crash story
//! A snapshot is made and deleted as a branch is. What a schedule asks for follows from the
//! snapshots that exist, so the next round does what one has left undone.

use std::time::Duration;

use catalog::branch::{Branch, Placement, Schedule};
use catalog::feature_level::FeatureLevel;
use catalog::roles::EndpointKind;
use catalog::snapshot::{self, HISTORY_SECONDS, Work};
use catalog::{Catalog, branch_name};
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::Lsn;
use wire::http::{ApiError, ErrorCode};

use crate::branches::{self, Deleted, Extras, NewBranch, Sort};

/// How often the schedules are looked at.
const PERIOD: Duration = Duration::from_secs(10);

/// What a new snapshot should be.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshot {
    /// Its name, by the rule for branches.
    pub name: String,
    /// The branch of which it is taken; `main` if absent.
    #[serde(default)]
    pub branch: Option<String>,
    /// An LSN or an RFC 3339 time; the present if absent.
    #[serde(default)]
    pub at: Option<String>,
    /// It is deleted after this number of seconds; never if absent.
    #[serde(default)]
    pub expires_seconds: Option<u64>,
}

/// One snapshot.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Snapshot {
    /// Its name. With `@` before it, that is a moment wherever one is asked for.
    pub name: String,
    /// The branch of which it was taken, unless that is deleted.
    pub branch: Option<String>,
    /// Its position in the WAL of that branch.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// Its moment. If it was given as an LSN, this is when it was made.
    #[schema(value_type = String)]
    pub at: Timestamp,
    /// When it is deleted automatically.
    #[schema(value_type = Option<String>)]
    pub expires_at: Option<Timestamp>,
    /// Whether a schedule has made it, and will delete it.
    pub scheduled: bool,
}

/// A snapshot as the API shows it.
pub fn describe(catalog: &Catalog, snapshot: &Branch) -> Snapshot {
    Snapshot {
        name: snapshot.snapshot_name().into(),
        branch: catalog.branches.parent(snapshot).map(|parent| parent.short_name().into()),
        lsn: snapshot.start_lsn,
        at: snapshot.branched_at.unwrap_or(snapshot.created_at),
        expires_at: snapshot.expires_at,
        scheduled: snapshot.is_scheduled,
    }
}

/// The snapshots of a project, the oldest first.
pub fn list(catalog: &Catalog, project: &str) -> Vec<Snapshot> {
    let mut all = Vec::from_iter(catalog.snapshots_of(project).map(|one| describe(catalog, one)));
    all.sort_by_key(|one| one.at);
    all
}

/// Makes a snapshot, and returns once its pages are kept.
pub async fn create(
    state: &SharedState,
    project: &str,
    new: NewSnapshot,
) -> Result<Branch, ApiError> {
    create_as(state, project, new, Sort::Snapshot).await
}

async fn create_as(
    state: &SharedState,
    project: &str,
    new: NewSnapshot,
    sort: Sort,
) -> Result<Branch, ApiError> {
    state.require_level(FeatureLevel::BACKUPS)?;
    let absent = Placement { is_stopped: true, is_removed: true, ..Placement::default() };
    let endpoints = [(EndpointKind::Primary, (absent, Default::default()))].into();
    let new = NewBranch {
        name: snapshot::full_name(project, &new.name),
        from: new.branch,
        at: new.at,
        history_seconds: Some(HISTORY_SECONDS),
        expires_seconds: new.expires_seconds,
        without_script: true,
        extras: Extras { sort, endpoints, ..Extras::default() },
        ..NewBranch::default()
    };
    Ok(branches::create(state, project, &new, true).await?.branch)
}

/// Deletes a snapshot. Branches that were made from it stay.
pub async fn delete(state: &SharedState, project: &str, name: &str) -> Result<Deleted, ApiError> {
    let name = state.catalog.get().await?.snapshot(project, name)?.name.clone();
    branches::delete(state, &name, true).await
}

/// Sets how many snapshots of a branch are made and kept. Those of an empty `schedule` stay.
pub async fn set_schedule(
    state: &SharedState,
    name: &str,
    schedule: Schedule,
) -> Result<Schedule, ApiError> {
    state.require_level(FeatureLevel::BACKUPS)?;
    let set = |catalog: &mut Catalog| {
        let seen = catalog.live_branch(name)?.clone();
        if seen.ephemeral {
            let message = format!("'{name}' is only a temporary view of the past");
            return Err(ApiError::conflict(ErrorCode::BranchIsEphemeral, message));
        }
        state.raise_format(catalog, catalog::backup::FORMAT_WITH_BACKUPS)?;
        catalog.change_branch(&seen, |branch| branch.snapshot_schedule = schedule)?;
        Ok(schedule)
    };
    state.catalog.update(set).await
}

/// Keeps all schedules, on the node in control. Never returns.
pub(crate) async fn run(state: &SharedState) {
    let mut job = state.jobs.add("make and delete scheduled snapshots", PERIOD);
    loop {
        job.round(Box::pin(keep_schedules(state))).await;
    }
}

/// One branch that fails holds up no other.
async fn keep_schedules(state: &SharedState) -> anyhow::Result<()> {
    let Some(catalog) = state.node.view().catalog else { return Ok(()) };
    let mut outcome = Ok(());
    for work in catalog.snapshot_work(Timestamp::now()) {
        let (name, done) = match work {
            Work::Create(branch, name) => {
                let new = NewSnapshot { name, branch: Some(branch.clone()), ..Default::default() };
                let project = branch_name::project(&branch);
                let made = create_as(state, project, new, Sort::ScheduledSnapshot).await;
                (branch, made.map(drop))
            }
            Work::Delete(name) => {
                (name.clone(), branches::delete(state, &name, true).await.map(drop))
            }
        };
        outcome = outcome
            .and(done.map_err(|error| anyhow::Error::from(error).context(format!("'{name}'"))));
    }
    outcome
}
