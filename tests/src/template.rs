//! The new cluster of which the scenarios of one run each get a copy.
//!
//! `initdb` and the import of its files take three times as long as the start of a cluster that
//! exists. The copies all have the same ports, so only a test with a network of its own can use one
//! (`.config/own-network`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Makes `dir` a copy of a stopped cluster, if this test can use one. The first test of a run has
/// the original made by `make`.
pub fn copy_to(dir: &Path, make: impl FnOnce(&Path)) {
    let Some(folder) = std::env::var_os("VARVE_TEST_TEMPLATE").map(PathBuf::from) else { return };
    let original = folder.join("cluster");
    let whole = folder.join("whole");
    fs::create_dir_all(&folder).expect("a directory");

    let lock = fs::File::create(folder.join("lock")).expect("a lock file");
    lock.lock().expect("a lock");
    if !whole.exists() {
        assert!(!original.exists(), "another test has failed to make {}", original.display());
        make(&original);
        // A new cluster has no pages on its disk yet.
        fs::remove_dir_all(original.join("seals")).expect("the seal of its endpoint");
        fs::write(whole, "").expect("a file");
    }
    drop(lock);

    let copied = Command::new("cp").arg("-a").args([&original, dir]).status();
    assert!(copied.expect("cp runs").success());
}
