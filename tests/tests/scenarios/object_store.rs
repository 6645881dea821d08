//! What a cluster asks of its object store, and what it says when the store is unreachable.

use std::path::Path;
use std::time::{Duration, Instant};

use harness::{Cluster, Hosts, TIMEOUT, eventually, in_own_network, metric, metrics_of};
use serde_json::Value;

/// The requests of these `kinds` that all processes with this `role` have made, by their metrics.
fn requests(status: &Value, role: &str, kinds: &[&str]) -> u64 {
    let processes = status["processes"].as_array().expect("processes").iter();
    let mut counts = Vec::new();
    for process in processes.filter(|process| {
        process["id"].as_str().expect("an id").starts_with(role) && process["running"] == true
    }) {
        let metrics = metrics_of(process);
        for kind in kinds {
            let name = format!("varve_object_store_requests_total{{kind=\"{kind}\"}}");
            counts.push(metric(&metrics, &name));
        }
    }

    assert!(!counts.is_empty(), "no {role} runs: {status:#}");
    counts.iter().sum()
}

fn codes(status: &Value, list: &str) -> Vec<String> {
    status[list]
        .as_array()
        .into_iter()
        .flatten()
        .map(|problem| problem["code"].as_str().expect("a code").to_owned())
        .collect()
}

fn files_in(folder: &Path) -> usize {
    std::fs::read_dir(folder).map_or(0, Iterator::count)
}

#[tokio::test]
async fn a_further_piece_of_wal_needs_no_listing() {
    let cluster = Cluster::start(&[]);
    let settings = std::fs::read_to_string(cluster.dir.join("cluster.toml")).expect("settings");
    let tenant = settings
        .lines()
        .find_map(|line| line.strip_prefix("tenant_id = "))
        .expect("a tenant")
        .trim_matches('"');
    let pieces =
        cluster.dir.join(format!("objects/{tenant}/wal/{}/pieces", cluster.timeline_of("main")));

    let commit_a_piece = || {
        let before = files_in(&pieces);
        cluster.sql("main", "SELECT pg_logical_emit_message(true, 'piece', '')");
        eventually("a piece is archived", || files_in(&pieces) > before);
    };

    commit_a_piece();
    let status = cluster.json(&["status"]);
    let started = Instant::now();
    let before = requests(&status, "safekeeper", &["list"]);
    commit_a_piece();
    commit_a_piece();
    let listings = requests(&status, "safekeeper", &["list"]) - before;

    // Each minute there are three registrations, and two members check whether the first has done
    // its work. A listing for each piece would make it 14.
    assert!(listings <= 7 * (1 + started.elapsed().as_secs() / 60), "{listings} listings");
}

/// Hazards H-S70 and H-S71.
#[test]
fn an_outage_is_one_problem_and_a_deletion_that_it_fails_does_not_happen() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["cannot be used"]);
    cluster.varve(&["branch", "create", "dev"]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1");
    let store = cluster.dir.join("objects");
    let away = cluster.dir.join("away");
    std::fs::rename(&store, &away).expect("a folder");

    assert_eq!(cluster.refused(&["doctor"]).0, 1, "before any job has failed");
    let (_, message) = cluster.refused(&["branch", "delete", "dev"]);
    assert!(message.contains(store.to_str().expect("a path")), "{message}");
    cluster.sql("main", "INSERT INTO t VALUES (2)");

    let mut status = Value::Null;
    eventually("several jobs have failed", || {
        status = cluster.json(&["status"]);
        codes(&status, "outage_details").len() > 1
    });
    assert_eq!(codes(&status, "problem_details"), ["store-away"], "{status:#}");
    assert_eq!(status["problems"].as_array().map(Vec::len), Some(1));
    assert_eq!(status["problem_details"][0]["cause"]["code"], "store-folder-gone");
    assert_eq!(status["problem_details"][0]["hint"], status["problem_details"][0]["cause"]["hint"]);

    std::fs::rename(&away, &store).expect("a folder");
    eventually("the outage is over", || cluster.problems() == "[]");
    // Any change of the catalog would carry out an earlier one first.
    cluster.varve(&["branch", "create", "child", "--from", "dev"]);
    assert_eq!(cluster.sql("dev", "SELECT 1"), "1");
}

