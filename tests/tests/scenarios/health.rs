//! Hosts that are alive and do not serve, and work that is spread over those that do.

use std::fs::File;
use std::time::{Duration, Instant};

use harness::{Cluster, Hosts, eventually, in_own_network, metric, metrics_of, query};

fn has_problem(status: &serde_json::Value, code: &str) -> bool {
    status["problem_details"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|problem| problem["code"] == code)
}

/// Hazard H-N88.
#[test]
fn a_postmaster_that_hangs_is_named_and_replaced() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(harness::AFTER_FAULTS);
    let url = format!("{}?connect_timeout=2", cluster.url("main"));
    let pid = cluster.sql("main", "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1)");
    // SAFETY: a plain system call on a process of this test's cluster.
    unsafe { libc::kill(pid.parse().expect("a process id"), libc::SIGSTOP) };

    eventually("it is named", || has_problem(&cluster.json(&["status"]), "no-answer"));
    eventually("clients get in again", || query(&url, "SELECT 1") == "1");
}

/// A call to a safekeeper times out after 30 s, and a proposer drops a silent one after 15.
#[test]
fn a_safekeeper_that_hangs_delays_nothing_and_two_are_named_soon() {
    let cluster = Cluster::start(&[]);
    let began = Instant::now();
    cluster.signal_all("safekeeper-1", libc::SIGSTOP);
    cluster.varve(&["branch", "create", "dev"]);
    // Commits need the new member as soon as the change has begun.
    cluster.varve(&["safekeeper", "add"]);
    cluster.signal_all("safekeeper-1", libc::SIGCONT);
    assert!(began.elapsed() < Duration::from_secs(25), "{:?}", began.elapsed());

    let compute = cluster.process("endpoint-main");
    let waits = || metric(&metrics_of(&compute), "varve_compute_waiting") == 1;
    let signal = |signal| ["safekeeper-2", "safekeeper-3"].map(|id| cluster.signal_all(id, signal));
    let began = Instant::now();
    signal(libc::SIGSTOP);
    eventually("the compute says that commits wait", waits);
    let noticed_after = began.elapsed();
    signal(libc::SIGCONT);
    assert!(noticed_after < Duration::from_secs(10), "{noticed_after:?}");

    eventually("it says so no more", || !waits());
    cluster.sql("dev", "CREATE TABLE t ()");
}

/// Without its signing key, the node has no token for the compute that it probes.
#[tokio::test(flavor = "multi_thread")]
async fn a_compute_that_refuses_its_probes_is_not_taken_for_hung() {
    let cluster = Cluster::start(&[]);
    // The log must not say that the proxy hangs either.
    cluster.expect_errors(&["cannot read", "a token is needed"]);
    let session = Cluster::connect(&cluster.url("main")).await.expect("a connection");

    let away = cluster.dir.with_file_name("key");
    let key = cluster.dir.join("auth.key");
    std::fs::rename(&key, &away).expect("a key");
    let sleeping = session.batch_execute("SELECT pg_sleep(16)").await;
    std::fs::rename(&away, &key).expect("a key");

    sleeping.expect("the session goes on");
}

#[test]
fn a_role_serves_although_its_log_cannot_be_written() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["no quorum"]);
    cluster.varve(&["down", "safekeeper-1", "safekeeper-2"]);

    let config = cluster.dir.join("safekeeper-1/config.toml");
    let full = File::options().write(true).open("/dev/full").expect("a device");
    let mut command = cluster.command(&["role", "safekeeper", "--config"]);
    let mut safekeeper = command.arg(config).stderr(full).spawn().expect("varve runs");

    let url = cluster.url("main");
    let commit = cluster.command(&["psql", "--", "-c", "CREATE TABLE t ()"]).spawn();
    let mut commit = commit.expect("varve runs");
    eventually("the commit has its majority, or the safekeeper has exited", || {
        [&mut commit, &mut safekeeper].iter_mut().any(|one| matches!(one.try_wait(), Ok(Some(_))))
    });
    let tables = query(&url, "SELECT count(*) FROM pg_tables WHERE tablename = 't'");

    for process in [&mut commit, &mut safekeeper] {
        process.kill().and_then(|()| process.wait()).expect("a process");
    }
    assert_eq!(tables, "1");
}

/// Hazard H-N88.
#[test]
fn work_leaves_a_host_whose_disk_hangs_and_comes_back_on_request() {
    in_own_network(async {
        let hosts = Hosts::start_on_own_disks(3).await;
        for branch in ["a", "b", "c", "d"] {
            hosts.varve(1, &["branch", "create", branch]);
            hosts.varve(1, &["endpoint", "start", branch]);
        }
        let on = |asked, host: usize| {
            hosts
                .varve(asked, &["endpoint", "list"])
                .matches(&format!("running on n{host}"))
                .count()
        };

        let nodes = hosts.status(1)["nodes"].clone();
        let sick = (1..=3).find(|host| nodes[host - 1]["in_control"] == true).expect("control");
        let other = sick % 3 + 1;
        assert!(on(other, sick) > 0);
        let frozen = hosts.freeze_disk(sick);
        let since = Instant::now();
        // This still goes to the sick node.
        assert!(hosts.refused(other, &["endpoint", "start", "a"]).contains("hangs on its disk"));
        eventually("it is named", || has_problem(&hosts.status(other), "disk-hangs"));
        hosts.commit_through(other).await;
        assert!(since.elapsed() < Duration::from_secs(40), "{:?}", since.elapsed());
        eventually("all endpoints have left", || {
            (1..=3).filter(|host| *host != sick).map(|host| on(other, host)).sum::<usize>() == 5
        });

        drop(frozen);
        hosts.await_ready();
        hosts.varve(other, &["node", "rebalance"]);
        let mut loads = [1, 2, 3].map(|host| on(other, host));
        loads.sort_unstable();
        assert_eq!(loads, [1, 2, 2]);
    });
}
