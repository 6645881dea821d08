//! What a branch's owner may do to it without ever losing it, and what the owner of one branch
//! cannot do to another.

use harness::Cluster;

/// Whatever stock Postgres lets a superuser set, rename, lock or drop: the branch starts again, and
/// so does a branch made from it.
#[tokio::test(flavor = "multi_thread")]
async fn an_owner_cannot_lock_a_branch() {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    let password = url.split([':', '@']).nth(2).expect("a password");
    cluster.sql("main", &format!("CREATE ROLE boss SUPERUSER LOGIN PASSWORD '{password}'"));

    for sql in [
        "CREATE TABLE t AS SELECT 7 AS i",
        "CREATE SUBSCRIPTION z CONNECTION 'dbname=nowhere' PUBLICATION p WITH (connect = false)",
        "ALTER SYSTEM SET default_transaction_read_only = on",
        "ALTER SYSTEM SET statement_timeout = '1ms'",
        "ALTER SYSTEM SET wal_level = minimal",
        "ALTER SYSTEM SET shared_buffers = '4TB'",
        "ALTER SYSTEM SET shared_preload_libraries = 'no_such_library'",
        "ALTER SYSTEM SET max_replication_slots = '20.0'",
        "ALTER SYSTEM SET work_mem = '7MB'",
        "ALTER DATABASE template1 IS_TEMPLATE false",
        "DROP DATABASE template1",
        "ALTER ROLE postgres NOLOGIN",
    ] {
        cluster.sql("main", sql);
    }
    cluster.varve(&["endpoint", "restart"]);

    let url = cluster.url("main").replace("//postgres:", "//boss:");
    let boss = Cluster::connect(&format!("{url}?options=-c%20statement_timeout%3D0"))
        .await
        .expect("a connection");
    let row = boss
        .query_one(
            "SELECT i, current_setting('work_mem'), \
             current_setting('default_transaction_read_only') FROM t",
            &[],
        )
        .await
        .expect("a row");
    assert_eq!(
        (row.get::<_, i32>(0), row.get::<_, &str>(1), row.get::<_, &str>(2)),
        (7, "7MB", "on")
    );

    cluster.varve(&["branch", "create", "child"]);
    cluster.varve(&["endpoint", "start", "--branch", "child"]);

    let metrics = cluster.metrics("endpoint-main");
    for name in ["wal_level", "shared_buffers", "shared_preload_libraries"] {
        let said = format!("varve_problem{{code=\"setting-left-out\",subject=\"{name}\"}} 1");
        assert!(metrics.contains(&said), "{name} is left out and said: {metrics}");
    }
}

/// A superuser's programs run on the machine. They can read only their own branch's files, and
/// cannot connect through another branch's socket.
#[test]
fn a_superuser_of_one_branch_is_nobody_on_another() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["branch", "create", "dev"]);
    cluster.varve(&["endpoint", "start", "--branch", "dev"]);
    cluster.sql("main", "CREATE TABLE secret AS SELECT 'word-of-main' AS w; CHECKPOINT");
    let file = cluster.sql(
        "main",
        "SELECT current_setting('data_directory') || '/' || pg_relation_filepath('secret')",
    );
    let socket = cluster.sql("main", "SELECT current_setting('data_directory') || '/../run'");
    let port = cluster.sql("main", "SHOW port");

    let reads = |branch: &str, program: &str| {
        let script = format!(
            "CREATE TEMP TABLE o (l text); COPY o FROM PROGRAM $$({program}) 2>&1 | tr '\t\n' '  \
             '$$; SELECT string_agg(l, ' ') FROM o"
        );
        cluster.sql(branch, &script)
    };
    let psql = harness::postgres_dir().join("bin/psql");
    let enter = format!(
        "{} -w -h {socket} -p {port} -U postgres -XAtqc 'SELECT w FROM secret' postgres",
        psql.display()
    );

    assert_eq!(
        reads("main", &format!("grep -c word-of-main {file}")),
        "1",
        "the test looks at the right file"
    );

    assert!(harness::postgres_user().is_some(), "this test needs root");
    let read = reads("dev", &format!("cat {file}"));
    let entered = reads("dev", &enter);
    assert!(!read.contains("word-of-main") && read.contains("denied"), "{read}");
    assert!(!entered.contains("word-of-main") && entered.contains("denied"), "{entered}");

    let objects = cluster.dir.join("objects");
    let catalogs = objects.join("*/catalog/*").display().to_string();
    assert!(
        !reads("main", "id").contains("uid=0") && std::fs::read_dir(&objects).unwrap().count() > 0
    );
    let stolen = reads("dev", &format!("cat {catalogs}; ls {}/*/", objects.display()));
    assert!(
        stolen.contains("denied") && !stolen.contains("password"),
        "the object store is open to all: {stolen}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_signing_key_is_exchanged_while_clients_write() {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    let replica = cluster.start_replica();
    let ledger = harness::Ledger::start(&url, 2).await;
    let api = cluster.json(&["status"])["api"].as_str().expect("an address").to_owned();

    let opens = async |token: &str| {
        let answer = reqwest::Client::new()
            .get(format!("{api}/v1/branches"))
            .bearer_auth(token)
            .send()
            .await;
        answer.expect("an answer").status().is_success()
    };

    let old = cluster.varve(&["token"]);
    assert!(!opens(&cluster.varve(&["token", "--for", "replica"])).await);

    cluster.varve(&["key", "rotate", "--keep-old"]);
    assert!(opens(&old).await && opens(&cluster.varve(&["token"])).await);

    cluster.varve(&["key", "retire"]);
    assert!(!opens(&old).await);

    // Every connection between the roles is made again, with whatever token each has.
    for id in ["safekeeper-1", "safekeeper-2", "safekeeper-3", "pageserver"] {
        cluster.crash(id);
    }
    ledger.progress(200).await;
    cluster.sql("main", "CREATE TABLE later AS SELECT 7 a");
    harness::eventually("the replica follows", || harness::query(&replica, "TABLE later") == "7");

    assert_eq!(ledger.errors(), Vec::<String>::new());
    ledger.check(&url).await;
}
