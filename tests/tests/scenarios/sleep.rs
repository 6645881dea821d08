//! Endpoints that sleep, and clients that wake them.

use std::time::Duration;

use futures::future::join_all;
use harness::{Cluster, Way, eventually, query};
use tokio_postgres::error::SqlState;

/// A cluster with the project `shop`, whose endpoints sleep as soon as they may.
fn start() -> Cluster {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop", "--superuser", "--sleep-after", "2s"]);
    cluster
}

fn await_reason(cluster: &Cluster, branch: &str, words: &str) {
    eventually(words, || {
        std::thread::sleep(Duration::from_millis(100));
        let endpoint = cluster.endpoint(branch);
        assert_eq!(endpoint["state"], "running", "{branch} should be kept awake");
        endpoint["kept_awake_by"].to_string().contains(words)
    });
}

/// Hazards H-V4 and H-N23.
#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_work_keeps_an_endpoint_awake() {
    let cluster = start();
    cluster.varve(&["config", "set", "track_activities", "off", "--project", "shop"]);
    let subscription = "CREATE SUBSCRIPTION s CONNECTION 'host=/none' PUBLICATION p \
                        WITH (connect = false)";
    let kinds = [
        (&["BEGIN; SELECT"][..], "a transaction is open", "COMMIT"),
        (&["SELECT pg_advisory_lock(1)"], "advisory lock", "SELECT pg_advisory_unlock_all()"),
        (&["CREATE UNLOGGED TABLE u AS SELECT 1"], "unlogged tables", "DROP TABLE u"),
        (
            &[subscription, "ALTER SUBSCRIPTION s ENABLE"],
            "subscription",
            "ALTER SUBSCRIPTION s DISABLE",
        ),
    ];

    let mut sessions = Vec::new();
    for (number, (statements, reason, end)) in kinds.into_iter().enumerate() {
        let branch = format!("shop:b{number}");
        cluster.varve(&["branch", "create", &branch]);
        let client = cluster.way(&branch).connect().await.expect("a connection");
        for sql in statements {
            client.batch_execute(sql).await.expect(sql);
        }
        sessions.push((branch, client, reason, end));
    }
    let silent = cluster.way("shop:main").connect().await.expect("a connection");
    silent.batch_execute("SELECT pg_sleep(5)").await.expect("a statement is not cut off");

    for (branch, _, reason, _) in &sessions {
        await_reason(&cluster, branch, reason);
    }
    assert!(cluster.varve(&["status"]).contains("a session holds an advisory lock"));
    for (_, client, _, end) in &sessions {
        client.batch_execute(end).await.expect("the session has lasted");
    }
    for (branch, client, ..) in &sessions {
        cluster.await_sleep(branch);
        assert!(client.batch_execute("SELECT").await.is_err());
    }
    assert_eq!(cluster.endpoint("main")["state"], "running", "it was not told to sleep");
    assert_eq!(cluster.problems(), "[]");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sleeper_is_woken_by_each_way_in_and_by_nothing_else() {
    let cluster = start();
    cluster.expect_errors(&["has reached its limit", "was stopped on purpose", "does not start"]);
    let own_port = cluster.url("main");
    let shop = cluster.way("shop:main");
    shop.sql("CREATE TABLE t AS SELECT 1");
    let session = Cluster::connect(&own_port).await.expect("a connection");
    cluster.varve(&["endpoint", "set", "--sleep-after", "2s"]);
    await_reason(&cluster, "main", "does not come through the proxy");
    drop(session);

    cluster.await_sleep("main");
    eventually("the node has taken over the port", || query(&own_port, "SELECT 1") == "1");
    cluster.await_sleep("main");
    assert_eq!(query(&own_port, "SELECT 1"), "1");
    cluster.await_sleep("shop:main");
    cluster.varve(&["branch", "create", "shop:dev"]);
    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    assert_eq!(cluster.endpoint("shop:main")["state"], "asleep");
    assert_eq!(cluster.problems(), "[]");
    assert_eq!(query(&own_port, "SELECT 1"), "1");
    assert_eq!(cluster.sql("shop:main", "TABLE t"), "1");

    // Hazard H-V11.
    cluster.await_sleep("shop:main");
    let probe =
        harness::tool_with_tls("pg_isready").args(["-d", &shop.with("password=").0]).status();
    assert!(probe.expect("pg_isready runs").success());
    assert_eq!(cluster.endpoint("shop:main")["state"], "asleep");
    let wrong = shop.with("password=wrong&connect_timeout=3");
    for _ in 0..3 {
        wrong.with("connect_timeout=30").is_refused_with("password authentication failed");
        cluster.await_sleep("shop:main");
    }
    wrong.is_refused_with("timeout expired");
    assert_eq!(cluster.endpoint("shop:main")["state"], "asleep");

    cluster.varve(&[
        "project",
        "set",
        "shop",
        "--max-memory",
        "128MB",
        "--max-connections",
        "10000",
    ]);
    cluster.way("shop:dev").is_refused_with("the endpoint cannot start");
}

