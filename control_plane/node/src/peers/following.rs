//! Keeps a node's view as new as the object store. Nodes tell each other which versions they have,
//! so the store itself is seldom asked.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use planner::view::View;
use tokio::time::{Instant, sleep, timeout};
use wire::problems::ProblemCode;

use crate::peers::polling::{Polls, Read, SHORT_INTERVAL, Situation};
use crate::shared::node::Node;
use crate::shared::state::SharedState;
use crate::supervisor::{storage_roles, tokens};

/// How often a node decides whether to read. The decision itself costs no request.
const TICK: Duration = Duration::from_millis(250);
/// A store that takes longer for the roster counts as unreachable.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The versions of the roster and the catalog that this node has read.
async fn own_versions(state: &SharedState, node: &Node) -> [u64; 2] {
    [node.roster.get().version, state.catalog.get().await.map_or(0, |catalog| catalog.version)]
}

/// Whether some node has read a newer roster or catalog than these.
fn is_behind(view: &View, [roster, catalog]: [u64; 2]) -> bool {
    view.reports
        .values()
        .any(|report| report.roster_version > roster || report.catalog_version > catalog)
}

async fn situation(state: &SharedState, node: &Node, view: &View) -> Situation {
    Situation {
        is_behind: is_behind(view, own_versions(state, node).await),
        has_majority: view.has_majority(),
        is_degraded: view.is_degraded(),
        is_in_control: view.is_in_control(),
        has_unsettled_change: state.catalog.has_unsettled_change(),
        unknown_callers: node.relay.unknown_callers(),
        failures: bucket::requests::failures(),
    }
}

/// Reads roster and catalog whenever they may be newer.
pub async fn keep_reading(state: Arc<SharedState>, node: Arc<Node>) {
    let view = node.view();
    let first = situation(&state, &node, &view).await;
    let has_succeeded = read_and_report(&state, &node, &view, Read::Everything).await;
    let mut polls = Polls::new(Instant::now(), first, has_succeeded);

    loop {
        let view = node.view();
        let situation = situation(&state, &node, &view).await;
        if let Some(what) = polls.due(Instant::now(), situation) {
            let has_succeeded = read_and_report(&state, &node, &view, what).await;
            polls.note(Instant::now(), situation, what, has_succeeded);
        } else if situation.is_behind {
            // The last read has failed.
            sleep(TICK).await;
        } else {
            let versions = own_versions(&state, &node).await;
            let _ = timeout(TICK, node.until(|view| is_behind(view, versions).then_some(()))).await;
        }
    }
}

/// Reads from the store, reports the outcome to the other nodes and as a problem, and returns
/// whether the read succeeded. `view` is from before the read.
async fn read_and_report(state: &SharedState, node: &Node, view: &View, what: Read) -> bool {
    let mut outcome = read(state, node, what).await;
    if outcome.is_ok() && is_behind(view, own_versions(state, node).await) {
        // A node with a new disk remembers nothing that would show this (hazard H-N4).
        outcome = Err(anyhow!(
            "the object store lacks what other nodes have read there, so it is another one, or \
             was restored from a copy"
        ));
    }

    node.report(|report| report.reaches_store = outcome.is_ok());
    match &outcome {
        Ok(()) => node.problems.clear(ProblemCode::StoreAway, ""),
        Err(error) => {
            if node.problems.set(ProblemCode::StoreAway, "", format!("{error:#}")) {
                tracing::warn!("nothing can be started on this node or moved to it: {error:#}");
            }
        }
    }
    outcome.is_ok()
}

async fn read(state: &SharedState, node: &Node, what: Read) -> anyhow::Result<()> {
    let store = &**node.roster.bucket();
    let is_poll = matches!(what, Read::RosterVersion | Read::BothVersions);
    let reading_roster = async {
        if is_poll { node.roster.refresh_if_changed().await } else { node.roster.refresh().await }
    };
    let reading_catalog = async {
        if state.catalog.trouble().await.is_some() {
            storage_roles::refresh_catalog(state).await?;
        } else if state.catalog.has_unsettled_change() {
            // The node that has put it may not be in control any more.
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

/// Puts each roster and catalog that this node reads or writes into its view.
pub async fn keep_viewing(state: Arc<SharedState>, node: Arc<Node>) {
    let (mut rosters, mut catalogs) = (node.roster.subscribe(), state.catalog.subscribe());
    loop {
        let roster = rosters.borrow_and_update().clone();
        catalogs.mark_unchanged();
        let catalog = state.catalog.get().await.ok();
        let accepted = tokens::accept_keys(&state.cluster, &roster.token_keys());
        node.change_view(|view| (view.roster, view.catalog) = (roster.clone(), catalog));

        if let Err(error) = accepted {
            node.problems.set(
                ProblemCode::KeysOutdated,
                "",
                format!("its roles cannot be told about new and retired keys: {error:#}"),
            );
            sleep(SHORT_INTERVAL).await;
            continue;
        }

        node.problems.clear(ProblemCode::KeysOutdated, "");
        node.report(|report| report.roster_version = roster.version);
        tokio::select! { _ = rosters.changed() => {}, _ = catalogs.changed() => {} }
    }
}
