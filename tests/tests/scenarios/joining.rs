//! Nodes that an orchestrator starts: they join by themselves, again and again.
//! `cargo xtask kubernetes` does the same through the Helm chart.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use harness::{Hosts, eventually, in_own_network};
use serde_json::Value;

/// The command that runs before each start of a host's node.
fn join(hosts: &Hosts, host: usize, options: &[&str]) -> Command {
    join_as(hosts, host, host - 1, options)
}

/// The same for the node `db-NUMBER`.
fn join_as(hosts: &Hosts, host: usize, number: usize, options: &[&str]) -> Command {
    let address = hosts.address(host);
    let settings = hosts.dir(host).with_extension("settings");
    let lines = format!("monitoring_address = '{address}:7429'\npublic_host = 'db.test'");
    fs::write(&settings, lines).expect("a file");

    let roles = if number < 3 { "safekeeper,pageserver,control" } else { "compute,proxy" };
    let name = format!("db-{number}");
    let mut command = hosts.command(host, &["node", "join", &name, "--roles", roles]);
    command.args(["--object-store", &hosts.object_store, "--address", &address]).args(options);
    command.arg("--settings").arg(settings).stdout(Stdio::null());
    command
}

/// Lets the hosts from `first` on join as three storage nodes and one compute node.
fn join_at_once(hosts: &Hosts, first: usize, options: &[&str]) {
    let joining = [3, 2, 1, 0].map(|number| {
        let mut command = join_as(hosts, first + number, number, options);
        command.args(["--after", &hosts.address(first)]).args((number < 3).then_some("--create"));
        command.spawn().expect("varve runs")
    });
    assert!(joining.map(|mut child| child.wait().expect("a child").success()) == [true; 4]);
}

fn boot(hosts: &mut Hosts, host: usize) {
    fs::copy(hosts.dir(host).join("node.toml"), hosts.config_file(host)).expect("its file");
    hosts.boot(host);
}

async fn await_readiness(hosts: &Hosts, host: usize) {
    let client = reqwest::Client::builder().no_proxy();
    let url = hosts.address(host);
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
    refuses("db-0", store, &["--replace"], "stop it before you replace it");
    fs::write(&file, "cache_mb = 900").expect("a file");
    refuses("db-9", store, &["--settings", &file], "n7, line 1: unknown field `cache_mb`");
    let shrink = ["node", "shrink", "db", "3", "--only-with", "127.0.0.9"];
    assert!(hosts.refused(1, &shrink).contains("another installation's"));
    assert!(hosts.refused(1, &["key", "new-password-key"]).contains("is not lost"));

    let saved_key = hosts.dir(6).join("password.key");
    fs::write(&saved_key, "7".repeat(64)).expect("a file");
    await_other_installation(hosts, 6);
    assert!(saved_key.exists());
    assert_eq!(hosts.varve(1, &["node", "list"]), nodes);
}

/// Lets a host wait for a first node that this cluster lacks, and ends that command.
fn await_other_installation(hosts: &Hosts, host: usize) {
    let mut stranger = join(hosts, host, &["--after", "127.0.0.9"]);
    let mut stranger = stranger.stderr(Stdio::piped()).spawn().expect("varve runs");
    let said = BufReader::new(stranger.stderr.take().expect("a pipe")).lines().next();
    stranger.kill().and_then(|()| stranger.wait()).expect("a child");
    assert!(format!("{said:?}").contains("has a node at 127.0.0.9"), "{said:?}");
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

        join_at_once(&hosts, 1, &[]);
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

        // The node does not live to read the drain.
        assert!(hosts.end(2, libc::SIGTERM).success());
        hosts.varve(2, &["node", "drain", "db-1", "--until-restart"]);
        // It starts while the list of nodes cannot be read.
        let away = hosts.dir(0).with_extension("roster");
        let roster = tenant.join("roster");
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

        await_other_installation(&hosts, 5);
        assert!(hosts.dir(5).join("node.key").exists());
        succeeds(join(&hosts, 5, &[]));
        assert!(!hosts.dir(5).join("node.key").exists());
        boot(&mut hosts, 5);
        await_readiness(&hosts, 5).await;
        assert_ne!(node(&hosts, "db-4")["node_id"], before["node_id"]);
        assert_eq!(hosts.varve(5, &["psql", "-XAtc", "TABLE t"]), "7");
    });
}

/// Hazard H-V16.
#[test]
fn new_hosts_at_other_addresses_replace_all_nodes_and_make_a_new_password_key() {
    in_own_network(async {
        let mut hosts = Hosts::without_nodes();
        join_at_once(&hosts, 1, &[]);
        (1..=4).for_each(|host| boot(&mut hosts, host));
        await_readiness(&hosts, 4).await;
        let old_url = hosts.varve(4, &["connection-string"]);
        for host in [4, 3, 2, 1] {
            hosts.signal_node(host, libc::SIGTERM);
        }
        (1..=4).for_each(|host| _ = hosts.await_end(host));

        join_at_once(&hosts, 5, &["--replace"]);
        (5..=8).for_each(|host| boot(&mut hosts, host));
        eventually("the quorum is made anew", || {
            hosts.output(5, &["safekeeper", "recover"]).status.success()
        });
        await_readiness(&hosts, 8).await;

        let with_password = |name: &str| {
            let made = hosts.varve(5, &["project", "create", name, "--json"]);
            let made: Value = serde_json::from_str(&made).unwrap();
            let url = hosts.varve(8, &["connection-string", &format!("{name}:main")]);
            url.contains(made["password"].as_str().unwrap())
        };
        assert!(!with_password("before"));
        assert!(
            String::from_utf8_lossy(&hosts.output(6, &["doctor"]).stdout)
                .contains("new-password-key")
        );
        hosts.varve(6, &["key", "new-password-key"]);
        eventually("all nodes have the key", || {
            (5..=8).all(|host| hosts.dir(host).join("password.key").exists())
        });
        assert!(with_password("after"));
        assert!(hosts.varve(8, &["connection-string"]).starts_with("postgresql://postgres@"));
        assert_eq!(harness::query(&old_url.replace("db.test", &hosts.address(8)), "SELECT 7"), "7");

        hosts.varve(8, &["role", "reset-password", "postgres"]);
        let url = hosts.varve(8, &["connection-string"]).replace("db.test", &hosts.address(8));
        assert_eq!(harness::query(&url, "SELECT 8"), "8");
    });
}
