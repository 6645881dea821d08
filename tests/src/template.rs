//! The new cluster and the new data directory of which the scenarios of one run each get a copy.
//!
//! `initdb` and the import of its files take three times as long as the start of a cluster that
//! exists. The copies of a cluster all have the same ports, so only a test with a network of its
//! own can use one (`.config/own-network`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where a node keeps what `initdb` has made for further projects.
const INITDB_COPIES: &str = "initdb-copies";

/// Makes `dir` a copy of a stopped cluster, if this test can use one. `varve` runs a command on the
/// cluster in a directory.
pub fn copy_cluster(dir: &Path, varve: impl Fn(&Path, &[&str])) {
    copy_to("cluster", dir, |original| {
        varve(original, &["up"]);
        varve(original, &["down"]);
        // A new cluster has no pages on its disk yet.
        fs::remove_dir_all(original.join("seals")).expect("the seal of its endpoint");

        // Another cluster runs initdb for a project, so that the original has never had one.
        let other = original.with_file_name("other");
        varve(&other, &["up"]);
        varve(&other, &["project", "create", "p"]);
        varve(&other, &["endpoint", "start", "p:main"]);
        varve(&other, &["down"]);
        fs::rename(other.join(INITDB_COPIES), original.join(INITDB_COPIES)).expect("its copies");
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
