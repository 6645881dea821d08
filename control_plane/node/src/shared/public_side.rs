//! What a node offers to clients of the proxy and of the management API over TLS. `public` keeps it
//! up to date.

use wire::proxy::{Certificate, IpNet};

use crate::directory::networks::ListenAddress;

/// A node's ports for clients, and its certificate.
#[derive(Clone, Default, PartialEq)]
pub struct PublicSide {
    /// Where the proxy listens, with the management API at the next port. Connection strings of a
    /// standalone node name the last one.
    pub addresses: Vec<ListenAddress>,
    /// Whether the node had read the catalog when this was computed.
    pub has_catalog: bool,
    /// See [`catalog::clients::Service::domain`].
    pub domain: Option<String>,
    /// Absent until the node has the key of the cluster's authority.
    pub certificate: Option<Certificate>,
    /// As in the node's settings.
    pub load_balancers: Vec<IpNet>,
    /// As in the node's settings.
    pub public_host: Option<String>,
}

impl PublicSide {
    /// Where the management API listens.
    pub fn api_addresses(&self) -> Vec<String> {
        let next = |own: &ListenAddress| ListenAddress { port: own.port + 1, ..own.clone() }.into();
        self.addresses.iter().map(next).collect()
    }
}

/// The certificate that a node has made for itself last.
#[derive(Clone, Default)]
pub struct MadeCertificate {
    /// Absent before the first one.
    pub certificate: Option<Certificate>,
    /// All that it depends on.
    pub inputs: String,
    /// Since when no new one could be made.
    pub failing_since: Option<tokio::time::Instant>,
}

/// What this machine calls itself.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    catalog::addresses::check_host(&name).unwrap_or_else(|_| "localhost".into())
}
