//! Retention periods: how far back history reaches, in the whole cluster and in single branches.
//! `retention` turns them into what each timeline keeps.
//!
//! The cluster's period is part of the pageserver's configuration in `cluster.toml`, so that it
//! applies from the moment the pageserver starts. A crash between changing the file and restarting
//! the pageserver leaves the old period until the next `varve up`. A branch's period is in the
//! catalog. Either way, the caller gets its answer only once the new period is in effect.

use std::time::Duration;

use catalog::roles::{PAGESERVER, Role};
use node::directory::cluster::history_in;
use node::shared::blocking::{self, internal};
use node::shared::node::Node;
use node::shared::state::SharedState;
use node::supervisor::process_start;
use node::supervisor::storage_roles::{self, StorageRole};
use serde::{Deserialize, Serialize};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::History;

use crate::branches::{branch_reconciler, retention_reconciler};

/// Longest retention period, lease or lifetime of a branch: a hundred years, with which no date
/// overflows.
pub const SECONDS_MAX: u64 = 36_525 * 24 * 3600;
/// Longest that the pageserver may take to stop before it is killed; killing it loses nothing.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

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

/// The retention period with which the pageserver was last started.
pub fn of_cluster(state: &SharedState) -> Result<Period, ApiError> {
    if state.node.is_some() {
        return Ok(Period { seconds: state.history_seconds().map_err(internal)? });
    }

    let configuration =
        process_start::last_configuration(&state.cluster, PAGESERVER).map_err(internal)?;
    Ok(Period { seconds: history_in(&configuration.unwrap_or_default()) })
}

/// Sets the retention period of all branches that have none of their own.
pub async fn set_for_cluster(state: &SharedState, period: Period) -> Result<Period, ApiError> {
    check_seconds(Some(period.seconds))?;
    let _changing = state.change_lock.lock().await;
    let has_data = state.catalog.exists().await;
    if has_data {
        state.catalog.refresh().await?;
        retention_reconciler::extend_for_cluster(
            state,
            retention_reconciler::cluster_seconds(state)?,
            period.seconds,
        )
        .await?;
    }

    if let Some(node) = &state.node {
        set_in_roster(node, period.seconds).await?;
    } else {
        state.cluster.set_history(period.seconds).map_err(internal)?;
        apply_to_pageserver(state).await?;
    }

    if has_data {
        retention_reconciler::finish_for_cluster(state).await?;
    }
    of_cluster(state)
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
        (view.reports.get(&view.roster.pageserver?)?.history_seconds == Some(seconds)).then_some(())
    });
    let late = |_| {
        ApiError::unavailable(
            ErrorCode::StorageUnreachable,
            "the new retention period is saved, and takes effect once a pageserver runs",
        )
    };
    tokio::time::timeout(STOP_TIMEOUT, counts).await.map_err(late)
}

/// Restarts the pageserver if its retention period differs from the one in `cluster.toml`. Needs
/// the change lock.
pub async fn apply_to_pageserver(state: &SharedState) -> Result<(), ApiError> {
    let settings = state.cluster.current_settings().map_err(internal)?;
    let stopping = state.process_lock(PAGESERVER).lock_owned().await;
    if history_in(&settings.configuration.pageserver) == of_cluster(state)?.seconds {
        return Ok(());
    }

    // Do not stop the pageserver if it could not start again.
    process_start::check_configuration::<pageserver::Config>(
        &state.cluster,
        Role::Pageserver,
        PAGESERVER,
    )
    .map_err(internal)?;
    state.catalog.refresh().await?;

    let processes = state.processes.clone();
    blocking::run(move || processes.stop(PAGESERVER, STOP_TIMEOUT)).await?;
    drop(stopping);

    storage_roles::start_all(
        state,
        &[StorageRole::Pageserver(state.cluster.settings.pageserver.clone())],
    )
    .await
}

/// A branch's retention period, and the oldest moment that can be read.
pub async fn of_branch(state: &SharedState, name: &str) -> Result<History, ApiError> {
    let id = state.catalog.get().await?.live_branch(name)?.timeline_id;
    state.storage.history(id).await
}

/// Sets a branch's retention period, or makes it follow the cluster's. This also applies to the
/// timelines that the branch had before it was restored.
pub async fn set_for_branch(
    state: &SharedState,
    name: &str,
    seconds: Option<u64>,
) -> Result<History, ApiError> {
    check_seconds(seconds)?;
    let _changing = state.change_lock.lock().await;
    branch_reconciler::complete(state, state.catalog.get().await?.live_branch(name)?.timeline_id)
        .await?;

    let outcome = retention_reconciler::set_period(
        state,
        name,
        seconds,
        retention_reconciler::cluster_seconds(state)?,
    )
    .await;
    // What a failure has left is finished or undone in the background.
    state.reconciler_wakeup.notify_one();
    outcome?;

    of_branch(state, name).await
}
