//! Gives each cache of this node its share of the budget (`planner::host::budget`), and evicts from
//! the seals of stopped endpoints, which have no process to do that. Seals that no start will use
//! are deleted.
//!
//! Nothing here is durable. A sealed file that is deleted, even while its endpoint starts, only has
//! to be fetched again.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use catalog::roles::{EndpointKind, Role};
use futures::future::join_all;
use planner::host::budget::{self, Usage};
use planner::host::duties;
use planner::observed::view::View;
use wire::cache::{CacheShare, CacheStatus, ProcessCache, disk_space};

use crate::directory::local_dirs::{self, files_in, space_of};
use crate::processes::ProcessRecord;
use crate::processes::api_client::ApiClient;
use crate::shared::blocking;
use crate::shared::state::SharedState;
use crate::supervisor::successor::{self, AllCopies, Copies};
use crate::supervisor::{peer_cache, seal_spilling};

/// The interval between rounds, and the time that a process has for its answer.
const INTERVAL: Duration = Duration::from_secs(1);

/// What a stopped endpoint has left.
#[derive(Clone)]
struct Seal {
    dir: PathBuf,
    sealed_at: SystemTime,
    /// Spilling changes it later.
    changed_at: SystemTime,
    /// The space of the files that may be deleted.
    pages: u64,
    /// The space of its unlogged tables, which stay unless they spill.
    unlogged: u64,
    /// The bytes of their scratch objects.
    spilled: Option<u64>,
}

/// What one round has learned, by the ids of processes.
#[derive(Clone, Default)]
struct Caches {
    running: BTreeMap<String, CacheStatus>,
    seals: BTreeMap<String, Seal>,
}

/// Shares out the budget for as long as the node runs.
pub async fn run(state: Arc<SharedState>) {
    let copies = Arc::default();
    tokio::join!(
        keep_sharing(&state, &copies),
        seal_spilling::run(&state),
        successor::run(&state, &copies),
        peer_cache::run(&state, &copies)
    );
}

async fn keep_sharing(state: &Arc<SharedState>, copies: &Arc<AllCopies>) {
    let mut job = state.jobs.add("share the disk among the caches", INTERVAL);
    let mut caches = Caches::default();
    loop {
        let sharing = async {
            caches = round(state, caches.clone(), copies.clone()).await?;
            *state.caches.lock() = describe(&caches);
            anyhow::Ok(())
        };
        job.round(sharing).await;
    }
}

/// Computes shares from what the last round has learned, and learns anew from the answers.
async fn round(
    state: &Arc<SharedState>,
    mut caches: Caches,
    copies: Arc<AllCopies>,
) -> anyhow::Result<Caches> {
    let shared = state.clone();
    let (mut caches, shares) = blocking::run(move || {
        let processes = shared.processes.list().into_iter().filter(|process| process.running);
        let records = processes.map(|process| process.record);
        let records: Vec<ProcessRecord> = records
            .filter(|record| matches!(record.role, Role::Compute | Role::Pageserver))
            .collect();

        let known =
            |record: &ProcessRecord| caches.running.get(&record.id).cloned().unwrap_or_default();
        caches.running = records.iter().map(|record| (record.id.clone(), known(record))).collect();
        let for_others = copies.lock().clone().into_iter();
        for (id, Copies { status, share, .. }) in
            for_others.filter(|(_, copies)| copies.is_wanted || copies.status.bytes > 0)
        {
            let status = CacheStatus { limit_bytes: share.unwrap_or(0), ..status };
            caches.running.entry(id).or_insert(status);
        }
        let endpoints = local_dirs::of_endpoints(&shared.cluster)?;
        let view = shared.node.view();
        caches.seals = find_seals(&endpoints, &view, &caches);

        let budget = shared.cluster.budget()?.0;
        // During an outage nothing could be fetched again, so only the disk limits the caches
        // (hazard H-S15).
        let allowed = if view.has_lost_store { u64::MAX } else { budget };
        let shares = share_out(allowed, &endpoints, &mut caches)?;
        copies.lock().iter_mut().for_each(|(id, copies)| copies.share = shares.get(id).copied());
        // A share for a cache that was taken for empty would evict what it has, or is about to take
        // over from a seal. The whole budget limits it until the next round.
        let with_share = |record: ProcessRecord| {
            let status = &caches.running[&record.id];
            let is_counted =
                status.bytes > 0 || (record.role == Role::Pageserver && status.limit_bytes > 0);
            (if is_counted { shares[&record.id] } else { budget }, record)
        };
        let shares = Vec::from_iter(records.into_iter().map(with_share));
        Ok((caches, shares))
    })
    .await?;

    // Processes of earlier versions ignore a parameter, and would refuse a further field.
    let is_store_away = state.node.view().has_lost_store;
    let path = if is_store_away { "/v1/cache?is_store_away=true" } else { "/v1/cache" };
    let asked = shares.into_iter().map(async |(bytes, record)| {
        let api = ApiClient::new(&record.listen_http, &state.cluster, INTERVAL);
        // A process that is starting, or of an earlier version, has no answer.
        Some((record.id, api.put(path, &CacheShare { bytes }).await.ok()?))
    });
    caches.running.extend(join_all(asked).await.into_iter().flatten());
    Ok(caches)
}

