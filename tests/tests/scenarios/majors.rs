//! What differs between majors of Postgres, end to end. `./test` runs this on each major that it
//! has.

use std::process::Command;

use harness::{Cluster, eventually, postgres_dir, postgres_tool, query, varve_binary};
use tokio_postgres::error::SqlState;

/// Statements that produce every kind of record or file that some major has changed.
const WORK: &[&str] = &[
    "CREATE EXTENSION amcheck; CREATE EXTENSION pg_visibility; CREATE TABLE gone (a int); CREATE \
     TABLE notes (note text)",
    "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (autovacuum_enabled = off); INSERT INTO t \
     SELECT g, 0 FROM generate_series(1, 20000) g",
    "UPDATE t SET v = 1 WHERE id % 3 = 0",
    "VACUUM FREEZE t",
    // The bits of the visibility map that this clears decide what an index-only scan sees.
    "DELETE FROM t WHERE id % 1000 = 0",
    // Each update makes a multixact: more than one page of their offsets holds.
    "BEGIN; SELECT count(*) FROM (SELECT FROM t FOR KEY SHARE) AS locked;
     DO $$ BEGIN FOR i IN 1..2500 LOOP BEGIN UPDATE t SET v = 2 WHERE id = i; EXCEPTION WHEN \
     others THEN RAISE; END; END LOOP; END $$; COMMIT",
    // The dropped statistics stand before the transaction's id in its commit record.
    "BEGIN; DROP TABLE gone; INSERT INTO notes VALUES ('committed'); PREPARE TRANSACTION 'first'",
    "COMMIT PREPARED 'first'",
    // A new file for a catalog that the relation map names.
    "VACUUM FULL pg_class",
    "BEGIN; INSERT INTO notes VALUES ('prepared'); SELECT v FROM t WHERE id = 7 FOR SHARE; \
     PREPARE TRANSACTION 'second'",
];

fn check(cluster: &Cluster, branch: &str) {
    let sql = |sql| cluster.sql(branch, sql);
    assert_eq!(sql("SELECT count(*), count(*) FILTER (WHERE v = 2) FROM t"), "19980|2498");
    assert!(
        sql("SET enable_seqscan = off; SET enable_bitmapscan = off; SELECT count(id) FROM t \
             WHERE id > 0")
        .ends_with("19980")
    );
    assert_eq!(sql("SELECT count(*) FROM pg_check_visible('t')"), "0");
    assert_eq!(sql("SELECT all_visible > 0 FROM pg_visibility_map_summary('t')"), "t");
    assert_eq!(
        sql("SELECT bt_index_check('t_pkey', true), (SELECT count(*) FROM verify_heapam('t'))"),
        "|0"
    );
    assert_eq!(sql("SELECT string_agg(note, ' '), to_regclass('gone') FROM notes"), "committed|");
    assert_eq!(sql("SELECT gid FROM pg_prepared_xacts"), "second");
    assert_eq!(sql("SELECT count(*) FROM elsewhere"), "1000");
}

fn outlives_everything(arguments: &[&str]) -> Cluster {
    let cluster = Cluster::start(arguments);
    cluster.sql("main", "ALTER SYSTEM SET max_prepared_transactions = 5");
    cluster.varve(&["endpoint", "restart"]);

    let tablespace = ["SET allow_in_place_tablespaces = on", "CREATE TABLESPACE other LOCATION ''"];
    let table = "CREATE TABLE elsewhere TABLESPACE other AS SELECT generate_series(1, 1000)";
    let url = cluster.url("main");
    let commands = tablespace.iter().chain([&table]).chain(WORK).flat_map(|sql| ["-c", sql]);
    postgres_tool(
        "psql",
        &["-Xq", "-v", "ON_ERROR_STOP=1", &url].into_iter().chain(commands).collect::<Vec<_>>(),
    );
    let then = cluster.varve(&["lsn", "main"]);

    cluster.lose("endpoint-main");
    check(&cluster, "main");

    cluster.varve(&["branch", "create", "child"]);
    check(&cluster, "child");

    cluster.sql("main", "COMMIT PREPARED 'second'");
    cluster.stop_cold(&["down"]);
    cluster.varve(&["up"]);
    check(&cluster, "child");
    assert_eq!(cluster.sql("main", "SELECT count(*) FROM notes"), "2");
    assert_eq!(cluster.sql_at("main", &then, "SELECT count(*) FROM notes"), "1");
    cluster
}

#[test]
fn what_majors_do_differently_outlives_crash_branch_and_restart() {
    let cluster = outlives_everything(&[]);
    assert_eq!(cluster.sql("main", "SHOW data_checksums"), "off");

    let major = cluster.sql("main", "SELECT current_setting('server_version_num')::int / 10000");
    assert_eq!(cluster.json(&["status"])["timelines"][0]["postgres_version"].to_string(), major);

    let other = if major == "17" { "18" } else { "17" };
    let (_, message) = cluster.refused(&["up", "--postgres-version", other]);
    assert!(
        message.contains(&format!("is of PostgreSQL {major}, and cannot become {other}")),
        "{message}"
    );
    assert!(
        cluster
            .refused(&["up", "--postgres-version", "14"])
            .1
            .contains("PostgreSQL 14 is not supported")
    );
}

