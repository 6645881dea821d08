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

fn refuse_what_would_do_harm(hosts: &Hosts) {
    let nodes = hosts.varve(1, &["node", "list"]);
    let [other, new, file] = [2, 6, 7].map(|host| hosts.dir(host).display().to_string());
    let refuses = |name: &str, store: &str, options: &[&str], words: &str| {
        let join = ["node", "join", name, "--object-store", store, "--address", "127.0.0.9"];
        let refusal = hosts.refused(6, &[&join, options].concat());
        assert!(refusal.contains(words), "{refusal}");
    };

    let store = &hosts.object_store;
    refuses("db-9", store, &["--dir", &other], "belongs to another node");
    refuses("db-9", store, &["--dir", &format!("{other}/..")], "has other files");
    refuses("db-9", &format!("{new}/bucket"), &["--create"], "inside of the node's folder");
    refuses("other-0", store, &["--create"], "the cluster of other nodes");
    refuses("db-0", store, &[], "--replace");
    refuses("db-0", store, &["--replace"], "is running elsewhere");
    fs::write(&file, "cache_mb = 900").expect("a file");
    refuses("db-9", store, &["--settings", &file], "cache_mb");
    assert_eq!(hosts.varve(1, &["node", "list"]), nodes);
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

        let options = |host| if host <= 3 { &["--create"][..] } else { &[] };
        let joining = [4, 1, 2, 3].map(|host| join(&hosts, host, options(host)).spawn().unwrap());
        assert!(joining.map(|mut child| child.wait().unwrap().success()) == [true; 4]);
        let has_roster = |tenant: &fs::DirEntry| {
            fs::read_dir(tenant.path().join("roster")).is_ok_and(|mut all| all.next().is_some())
        };
        let tenants = fs::read_dir(&hosts.object_store).unwrap().flatten().filter(has_roster);
        let [tenant] = Vec::from_iter(tenants.map(|tenant| tenant.path())).try_into().unwrap();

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
        // It starts while the list of nodes cannot be read.
        let (roster, away) = (tenant.join("roster"), hosts.dir(0).with_extension("roster"));
        fs::rename(&roster, &away).unwrap();
        succeeds(join(&hosts, 2, &["--create", "--replace"]));
        boot(&mut hosts, 2);
        eventually("it starts", || hosts.log(2).contains("the last known list of nodes"));
        fs::rename(&away, &roster).unwrap();
        eventually("the drain has ended", || node(&hosts, "db-1")["state"] == "active");

        // A mistyped store makes no second cluster.
        let store = hosts.object_store.clone();
        hosts.object_store += "-typo";
        assert!(!join(&hosts, 2, &["--create"]).status().unwrap().success());
        assert!(!fs::exists(format!("{}/cluster", hosts.object_store)).unwrap());
        hosts.object_store = store;
        refuse_what_would_do_harm(&hosts);

        succeeds(join(&hosts, 5, &[]));
        boot(&mut hosts, 5);
        await_readiness(&hosts, 5).await;
        let before = node(&hosts, "db-4");
        hosts.refused(1, &["node", "shrink", "db", "2"]);
        assert_eq!(node(&hosts, "db-4"), before);
        let refusal = hosts.refused(1, &["node", "shrink", "db", "4", "--check-ready", "1"]);
        assert!(refusal.contains("is not ready"), "{refusal}");
        hosts.varve(1, &["node", "shrink", "db", "4", "--check-ready", "7429"]);
        hosts.await_end(5);
        assert!(node(&hosts, "db-4").is_null() && !node(&hosts, "db-3").is_null());

        succeeds(join(&hosts, 5, &[]));
        boot(&mut hosts, 5);
        await_readiness(&hosts, 5).await;
        assert_ne!(node(&hosts, "db-4")["node_id"], before["node_id"]);
        assert_eq!(hosts.varve(5, &["psql", "-XAtc", "TABLE t"]), "7");
    });
}
