//! What a start keeps, what it leaves out, and what a new cluster is made with.

use harness::{Cluster, eventually, query};

/// H-P44
#[test]
fn a_new_cluster_knows_letters_beyond_ascii() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE EXTENSION pg_trgm");

    // Escapes, so that the client's encoding does not matter: É and é, two Cyrillic letters, Ärger
    // in «» and ärger.
    let letters = r"SELECT U&'\00C9' ILIKE U&'\00E9', U&'\0434\0430' % U&'\0434\0430',
        to_tsvector('simple', U&'\00AB\00C4rger\00BB') @@ plainto_tsquery('simple', U&'\00E4rger')";
    assert_eq!(cluster.sql("main", letters), "t|t|t");
    assert_eq!(
        cluster.sql("main", "SELECT DISTINCT datcollate FROM pg_database"),
        "C",
        "no C library decides the order of an index"
    );
}

/// H-P40, H-P42
#[test]
fn a_clean_restart_of_a_subscriber_loses_nothing() {
    let cluster = Cluster::start(&[]);
    let major: u32 = cluster
        .sql("main", "SELECT current_setting('server_version_num')::int / 10000")
        .parse()
        .unwrap();
    let origins =
        if major < 18 { "max_replication_slots" } else { "max_active_replication_origins" };
    cluster.sql("main", &format!("ALTER SYSTEM SET {origins} = 20"));
    cluster.sql("main", "ALTER SYSTEM SET track_commit_timestamp = on");
    cluster.sql("main", "ALTER SYSTEM SET wal_writer_delay = '10s'");
    if major >= 19 {
        cluster.sql("main", "ALTER SYSTEM SET wal_sender_shutdown_timeout = 0");
    }
    cluster.varve(&["endpoint", "restart"]);

    for sql in [
        "SELECT pg_replication_origin_create('o' || i) FROM generate_series(1, 12) i",
        "SELECT pg_replication_origin_advance('o' || i, '0/100') FROM generate_series(1, 12) i",
        "CREATE SUBSCRIPTION s CONNECTION 'host=/nonexistent' PUBLICATION p WITH (connect = false)",
        &format!("ALTER SYSTEM RESET {origins}"),
        "CREATE TABLE t AS SELECT 1 AS i",
        "SET synchronous_commit = off; INSERT INTO t VALUES (2)",
    ] {
        cluster.sql("main", sql);
    }
    cluster.varve(&["endpoint", "restart"]);

    assert_eq!(cluster.sql("main", "SELECT count(pg_xact_commit_timestamp(xmin)) FROM t"), "2");
    assert_eq!(cluster.sql("main", "SELECT count(*) FROM pg_replication_origin_status"), "12");
    assert_eq!(cluster.sql("main", "SELECT subsynccommit FROM pg_subscription"), "on");
}

/// H-P43
#[test]
fn only_a_library_that_prevents_the_start_is_left_out_and_the_command_says_so() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["postgres exited unexpectedly"]);
    cluster
        .sql("main", "ALTER SYSTEM SET shared_preload_libraries = auto_explain, no_such_library");

    let restart = cluster.output(&["endpoint", "restart", "--json"]);
    assert!(String::from_utf8_lossy(&restart.stderr).contains("no_such_library"), "{restart:?}");
    let problems =
        &serde_json::from_slice::<serde_json::Value>(&restart.stdout).expect("JSON")["problems"];
    assert_eq!(
        (problems[0]["code"].as_str(), problems[0]["subject"].as_str()),
        (Some("setting-left-out"), Some("shared_preload_libraries"))
    );

    assert!(
        String::from_utf8_lossy(&cluster.output(&["endpoint", "start"]).stderr)
            .contains("no_such_library")
    );

    let replica = cluster.start_replica();

    // A backend dies twice right after a start, as when the kernel runs out of memory.
    let url = cluster.url("main");
    for _ in 0..2 {
        let started = query(&url, "SELECT pg_postmaster_start_time()");
        query(&url, "COPY (SELECT) TO PROGRAM 'kill -9 $PPID'");
        eventually("Postgres is back", || {
            let now = query(&url, "SELECT pg_postmaster_start_time()");
            now.starts_with('2') && now != started
        });
    }
    assert_eq!(query(&url, "SHOW shared_preload_libraries"), "auto_explain");

    // A replica keeps its settings, including the IO workers of Postgres 18 and 19, also after its
    // compute's periodic jobs have run.
    eventually("the replica has run for a while", || {
        query(&replica, "SELECT now() - pg_postmaster_start_time() > '7s'") == "t"
    });
    let settings = concat!(
        "SELECT name, setting FROM pg_settings ",
        r"WHERE name = 'shared_preload_libraries' OR name LIKE 'io\_%' ORDER BY 1"
    );
    assert_eq!(query(&replica, settings), query(&url, settings));
}
