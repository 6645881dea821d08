//! `node.toml`: all that a host is told. `varve node add` prints it.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Deserialize;
use types::Major;
use wire::text_file::{self, Toml};

use crate::directory::cluster::HISTORY_KEY;
use crate::directory::networks::{Host, Network};
use crate::directory::password::PasswordKey;
use crate::directory::settings::Configuration;
use crate::directory::{config_file, postgres};

/// Holds the path of the node's file, below the node's folder.
const PATH_FILE: &str = "node.path";

/// The configuration of one node. Unknown keys are errors.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Its name in the roster, which also has its address and its roles.
    pub name: String,
    /// `s3://bucket/prefix`, or a folder that all nodes share.
    pub object_store: String,
    /// Its own folder.
    pub dir: PathBuf,
    /// Shows that this file was made for that entry of the roster. It grants no access without the
    /// right to write to the object store.
    pub ticket: String,
    /// The IP address to listen at, if the node's address is not one of this host's own.
    pub listen: Option<String>,
    /// Installation directory of Postgres; what is found if absent.
    pub postgres_dir: Option<PathBuf>,
    /// The major of Postgres to look for; the newest installed if absent. The first node's becomes
    /// that of the cluster.
    pub postgres_version: Option<Major>,
    /// The user that runs Postgres if root runs the node; `postgres` if absent.
    pub postgres_user: Option<String>,
    /// `lazy`, `eager` or `auto`: how computes get their pages.
    pub hydrate: Option<String>,
    /// The local disk that all caches of this node share; a quarter of the disk if absent.
    pub cache_mib: Option<NonZeroU32>,
    /// `false` keeps this node out of the cache that all hosts share.
    pub peer_cache: Option<bool>,
    /// The most endpoints that run on this node; one for each 64 MiB of memory if absent.
    pub max_endpoints: Option<NonZeroU32>,
    /// Decrypts the first superuser's password, so that commands can print it. `varve init` prints
    /// this key; nodes pass it on to each other.
    pub password_key: Option<String>,
    /// A certificate in PEM, with its intermediate authorities, for the proxy and the management
    /// API. Without one, the cluster's own authority makes one.
    pub tls_cert_file: Option<PathBuf>,
    /// The key of that certificate.
    pub tls_key_file: Option<PathBuf>,
    /// Connections to the proxy from these addresses begin with a header of the PROXY protocol.
    #[serde(default)]
    pub load_balancers: Vec<Network>,
    /// The name under which clients reach the proxies, such as that of a load balancer.
    pub public_host: Option<Host>,
    /// Where the node answers `/metrics`, `/healthz` and `/readyz` to everybody.
    pub monitoring_address: Option<SocketAddr>,
    /// Installations of other majors, in places where Varve does not look by itself.
    #[serde(default)]
    pub further_postgres_dirs: Vec<PathBuf>,
    /// Further keys for the roles, as in `cluster.toml`.
    #[serde(default)]
    pub configuration: Configuration,
}

impl NodeConfig {
    /// Reads the file for a start of its node, and shuts others out from it (hazard H-N14). Returns
    /// its text too, for [`keep_good_copy`].
    ///
    /// If the file has a mistake, its good copy counts: a service manager may be restarting the
    /// node long after the edit (hazard H-N66).
    pub fn read(file: &Path) -> anyhow::Result<(NodeConfig, Toml)> {
        let toml = Toml::read(file)?;
        let (config, text) = match NodeConfig::parse(&toml) {
            Ok(config) => (config, toml.text),
            Err(mistake) => {
                let Some((config, copy)) = read_good_copy(&toml) else { return Err(mistake) };
                tracing::error!(
                    "{mistake:#}. Continuing with the last good version: {}",
                    copy.file.display()
                );
                (config, copy.text)
            }
        };

        let metadata = std::fs::metadata(file)?;
        let mode = metadata.permissions().mode();
        if metadata.is_file() && mode & 0o007 != 0 {
            let closed =
                std::fs::set_permissions(file, std::fs::Permissions::from_mode(mode & 0o770));
            closed.with_context(|| {
                format!("all users can read {}: restrict it with chmod 600", file.display())
            })?;
        }
        Ok((config, Toml { file: file.to_owned(), text, added_lines: 0 }))
    }

