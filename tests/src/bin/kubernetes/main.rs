//! Installs, upgrades and scales the Helm chart under load: `cargo xtask kubernetes`, as root.
//!
//! The API server, the controllers, the scheduler and Helm are the real ones. No container engine
//! is needed: [`kubelet`] runs the pods' commands as processes, each in a network of its own.

mod api;

mod container;
mod network;

mod probes;

mod kubelet;

mod release;

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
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
use crate::release::{CHART, Release, await_that};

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
                let [usual, second] = ["usual", "second"]
                    .map(|namespace| Release::prepare(&kubelet, &weed, namespace, "privileged"));
                with_fuse(&usual, &second);
                without_privileges(&Release::prepare(&kubelet, &weed, "strict", "restricted"));
            });
        };
        tokio::task::spawn_blocking(run).await.expect("the test passes");
    });
    std::fs::remove_dir_all(dir).expect("the directory");
    println!("ok");
}

fn with_fuse(release: &Release, second: &Release) {
    let runtime = Handle::current();
    release.step("install", || release.install(&[]));
    check_installation(release);
    check_network_policy(release);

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
    under_load("let a node hang", &|| let_hang(release));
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
    release.step("install a second release with the same prefix", || keep_out(release, second));
    release.helm(&["uninstall", "db", "--cascade", "foreground"]);
}

/// Hazard H-V16.
fn check_installation(release: &Release) {
    let api = &release.kubelet.api;
    let mut zones = BTreeSet::new();
    for pod in release.pods() {
        let spec = &pod["spec"];
        let name = text(&pod["metadata"]["name"]);
        let is_compute = name.contains("compute");
        assert_eq!(spec["containers"][0]["securityContext"]["privileged"] == true, is_compute);
        assert!(
            items(&spec["volumes"]).iter().all(|volume| volume["projected"].is_null()),
            "{pod}"
        );

        let machine = api.get(&format!("/api/v1/nodes/{}", text(&spec["nodeName"])));
        let zone = machine["metadata"]["labels"]["topology.kubernetes.io/zone"].to_string();
        assert!(zones.insert((is_compute, zone)), "{name} shares its zone");
    }

    // A client verifies the Service's name.
    release.varve(&["project", "create", "shop"]);
    let authority = api.dir.join("ca");
    std::fs::write(&authority, release.varve(&["ca"])).expect("a file");
    connect_verifying(release, &release.host(), &authority);
    assert_eq!(release.json(&["status"])["problems"], json!([]));
}

/// Connects to the project `shop` through the Service, which must be `host` by this `authority`.
fn connect_verifying(release: &Release, host: &str, authority: &Path) {
    let url = release.varve(&["connection-string", "shop:main"]);
    assert!(url.contains(&format!("@{host}:7430/")), "{url}");
    let options =
        format!("hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert={}", authority.display());
    let output =
        tool_with_tls("psql").args([&format!("{url}&{options}"), "-XAtc", "SELECT 7"]).output();
    assert_eq!(output.as_ref().expect("psql runs").stdout, b"7\n", "{output:?}");
}

/// Other pods reach what is for clients and the metrics. Other machines reach only the first.
fn check_network_policy(release: &Release) {
    let pods = release.pods();
    let compute = pods.iter().find(|pod| pod["metadata"]["name"] == "db-varve-compute-0");
    let address = text(&compute.expect("a pod")["status"]["podIP"]);
    let open_ports = || {
        let is_open = |port: &u16| {
            let address = format!("{address}:{port}").parse().expect("an address");
            TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()
        };
        Vec::from_iter([7429, 7430, 7431, 7432].into_iter().filter(is_open))
    };
    assert_eq!(open_ports(), [7430, 7431]);

    let context = json!({ "runAsUser": 10_001, "runAsGroup": 10_001 });
    let container = json!({
        "name": "app", "image": "varve", "args": ["--version"], "securityContext": context,
    });
    let spec = json!({
        "containers": [container], "restartPolicy": "Never", "automountServiceAccountToken": false,
    });
    let labels =
        json!({ "app.kubernetes.io/name": "varve", "app.kubernetes.io/instance": "other" });
    let pod = json!({ "metadata": { "name": "app", "labels": labels }, "spec": spec });
    let path = format!("/api/v1/namespaces/{}/pods", release.namespace);
    release.kubelet.api.call(Method::POST, &path, Some(pod)).expect("a pod");

    await_that("the pod has a network", || release.kubelet.network_of("app").is_some());
    let network = release.kubelet.network_of("app").expect("a network");
    assert_eq!(network.within(open_ports), [7429, 7430, 7431]);
    release.kubectl(&["delete", "pod", "app"]);
}

/// Only the liveness probe ends a node that hangs.
fn let_hang(release: &Release) {
    let pod = "db-varve-storage-2";
    let mut freeze = release.kubelet.exec(pod, &["pkill", "-STOP", "--parent", "1"]);
    assert!(freeze.status().expect("nsenter runs").success());
    let warning = format!("{pod}: its livenessProbe has failed");
    await_that("the probe has failed", || release.take_warnings().contains(&warning));
    release.await_pods();
    release.await_members(3, 5);
}

/// The `second` release has the same name and more pods. None of them gets into the cluster.
fn keep_out(release: &Release, second: &Release) {
    let nodes = release.nodes();
    let api = &release.kubelet.api;
    second.install_at(release.namespace, "storage.replicas=4,compute.replicas=3");
    for pod in ["db-varve-storage-3", "db-varve-compute-2"] {
        await_that("the pod waits", || {
            let log = std::fs::read_to_string(api.dir.join(format!("{pod}.log")));
            log.is_ok_and(|log| {
                log.contains("has a node at db-varve-storage-0.db-varve-nodes.second")
            })
        });
    }
    let shrink = ["-n", second.namespace, "upgrade", "db", CHART, "--reuse-values", "--set"];
    let shrunk =
        api.output("helm", &[&shrink[..], &["storage.replicas=3,compute.replicas=1"]].concat());
    assert!(String::from_utf8_lossy(&shrunk.stderr).contains("pre-upgrade hooks failed"));
    second.helm(&["uninstall", "db", "--cascade", "foreground"]);
    assert_eq!(release.nodes(), nodes);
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
    let [key, certificate] =
        ["tls.key", "tls.crt"].map(|name| release.kubelet.api.dir.join(name).display().to_string());
    let options = "req -x509 -newkey rsa:2048 -nodes -subj /CN=db.test -addext \
                   subjectAltName=DNS:db.test";
    let mut openssl = Command::new("openssl");
    openssl.args(options.split(' ')).args(["-keyout", &key, "-out", &certificate]);
    assert!(openssl.output().expect("openssl runs").status.success());
    release.kubectl(&["create", "secret", "tls", "own", "--key", &key, "--cert", &certificate]);

    let values = "compute.fuse=false,compute.replicas=1,tlsSecret=own,publicHost=db.test";
    assert!(release.is_refused(&format!("{values}:7430")) && !release.is_refused(values));
    release.step("install without privileges", || release.install(&["--set", values]));
    assert_eq!(release.varve(&["psql", "-XAtc", "SELECT 7"]), "7");
    release.await_members(3, 4);

    let made = release.json(&["project", "create", "shop", "--sleep-after", "1min"]);
    assert!(made["warnings"].to_string().contains("without FUSE"), "{made}");
    connect_verifying(release, "db.test", Path::new(&certificate));
}
