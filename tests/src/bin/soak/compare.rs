//! Compares all pages of each branch with the files of its stock standby.

use harness::{Cluster, compare_with_files};

use crate::events::crash;
use crate::run::Run;
use harness::Standby;

/// Stops all endpoints and standbys, and fails at the first page that differs.
pub fn all_branches(run: &Run) {
    let cluster = &run.cluster;
    for branch in &run.branches {
        cluster.varve(&["endpoint", "stop", "--branch", branch.name]);
    }

    // The answers must come from what is stored, not from a cache.
    crash(cluster, "pageserver");
    for each in &run.branches {
        branch(cluster, each.name, &each.standby);
    }
}

/// Stops the standby of a branch whose endpoint is stopped, and fails at the first page that
/// differs.
pub fn branch(cluster: &Cluster, name: &str, standby: &Standby) {
    let lsn = cluster.varve(&["lsn", name]).parse().expect("an LSN");
    standby.finish(lsn);
    compare_with_files(cluster, name, lsn, &standby.data_dir(), None);
}