#[test]
fn an_endpoint_that_was_stopped_stays_so_when_varve_needs_it_for_a_moment() {
    let cluster = start();
    cluster.varve(&["branch", "create", "shop:dev"]);
    let way = cluster.way("shop:dev");
    cluster.varve(&["endpoint", "stop", "shop:dev"]);

    // The replica needs a checkpoint that only the primary can write.
    cluster.varve(&["endpoint", "start", "shop:dev", "--replica"]);
    cluster.varve(&["safekeeper", "add"]);
    way.is_refused_with("the endpoint is stopped");
}

/// Hazard H-V5. `VARVE_SIBLINGS=100` is the test in full.
#[tokio::test(flavor = "multi_thread")]
async fn siblings_sleep_wake_and_are_renamed_and_each_client_finds_its_own() {
    let count = std::env::var("VARVE_SIBLINGS").map_or(8, |text| text.parse().expect("a number"));
    let cluster = start();
    cluster.sql("shop:main", "CREATE TABLE t (number int)");
    let name = |number: usize| format!("shop:b{number}");
    let ways = Vec::from_iter((0..count).map(|number| {
        cluster.varve(&["branch", "create", &name(number)]);
        let way = cluster.way(&name(number));
        way.sql(&format!("INSERT INTO t VALUES ({number})"));
        way
    }));
    let check = async |(number, way): (usize, &Way)| {
        let client = way.connect().await.expect("a connection");
        let row = client.query_one("TABLE t", &[]).await.expect("one row");
        assert_eq!(row.get::<_, i32>(0), number as i32);
    };

    (0..count).for_each(|number| cluster.await_sleep(&name(number)));
    join_all(ways.iter().enumerate().rev().map(check)).await;
    (0..count).for_each(|number| cluster.await_sleep(&name(number)));
    for number in 0..count {
        // Each takes the name that its neighbour has just given up.
        let new = number.checked_sub(1).map_or_else(|| "shop:first".into(), name);
        cluster.varve(&["branch", "rename", &name(number), &new]);
    }
    join_all(ways.iter().enumerate().map(check)).await;
    assert_eq!(cluster.problems(), "[]");
}

/// Hazard H-V3.
#[tokio::test(flavor = "multi_thread")]
async fn no_wake_slips_through_a_restore() {
    let cluster = start();
    let way = cluster.way("shop:main");
    way.sql("CREATE TABLE t (round int)");
    let moment = cluster.varve(&["lsn", "shop:main"]);

    for round in 0..3 {
        cluster.await_sleep("shop:main");
        let kept = format!("old{round}");
        let arguments = ["branch", "restore", "shop:main", "--at", &moment, "--keep-as", &kept];
        let mut restore = cluster.command(&arguments).spawn().expect("varve runs");
        tokio::time::sleep(Duration::from_millis(40 * round)).await;

        let mut acknowledged = 0;
        let insert = format!("INSERT INTO t VALUES ({round})");
        while restore.try_wait().expect("a child").is_none() {
            let client = way.connect().await.expect("a client is held, and not refused");
            match client.batch_execute(&insert).await {
                Ok(()) => acknowledged += 1,
                Err(error) => {
                    assert!(error.code().is_none_or(|code| *code == SqlState::ADMIN_SHUTDOWN))
                }
            }
        }
        assert!(restore.wait().expect("a child").success());

        let count = format!("SELECT count(*) FROM t WHERE round = {round}");
        let found = ["main", &kept].map(|branch| cluster.sql(&format!("shop:{branch}"), &count));
        let found: u32 = found.iter().map(|text| text.parse::<u32>().expect("a count")).sum();
        assert!((acknowledged..=acknowledged + 1).contains(&found), "{found} of {acknowledged}");
    }
}

#[test]
fn a_client_waits_forty_seconds_for_a_wake() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(harness::AFTER_FAULTS);
    cluster.varve(&["project", "create", "shop", "--sleep-after", "2s"]);
    let way = cluster.way("shop:main");
    way.sql("SELECT 1");
    cluster.await_sleep("shop:main");
    cluster.varve(&["down", "safekeeper-1", "safekeeper-2"]);
    let start = std::time::Instant::now();
    way.is_refused_with("the endpoint cannot start");
    assert!(start.elapsed().as_secs() >= 40);
    cluster.varve(&["up"]);
}
