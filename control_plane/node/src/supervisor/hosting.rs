//! Runs the endpoints that the catalog places on this node, and no others.
//!
//! Nothing here is durable. A node that comes back starts only what the newest catalog still gives
//! it, since each start is a change of the catalog (hazard H-N10).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::roles::EndpointKind;
use planner::view::{EndpointReport, View};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use wire::problems::ProblemCode;

use crate::directory::local_dirs;
use crate::shared::blocking;
use crate::shared::node::Node;
use crate::shared::state::SharedState;
use crate::supervisor::{computes, endpoint_files};

/// The interval between checks of whether a compute is alive.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between health checks of a compute's management API.
const QUESTION_INTERVAL: Duration = Duration::from_secs(1);
/// A compute that has left this number of health checks unanswered in a row hangs, and is killed.
const UNANSWERED_MAX: u32 = 5;
/// If this node cannot reach the pageserver at more than this number of health checks in a row, the
/// network between the two is broken. A pageserver that was lost would have been moved by then.
const WITHOUT_PAGES_MAX: u32 = 3;
/// After this number of early exits or failed starts in a row, another node may try.
const FAILURES_MAX: u32 = 3;
/// A compute that lived this long was healthy.
const HEALTHY_UPTIME: Duration = Duration::from_secs(30);
/// The interval between sweeps for files of endpoints that are not here any more.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// One endpoint that is placed here.
#[derive(Clone)]
struct Hosted {
    state: Arc<SharedState>,
    node: Arc<Node>,
    branch: String,
    kind: EndpointKind,
    id: String,
    placed_at: u64,
}

/// Starts and stops this node's endpoints as their placements in the view change.
pub async fn run(state: Arc<SharedState>, node: Arc<Node>) {
    let mut changes = node.subscribe();
    let mut tasks: BTreeMap<String, (u64, CancellationToken)> = BTreeMap::new();
    loop {
        let view = changes.borrow_and_update().clone();
        tasks.retain(|id, _| view.own().endpoints.contains_key(id));

        let here = view
            .wanted_endpoints()
            .filter(|(branch, kind)| branch.placement(*kind).node_id == Some(node.id()));
        let here = here.filter(|_| !view.own().is_stopping).map(|(branch, kind)| {
            let (id, placed_at) = (kind.process_id(&branch.name), branch.placement(kind).placed_at);
            (
                id.clone(),
                Hosted {
                    state: state.clone(),
                    node: node.clone(),
                    branch: branch.name.clone(),
                    kind,
                    id,
                    placed_at,
                },
            )
        });
        let wanted: BTreeMap<String, Hosted> = here.collect();

        for (id, (placed_at, stop)) in &tasks {
            if wanted.get(id).is_none_or(|hosted| hosted.placed_at != *placed_at) {
                stop.cancel();
            }
        }

        for (id, hosted) in wanted {
            tasks.entry(id).or_insert_with(|| {
                let (placed_at, stop) = (hosted.placed_at, CancellationToken::new());
                // The endpoint is in the report from now until its task ends.
                hosted.report(|_| {});
                tokio::spawn(hosted.run(stop.clone()));
                (placed_at, stop)
            });
        }

        node.report(|report| {
            report.catalog_version = view.catalog.as_ref().map_or(0, |catalog| catalog.version)
        });
        // The sender lives as long as the node.
        let _ = changes.changed().await;
    }
}

impl Hosted {
    fn report(&self, change: impl FnOnce(&mut EndpointReport)) {
        let new = EndpointReport { placed_at: self.placed_at, ..EndpointReport::default() };
        self.node.report(|report| change(report.endpoints.entry(self.id.clone()).or_insert(new)));
    }

