//! A cluster of an earlier version is upgraded node by node, and one node falls back afterwards.

use std::path::PathBuf;
use std::time::Duration;

use harness::{Hosts, eventually, varve_binary};

/// Hazard H-V2: a node of the `earlier` program, which knows no projects, never gets one's work.
pub async fn run(earlier: PathBuf) {
    let mut hosts = Hosts::start_with_program(3, earlier.clone());
    let ledger = crate::start_load(&hosts, 3).await;
    hosts.program = varve_binary();

    for host in 1..=3 {
        if host > 1 {
            let refusal = hosts.refused(1, &["project", "create", "shop"]);
            println!("with {} new nodes: {}", host - 1, refusal.trim_end());
        }
        assert!(hosts.end(host, libc::SIGTERM).success());
        hosts.boot(host);
        hosts.await_ready();
        ledger.progress(100).await;
    }

    hosts.varve(1, &["project", "create", "shop"]);
    hosts.varve(1, &["psql", "shop:main", "-c", "CREATE TABLE t AS SELECT 7"]);
    let home = hosts.host_of("endpoint-shop%3Amain");
    let other = home % 3 + 1;
    hosts.kill(home);
    hosts.boot_with(home, earlier);
    eventually("the project serves on a new node", || {
        hosts.output(other, &["psql", "shop:main", "-XAtc", "TABLE t"]).stdout == b"7\n"
    });
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_ne!(hosts.host_of("endpoint-shop%3Amain"), home);

    hosts.kill(home);
    hosts.boot(home);
    hosts.await_ready();
    assert_eq!(hosts.varve(home, &["psql", "shop:main", "-XAtc", "TABLE t"]), "7");
    ledger.check(&hosts.url(1)).await;
    println!("ok");
}
