//! Keeps a node's view as new as the object store. Nodes tell each other which versions they have,
//! so the store itself is seldom asked.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::anyhow;
use planner::observed::view::View;
use tokio::time::{Instant, sleep};
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

use crate::peers::founding;
use crate::peers::polling::{Polls, Read, Situation};
use crate::shared::state::SharedState;
use crate::supervisor::{storage_roles, tokens};

/// How often a node decides whether to read. The decision itself costs no request.
const TICK: Duration = Duration::from_millis(250);
/// After a new branch or project, the next changes of the catalog reach the view this much later.
/// They often come in a row, and each new view is planned and routed anew.
const VIEW_INTERVAL: Duration = Duration::from_millis(25);
/// A store that takes longer for the roster counts as unreachable.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The versions of the roster and the catalog that this node has read.
async fn own_versions(state: &SharedState) -> [u64; 2] {
    [
        state.node.roster.get().version,
        state.catalog.get().await.map_or(0, |catalog| catalog.version),
    ]
}

/// Whether some node has read a newer roster or catalog than these.
fn is_behind(view: &View, [roster, catalog]: [u64; 2]) -> bool {
    view.reports
        .values()
        .any(|report| report.roster_version > roster || report.catalog_version > catalog)
}

async fn situation(state: &SharedState, view: &View) -> Situation {
    // A command on this host says so in a file.
    let signal = std::fs::metadata(state.processes.roster_signal())
        .map_or(0, |file| file.mtime_nsec().unsigned_abs());
    Situation {
        is_behind: is_behind(view, own_versions(state).await),
        has_majority: view.has_majority(),
        // Until there is a catalog, nodes are being added, and may not reach this one.
        is_degraded: view.is_degraded() || view.catalog.is_none(),
        is_in_control: view.is_in_control(),
        is_standalone: state.node.is_standalone(),
        has_unsettled_change: state.catalog.has_unsettled_change(),
        unknown_callers: state.node.relay.unknown_callers() + signal,
        nodes_without_store: view.nodes_without_store(),
        writes: state.node.writes.load(Ordering::Relaxed),
        failures: bucket::requests::failures(),
    }
}

/// Reads roster and catalog whenever they may be newer.
pub async fn keep_reading(state: Arc<SharedState>) {
    let node = &state.node;
    let view = node.view();
    let first = situation(&state, &view).await;
    let has_succeeded = read_and_report(&state, &view, Read::Everything).await;
    let mut polls = Polls::new(Instant::now(), first, has_succeeded);

    let mut job = state.jobs.add("read the roster and the catalog", TICK);
    loop {
        let view = node.view();
        let situation = situation(&state, &view).await;
        if let Some(what) = polls.due(Instant::now(), situation) {
            let has_succeeded = read_and_report(&state, &view, what).await;
            polls.note(Instant::now(), situation, what, has_succeeded);
            job.pause_until(async {}).await;
        } else if situation.is_behind {
            // The last read has failed.
            job.pause().await;
        } else {
            let versions = own_versions(&state).await;
            job.pause_until(node.until(|view| is_behind(view, versions).then_some(()))).await;
        }
    }
}

/// Tells the planner how slow the store is. That must not wait for the end of a slow read.
pub async fn keep_reporting_delay(state: Arc<SharedState>) {
    let mut job = state.jobs.add("report the object store's delay", TICK);
    loop {
        let seconds = bucket::requests::answer_time().as_secs_f32().round() as u32;
        if state.node.subscribe().borrow().own().store_delay_seconds != seconds {
            state.node.report(|report| report.store_delay_seconds = seconds);
        }
        job.pause().await;
    }
}

/// Reads from the store, reports the outcome to the other nodes and as a problem, and returns
/// whether the read succeeded. `view` is from before the read.
async fn read_and_report(state: &SharedState, view: &View, what: Read) -> bool {
    let node = &state.node;
    let reading = async {
        read(state, what).await?;
        Ok(storage_roles::stop_stale_pageservers(state).await?)
    };
    let mut outcome = reading.await;
    if outcome.is_ok() && is_behind(view, own_versions(state).await) {
        // A node with a new disk remembers nothing that would show this (hazard H-N4).
        outcome = Err(anyhow!(
            "the object store lacks what other nodes have read there, so it is another one, or \
             was restored from a copy"
        ));
    }

    state.update_view().await;
    let is_empty = outcome.is_ok() && !state.catalog.exists().await;
    node.storage.lock().is_empty = is_empty;
    node.change_view(|view| view.set_reaches_store(outcome.is_ok()));
    match &outcome {
        Ok(()) => node.problems.clear(ProblemCode::StoreAway, ""),
        Err(error) => {
            if node.problems.set(ProblemCode::StoreAway, "", persistence::message_of(error)) {
                tracing::warn!("nothing can be started on this node or moved to it: {error:#}");
            }
        }
    }
    outcome.is_ok()
}

