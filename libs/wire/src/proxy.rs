//! What a proxy and its node say to each other, through sockets in the node's private folder.
//!
//! The proxy asks for its [`Settings`], for the [`Location`] of an endpoint, and for the start of
//! one that sleeps. The node asks the proxy whether an endpoint is [in use](Usage).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

pub use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use types::NodeId;
use utoipa::ToSchema;
pub use values::{Access, ID_PREFIX, REPLICA_SUFFIX};

use crate::problems::Problem;

/// The node's API for its proxy.
pub const NODE_API: &str = "for-proxy.http";
/// The proxy's own API.
pub const PROXY_API: &str = "proxy.http";
/// Where a proxy takes the clients that other proxies bring.
pub const PROXY_INNER: &str = "proxy.pg";

/// Where a proxy takes the clients that its node has accepted at an endpoint's own port.
pub const PROXY_PORTS: &str = "proxy-ports.pg";
/// What the id ends with that stands for any read replica of a branch.
pub const ANY_REPLICA_SUFFIX: &str = "-replicas";
/// What follows an id to ask for the pooler.
pub const POOLER_SUFFIX: &str = "-pooler";

/// A domain that every cluster has. Most systems lead all names below `localhost` to loopback.
pub const LOCAL_DOMAIN: &str = "varve.localhost";

/// The node's socket that leads to the proxy of another node.
pub fn route_to(node_id: NodeId) -> String {
    format!("to-proxy-{node_id}.pg")
}

/// The endpoint that a client of an own port wants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The endpoint's id.
    pub endpoint: String,
    /// Its node, unless that is the proxy's own.
    pub node_id: Option<NodeId>,
}

/// `GET /v1/settings` of the node.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Each `host:port` for clients.
    pub listen: Vec<String>,
    /// Host names below this domain name endpoints.
    pub domain: Option<String>,
    /// Absent until the node has one.
    pub certificate: Option<Certificate>,
    /// Connections from these begin with a header of the PROXY protocol.
    pub load_balancers: Vec<IpNet>,
    /// The other nodes.
    pub peers: Vec<NodeId>,
    /// No other host can start a successor to a primary of this node.
    pub is_standalone: bool,
    /// The node has not read the catalog, so it knows no domain, and makes no certificate.
    #[serde(default)]
    pub lacks_catalog: bool,
}

/// A certificate with its key, in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The certificate, and after it those of intermediate authorities.
    pub chain: String,
    /// The secret key.
    pub key: String,
}

/// An address or a network as people type it: `10.0.0.7`, `10.0.0.0/8`.
pub fn parse_network(text: &str) -> Result<IpNet, String> {
    let text = text.trim();
    let single = || text.parse().map(|address: IpAddr| IpNet::from(address.to_canonical()));
    let network = text.parse::<IpNet>().or_else(|_| single());
    let network = network.map_err(|_| {
        format!("'{text}' is neither an IP address nor a network such as 10.0.0.0/8")
    })?;

    // As in Postgres's type cidr: `10.1.2.3/8` may be a slip that admits millions.
    if network.trunc() != network {
        let whole = network.trunc();
        let one = network.addr();
        return Err(format!("'{text}' is no network: write {whole}, or {one} for one host"));
    }
    Ok(network)
}

/// `GET /v1/endpoints/{id}` of the node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Location {
    /// The endpoint's project.
    pub project: String,
    /// Whom that takes.
    pub access: Access,
    /// Where the endpoint is.
    pub home: Home,
    /// A secret that is the same on all nodes. Roles that do not exist get their salt from it.
    pub salt_secret: String,
}

/// The node that runs an endpoint, or wakes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Home {
    /// This node.
    Here,
    /// Another one.
    Node(NodeId),
    /// It has none: `POST /v1/endpoints/{id}/start` gives it one.
    None,
    /// It is about to get another one.
    Moving,
    /// No client gets there through this node now.
    Closed(Refusal),
}

/// Body of `POST /v1/endpoints/{id}/wake` of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wake {
    /// An endpoint that sleeps goes on sleeping.
    No,
    /// For a client that has not proved its password. The endpoint soon sleeps again.
    Briefly,
    /// For a client that has.
    ForLogin,
}

/// The answer to a [`Wake`]: an endpoint of this node that accepts connections.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Awake {
    /// Where its Postgres asks every role for a password.
    pub postgres: PostgresAddress,
    /// The management API of its compute. Each start has another one.
    pub listen_http: String,
    /// Otherwise it is a replica.
    pub is_primary: bool,
    /// Whether it slept until this request.
    pub has_woken: bool,
}

/// Where a Postgres or a pooler listens.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PostgresAddress {
    /// At `host:port`.
    Tcp(String),
    /// At a socket file.
    Unix(PathBuf),
}

/// Why a client does not get its session. It is sent to the client as an error of Postgres.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The SQLSTATE.
    pub code: String,
    /// The cause.
    pub message: String,
    /// What to do.
    pub hint: Option<String>,
    /// The proxy tries again before it tells the client.
    pub is_temporary: bool,
}

