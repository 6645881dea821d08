//! Installs, upgrades and scales the Helm chart under load: `cargo xtask kubernetes`, as root.
//!
//! The API server, the controllers, the scheduler and Helm are the real ones. No container engine
//! is needed: [`kubelet`] runs the pods' commands as processes, each in a network of its own.

mod api;

mod container;
mod network;

mod kubelet;

mod release;

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bucket::testing::Weed;
use clap::Parser;
use harness::{Ledger, OUTSIDE, in_own_network, tool_with_tls};
use reqwest::Method;
use serde_json::json;
use tokio::runtime::Handle;

use crate::api::{Api, items, text};
use crate::kubelet::Kubelet;
use crate::release::Release;

/// Delay between two transactions of one client. All pods share this machine's cores.
const CLIENT_DELAY: Duration = Duration::from_millis(20);
/// Longest time without a commit while a majority runs. A lost quorum would take longer.
const STALL_MAX: Duration = Duration::from_secs(15);

#[derive(Parser)]
struct Arguments {
    /// What `vendor/kubernetes/install` has printed.
    programs: PathBuf,
}

/// Ends the kubelet when the test does, also by a panic.
struct Ending<'a>(&'a Kubelet);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.is_ending.store(true, Ordering::Relaxed);
    }
}

fn main() {
    let programs = Arguments::parse().programs;
    let dir = tempfile::Builder::new().prefix("varve-test-").tempdir().expect("a directory").keep();
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700)).expect("a mode");
    println!("if it fails, all logs stay in {}", dir.display());

    let scratch = dir.clone();
    in_own_network(async move {
        network::make_bridge();
        let weed = Weed::start_at(OUTSIDE).await;
        let run = move || {
            let kubelet = Kubelet::new(Api::start(&programs, &scratch));
            for port in [5432, 7430] {
                tokio::spawn(network::forward(port, kubelet.backends.clone()));
            }
            std::thread::scope(|scope| {
                let _ending = Ending(&kubelet);
                scope.spawn(|| kubelet.run());
                with_fuse(&Release::prepare(&kubelet, &weed, "usual", "privileged"));
                without_privileges(&Release::prepare(&kubelet, &weed, "strict", "restricted"));
            });
        };
        tokio::task::spawn_blocking(run).await.expect("the test passes");
    });
    std::fs::remove_dir_all(dir).expect("the directory");
    println!("ok");
}

fn with_fuse(release: &Release) {
    let runtime = Handle::current();
    release.step("install", || release.install(&[]));
    check_installation(release);

    let url = release.varve(&["connection-string"]).replace(&release.host(), "127.0.0.1");
    let ledger =
        runtime.block_on(Ledger::start_persistent(std::slice::from_ref(&url), 2, CLIENT_DELAY));
    let with_outage = |name: &str, change: &dyn Fn()| {
        let outage = release.step_under_load(name, &ledger, change);
        runtime.block_on(ledger.progress(50));
        outage
    };
    let under_load = |name: &str, change: &dyn Fn()| assert!(with_outage(name, change) < STALL_MAX);

    let nodes = release.nodes();
    under_load("replace all pods, one after the other", &|| {
        release.upgrade("storage.settings=cache_mib = 900,compute.settings=cache_mib = 900");
    });
    assert_eq!(release.nodes(), nodes, "each node has its number, and is no longer drained");
    assert_eq!(release.take_warnings(), [""; 0]);

    under_load("scale up", &|| release.upgrade("storage.replicas=5,compute.replicas=3"));
    release.await_members(5, 8);
    under_load("scale down", &|| release.upgrade("storage.replicas=3,compute.replicas=2"));
    assert_eq!(release.nodes(), nodes);
    under_load("scale up, on the volume of a removed node", &|| {
        release.upgrade("storage.replicas=4");
    });
    release.await_members(4, 6);
    under_load("roll that back", &|| release.helm(&["rollback", "db"]));
    assert_eq!(release.nodes(), nodes);

    under_load("evict a pod, and lose its volume", &|| evict_and_lose_volume(release));
    with_outage("kill all pods at once", &|| {
        release.kubectl(&["delete", "pods", "--all", "--force"]);
        release.await_pods();
    });
    with_outage("uninstall, and install again", &|| {
        release.helm(&["uninstall", "db", "--cascade", "foreground"]);
        release.install(&[]);
    });
    assert_eq!(release.nodes(), nodes);
    runtime.block_on(ledger.check(&url));
    release.helm(&["uninstall", "db", "--cascade", "foreground"]);
}

/// Hazard H-V16.
fn check_installation(release: &Release) {
    let (api, mut zones) = (&release.kubelet.api, BTreeSet::new());
    for pod in release.pods() {
        let (spec, name) = (&pod["spec"], text(&pod["metadata"]["name"]));
        let is_compute = name.contains("compute");
        assert_eq!(spec["containers"][0]["securityContext"]["privileged"] == true, is_compute);
        assert!(
            items(&spec["volumes"]).iter().all(|volume| volume["projected"].is_null()),
            "{pod}"
        );

        let machine = api.get(&format!("/api/v1/nodes/{}", text(&spec["nodeName"])));
        let zone = machine["metadata"]["labels"]["topology.kubernetes.io/zone"].to_string();
        assert!(zones.insert((is_compute, zone)), "{name} shares its zone");

        let address =
            format!("{}:7432", text(&pod["status"]["podIP"])).parse().expect("an address");
        assert!(TcpStream::connect_timeout(&address, Duration::from_millis(300)).is_err());
    }

    // A client verifies the Service's name.
    release.varve(&["project", "create", "shop"]);
    let (url, authority) = (release.varve(&["connection-string", "shop:main"]), api.dir.join("ca"));
    assert!(url.contains(&format!("@{}:7430/", release.host())), "{url}");
    std::fs::write(&authority, release.varve(&["ca"])).expect("a file");
    let options =
        format!("hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert={}", authority.display());
    let output =
        tool_with_tls("psql").args([&format!("{url}&{options}"), "-XAtc", "SELECT 7"]).output();
    assert_eq!(output.as_ref().expect("psql runs").stdout, b"7\n", "{output:?}");
    assert_eq!(release.json(&["status"])["problems"], json!([]));
}

fn evict_and_lose_volume(release: &Release) {
    let evict = |pod: &str| {
        let path = format!("/api/v1/namespaces/{}/pods/{pod}/eviction", release.namespace);
        let metadata = json!({ "name": pod });
        let body = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata });
        release.kubelet.api.call(Method::POST, &path, Some(body)).is_some()
    };
    // The claim goes with its pod, and the next pod gets an empty volume.
    release.kubectl(&["delete", "pvc", "data-db-varve-storage-1", "--wait=false"]);
    assert!(evict("db-varve-storage-1"));
    assert!(!evict("db-varve-storage-2"), "the budget allows one");
    release.await_refused_upgrade();
    release.await_pods();
    release.await_members(3, 5);
}

/// The namespace admits only pods that meet the strictest Pod Security Standard.
fn without_privileges(release: &Release) {
    release.step("install without privileges", || {
        release.install(&["--set", "compute.fuse=false,compute.replicas=1"]);
    });
    assert_eq!(release.varve(&["psql", "-XAtc", "SELECT 7"]), "7");
    release.await_members(3, 4);
}
