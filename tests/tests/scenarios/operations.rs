//! Operations go on without their command, their worker and their node.

use std::fs;
use std::process::Command;

use harness::source::{ROWS, Source, send_signal};
use harness::{Cluster, Hosts, eventually, postgres_dir};
use serde_json::json;

const BLOCKED: &str = "SELECT count(*) FROM pg_locks WHERE NOT granted";

/// Each worker ends right after it has done a step for the first time.
#[test]
fn each_kind_of_operation_goes_on_after_a_crash_behind_any_step() {
    let newer = std::env::var("VARVE_TEST_OTHER_POSTGRES").expect("./test sets it");
    let source = Source::new("");
    let crashes = vec![("VARVE_TEST_REPEAT_STEPS".into(), "1".into())];
    let cluster =
        Cluster::start_with(&["--postgres-dir", &postgres_dir().display().to_string()], crashes);
    let copy = Source::without_data();
    let data = copy.path("data");

    for command in [
        &["import", &source.admin(), "--project", "dumped", "--dump"][..],
        &["export", "dumped:main", &data],
        &["import", &data, "--project", "copied"],
        &["upgrade", "copied:main", "--to", "18", "--postgres-dir", &newer, "--name", "next"],
    ] {
        let output = cluster.output(command);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
        let all = cluster.json(&["operation", "list"]);
        let last = all.as_array().unwrap().last().unwrap();
        assert!(last["user"].is_null(), "the node starts its workers");
        for step in &last["steps"].as_array().unwrap()[1..] {
            let line = format!("varve: {}\n", step.as_str().unwrap());
            assert_eq!(said.matches(&line).count(), 2, "{said}");
        }
    }

    assert_eq!(cluster.varve(&["psql", "next:main", "--", "-d", "app", "-XAtc", ROWS]), "1");
    assert!(!cluster.dir.join("upgrade-next").exists());
}

#[test]
fn an_export_writes_where_its_command_sees_the_directory() {
    let cluster = Cluster::start(&[]);
    let mount = tempfile::tempdir().unwrap();
    let export = cluster.command(&["export", "main", mount.path().to_str().unwrap()]);

    let mut apart = Command::new("unshare");
    let script = r#"mount -t tmpfs none "$0" && "$@" && test -f "$0/global/pg_control""#;
    apart.args(["--mount", "sh", "-c", script]).arg(mount.path());
    apart.arg(export.get_program()).args(export.get_args());
    apart.envs(export.get_envs().filter_map(|(name, value)| Some((name, value?))));
    assert!(apart.status().unwrap().success());
    assert_eq!(fs::read_dir(&mount).unwrap().count(), 0);
}

#[test]
fn a_key_begins_a_dump_that_outlasts_a_stop_of_the_cluster_and_it_names_no_files() {
    let source = Source::new("max_prepared_transactions = 1");
    source.sql("BEGIN; LOCK t; PREPARE TRANSACTION 'obstacle'");
    let cluster = Cluster::start(&[]);
    let api = cluster.api("/v1/operations", &["test", "--cluster"]);
    let begin = |new| api.call("POST ", new)["id"].as_str().unwrap().to_owned();

    let dir = source.path("other");
    for (kind, subject, parameters) in [
        ("export", &*dir, json!({ "branch": "main" })),
        ("import-files", "new", json!({ "path": dir })),
        ("import-dump-file", "new", json!({ "path": dir })),
        ("upgrade", "new", json!({ "branch": "main", "to": 19, "postgres_dir": dir })),
    ] {
        let id = begin(json!({ "kind": kind, "subject": subject, "parameters": parameters }));
        assert!(cluster.refused(&["operation", "wait", &id]).1.contains("cannot name files"));
    }

    let new =
        json!({ "kind": "import-dump", "subject": "prod", "source": { "url": source.admin() } });
    let id = begin(new.clone());
    source.await_answer(BLOCKED, "1");
    assert_eq!(begin(new), id);
    assert_eq!(api.send(&format!("GET /{id}/worker"), ().into()).unwrap().0, 403);
    assert!(cluster.varve(&["status"]).contains("restoring the dump"));

    cluster.varve(&["down"]);
    source.await_answer(BLOCKED, "0");
    source.sql("ROLLBACK PREPARED 'obstacle'");
    cluster.varve(&["up"]);
    assert_eq!(cluster.json(&["operation", "wait", &id])["state"], "done");
    assert_eq!(cluster.sql("prod:main", ROWS), "1");
}

