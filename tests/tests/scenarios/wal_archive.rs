//! The WAL archive: stock Postgres restores from it, and the quorum copes when its beginning
//! expires.

use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use harness::{Cluster, as_postgres, eventually, free_port, postgres_tool, query, varve_binary};

#[tokio::test(flavor = "multi_thread")]
async fn stock_postgres_restores_a_branch_while_the_cluster_is_down() {
    let weed = bucket::testing::Weed::start().await;
    let environment = weed.environment().map(|(name, value)| (name.to_owned(), value));
    let cluster =
        Cluster::start_with(&["--object-store", "s3://varve/archive"], environment.into());

    let dir = cluster.dir.with_file_name("stock");
    let path = |name: &str| dir.join(name).display().to_string();
    let hand_over = |name: &str| {
        std::os::unix::fs::chown(path(name), harness::postgres_user(), None)
            .expect("a file for Postgres")
    };
    std::fs::create_dir(&dir).expect("a directory");
    hand_over("");

    let url = cluster.url("main");
    as_postgres(
        "pg_basebackup",
        &["-c", "fast", "-X", "none", "--no-sync", "-d", &url, "-D", &path("data")],
    );

    cluster.sql("main", "CREATE TABLE t AS SELECT 'main' AS who");
    cluster.sql("main", "SELECT pg_switch_wal()");
    for (parent, child) in [("main", "dev"), ("dev", "test")] {
        cluster.varve(&["branch", "create", child, "--from", parent]);
        cluster.sql(parent, "INSERT INTO t VALUES ('too late')");
        cluster.sql(child, &format!("INSERT INTO t VALUES ('{child}')"));
    }

    for branch in ["main", "dev", "test"] {
        eventually("all WAL is archived", || {
            cluster.json(&["archive", "verify", branch])["end_lsn"]
                == cluster.varve(&["lsn", branch])
        });
    }
    cluster.varve(&["branch", "delete", "dev"]);
    cluster.varve(&["down"]);

    // Postgres's user may not read the cluster, so the files are fetched for it.
    let segments = (1..=3)
        .flat_map(|timeline| (1..=5).map(move |number| format!("{timeline:08X}{number:016X}")));
    for file in segments.chain(["00000003.history".to_owned()]) {
        match cluster.output(&["archive", "fetch", "test", &file, &path(&file)]) {
            output if output.status.success() => hand_over(&file),
            output => assert_eq!(output.status.code(), Some(3), "{output:?}"),
        }
    }

    assert_eq!(
        cluster.refused(&["archive", "fetch", "tset", "00000003.history"]).0,
        200,
        "a mistake is not the end of the WAL"
    );
    assert!(
        postgres_tool(
            "pg_waldump",
            &["--limit=1", "--rmgr=Transaction", &path("000000010000000000000003")]
        )
        .contains("COMMIT")
    );

    let port = free_port().to_string();
    let settings = format!(
        "restore_command = 'cp {} %p'\nrecovery_target_timeline = 3\nport = \
         {port}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = ''\nhot_standby = \
         off\nfsync = off\n",
        path("%f")
    );
    std::fs::write(path("data/postgresql.conf"), settings).expect("settings");
    std::fs::write(path("data/recovery.signal"), "").expect("a signal file");
    as_postgres("pg_ctl", &["-D", &path("data"), "-w", "start"]);

    let url = url.replace(url.rsplit([':', '/']).nth(1).expect("a port"), &port);
    eventually("recovery ends", || query(&url, "SELECT 1") == "1");
    let rows = query(&url, "SELECT string_agg(who, ' ') FROM t");
    as_postgres("pg_ctl", &["-D", &path("data"), "-w", "-m", "immediate", "stop"]);

    assert_eq!(rows, "main dev test");
}

/// Postgres refuses to run as root. So where root runs Varve, `restore_command` runs as a user who
/// may read nothing but the objects.
#[test]
fn a_user_who_may_read_the_objects_can_fetch_wal() {
    const NOBODY: u32 = 65_534;

    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t ()");
    let segment = cluster.sql("main", "SELECT pg_walfile_name(pg_switch_wal())");
    let expected = cluster.dir.with_file_name("expected").display().to_string();
    let size_of = |file: &str| std::fs::metadata(file).map_or(0, |file| file.len());
    eventually("it is archived", || {
        cluster.output(&["archive", "fetch", "main", &segment, &expected]).status.success()
    });
    cluster.varve(&["down"]);

    let restore = cluster.dir.with_file_name("restore");
    std::fs::create_dir(&restore).expect("a directory");
    std::os::unix::fs::chown(&restore, Some(NOBODY), None).expect("this test needs root");
    assert!(
        Command::new("chmod")
            .args(["-R", "o+rX"])
            .arg(cluster.dir.join("objects"))
            .status()
            .expect("chmod runs")
            .success()
    );

    // The program is named by a descriptor, since that user may be unable to enter the checkout.
    let program = std::fs::File::open(varve_binary()).expect("the program");
    let fetched = restore.join("segment").display().to_string();
    let mut fetch = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    fetch.arg("--dir").arg(&cluster.dir).args(["archive", "fetch", "main", &segment, &fetched]);
    let output = fetch.uid(NOBODY).gid(NOBODY).current_dir("/").output().expect("varve runs");

    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(size_of(&fetched), size_of(&expected));
}

/// Hazard H-S40, and branches whose parent's WAL at the branch point is gone.
#[test]
fn safekeepers_and_branches_outlive_the_wal_that_they_began_with() {
    let cluster = Cluster::start(&["--history", "2s"]);
    cluster.configure("safekeeper", "wal_keep_bytes = 0");
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS a");
    cluster.varve(&["branch", "create", "old"]);

    cluster.kill("safekeeper-3");
    let missed = cluster.sql("main", "SELECT pg_walfile_name(pg_switch_wal())");
    // The compute that wrote that segment would still have it in memory.
    cluster.varve(&["endpoint", "restart"]);
    cluster.sql("main", "INSERT INTO t VALUES (2); CHECKPOINT");

    let file = cluster.dir.with_file_name("segment").display().to_string();
    let fetch = || {
        String::from_utf8_lossy(
            &cluster.output(&["archive", "fetch", "main", &missed, &file]).stderr,
        )
        .into_owned()
    };
    eventually("the segment expires", || fetch().contains("has already been removed"));

    let has_it = |node: u32| {
        let timelines = cluster
            .dir
            .join(format!("safekeeper-{node}/data/timelines"))
            .read_dir()
            .expect("a directory");
        timelines.flatten().any(|timeline| timeline.path().join(&missed).exists())
    };
    eventually("no donor has it", || !has_it(1) && !has_it(2));
    assert!(has_it(3));

    cluster.varve(&["up"]);
    eventually("the member is back", || !has_it(3));
    cluster.kill("safekeeper-1");
    cluster.sql("main", "INSERT INTO t VALUES (3)");

    cluster.varve(&["archive", "verify"]);
    cluster.varve(&["branch", "create", "new", "--from", "old"]);
    assert_eq!(
        ["main", "old", "new"].map(|branch| cluster.sql(branch, "SELECT count(*) FROM t")),
        ["3", "1", "1"]
    );
}
