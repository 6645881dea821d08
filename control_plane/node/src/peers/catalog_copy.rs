//! Keeps a copy of the catalog on the node's disk, with which the node serves after a restart
//! during an outage of the object store.
//!
//! The copy counts only if it has the newest version that the node has seen, and that the others
//! report. A wrong guess loses no commit, because an old generation deposes no successor (hazard
//! H-N10). Nothing is ever written to the store on the basis of the copy.
//!
//! On a standalone node, the copy lasts only while the cluster runs (hazard H-N89).
//!
//! # Crash story
//! The file is replaced as a whole. A crash just after a change leaves an older copy, and the node
//! then waits for the store.

use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
use catalog::roles::Role;
use persistence::catalog_file::{CatalogFile, Object};
use planner::host::duties;
use planner::observed::view::View;
use tokio::time::{Instant, sleep};

use crate::directory::cluster::CATALOG_COPY_FILE;
use crate::peers::founding;
use crate::processes::Process;
use crate::shared::blocking;
use crate::shared::state::SharedState;

/// After each write comes a pause that is this many times as long, since a catalog may be large.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Deletes a copy that must not be used. This comes before the node starts any role, so that a
/// successor cannot take those for roles that have run all the time.
pub fn delete_if_unsafe(state: &SharedState) -> anyhow::Result<()> {
    let is_running = |process: &Process| process.running && process.record.role == Role::Safekeeper;
    if duties::keeps_copy(&state.node.roster.get(), state.processes.list().iter().any(is_running)) {
        return Ok(());
    }
    founding::remove_if_there(&state.cluster.dir.join(CATALOG_COPY_FILE))
}

/// Uses the copy if the node starts without the store, and then copies each new catalog.
pub async fn run(state: Arc<SharedState>) {
    tokio::select! {
        _ = state.node.until(|view| view.catalog.clone()) => {}
        () = fall_back(&state) => {}
    }

    let mut job = state.jobs.add("copy the catalog to this disk", Duration::MAX);
    loop {
        let catalog = state.node.until(|view| view.catalog.clone()).await;
        let nonce = catalog.nonce;
        let file = state.cluster.dir.join(CATALOG_COPY_FILE);
        let began = Instant::now();
        let writing = blocking::run(move || {
            let (_, bytes) = CatalogFile::write(None, Catalog::clone(&catalog));
            Ok(wire::durable_file::write(&file, &bytes)?)
        });
        let next_version = async {
            sleep((began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
            state
                .node
                .until(|view: &View| view.catalog.clone().filter(|new| new.nonce != nonce))
                .await
        };
        job.round_until(writing, next_version).await;
    }
}

/// Lets the copy stand in for a catalog that could not be read from the object store.
async fn fall_back(state: &SharedState) {
    state.node.until(|view| view.has_lost_store.then_some(())).await;
    let file = state.cluster.dir.join(CATALOG_COPY_FILE);
    let read = move || Ok(CatalogFile::read(None, Object::decode(&std::fs::read(file)?)?)?);
    match blocking::run(read).await {
        Ok(CatalogFile { catalog, .. }) => {
            state.node.until(|view| duties::may_use_copy(view, &catalog).then_some(())).await;
            state.catalog.fall_back_to(catalog).await;
        }
        Err(error) => tracing::warn!("this node's copy of the catalog cannot be used: {error}"),
    }
}
