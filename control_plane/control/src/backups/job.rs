//! Makes the backups that are due, on the node in control.
//!
//! # Crash story
//! The catalog hears of a backup after its record is stored. If that is lost, the next backup is
//! made at once, and has next to nothing to copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use backup::{BackupError, Made, NodeKeys, Progress, Repository, Request};
use catalog::Catalog;
use catalog::backup::{Backups, LastBackup};
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use jiff::Timestamp;
use node::directory::password::PasswordKey;
use node::public::authority;
use node::shared::state::{BackupAttempt, SharedState};
use tokio::time::{Instant, sleep};
use types::{Lsn, TimelineId};
use wire::http::ApiError;
use wire::problems::ProblemCode;

use super::{open, repair};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest pause after a backup that has failed.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// How much the catalog keeps of what a backup could not copy.
const FAILURES_MAX: usize = 10;

/// Whether the primary of `branch` runs, or may.
pub fn is_awake(state: &SharedState, branch: &Branch) -> bool {
    let kind = EndpointKind::Primary;
    branch.placement(kind).node_id.is_some()
        && !state.node.view().endpoint(branch, kind).is_some_and(|report| report.is_asleep)
}

struct Running<'a>(&'a SharedState);

#[async_trait]
impl backup::Cluster for Running<'_> {
    async fn catalog(&self) -> anyhow::Result<Arc<Catalog>> {
        Ok(self.0.catalog.get().await?)
    }

    async fn ends(&self, selection: Option<&[TimelineId]>) -> BTreeMap<TimelineId, Lsn> {
        let Ok(catalog) = self.0.catalog.get().await else { return BTreeMap::new() };
        self.0.storage.commit_lsns(selection, &catalog.quorum).await
    }

    fn is_awake(&self, branch: &Branch) -> bool {
        is_awake(self.0, branch)
    }

    fn check_slots(&self, files: &[u8]) -> Result<(), String> {
        pageserver::check_slots(files)
    }
}

/// What the node in control knows of backups ends with its control.
struct Forget<'a>(&'a SharedState);

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        *self.0.backup_attempt.lock() = BackupAttempt::default();
        self.0.problems.clear(ProblemCode::BackupNotPruned, "");
    }
}

fn settings_of(state: &SharedState) -> Option<Backups> {
    state.node.view().catalog?.backups.clone()
}

/// Never returns.
pub async fn run(state: &SharedState) {
    let _forget = Forget(state);
    // After a failure: the request that was tried, and when it is tried again.
    let mut retry: Option<(u64, Instant)> = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(settings) = settings_of(state) else {
            drop(Forget(state));
            retry = None;
            continue;
        };
        let must_wait =
            retry.is_some_and(|(request, at)| request == settings.requests && Instant::now() < at);
        if must_wait || !settings.is_due(Timestamp::now()) {
            continue;
        }

        let progress = Progress::default();
        let outcome = tokio::select! {
            outcome = back_up(state, &settings, &progress) => outcome,
            () = watch(state, &settings, &progress) => Ok(()),
        };
        let failure = outcome.err().map(|error| (settings.requests, error.to_string()));
        if let Some((_, why)) = failure.as_ref().filter(|_failure| retry.is_none()) {
            tracing::warn!("the backup has failed: {why}");
        }
        let delay = RETRY_DELAY_MAX.min(Duration::from_secs(settings.every_seconds));
        retry = failure.is_some().then(|| (settings.requests, Instant::now() + delay));
        *state.backup_attempt.lock() = BackupAttempt { progress: None, failure };
    }
}

/// Shows the progress of a backup. Returns once that is no longer wanted.
async fn watch(state: &SharedState, settings: &Backups, progress: &Progress) {
    let is_same = |now: Backups| {
        (now.series, &now.encrypted_secrets) == (settings.series, &settings.encrypted_secrets)
    };
    while settings_of(state).is_some_and(is_same) {
        let bytes = (progress.done_bytes.load(Relaxed), progress.total_bytes.load(Relaxed));
        state.backup_attempt.lock().progress = Some(bytes);
        sleep(POLL_INTERVAL).await;
    }
}

async fn back_up(
    state: &SharedState,
    settings: &Backups,
    progress: &Progress,
) -> Result<(), BackupError> {
    let repository = open(state, settings).await?;
    // A damaged layer would keep its project out of this backup.
    if let Err(error) = repair::from(state, &repository).await {
        tracing::debug!("nothing was repaired from the backups: {error}");
    }

    let began_at = Timestamp::now();
    let password_key = *state.node.password_key.lock();
    let request = Request {
        cluster: &Running(state),
        source: state.bucket.clone(),
        roster: (*state.node.roster.get()).clone(),
        node_keys: NodeKeys {
            password_key: password_key.map(PasswordKey::to_hex),
            authority_key: authority::held_key(state).key,
        },
        series: settings.series,
        since: settings.since,
    };
    // Another node may have changed it a moment ago.
    state.catalog.refresh().await.map_err(anyhow::Error::from)?;
    let Made { name, mut failures } =
        Box::pin(backup::make(&repository, request, progress)).await?;
    tracing::info!(bytes = name.copied_bytes, "a backup has all commits up to {}", name.moment);
    failures.truncate(FAILURES_MAX);

    state.backup_attempt.lock().failure = None;
    let note = |catalog: &mut Catalog| {
        if let Some(now) = catalog.backups.as_mut().filter(|now| now.series == settings.series) {
            let good_until = (name.missing == 0).then_some(name.moment).or(now.good_until());
            let failures = failures.clone();
            now.last =
                Some(LastBackup { began_at, good_until, requests: settings.requests, failures });
        }
        Ok::<(), ApiError>(())
    };
    state.catalog.update(note).await.map_err(anyhow::Error::from)?;
    state.update_view().await;
    prune(state, settings, &repository).await;
    Ok(())
}

async fn prune(state: &SharedState, settings: &Backups, repository: &Repository) {
    let every = Duration::from_secs(settings.every_seconds);
    // A first backup may take days, and the period may have been raised meanwhile.
    let now = settings_of(state).filter(|now| now.series == settings.series);
    let outcome = match now.and_then(|now| now.keep_seconds) {
        Some(keep) => backup::prune(repository, Duration::from_secs(keep), every).await,
        None => Ok(0),
    };
    match outcome {
        Ok(_) => state.problems.clear(ProblemCode::BackupNotPruned, ""),
        Err(error) => {
            let message = format!(
                "expired backups cannot be deleted, and all of them stay: {error}. If their store \
                 is meant to forbid that, run 'varve backup set {} --keep forever'",
                settings.url
            );
            state.problems.set(ProblemCode::BackupNotPruned, "", message);
        }
    }
}
