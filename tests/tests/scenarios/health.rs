//! Hosts that are alive and do not serve, and work that is spread over those that do.

use std::time::{Duration, Instant};

use harness::{Cluster, Hosts, eventually, in_own_network, query};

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
    let url = format!("{}?connect_timeout=2", cluster.url("main"));
    let pid = cluster.sql("main", "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1)");
    // SAFETY: a plain system call on a process of this test's cluster.
    unsafe { libc::kill(pid.parse().expect("a process id"), libc::SIGSTOP) };

    eventually("it is named", || has_problem(&cluster.json(&["status"]), "no-answer"));
    eventually("clients get in again", || query(&url, "SELECT 1") == "1");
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

        let sick = hosts.host_of("endpoint-main");
        let other = sick % 3 + 1;
        let frozen = hosts.freeze_disk(sick);
        let since = Instant::now();
        eventually("it is named", || has_problem(&hosts.status(other), "disk-hangs"));
        hosts.commit_through(other).await;
        assert!(since.elapsed() < Duration::from_secs(40), "{:?}", since.elapsed());
        eventually("all endpoints have left", || {
            (1..=3).filter(|host| *host != sick).map(|host| on(other, host)).sum::<usize>() == 5
        });

        drop(frozen);
        hosts.await_ready();
        hosts.varve(other, &["node", "rebalance"]);
        assert_eq!(on(other, sick), 2);
    });
}