    /// Fails if the file has a mistake.
    pub fn check(file: &Path) -> anyhow::Result<()> {
        NodeConfig::parse(&Toml::read(file)?).map(drop)
    }

    /// The configuration in this text, or its first mistake.
    pub fn parse(toml: &Toml) -> anyhow::Result<NodeConfig> {
        let config: NodeConfig = config_file::parse(toml)?;
        if config.configuration.pageserver.contains_key(HISTORY_KEY) {
            let reason =
                "the retention period belongs to the whole cluster: 'varve history' sets it";
            return Err(toml.mistake(toml.text.find(HISTORY_KEY), reason).into());
        }

        if config.password_key.as_ref().is_some_and(|key| PasswordKey::from_hex(key).is_none()) {
            let reason = "it must be the 64 hexadecimal digits that 'varve init' has printed";
            return Err(config_file::mistake_at(toml, "password_key", reason));
        }

        if let Some(dir) = &config.postgres_dir
            && let Err(error) = postgres::check(dir, config.postgres_version)
        {
            return Err(config_file::mistake_at(toml, "postgres_dir", &format!("{error:#}")));
        }
        Ok(config)
    }
}

/// The good copy of a file that has a mistake. It is found if the lines with `dir` and `ticket` are
/// sound: a file with another ticket is meant for another node.
fn read_good_copy(toml: &Toml) -> Option<(NodeConfig, Toml)> {
    let value = |key: &str| {
        toml.text
            .lines()
            .find_map(|line| Some(line.parse::<toml::Table>().ok()?.get(key)?.as_str()?.to_owned()))
    };

    let copy = Toml::read(&good_copy_in(Path::new(&value("dir")?))).ok()?;
    let config: NodeConfig = copy.parse().ok()?;
    (config.ticket == value("ticket")?).then_some((config, copy))
}

/// Where the node in `dir` keeps the last version of its file that had no mistake.
pub fn good_copy_in(dir: &Path) -> PathBuf {
    dir.join("node.toml.good")
}

/// Keeps the text with which the node in `dir` starts, and where its file is. After a crash in
/// between, the next start does it again.
pub fn keep_good_copy(toml: &Toml, dir: &Path) -> anyhow::Result<()> {
    config_file::update(&good_copy_in(dir), &toml.text)?;
    config_file::update(
        &dir.join(PATH_FILE),
        &toml.file.canonicalize().unwrap_or_default().to_string_lossy(),
    )
}

/// The file with which the node in `dir` has started last, unless that was a pipe or is gone.
pub fn file_of(dir: &Path) -> Option<PathBuf> {
    text_file::read(&dir.join(PATH_FILE)).ok().map(PathBuf::from).filter(|file| file.is_file())
}

/// What the roster keeps of a ticket.
pub fn ticket_hash(ticket: &str) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, ticket.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_starts_with_the_good_copy_of_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("given.toml");
        let good = format!(
            "name = 'n'\nobject_store = 'o'\ndir = '{}'\nticket = 'one'\nhydrate = 'eager'\n",
            dir.path().display()
        );
        let bad = format!("{good}[configuration.safekeeper]\nidle_second = 1\n");

        std::fs::write(&file, &bad).unwrap();
        assert!(
            NodeConfig::read(&file).is_err_and(|error| error.to_string().contains("line 7")),
            "there is no copy yet"
        );

        std::fs::write(&file, &good).unwrap();
        keep_good_copy(&NodeConfig::read(&file).unwrap().1, dir.path()).unwrap();
        std::fs::write(&file, &bad).unwrap();
        assert!(NodeConfig::read(&file).unwrap().1.text == good);
        assert!(NodeConfig::check(&file_of(dir.path()).unwrap()).is_err());

        std::fs::write(&file, bad.replace("'one'", "'two'")).unwrap();
        assert!(NodeConfig::read(&file).is_err());
    }
}
