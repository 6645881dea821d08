//! What a Postgres user relies on, over clean and unclean stops.

use harness::{Cluster, eventually, postgres_user};

const SETUP: &str = "
    CREATE TABLE big AS SELECT g AS id, repeat(md5(g::text), 300) AS body FROM generate_series(1, \
                     200) g;
    ALTER TABLE big ALTER body SET STORAGE external; UPDATE big SET body = body || id WHERE id % \
                     10 = 0;
    CREATE SEQUENCE s; SELECT nextval('s') FROM generate_series(1, 40);
    SELECT lo_from_bytea(4711, decode(repeat('ab', 20000), 'hex'));
    CREATE UNLOGGED TABLE scratch (a int PRIMARY KEY, b serial); INSERT INTO scratch SELECT g FROM \
                     generate_series(1, 1000) g;
    CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child (id int REFERENCES parent);
    INSERT INTO parent SELECT g FROM generate_series(1, 50) g;
    CREATE TABLE nested (a int);
    DO $$ BEGIN FOR i IN 1..100 LOOP BEGIN INSERT INTO nested VALUES (i); IF i % 3 = 0 THEN RAISE \
                     'undo'; END IF; EXCEPTION WHEN raise_exception THEN NULL; END; END LOOP; END \
                     $$;
    CREATE MATERIALIZED VIEW counted AS SELECT count(*) FROM big";

const DIGEST: &str = "
    SELECT (SELECT md5(string_agg(body, '' ORDER BY id)) FROM big), (SELECT md5(lo_get(4711))), \
                      (SELECT count(*) FROM nested), (SELECT sum(id) FROM child),
           (SELECT count FROM counted), (SELECT count(*) FROM pg_prepared_xacts), (SELECT count(*) \
                      FROM spread)";

fn prepare(cluster: &Cluster) -> String {
    cluster.sql("main", SETUP);
    cluster.sql("main", "ALTER SYSTEM SET work_mem = '5MB'");

    let tablespace = cluster.dir.parent().expect("a parent").join("tablespace");
    std::fs::create_dir_all(&tablespace).expect("a directory");
    std::os::unix::fs::chown(&tablespace, postgres_user(), None)
        .expect("the directory is Postgres's");
    cluster
        .sql("main", &format!("CREATE TABLESPACE elsewhere LOCATION '{}'", tablespace.display()));
    cluster.sql(
        "main",
        "CREATE TABLE spread TABLESPACE elsewhere AS SELECT g FROM generate_series(1, 5000) g; \
         CREATE INDEX ON spread (g) TABLESPACE elsewhere",
    );

    // Two transactions that lock the same rows make multixacts; one stays prepared.
    cluster.sql(
        "main",
        "BEGIN; SELECT * FROM parent FOR SHARE; INSERT INTO child SELECT id FROM parent; PREPARE \
         TRANSACTION 'half'",
    );
    cluster.sql(
        "main",
        "BEGIN; SELECT * FROM parent FOR SHARE; INSERT INTO child VALUES (1), (2); COMMIT",
    );

    cluster.sql("main", "CREATE TEMP TABLE gone AS SELECT 1; SELECT * FROM gone");
    cluster.sql("main", DIGEST)
}

fn check(cluster: &Cluster, digest: &str, unlogged_rows: &str) {
    assert_eq!(cluster.sql("main", DIGEST), digest);
    assert_eq!(cluster.sql("main", "SELECT count(*) FROM scratch"), unlogged_rows);
    cluster.sql("main", "INSERT INTO scratch SELECT -count(*) FROM scratch");
    cluster.sql("main", "SET enable_seqscan = off; SELECT * FROM spread WHERE g = 4999");
    let next: i64 = cluster.sql("main", "SELECT nextval('s')").parse().expect("a number");
    assert!((41..=200).contains(&next), "a sequence may leave a gap and never repeats: {next}");
}

