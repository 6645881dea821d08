//! A cluster of an earlier version is upgraded node by node under load.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use harness::{Hosts, eventually, varve_binary};

/// Begins with the `earlier` program on all hosts.
pub async fn run(earlier: PathBuf) {
    let help = Command::new(&earlier).args(["project", "--help"]).output();
    let knows_projects = help.expect("the earlier program runs").status.success();
    let mut hosts = Hosts::start_with_program(3, earlier.clone());
    let ledger = crate::start_load(&hosts, 3).await;
    hosts.program = varve_binary();

    for host in 1..=3 {
        if host > 1 && !knows_projects {
            let refusal = hosts.refused(1, &["project", "create", "shop"]);
            println!("with {} new nodes: {}", host - 1, refusal.trim_end());
        }
        assert!(hosts.end(host, libc::SIGTERM).success());
        hosts.boot(host);
        hosts.await_ready();
        ledger.progress(100).await;
    }

    let way = hosts.way("main", &hosts.password).verifying(&hosts.authority_file());
    for host in 1..=3 {
        let way = way.at(&hosts.address(host));
        eventually("the proxy leads to main", || way.psql("SELECT 7").as_deref() == Ok("7"));
    }
    if !knows_projects {
        fall_back(&mut hosts, earlier).await;
    }
    ledger.check(&hosts.url(1)).await;
    println!("ok");
}

/// Hazard H-V2: a node of the `earlier` program, which knows no projects, never gets one's work.
async fn fall_back(hosts: &mut Hosts, earlier: PathBuf) {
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
}
