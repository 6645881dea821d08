//! Keeps a node's view as new as the object store. Nodes tell each other which versions they have, so the store itself is seldom asked.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use tokio::time::{Instant, sleep, timeout};

use crate::hosts::node::Node;
use crate::hosts::view::View;
use crate::state::SharedState;
use crate::{tokens, up};

/// Between two looks of a node that is in control or misses somebody: commands and new nodes change the roster without telling anybody.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);
/// Between two looks of the other nodes.
const LONG_INTERVAL: Duration = Duration::from_secs(10);
/// A store that takes longer for the roster counts as away.
const STORE_PATIENCE: Duration = Duration::from_secs(5);
const PROBLEM: &str = "store-away";

/// The versions of the roster and the catalog that this node has read.
async fn own_versions(state: &SharedState, node: &Node) -> [u64; 2] {
    [node.roster.get().version, state.catalog.get().await.map_or(0, |catalog| catalog.version)]
}

/// Whether some node has read a newer roster or catalog than these.
fn is_behind(view: &View, [roster, catalog]: [u64; 2]) -> bool {
    view.reports.values().any(|report| report.roster_version > roster || report.catalog_version > catalog)
}

/// Reads roster and catalog whenever they may be newer. Never returns.
pub async fn keep_reading(state: Arc<SharedState>, node: Arc<Node>) {
    let mut catalog_due_at = Instant::now();
    loop {
        let view = node.view();
        let is_due = is_behind(&view, own_versions(&state, &node).await) || !view.has_majority() || Instant::now() >= catalog_due_at;
        let mut outcome = read(&state, &node, is_due).await;
        let versions = own_versions(&state, &node).await;
        if outcome.is_ok() && is_behind(&view, versions) {
            // A node with a new disk remembers nothing that would show this (hazard H-N4).
            outcome = Err(anyhow!("it lacks what other nodes have read there, so it is another one, or was restored from a copy"));
        }
        node.report(|report| report.reaches_store = outcome.is_ok());
        if let Err(error) = outcome {
            let message = format!("it cannot use the object store: {error:#}. Commits go on; nothing starts here, and nothing moves here");
            if node.problems.set(PROBLEM, "", &message) {
                tracing::warn!("{message}");
            }
            sleep(SHORT_INTERVAL).await;
            continue;
        }
        node.problems.clear(PROBLEM, "");
        catalog_due_at = if is_due { Instant::now() + LONG_INTERVAL } else { catalog_due_at };
        let is_calm = |view: &View| view.controller().is_some_and(|id| id != view.own_id) && view.own().misses.is_empty();
        let next_look = async {
            sleep(SHORT_INTERVAL).await;
            let _ = timeout(LONG_INTERVAL, node.until(|view| (!is_calm(view)).then_some(()))).await;
        };
        // The own report names what this node writes itself, which needs no reading.
        let has_news = |view: &View| {
            is_behind(
                view,
                [view.roster.version.max(versions[0]), view.catalog.as_ref().map_or(0, |catalog| catalog.version).max(versions[1])],
            )
        };
        tokio::select! { () = node.until(|view| has_news(view).then_some(())) => {}, () = next_look => {} }
    }
}

async fn read(state: &SharedState, node: &Node, with_catalog: bool) -> anyhow::Result<()> {
    let reading_roster = async { timeout(STORE_PATIENCE, node.roster.refresh()).await.context("it does not answer")? };
    let reading_catalog = async {
        match state.catalog.trouble().await {
            Some(_) => up::refresh_catalog(state).await.map(drop)?,
            None if with_catalog => timeout(2 * STORE_PATIENCE, state.catalog.catch_up()).await.context("it does not answer")??,
            None => {}
        }
        Ok(())
    };
    tokio::try_join!(reading_roster, reading_catalog).map(drop)
}

/// Puts each roster and catalog that this node reads or writes into its view. Never returns.
pub async fn keep_viewing(state: Arc<SharedState>, node: Arc<Node>) {
    let (mut rosters, mut catalogs) = (node.roster.subscribe(), state.catalog.subscribe());
    loop {
        let roster = rosters.borrow_and_update().clone();
        catalogs.mark_unchanged();
        let catalog = state.catalog.get().await.ok();
        let accepted = tokens::accept_keys(&state.cluster, &roster.token_keys());
        node.change_view(|view| (view.roster, view.catalog) = (roster.clone(), catalog));
        if let Err(error) = accepted {
            node.problems.set("keys-outdated", "", format!("its roles do not hear of new and retired keys: {error:#}"));
            sleep(SHORT_INTERVAL).await;
            continue;
        }
        node.problems.clear("keys-outdated", "");
        node.report(|report| report.roster_version = roster.version);
        tokio::select! { _ = rosters.changed() => {}, _ = catalogs.changed() => {} }
    }
}
