//! The log of who has changed what through the management API.
//!
//! ```text
//! TENANT/audit/NUMBER-CHECKSUM     lines of JSON; newer objects have lower numbers
//! ```
//! # Crash story
//! An entry is appended to a file before its request is answered. That file is renamed, stored
//! under a key that follows from its content, and deleted. So a crash of the process loses and
//! doubles nothing. A host that is lost takes the entries of its last seconds with it.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use jiff::{SignedDuration, Timestamp};
use node::directory::cluster::AUDIT_FILES;
use node::shared::blocking::{self, internal};
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

/// How often waiting entries are stored.
const INTERVAL: Duration = Duration::from_secs(2);
/// Entries that have waited for this long are a problem.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// How long entries are kept, and how often older ones are deleted.
const RETENTION: SignedDuration = SignedDuration::from_hours(400 * 24);
const PRUNE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The most objects that one request reads, and how many of them at a time.
const OBJECTS_MAX: usize = 10_000;
const PARALLEL: usize = 16;

/// One request.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Entry {
    /// When it was answered.
    #[schema(value_type = String)]
    pub time: Timestamp,
    /// `key NAME`, or `token NAME` for an administrator on one of the hosts.
    pub actor: String,
    /// Where it came from, if that was another machine.
    pub address: Option<String>,
    /// The project that it concerns, if any.
    pub project: Option<String>,
    /// Its method and its path.
    pub request: String,
    /// The beginning of its body.
    pub body: String,
    /// The status of the answer.
    pub status: u16,
}

fn folder(state: &SharedState) -> String {
    format!("{}/audit/", state.cluster.settings.tenant_id)
}

/// What the keys of objects from this time begin with. Older objects sort after it.
fn key_at(state: &SharedState, time: Timestamp) -> String {
    format!("{}{:016x}", folder(state), i64::MAX - time.as_microsecond().max(0))
}

/// A line that a crash has cut off is passed over.
fn entries_in(bytes: &[u8]) -> impl Iterator<Item = Entry> {
    bytes.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok())
}

/// Adds an entry. Its request has taken effect, so a failure is only reported.
pub async fn record(state: &SharedState, entry: &Entry) {
    let _turn = state.process_lock("audit file").lock_owned().await;
    let file = state.cluster.dir.join(AUDIT_FILES[0]);
    let line = serde_json::to_string(entry);
    let append = move || {
        let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(file)?;
        Ok(file.write_all(format!("\n{}", line?).as_bytes())?)
    };
    if let Err(error) = blocking::run(append).await {
        tracing::error!(
            "{} by {} is not in the log of changes: {error}",
            entry.request,
            entry.actor
        );
    }
}

/// Stores the entries that wait on this node's disk.
async fn save(state: &SharedState) -> anyhow::Result<()> {
    let _turn = state.process_lock("audit upload").lock_owned().await;
    let [waiting, sending] = AUDIT_FILES.map(|name| state.cluster.dir.join(name));
    // The first round may find what an earlier attempt has left.
    for _ in 0..2 {
        if !sending.exists() {
            let _turn = state.process_lock("audit file").lock_owned().await;
            match tokio::fs::rename(&waiting, &sending).await {
                Err(error) if error.kind() == ErrorKind::NotFound => break,
                renamed => renamed?,
            }
        }

        let bytes = tokio::fs::read(&sending).await?;
        let first = entries_in(&bytes).next();
        if let Some(first) = first {
            // A store that is not mounted, or is an older copy, must not get it.
            anyhow::ensure!(state.node.view().own().reaches_store, "the object store is away");
            state.check_store().await?;
            let key = format!("{}-{:08x}", key_at(state, first.time), crc32c::crc32c(&bytes));
            state.bucket.put_if_absent(&key, bytes.into()).await?;
        }
        tokio::fs::remove_file(&sending).await?;
    }
    Ok(())
}

/// Stores the waiting entries before this node ends. What is left goes with its next start.
pub async fn save_last(state: &SharedState) {
    let _ = timeout(INTERVAL, save(state)).await;
}

/// Stores entries, and deletes old ones, for as long as the node runs.
pub async fn run(state: Arc<SharedState>) {
    let job = state.jobs.add("store the log of changes from this node's disk", INTERVAL);
    let mut job = job.failing_as(ProblemCode::AuditLogWaits).tolerating(WAIT_MAX);
    let mut pruned_at = Instant::now();
    job.pause().await;
    loop {
        job.round(save(&state)).await;

        // A wrong clock must not delete the whole log.
        if pruned_at.elapsed() > PRUNE_INTERVAL
            && state.node.view().own().health.clock_error.is_none()
        {
            pruned_at = Instant::now();
            let limit = key_at(&state, Timestamp::now() - RETENTION);
            let mut keys = state.bucket.list(&folder(&state), usize::MAX).await.unwrap_or_default();
            keys.retain(|key| *key > limit);
            let _ = state.bucket.delete_all(&keys).await;
        }
    }
}

/// The newest `limit` entries from before a time, of one project or of all, oldest first.
pub async fn read(
    state: &SharedState,
    project: Option<&str>,
    before: Option<Timestamp>,
    limit: usize,
) -> Result<Vec<Entry>, ApiError> {
    let failed = |error| ApiError::unavailable(ErrorCode::ObjectStore, format!("{error}"));
    save(state).await.map_err(internal)?;
    let wanted = if before.is_some() { usize::MAX } else { OBJECTS_MAX };
    let mut keys = state.bucket.list(&folder(state), wanted).await.map_err(failed)?;
    let newest = before.map(|time| key_at(state, time)).unwrap_or_default();
    keys.retain(|key| *key > newest);
    keys.truncate(OBJECTS_MAX);

    let is_wanted = |entry: &Entry| {
        project.is_none_or(|name| entry.project.as_deref() == Some(name))
            && before.is_none_or(|time| entry.time < time)
    };
    let fetch = async |key: String| state.bucket.get(&key).await;
    let mut objects = stream::iter(Vec::from_iter(keys.into_iter().map(fetch))).buffered(PARALLEL);
    let mut entries = Vec::new();
    while entries.len() < limit
        && let Some(object) = objects.next().await
    {
        entries.extend(entries_in(&object.map_err(failed)?).filter(is_wanted));
    }
    entries.sort_by_key(|entry| entry.time);
    Ok(entries.split_off(entries.len().saturating_sub(limit)))
}