#[test]
fn data_survives_clean_and_unclean_stops() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "ALTER SYSTEM SET max_prepared_transactions = 10");
    cluster.varve(&["endpoint", "restart"]);
    assert_eq!(
        cluster.sql("main", "SHOW max_prepared_transactions"),
        "10",
        "ALTER SYSTEM survives a clean stop"
    );

    let digest = prepare(&cluster);
    cluster.varve(&["endpoint", "restart"]);
    assert_eq!(cluster.sql("main", "SHOW work_mem"), "5MB");
    check(&cluster, &digest, "1000");

    cluster.restart_cold();
    check(&cluster, &digest, "1001");

    cluster.lose("endpoint-main");
    check(&cluster, &digest, "0");

    cluster.sql("main", "COMMIT PREPARED 'half'");
    assert_eq!(cluster.sql("main", "SELECT count(*) FROM child"), "52");

    cluster.stop_cold(&["down"]);
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("main", "SELECT count(*) FROM child"), "52");
}

#[test]
fn free_space_and_statistics_survive_a_clean_stop() {
    let cluster = Cluster::start(&[]);
    cluster.sql(
        "main",
        "CREATE TABLE t AS SELECT g AS id, repeat('x', 500) AS body FROM generate_series(1, 5000) \
         g; DELETE FROM t WHERE id % 2 = 0",
    );
    cluster.sql("main", "VACUUM t");
    let size = cluster.sql("main", "SELECT pg_relation_size('t')");

    cluster.restart_cold();
    cluster.sql("main", "INSERT INTO t SELECT g, repeat('y', 500) FROM generate_series(1, 2000) g");
    assert_eq!(
        cluster.sql("main", "SELECT pg_relation_size('t')"),
        size,
        "freed space is used again after a restart"
    );
    assert_ne!(
        cluster.sql("main", "SELECT n_tup_del FROM pg_stat_user_tables WHERE relname = 't'"),
        "0",
        "statistics are kept"
    );
}

#[test]
fn free_space_survives_a_crash_and_reaches_a_branch_after_a_checkpoint() {
    const ROWS: &str = "INSERT INTO t SELECT g, repeat('x', 500) FROM generate_series(1, 5000) g";
    const SIZE: &str = "SELECT pg_relation_size('t')";
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE EXTENSION pageinspect; CREATE TABLE t (id int, body text)");
    cluster.sql("main", &format!("{ROWS}; DELETE FROM t WHERE id % 10 > 0"));
    cluster.sql("main", "VACUUM FREEZE t");
    let size = cluster.sql("main", SIZE);
    cluster.sql("main", "BEGIN; LOCK t; CHECKPOINT; SELECT pg_sleep(2); COMMIT");
    let is_logged = "SELECT lsn > '0/0' FROM page_header(get_raw_page('t', 'fsm', 2))";
    eventually("the map is in the WAL", || cluster.sql("main", is_logged) == "t");
    cluster.sql("main", "CREATE TABLE committed ()");

    cluster.varve(&["branch", "create", "dev"]);
    cluster.lose("endpoint-main");
    for branch in ["main", "dev"] {
        assert_eq!(cluster.sql(branch, &format!("{ROWS} WHERE g % 10 > 1; {SIZE}")), size);
    }
}

/// The record is larger than all WAL that a compute keeps in memory while it waits for the quorum.
#[test]
fn a_huge_record_stops_no_commit() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "SELECT pg_logical_emit_message(true, 'huge', repeat('x', 70000000))");
    cluster.sql("main", "CREATE TABLE later AS SELECT 7");
    cluster.lose("endpoint-main");
    assert_eq!(cluster.sql("main", "TABLE later"), "7");
}

/// Every base backup ends with a switch, which fills the rest of the segment with zeros.
#[test]
fn a_branch_can_begin_right_after_a_segment_switch() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 7");
    let end = cluster.sql(
        "main",
        "SELECT lsn + (16777216 - file_offset) FROM pg_switch_wal() lsn, \
         pg_walfile_name_offset(lsn)",
    );
    cluster.sql("main", "DROP TABLE t");
    assert_eq!(cluster.sql_at("main", &end, "TABLE t"), "7");
}
