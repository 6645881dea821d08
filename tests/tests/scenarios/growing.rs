//! A cluster that `varve up` has made gets settings, another store and more hosts, and comes back
//! from its store alone.

use std::path::Path;
use std::time::Duration;

use harness::{Cluster, Hosts, Ledger, eventually, in_own_network, query};
use types::Lsn;

fn text(path: &Path) -> &str {
    path.to_str().expect("a name in UTF-8")
}

fn await_archive(cluster: &Cluster) {
    let written: Lsn = cluster.varve(&["lsn"]).parse().expect("an LSN");
    let archived = || cluster.json(&["archive", "verify"])["end_lsn"].as_str()?.parse::<Lsn>().ok();
    eventually("the WAL is in the store", || archived() >= Some(written));
}

#[test]
fn a_branchs_setting_overrides_the_clusters_and_that_the_files() {
    let cluster = Cluster::start(&[]);
    cluster.configure("compute", "settings = { work_mem = '5MB', temp_buffers = '5MB' }");
    cluster.varve(&["config", "set", "Work_Mem", "6MB"]);
    cluster.varve(&["config", "set", "log_min_duration_statement", "-1"]);
    for (name, value, reason) in [
        ("wrok_mem", "1MB", "unrecognized"),
        ("work_mem", "banana", "invalid value"),
        ("port", "1", "cannot be changed"),
    ] {
        let (_, message) = cluster.refused(&["config", "set", name, value]);
        assert!(message.contains(reason), "{message}");
    }

    cluster.varve(&["branch", "create", "dev"]);
    cluster.varve(&["config", "set", "work_mem", "7MB", "--branch", "dev"]);
    cluster.varve(&["branch", "create", "test", "--from", "dev"]);
    cluster.varve(&["endpoint", "restart"]);

    let show = |branch| {
        cluster.sql(branch, "SELECT current_setting('work_mem'), current_setting('temp_buffers')")
    };
    assert_eq!([show("main"), show("dev"), show("test")], ["6MB|5MB", "7MB|5MB", "7MB|5MB"]);

    let changed = cluster.json(&["config", "unset", "work_mem"]);
    assert_eq!(changed["needs_restart"], serde_json::json!(["main"]));
    cluster.varve(&["endpoint", "restart"]);
    assert_eq!(show("main"), "5MB|5MB");
    assert_eq!(
        cluster.json(&["config", "list", "--branch", "dev"]).as_array().map(Vec::len),
        Some(2)
    );
}

#[test]
fn the_store_moves_and_the_cluster_comes_back_from_it_alone() {
    let cluster = Cluster::start(&["--history", "30d"]);
    cluster.sql("main", "CREATE TABLE t AS SELECT generate_series(1, 1000) a");
    cluster.varve(&["branch", "create", "dev"]);
    let url = cluster.url("main");
    let store = cluster.dir.with_file_name("moved");

    std::os::unix::fs::symlink(cluster.dir.join("objects"), &store).expect("a link");
    let (_, message) = cluster.refused(&["store", "move", text(&store)]);
    assert!(message.contains("present store"), "{message}");
    std::fs::remove_file(&store).expect("a link");

    cluster.varve(&["endpoint", "start", "--replica"]);
    cluster.varve(&["store", "move", text(&store)]);
    std::fs::remove_dir_all(cluster.dir.join("objects")).expect("the old store");
    assert_eq!(query(&url, "INSERT INTO t VALUES (1); SELECT count(*) FROM t"), "1001");

    await_archive(&cluster);

    let password = url.split([':', '@']).nth(2).expect("a password");
    let found = std::process::Command::new("grep").args(["-rlF", password, text(&store)]).output();
    assert_eq!(found.expect("grep runs").stdout, b"");

    cluster.varve(&["down", "--delete"]);
    let up = cluster.json(&["up", "--object-store", text(&store), "--restore", "--force"]);
    let last_commit = up["restored"][1]["last_commit"].as_str().expect("a time");
    let age = jiff::Timestamp::now().duration_since(last_commit.parse().expect("a time"));
    assert!(up["restored"][1]["branch"] == "main" && (0..120).contains(&age.as_secs()), "{up}");

    assert!(!cluster.url("main").contains(password));
    assert_eq!(query(&cluster.url("main"), "SELECT count(*) FROM t"), "1001");
    assert_eq!(query(&cluster.url("dev"), "SELECT count(*) FROM t"), "1000");
    assert_eq!(cluster.varve(&["history"]), "30d");

    cluster.sql("main", "DELETE FROM t");
    let replica = cluster.varve(&["connection-string", "--replica"]);
    eventually("the replica follows", || query(&replica, "SELECT count(*) FROM t") == "0");
}

