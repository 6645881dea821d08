//! Ports, and the names by which the relay knows services. No IO.
//!
//! ```text
//! at the node's address     5432     the endpoint of main, or the proxy if there is a domain
//!                           7430     the proxy
//!                           7431     the management API, over TLS
//!                           7432     other nodes, over TLS
//!                           7433     its safekeeper, for stock standbys
//!                           7600...  Postgres: the other endpoints
//! at its loopback address   7400...  its own roles, and the routes to the management API and
//!                                    the first pageserver
//! ```

use std::net::{IpAddr, Ipv4Addr};

use anyhow::ensure;
use types::{NodeId, PageserverId, TenantId};
use values::Node;

use crate::roles::pageserver_id;

/// Where clients reach the endpoint of `main`.
pub const POSTGRES_PORT: u16 = 5432;
/// Where clients reach the proxy. The management API has the next port.
pub const PROXY_PORT: u16 = 7430;
/// Where other nodes reach the first node of a host.
pub const NODE_PORT: u16 = 7432;
/// A node's own port, and that for stock standbys after it.
pub const PORTS_PER_NODE: u16 = 2;
/// Other endpoints get ports from here on.
pub const FIRST_BRANCH_PORT: u16 = 7600;
/// Linux gives the ports above this one to outgoing connections.
pub const LAST_BRANCH_PORT: u16 = 32_767;

/// The service at which nodes ask each other for their health reports.
pub const HEARTBEATS: &str = "heartbeats";
/// The management API of the node that is in control.
pub const API: &str = "api";
/// A node's part of the cache that all hosts share: its socket, its folder, and its name in a
/// status.
pub const PEER_CACHE: &str = "peer-cache";

/// A process's listener for the Postgres protocol.
pub fn pg_service(id: &str) -> String {
    format!("{id}/pg")
}

/// An endpoint for the clients of its own port.
pub fn port_service(id: &str) -> String {
    format!("{id}/port")
}

/// A process's management API.
pub fn http_service(id: &str) -> String {
    format!("{id}/http")
}

/// The socket of an endpoint's Postgres, which asks Varve's own user for no password. No port leads
/// there (hazard H-N5).
pub fn socket_service(id: &str) -> String {
    format!("{id}/socket")
}

/// Where a node's proxy takes the clients that other proxies bring.
pub fn proxy_service(node_id: NodeId) -> String {
    format!("proxy-{node_id}/pg")
}

/// Where a node serves its parts of layers.
pub fn peer_cache_service(node_id: NodeId) -> String {
    format!("{PEER_CACHE}-{node_id}/pg")
}

/// The socket in each node's folder that leads there.
pub fn route_to_peer_cache(node_id: NodeId) -> String {
    format!("to-{PEER_CACHE}-{node_id}")
}

/// One node's own management API.
pub fn api_service(node_id: NodeId) -> String {
    format!("node-{node_id}/http")
}

/// The addresses of a pageserver other than the first, or of the node's route to it. They have no
/// ports, so they name only sockets in the node's folder.
pub fn further_pageserver(node_id: NodeId, id: PageserverId, is_route: bool) -> Node {
    let name = format!("{}{}", if is_route { "to-" } else { "" }, pageserver_id(id));
    Node { node_id, listen_pg: format!("{name}.pg"), listen_http: format!("{name}.http") }
}

/// `host:port`, with brackets around an IPv6 address.
pub fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// A host's name or IP address as people type it, in one spelling.
pub fn check_host(text: &str) -> anyhow::Result<String> {
    let text = text.trim();
    if let Ok(address) = text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        ensure!(
            !address.is_unspecified(),
            "{address} does not identify a host: give the address at which the other nodes reach \
             this one"
        );
        return Ok(address.to_string());
    }

    let is_label = |label: &str| {
        !label.is_empty()
            && label.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter))
    };
    let name = text.trim_end_matches('.');
    let is_number = name.chars().all(|letter| letter.is_ascii_digit() || letter == '.');
    ensure!(
        name.len() <= 253 && name.split('.').all(is_label) && !is_number,
        "'{text}' is neither a host's name nor an IP address without a port"
    );
    Ok(name.to_ascii_lowercase())
}

/// What listens on a node's loopback address. Each node has one of its own, so that several on one
/// machine can use the same ports.
#[derive(Clone, Copy, Debug)]
pub struct Loopback {
    address: Ipv4Addr,
    node_id: NodeId,
}

impl Loopback {
    /// The loopback address of one node.
    pub fn of(tenant_id: TenantId, node_id: NodeId) -> Loopback {
        let [_, _, high, low] = node_id.0.to_be_bytes();
        Loopback { address: Ipv4Addr::new(127, 64 + tenant_id.0[0] % 128, high, low), node_id }
    }

    /// `host:port`; with port 0 the kernel chooses one.
    pub fn at(self, port: u16) -> String {
        format!("{}:{port}", self.address)
    }

    fn role_at(self, port: u16) -> Node {
        Node { node_id: self.node_id, listen_pg: self.at(port), listen_http: self.at(port + 1) }
    }

    /// Whether `safekeeper` is a port of the relay, which leads to another node.
    pub fn is_relayed(self, safekeeper: &Node) -> bool {
        let host = safekeeper.listen_pg.rsplit_once(':').map(|(host, _)| host);
        host == Some(&self.address.to_string()) && *safekeeper != self.safekeeper()
    }

    /// Leads to the management API of the node that is in control.
    pub fn route_to_api(self) -> String {
        self.at(7400)
    }

    /// The node's own management API.
    pub fn api(self) -> String {
        self.at(7401)
    }

    /// The node's own safekeeper.
    pub fn safekeeper(self) -> Node {
        self.role_at(7402)
    }

    /// The first pageserver, while it runs on this node.
    pub fn pageserver(self) -> Node {
        self.role_at(7404)
    }

    /// Leads to the first pageserver, wherever it is.
    pub fn route_to_pageserver(self) -> Node {
        self.role_at(7406)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_have_one_spelling_and_no_port() {
        for (typed, host) in [
            (" Db1.Example.org. ", "db1.example.org"),
            ("[FD00:0::1]", "fd00::1"),
            ("127.0.0.2", "127.0.0.2"),
        ] {
            assert_eq!(check_host(typed).unwrap(), host);
        }
        for wrong in ["", "0.0.0.0", "db:5432", "127.0.0.2:5432", "127.0.0.256", "a b", "http://db"]
        {
            assert!(check_host(wrong).is_err(), "{wrong}");
        }
        assert_eq!(with_port("fd00::1", 5), "[fd00::1]:5");
    }
}