/// The seals in `endpoints` of those that do not run. Only new ones are measured, and those that
/// are of no use any more are deleted.
fn find_seals(endpoints: &Path, view: &View, caches: &Caches) -> BTreeMap<String, Seal> {
    let seal = |entry: fs::DirEntry| {
        let dir = entry.path();
        let timeline_id = entry.file_name().to_str()?.parse().ok()?;
        let Some(branch) = duties::owner_of_seal(view.catalog.as_ref()?, view.own_id, timeline_id)
        else {
            let _ = fs::remove_dir_all(dir);
            return None;
        };
        let id = EndpointKind::Primary.process_id(&branch.name);
        if caches.running.contains_key(&id) {
            return None;
        }

        let changed_at = dir.metadata().ok()?.modified().ok()?;
        let known = caches.seals.get(&id).filter(|seal| seal.changed_at == changed_at).cloned();
        Some((id, known.unwrap_or_else(|| measure(dir, changed_at))))
    };
    let entries = fs::read_dir(endpoints.join(local_dirs::SEALS)).into_iter().flatten().flatten();
    entries.filter_map(seal).collect()
}

fn measure(dir: PathBuf, changed_at: SystemTime) -> Seal {
    let tables = dir.join(compute_ctl::SEALED_UNLOGGED_TABLES);
    let has_tables = !files_in(&tables).is_empty();
    Seal {
        sealed_at: tables.metadata().and_then(|made| made.modified()).unwrap_or(changed_at),
        changed_at,
        pages: space_of(&dir.join(compute_ctl::SEALED_PAGES)),
        unlogged: space_of(&tables),
        spilled: if has_tables { compute_ctl::spilled_bytes_of_seal(&dir) } else { None },
        dir,
    }
}

/// Makes the seals fit their shares, and returns those of the running processes.
fn share_out(
    budget: u64,
    endpoints: &Path,
    caches: &mut Caches,
) -> anyhow::Result<BTreeMap<String, u64>> {
    let of_process = |status: &CacheStatus| {
        let mut by_age =
            Vec::from_iter(status.by_age.iter().map(|part| (part.age_millis, part.bytes)));
        let listed = by_age.iter().map(|(_, bytes)| bytes).sum::<u64>() + status.unevictable_bytes;
        // The rest has come since the process has last surveyed its files.
        by_age.push((0, status.bytes.saturating_sub(listed)));
        Usage { unevictable: status.unevictable_bytes, by_age, is_running: true }
    };
    let of_seal = |seal: &Seal| {
        let age = seal.sealed_at.elapsed().map_or(0, |age| age.as_millis() as u64);
        Usage { unevictable: seal.unlogged, by_age: vec![(age, seal.pages)], is_running: false }
    };
    let usages = caches.running.values().map(of_process).chain(caches.seals.values().map(of_seal));

    let total = describe(caches).iter().map(|cache| cache.status.bytes).sum();
    let budget = budget.min(disk_space(endpoints)?.room_for_caches(total));
    let mut shares = budget::shares(budget, &usages.collect::<Vec<_>>());

    for (seal, share) in caches.seals.values_mut().zip(shares.split_off(caches.running.len())) {
        shrink(seal, share.saturating_sub(seal.unlogged));
    }
    Ok(caches.running.keys().cloned().zip(shares).collect())
}

/// Deletes sealed pages until they take no more than `bytes`. The largest files go first, so that
/// the system catalogs stay longest.
fn shrink(seal: &mut Seal, bytes: u64) {
    if seal.pages <= bytes {
        return;
    }

    let mut files = files_in(&seal.dir.join(compute_ctl::SEALED_PAGES));
    files.sort_unstable();
    seal.pages = files.iter().map(|(bytes, _)| bytes).sum();
    while seal.pages > bytes
        && let Some((freed, path)) = files.pop()
    {
        // A start may have taken it meanwhile.
        let _ = fs::remove_file(path);
        seal.pages -= freed;
    }
}

fn describe(caches: &Caches) -> Vec<ProcessCache> {
    let running = caches
        .running
        .iter()
        .map(|(id, status)| (id, true, CacheStatus { by_age: Vec::new(), ..status.clone() }));
    let sealed = caches.seals.iter().map(|(id, seal)| {
        let status = CacheStatus {
            bytes: seal.pages + seal.unlogged,
            unevictable_bytes: seal.unlogged,
            spilled_bytes: seal.spilled.filter(|bytes| *bytes > 0),
            ..CacheStatus::default()
        };
        (id, false, status)
    });

    let describe = |(id, running, status): (&String, _, _)| ProcessCache {
        process: id.clone(),
        node: None,
        running,
        status,
    };
    let has_any =
        |cache: &ProcessCache| cache.status.bytes > 0 || cache.status.spilled_bytes > Some(0);
    running.chain(sealed).map(describe).filter(has_any).collect()
}
