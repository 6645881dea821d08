//! Copies layers ahead while this is the node that would get a pageserver, so that a failover
//! begins with a warm disk, and a database that fits then outlasts an outage of the object store.
//!
//! Nothing here is durable or required.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use catalog::roles::pageserver_id;
use pageserver::mirror;
use parking_lot::Mutex;
use planner::decisions::placement::{Placer, Subject};
use planner::host::budget::AGE_OF_COPIES;
use planner::observed::view::View;
use tokio::time::{Instant, timeout};
use types::{PageserverId, TimelineId};
use wire::cache::{AgedBytes, CacheStatus};

use crate::shared::state::SharedState;
use crate::supervisor::pages;

/// The interval between checks of the view and of the share.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between readings of the manifests. The pageserver uploads about as often.
const UPDATE_INTERVAL: Duration = Duration::from_secs(30);
/// A longer round would count as one that hangs.
const ROUND_MAX: Duration = Duration::from_secs(300);

/// Copies of layers that the node itself keeps, as a part of its budget.
#[derive(Clone, Debug, Default)]
pub struct Copies {
    /// What they take.
    pub status: CacheStatus,
    /// What they may take; `None` until the budget has counted them.
    pub share: Option<u64>,
    /// Whether more may come. If not, they stay while there is room.
    pub is_wanted: bool,
}

/// The copies for each pageserver that does not run here, by the id of its process, and the
/// node's part of the cache that all hosts share.
pub type AllCopies = Mutex<BTreeMap<String, Copies>>;

/// Keeps `copies` up to date for as long as the node runs.
pub async fn run(state: &SharedState, copies: &AllCopies) {
    tokio::join!(pages::for_each(state, |id| follow(state, id, copies)), remove_unused(state));
}

/// Removes the copies for pageservers that the cluster has given up while this node was down.
async fn remove_unused(state: &SharedState) {
    state.node.until(|view| view.catalog.as_ref().map(drop)).await;
    let Ok(mut entries) = tokio::fs::read_dir(&state.cluster.dir).await else { return };
    while let Ok(Some(entry)) = entries.next_entry().await {
        let name = entry.file_name().to_string_lossy().into_owned();
        let number = name.rsplit('-').next().and_then(|number| number.parse().ok());
        if let Some(id) = number.map(PageserverId).filter(|id| pageserver_id(*id) == name)
            && !state.node.view().pageservers().contains(&id)
            && !state.processes.is_running(&name)
        {
            let _ = tokio::fs::remove_dir_all(layers_dir(state, &name)).await;
        }
    }
}

fn layers_dir(state: &SharedState, name: &str) -> PathBuf {
    state.cluster.process_dir(name).join("data").join(pageserver::LAYERS_DIR)
}

async fn follow(state: &SharedState, id: PageserverId, copies: &AllCopies) {
    let node = &state.node;
    let name = pageserver_id(id);
    let dir = layers_dir(state, &name);
    let is_owner = |view: &View| view.node_of_pageserver(id) == Some(node.id());

    loop {
        node.until(|view| (!is_owner(view)).then_some(())).await;
        tokio::select! {
            () = node.until(|view| is_owner(view).then_some(())) => {}
            () = keep_copying(state, id, &dir, copies) => {}
        }
        copies.lock().remove(&name);
    }
}

async fn keep_copying(state: &SharedState, id: PageserverId, dir: &Path, copies: &AllCopies) {
    let name = pageserver_id(id);
    let mut updated: Option<(Instant, Vec<TimelineId>)> = None;
    // Its failures are listed, but are no problem: nothing requires the copies.
    let mut job = state
        .jobs
        .add(&format!("copy layers ahead for {name}"), POLL_INTERVAL)
        .tolerating(Duration::MAX);
    let mut outcome = Ok(());
    loop {
        job.round(std::future::ready(outcome.clone())).await;
        if state.processes.is_running(&name) {
            continue;
        }

        let share = copies.lock().get(&name).and_then(|copies| copies.share);
        let bytes = mirror::trim(dir, share.unwrap_or(u64::MAX)).await;
        let wanted = if state.bucket.is_local() { None } else { wanted_timelines(state, id) };
        {
            let mut copies = copies.lock();
            let copies = copies.entry(name.clone()).or_default();
            let by_age = vec![AgedBytes { age_millis: AGE_OF_COPIES, bytes }];
            copies.status = CacheStatus { bytes, by_age, ..CacheStatus::default() };
            copies.is_wanted = wanted.is_some();
        }

        let (Some((timelines, sleepers)), Some(share)) = (wanted, share) else {
            outcome = Ok(());
            continue;
        };
        let view = state.node.view();
        let is_leaving = |owner| view.has_pageserver_to_drain(owner);
        let is_fresh = |(at, known): &(Instant, Vec<_>)| {
            timelines.iter().all(|id| known.contains(id)) && at.elapsed() < UPDATE_INTERVAL
        };
        if updated.as_ref().is_some_and(is_fresh)
            && !view.node_of_pageserver(id).is_some_and(is_leaving)
        {
            continue;
        }
        let tenant_id = state.cluster.settings.tenant_id;
        // What was copied stays, and the next round goes on from there.
        let copying = mirror::update(&state.bucket, tenant_id, &timelines, &sleepers, dir, share);
        outcome = timeout(ROUND_MAX, copying).await.unwrap_or(Ok(()));
        updated = Some((Instant::now(), timelines));
    }
}

/// If this node would get a pageserver: the timelines that endpoints read from it, and those that
/// sleepers would read. The latter must cost no request.
fn wanted_timelines(
    state: &SharedState,
    id: PageserverId,
) -> Option<(Vec<TimelineId>, Vec<TimelineId>)> {
    state.node.decide(|view, history, now| {
        let placer = Placer::new(view, history, now);
        let owner = view.node_of_pageserver(id)?;
        let (next, _) = placer.choose_except(Subject::Pageserver(id), Some(owner))?;
        let branches = &view.catalog.as_ref()?.branches;
        let (asleep, awake): (Vec<_>, Vec<_>) =
            placer.readers(id).partition(|(branch, kind)| history.is_asleep(branch, *kind));
        let read = awake.iter().map(|(branch, _)| branch.timeline_id);
        let unread = asleep.iter().flat_map(|(branch, _)| branches.lineage(branch));
        (next == view.own_id)
            .then(|| (read.collect(), unread.map(|older| older.timeline_id).collect()))
    })
}
