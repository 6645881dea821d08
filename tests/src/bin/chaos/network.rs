//! A network of this program's own, in which packets can be lost or delayed. [`put_between_roles`]
//! makes all roles talk over its loopback device, where each listens at ports of its own.
//!
//! Packets are told apart by these ports. A role's own requests to others leave from ephemeral
//! ports, which the rules do not know. So a role that is cut off receives no requests, but still
//! reaches others itself.

use std::collections::BTreeMap;
use std::time::Duration;

use harness::{Cluster, run_network_tool as run};
use tempfile::TempDir;
use tokio::sync::watch;
use wire::nodes::{Node, Nodes};

/// How often the list of safekeepers is polled.
const NODES_INTERVAL: Duration = Duration::from_millis(20);

/// Restarts `cluster` so that its roles reach each other over TCP. They need the directory that is
/// returned.
pub fn put_between_roles(cluster: &Cluster) -> TempDir {
    // Not on the cluster's disk, which could not be unmounted with this program's sockets on it.
    let outside = tempfile::tempdir().expect("a directory");
    let pageserver = cluster.process("pageserver");
    cluster.varve(&["down"]);

    std::fs::create_dir(outside.path().join("sockets")).expect("a directory");
    std::fs::remove_dir_all(cluster.dir.join("sockets")).expect("the cluster's sockets");
    std::os::unix::fs::symlink(outside.path().join("sockets"), cluster.dir.join("sockets"))
        .expect("a link");

    let dir = outside.path().to_owned();
    let never_silent = watch::Sender::new(false);
    let mut aliases = BTreeMap::new();
    let mut alias = move |address: &str| {
        aliases
            .entry(address.to_owned())
            .or_insert_with(|| harness::line(&dir, address, never_silent.subscribe()))
            .clone()
    };
    let [pg, http] = ["listen_pg", "listen_http"]
        .map(|key| alias(pageserver[key].as_str().expect("an address")));

    let nodes =
        Nodes::open(&cluster.dir.join("safekeepers.toml")).expect("where the safekeepers are");
    let list = outside.path().join("safekeepers.toml");
    let setting = format!("safekeepers_file = \"{}\"", list.display());
    let mut write_list = move || {
        let with_aliases = |node: Node| Node {
            listen_pg: alias(&node.listen_pg),
            listen_http: alias(&node.listen_http),
            ..node
        };
        let nodes: Vec<Node> = nodes.all().into_iter().map(with_aliases).collect();
        std::fs::write(list.with_extension("new"), Nodes::to_toml(&nodes))?;
        std::fs::rename(list.with_extension("new"), &list)
    };

    write_list().expect("a file");
    tokio::spawn(async move {
        while write_list().is_ok() {
            tokio::time::sleep(NODES_INTERVAL).await;
        }
    });

    cluster.configure("safekeeper", &setting);
    cluster.configure("pageserver", &setting);
    cluster.configure(
        "compute",
        &format!("{setting}\npageserver = {{ listen_pg = \"{pg}\", listen_http = \"{http}\" }}"),
    );

    // The disk may lose power.
    assert!(
        std::process::Command::new("sync")
            .arg("-f")
            .arg(&cluster.dir)
            .status()
            .expect("sync runs")
            .success()
    );
    outside
}

/// Which way packets get lost.
#[derive(Clone, Copy, Debug)]
pub enum Lost {
    /// What is sent to the ports.
    Requests,
    /// What comes back from there.
    Answers,
    /// Both.
    All,
}

/// Trouble in the network, until it is dropped.
#[must_use]
pub struct Trouble {
    undo: &'static [&'static str],
}

impl Drop for Trouble {
    fn drop(&mut self) {
        if let Err(error) = run(self.undo) {
            eprintln!("the network stays broken: {error}");
        }
    }
}

fn table(name: &str, rules: &str) -> String {
    format!("table inet {name} {{ chain input {{ type filter hook input priority 0; {rules} }}; }}")
}

fn lose(name: &str, ports: &[u16], lost: Lost, which: &str) {
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    let rule = |end: &str| format!("tcp {end} {{ {} }} {which} drop;", ports.join(", "));
    let rules = match lost {
        Lost::Requests => rule("dport"),
        Lost::Answers => rule("sport"),
        Lost::All => rule("dport") + &rule("sport"),
    };

    run(&["nft", &table(name, &rules)]).expect("a rule");
}

/// Loses everything on its way to or from `ports`.
pub fn cut(ports: &[u16], lost: Lost) -> Trouble {
    lose("cut", ports, lost, "");
    Trouble { undo: &["nft", "delete table inet cut"] }
}

/// Loses some packets to and from `ports`.
pub fn thin_out(ports: &[u16], percent: u32) -> Trouble {
    lose("loss", ports, Lost::All, &format!("numgen random mod 100 < {percent}"));
    Trouble { undo: &["nft", "delete table inet loss"] }
}

/// Makes all traffic share a slow line, on which packets wait for each other.
pub fn slow_down(megabits: u32) -> Trouble {
    let rate = format!("{megabits}mbit");
    run(&[
        "tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", &rate, "burst", "128kb",
        "latency", "100ms",
    ])
    .expect("a queue");
    Trouble { undo: &["tc", "qdisc", "del", "dev", "lo", "root"] }
}