/// Hazard H-N4.
#[test]
fn a_store_that_is_not_mounted_gets_no_writes() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["cannot be used"]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1");
    let store = cluster.dir.join("objects");
    let away = cluster.dir.join("away");
    let doctor = || String::from_utf8_lossy(&cluster.output(&["doctor"]).stdout).into_owned();
    assert!(doctor().contains("ok       object store: "), "{}", doctor());

    std::fs::rename(&store, &away).expect("a folder");
    std::fs::create_dir(&store).expect("a mount point");
    for command in ["verify", "slots"] {
        let (_, message) = cluster.refused(&["archive", command]);
        assert_eq!(files_in(&store), 0, "{command} creates nothing");
        assert!(message.contains("is mounted"), "{message}");
    }

    // As an earlier version's `varve archive` has left it. The roles write when they stop.
    std::fs::create_dir(store.join(".tmp")).expect("a folder");
    cluster.sql("main", "INSERT INTO t VALUES (2)");
    cluster.varve(&["down"]);
    assert_eq!(files_in(&store), 1, "running roles write nothing");

    std::fs::remove_dir(store.join(".tmp")).expect("an empty folder");
    assert!(doctor().contains("TROUBLE  object store: "), "{}", doctor());
    let (code, message) = cluster.refused(&["up"]);
    assert!(code == 4 && message.contains("catalog.version"), "{code} {message}");
    assert_eq!(files_in(&store), 0, "starting roles write nothing");

    std::fs::remove_dir(&store).expect("an empty folder");
    std::fs::rename(&away, &store).expect("a folder");
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("main", "SELECT count(*) FROM t"), "2");
    eventually("all is well", || cluster.problems() == "[]");
    cluster.varve(&["archive", "verify"]);
    assert_eq!(cluster.refused(&["archive", "slots", "nosuch"]).0, 3);
}

#[test]
fn a_stopped_branch_is_reset_after_the_store_was_restored_from_a_copy() {
    let cluster = Cluster::start(&[]);
    let [store, copy] = ["objects", "copy"].map(|name| cluster.dir.join(name));
    cluster.varve(&["branch", "create", "dev"]);
    cluster.varve(&["down"]);
    let copied = std::process::Command::new("cp").arg("-a").args([&store, &copy]).status();
    assert!(copied.expect("cp runs").success());

    // The safekeepers learn generations that the copy does not have.
    cluster.varve(&["up"]);
    cluster.sql("dev", "CREATE TABLE t ()");
    cluster.varve(&["endpoint", "restart", "dev"]);
    cluster.varve(&["down"]);
    std::fs::remove_dir_all(&store).and_then(|()| std::fs::rename(&copy, &store)).expect("folders");
    std::fs::remove_file(cluster.dir.join("catalog.version")).expect("a file");

    cluster.varve(&["up"]);
    cluster.varve(&["branch", "reset", "dev"]);
    assert_eq!(cluster.sql("dev", "SELECT to_regclass('t') IS NULL"), "t");
}

#[test]
fn idle_nodes_seldom_ask_the_store_and_still_hear_of_changes_at_once() {
    in_own_network(async {
        const ALL: &[&str] = &["get", "put", "list", "delete"];
        let hosts = Hosts::start_on_loopback(3);
        let status = hosts.status(1);

        // Any 8 seconds can hold a renewal of each node's registration and a listing of the roster.
        // One poll a second would exceed the limit.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let before = requests(&status, "control-plane", ALL);
            tokio::time::sleep(Duration::from_secs(8)).await;
            let made = requests(&status, "control-plane", ALL) - before;
            if made <= 4 {
                break;
            }
            assert!(Instant::now() < deadline, "{made} requests in 8 s");
        }

        // With the poll alone, which comes every 25 seconds, these four changes would take more
        // than 75.
        let started = Instant::now();
        for (command, state) in [("drain", "drained"), ("resume", "active")].repeat(2) {
            hosts.varve(0, &["node", command, "n2", "--object-store", &hosts.object_store]);
            eventually("the nodes know", || hosts.status(1)["nodes"][1]["state"] == state);
        }
        assert!(started.elapsed() < Duration::from_secs(70), "three intervals have passed");
    });
}
