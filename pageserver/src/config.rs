//! The configuration file of a pageserver, in TOML. Unknown keys are errors.

use std::path::PathBuf;

use bucket::guard::Guard;
use serde::{Deserialize, Serialize};
use types::{NodeId, PageserverId, TenantId};
use wire::sockets::Sockets;

/// The directory in [`Config::data_dir`] that has the local files of layers.
pub const LAYERS_DIR: &str = "layers";
/// The folder below `data_dir` for [`layers::OutageCopies`].
pub const OUTAGE_DIR: &str = "for-outages";

/// Configuration of a pageserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The number of its node. Its status shows it.
    pub node_id: NodeId,
    /// Its own number. It serves the timelines that were made under that number.
    #[serde(default, skip_serializing_if = "PageserverId::is_first")]
    pub pageserver_id: PageserverId,
    /// The tenant whose timelines it serves.
    pub tenant_id: TenantId,
    /// Ed25519 public key that checks the token of every client: 64 hexadecimal digits.
    pub auth_public_key: String,
    /// File with the public keys to use instead of that key, one per line. Read again for each
    /// token.
    #[serde(default)]
    pub auth_keys_file: Option<PathBuf>,
    /// File with the pageserver's own token, with which it reads the WAL of every timeline from
    /// safekeepers. Read again for each connection.
    pub token_file: PathBuf,
    /// Directory for local copies of layers. All of it may be deleted while the pageserver is
    /// stopped.
    pub data_dir: PathBuf,
    /// `host:port` of the page service, in the Postgres protocol.
    pub listen_pg: String,
    /// `host:port` of the management API.
    pub listen_http: String,
    /// The cluster's private folder of Unix sockets, see `wire::sockets`. Without it, tokens are
    /// sent over TCP.
    #[serde(default)]
    pub socket_dir: Option<PathBuf>,
    /// URL of the object store that keeps the layers: `file:///...` or `s3://bucket/prefix`.
    pub object_store: String,
    /// File with the newest version of the catalog that this machine has seen. An object store that
    /// is older counts as unreachable, see `bucket::guard`.
    #[serde(default)]
    pub catalog_version_file: Option<PathBuf>,
    /// The process that starts the pageserver has already checked that this store honours
    /// conditional puts. That check takes seconds, which would delay a failover.
    #[serde(default)]
    pub object_store_is_probed: bool,
    /// Otherwise this file remembers that the store has passed the slow part of that check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probed_file: Option<PathBuf>,
    /// Never use the object store, and serve what the last process has left on the disk. Such a
    /// pageserver can fence no other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_offline: bool,
    /// File with the addresses of the safekeepers, see [`wire::nodes`].
    pub safekeepers_file: PathBuf,
    /// How far back timelines without a retention period of their own can be read, in seconds for
    /// which the cluster has run.
    #[serde(default = "default_history_seconds")]
    pub history_seconds: u64,
    /// How much memory and local disk may be used.
    #[serde(default)]
    pub limits: Limits,
}

impl Config {
    /// How it listens, and reaches other roles.
    pub fn sockets(&self) -> Sockets {
        Sockets::new(self.socket_dir.clone())
    }

    /// Its own folder in the object store.
    pub fn folder(&self) -> String {
        self.pageserver_id.folder(self.tenant_id)
    }

    /// What keeps it away from an object store that is not mounted, or is an old copy.
    pub fn store_guard(&self) -> Option<Guard> {
        let file = self.catalog_version_file.as_deref()?;
        Some(Guard::new(&self.tenant_id.to_string(), file))
    }
}

const fn default_history_seconds() -> u64 {
    wire::pageserver::HISTORY_SECONDS_DEFAULT
}

/// How much memory and local disk may be used. The defaults fit beside a Postgres and three
/// safekeepers on a machine with 4 GiB of memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// For the cache of pages that took WAL redo to build.
    pub pages_mib: u32,
    /// For the cache of blocks of layer files.
    pub blocks_mib: u32,
    /// For WAL that is in no layer file yet, of all timelines together.
    pub open_layers_mib: u32,
    /// For WAL of one timeline that is in no layer file yet. At this size it is written to one.
    pub layer_mib: u32,
    /// Local disk for copies of layers that the object store has, whatever share its node gives it.
    pub copies_mib: u32,
    /// Local disk for layers that wait for the object store. When it is used up, ingest waits.
    pub unsent_mib: u32,
    /// How long an unused timeline stays awake.
    pub idle_seconds: u32,
    /// How long the cluster runs between two scrubs; 0 if only operators start them.
    pub scrub_interval_seconds: u32,
    /// How fast a scrub reads that no operator has started.
    pub scrub_mib_per_second: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            pages_mib: 64,
            blocks_mib: 128,
            open_layers_mib: 256,
            layer_mib: 96,
            copies_mib: 1 << 20,
            unsent_mib: 2 << 10,
            idle_seconds: 30,
            scrub_interval_seconds: 30 * 24 * 3600,
            scrub_mib_per_second: 8,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALLEST: &str = r#"
        node_id = 4
        tenant_id = "00112233445566778899aabbccddeeff"
        auth_public_key = ""
        token_file = "/x/token"
        data_dir = "/x/data"
        listen_pg = "127.0.0.1:1"
        listen_http = "127.0.0.1:2"
        object_store = "file:///x/objects"
        safekeepers_file = "/x/safekeepers.toml"
    "#;

    #[test]
    fn a_typing_error_is_an_error() {
        let config: Config = toml::from_str(SMALLEST).unwrap();
        assert_eq!(config.limits, Limits::default());
        assert_eq!(toml::from_str::<Config>(&toml::to_string(&config).unwrap()).unwrap(), config);

        assert!(
            toml::from_str::<Config>(&format!("object_stor = 1\n{SMALLEST}"))
                .unwrap_err()
                .to_string()
                .contains("object_stor")
        );
        assert!(toml::from_str::<Config>(&format!("{SMALLEST}\n[limits]\npages = 1")).is_err());
    }
}
