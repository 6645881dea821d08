//! What Postgres keeps in files and does not log, or not fully, reaches the next compute.

use harness::{Cluster, postgres_tool};

const SLOTS: &str = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name COLLATE \"C\") FROM \
                     pg_replication_slots WHERE slot_type = 'logical'";

/// Slots with unusual names, slots that are used or dropped right after they were made, and
/// settings, after `kill -9`.
#[tokio::test(flavor = "multi_thread")]
async fn slots_and_settings_outlive_a_crash() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "ALTER SYSTEM SET wal_level = 'logical'");
    cluster.varve(&["endpoint", "restart"]);
    cluster.sql("main", "CREATE TABLE t (a int)");
    let client = Cluster::connect(&cluster.url("main")).await.expect("a connection");

    for _ in 0..20 {
        let drop = "SELECT pg_drop_replication_slot('gone')";
        client
            .batch_execute("SELECT pg_create_logical_replication_slot('gone', 'test_decoding')")
            .await
            .expect("a slot");
        client.batch_execute(drop).await.expect("a slot can be dropped right after it was made");
    }

    let long = "a".repeat(63);
    for name in ["0", "1abc", "_x", &long] {
        cluster.sql(
            "main",
            &format!("SELECT pg_create_logical_replication_slot('{name}', 'test_decoding')"),
        );
    }
    let names = format!("0 1abc _x {long}");
    assert_eq!(cluster.sql("main", SLOTS), names);

    // One connection makes a slot and streams from it at once, as change capture does.
    for number in 0..5 {
        let slot = format!("s{number}");
        let end = cluster.sql("main", "INSERT INTO t VALUES (1); SELECT pg_current_wal_lsn()");
        let start = [
            "-d",
            &cluster.url("main"),
            "--slot",
            &slot,
            "--create-slot",
            "--start",
            "-f",
            "-",
            "--no-loop",
            "--endpos",
            &end,
        ];
        postgres_tool("pg_recvlogical", &[&start[..], &["--plugin", "test_decoding"]].concat());
        postgres_tool(
            "pg_recvlogical",
            &["-d", &cluster.url("main"), "--slot", &slot, "--drop-slot"],
        );
    }

    cluster.sql("main", "ALTER SYSTEM SET work_mem = '7MB'");
    cluster.sql("main", "INSERT INTO t VALUES (4711)");
    cluster.kill("endpoint-main");

    assert_eq!(cluster.sql("main", "SHOW work_mem"), "7MB");
    assert_eq!(cluster.sql("main", SLOTS), names);
    let sent = "SELECT bool_and((SELECT count(*) FROM pg_logical_slot_peek_changes(slot_name, \
                NULL, NULL) WHERE data LIKE '%4711%') = 1) FROM pg_replication_slots WHERE \
                slot_type = 'logical'";
    assert_eq!(cluster.sql("main", sent), "t");
    assert_eq!(cluster.problems(), "[]");
}

/// Sequences, of which Postgres logs a position some numbers ahead, and an index whose init fork it
/// does not log.
#[tokio::test(flavor = "multi_thread")]
async fn no_number_comes_twice_and_no_index_breaks() {
    let cluster = Cluster::start(&[]);
    for sql in [
        "CREATE UNLOGGED TABLE moved (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, v int); \
         INSERT INTO moved (v) SELECT generate_series(1, 500)",
        "ALTER TABLE moved SET LOGGED; INSERT INTO moved (v) VALUES (0)",
        "CREATE SEQUENCE down INCREMENT -3; SELECT nextval('down')",
        "CREATE EXTENSION bloom; CREATE UNLOGGED TABLE fast (v int); CREATE INDEX \"an index\" ON \
         fast USING bloom (v); INSERT INTO fast VALUES (1)",
    ] {
        cluster.sql("main", sql);
    }

    cluster.sql("main", "CREATE DATABASE copy TEMPLATE postgres STRATEGY wal_log");
    let copy = format!("{}/copy", cluster.url("main").rsplit_once('/').expect("a database").0);
    let in_copy = |sql: &str| postgres_tool("psql", &["-XAtqc", sql, &copy]);
    let first = in_copy("SELECT nextval('down')");

    cluster.kill("endpoint-main");

    let twice = "INSERT INTO moved (v) VALUES (1); SELECT count(*) - count(DISTINCT id) FROM moved";
    cluster.varve(&["branch", "create", "child"]);
    let through_index = "INSERT INTO fast VALUES (17); SET enable_seqscan = off; SELECT count(*) \
                         FROM fast WHERE v = 17";

    for branch in ["main", "child"] {
        assert_eq!(cluster.sql(branch, twice), "0", "{branch}");
        assert_eq!(cluster.sql(branch, through_index), "1", "{branch}");
    }

    assert_ne!(in_copy("SELECT nextval('down')"), first);
    cluster.varve(&["endpoint", "restart"]);
    assert_eq!(cluster.sql("main", through_index), "2");
    cluster.kill("endpoint-main");
    assert_eq!(cluster.sql("main", through_index), "1");
}

/// Without FUSE Varve does not see Postgres's files change. Slots are kept at a clean stop, and a
/// crash loses them, which is reported.
#[tokio::test(flavor = "multi_thread")]
async fn without_fuse_slots_outlive_clean_stops() {
    let cluster = Cluster::start(&["--hydrate", "eager"]);
    cluster.sql("main", "ALTER SYSTEM SET wal_level = 'logical'");
    cluster.varve(&["endpoint", "restart"]);

    cluster.sql("main", "SELECT pg_create_logical_replication_slot('s', 'test_decoding')");
    cluster.varve(&["endpoint", "restart"]);
    assert_eq!(cluster.sql("main", SLOTS), "s");

    cluster.kill("endpoint-main");
    assert_eq!(cluster.sql("main", SLOTS), "");
    let problems = cluster.problems();
    assert!(problems.contains("replication slot 's' is lost"), "{problems}");
}