#[test]
fn an_interrupted_move_of_the_store_goes_on_and_starts_the_cluster() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT generate_series(1, 1000) a");
    let url = cluster.url("main");
    let store = cluster.dir.with_file_name("moved");
    let arguments = ["store", "move", text(&store)];

    let mut moving = cluster.command(&arguments).spawn().expect("varve runs");
    eventually("it stops the cluster", || cluster.dir.join("run/cluster.stopped").exists());
    moving.kill().and_then(|()| moving.wait()).expect("a process");

    cluster.varve(&arguments);
    std::fs::remove_dir_all(cluster.dir.join("objects")).expect("the old store");
    assert_eq!(query(&url, "SELECT count(*) FROM t"), "1000");
}

#[test]
fn a_cluster_whose_address_is_deleted_keeps_its_retention_period() {
    in_own_network(async {
        let cluster = Cluster::start(&["--history", "30d"]);
        cluster.varve(&["up", "--address", "127.0.0.2"]);
        cluster.varve(&["down"]);

        let file = cluster.dir.join("cluster.toml");
        let settings = std::fs::read_to_string(&file).expect("settings");
        let without = settings.strip_prefix("address = \"127.0.0.2\"\n").expect("an address");
        std::fs::write(&file, without).expect("settings");

        cluster.varve(&["up"]);
        assert_eq!(cluster.varve(&["history"]), "30d");

        // An address that cannot be used changes nothing.
        let claim = cluster.dir.join("objects/cluster");
        let own = std::fs::read(&claim).expect("a claim");
        std::fs::write(&claim, "0".repeat(32)).expect("a claim");
        let (_, message) = cluster.refused(&["up", "--address", "127.0.0.2"]);
        assert!(message.contains("varve store move"), "{message}");
        cluster.varve(&["up"]);
        std::fs::write(&claim, own).expect("a claim");

        // The next cluster in this directory must be able to get an address too.
        cluster.varve(&["down", "--delete"]);
        assert!(!cluster.dir.join("objects").exists());
    });
}

#[test]
fn a_first_host_changes_its_address_and_does_not_delete_the_store_of_the_others() {
    in_own_network(async {
        let mut hosts = Hosts::without_nodes();
        hosts.object_store = text(&hosts.dir(1).join("objects")).into();
        hosts.varve(1, &["up", "--address", &hosts.address(1)]);
        hosts.add(2);
        hosts.add(3);
        hosts.await_ready();

        let message = hosts.refused(1, &["down", "--delete"]);
        assert!(message.contains("other hosts keep their data"), "{message}");

        let moved = hosts.address(9);
        hosts.varve(1, &["up", "--address", &moved]);
        eventually("the others reach it there", || {
            let status = hosts.status(2);
            status["nodes"][0]["address"] == moved && status["problems"] == serde_json::json!([])
        });
    });
}

/// Hazard H-N89.
#[test]
fn a_cluster_that_still_runs_is_not_restored_and_ends_if_that_is_forced() {
    let old = Cluster::start(&[]);
    old.expect_errors(&["is exiting", "ingest has ended"]);
    old.expect_errors(harness::AFTER_FAULTS);
    let store = old.dir.join("objects");
    let dir = old.dir.with_file_name("new");
    let varve = |arguments: &[&str]| {
        let mut command = std::process::Command::new(harness::varve_binary());
        command
            .arg("--dir")
            .arg(&dir)
            .args(arguments)
            .env("VARVE_POSTGRES", harness::postgres_dir());
        command.output().expect("varve runs")
    };
    let restore = ["up", "--object-store", text(&store), "--restore"];

    let url = old.url("main");
    old.sql("main", "CREATE TABLE t AS SELECT 1 a");
    let message = String::from_utf8_lossy(&varve(&restore).stderr).into_owned();
    assert!(message.contains("is still running") && !dir.exists(), "{message}");

    await_archive(&old);
    let forced = varve(&[&restore[..], &["--force"]].concat());
    let insert = || {
        let mut psql = std::process::Command::new(harness::postgres_dir().join("bin/psql"));
        psql.args([&url, "-c", "INSERT INTO t VALUES (2)"]).output().expect("psql runs").status
    };
    eventually("the old cluster takes no more commits", || !insert().success());
    eventually("its node has exited", || old.refused(&["status"]).1.contains("not running"));
    let data = old.dir.join("endpoint-main/local/data");
    eventually("its mount is gone", || data.read_dir().is_ok());
    let (_, message) = old.refused(&["up"]);
    let rows = varve(&["psql", "--", "-XAtc", "SELECT count(*) FROM t"]);
    varve(&["down", "--delete"]);

    assert!(forced.status.success(), "{forced:?}");
    assert!(message.contains("must not start again"), "{message}");
    assert_eq!(rows.stdout, b"1\n");
}

