//! Going back in place, renaming, deleting parents, and what ends by itself: branches that expire,
//! and history.

use std::process::{Command, Stdio};

use harness::{Cluster, eventually, query, varve_binary};
use reqwest::Method;
use serde_json::{Value, json};

const ROWS: &str = "SELECT string_agg(v::text, ' ' ORDER BY v) FROM t";

/// Commits a row, and returns the position after it.
fn insert(cluster: &Cluster, branch: &str, value: u32) -> String {
    cluster.sql(
        branch,
        &format!("CREATE TABLE IF NOT EXISTS t (v int); INSERT INTO t VALUES ({value})"),
    );
    cluster.varve(&["lsn", branch])
}

fn names(cluster: &Cluster) -> String {
    let branches = cluster.json(&["branch", "list"]);
    branches
        .as_array()
        .expect("branches")
        .iter()
        .filter_map(|branch| branch["name"].as_str())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Calls the management API of a process.
fn call(cluster: &Cluster, process: &str, method: Method, path: &str, body: &Value) -> Value {
    let url = format!(
        "http://{}{path}",
        cluster.process(process)["listen_http"].as_str().expect("an address")
    );

    let request = reqwest::Client::new()
        .request(method, url)
        .bearer_auth(cluster.varve(&["token"]))
        .json(body);

    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async { request.send().await?.json().await }).expect("an answer")
}

fn timelines_with_wal(cluster: &Cluster) -> usize {
    call(cluster, "safekeeper-1", Method::GET, "/v1/timelines", &Value::Null)
        .as_array()
        .expect("timelines")
        .len()
}

#[test]
fn a_branch_goes_back_and_keeps_its_address() {
    let cluster = Cluster::start(&[]);
    insert(&cluster, "main", 1);
    let first = jiff::Timestamp::now().to_string();
    let second = insert(&cluster, "main", 2);
    insert(&cluster, "main", 3);
    cluster.varve(&["branch", "create", "dev", "--history", "30d"]);
    let main = cluster.url("main");
    let replica = cluster.start_replica();
    let dev = cluster.url("dev");

    cluster.varve(&["branch", "restore", "main", "--at", &second]);
    assert_eq!([&main, &replica, &dev].map(|url| query(url, ROWS)), ["1 2", "1 2", "1 2 3"]);
    insert(&cluster, "main", 4);
    cluster.varve(&["branch", "restore", "main", "--at", &first, "--keep-as", "before"]);
    assert_eq!([query(&main, ROWS), cluster.sql("before", ROWS)], ["1", "1 2 4"]);

    insert(&cluster, "main", 5);
    cluster.varve(&["branch", "rename", "dev", "stage"]);
    assert_eq!(query(&dev, ROWS), "1 2 3");
    cluster.varve(&["branch", "reset", "stage"]);
    assert_eq!(query(&dev, ROWS), "1 5", "its parent is main as it is now");
    assert_eq!(cluster.json(&["branch", "space", "stage"])[0]["history"]["seconds"], 30 * 86_400);

    for (command, reason) in [
        ("reset main", "no parent"),
        ("rename main other", "stays"),
        ("set main --expires 1d", "stays"),
        ("rename stage before", "already"),
        ("reset stage --keep-as main", "already"),
        ("restore main --at FFFF/0", "not been written"),
    ] {
        let (code, message) =
            cluster.refused(&["branch"].into_iter().chain(command.split(' ')).collect::<Vec<_>>());
        assert!(code == 1 && message.contains(reason), "{command}: {code}, {message}");
    }

    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    assert_eq!(
        [names(&cluster), query(&main, ROWS), query(&dev, ROWS)],
        ["before main stage", "1 5", "1 5"]
    );
    eventually("nothing is wrong", || cluster.problems() == "[]");
}

