//! What DNS, kube-proxy and a network plugin would do, from the objects that they would read.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use harness::{Namespace, OUTSIDE, run_network_tool};
use rand::seq::IndexedRandom as _;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use crate::api::{Api, items, text};

/// The addresses that pods get.
const PODS: &str = "10.74.0.1-10.74.0.253";
/// `/etc/hosts` is overwritten in place with this many bytes, so that no reader finds it empty.
const HOSTS_BYTES: usize = 4096;

/// The pods to which the Service for clients leads now.
pub type Backends = Arc<Mutex<Vec<String>>>;

/// Makes the bridge into which pods are plugged.
pub fn make_bridge() {
    let bridge = "ip link add lan up address 02:00:00:00:00:fe type bridge".to_owned();
    for command in [bridge, format!("ip address add {OUTSIDE}/24 dev lan")] {
        run_network_tool(&Vec::from_iter(command.split(' '))).expect("a bridge");
    }
}

/// Gives the ready addresses of all Services to `/etc/hosts` and to `backends`.
pub fn publish(api: &Api, hosts_file: &Path, backends: &Backends) {
    let (mut hosts, mut ready) = ("127.0.0.1 localhost\n".to_owned(), Vec::new());
    for slice in api.list("/apis/discovery.k8s.io/v1/endpointslices") {
        let service = text(&slice["metadata"]["labels"]["kubernetes.io/service-name"]);
        let domain =
            format!("{service}.{}.svc.cluster.local", text(&slice["metadata"]["namespace"]));
        let is_ready = |endpoint: &&Value| endpoint["conditions"]["ready"] == true;
        for endpoint in items(&slice["endpoints"]).iter().filter(is_ready) {
            let address = text(&endpoint["addresses"][0]);
            if let Some(name) = endpoint["hostname"].as_str() {
                hosts += &format!("{address} {name}.{domain}\n");
            } else if endpoint["targetRef"].is_object() {
                hosts += &format!("{address} {domain}\n");
                ready.push(address.to_owned());
            }
        }
    }

    let file = File::options().write(true).open(hosts_file).expect("a file");
    file.write_all_at(format!("{hosts:\n<HOSTS_BYTES$}").as_bytes(), 0).expect("room");
    *backends.lock().expect("no panic") = ready;
}

/// Leads the clients of `port` on loopback to that port of a random backend.
pub async fn forward(port: u16, backends: Backends) {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a free port");
    while let Ok((mut client, _)) = listener.accept().await {
        let backend = backends.lock().expect("no panic").choose(&mut rand::rng()).cloned();
        tokio::spawn(async move {
            let mut server = TcpStream::connect((backend?, port)).await.ok()?;
            client.set_nodelay(true).and(server.set_nodelay(true)).ok()?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await.ok()
        });
    }
}

/// Lets only that into a pod's `network` which the policies of its namespace allow. Each selector
/// is taken to mean all pods, since there are no others than those of the chart.
pub fn apply_policies(api: &Api, namespace: &str, network: &Namespace) {
    let path = format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies");
    let policies = api.list(&path);
    if policies.is_empty() {
        return;
    }

    let mut rules = "iif lo accept; ct state established accept;".to_owned();
    for rule in policies.iter().flat_map(|policy| items(&policy["spec"]["ingress"])) {
        if rule["from"].is_array() {
            rules += &format!(" ip saddr {PODS}");
        }
        let range = |port: &Value| match &port["endPort"] {
            Value::Null => port["port"].to_string(),
            end => format!("{}-{end}", port["port"]),
        };
        let ports = Vec::from_iter(items(&rule["ports"]).iter().map(range));
        if !ports.is_empty() {
            rules += &format!(" tcp dport {{ {} }}", ports.join(", "));
        }
        rules += " accept;";
    }
    let chain = format!("type filter hook input priority 0; policy drop; {rules}");
    network.run(&["nft", &format!("table inet ingress_rules {{ chain input {{ {chain} }}; }}")]);
}
