//! Where each service is, and who may call. Plain data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use wire::proxy::Destination;
use wire::tls::{Peer, PublicKey};

/// Where a service listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// On this host, at `host:port`.
    Tcp(String),
    /// On this host, at a socket file.
    Unix(PathBuf),
    /// Behind this host's proxy, which takes the client's connection over at this socket file.
    Proxy(PathBuf, Destination),
    /// Behind another node, which knows it by the same name.
    Remote(Peer),
}

/// The route to one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Where it listens.
    pub target: Target,
    /// Distinguishes one run of the service from the next at the same target. When it changes,
    /// connections to the earlier run end.
    pub boot_id: u64,
}

impl From<Target> for Route {
    fn from(target: Target) -> Route {
        Route { target, boot_id: 0 }
    }
}

/// All that a relay knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routes {
    /// The services that can be reached now, by name.
    pub services: BTreeMap<String, Route>,
    /// Other names for services. When one changes its meaning, connections that were made through
    /// it stay.
    pub aliases: BTreeMap<String, String>,
    /// The keys of the nodes that may call.
    pub trusted: BTreeSet<PublicKey>,
    /// The trusted nodes that are unreachable. Connections that they had opened are closed.
    pub lost: BTreeSet<PublicKey>,
}

impl Routes {
    /// The service that `name` means, and its route.
    pub fn find(&self, name: &str) -> Option<(String, Route)> {
        let name = self.aliases.get(name).map_or(name, String::as_str);
        Some((name.to_owned(), self.services.get(name)?.clone()))
    }
}