#[test]
fn a_restore_reaches_a_lone_replica_and_a_safekeeper_that_was_down() {
    let cluster = Cluster::start(&[]);
    let first = insert(&cluster, "main", 1);
    insert(&cluster, "main", 2);
    let replica = cluster.start_replica();

    cluster.varve(&["endpoint", "stop"]);
    cluster.kill("safekeeper-3");
    cluster.varve(&["branch", "restore", "main", "--at", &first, "--keep-as", "before"]);
    assert_eq!(query(&replica, ROWS), "1");
    assert_eq!(cluster.process("endpoint-main")["running"], false);

    cluster.varve(&["branch", "set", "main", "--history", "20d"]);
    assert_eq!(
        cluster.json(&["branch", "space", "before"])[0]["history"]["seconds"],
        20 * 86_400,
        "the past of main lies there"
    );

    std::fs::remove_file(cluster.dir.join("run/safekeeper-3.stopped")).expect("it may come back");
    eventually("all three have main", || {
        cluster.json(&["status"])["timelines"][1]["safekeepers"][2].is_object()
    });
}

#[test]
fn storage_that_a_branch_has_lost_is_noticed() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["its storage cannot be completed"]);
    insert(&cluster, "main", 1);
    let [pages, wal] = ["pages", "wal"].map(|name| {
        cluster.json(&["branch", "create", name])["timeline_id"].as_str().expect("an id").to_owned()
    });

    for safekeeper in ["safekeeper-1", "safekeeper-2"] {
        call(&cluster, safekeeper, Method::DELETE, &format!("/v1/timelines/{wal}"), &Value::Null);
    }
    assert!(cluster.problems().contains("most safekeepers lack the branch 'wal'"));

    cluster.varve(&["down"]);
    let tenants =
        std::fs::read_dir(cluster.dir.join("objects")).expect("an object store").flatten();
    let folder = tenants
        .map(|tenant| tenant.path().join("timelines").join(&pages))
        .find(|folder| folder.exists());
    std::fs::remove_dir_all(folder.expect("its folder")).expect("its loss");

    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("pages", ROWS), "1");
}

#[test]
fn an_interrupted_restore_leaves_the_branch_as_it_was() {
    let cluster = Cluster::start(&[]);
    let first = insert(&cluster, "main", 1);
    insert(&cluster, "main", 2);
    let url = cluster.url("main");

    // An endpoint that does not stop holds the restore up between its draft and its switch.
    cluster.signal_all("endpoint-main", libc::SIGSTOP);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.refused(&["branch", "restore", "main", "--at", &first]));
        eventually("the draft is there", || timelines_with_wal(&cluster) == 2);
        cluster.crash("control-plane");
    });
    cluster.signal_all("endpoint-main", libc::SIGCONT);

    eventually("the draft is gone", || timelines_with_wal(&cluster) == 1);
    eventually("the endpoint is back by itself", || query(&url, ROWS) == "1 2");
}

#[test]
fn a_compute_that_nobody_knows_of_commits_nothing_after_a_restore() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(harness::AFTER_FAULTS);
    let first = insert(&cluster, "main", 1);
    let url = cluster.url("main");
    cluster.varve(&["endpoint", "stop"]);

    // The node cleans up the directory of the stopped compute, and kills what runs in it.
    let text = std::fs::read_to_string(cluster.dir.join("endpoint-main/config.toml"));
    let text = text.expect("a configuration");
    let line = text.lines().find(|line| line.starts_with("local_dir = ")).expect("a directory");
    let elsewhere = format!("{}-stray\"", line.trim_end_matches('"'));
    let config = cluster.dir.join("endpoint-main/stray.toml");
    std::fs::write(&config, text.replace(line, &elsewhere)).expect("a file");
    let mut stray = Command::new(varve_binary())
        .args(["role", "compute", "--config"])
        .arg(config)
        .stderr(Stdio::null())
        .spawn()
        .expect("a compute");
    eventually("it commits", || query(&url, "INSERT INTO t VALUES (2) RETURNING v") == "2");

    let restored =
        cluster.output(&["branch", "restore", "main", "--at", &first, "--keep-as", "before"]);
    let acknowledged = query(&url, "INSERT INTO t VALUES (3) RETURNING v");

    // SAFETY: the process is our own child.
    unsafe { libc::kill(stray.id() as i32, libc::SIGTERM) };
    stray.wait().expect("its end");

    assert!(restored.status.success(), "{restored:?}");
    assert_eq!([acknowledged, cluster.sql("main", ROWS)], ["", "1"]);
}

