//! Copies layers ahead while this is the node that would get the pageserver, so that a failover
//! begins with a warm disk, and a database that fits then outlasts an outage of the object store.
//!
//! Nothing here is durable or required.

use std::path::Path;
use std::time::Duration;

use catalog::roles::PAGESERVER;
use pageserver::mirror;
use parking_lot::Mutex;
use planner::decisions::placement::{Placer, Subject};
use planner::observed::view::View;
use tokio::time::{Instant, sleep};
use types::TimelineId;

use crate::shared::state::SharedState;

/// The interval between checks of the view and of the share.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between readings of the manifests. The pageserver uploads about as often.
const UPDATE_INTERVAL: Duration = Duration::from_secs(30);

/// The copies of a node that does not have the pageserver, as a part of its budget.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copies {
    /// What they take.
    pub bytes: u64,
    /// What they may take; `None` until the budget has counted them.
    pub share: Option<u64>,
    /// Whether this node would get the pageserver. If not, its copies stay while there is room.
    pub is_next: bool,
}

/// Keeps `copies` up to date for as long as the node runs.
pub async fn run(state: &SharedState, copies: &Mutex<Copies>) {
    let node = &state.node;
    let dir = state.cluster.process_dir(PAGESERVER).join("data").join(pageserver::LAYERS_DIR);
    let is_owner = |view: &View| view.pageserver() == Some(node.id());

    loop {
        node.until(|view| (!is_owner(view)).then_some(())).await;
        tokio::select! {
            () = node.until(|view| is_owner(view).then_some(())) => {}
            () = keep_copying(state, &dir, copies) => {}
        }
        *copies.lock() = Copies::default();
    }
}

async fn keep_copying(state: &SharedState, dir: &Path, copies: &Mutex<Copies>) {
    let mut updated: Option<(Instant, Vec<TimelineId>)> = None;
    loop {
        sleep(POLL_INTERVAL).await;
        if state.processes.is_running(PAGESERVER) {
            continue;
        }

        let share = copies.lock().share;
        let bytes = mirror::trim(dir, share.unwrap_or(u64::MAX)).await;
        let wanted = wanted_timelines(state).filter(|_| !state.bucket.is_local());
        {
            let mut copies = copies.lock();
            (copies.bytes, copies.is_next) = (bytes, wanted.is_some());
        }

        let (Some(timelines), Some(share)) = (wanted, share) else { continue };
        let is_fresh =
            |(at, same): &(Instant, _)| *same == timelines && at.elapsed() < UPDATE_INTERVAL;
        if updated.as_ref().is_some_and(is_fresh)
            && state.node.view().drained_pageserver().is_none()
        {
            continue;
        }
        let tenant_id = state.cluster.settings.tenant_id;
        if let Err(error) = mirror::update(&*state.bucket, tenant_id, &timelines, dir, share).await
        {
            tracing::debug!(%error, "layers were not copied ahead");
        }
        updated = Some((Instant::now(), timelines));
    }
}

/// The timelines of all endpoints that should run, if this node would get the pageserver.
fn wanted_timelines(state: &SharedState) -> Option<Vec<TimelineId>> {
    state.node.decide(|view, history, now| {
        let placer = Placer::new(view, history, now);
        let (next, _) = placer.choose_except(Subject::Pageserver, Some(view.pageserver()?))?;
        let timelines = view.wanted_endpoints().map(|(branch, _)| branch.timeline_id);
        (next == view.own_id).then(|| timelines.collect())
    })
}
