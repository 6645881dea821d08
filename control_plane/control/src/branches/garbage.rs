//! Removes what deleted timelines leave behind: the WAL of parents that the pageserver has dropped,
//! and tombstones.
//! # Tombstones (hazard H-S59)
//! A deleted timeline leaves a file on each safekeeper, and its first and last manifests in the
//! object store. They refuse late writers while the catalog still names the timeline. Afterwards no
//! compute is started on it and no branch is made from it, and its id never comes again. A late
//! manifest is then garbage that is never read. Safekeepers could still take commits for a timeline
//! that was made again, so they go on refusing that by the version of the catalog.
//!
//! Crash story: the safekeepers' tombstones go last, and they are what starts a removal. After a
//! crash it starts again.

use std::collections::BTreeSet;

use bucket::Bucket;
use catalog::Catalog;
use catalog::branch::Stage;
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use node::shared::state::SharedState;
use node::shared::storage::SafekeeperClient;

use types::{Lsn, PageserverId, TenantId, TimelineId};

use wire::safekeeper::{ForgetTombstones, Tombstones};

/// Tombstones are removed when a safekeeper has this many. Each removal lists all timelines in the
/// object store.
const TOMBSTONES_MAX: usize = 100;
/// Most tombstones in one request to a safekeeper.
const FORGET_STEP: usize = 10_000;
/// Timelines whose objects are removed at the same time.
const PARALLEL: usize = 16;

/// Deletes the WAL of a deleted parent whose pages the pageserver has handed down to its children
/// (hazard H-S58).
pub async fn delete_dropped_parent(state: &SharedState, id: TimelineId) -> anyhow::Result<()> {
    let catalog = state.catalog.get().await?;
    let Some(parent) = catalog.branches.get(id) else { return Ok(()) };
    state.storage.delete_timeline(&catalog, parent).await?;

    // A recovery of a descendant from the archive must hear that this WAL has expired, not that the
    // archive ends here.
    let archive = archive::Archive::new(state.bucket.clone(), catalog.tenant_id);
    archive.trim(id, Lsn::MAX, catalog.system_of(parent).wal_segment_size).await?;
    let gone = state.catalog.update_branch(id, |parent| {
        parent.stage = Stage::Gone;
        parent.recovery = None;
    });
    Ok(gone.await?)
}

/// The tombstones of a safekeeper that the catalog does not name.
fn forgotten(catalog: &Catalog, tombstones: &Tombstones) -> Vec<TimelineId> {
    tombstones
        .timeline_ids
        .iter()
        .copied()
        .filter(|id| catalog.branches.get(*id).is_none())
        .collect()
}

/// The tombstones of the safekeepers that answer.
async fn list_tombstones(state: &SharedState) -> Vec<(Tombstones, SafekeeperClient)> {
    let safekeepers = state.storage.safekeepers().into_iter();
    let asked =
        safekeepers.map(async |safekeeper| Some((safekeeper.tombstones().await.ok()?, safekeeper)));
    join_all(asked).await.into_iter().flatten().collect()
}

fn has_many(catalog: &Catalog, tombstones: &Tombstones) -> bool {
    forgotten(catalog, tombstones).len() >= TOMBSTONES_MAX
}

/// Whether [`remove_tombstones`] has work.
pub async fn has_old_tombstones(state: &SharedState) -> bool {
    let answers = list_tombstones(state).await;
    let Ok(catalog) = state.catalog.get().await else { return false };
    answers.iter().any(|(tombstones, _)| {
        // The object store was restored from a copy, and the safekeeper would refuse all new
        // branches.
        has_many(&catalog, tombstones) || tombstones.catalog_version_min > catalog.version
    })
}

/// Removes the tombstones that the catalog does not name.
pub async fn remove_tombstones(state: &SharedState) -> anyhow::Result<()> {
    let answers = list_tombstones(state).await;
    let catalog = state.catalog.get().await?;
    if answers.iter().any(|(tombstones, _)| has_many(&catalog, tombstones)) {
        let without_wal = answers
            .iter()
            .flat_map(|(tombstones, _)| tombstones.timeline_ids.iter().copied())
            .collect();
        remove_from_store(state, &without_wal).await?;
    }

    // With the lock held, no branch is being created from an older catalog. This catalog is newer
    // than the lists of tombstones, so a listed timeline that it lacks has been removed from it.
    let _changing = state.locks.all().await;
    state.catalog.refresh().await?;
    let catalog = state.catalog.get().await?;
    for (tombstones, safekeeper) in answers {
        let mut timeline_ids = forgotten(&catalog, &tombstones);
        timeline_ids.truncate(FORGET_STEP);
        let request = ForgetTombstones {
            timeline_ids,
            catalog_version: catalog.version,
            replaces: tombstones.catalog_version_min,
        };
        safekeeper.forget_tombstones(&request).await?;
    }
    Ok(())
}

/// Removes the folders of timelines that the catalog does not name and whose last manifest says
/// that they are deleted.
///
/// Any other timeline stays, even if no branch has it: the catalog may come from an older copy of
/// the object store. `without_wal` are the timelines that safekeepers have deleted.
async fn remove_from_store(
    state: &SharedState,
    without_wal: &BTreeSet<TimelineId>,
) -> anyhow::Result<()> {
    let stored = state.catalog.stored_timelines().await?;
    state.catalog.refresh().await?;
    let catalog = state.catalog.get().await?;
    let unknown: Vec<TimelineId> =
        stored.into_iter().filter(|id| catalog.branches.get(*id).is_none()).collect();
    // Any pageserver can read their manifests.
    let deleted = state.storage.pageserver(PageserverId::FIRST).deleted(&unknown).await?;

    let bucket = &*state.bucket;
    let removals = futures::stream::iter(deleted)
        .map(|id| remove_timeline(bucket, catalog.tenant_id, id, without_wal.contains(&id)));
    Ok(removals.buffer_unordered(PARALLEL).try_collect().await?)
}

async fn remove_timeline(
    bucket: &dyn Bucket,
    tenant_id: TenantId,
    id: TimelineId,
    with_wal: bool,
) -> Result<(), bucket::BucketError> {
    if with_wal {
        // Uploads that were under way at the deletion may have landed after it.
        for folder in ["wal", "slots", "working-sets", "scratch"]
            .map(|kind| format!("{tenant_id}/{kind}/{id}/"))
        {
            bucket.delete_all(&bucket.list(&folder, usize::MAX).await?).await?;
            bucket.remove_empty_folders(&folder).await?;
        }
    }

    let folder = format!("{tenant_id}/timelines/{id}/");
    bucket.delete_all(&bucket.list(&format!("{folder}layers/"), usize::MAX).await?).await?;
    // The newest manifest sorts first and goes last: without it, an earlier one would say that the
    // timeline exists.
    let manifests = bucket.list(&format!("{folder}manifests/"), usize::MAX).await?;
    if let Some((newest, earlier)) = manifests.split_first() {
        bucket.delete_all(earlier).await?;
        bucket.delete(newest).await?;
    }
    bucket.remove_empty_folders(&folder).await
}