/// Hazard H-V14.
#[test]
fn one_machine_grows_into_three_hosts_under_load_and_then_leaves() {
    in_own_network(async {
        let mut hosts = Hosts::without_nodes();
        let up: serde_json::Value = serde_json::from_str(
            &hosts.varve(1, &["up", "--object-store", &hosts.object_store, "--json"]),
        )
        .expect("JSON");
        let url = up["connection_string"].as_str().expect("an address").to_owned();
        hosts.password = url.split([':', '@']).nth(2).expect("a password").into();

        let session = Cluster::connect(&url).await.expect("a connection");
        let ledger =
            Ledger::start_persistent(std::slice::from_ref(&url), 2, Duration::from_millis(20))
                .await;
        let way = harness::Way(hosts.varve(1, &["connection-string", "--proxy"]));
        let proxied = way.connect().await.expect("a connection");
        hosts.varve(1, &["up", "--address", &hosts.address(1)]);
        hosts.add(2);
        hosts.add(3);
        hosts.await_ready();

        let members =
            || hosts.varve(2, &["safekeeper", "list", "--json"]).matches("\"member\"").count();
        eventually("each host has one safekeeper", || {
            members() == 3 && hosts.status(2)["problems"] == serde_json::json!([])
        });
        session.batch_execute("SELECT 1").await.expect("no session has ended");
        assert!(hosts.varve(3, &["connection-string"]).contains(&hosts.password));

        // A session of the proxy from before needs a lease now.
        [2, 3].into_iter().for_each(|host| hosts.signal_safekeeper(host, libc::SIGSTOP));
        // The other clients have just renewed the lease.
        tokio::time::sleep(Duration::from_millis(600)).await;
        let mut reading = std::pin::pin!(proxied.batch_execute("SELECT 1"));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut reading).await.is_err());
        [2, 3].into_iter().for_each(|host| hosts.signal_safekeeper(host, libc::SIGCONT));
        reading.await.expect("an answer");

        // The own ports do without a proxy that is stopped on purpose.
        hosts.varve(1, &["down", "proxy"]);
        hosts.commit_through(2).await;
        hosts.varve(1, &["up"]);

        // Hazard H-N19: the first host's Postgres takes its clients without the relay.
        let status = hosts.status(1);
        let processes = status["processes"].as_array().expect("processes");
        let is_first = |process: &&serde_json::Value| {
            process["id"] == "control-plane" && process["node"] == "first"
        };
        let pid = processes.iter().find(is_first).and_then(|process| process["pid"].as_i64());
        // SAFETY: a plain system call, to a process of this test.
        unsafe { libc::kill(pid.expect("a process") as i32, libc::SIGSTOP) };
        hosts.commit_through(2).await;
        let sleeping = session.batch_execute("SELECT pg_sleep(60)").await;
        assert!(sleeping.is_err(), "a session of the deposed primary goes on");
        eventually("the hung control plane is replaced", || {
            hosts.status(2)["problems"] == serde_json::json!([])
        });

        hosts.varve(2, &["node", "drain", "first", "--until-restart"]);
        ledger.progress(20).await;
        hosts.varve(1, &["down"]);
        hosts.commit_through(3).await;
        ledger.check(&hosts.url(2)).await;

        let is_drained = || hosts.varve(2, &["node", "list", "--json"]).contains("\"drained\"");
        assert!(is_drained());
        hosts.varve(1, &["up"]);
        eventually("its start has ended the drain", || !is_drained());
    });
}
