//! The new cluster and the new data directory of which the scenarios of one run each get a copy.
//!
//! `initdb` and the import of its files take three times as long as the start of a cluster that
//! exists. The copies of a cluster all have the same ports, so only a test with a network of its
//! own can use one (`.config/own-network`).

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Cluster;

/// Where a node keeps what `initdb` has made for further projects.
const INITDB_COPIES: &str = "initdb-copies";

/// Makes the directory of `cluster` a copy of a stopped cluster, if this test can use one.
pub fn copy_cluster(cluster: &Cluster) {
    copy_to("cluster", &cluster.dir, |dir| {
        let original = cluster.at(dir.to_owned());
        original.varve(&["up"]);
        original.varve(&["down"]);
        // A new cluster has no pages on its disk yet.
        fs::remove_dir_all(dir.join("seals")).expect("the seal of its endpoint");

        // Another cluster runs initdb for a project, so that the original has never had one.
        let other = original.beside("other");
        other.varve(&["up"]);
        other.varve(&["project", "create", "p"]);
        other.varve(&["endpoint", "start", "p:main"]);
        other.varve(&["down"]);
        fs::rename(other.dir.join(INITDB_COPIES), dir.join(INITDB_COPIES)).expect("its copies");
    });
}

/// Makes `dir` a copy of the original with this `name`, and returns whether this test can use one.
/// The first test of a run has the original made by `make`.
pub fn copy_to(name: &str, dir: &Path, make: impl FnOnce(&Path)) -> bool {
    let Some(folder) = std::env::var_os("VARVE_TEST_TEMPLATE").map(PathBuf::from) else {
        return false;
    };
    let original = folder.join(name);
    let whole = original.with_extension("whole");
    fs::create_dir_all(&folder).expect("a directory");
    // Postgres's own user must be able to pass, whatever the umask is.
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).expect("permissions");

    let lock = fs::File::create(original.with_extension("lock")).expect("a lock file");
    lock.lock().expect("a lock");
    if !whole.exists() {
        assert!(!original.exists(), "another test has failed to make {}", original.display());
        make(&original);
        fs::write(whole, "").expect("a file");
    }
    drop(lock);

    let copied = Command::new("cp").arg("-a").args([&original, dir]).status();
    assert!(copied.expect("cp runs").success());
    true
}