impl Refusal {
    /// `cannot_connect_now`, after which libpq tries its next host.
    pub const NOT_NOW: &str = "57P03";
    /// `sqlserver_rejected_establishment_of_sqlconnection`
    pub const REJECTED: &str = "08004";

    /// A refusal that is final for this connection.
    pub fn new(code: &str, message: impl Into<String>) -> Refusal {
        Refusal { code: code.into(), message: message.into(), hint: None, is_temporary: false }
    }

    /// One whose cause may be over in a moment.
    pub fn temporary(message: impl Into<String>) -> Refusal {
        Refusal { is_temporary: true, ..Refusal::new(Refusal::NOT_NOW, message) }
    }

    /// Adds what to do.
    pub fn with_hint(self, hint: impl Into<String>) -> Refusal {
        Refusal { hint: Some(hint.into()), ..self }
    }
}

/// `GET /v1/endpoints/{id}` of the proxy: what it has seen of an endpoint of its node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// The time since the last byte of a session, if the proxy knows of one.
    pub idle_millis: Option<u64>,
    /// The process ids of the sessions that it carries.
    pub sessions: Vec<i32>,
}

/// Body of `POST /v1/endpoints/{id}/close` of the proxy. The answer says whether it has ended the
/// endpoint's sessions.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Close {
    /// They stay if any of them has carried a byte within this time.
    pub idle_millis: u64,
}

/// Body of `POST /v1/script` of the proxy: statements that a user has typed into the console.
#[derive(Clone, Serialize, Deserialize)]
pub struct Script {
    /// The endpoint's id.
    pub endpoint: String,
    /// The role that logs in.
    pub role: String,
    /// Its password.
    pub password: String,
    /// The database.
    pub database: String,
    /// The user's address, unless that is one of the cluster's hosts.
    pub address: Option<IpAddr>,
    /// Any number of statements.
    pub sql: String,
    /// Added to the session's `application_name`, so that the caller can find the session.
    #[serde(default)]
    pub label: Option<String>,
}

/// What has become of some statements.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ScriptOutcome {
    /// One for each statement that has ended.
    pub results: Vec<StatementResult>,
    /// Postgres's error, if there was one: `message`, `code`, and perhaps `detail`, `hint`,
    /// `position` and others.
    pub error: Option<BTreeMap<String, String>>,
}

/// What one statement has returned.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct StatementResult {
    /// Postgres's notices and warnings, in the form of its errors.
    pub notices: Vec<BTreeMap<String, String>>,
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The first rows, as text.
    pub rows: Vec<Vec<Option<String>>>,
    /// How many rows there were.
    pub row_count: u64,
    /// Postgres's summary, such as `INSERT 0 3`.
    pub tag: String,
}

/// `GET /v1/status` of the proxy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// Each `host:port` that it has opened.
    pub listen: Vec<String>,
    /// Whether it offers TLS.
    pub has_certificate: bool,
    /// Whether it is new enough to listen at [`PROXY_PORTS`].
    #[serde(default)]
    pub carries_own_ports: bool,
    /// Its clients.
    pub clients: u64,
    /// What needs attention.
    pub problems: Vec<Problem>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_read_as_typed_and_hold_their_addresses_in_both_spellings() {
        let allowed_addresses = [" 10.0.0.0/8", "::1", "::ffff:192.0.2.1"].map(parse_network);
        let access = Access {
            allowed_addresses: allowed_addresses.map(Result::unwrap).into(),
            requires_tls: false,
        };
        let allows = |address: &str| access.allows(address.parse().unwrap());

        assert!(["10.9.8.7", "::ffff:10.0.0.1", "::1", "192.0.2.1"].into_iter().all(allows));
        assert!(!["11.0.0.1", "::2", "192.0.2.2"].into_iter().any(allows));
        assert!(parse_network("10.1.2.3/8").unwrap_err().contains("10.0.0.0/8"));
        assert!(parse_network("db.example.com").is_err() && parse_network("10.0.0.0/33").is_err());
    }
}

/// How a client has reached its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientKind {
    /// It has a session of its own.
    Direct,
    /// It borrows a session of the pooler for each transaction.
    Pooled,
    /// It is a session that requests over HTTP share, or the console's.
    Http,
    /// It is a session that the proxy has not logged in: one of the pooler, of `varve psql` on a
    /// host, or of an endpoint's own port.
    Other,
}

/// One client of an endpoint.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Client {
    /// The process id of its backend. A pooled client has a random number.
    pub id: u32,
    /// How it has come.
    pub kind: ClientKind,
    /// The role with which it has logged in.
    pub role: String,
    /// Its database.
    pub database: String,
    /// Its `application_name`.
    pub application: String,
    /// Its IP address, if that is known.
    pub address: Option<String>,
    /// For how long it has been connected.
    pub seconds: u64,
    /// As in `pg_stat_activity`. A pooled client is either `idle` or `active`.
    pub state: String,
}