/// H-S8
#[test]
fn a_deleted_parent_stays_for_its_children() {
    let cluster = Cluster::start(&[]);
    insert(&cluster, "main", 1);
    cluster.varve(&["branch", "create", "dev"]);
    let in_dev = insert(&cluster, "dev", 2);
    insert(&cluster, "dev", 3);
    cluster.varve(&["branch", "create", "test", "--from", "dev"]);
    insert(&cluster, "dev", 4);

    assert_eq!(
        call(&cluster, "control-plane", Method::DELETE, "/v1/branches/dev", &Value::Null)["code"],
        "branch_has_children"
    );

    cluster.lose("pageserver");
    assert_eq!(
        cluster.json(&["branch", "delete", "dev"]),
        json!({ "deleted": "dev", "finished": false, "kept_for": ["test"] })
    );

    cluster.crash("control-plane");
    cluster.varve(&["up"]);
    cluster.varve(&["branch", "create", "dev"]);
    cluster.varve(&["safekeeper", "add"]);
    eventually("nothing is wrong", || cluster.problems() == "[]");

    assert_eq!(
        [cluster.sql("test", ROWS), cluster.sql_at("test", &in_dev, ROWS)],
        ["1 2 3", "1 2"]
    );
    let parent = &cluster.json(&["branch", "space", "test"])[1];
    assert!(parent["deleted"] == true && parent["layer_bytes"].as_u64() > Some(0), "{parent}");
    assert!(cluster.refused(&["branch", "reset", "test"]).1.contains("its parent was deleted"));

    cluster.varve(&["branch", "delete", "test"]);
    eventually("the parent goes with its last child", || timelines_with_wal(&cluster) == 2);
}

/// H-S21
#[test]
fn branches_expire_unless_somebody_keeps_them() {
    let cluster = Cluster::start(&[]);
    let post = |path: &str, body: Value| call(&cluster, "control-plane", Method::POST, path, &body);

    cluster.varve(&["branch", "create", "long", "--expires", "3d"]);
    cluster.varve(&["branch", "create", "short", "--expires", "1s"]);
    for name in ["silent", "unleased"] {
        post("/v1/branches", json!({ "name": name, "ephemeral": true }));
    }

    post("/v1/branches/silent/renew", json!({ "seconds": 1 }));
    assert_eq!(
        post("/v1/branches/long/renew", json!({ "seconds": 1 }))["code"],
        "branch_not_ephemeral"
    );

    eventually("two have expired", || names(&cluster) == "long main unleased");
    assert_eq!(
        cluster.json(&["branch", "set", "long", "--expires", "never"]).get("expires_at"),
        None
    );

    cluster.varve(&["branch", "set", "long", "--expires", "1s"]);
    eventually("their data is gone", || timelines_with_wal(&cluster) == 2);
}

#[test]
fn beyond_the_retention_the_oldest_moment_is_named() {
    let cluster = Cluster::start(&[]);
    let early = insert(&cluster, "main", 1);
    let early_time = jiff::Timestamp::now().to_string();
    let second = insert(&cluster, "main", 2);
    cluster.varve(&["branch", "restore", "main", "--at", &second]);
    cluster.varve(&["branch", "create", "idle"]);

    assert_eq!(
        cluster.json(&["branch", "set", "idle", "--history", "2w"])["history"]["seconds"],
        14 * 86_400
    );
    assert_eq!(
        call(&cluster, "control-plane", Method::PUT, "/v1/history", &json!([1]))["code"],
        "request_malformed"
    );

    cluster.varve(&["up", "--history", "2s"]);
    insert(&cluster, "main", 3);
    eventually("the window has passed", || {
        !cluster.output(&["lsn", "--at", &early]).status.success()
    });

    for at in [&early, &early_time] {
        let (code, message) = cluster.refused(&["branch", "restore", "main", "--at", at]);
        assert!(code == 1 && message.contains("oldest"), "{code}: {message}");
    }

    eventually("the timeline from before the restore is gone", || {
        timelines_with_wal(&cluster) == 2
    });

    cluster.varve(&["branch", "create", "late", "--from", "idle"]);
    assert_eq!([cluster.sql("late", ROWS), cluster.sql("main", ROWS)], ["1 2", "1 2 3"]);
}
