//! Spills the unlogged tables of stopped endpoints while the disk is short, since those have no
//! process to do that. `planner::host::budget` says how much, and `compute_ctl` changes the seal.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bucket::guard::Guard;
use catalog::roles::EndpointKind;
use compute_ctl::SCRATCH_QUOTA;
use pageserver::Scratch;
use planner::host::{budget, duties};
use tokio::time::timeout;
use types::{DiskSpace, Term, TimelineId};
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
const NO_ANSWER: &str = "the object store does not answer";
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
    loop {
        let spilling = async {
            while spill_some(state).await? {}
            anyhow::Ok(())
        };
        job.round(spilling).await;
    }
}

/// Spills from the largest seal that can. Returns whether that has made room.
async fn spill_some(state: &Arc<SharedState>) -> anyhow::Result<bool> {
    let shared = state.clone();
    let (disk, excess, candidates) = blocking::run(move || survey(&shared)).await?;
    if excess < BYTES_MIN {
        return Ok(false);
    }
    let view = state.node.view();
    let Some(catalog) = view.catalog else { return Ok(false) };
    let scratch = Scratch::new(state.bucket.clone(), catalog.tenant_id);
    let hindrance = match scratch.check_room() {
        Err(error) => Some(error.message),
        Ok(()) => view.has_lost_store.then(|| "the object store is away".into()),
    };
    if let Some(hindrance) = hindrance {
        // Until the disk is short, that only costs room for caches.
        ensure!(!disk.is_short(), hindrance);
        return Ok(false);
    }

    let mut outcome = Ok(false);
    for seal in candidates {
        let Some(branch) = duties::owner_of_seal(&catalog, view.own_id, seal.timeline_id) else {
            continue;
        };
        let quota = catalog.system_of(branch).limits.local_disk_bytes.unwrap_or(SCRATCH_QUOTA);
        let is_running =
            state.processes.is_running(&EndpointKind::Primary.process_id(&branch.name));
        let own = format!("those of '{}' take {} MiB here", branch.name, seal.bytes >> 20);
        let error = match spill(state, &scratch, &seal, excess, quota).await {
            Ok(true) => return Ok(true),
            Ok(false) if is_running || has_seal(seal.dir).await? => continue,
            Ok(false) => {
                anyhow!("they are lost, since its last stop was not clean. A start frees them")
            }
            Err(error) => error,
        };
        outcome = outcome.and(Err(error.context(own)));
    }
    outcome
}

async fn has_seal(dir: PathBuf) -> anyhow::Result<bool> {
    let reading = move || Ok(!dir.exists() || compute_ctl::spilled_bytes_of_seal(&dir).is_some());
    Ok(blocking::run(reading).await?)
}

/// One round for one seal.
async fn spill(
    state: &SharedState,
    scratch: &Scratch,
    seal: &Candidate,
    bytes: u64,
    quota: u64,
) -> anyhow::Result<bool> {
    let id = seal.timeline_id;
    let tenant = state.cluster.settings.tenant_id.to_string();
    let guard = &Guard::new(&tenant, &state.cluster.catalog_version_file());
    // What an older store takes is lost once the right one is back (hazard H-N4).
    let check_store = || async {
        guard.find_older(&*state.bucket).await?.map_or(Ok(()), |older| Err(anyhow!("{older}")))
    };
    let has_asked = &AtomicBool::new(false);
    let ask = |request| async move {
        let asking = async {
            check_store().await?;
            has_asked.store(true, Relaxed);
            let answer = scratch.answer(id, Term(u64::MAX), request).await?;
            check_store().await.map(|()| answer)
        };
        timeout(TIMEOUT, asking).await.context(NO_ANSWER)?
    };
    let outcome = compute_ctl::spill_seal(seal.dir.clone(), bytes, quota, ask).await;

    // A restore or a deletion may have emptied the folder before these objects came.
    let cleaning = async {
        state.catalog.catch_up().await?;
        if state.catalog.get().await?.branches.get(id).is_none_or(|branch| branch.deleting) {
            scratch.delete(id).await?;
        }
        anyhow::Ok(())
    };
    if has_asked.load(Relaxed) && !matches!(timeout(TIMEOUT, cleaning).await, Ok(Ok(()))) {
        tracing::info!(timeline = %id, "it is not known whether its scratch objects are needed");
    }
    outcome
}

/// The disk, the bytes that are to spill, and the seals that have some, the largest first. The
/// endpoint of such a seal may be starting, and waiting for room.
fn survey(state: &SharedState) -> anyhow::Result<(DiskSpace, u64, Vec<Candidate>)> {
    let endpoints = local_dirs::of_endpoints(&state.cluster)?;
    let disk = disk_space(&endpoints)?;
    let excess = |total, sealed| {
        budget::sealed_excess(disk, total, sealed, compute_ctl::room_for_start(disk))
    };
    if excess(0, u64::MAX) == 0 {
        return Ok((disk, 0, Vec::new()));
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
    Ok((disk, excess(sealed + others.sum::<u64>(), sealed), candidates))
}
