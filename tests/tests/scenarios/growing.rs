//! A cluster that `varve up` has made gets settings, another store and more hosts, and comes back
//! from its store alone.

use std::path::Path;
use std::time::Duration;

use harness::{Cluster, Hosts, Ledger, eventually, in_own_network, query};
use types::Lsn;

fn text(path: &Path) -> &str {
    path.to_str().expect("a name in UTF-8")
}

#[test]
fn a_branchs_setting_overrides_the_clusters_and_that_the_files() {
    let cluster = Cluster::start(&[]);
    cluster.configure("compute", "settings = { work_mem = '5MB', temp_buffers = '5MB' }");
    cluster.varve(&["config", "set", "Work_Mem", "6MB"]);
    cluster.varve(&["config", "set", "log_min_duration_statement", "-1"]);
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
    let (url, store) = (cluster.url("main"), cluster.dir.with_file_name("moved"));

    cluster.varve(&["store", "move", text(&store)]);
    std::fs::remove_dir_all(cluster.dir.join("objects")).expect("the old store");
    assert_eq!(query(&url, "INSERT INTO t VALUES (1); SELECT count(*) FROM t"), "1001");

    let written: Lsn = cluster.varve(&["lsn"]).parse().expect("an LSN");
    let archived = || cluster.json(&["archive", "verify"])["end_lsn"].as_str()?.parse::<Lsn>().ok();
    eventually("the WAL is in the store", || archived() >= Some(written));

    let password = url.split([':', '@']).nth(2).expect("a password");
    let found = std::process::Command::new("grep").args(["-rlF", password, text(&store)]).output();
    assert_eq!(found.expect("grep runs").stdout, b"");

    cluster.varve(&["down", "--delete"]);
    let up = cluster.json(&["up", "--object-store", text(&store), "--restore"]);
    let last_commit = up["restored"][1]["last_commit"].as_str().expect("a time");
    let age = jiff::Timestamp::now().duration_since(last_commit.parse().expect("a time"));
    assert!(up["restored"][1]["branch"] == "main" && (0..120).contains(&age.as_secs()), "{up}");

    assert!(!cluster.url("main").contains(password));
    assert_eq!(query(&cluster.url("main"), "SELECT count(*) FROM t"), "1001");
    assert_eq!(query(&cluster.url("dev"), "SELECT count(*) FROM t"), "1000");
    assert_eq!(cluster.varve(&["history"]), "30d");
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

        hosts.varve(2, &["node", "drain", "first"]);
        ledger.progress(20).await;
        hosts.varve(1, &["down"]);
        hosts.commit_through(3).await;
        ledger.check(&hosts.url(2)).await;
    });
}