    async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.keep_serving()).await;
        self.report(|report| report.boot_id = None);

        // A clean stop needs the quorum, and the term that this compute has.
        let is_hopeless = |view: &View| {
            let branch =
                view.catalog.as_ref().and_then(|catalog| catalog.branch(&self.branch).ok());
            let has_moved = branch
                .and_then(|branch| branch.placement(self.kind).node_id)
                .is_some_and(|id| id != view.own_id);
            (has_moved || !view.has_majority()).then_some(())
        };

        let stopped = tokio::select! {
            stopped = computes::stop(&self.state, &self.branch, self.kind) => stopped,
            () = self.node.until(is_hopeless) => computes::kill(&self.state, &self.id).await,
        };
        if let Err(error) = stopped {
            tracing::error!("{} was not stopped: {error}", self.id);
        }

        self.node.problems.clear(ProblemCode::StartFailed, &self.id);
        self.node.report(|report| drop(report.endpoints.remove(&self.id)));
    }

    async fn keep_serving(&self) {
        let mut failures = 0;
        loop {
            let attempted_at = Instant::now();
            let started =
                computes::start_placed(&self.state, &self.branch, self.kind, self.placed_at).await;
            if let Err(error) = started {
                tracing::error!("{} does not start: {error}", self.id);
                self.node.problems.set(
                    ProblemCode::StartFailed,
                    &self.id,
                    format!("{} does not start, and is being retried: {error}", self.id),
                );
                self.report(|report| report.failure = Some(error.message));
            } else {
                tracing::info!("{} accepts connections", self.id);
                self.node.problems.clear(ProblemCode::StartFailed, &self.id);
                self.report(|report| {
                    *report = EndpointReport {
                        boot_id: Some(rand::random()),
                        failure: None,
                        is_failing: false,
                        ..*report
                    }
                });
                self.watch().await;
                self.report(|report| report.boot_id = None);
            }

            // A start that only takes long is no failure.
            failures = if attempted_at.elapsed() > HEALTHY_UPTIME { 0 } else { failures + 1 };
            self.report(|report| report.is_failing = failures >= FAILURES_MAX);
            sleep(Duration::from_secs((1 << failures.min(5)) / 4)).await;
        }
    }

    /// Returns when the compute has ended.
    async fn watch(&self) {
        let ending = async {
            while self.state.processes.is_running(&self.id) {
                sleep(POLL_INTERVAL).await;
            }
        };

        let hanging = async {
            let (mut unanswered, mut without_pages) = (0, 0);
            while unanswered < UNANSWERED_MAX {
                sleep(QUESTION_INTERVAL).await;
                without_pages = if self.node.view().cannot_reach_pageserver(self.node.id()) {
                    without_pages + 1
                } else {
                    0
                };
                self.report(|report| report.is_failing = without_pages > WITHOUT_PAGES_MAX);
                unanswered =
                    if computes::answers(&self.state, &self.id).await { 0 } else { unanswered + 1 };
            }
            tracing::error!("{} does not answer, and is killed", self.id);
            // If it cannot be killed, the next start says so.
            let _ = computes::kill(&self.state, &self.id).await;
        };

        tokio::select! { () = ending => {}, () = hanging => {} }
        if let Some(process) = self.state.processes.find(&self.id) {
            self.state
                .processes
                .note_failure(&process.record, &self.state.cluster.process_log(&self.id));
        }
    }
}

/// Deletes the pages of endpoints that are not here any more, and their logs once their branches
/// are gone.
pub async fn keep_sweeping(state: Arc<SharedState>, node: Arc<Node>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Ok(catalog) = state.catalog.get().await else { continue };

        let entries = std::fs::read_dir(&state.cluster.dir).into_iter().flatten().flatten();
        for id in
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect::<Vec<_>>()
        {
            let Some((_, branch)) = EndpointKind::of_process(&id) else { continue };
            let _starting = state.process_lock(&id).lock_owned().await;
            if node.view().own().endpoints.contains_key(&id) || state.processes.is_running(&id) {
                continue;
            }

            state.processes.forget(&id);
            let (cluster, id) = (state.cluster.clone(), id.clone());
            let mut swept =
                blocking::run(move || local_dirs::delete_of_compute(&cluster, &id)).await;
            if catalog.branch(&branch).is_err() {
                swept = swept.and(endpoint_files::delete(&state, &branch).await);
            }
            if let Err(error) = swept {
                tracing::warn!("files of an endpoint that has left stay for now: {error}");
            }
        }
    }
}