async fn read(state: &SharedState, what: Read) -> anyhow::Result<()> {
    let node = &state.node;
    let store = &*state.bucket;
    if node.entry.safekeepers.is_some() && what == Read::Everything {
        // Until this fails, nobody learns of an outage, and other nodes leave control to this one.
        return Ok(bucket::within(store, 2 * STORE_TIMEOUT, read_everything(state)).await??);
    }

    let is_poll = matches!(what, Read::RosterVersion | Read::BothVersions);
    let reading_roster = async {
        if is_poll { node.roster.refresh_if_changed().await } else { node.roster.refresh().await }
    };
    let reading_catalog = async {
        // The node that has put an unsettled change may not be in control any more.
        if state.catalog.trouble().await.is_some() || state.catalog.has_unsettled_change() {
            state.catalog.refresh().await?;
        } else if what == Read::Everything {
            bucket::within(store, 2 * STORE_TIMEOUT, state.catalog.catch_up()).await??;
        } else if what == Read::BothVersions && state.catalog.exists().await {
            bucket::within(store, 2 * STORE_TIMEOUT, state.catalog.confirm()).await??;
        }
        anyhow::Ok(())
    };

    tokio::try_join!(
        async { bucket::within(store, STORE_TIMEOUT, reading_roster).await? },
        reading_catalog
    )
    .map(drop)
}

/// Reads the catalog, and then the roster. A node that has founded its cluster also brings the
/// roster up to date with its files.
async fn read_everything(state: &SharedState) -> Result<(), ApiError> {
    let _reading = state.process_lock("reading").lock_owned().await;
    state.catalog.refresh().await?;

    let unavailable =
        |error| ApiError::unavailable(ErrorCode::ObjectStore, persistence::message_of(&error));
    if state.node.entry.safekeepers.is_some() {
        founding::register(&state.cluster, &state.node).await.map_err(unavailable)?;
        founding::take_over(state).await.map_err(unavailable)?;
    } else {
        state.node.roster.refresh().await.map_err(unavailable)?;
    }
    Ok(())
}

/// Reads catalog and roster for a command, without a time limit. That may
/// [stop the pageservers](storage_roles::stop_stale_pageservers).
pub async fn read_now(state: &SharedState) -> Result<(), ApiError> {
    read_everything(state).await?;
    storage_roles::stop_stale_pageservers(state).await?;
    state.update_view().await;
    state.node.problems.clear(ProblemCode::StoreAway, "");
    state.node.change_view(|view| view.set_reaches_store(true));
    Ok(())
}

/// Puts the newest roster and catalog that this node has read or written into its view.
pub async fn keep_viewing(state: Arc<SharedState>) {
    let node = &state.node;
    let mut rosters = node.roster.subscribe();
    let mut catalogs = state.catalog.subscribe();
    let mut last_number = None;
    let name = "tell its roles about new and retired keys";
    let mut job = state.jobs.add(name, Duration::MAX).failing_as(ProblemCode::KeysOutdated);
    loop {
        let roster = rosters.borrow_and_update().clone();
        catalogs.mark_unchanged();

        let accepted = tokens::accept_keys(&state.cluster, &roster.token_keys());
        state.update_view().await;

        if accepted.is_ok() {
            node.report(|report| report.roster_version = roster.version);
        }
        let number = node.view().catalog.map(|catalog| catalog.pg_timeline_id_last);
        let has_grown = std::mem::replace(&mut last_number, number) != number;
        let next_catalog = async {
            if has_grown {
                sleep(VIEW_INTERVAL).await;
            }
            catalogs.changed().await
        };
        let news = async {
            tokio::select! { _ = rosters.changed() => {}, _ = next_catalog => {} }
        };
        job.round_until(async { accepted }, news).await;
    }
}
