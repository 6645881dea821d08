//! After restores and deletions, the object store has what branches can read, and nothing else for
//! long.

use std::path::{Path, PathBuf};

use harness::{Cluster, eventually};
use serde_json::Value;

/// The cluster's folder in the object store.
fn store(cluster: &Cluster) -> PathBuf {
    let folders =
        std::fs::read_dir(cluster.dir.join("objects")).expect("an object store").flatten();
    folders
        .map(|folder| folder.path())
        .find(|folder| folder.join("catalog").exists())
        .expect("the cluster's folder")
}

/// The lengths of all files below `path`.
fn file_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| file_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

fn entries(folder: &Path) -> usize {
    std::fs::read_dir(folder).expect("a folder").count()
}

fn space(cluster: &Cluster) -> Vec<Value> {
    cluster.json(&["branch", "space"]).as_array().expect("branches").clone()
}

/// H-S55
#[test]
fn a_kept_branch_keeps_what_it_had_before_an_earlier_restore() {
    let cluster = Cluster::start(&["--history", "1h"]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS v");
    let first = cluster.varve(&["lsn"]);
    cluster.sql("main", "INSERT INTO t VALUES (2)");
    cluster.varve(&["branch", "restore", "main", "--at", &cluster.varve(&["lsn"])]);
    cluster.varve(&[
        "branch",
        "restore",
        "main",
        "--at",
        &cluster.varve(&["lsn"]),
        "--keep-as",
        "audit",
    ]);

    cluster.varve(&["branch", "set", "audit", "--history", "30d"]);
    cluster.varve(&["branch", "set", "main", "--history", "1s"]);
    for _ in 0..2 {
        let moment = cluster.varve(&["lsn"]);
        cluster.sql("main", "INSERT INTO t VALUES (3)");
        eventually("a whole window of main has passed", || {
            !cluster.output(&["lsn", "--at", &moment]).status.success()
        });
    }

    assert_eq!(cluster.sql_at("audit", &first, "SELECT count(*) FROM t"), "1");
}

/// H-S57, H-S59
#[test]
fn restores_to_one_moment_leave_nothing_behind() {
    const RESTORES: usize = 105;
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS v");
    let moment = cluster.varve(&["lsn"]);

    for round in 0..RESTORES {
        if round < 3 {
            assert_eq!(
                cluster.sql("main", "INSERT INTO t VALUES (2); SELECT count(*) FROM t"),
                "2"
            );
            cluster.varve(&["endpoint", "stop"]);
        }
        cluster.varve(&["branch", "restore", "main", "--at", &moment]);
    }

    assert_eq!(space(&cluster).len(), 2);
    for folder in [store(&cluster).join("timelines"), cluster.dir.join("safekeeper-1/data/known")] {
        eventually("the tombstones are gone", || entries(&folder) < 20);
    }

    cluster.varve(&["branch", "create", "later"]);
    assert_eq!(cluster.sql("later", "SELECT count(*) FROM t"), "1");
}

/// H-S58
#[test]
fn the_wal_of_a_dropped_parent_goes_although_its_child_sleeps() {
    let cluster = Cluster::start(&[]);
    cluster.configure("pageserver", "limits.idle_seconds = 1");
    cluster.varve(&["branch", "create", "parent"]);
    cluster.sql("parent", "CREATE TABLE t AS SELECT generate_series(1, 1000) AS v");
    cluster.varve(&["endpoint", "stop", "--branch", "parent"]);

    let parent = cluster.timeline_of("parent");
    let wal = store(&cluster).join("wal").join(&parent);
    let at_safekeeper = cluster.dir.join("safekeeper-1/data/timelines").join(&parent);
    eventually("the parent's WAL is stored and archived", || {
        file_bytes(&at_safekeeper) > 0 && file_bytes(&wal) > 0
    });

    cluster.varve(&["branch", "create", "child", "--from", "parent", "--history", "1s"]);
    cluster.varve(&["branch", "delete", "parent"]);

    // The child's short retention period alone empties the archive. Only files are watched here,
    // since a command could wake the child.
    eventually("the parent's WAL is gone from the archive", || file_bytes(&wal) == 0);
    eventually("the parent's WAL is gone from the safekeeper", || !at_safekeeper.exists());
    assert_eq!(cluster.sql("child", "SELECT count(*) FROM t"), "1000");
    eventually("nothing is said to wait for deletion", || {
        space(&cluster).iter().any(|branch| branch["cluster"]["deleting_bytes"] == 0)
    });
}

#[test]
fn branch_space_accounts_for_every_byte_or_fails() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT generate_series(1, 1000) AS v");
    cluster.varve(&["branch", "restore", "main", "--at", &cluster.varve(&["lsn"])]);
    cluster.varve(&["branch", "create", "deleted"]);
    cluster.varve(&["branch", "delete", "deleted"]);
    cluster.varve(&["endpoint", "stop"]);
    let store = store(&cluster);
    std::fs::write(store.join("notes.txt"), vec![0; 100_000]).expect("a stranger's file");

    eventually("the parts add up to the files, at a moment when nothing is written", || {
        let branches = space(&cluster);
        let rest =
            &branches.iter().find(|branch| branch["name"] == "main").expect("main")["cluster"];

        let sum = |of: &Value, parts: [&str; 4]| {
            parts
                .iter()
                .map(|part| of[format!("{part}_bytes")].as_u64().expect("bytes"))
                .sum::<u64>()
        };
        let in_branches: u64 = branches
            .iter()
            .map(|branch| sum(&branch["stored"], ["layer", "wal", "manifest", "slot"]))
            .sum();
        let total = in_branches + sum(rest, ["catalog", "other", "deleting", "unowned"]);

        assert_eq!(rest["total_bytes"], total);
        assert!(
            (100_001..110_000).contains(&rest["unowned_bytes"].as_u64().expect("bytes")),
            "the file and two manifests: {rest}"
        );
        total == file_bytes(&store)
    });

    let objects = cluster.dir.join("objects");
    let away = cluster.dir.join("away");
    std::fs::rename(&objects, &away).expect("an outage");
    let outcomes =
        [cluster.output(&["branch", "space"]), cluster.output(&["branch", "space", "main"])];
    std::fs::rename(&away, &objects).expect("its end");

    assert_eq!(
        outcomes.map(|outcome| (outcome.status.code(), outcome.stdout.len())),
        [(Some(4), 0); 2]
    );
}

/// Hazard H-S81. The pageserver has heard of a catalog that the object store has lost since.
#[tokio::test]
async fn retention_can_be_set_after_the_catalog_went_back() {
    let cluster = Cluster::start(&[]);
    let pageserver = cluster.process("pageserver");
    let address = pageserver["listen_http"].as_str().expect("an address");
    let id = cluster.timeline_of("main");

    let url = format!("http://{address}/v1/timelines/{id}/history?catalog_version=1000000");
    let request = reqwest::Client::new().put(url).bearer_auth(cluster.varve(&["token"]));
    let answer = request.json(&serde_json::json!({ "seconds": 60 })).send().await;
    assert_eq!(answer.expect("an answer").status(), 200);

    let set = cluster.json(&["branch", "set", "main", "--history", "30d"]);
    assert_eq!(set["history"]["seconds"], 30 * 86_400);
}
