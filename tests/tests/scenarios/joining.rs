//! Nodes that an orchestrator starts: they join by themselves, again and again.
//! `cargo xtask kubernetes` does the same through the Helm chart.

use std::fs;
use std::process::{Command, Stdio};

use harness::{Hosts, eventually, in_own_network};
use serde_json::Value;

/// The command that runs before each start of a host's node.
fn join(hosts: &Hosts, host: usize, options: &[&str]) -> Command {
    let (address, settings) = (hosts.address(host), hosts.dir(host).with_extension("settings"));
    let lines = format!("monitoring_address = '{address}:7429'\npublic_host = 'db.test'");
    fs::write(&settings, lines).expect("a file");

    let roles = if host <= 3 { "safekeeper,pageserver,control" } else { "compute,proxy" };
    let name = format!("db-{}", host - 1);
    let mut command = hosts.command(host, &["node", "join", &name, "--roles", roles]);
    command.args(["--object-store", &hosts.object_store, "--address", &address]).args(options);
    command.arg("--settings").arg(settings).stdout(Stdio::null());
    command
}

fn boot(hosts: &mut Hosts, host: usize) {
    fs::copy(hosts.dir(host).join("node.toml"), hosts.config_file(host)).expect("its file");
    hosts.boot(host);
}

async fn await_readiness(hosts: &Hosts, host: usize) {
    let (client, url) = (reqwest::Client::builder().no_proxy(), hosts.address(host));
    let request = client.build().expect("a client").get(format!("http://{url}:7429/readyz"));
    let asking = async {
        while !request
            .try_clone()
            .expect("no body")
            .send()
            .await
            .is_ok_and(|answer| answer.status() == 200)
        {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(harness::TIMEOUT, asking).await.expect("the node gets ready");
}

/// Hazard H-V16.
#[test]
fn nodes_join_in_any_order_and_as_often_as_they_start() {
    in_own_network(async {
        let mut hosts = Hosts::without_nodes();
        let succeeds = |mut command: Command| assert!(command.status().unwrap().success());
        let node = |hosts: &Hosts, name: &str| {
            let all: Vec<Value> =
                serde_json::from_str(&hosts.varve(1, &["node", "list", "--json"])).unwrap();
            all.into_iter().find(|node| node["name"] == name).unwrap_or_default()
        };

        hosts.varve(0, &["node", "shrink", "db", "3", "--object-store", &hosts.object_store]);
        let options = |host| if host <= 3 { &["--create"][..] } else { &[] };
        let joining = [4, 1, 2, 3].map(|host| join(&hosts, host, options(host)).spawn().unwrap());
        assert!(joining.map(|mut child| child.wait().unwrap().success()) == [true; 4]);
        let has_roster = |tenant: &fs::DirEntry| {
            fs::read_dir(tenant.path().join("roster")).is_ok_and(|mut all| all.next().is_some())
        };
        let tenants = fs::read_dir(&hosts.object_store).unwrap().flatten().filter(has_roster);
        assert_eq!(tenants.count(), 1);

        // No node can run the endpoint of main.
        (1..=3).for_each(|host| boot(&mut hosts, host));
        await_readiness(&hosts, 1).await;
        assert!(!hosts.log(1).lines().any(|line| line == "ready"));
        let version = hosts.varve(0, &["--version"]);
        assert_eq!(version.strip_prefix("varve "), node(&hosts, "db-0")["version"].as_str());

        boot(&mut hosts, 4);
        await_readiness(&hosts, 4).await;
        let url = hosts.varve(4, &["connection-string"]).replace("db.test", &hosts.address(4));
        harness::postgres_tool("psql", &[&url, "-Xwqc", "CREATE TABLE t AS SELECT 7"]);

        hosts.varve(2, &["node", "drain", "db-1", "--until-restart"]);
        assert!(hosts.end(2, libc::SIGTERM).success());
        succeeds(join(&hosts, 2, &["--create", "--replace"]));
        boot(&mut hosts, 2);
        eventually("the drain has ended", || node(&hosts, "db-1")["state"] == "active");

        // A mistyped store makes no second cluster, and the folder of another node stays whole.
        let store = hosts.object_store.clone();
        hosts.object_store += "-typo";
        succeeds(join(&hosts, 2, &["--create"]));
        assert!(!fs::exists(format!("{}/cluster", hosts.object_store)).unwrap());
        hosts.object_store = store;
        let foreign = join(&hosts, 5, &["--dir", &hosts.dir(2).display().to_string()]).output();
        assert!(String::from_utf8_lossy(&foreign.unwrap().stderr).contains("belongs to another"));

        succeeds(join(&hosts, 5, &[]));
        boot(&mut hosts, 5);
        await_readiness(&hosts, 5).await;
        let before = node(&hosts, "db-4");
        hosts.varve(1, &["node", "shrink", "db", "4"]);
        hosts.await_end(5);
        assert!(node(&hosts, "db-4").is_null() && !node(&hosts, "db-3").is_null());

        succeeds(join(&hosts, 5, &[]));
        boot(&mut hosts, 5);
        await_readiness(&hosts, 5).await;
        assert_ne!(node(&hosts, "db-4")["node_id"], before["node_id"]);
        assert_eq!(hosts.varve(5, &["psql", "-XAtc", "TABLE t"]), "7");
    });
}
