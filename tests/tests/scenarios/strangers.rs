//! What other programs on the same machine can hear and see of a cluster.

use std::process::Command;

use harness::{Cluster, eventually, in_own_network, query, run_network_tool};

/// H-V1: another program may be listening on any port, so no process of Varve's connects to one.
#[test]
fn no_token_is_sent_to_a_port() {
    in_own_network(async {
        let cluster = Cluster::start(&[]);
        let replica = cluster.start_replica();
        let port = |id: &str| {
            cluster.process(id)["listen_pg"]
                .as_str()
                .and_then(|address| address.rsplit(':').next())
                .map(str::to_owned)
        };
        let postgres_ports =
            ["endpoint-main", "replica-main"].map(|id| port(id).expect("a port")).join(", ");
        cluster.varve(&["down"]);

        let rule = format!(
            "tcp flags syn tcp dport != {{ {postgres_ports} }} tcp sport != {{ {postgres_ports} \
             }} counter drop"
        );
        let table = format!(
            "table inet ports {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
        );
        run_network_tool(&["nft", &table]).expect("a rule");

        // Between them, these make every process call every other.
        cluster.varve(&["up"]);
        cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS i");
        let lsn = cluster.varve(&["lsn"]);
        cluster.varve(&["safekeeper", "add"]);
        cluster.crash("pageserver");
        cluster.sql("main", "INSERT INTO t VALUES (2)");
        eventually("the replica follows", || query(&replica, "SELECT sum(i) FROM t") == "3");
        cluster.varve(&["branch", "restore", "main", "--at", &lsn]);
        assert_eq!(cluster.sql("main", "SELECT sum(i) FROM t"), "1");

        let listed = Command::new("nft")
            .args(["list", "table", "inet", "ports"])
            .output()
            .expect("nft runs");
        let listed = String::from_utf8_lossy(&listed.stdout);
        assert!(listed.contains("counter packets 0 "), "{listed}");
    });
}

#[test]
fn top_shows_each_role_by_its_name() {
    let cluster = Cluster::start(&[]);
    let name = |id: &str| {
        std::fs::read_to_string(format!("/proc/{}/comm", cluster.process(id)["pid"]))
            .expect("a process")
    };
    let names = ["control-plane", "safekeeper-1", "pageserver", "endpoint-main"].map(name);

    assert_eq!(
        names,
        ["varve-control-p\n", "varve-safekeepe\n", "varve-pageserve\n", "varve-compute\n"]
    );
}
