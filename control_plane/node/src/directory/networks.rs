//! Addresses in a node's settings, which are checked when the file is read.

use std::net::SocketAddr;
use std::str::FromStr;

use catalog::addresses::{PROXY_PORT, check_host, with_port};
use serde::{Deserialize, Serialize};
use wire::proxy::{IpNet, parse_network};

/// An IP address or a network.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Network(pub IpNet);

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Network, String> {
        parse_network(&text).map(Network)
    }
}

/// A host's name or IP address, without a port.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Host(pub String);

impl TryFrom<String> for Host {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Host> {
        check_host(&text).map(Host)
    }
}

/// Where the proxy listens: `HOST` or `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ListenAddress {
    /// A name or an IP address, which may stand for all of the machine's.
    pub host: String,
    /// The management API has the next one.
    pub port: u16,
}

impl ListenAddress {
    /// Whether it stands for all addresses of the machine.
    pub fn is_unspecified(&self) -> bool {
        ["0.0.0.0", "::"].contains(&self.host.as_str())
    }
}

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<ListenAddress, String> {
        let text = text.trim();
        let has_port = text.parse::<SocketAddr>().is_ok() || text.matches(':').count() == 1;
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if has_port => (host, port.parse().ok()),
            _ => (text, Some(PROXY_PORT)),
        };
        let port = port.filter(|port| (1..u16::MAX).contains(port));
        let port = port.ok_or_else(|| format!("'{text}' needs a port from 1 to 65534"))?;

        let mut address = ListenAddress { host: host.trim_matches(['[', ']']).into(), port };
        if !address.is_unspecified() {
            address.host = check_host(host).map_err(|error| error.to_string())?;
        }
        Ok(address)
    }
}

impl TryFrom<String> for ListenAddress {
    type Error = String;

    fn try_from(text: String) -> Result<ListenAddress, String> {
        text.parse()
    }
}

impl From<ListenAddress> for String {
    fn from(ListenAddress { host, port }: ListenAddress) -> String {
        with_port(&host, port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_come_with_a_port_or_without() {
        let read = |text: &str| text.parse::<ListenAddress>().map(String::from).ok();
        for (typed, meant) in [
            ("0.0.0.0", "0.0.0.0:7430"),
            ("::", "[::]:7430"),
            ("[::1]:6000", "[::1]:6000"),
            (" DB.example:5432", "db.example:5432"),
        ] {
            assert_eq!(read(typed).as_deref(), Some(meant));
        }
        assert!(
            ["", ":5432", "db:0", "db:65535", "db:x", "7430"].map(read).iter().all(Option::is_none)
        );
    }
}
