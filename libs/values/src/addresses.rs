//! Where roles and nodes listen, and the keys that they are known by.

use serde::{Deserialize, Serialize};
use types::NodeId;

/// Where one safekeeper listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The safekeeper's number.
    pub node_id: NodeId,
    /// `host:port`, Postgres protocol.
    pub listen_pg: String,
    /// `host:port`, management API.
    pub listen_http: String,
}

/// What others know a node or a role by: its SubjectPublicKeyInfo in base64.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicKey(pub String);

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// `host:port` at which it takes the connections of nodes.
    pub address: String,
    /// The key that it must show.
    pub key: PublicKey,
}