#[test]
fn a_dump_goes_on_elsewhere_when_its_host_is_lost() {
    let source = Source::new("max_prepared_transactions = 1");
    let mut hosts = Hosts::start_on_loopback(3);
    // Without the key, the source's password cannot go into the catalog.
    hosts.varve(2, &["import", &source.admin(), "--project", "first", "--dump"]);
    hosts.varve(1, &["key", "new-password-key"]);

    source.sql("BEGIN; LOCK t; PREPARE TRANSACTION 'obstacle'");
    hosts.varve(2, &["import", &source.admin(), "--project", "prod", "--dump", "--no-wait"]);
    source.await_answer(BLOCKED, "1");
    let before = hosts.status(1)["operations"][0].clone();

    hosts.kill(2);
    eventually("it has moved", || hosts.status(1)["operations"][0]["node"] != before["node"]);
    source.sql("ROLLBACK PREPARED 'obstacle'");
    hosts.varve(1, &["operation", "wait", before["id"].as_str().unwrap()]);
    assert_eq!(hosts.varve(1, &["psql", "prod:main", "--", "-XAtc", ROWS]), "1");
}

#[test]
fn the_copy_of_a_server_can_be_cancelled_until_it_has_succeeded() {
    let source = Source::new("max_slot_wal_keep_size = 1GB");
    let cluster = Cluster::start(&[]);
    let slots = "SELECT count(*) FROM pg_replication_slots";
    let begin = |rate| {
        let options = ["--project", "prod", "--follow", "--no-wait", "--max-rate", rate];
        cluster.varve(&[&["import", &source.url()][..], &options].concat());
        cluster.json(&["status"])["operations"][0]["id"].as_str().unwrap().to_owned()
    };

    let slow = begin("100kB");
    source.await_answer(slots, "1");
    // The first cancellation dies while it waits for the source.
    let lock = fs::read_to_string(source.path("data/postmaster.pid")).unwrap();
    let postmaster = lock.lines().next().unwrap();
    send_signal(postmaster, libc::SIGSTOP);
    let mut first = cluster.command(&["operation", "cancel", &slow]).spawn().unwrap();
    eventually("it is recorded", || cluster.varve(&["operation", "list"]).contains("cancelled"));
    first.kill().and_then(|()| first.wait()).unwrap();
    cluster.crash("control-plane");
    send_signal(postmaster, libc::SIGCONT);
    assert_eq!(source.sql(slots), "1");
    assert_eq!(cluster.json(&["operation", "cancel", &slow])["state"], "cancelled");
    source.await_answer(slots, "0");
    eventually("its name is free", || !cluster.varve(&["project", "list"]).contains("prod"));

    let fast = begin("8MB");
    assert_eq!(cluster.json(&["operation", "cancel", &slow])["state"], "cancelled");
    assert_eq!(cluster.json(&["operation", "wait", &fast])["state"], "done");
    assert_eq!(cluster.json(&["operation", "cancel", &fast])["state"], "done");
    assert_eq!(cluster.sql("prod:main", ROWS), "1");
}

#[test]
fn an_upgrade_has_the_name_of_its_project_until_it_is_cancelled() {
    let newer = std::env::var("VARVE_TEST_OTHER_POSTGRES").expect("./test sets it");
    let cluster = Cluster::start(&[]);
    let begun = cluster.json(&[
        "upgrade",
        "main",
        "--to",
        "18",
        "--postgres-dir",
        &newer,
        "--name",
        "next",
        "--no-wait",
    ]);

    assert!(cluster.refused(&["project", "create", "next"]).1.contains("another operation"));
    cluster.varve(&["operation", "cancel", begun["id"].as_str().unwrap()]);
    cluster.varve(&["project", "create", "next"]);
}
