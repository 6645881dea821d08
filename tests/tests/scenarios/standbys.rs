//! Stock programs that follow a branch's WAL: what leaves Varve can be read without it.

use std::path::Path;

use harness::{Cluster, as_postgres, eventually, free_port, query};

/// How stock clients reach a safekeeper: the token is the password, and an option names the
/// timeline.
fn follow(cluster: &Cluster, safekeeper: &str) -> String {
    let address = cluster.process(safekeeper)["listen_pg"].as_str().expect("an address").to_owned();
    let (host, port) = address.split_once(':').expect("a port");
    let timeline = cluster.json(&["status"])["timelines"][0]["timeline_id"]
        .as_str()
        .expect("an id")
        .to_owned();
    format!(
        "host={host} port={port} user=standby password={} options=timeline_id={timeline}",
        cluster.varve(&["token"])
    )
}

/// A directory that Postgres's user may fill.
fn scratch(cluster: &Cluster) -> std::path::PathBuf {
    let dir = cluster.dir.parent().expect("a parent").join("stock");
    std::fs::create_dir(&dir).expect("a directory");
    std::os::unix::fs::chown(&dir, harness::postgres_user(), None).expect("Postgres's directory");
    dir
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// A stock standby of `main` that streams from the first safekeeper. It stops with its test.
struct StockStandby {
    data: std::path::PathBuf,
    url: String,
}

impl StockStandby {
    /// `settings` are lines of `postgresql.conf`.
    fn start(cluster: &Cluster, settings: &str) -> StockStandby {
        let dir = scratch(cluster);
        let data = dir.join("standby");
        let port = free_port();
        let primary = cluster.url("main");
        as_postgres(
            "pg_basebackup",
            &["-c", "fast", "-X", "none", "-d", &primary, "-D", &text(&data)],
        );

        std::fs::write(data.join("standby.signal"), "").expect("a signal file");
        let settings = format!(
            "primary_conninfo = '{}'\nport = {port}\nlisten_addresses = \
             '127.0.0.1'\nunix_socket_directories = ''\nhot_standby = on\nmax_wal_senders = \
             20\nwal_retrieve_retry_interval = 100\n{settings}",
            follow(cluster, "safekeeper-1")
        );
        std::fs::write(data.join("postgresql.conf"), settings).expect("settings");

        as_postgres(
            "pg_ctl",
            &["-D", &text(&data), "-w", "-l", &text(&dir.join("standby.log")), "start"],
        );
        let url =
            primary.replace(primary.rsplit([':', '/']).nth(1).expect("a port"), &port.to_string());
        StockStandby { data, url }
    }
}

impl Drop for StockStandby {
    fn drop(&mut self) {
        if self.data.join("postmaster.pid").exists() {
            as_postgres("pg_ctl", &["-D", &text(&self.data), "-w", "-m", "immediate", "stop"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stock_standby_follows_a_safekeeper() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t (a int); INSERT INTO t SELECT generate_series(1, 1000)");

    // Earlier versions ignored the name, so it need not exist.
    let standby = StockStandby::start(&cluster, "primary_slot_name = 'never_created'");
    let count = || query(&standby.url, "SELECT count(*) FROM t");
    eventually("its slot is missed", || {
        cluster.json(&["status"])["problem_details"][0]["code"] == "slot-missing"
    });
    eventually("the standby has everything", || count() == "1000");

    cluster.kill("safekeeper-1");
    cluster.sql("main", "INSERT INTO t SELECT generate_series(1, 500)");
    cluster.varve(&["up"]);
    eventually("the standby goes on where it was", || count() == "1500");
}

/// Hazards H-P25 and H-P51.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_transaction_loses_its_files_on_branches_and_standbys_too() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "ALTER SYSTEM SET track_commit_timestamp = on");
    cluster.sql("main", "ALTER SYSTEM SET max_prepared_transactions = 1");
    cluster.varve(&["endpoint", "restart"]);
    cluster.sql("main", "CREATE TABLE t AS SELECT generate_series(1, 1000) a");
    cluster.sql("main", "BEGIN; CREATE TABLE prepared AS SELECT 7 a; PREPARE TRANSACTION 'p'");
    let standby = StockStandby::start(&cluster, "");

    let session = Cluster::connect(&cluster.url("main")).await.expect("a connection");
    session
        .batch_execute(
            "BEGIN; CREATE INDEX i ON t (a); SAVEPOINT s; TRUNCATE t; CREATE TABLE lost AS SELECT \
             1",
        )
        .await
        .expect("files");
    let paths = "SELECT format('SELECT count((pg_stat_file(path, true)).size) FROM \
                 unnest(%L::text[]) path', array_agg(pg_relation_filepath(name))) FROM \
                 unnest('{t, i, lost}'::regclass[]) name";
    let count_files: String = session.query_one(paths, &[]).await.expect("their paths").get(0);

    // Rounded up, the next transaction id would skip the beginning of a page of commit times.
    cluster.sql(
        "main",
        "DO $$ BEGIN WHILE txid_current() % 819 <> 817 LOOP COMMIT; END LOOP; CREATE TABLE last \
         (); END $$",
    );
    eventually("the standby has the files", || query(&standby.url, &count_files) == "3");

    cluster.varve(&["branch", "create", "middle"]);
    cluster.kill("endpoint-main");
    for branch in ["middle", "main"] {
        assert_eq!(cluster.sql(branch, &count_files), "0", "{branch}");
        cluster.sql(branch, "COMMIT PREPARED 'p'");
    }

    let rows = "SELECT count(*), (SELECT a FROM prepared) FROM t";
    cluster.sql("main", "INSERT INTO t VALUES (0)");
    eventually("the standby goes on", || query(&standby.url, rows) == "1001|7");
    assert_eq!(query(&standby.url, &count_files), "0");

    cluster.kill("endpoint-middle");
    assert_eq!(cluster.sql("middle", rows), "1000|7");
    assert_eq!(
        query(&cluster.start_replica(), &count_files),
        "0",
        "the pageserver has them no more"
    );
}

/// Hazard H-P53.
#[test]
fn a_slot_is_the_same_at_all_safekeepers_and_keeps_wal() {
    let cluster = Cluster::start(&["--history", "1s"]);
    let dir = text(&scratch(&cluster));
    let with_slot = |safekeeper: &str, arguments: &[&str]| {
        as_postgres(
            "pg_receivewal",
            &[&["-d", &follow(&cluster, safekeeper), "--slot", "backup"], arguments].concat(),
        )
    };

    let command = |safekeeper: &str, command: &str| {
        query(&format!("{} replication=true", follow(&cluster, safekeeper)), command)
    };

    assert_eq!(
        command("safekeeper-1", "CREATE_REPLICATION_SLOT backup PHYSICAL (RESERVE_WAL)"),
        "backup|0/0||"
    );
    with_slot("safekeeper-2", &["--create-slot", "--if-not-exists"]);
    let reserved = command("safekeeper-3", "READ_REPLICATION_SLOT backup");
    let listed = &cluster.json(&["archive", "slots"])[0];
    assert!(
        listed["name"] == "backup"
            && reserved.contains(listed["restart_lsn"].as_str().expect("an LSN")),
        "{listed}"
    );

    cluster.sql("main", "CREATE TABLE t (a int); SELECT pg_switch_wal()");
    cluster.sql("main", "CHECKPOINT; INSERT INTO t VALUES (1); SELECT pg_switch_wal()");
    cluster.sql("main", "CHECKPOINT; INSERT INTO t VALUES (2)");
    eventually("the slot holds WAL", || {
        cluster.json(&["branch", "space", "main"])[0]["held_by"]
            .to_string()
            .contains("slot 'backup'")
    });

    // Without files of its own, `pg_receivewal` starts at the slot's position, which is older than
    // the retention period. It reports its position only when it has caught up, and not when it
    // exits. So its `--endpos` lies in WAL that is not written yet.
    let source = follow(&cluster, "safekeeper-2");
    let received = dir.clone();
    let receiver = std::thread::spawn(move || {
        let until_end = ["--endpos", "0/5000000", "--no-loop", "--synchronous"];
        as_postgres(
            "pg_receivewal",
            &[&["-d", &source, "--slot", "backup", "-D", &received], &until_end[..]].concat(),
        )
    });

    eventually("the slot moves", || {
        command("safekeeper-1", "READ_REPLICATION_SLOT backup") != reserved
    });
    let first = "000000010000000000000001";
    let fetched = format!("{dir}/fetched");
    eventually("its WAL goes", || {
        !cluster.output(&["archive", "fetch", "main", first, &fetched]).status.success()
    });
    assert!(Path::new(&dir).join(first).exists());

    for _ in 0..2 {
        cluster.sql("main", "INSERT INTO t VALUES (3); SELECT pg_switch_wal()");
    }
    cluster.sql("main", "INSERT INTO t VALUES (4)");
    receiver.join().expect("pg_receivewal ends");

    with_slot("safekeeper-3", &["--drop-slot"]);
    assert_eq!(command("safekeeper-1", "READ_REPLICATION_SLOT backup"), "||");
}

#[tokio::test(flavor = "multi_thread")]
async fn stock_tools_receive_and_read_the_wal() {
    let cluster = Cluster::start(&[]);

    // `pg_receivewal` starts with the segment that is being written.
    cluster.sql("main", "SELECT pg_switch_wal()");
    cluster.sql("main", "CREATE TABLE t AS SELECT generate_series(1, 1000) a");
    let end = cluster.varve(&["lsn"]);
    // `pg_receivewal` exits only when it sees WAL after `end`.
    cluster.sql("main", "INSERT INTO t VALUES (0)");

    let dir = scratch(&cluster);
    as_postgres(
        "pg_receivewal",
        &[
            "-d",
            &follow(&cluster, "safekeeper-2"),
            "-D",
            &text(&dir),
            "--endpos",
            &end,
            "--no-loop",
            "--no-sync",
        ],
    );

    let file =
        std::fs::read_dir(&dir).expect("files").next().expect("a segment").expect("a file").path();
    let whole = file.with_extension("");
    std::fs::rename(file, &whole).expect("a segment's name");
    let dump = harness::postgres_tool("pg_waldump", &["--rmgr=Heap", "--end", &end, &text(&whole)]);
    assert!(dump.contains("INSERT") && dump.contains("lsn:"), "{dump}");
}

/// Hazard H-P54.
#[tokio::test(flavor = "multi_thread")]
async fn vacuum_leaves_the_rows_that_a_replica_reads() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT generate_series(1, 1000) a");
    let replica = cluster.start_replica();

    let set = |setting: &str| {
        query(&replica, &format!("ALTER SYSTEM SET {setting}"));
        assert_eq!(query(&replica, "SELECT pg_reload_conf()"), "t");
    };
    [
        "max_standby_streaming_delay = 0",
        "wal_receiver_status_interval = 1",
        "hot_standby_feedback = on",
    ]
    .into_iter()
    .for_each(set);

    let reader = Cluster::connect(&replica).await.expect("a connection");
    reader
        .batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM t")
        .await
        .expect("a snapshot");
    let is_held =
        || cluster.sql("main", "SELECT xmin IS NOT NULL FROM pg_replication_slots") == "t";
    eventually("the primary hears of it", is_held);

    // The replica streams from this safekeeper at first.
    cluster.kill("safekeeper-1");
    cluster.sql("main", "DELETE FROM t");
    cluster.sql("main", "VACUUM (TRUNCATE off) t");
    cluster.sql("main", "CREATE TABLE after_vacuum AS SELECT 1");
    eventually("the replica has replayed that", || query(&replica, "TABLE after_vacuum") == "1");
    let count: i64 = reader
        .query_one("SELECT count(*) FROM t", &[])
        .await
        .expect("no conflict with recovery")
        .get(0);
    assert_eq!(count, 1000);

    cluster.kill("endpoint-main");
    eventually("the next primary hears of it", is_held);
    set("hot_standby_feedback = off");
    eventually("the rows are free", || !is_held());
}

/// A read replica starts in the middle of a load, sees every commit that was acknowledged before,
/// and outlives its primary.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_follows_its_branch() {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    harness::postgres_tool("pgbench", &["-i", "-s", "2", "-q", &url]);
    let ledger = harness::Ledger::start(&url, 4).await;
    ledger.progress(300).await;
    let before = ledger.acknowledged() as i64;

    let replica = cluster.start_replica();
    let reader = Cluster::connect(&replica).await.expect("a connection");
    let count = async || {
        reader.query_one("SELECT count(*) FROM entry", &[]).await.expect("a count").get::<_, i64>(0)
    };
    assert!(count().await >= before, "acknowledged before it started");
    assert!(
        reader
            .batch_execute("CREATE TABLE x ()")
            .await
            .is_err_and(|error| error.to_string().contains("db error"))
    );

    ledger.progress(300).await;
    let acknowledged = ledger.acknowledged() as i64;
    let mut tries = 0;
    while count().await < acknowledged {
        tries += 1;
        assert!(tries < 1000, "the replica does not follow");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }

    // Money never appears or vanishes, whatever moment a query sees.
    for _ in 0..50 {
        let sum: i64 = reader
            .query_one("SELECT sum(balance)::bigint FROM account", &[])
            .await
            .expect("a sum")
            .get(0);
        assert_eq!(sum, 100_000);
    }

    let accounts = reader
        .query_one("SELECT count(*) FROM pgbench_accounts WHERE abalance = 0", &[])
        .await
        .expect("a count");
    assert_eq!(accounts.get::<_, i64>(0), 200_000);

    cluster.kill("endpoint-main");
    assert!(count().await >= acknowledged, "it goes on without its primary");
    let url = cluster.url("main");
    ledger.check(&url).await;
    cluster.sql("main", "CREATE TABLE after_restart (a int)");
    let has_table = |table: &str| query(&replica, &format!("SELECT count(*) FROM {table}")) == "0";
    eventually("it follows the next primary", || has_table("after_restart"));

    // A standby that allows fewer connections than its primary would stop replaying WAL, and its
    // clients would not notice.
    cluster.sql("main", "ALTER SYSTEM SET max_connections = 300");
    cluster.varve(&["endpoint", "restart"]);
    cluster.sql("main", "CREATE TABLE after_growth (a int)");
    eventually("it makes room for what its primary may do", || has_table("after_growth"));
    cluster.varve(&["endpoint", "stop", "--replica"]);
}

/// A logical slot outlives its compute, even after `kill -9`, with a transaction that was in
/// progress when its consumer read last. A slot that cannot be kept is reported as lost.
#[tokio::test(flavor = "multi_thread")]
async fn logical_slots_outlive_their_compute() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "ALTER SYSTEM SET wal_level = 'logical'");
    cluster.varve(&["endpoint", "restart"]);
    cluster.sql("main", "CREATE TABLE t (a int)");
    cluster.sql("main", "SELECT pg_create_logical_replication_slot('s', 'test_decoding')");

    let slots = |branch: &str| {
        cluster
            .sql(branch, "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'")
    };
    let changes = || {
        cluster.sql(
            "main",
            "SELECT string_agg(substring(data from '[0-9]+$'), ' ') FROM \
             pg_logical_slot_get_changes('s', NULL, NULL) WHERE data LIKE 'table%'",
        )
    };

    assert_eq!(slots("main"), "s");

    // Two transactions overlap. Decoding begins again between their starts, and needs the snapshot
    // that Postgres wrote there (hazard H-P5).
    let first = Cluster::connect(&cluster.url("main")).await.expect("one");
    let second = Cluster::connect(&cluster.url("main")).await.expect("two");
    let poll = || {
        cluster.sql("main", "SELECT pg_log_standby_snapshot()");
        changes()
    };

    first.batch_execute("BEGIN; INSERT INTO t VALUES (1)").await.expect("a row");
    assert_eq!(poll(), "");
    second.batch_execute("BEGIN; INSERT INTO t VALUES (2)").await.expect("a row");
    first.batch_execute("INSERT INTO t VALUES (3); COMMIT").await.expect("a commit");
    assert_eq!([poll(), poll(), poll()], ["1 3", "", ""]);

    // After a crash a slot knows what its consumer had confirmed at the last checkpoint, as in
    // stock Postgres.
    cluster.sql("main", "CHECKPOINT");
    second.batch_execute("INSERT INTO t VALUES (4); COMMIT").await.expect("a commit");
    cluster.lose("endpoint-main");
    assert_eq!(changes(), "2 4");

    // The slot falls behind by some WAL segments, which the next compute has to fetch.
    for number in [5, 6, 7] {
        cluster.sql("main", &format!("INSERT INTO t VALUES ({number})"));
        cluster.sql("main", "SELECT pg_switch_wal()");
    }
    cluster.varve(&["endpoint", "restart"]);
    assert_eq!(changes(), "5 6 7");

    cluster.varve(&["branch", "create", "b"]);
    assert_eq!(slots("b"), "", "a branch does not take its parent's changes away");

    cluster.sql("main", "VACUUM FULL pg_class");
    cluster.kill("endpoint-main");
    assert_eq!(slots("main"), "");
    let problems = cluster.problems();
    assert!(problems.contains("replication slot 's' is lost"), "{problems}");
}

