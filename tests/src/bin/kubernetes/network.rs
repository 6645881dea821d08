//! What DNS, kube-proxy and a network plugin would do, from the objects that they would read.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use harness::{Namespace, OUTSIDE, run_network_tool};
use rand::seq::IndexedRandom as _;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use crate::api::{Api, items, text};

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
    let mut hosts = "127.0.0.1 localhost\n".to_owned();
    let mut ready = Vec::new();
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

/// A pod's place in the network.
pub struct Plug {
    /// As it was when it was scheduled.
    pub pod: Value,
    /// Gone with the pod.
    pub network: Weak<Namespace>,
    /// No other pod ever gets it.
    address: String,
}

impl Plug {
    /// For a pod that has not started yet.
    pub fn new(pod: &Value, address: &str, network: &Arc<Namespace>) -> Plug {
        Plug { pod: pod.clone(), network: Arc::downgrade(network), address: address.into() }
    }

    fn namespace(&self) -> &str {
        text(&self.pod["metadata"]["namespace"])
    }
}

/// Whether `object` has the labels that `selector` asks for.
fn matches(selector: &Value, object: &Value) -> bool {
    assert!(selector["matchExpressions"].is_null(), "only matchLabels is known here");
    let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
    wanted.all(|(label, value)| object["metadata"]["labels"][label] == *value)
}

/// The addresses that a `peer` of a policy in `namespace` stands for.
fn addresses_of(api: &Api, peer: &Value, namespace: &str, plugs: &[Plug]) -> Vec<String> {
    if let Some(block) = peer["ipBlock"]["cidr"].as_str() {
        return vec![block.into()];
    }
    let namespaces = api.list("/api/v1/namespaces");
    let is_in_namespace = |plug: &Plug| match &peer["namespaceSelector"] {
        Value::Null => plug.namespace() == namespace,
        selector => namespaces
            .iter()
            .any(|one| one["metadata"]["name"] == plug.namespace() && matches(selector, one)),
    };
    let is_meant = |plug: &&Plug| is_in_namespace(plug) && matches(&peer["podSelector"], &plug.pod);
    plugs.iter().filter(is_meant).map(|plug| plug.address.clone()).collect()
}

/// A policy's rules for incoming connections, in the words of `nft`.
fn rules_of(api: &Api, policy: &Value, plugs: &[Plug]) -> String {
    let namespace = text(&policy["metadata"]["namespace"]);
    let mut rules = String::new();
    for rule in items(&policy["spec"]["ingress"]) {
        let peers = items(&rule["from"]);
        let sources = peers.iter().flat_map(|peer| addresses_of(api, peer, namespace, plugs));
        match Vec::from_iter(sources).join(", ") {
            _ if peers.is_empty() => {}
            sources if sources.is_empty() => continue,
            sources => rules += &format!(" ip saddr {{ {sources} }}"),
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
    rules
}

/// Lets only that into each pod which the policies that select it allow.
pub fn apply_policies(api: &Api, plugs: &[Plug]) {
    let policies = api.list("/apis/networking.k8s.io/v1/networkpolicies");
    let policies = Vec::from_iter(policies.iter().map(|one| (one, rules_of(api, one, plugs))));
    for plug in plugs {
        let own = policies.iter().filter(|(policy, _)| {
            policy["metadata"]["namespace"] == plug.namespace()
                && matches(&policy["spec"]["podSelector"], &plug.pod)
        });
        let rules = Vec::from_iter(own.map(|(_, rules)| rules.as_str()));
        if rules.is_empty() {
            continue;
        }
        let Some(network) = plug.network.upgrade() else { continue };

        let chain = format!(
            "type filter hook input priority 0; policy drop; iif lo accept; \
             ct state established accept; {}",
            rules.concat()
        );
        let table = format!("table inet ingress_rules {{ chain input {{ {chain} }}; }}");
        network.run(&["nft", &format!("flush ruleset; {table}")]);
    }
}
