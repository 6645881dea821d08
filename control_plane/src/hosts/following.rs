//! Keeps a node's view as new as the object store. Nodes tell each other which versions they have, so the store itself is seldom asked.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep, timeout};

use crate::hosts::node::Node;
use crate::hosts::view::View;
use crate::state::SharedState;
use crate::{tokens, up};

/// Between two looks of a node that is in control or misses somebody: commands and new nodes change the roster without telling anybody.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);
/// Between two looks of the other nodes.
const LONG_INTERVAL: Duration = Duration::from_secs(10);
/// Least time between two looks.
const PAUSE: Duration = Duration::from_millis(10);
/// A store that takes longer for the roster counts as away.
const STORE_PATIENCE: Duration = Duration::from_secs(5);
const PROBLEM: &str = "store-away";

/// Reads roster and catalog whenever they may be newer. Never returns.
pub async fn keep_reading(state: Arc<SharedState>, node: Arc<Node>) {
    let mut catalog_read_at = None;
    loop {
        let versions = (node.roster.get().version, state.catalog.get().await.map_or(0, |catalog| catalog.version));
        let view = node.view();
        let is_behind = |view: &View| view.reports.values().any(|report| report.catalog_version > versions.1);
        let is_due = is_behind(&view) || !view.has_majority() || catalog_read_at.is_none_or(|at: Instant| at.elapsed() > LONG_INTERVAL);
        let outcome = read(&state, &node, is_due).await;
        catalog_read_at = if is_due && outcome.is_ok() { Some(Instant::now()) } else { catalog_read_at };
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
        sleep(PAUSE).await;
        let (roster_version, catalog_version) = (node.roster.get().version, state.catalog.get().await.map_or(0, |catalog| catalog.version));
        let has_news = |view: &View| {
            view.reports.values().any(|report| report.roster_version > roster_version || report.catalog_version > catalog_version)
        };
        let is_calm = |view: &View| view.controller().is_some_and(|id| id != view.own_id) && view.own().misses.is_empty();
        let look = async {
            sleep(SHORT_INTERVAL).await;
            let _ = timeout(LONG_INTERVAL, node.until(|view| (!is_calm(view)).then_some(()))).await;
        };
        tokio::select! { () = node.until(|view| has_news(view).then_some(())) => {}, () = look => {} }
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