/// A subscription gets every commit once, although its publisher is killed under load.
#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_misses_nothing_of_a_killed_publisher() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "ALTER SYSTEM SET wal_level = 'logical'");
    cluster.varve(&["branch", "create", "subscriber"]);
    cluster.varve(&["endpoint", "restart"]);
    let url = cluster.url("main");
    let ledger = harness::Ledger::start(&url, 4).await;

    cluster.sql("main", "CREATE PUBLICATION p FOR TABLE entry");
    cluster.sql(
        "subscriber",
        "CREATE TABLE entry (client int, number bigint, note text, PRIMARY KEY (client, number))",
    );
    cluster.sql("subscriber", &format!("CREATE SUBSCRIPTION s CONNECTION '{url}' PUBLICATION p"));

    let count = |branch: &str| cluster.sql(branch, "SELECT count(*) FROM entry");
    eventually("the subscriber has begun", || count("subscriber") != "0");

    ledger.progress(500).await;
    cluster.kill("endpoint-main");
    ledger.check(&cluster.url("main")).await;
    cluster.sql("main", "INSERT INTO entry VALUES (-1, 1, 'after the crash')");

    // A row that came twice would stop the subscriber for ever: there is a primary key.
    eventually("the subscriber has everything", || count("subscriber") == count("main"));
    assert_eq!(cluster.problems(), "[]");
}

