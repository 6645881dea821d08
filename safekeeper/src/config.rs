//! The settings of a safekeeper: a TOML file that it reads when it starts. Unknown keys are errors.

use std::path::PathBuf;

use bucket::guard::Guard;
use serde::{Deserialize, Serialize};
use types::{NodeId, TenantId};
use wire::sockets::Sockets;

/// Configuration of one safekeeper.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// This safekeeper's number, unique in the cluster. Written into the data directory when that
    /// is formatted.
    pub node_id: NodeId,
    /// The tenant whose WAL it holds. Tokens of others are refused.
    pub tenant_id: TenantId,
    /// Public key that tokens are checked with: 64 hexadecimal digits.
    pub auth_public_key: String,
    /// File with public keys, one a line, that replace `auth_public_key`. Read again for each
    /// token.
    #[serde(default)]
    pub auth_keys_file: Option<PathBuf>,
    /// File with this safekeeper's own token, for requests to other safekeepers.
    pub token_file: PathBuf,
    /// Directory with all of its data. An empty one is formatted: that makes a new member, which
    /// has no vote in existing timelines.
    pub data_dir: PathBuf,
    /// `host:port` where it receives and serves WAL: for proposers, pageservers and stock standbys.
    pub listen_pg: String,
    /// `host:port` of the management API.
    pub listen_http: String,
    /// The cluster's private folder of Unix sockets, see `wire::sockets`. Without it, tokens are
    /// sent over TCP.
    #[serde(default)]
    pub socket_dir: Option<PathBuf>,
    /// File with the addresses of all safekeepers, see `wire::nodes`.
    pub safekeepers_file: PathBuf,
    /// Where WAL is archived: a folder or `s3://BUCKET/PREFIX`. Without it WAL stays on this disk
    /// until that is full.
    #[serde(default)]
    pub object_store: Option<String>,
    /// File with the newest version of the catalog that this machine has seen. An object store that
    /// is older counts as unreachable, see `bucket::guard`.
    #[serde(default)]
    pub catalog_version_file: Option<PathBuf>,
    /// Bytes of committed WAL of each timeline that stay on this disk after they have been
    /// archived, for readers that are a little behind.
    #[serde(default = "Config::default_wal_keep_bytes")]
    pub wal_keep_bytes: u64,
    /// Bytes of the disk that are left free: WAL that would need them is refused, so that the disk
    /// never fills up.
    #[serde(default = "Config::default_disk_reserve_bytes")]
    pub disk_reserve_bytes: u64,
    /// Seconds without a commit after which a timeline's archived WAL leaves this disk, all but its
    /// very end. Then the timeline can sleep.
    #[serde(default = "Config::default_idle_seconds")]
    pub idle_seconds: u64,
}

impl Config {
    /// How the safekeeper listens, and reaches other roles.
    pub fn sockets(&self) -> Sockets {
        Sockets::new(self.socket_dir.clone())
    }

    /// What keeps it away from an object store that is not mounted, or is an old copy.
    pub fn store_guard(&self) -> Option<Guard> {
        let file = self.catalog_version_file.as_deref()?;
        Some(Guard::new(&self.tenant_id.to_string(), file))
    }

    /// Sixteen segments of the usual size.
    pub const fn default_wal_keep_bytes() -> u64 {
        256 << 20
    }

    /// After ten minutes no reader is just a little behind.
    pub const fn default_idle_seconds() -> u64 {
        600
    }

    /// Room for a few hundred control files and for what the system itself needs to stay alive.
    pub const fn default_disk_reserve_bytes() -> u64 {
        512 << 20
    }
}