#[test]
fn every_page_comes_with_its_checksum() {
    let cluster = outlives_everything(&["--data-checksums"]);
    assert_eq!(cluster.sql("main", "SHOW data_checksums"), "on");

    // A base backup checks each page that it reads: here all forks of all relations, straight from
    // the pageserver.
    cluster.lose("endpoint-main");
    postgres_tool(
        "pg_basebackup",
        &[
            "-d",
            &cluster.url("main"),
            "--target=blackhole",
            "--wal-method=none",
            "--checkpoint=fast",
        ],
    );
    assert_eq!(cluster.sql("main", "SELECT sum(checksum_failures) FROM pg_stat_database"), "0");
}

#[test]
fn clusters_of_two_majors_run_side_by_side() {
    let other = std::env::var("VARVE_TEST_OTHER_POSTGRES")
        .expect("VARVE_TEST_OTHER_POSTGRES names another major: ./test sets it");
    let cluster = Cluster::start(&[]);

    let beside = |arguments: &[&str]| {
        let mut command = Command::new(varve_binary());
        command
            .arg("--dir")
            .arg(cluster.dir.with_file_name("beside"))
            .args(arguments)
            .env("VARVE_POSTGRES", postgres_dir());
        let output = command.output().expect("varve runs");
        String::from_utf8_lossy(if output.status.success() {
            &output.stdout
        } else {
            &output.stderr
        })
        .trim()
        .to_owned()
    };

    beside(&["up", "--postgres-dir", &other]);
    let major = "SELECT current_setting('server_version_num')::int / 10000";
    let majors = [cluster.sql("main", major), beside(&["psql", "--", "-XAtc", major])];
    let refusal = beside(&["up", "--postgres-dir", &postgres_dir().display().to_string()]);

    // As if the installation had been replaced where it is. A change of the first file alone would
    // be taken for a mistake.
    for file in ["cluster.toml", "cluster.toml.good"] {
        let settings = cluster.dir.with_file_name("beside").join(file);
        let replaced = std::fs::read_to_string(&settings)
            .expect("settings")
            .replace(&other, &postgres_dir().display().to_string());
        std::fs::write(&settings, replaced).expect("settings");
    }
    beside(&["endpoint", "stop"]);
    let failure = beside(&["endpoint", "start"]);
    beside(&["down"]);

    assert!(
        failure.contains(&format!("the branch is of PostgreSQL {}, but", majors[1])),
        "{failure}"
    );
    assert!(majors[0] != majors[1] && majors[1].parse::<u32>().is_ok(), "{majors:?}");
    assert!(
        refusal.contains(&format!("is {}, and the cluster needs {}", majors[0], majors[1])),
        "{refusal}"
    );
}

/// Hazard H-P17.
#[tokio::test(flavor = "multi_thread")]
async fn logical_decoding_gives_out_only_what_the_quorum_has() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "ALTER SYSTEM SET wal_level = 'logical'");
    cluster.varve(&["endpoint", "restart"]);
    let url = cluster.url("main");
    query(&url, "CREATE TABLE t (v text)");
    for slot in ["streamed", "polled"] {
        query(
            &url,
            &format!("SELECT pg_create_logical_replication_slot('{slot}', 'test_decoding')"),
        );
    }

    let file = cluster.dir.with_file_name("changes");
    let mut receiver = Command::new(postgres_dir().join("bin/pg_recvlogical"));
    receiver.args(["-d", &url, "-S", "streamed", "--start", "--no-loop", "-f"]).arg(&file);
    let mut receiver = receiver.spawn().expect("pg_recvlogical runs");
    let received = || std::fs::read_to_string(&file).unwrap_or_default();
    query(&url, "INSERT INTO t VALUES ('safe')");
    eventually("a commit arrives", || received().contains("safe"));

    let client = Cluster::connect(&url).await.expect("a connection");
    for id in ["safekeeper-1", "safekeeper-2", "safekeeper-3"] {
        cluster.kill(id);
    }
    let insert = "SET synchronous_commit = local; INSERT INTO t VALUES ('doomed')";
    client.batch_execute(insert).await.expect("a commit that only the endpoint has");
    let peek = "SELECT data FROM pg_logical_slot_peek_changes('polled', NULL, NULL)";
    let polled = client.simple_query(&format!("SET statement_timeout = '2s'; {peek}")).await;
    assert!(polled.is_err_and(|error| error.code() == Some(&SqlState::QUERY_CANCELED)));
    assert!(!received().contains("doomed"));

    cluster.kill("endpoint-main");
    receiver.wait().expect("pg_recvlogical ends");
    cluster.varve(&["up"]);
    cluster.sql("main", "INSERT INTO t VALUES ('later')");
    for slot in ["streamed", "polled"] {
        let changes = cluster.sql("main", &peek.replace("polled", slot));
        assert!(changes.contains("later") && !changes.contains("doomed"), "{changes}");
    }
    eventually("the outage is over", || cluster.problems() == "[]");
}
