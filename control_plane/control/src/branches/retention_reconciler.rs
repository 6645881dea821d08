//! Makes the pageserver keep what [`retention`] computes. Callers hold the change lock.
//!
//! The catalog notes each timeline's retention once the pageserver has it, so timelines that are
//! right cost no request and stay asleep.
//!
//! # Crash story
//! An update has three steps: the catalog marks the retention as unknown, the pageserver receives
//! the new value, and the catalog records it. After a crash in between, the retention is unknown
//! and is sent again.
//!
//! A retention period is extended on the pageserver before the catalog promises it, and shortened
//! there only after the catalog has the shorter one (hazard H-S56). A crash therefore leaves too
//! much history, never too little, and the next [`reconcile`] corrects that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use catalog::branch::Retention;
use catalog::{Catalog, CatalogError};
use node::shared::state::SharedState;
use planner::decisions::branches::cluster_retention;
use planner::decisions::retention::{self, Updates};
use types::{HasCause as _, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

/// Longest wait for the newest catalog.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why updates have failed, by timeline.
type Failures = BTreeMap<TimelineId, ApiError>;

/// What the reconciler acts on. Tests put a model in the place of the cluster.
pub trait Backend {
    /// The catalog as of now.
    async fn catalog(&self) -> Result<Arc<Catalog>, ApiError>;
    /// Reads what other control planes have written.
    async fn refresh_catalog(&self) -> Result<(), ApiError>;
    /// Changes the catalog durably. `change` may be called again on a newer catalog.
    async fn update_catalog<T: Send>(
        &self,
        change: impl Fn(&mut Catalog) -> Result<T, ApiError> + Sync,
    ) -> Result<T, ApiError>;
    /// Gives the pageserver a timeline's retention, durably, unless it has one from a newer
    /// catalog.
    async fn set_retention(
        &self,
        id: TimelineId,
        retention: Retention,
        catalog_version: u64,
    ) -> Result<(), ApiError>;
}

impl Backend for SharedState {
    async fn catalog(&self) -> Result<Arc<Catalog>, ApiError> {
        self.catalog.get().await
    }

    async fn refresh_catalog(&self) -> Result<(), ApiError> {
        let read = bucket::within(&*self.bucket, STORE_TIMEOUT, self.catalog.catch_up()).await;
        read.map_err(|error| ApiError::unavailable(ErrorCode::ObjectStore, error.to_message()))?
    }

    async fn update_catalog<T: Send>(
        &self,
        change: impl Fn(&mut Catalog) -> Result<T, ApiError> + Sync,
    ) -> Result<T, ApiError> {
        self.catalog.update(change).await
    }

    async fn set_retention(
        &self,
        id: TimelineId,
        retention: Retention,
        catalog_version: u64,
    ) -> Result<(), ApiError> {
        let pageserver = self.pageserver_of(id).await?;
        let outcome = pageserver.set_history(id, retention.seconds, Some(catalog_version)).await;
        if !outcome.as_ref().is_err_and(|error| error.code == ErrorCode::OldCatalog) {
            return outcome;
        }

        self.refresh_catalog().await?;
        if self.catalog.get().await?.version > catalog_version {
            return outcome;
        }

        // There is no newer catalog: it was restored from a copy.
        pageserver.set_history(id, retention.seconds, None).await
    }
}

/// The cluster's retention period, in seconds: see [`cluster_retention`].
pub fn cluster_seconds(state: &SharedState) -> u64 {
    // The view may be a moment behind the roster.
    let mut view = state.node.view();
    view.roster = state.node.roster.get();
    cluster_retention(&view)
}

/// Gives all timelines the retention that the catalog asks for, as far as the pageserver takes it.
pub async fn reconcile(backend: &impl Backend, cluster_seconds: u64) -> Result<Failures, ApiError> {
    apply(backend, |catalog| retention::updates(catalog, cluster_seconds)).await
}

/// Sets the retention period of the branch `name`, and returns once it is in effect. Failures on
/// timelines outside the branch's lineage are not errors.
pub async fn set_period(
    backend: &impl Backend,
    name: &str,
    seconds: Option<u64>,
    cluster_seconds: u64,
) -> Result<(), ApiError> {
    let catalog = backend.catalog().await?;
    let branch = catalog.live_branch(name)?;
    let lineage: BTreeSet<TimelineId> =
        catalog.branches.lineage(branch).map(|timeline| timeline.timeline_id).collect();
    let set = |catalog: &mut Catalog| {
        catalog.change_branch(branch, |branch| branch.set_history(seconds)).map(drop)
    };
    change_periods(backend, &lineage, set, cluster_seconds).await
}

/// Sets the retention period of a further project, and returns once it is in effect.
pub async fn set_project_period(
    backend: &impl Backend,
    project: &str,
    seconds: u64,
    cluster_seconds: u64,
) -> Result<(), ApiError> {
    let catalog = backend.catalog().await?;
    let timelines = catalog.branches.of_project(project, "").map(|branch| branch.timeline_id);
    let set = |catalog: &mut Catalog| catalog.set_project_history(project, seconds);
    change_periods(backend, &timelines.collect(), set, cluster_seconds).await
}

/// Makes a change of the catalog that concerns the retention of `timelines`.
async fn change_periods(
    backend: &impl Backend,
    timelines: &BTreeSet<TimelineId>,
    set: impl Fn(&mut Catalog) -> Result<(), CatalogError> + Sync,
    cluster_seconds: u64,
) -> Result<(), ApiError> {
    let concerned = |mut updates: Updates| {
        updates.retain(|id, _| timelines.contains(id));
        updates
    };

    let extensions = |now: &Catalog| {
        let mut next = now.clone();
        // A change that has become impossible fails below.
        let _ = set(&mut next);
        concerned(retention::extensions(now, &next, cluster_seconds))
    };
    let extended: Vec<TimelineId> = extensions(&*backend.catalog().await?).into_keys().collect();
    all_done(apply(backend, extensions).await).map_err(not_changed)?;

    // Requests for the old period may still be on their way, also from other control planes. So
    // what was extended is sent once more, with the version that has the promise, and the
    // pageserver refuses all older ones from then on (hazard H-S81).
    let promise = |catalog: &mut Catalog| {
        for id in &extended {
            catalog.branches.change(*id, |timeline| timeline.note_retention(None));
        }
        Ok(set(catalog)?)
    };
    backend.update_catalog(promise).await?;

    all_done(
        apply(backend, |catalog| concerned(retention::updates(catalog, cluster_seconds))).await,
    )
    .map_err(only_noted)
}

/// The first step of changing the cluster's retention period: timelines that hold it as an explicit
/// number get the longer of the old and the new period.
pub async fn extend_for_cluster(
    backend: &impl Backend,
    seconds_now: u64,
    seconds_next: u64,
) -> Result<(), ApiError> {
    let longer = seconds_now.max(seconds_next);

    // A request for an earlier period may still be on its way, with the catalog's present version
    // (hazard H-S81).
    let catalog = backend.catalog().await?;
    if !retention::extensions(&catalog, &catalog, longer).is_empty() {
        backend.update_catalog(|_| Ok(())).await.map_err(not_changed)?;
    }

    let failures = apply(backend, |catalog| retention::extensions(catalog, catalog, longer))
        .await
        .map_err(not_changed)?;
    if let Some(error) = failures.values().find(|error| error.code == ErrorCode::StorageUnreachable)
    {
        return Err(not_changed(error.clone()));
    }

    // A timeline that follows only the cluster's period needs no update for a shorter one. If such
    // a timeline is damaged, it must not prevent freeing space in a full store.
    let catalog = backend.catalog().await?;
    let needed = retention::extensions(&catalog, &catalog, longer);
    let is_harmless = |id: &TimelineId| {
        seconds_next <= seconds_now && needed.get(id).is_none_or(|wanted| wanted.seconds.is_none())
    };
    let Some((id, error)) = failures.into_iter().find(|(id, _)| !is_harmless(id)) else {
        return Ok(());
    };

    let name = catalog.branches.get(id).map_or("", |timeline| timeline.name_for_users());
    let message = format!(
        "the branch '{name}' cannot be prepared for the new one, and has to be repaired or \
         deleted first: {error}"
    );
    Err(not_changed(ApiError { message, ..error }))
}

/// The last step of changing the cluster's retention period. A timeline that the pageserver refuses
/// merely keeps too much history, so it is reported as a problem and not as an error.
pub async fn finish_for_cluster(state: &SharedState) -> Result<(), ApiError> {
    match reconcile_and_report(state).await {
        Err(error) if error.code == ErrorCode::StorageUnreachable => Err(only_noted(error)),
        _ => Ok(()),
    }
}

/// As [`reconcile`]. Each failure is reported as a problem of the cluster until a later call
/// succeeds.
pub async fn reconcile_and_report(state: &SharedState) -> Result<(), ApiError> {
    let failures = reconcile(state, cluster_seconds(state)).await?;
    let catalog = state.catalog.get().await?;

    let mut names = BTreeSet::new();
    for (id, error) in &failures {
        let Some(name) = catalog.branches.get(*id).map(|timeline| timeline.name_for_users()) else {
            continue;
        };
        let message = format!(
            "the new retention period of '{name}' is not in effect yet. Varve keeps retrying: \
             {error}"
        );
        if state.problems.set(ProblemCode::HistoryPending, name, error.explain(message.clone())) {
            tracing::warn!("{message}");
        }
        names.insert(name);
    }
    for problem in state.problems.list() {
        if problem.code == ProblemCode::HistoryPending && !names.contains(problem.subject.as_str())
        {
            state.problems.clear(ProblemCode::HistoryPending, &problem.subject);
        }
    }
    all_done(Ok(failures))
}

/// Marks the retention as unknown in the catalog wherever `plan` has an update. Returns these
/// updates and the catalog's version.
///
/// The updates come from the newest catalog: an outdated one could shorten what another control
/// plane has promised since.
async fn begin(
    backend: &impl Backend,
    plan: impl Fn(&Catalog) -> Updates + Sync,
) -> Result<(Updates, u64), ApiError> {
    let marked_updates = |catalog: &Catalog| {
        let updates = plan(catalog);
        let is_marked = updates
            .keys()
            .filter_map(|id| catalog.branches.get(*id))
            .all(|timeline| timeline.history_pending);
        is_marked.then_some((updates, catalog.version))
    };

    // An update that keeps failing must not write a version of the catalog for each attempt.
    if marked_updates(&*backend.catalog().await?).is_some() {
        backend.refresh_catalog().await?;
        if let Some(updates) = marked_updates(&*backend.catalog().await?) {
            return Ok(updates);
        }
    }

    let mark = |catalog: &mut Catalog| {
        let updates = plan(catalog);
        for id in updates.keys() {
            catalog.branches.change(*id, |timeline| timeline.note_retention(None));
        }
        Ok((updates, catalog.version + 1))
    };
    backend.update_catalog(mark).await
}

/// Does the updates that `plan` finds in the catalog. One that the pageserver refuses does not stop
/// the others.
async fn apply(
    backend: &impl Backend,
    plan: impl Fn(&Catalog) -> Updates + Sync,
) -> Result<Failures, ApiError> {
    if plan(&*backend.catalog().await?).is_empty() {
        return Ok(Failures::new());
    }
    let (mut updates, catalog_version) = begin(backend, plan).await?;

    let catalog = backend.catalog().await?;
    let mut failures = Failures::new();
    let pageserver_of = |id| catalog.branches.get(id).map(|one| catalog.pageserver_of(one));
    for (id, retention) in &updates {
        if failures.contains_key(id) {
            continue;
        }
        let Err(error) = backend.set_retention(*id, *retention, catalog_version).await else {
            continue;
        };
        if error.code == ErrorCode::StorageUnreachable {
            // Each further request to that pageserver would wait as long, and all commands with
            // it: the caller holds the change lock.
            let later = updates.range(*id..).map(|(later, _)| *later);
            let same = later.filter(|later| pageserver_of(*later) == pageserver_of(*id));
            failures.extend(same.map(|later| (later, error.clone())));
            continue;
        }

        // The pageserver deletes a hidden timeline by itself once nothing stands on it.
        let is_hidden = catalog.branches.get(*id).is_none_or(|timeline| timeline.deleting);
        if !(is_hidden && matches!(error.status, StatusCode::NOT_FOUND | StatusCode::GONE)) {
            failures.insert(*id, error);
        }
    }

    updates.retain(|id, _| !failures.contains_key(id));
    let finish = |catalog: &mut Catalog| {
        // Another control plane may have sent other values since. Then these are sent again.
        if catalog.version != catalog_version {
            return Ok(());
        }

        for (id, retention) in &updates {
            catalog.branches.change(*id, |timeline| timeline.note_retention(Some(*retention)));
        }
        Ok(())
    };
    if !updates.is_empty() {
        backend.update_catalog(finish).await?;
    }

    Ok(failures)
}

/// The first failure, if there is one.
fn all_done(outcome: Result<Failures, ApiError>) -> Result<(), ApiError> {
    outcome?.into_values().next().map_or(Ok(()), Err)
}

fn not_changed(error: ApiError) -> ApiError {
    ApiError { message: format!("the retention period is unchanged: {error}"), ..error }
}

/// Adds to an error that the catalog, or the cluster's configuration, has the new retention period
/// nevertheless.
fn only_noted(error: ApiError) -> ApiError {
    ApiError {
        message: format!(
            "the new retention period is saved, and takes effect only once the pageserver has it: \
             {error}"
        ),
        ..error
    }
}

#[cfg(test)]
mod tests;
