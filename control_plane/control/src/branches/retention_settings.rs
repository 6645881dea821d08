//! Retention periods: how far back history reaches, in a project and in single branches.
//! `retention` turns them into what each timeline keeps.
//!
//! The first project's period is the cluster's. It is in the roster, and the pageserver's node
//! restarts the pageserver when it changes. Where `cluster.toml` has the period too, that file is
//! changed first, and `varve up` copies it into the roster. All other periods are in the catalog.
//! Either way, the caller gets its answer only once the new period is in effect.

use std::time::Duration;

use catalog::{Catalog, DEFAULT_PROJECT, branch_name};
use node::directory::cluster::history_in;
use node::shared::blocking::internal;
use node::shared::node::Node;
use node::shared::state::SharedState;
use types::PageserverId;

use serde::{Deserialize, Serialize};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::History;

use crate::branches::{branch_reconciler, retention_reconciler};

/// Longest retention period, lease or lifetime of a branch: a hundred years, with which no date
/// overflows.
pub const SECONDS_MAX: u64 = 36_525 * 24 * 3600;
/// Longest wait for the pageserver to run with a new period.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// A length of time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Period {
    /// In seconds: at least one, at most a hundred years.
    pub seconds: u64,
}

/// Refuses a length of time that must be a mistake.
pub fn check_seconds(seconds: Option<u64>) -> Result<(), ApiError> {
    let Some(seconds) = seconds.filter(|seconds| !(1..=SECONDS_MAX).contains(seconds)) else {
        return Ok(());
    };
    Err(ApiError::bad_request(
        ErrorCode::DurationInvalid,
        format!("{seconds} seconds cannot be used: give between one second and a hundred years"),
    ))
}

/// The cluster's retention period.
pub fn of_cluster(state: &SharedState) -> Period {
    Period { seconds: state.node.roster.get().history_seconds }
}

/// A project's retention period.
pub fn of_project(state: &SharedState, catalog: &Catalog, project: &str) -> Period {
    let own =
        catalog.projects.get(project).map(|project| Period { seconds: project.history_seconds });
    own.unwrap_or_else(|| of_cluster(state))
}

/// Sets the retention period of all branches of a project that have none of their own.
pub async fn set_for_project(
    state: &SharedState,
    project: &str,
    period: Period,
) -> Result<Period, ApiError> {
    check_seconds(Some(period.seconds))?;
    if project == DEFAULT_PROJECT {
        let _changing = state.locks.all().await;
        branch_reconciler::pin_new_branches(state, project).await;
        change_for_cluster(state, period.seconds).await?;
        return Ok(of_cluster(state));
    }

    let _changing = state.locks.project(project).await;
    branch_reconciler::pin_new_branches(state, project).await;
    let _telling = state.locks.retention.lock().await;
    let cluster_seconds = retention_reconciler::cluster_seconds(state);
    retention_reconciler::set_project_period(state, project, period.seconds, cluster_seconds)
        .await?;
    Ok(period)
}

/// Puts the period in `cluster.toml` into effect, if people may edit it there. Needs the locks of
/// all projects.
pub async fn adopt_from_file(state: &SharedState) -> Result<(), ApiError> {
    let seconds =
        history_in(&state.cluster.current_settings().map_err(internal)?.configuration.pageserver);
    if state.profile().has_retention_in_file && seconds != of_cluster(state).seconds {
        change_for_cluster(state, seconds).await?;
    }
    Ok(())
}

async fn change_for_cluster(state: &SharedState, seconds: u64) -> Result<(), ApiError> {
    let _telling = state.locks.retention.lock().await;
    let has_data = state.catalog.exists().await;
    if has_data {
        state.catalog.refresh().await?;
        retention_reconciler::extend_for_cluster(
            state,
            retention_reconciler::cluster_seconds(state),
            seconds,
        )
        .await?;
    }

    if state.profile().has_retention_in_file {
        state.cluster.check_edits().map_err(internal)?;
        state.cluster.set_history(seconds).map_err(internal)?;
    }
    set_in_roster(&state.node, seconds).await?;

    if has_data {
        retention_reconciler::finish_for_cluster(state).await?;
    }
    Ok(())
}

/// Writes the period to the roster, and waits until it is in effect. The node that runs the
/// pageserver restarts it when it reads the change.
async fn set_in_roster(node: &Node, seconds: u64) -> Result<(), ApiError> {
    let set = node.roster.update(|roster| {
        roster.history_seconds = seconds;
        Ok(())
    });
    set.await.map_err(internal)?;

    let counts = node.until(|view| {
        (view.pageserver(PageserverId::FIRST)?.history_seconds == Some(seconds)).then_some(())
    });
    let late = |_| {
        ApiError::unavailable(
            ErrorCode::StorageUnreachable,
            "the new retention period is saved, and takes effect once a pageserver runs",
        )
    };
    tokio::time::timeout(RESTART_TIMEOUT, counts).await.map_err(late)
}

/// A branch's retention period, and the oldest moment that can be read.
pub async fn of_branch(state: &SharedState, name: &str) -> Result<History, ApiError> {
    let catalog = state.catalog.get().await?;
    let branch = catalog.live_branch(name)?;
    catalog.check_imported(branch)?;
    super::history::extent(state, &catalog, branch).await
}

/// Sets a branch's retention period, or makes it follow its project's. This also applies to the
/// timelines that the branch had before it was restored.
pub async fn set_for_branch(
    state: &SharedState,
    name: &str,
    seconds: Option<u64>,
) -> Result<History, ApiError> {
    check_seconds(seconds)?;
    let _changing = state.locks.project(branch_name::project(name)).await;
    branch_reconciler::complete(state, state.catalog.get().await?.live_branch(name)?.timeline_id)
        .await?;

    branch_reconciler::pin_new_branches(state, branch_name::project(name)).await;
    let _telling = state.locks.retention.lock().await;
    // The planner finishes or undoes what a failure leaves.
    retention_reconciler::set_period(
        state,
        name,
        seconds,
        retention_reconciler::cluster_seconds(state),
    )
    .await?;

    of_branch(state, name).await
}
