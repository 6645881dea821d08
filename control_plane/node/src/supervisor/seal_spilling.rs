//! Spills the unlogged tables of stopped endpoints while the disk is short, since those have no
//! process to do that. `planner::host::budget` says how much, and `compute_ctl` changes the seal.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use pageserver::Scratch;
use planner::host::{budget, duties};
use tokio::time::timeout;
use types::{Term, TimelineId};
use wire::cache::disk_space;

use crate::directory::local_dirs::{self, space_of};
use crate::shared::blocking;
use crate::shared::state::SharedState;

/// The interval between two checks of the disk.
const INTERVAL: Duration = Duration::from_secs(1);
/// Failures are a problem once they have lasted this long.
const TOLERANCE: Duration = Duration::from_secs(5);
/// If a request takes longer, the object store is away.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Less than this is not worth an object.
const BYTES_MIN: u64 = 1 << 20;

/// A seal with unlogged tables on the local disk.
struct Candidate {
    bytes: u64,
    timeline_id: TimelineId,
    dir: PathBuf,
}

/// Spills for as long as the node runs.
pub async fn run(state: &Arc<SharedState>) {
    let job = state.jobs.add("spill the unlogged tables of stopped endpoints", INTERVAL);
    let mut job = job.tolerating(TOLERANCE);
    let scratch = Scratch::new(state.bucket.clone(), state.cluster.settings.tenant_id);
    loop {
        let spilling = async {
            while spill_some(state, &scratch).await? {}
            anyhow::Ok(())
        };
        job.round(spilling).await;
    }
}

/// Spills from the largest seal that can. Returns whether that has made room.
async fn spill_some(state: &Arc<SharedState>, scratch: &Scratch) -> anyhow::Result<bool> {
    let shared = state.clone();
    let (excess, candidates) = blocking::run(move || survey(&shared)).await?;
    if excess < BYTES_MIN {
        return Ok(false);
    }
    let view = state.node.view();
    let Some(catalog) = view.catalog else { return Ok(false) };

    let mut outcome = Ok(false);
    for Candidate { bytes, timeline_id, dir } in candidates {
        let Some(branch) = duties::owner_of_seal(&catalog, view.own_id, timeline_id) else {
            continue;
        };
        let quota = catalog.system_of(branch).limits.local_disk_bytes;
        let ask = |request| async move {
            let answer = timeout(TIMEOUT, scratch.answer(timeline_id, Term(u64::MAX), request));
            Ok(answer.await.context("the object store does not answer")??)
        };
        match compute_ctl::spill_seal(dir, excess, quota.unwrap_or(compute_ctl::SCRATCH_QUOTA), ask)
            .await
        {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            Err(error) => {
                let own = format!("those of '{}' take {} MiB here", branch.name, bytes >> 20);
                outcome = outcome.and(Err(error.context(own)));
            }
        }
    }
    outcome
}

/// The bytes that are to spill, and the seals that have some, the largest first. The endpoint of
/// such a seal may be starting, and waiting for room.
fn survey(state: &SharedState) -> anyhow::Result<(u64, Vec<Candidate>)> {
    let endpoints = local_dirs::of_endpoints(&state.cluster)?;
    let disk = disk_space(&endpoints)?;
    let excess = |total, sealed| {
        budget::sealed_excess(disk, total, sealed, compute_ctl::room_for_start(disk))
    };
    if excess(0, u64::MAX) == 0 {
        return Ok((0, Vec::new()));
    }

    let candidate = |entry: fs::DirEntry| {
        let timeline_id = entry.file_name().to_str()?.parse().ok()?;
        let bytes = space_of(&entry.path().join(compute_ctl::SEALED_UNLOGGED_TABLES));
        (bytes >= BYTES_MIN).then(|| Candidate { bytes, timeline_id, dir: entry.path() })
    };
    let entries = fs::read_dir(endpoints.join(local_dirs::SEALS)).into_iter().flatten().flatten();
    let mut candidates = Vec::from_iter(entries.filter_map(candidate));
    candidates.sort_by_key(|seal| std::cmp::Reverse(seal.bytes));

    let sealed: u64 = candidates.iter().map(|seal| seal.bytes).sum();
    let caches = state.caches.lock();
    let others = caches.iter().map(|cache| {
        cache.status.bytes - if cache.running { 0 } else { cache.status.unevictable_bytes }
    });
    Ok((excess(sealed + others.sum::<u64>(), sealed), candidates))
}
