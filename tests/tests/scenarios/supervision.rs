//! A process that dies is restarted, and one that was stopped on purpose is not.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use harness::{Cluster, eventually, query};
use serde_json::Value;

/// The pid of the process `id`, if it is running and the cluster answers.
fn living(cluster: &Cluster, id: &str) -> Option<i64> {
    let output = cluster.output(&["status", "--json"]);
    let status: Value = serde_json::from_slice(&output.stdout).ok()?;
    let process =
        status["processes"].as_array()?.iter().find(|process| process["id"] == id)?.clone();
    if process["running"] == true { process["pid"].as_i64() } else { None }
}

#[test]
fn whatever_dies_comes_back_and_what_was_stopped_stays_so() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["branch", "create", "dev"]);
    cluster.varve(&["branch", "create", "idle"]);
    let urls = [cluster.url("main"), cluster.url("dev")];
    cluster.url("idle");
    cluster.varve(&["endpoint", "stop", "--branch", "idle"]);

    for id in ["safekeeper-2", "pageserver", "control-plane", "endpoint-dev"] {
        let before = living(&cluster, id).expect("a running process");
        cluster.crash(id);
        eventually(&format!("{id} runs again"), || {
            living(&cluster, id).is_some_and(|pid| pid != before)
        });
    }

    eventually("clients of dev are served under the same address", || {
        query(&urls[1], "SELECT 1") == "1"
    });
    eventually("one death each is no lasting trouble", || cluster.problems() == "[]");

    // One safekeeper is taken out for work on its disk; everything is stopped, and starts again.
    cluster.varve(&["down", "safekeeper-1"]);
    cluster.crash("control-plane");
    eventually("the control plane is back", || living(&cluster, "control-plane").is_some());
    assert!(living(&cluster, "safekeeper-1").is_none());
    assert!(
        cluster.json(&["status"])["problems"][0]
            .as_str()
            .is_some_and(|text| text.contains("stopped on purpose"))
    );

    cluster.varve(&["down"]);
    let has_exit_code = |id: &str| {
        std::fs::read_to_string(cluster.dir.join(format!("run/{id}.json")))
            .is_ok_and(|text| text.contains("\"exit_code\""))
    };
    assert!(
        ["control-plane", "pageserver", "endpoint-main"].into_iter().all(has_exit_code),
        "all of them could say that they end"
    );

    cluster.varve(&["up"]);
    assert!(
        urls.iter().all(|url| query(url, "SELECT 1") == "1"),
        "what ran before serves again when 'varve up' returns"
    );
    assert!(
        living(&cluster, "safekeeper-1").is_some() && living(&cluster, "endpoint-idle").is_none()
    );
}

/// A process that cannot start is retried, and `varve status` says why it fails.
#[test]
fn a_process_that_fails_again_and_again_is_named() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["pageserver does not start"]);

    // Its configuration cannot be written while a directory is in the way.
    let obstacle = cluster.dir.join("pageserver/config.toml");
    std::fs::remove_file(&obstacle)
        .and_then(|()| std::fs::create_dir(&obstacle))
        .expect("a directory");
    cluster.crash("pageserver");

    eventually("status names the reason", || cluster.problems().contains("config.toml"));
    let details = cluster.json(&["status"])["problem_details"].clone();
    assert!(
        details.as_array().is_some_and(|all| all
            .iter()
            .any(|found| found["code"] == "start-failed" && found["subject"] == "pageserver")),
        "{details}"
    );

    std::fs::remove_dir(&obstacle).expect("a directory");
    eventually("it runs again", || living(&cluster, "pageserver").is_some());
    eventually("nothing is wrong any more", || cluster.problems() == "[]");

    // A branch is gone at once although the pageserver does not answer. Its data there is deleted
    // later.
    cluster.varve(&["branch", "create", "old"]);
    cluster.kill("pageserver");
    assert_eq!(
        cluster.json(&["branch", "delete", "old"]),
        serde_json::json!({ "deleted": "old", "finished": false })
    );
    assert_eq!(cluster.json(&["branch", "list"]).as_array().map(Vec::len), Some(1));
    assert!(cluster.problems().contains("the deleted branch 'old'"));

    cluster.varve(&["up"]);
    cluster.varve(&["branch", "create", "old"]);
    eventually("all of it is deleted", || cluster.problems() == "[]");
}

#[test]
fn a_start_that_waits_says_what_for() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["no disk space for more WAL"]);
    cluster.varve(&["down"]);
    let file = cluster.dir.join("cluster.toml");
    let section = "[configuration.safekeeper]\n";
    let settings = std::fs::read_to_string(&file).expect("settings");
    std::fs::write(
        &file,
        settings.replace(section, &format!("{section}disk_reserve_bytes = {}\n", i64::MAX)),
    )
    .expect("settings");

    let mut command = Command::new(harness::varve_binary());
    let mut up = command
        .arg("--dir")
        .arg(&cluster.dir)
        .arg("up")
        .stderr(Stdio::piped())
        .spawn()
        .expect("varve runs");

    let mut lines = BufReader::new(up.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    let is_named =
        lines.any(|line| line.contains("still waiting") && line.contains("disk_reserve_bytes"));
    up.kill().and_then(|()| up.wait()).expect("a child");
    assert!(is_named);
}

/// Hazard H-D47.
#[test]
fn a_stop_removes_the_mount_of_a_compute_that_was_killed_with_everything_else() {
    let cluster = Cluster::start(&[]);
    for stop in [&["down"][..], &["down", "endpoint-main"]] {
        cluster.varve(&["up"]);
        cluster.signal_all("", libc::SIGSTOP);
        cluster.signal_all("", libc::SIGKILL);
        let data = cluster.dir.join("endpoint-main/local/data");
        eventually("the mount is dead", || data.read_dir().is_err());

        cluster.varve(stop);
        data.read_dir().expect("a plain directory");
    }
}

#[test]
fn a_command_can_be_followed_through_the_logs_of_all_roles() {
    let cluster = Cluster::start(&[]);
    let lsn = cluster.varve(&["lsn"]);
    cluster.varve(&["down"]);
    let run = |arguments: &[&str], environment: &[(&str, &str)]| {
        let output = cluster.command(arguments).envs(environment.iter().copied()).output();
        assert!(output.expect("varve runs").status.success());
    };
    run(&["up"], &[("VARVE_LOG_FORMAT", "json"), ("VARVE_LOG", "info,wire::http_server=debug")]);
    run(&["branch", "create", "dev", "--at", &lsn], &[("VARVE_REQUEST_ID", "job-7")]);

    for log in ["control-plane.log", "pageserver/log", "safekeeper-1/log"] {
        eventually(log, || {
            let text = std::fs::read_to_string(cluster.dir.join(log)).expect("a log");
            let mut lines = text.lines().flat_map(serde_json::from_str::<serde_json::Value>);
            lines.any(|line| line["span"]["id"] == "job-7" && line["method"] != "GET")
        });
    }
}
