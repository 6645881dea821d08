//! `node.toml`: all that a host is told. `varve node add` prints it.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Deserialize;
use types::Major;

use crate::cluster::{Configuration, HISTORY_KEY};

/// The configuration of one node. Unknown keys are errors.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Its name in the roster, where its address and its roles stand too.
    pub name: String,
    /// `s3://bucket/prefix`, or a folder that all nodes share.
    pub object_store: String,
    /// Its own folder.
    pub dir: PathBuf,
    /// Shows that this file was made for that entry of the roster. It opens nothing without the right to write to the object store.
    pub ticket: String,
    /// The IP address to listen at, if the node's address is not one of this host's own.
    pub listen: Option<String>,
    /// Installation directory of Postgres; what is found if absent.
    pub postgres_dir: Option<PathBuf>,
    /// The major of Postgres to look for; the newest installed if absent. The first node's becomes that of the cluster.
    pub postgres_version: Option<Major>,
    /// The user that runs Postgres if root runs the node; `postgres` if absent.
    pub postgres_user: Option<String>,
    /// `lazy`, `eager` or `auto`: how computes get their pages.
    pub hydrate: Option<String>,
    /// Further keys for the roles, as in `cluster.toml`.
    #[serde(default)]
    pub configuration: Configuration,
}

impl NodeConfig {
    /// Reads the file, and shuts others out from it (hazard H-N14).
    pub fn read(file: &Path) -> anyhow::Result<NodeConfig> {
        let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        let config: NodeConfig = toml::from_str(&text).with_context(|| format!("{} is no configuration of a node", file.display()))?;
        let reason = "the window of history belongs to the whole cluster: 'varve history' sets it";
        anyhow::ensure!(!config.configuration.pageserver.contains_key(HISTORY_KEY), "{}: {reason}", file.display());
        let mode = std::fs::metadata(file)?.permissions().mode();
        if mode & 0o007 != 0 {
            let closed = std::fs::set_permissions(file, std::fs::Permissions::from_mode(mode & 0o770));
            closed.with_context(|| format!("everybody can read {}: take that right away with chmod 600", file.display()))?;
        }
        Ok(config)
    }
}

/// What the roster keeps of a ticket.
pub fn ticket_hash(ticket: &str) -> String {
    ring::digest::digest(&ring::digest::SHA256, ticket.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
