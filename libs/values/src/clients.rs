//! How clients name an endpoint, and which of them may connect.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// What every endpoint's id begins with.
pub const ID_PREFIX: &str = "ep-";
/// What the id of a branch's first read replica ends with. The others add their number.
pub const REPLICA_SUFFIX: &str = "-ro";

/// Which clients a project takes through the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    /// Their addresses; any if this is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allowed_addresses: Vec<IpNet>,
    /// Only those that use TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub requires_tls: bool,
}

impl Access {
    /// Whether a client may come from `address`.
    pub fn allows(&self, address: IpAddr) -> bool {
        let allowed = &self.allowed_addresses;
        let address = address.to_canonical();
        allowed.is_empty() || allowed.iter().any(|network| network.contains(&address))
    }
}
