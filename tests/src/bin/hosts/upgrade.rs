//! A cluster of an earlier version is upgraded node by node under load.

use std::path::PathBuf;

use harness::{Hosts, eventually, varve_binary};

/// Begins with the `earlier` program on all hosts.
pub async fn run(earlier: PathBuf) {
    let mut hosts = Hosts::start_with_program(3, earlier);
    let ledger = crate::start_load(&hosts, 3).await;
    hosts.program = varve_binary();

    for host in 1..=3 {
        assert!(hosts.end(host, libc::SIGTERM).success());
        hosts.boot(host);
        hosts.await_ready();
        ledger.progress(100).await;

        let project = format!("shop{host}");
        hosts.varve(host, &["project", "create", &project]);
        assert_eq!(
            hosts.varve(host, &["psql", &format!("{project}:main"), "-XAtc", "SELECT 7"]),
            "7"
        );
    }

    let way = hosts.way("main", &hosts.password).verifying(&hosts.authority_file());
    for host in 1..=3 {
        let way = way.at(&hosts.address(host));
        eventually("the proxy leads to main", || way.psql("SELECT 7").as_deref() == Ok("7"));
    }
    ledger.check(&hosts.url(1)).await;
    println!("ok");
}
