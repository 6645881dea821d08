//! History has an end. With a retention period of seconds, older history is garbage collected, and
//! readers that still need it are not affected.

use harness::{Cluster, eventually, query};
use serde_json::Value;

/// About 10 MB that do not compress.
const BULK: &str = "CREATE TABLE bulk AS SELECT gen_random_uuid() a, gen_random_uuid() b FROM \
                    generate_series(1, 200000)";

fn now(cluster: &Cluster) -> String {
    cluster.sql("main", "SELECT to_json(clock_timestamp()) #>> '{}'")
}

fn space(cluster: &Cluster) -> Value {
    let space = cluster.json(&["branch", "space", "main"])[0].clone();
    assert_eq!(space["trouble"], Value::Null);
    space
}

fn bytes(cluster: &Cluster, part: &str) -> u64 {
    space(cluster)[part].as_u64().expect("a number of bytes")
}

/// Leaves all WAL so far in segments that no checkpoint needs.
fn begin_segment(cluster: &Cluster) {
    cluster.sql("main", "SELECT pg_switch_wal()");
    cluster.sql("main", "CHECKPOINT");
}

#[test]
fn old_history_goes_and_the_present_stays() {
    let cluster = Cluster::start(&["--history", "2s"]);
    cluster.sql("main", "CREATE TABLE cold AS SELECT generate_series(1, 50000) a; CHECKPOINT");
    cluster.varve(&["branch", "create", "idle", "--history", "1h"]);
    let replica = cluster.start_replica();
    let early = now(&cluster);
    let small = bytes(&cluster, "layer_bytes");

    cluster.sql("main", BULK);
    eventually("the table is stored", || {
        bytes(&cluster, "layer_bytes") > small + 6_000_000
            && bytes(&cluster, "wal_bytes") > 6_000_000
    });

    cluster.sql("main", "DROP TABLE bulk");
    begin_segment(&cluster);
    eventually("its pages are gone", || bytes(&cluster, "layer_bytes") < small + 3_000_000);
    eventually("its WAL is gone", || bytes(&cluster, "wal_bytes") < 1_000_000);

    let (_, refusal) = cluster.refused(&["branch", "create", "late", "--at", &early]);
    assert!(refusal.contains("this history begins at 2"), "{refusal}");
    let count = "SELECT count(*) FROM cold";
    assert_eq!(query(&replica, count), "50000", "a replica that is older than the window");

    // The last commit of both branches is older than the retention period of main.
    let moment = now(&cluster);
    assert_eq!(cluster.sql_at("idle", &early, count), "50000");

    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    eventually("the window passes", || !cluster.output(&["lsn", "--at", &moment]).status.success());
    cluster.varve(&["branch", "set", "main", "--history", "1h"]);
    assert_eq!(cluster.sql_at("main", &now(&cluster), count), "50000");
    assert_eq!(cluster.sql("idle", count), "50000");
    assert_eq!(query(&cluster.start_replica(), count), "50000");
}

/// Hazard H-S5.
#[test]
fn wal_stays_for_pages_and_slots_that_need_it() {
    let cluster = Cluster::start(&["--history", "1s"]);
    cluster.sql("main", "ALTER SYSTEM SET wal_level = 'logical'");
    cluster.configure("safekeeper", "wal_keep_bytes = 0");
    cluster.sql("main", "CREATE TABLE t (a int)");
    cluster.sql("main", "SELECT pg_create_logical_replication_slot('away', 'test_decoding')");

    let write = "INSERT INTO t VALUES (4711); SELECT pg_switch_wal()";
    let url = cluster.url("main");
    query(&url, write);
    begin_segment(&cluster);

    cluster.kill("pageserver");
    query(&url, write);
    query(&url, write);
    let end = cluster.varve(&["lsn"]);
    cluster.lose("endpoint-main");
    cluster.varve(&["up"]);
    begin_segment(&cluster);

    // `varve branch space` must work also while everything is held for computes that may come back.
    space(&cluster);

    let mut attempt = 0;
    eventually("the pages of that time are given up", || {
        attempt += 1;
        std::thread::sleep(std::time::Duration::from_secs(1));
        !cluster
            .output(&["branch", "create", &format!("attempt{attempt}"), "--at", &end])
            .status
            .success()
    });
    let held_by = space(&cluster)["held_by"].to_string();
    assert!(held_by.contains("slot 'away'"), "{held_by}");

    cluster.lose("endpoint-main");
    let url = cluster.url("main");
    assert_eq!(query(&url, "SELECT count(*) FROM t"), "3");
    let changes = "SELECT count(*) FROM pg_logical_slot_peek_changes('away', NULL, NULL) WHERE \
                   data LIKE '%4711%'";
    eventually("the slot has all its changes", || query(&url, changes) == "3");

    let first = cluster.dir.with_file_name("segment").display().to_string();
    let is_archived = || {
        cluster
            .output(&["archive", "fetch", "main", "000000010000000000000001", &first])
            .status
            .success()
    };
    eventually("the archive has the slot's first segment", is_archived);

    cluster.sql("main", "SELECT pg_drop_replication_slot('away')");
    eventually("its WAL goes with the slot", || !is_archived());
}
