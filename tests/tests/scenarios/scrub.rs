//! Damage in the object store is named before a query meets it.

use std::path::{Path, PathBuf};

use harness::{Cluster, eventually, postgres_tool};
use serde_json::Value;

/// The first object below `dir` whose path has `part`.
fn find(dir: &Path, part: &str) -> Option<PathBuf> {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths.into_iter().rev().find_map(|path| {
        if path.is_dir() {
            return find(&path, part);
        }
        path.to_string_lossy().contains(part).then_some(path)
    })
}

/// Doing it again takes it back.
fn flip_a_bit(file: &Path) {
    let mut bytes = std::fs::read(file).expect("an object");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).expect("an object");
}

#[test]
fn damage_is_found_remembered_and_forgotten_once_it_is_undone() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["damaged"]);
    cluster.sql("main", "CREATE TABLE t AS SELECT generate_series(1, 10000)");
    cluster.sql("main", "SELECT pg_switch_wal()");
    cluster.varve(&["branch", "create", "dev"]);
    let objects = cluster.dir.join("objects");
    eventually("a segment is archived", || find(&objects, "/segments/").is_some());
    cluster.varve(&["endpoint", "stop"]);
    assert!(cluster.varve(&["scrub", "--status"]).contains("No scrub has run"));
    assert!(cluster.varve(&["scrub"]).contains("0 damaged, 0 repaired"));

    // The oldest object of the catalog is not read in normal operation.
    let parts = ["/layers/", "/catalog/", "/segments/"];
    let files = parts.map(|part| find(&objects, part).expect(part));
    files.iter().for_each(|file| flip_a_bit(file));
    let output = cluster.output(&["scrub", "--json"]);
    assert_eq!(output.status.code(), Some(1));
    let scrub: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let found = format!("{} {}", scrub["damaged"], scrub["repaired"]);
    assert!(parts.iter().all(|part| found.contains(part)), "{scrub}");

    cluster.crash("pageserver");
    eventually("the damage is remembered", || cluster.problems().contains("varve scrub"));
    files.iter().filter(|file| file.exists()).for_each(|file| flip_a_bit(file));
    cluster.varve(&["scrub"]);
    eventually("the problem is gone", || cluster.problems() == "[]");

    let manifests = find(&objects, &format!("{}/manifests/", cluster.timeline_of("dev")));
    let manifests = manifests.as_deref().and_then(Path::parent).expect("manifests");
    let aside = cluster.dir.join("manifests");
    std::fs::rename(manifests, &aside).expect("a folder");
    let printed = cluster.output(&["scrub"]).stdout;
    assert!(String::from_utf8_lossy(&printed).contains("manifests/: they are all missing"));
    std::fs::rename(&aside, manifests).expect("a folder");
    cluster.varve(&["scrub"]);

    let number = || cluster.json(&["scrub", "--status"])["number"].as_u64();
    let before = number();
    cluster.configure("pageserver", "limits = { scrub_interval_seconds = 1 }");
    let config = std::fs::read_to_string(cluster.dir.join("pageserver/config.toml"));
    assert!(config.expect("a file").contains("layer_mib"), "the other limits follow the budget");
    eventually("a scrub begins by itself", || number() > before);
}

/// The layers of `main` that the object store has, the smallest first.
fn layers(cluster: &Cluster) -> Vec<PathBuf> {
    let first = find(&cluster.dir.join("objects"), "/layers/").expect("a layer");
    let entries = std::fs::read_dir(first.parent().expect("a folder")).expect("layers");
    let mut layers: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    layers.sort_by_key(|layer| layer.metadata().expect("a layer").len());
    layers
}

#[test]
fn a_layer_is_made_again_from_the_archived_wal() {
    const DIGEST: &str = "SELECT md5(string_agg(t::text, '' ORDER BY i)) FROM t";
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["damaged"]);
    let imported = layers(&cluster);
    for sql in [
        "CREATE DATABASE copy STRATEGY file_copy",
        "CREATE TABLE t AS SELECT i, md5(i::text) FROM generate_series(1, 50000) i",
        "CREATE INDEX ON t (i); DELETE FROM t WHERE i > 40000",
        "VACUUM t",
        "UPDATE t SET md5 = 'changed' WHERE i % 9 = 0",
    ] {
        cluster.sql("main", sql);
    }
    let digest = cluster.sql("main", DIGEST);
    cluster.varve(&["endpoint", "stop"]);

    let damages: [fn(&Path); 2] =
        [flip_a_bit, |layer| std::fs::remove_file(layer).expect("a layer")];
    // A layer that was replaced stays in the store for a while.
    let mut others = imported.clone();
    for damage in damages {
        cluster.stop_cold(&["down"]);
        let layer = layers(&cluster).into_iter().rfind(|layer| !others.contains(layer));
        let layer = layer.expect("a layer with the table");
        damage(&layer);
        others.push(layer);
        // Whether the endpoint can start depends on what is lost.
        let up = cluster.output(&["up"]);
        let complaint = String::from_utf8_lossy(&up.stderr);
        assert!(up.status.success() || complaint.contains("varve scrub"), "{complaint}");
        assert!(!complaint.contains("does not answer"), "it waited for its timeout: {complaint}");
        let printed = cluster.varve(&["scrub"]);
        assert!(printed.contains("0 damaged, 1 repaired"), "{printed}");
        cluster.varve(&["endpoint", "start"]);

        assert_eq!(cluster.sql("main", DIGEST), digest);
        let url = cluster.url("main");
        for url in [format!("{}/copy", url.rsplit_once('/').expect("a database").0), url] {
            postgres_tool("pg_amcheck", &["--heapallindexed", "--install-missing", &url]);
        }
        cluster.varve(&["endpoint", "stop"]);
    }

    // No WAL describes what initdb has made.
    flip_a_bit(imported.last().expect("a layer"));
    let printed = String::from_utf8_lossy(&cluster.output(&["scrub"]).stdout).into_owned();
    assert!(printed.contains("may be older than the retained WAL"), "{printed}");

    let manifests = find(&cluster.dir.join("objects"), "/manifests/").expect("a manifest");
    let manifests = std::fs::read_dir(manifests.parent().expect("a folder")).expect("manifests");
    let newest = manifests.flatten().map(|entry| entry.path()).min().expect("a manifest");
    flip_a_bit(&newest);
    let printed = String::from_utf8_lossy(&cluster.output(&["scrub"]).stdout).into_owned();
    assert!(printed.contains("/layers/") && printed.contains("cannot be checked"), "{printed}");
    flip_a_bit(&newest);

    let manifests = newest.parent().expect("a folder");
    let hidden = cluster.dir.join("hidden");
    std::fs::rename(manifests, &hidden).expect("manifests");
    let printed = String::from_utf8_lossy(&cluster.output(&["scrub"]).stdout).into_owned();
    assert!(printed.contains("/layers/") && printed.contains("all missing"), "{printed}");
    std::fs::rename(hidden, manifests).expect("manifests");

    // A file system with checksums answers with an error. So does a link to itself.
    let layer = imported.last().expect("a layer");
    std::fs::remove_file(layer).expect("a layer");
    std::os::unix::fs::symlink(layer, layer).expect("a link");
    let printed = String::from_utf8_lossy(&cluster.output(&["scrub"]).stdout).into_owned();
    assert!(printed.contains("it cannot be read"), "{printed}");
}