/// The pageserver streams WAL as a replica does, but no client reads from it.
#[tokio::test(flavor = "multi_thread")]
async fn remote_apply_does_not_wait_for_the_pageserver() {
    let cluster = Cluster::start(&[]);
    let writer = Cluster::connect(&cluster.url("main")).await.expect("a connection");
    writer
        .batch_execute("CREATE TABLE t (a int); SET synchronous_commit = remote_apply")
        .await
        .expect("a table");

    let insert = async || {
        tokio::time::timeout(
            std::time::Duration::from_secs(5),
            writer.batch_execute("INSERT INTO t VALUES (1)"),
        )
        .await
    };
    insert().await.expect("an answer").expect("a commit");

    // Returns once the pageserver has that commit, and has said so.
    cluster.varve(&["branch", "create", "child"]);
    cluster.signal_all("pageserver", libc::SIGSTOP);
    let outcome = insert().await;
    cluster.signal_all("pageserver", libc::SIGCONT);
    outcome.expect("an answer").expect("a commit");
}

/// A session finds what it committed with `remote_apply` on the replica at once, also while the
/// replica switches from one safekeeper to another.
#[tokio::test(flavor = "multi_thread")]
async fn writers_read_their_writes_on_a_replica() {
    let cluster = Cluster::start(&[]);
    let writer = Cluster::connect(&cluster.url("main")).await.expect("a connection");
    writer
        .batch_execute("CREATE TABLE t (a int); SET synchronous_commit = remote_apply")
        .await
        .expect("a table");
    let replica = cluster.start_replica();
    let reader = Cluster::connect(&replica).await.expect("a connection");

    for number in 1..=300 {
        if number == 100 {
            // The replica streams from this safekeeper at first.
            cluster.kill("safekeeper-1");
        }
        writer.execute("INSERT INTO t VALUES ($1)", &[&number]).await.expect("a commit");
        let newest: i32 =
            reader.query_one("SELECT max(a) FROM t", &[]).await.expect("a row").get(0);
        assert_eq!(newest, number);
    }

    cluster.varve(&["endpoint", "stop", "--replica"]);
    writer
        .execute("INSERT INTO t VALUES (0)", &[])
        .await
        .expect("a replica that is gone holds up nobody");
}
