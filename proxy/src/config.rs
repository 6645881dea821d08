//! The configuration of a proxy: a TOML file that its node writes for each start. All that may
//! change while it runs comes from the node's API instead.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use types::TenantId;

/// Configuration of one proxy. Unknown keys are errors.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster.
    pub tenant_id: TenantId,
    /// Checks the tokens of other proxies and of its node: 64 hexadecimal digits.
    pub auth_public_key: String,
    /// File with public keys, one a line, that replace `auth_public_key`.
    pub auth_keys_file: Option<PathBuf>,
    /// File with its own token.
    pub token_file: PathBuf,
    /// The cluster's private folder of Unix sockets, see `wire::sockets`.
    pub socket_dir: PathBuf,
}
