//! `cluster.toml`: what it holds, and which version of it counts.
//!
//! People edit the file while the cluster runs. As long as it has a mistake, commands and restarts
//! use its last good copy (hazard H-N66). Only the commands that are meant to apply an edit fail:
//! `varve up`, `varve endpoint restart` and `varve history`.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use catalog::roles::Role;
use serde::{Deserialize, Serialize};
use types::{Major, TenantId};
use wire::nodes::Node;
use wire::text_file::{Toml, good_copy};

use crate::directory::advice::Deployment;
use crate::directory::moved::{self, Place};
use crate::directory::networks::{Host, ListenAddress, Network};
use crate::directory::{config_file, postgres};

/// `cluster.toml`, below the cluster's directory.
pub const SETTINGS_FILE: &str = "cluster.toml";
/// The file with the [`StoreLocation`], below the cluster's directory.
pub const STORE_FILE: &str = "store.toml";

/// Further keys for the roles' configuration files, for example `[configuration.compute.settings]`
/// with `shared_buffers = "1GB"`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Configuration {
    /// For every safekeeper.
    pub safekeeper: toml::Table,
    /// For the pageserver.
    pub pageserver: toml::Table,
    /// For every compute.
    pub compute: toml::Table,
}

impl Configuration {
    /// The keys for processes of this role.
    pub fn of(self, role: Role) -> toml::Table {
        match role {
            Role::Safekeeper => self.safekeeper,
            Role::Pageserver => self.pageserver,
            Role::Compute => self.compute,
            // These two have their settings at the top of `cluster.toml`.
            Role::ControlPlane | Role::Proxy => toml::Table::new(),
        }
    }
}

/// `cluster.toml`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The tenant whose data this cluster holds.
    pub tenant_id: TenantId,
    /// `file:///...` or `s3://bucket/prefix`.
    pub object_store: String,
    /// Installation directory of Postgres.
    pub postgres_dir: PathBuf,
    /// The major that is installed there. A cluster keeps the one that it was made with.
    #[serde(default, skip_serializing_if = "Major::is_implied")]
    pub postgres_version: Major,
    /// Installations of other majors, in places where Varve does not look by itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further_postgres_dirs: Vec<PathBuf>,
    /// Whether bootstrap enables page checksums. After bootstrap the data itself records this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub data_checksums: bool,
    /// The user that runs Postgres when Varve runs as root.
    pub postgres_user: String,
    /// `lazy`, `eager` or `auto`: how computes get their pages.
    pub hydrate: String,
    /// The local disk that all caches of this node share; a quarter of the disk if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_mib: Option<NonZeroU32>,
    /// `false` keeps this node out of the cache that all hosts share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_cache: Option<bool>,
    /// The most endpoints that run on this node; one for each 64 MiB of memory if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_endpoints: Option<NonZeroU32>,
    /// Where the control plane's management API listens, `host:port`.
    pub api: String,
    /// The name of the node whose directory this is; absent if `varve up` runs the whole cluster
    /// here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Where other hosts reach this machine, once `varve up --address` has opened the cluster to
    /// them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// `host:port` at which the proxy takes clients from other machines, as `varve up --listen` has
    /// set it. The management API has the next port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<ListenAddress>,
    /// A certificate in PEM, with its intermediate authorities, for the proxy and the management
    /// API. Without one, the cluster's own authority makes one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert_file: Option<PathBuf>,
    /// The key of that certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key_file: Option<PathBuf>,
    /// Connections to the proxy from these addresses begin with a header of the PROXY protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub load_balancers: Vec<Network>,
    /// The name under which clients reach the proxies, such as that of a load balancer. Connection
    /// strings and the node's own certificates have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_host: Option<Host>,
    /// Where the node answers `/metrics`, `/healthz` and `/readyz` to everybody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monitoring_address: Option<SocketAddr>,
    /// Where the pageserver listens.
    pub pageserver: Node,
    /// What the cluster's owner adds to the configuration of the roles.
    #[serde(default)]
    pub configuration: Configuration,
}

/// All that differs between a node that `varve up` has made and one that `varve node` runs (hazard
/// H-V14). Other code asks for these fields, and never for the command.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The roles go on when the control plane dies, and start it again. Otherwise they exit with
    /// it, and a service manager starts the node again.
    pub roles_outlive_node: bool,
    /// The management API, the pageserver and each Postgres listen at the addresses that their
    /// clients know. Otherwise the relay does.
    pub listens_directly: bool,
    /// People may edit the cluster's retention period in `cluster.toml`.
    pub has_retention_in_file: bool,
    /// The node has probed the object store, so the pageserver need not.
    pub probes_store: bool,
    /// Which commands error messages recommend.
    pub advice: Deployment,
}

impl Settings {
    /// How this node runs its processes.
    pub fn profile(&self) -> Profile {
        let is_made_by_up = self.node.is_none();
        Profile {
            roles_outlive_node: is_made_by_up,
            listens_directly: is_made_by_up,
            has_retention_in_file: is_made_by_up && self.address.is_none(),
            probes_store: !is_made_by_up,
            advice: if is_made_by_up { Deployment::OneMachine } else { Deployment::Node },
        }
    }

    /// The object store, if it is a folder.
    pub fn object_folder(&self) -> Option<&Path> {
        self.object_store.strip_prefix("file://").map(Path::new)
    }
}

/// Where a cluster's objects are. This is no secret and is all that `varve archive` needs, so other
/// users may read it.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreLocation {
    /// See [`Settings::tenant_id`].
    pub tenant_id: TenantId,
    /// See [`Settings::object_store`].
    pub object_store: String,
    /// Where the cluster's directory was at its last start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    dir: Option<PathBuf>,
}

impl StoreLocation {
    /// From `cluster.toml` in `dir`, or else from `store.toml` there.
    pub fn read(dir: &Path) -> anyhow::Result<StoreLocation> {
        let mut location: StoreLocation = match read_text(dir).and_then(|toml| Ok(toml.parse()?)) {
            Err(_) if dir.join(STORE_FILE).exists() => {
                Toml::read(&dir.join(STORE_FILE))?.parse()?
            }
            outcome => outcome?,
        };
        follow_move(dir, location.tenant_id, &mut location.object_store);
        Ok(location)
    }

    fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let file = dir.join(STORE_FILE);
        config_file::update(
            &file,
            &format!(
                "# Where the cluster is. Varve writes this file anew at each start.\n{}",
                toml::to_string(self)?
            ),
        )?;
        Ok(std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o644))?)
    }
}

/// Whether `dir` holds a cluster. One whose `cluster.toml` was moved away is still there: a new one
/// would overwrite its key.
pub fn exist(dir: &Path) -> bool {
    dir.join(SETTINGS_FILE).exists() || copy_in(dir).exists()
}

/// The settings that count: those in the file, or its good copy while the file has a mistake.
pub fn read(dir: &Path) -> anyhow::Result<Settings> {
    let written = match read_for_running_cluster(dir) {
        Ok((settings, _)) => Ok(settings),
        // Earlier versions kept no copy. Then use the file itself, provided that its mistake is one
        // that only a role would refuse.
        Err(mistake) => read_copy(dir).or_else(|| read_text(dir).ok()?.parse().ok()).ok_or(mistake),
    };
    Ok(in_dir(dir, written?))
}

/// As [`read`], for a process that is about to start: an edit without a mistake becomes the good
/// copy.
pub fn read_and_keep(dir: &Path) -> anyhow::Result<Settings> {
    let Ok((settings, toml)) = read_for_running_cluster(dir) else { return read(dir) };

    // A full disk is no reason not to start.
    if let Err(error) = config_file::update(&copy_in(dir), &toml.text) {
        tracing::warn!("cannot keep a copy of {SETTINGS_FILE}: {error:#}");
    }
    Ok(in_dir(dir, settings))
}

/// Fails if a running cluster cannot use the file as it is.
pub fn check(dir: &Path) -> anyhow::Result<()> {
    read_for_running_cluster(dir).map(drop)
}

/// The settings in the file, for a start of the whole cluster.
pub fn read_as_edited(dir: &Path) -> anyhow::Result<Settings> {
    Ok(in_dir(dir, read_as_written(dir)?))
}

/// The same, with the object store that the file names even if the directory has moved.
pub fn read_as_written(dir: &Path) -> anyhow::Result<Settings> {
    config_file::parse(&read_text(dir)?)
}

fn place<'a>(dir: &'a Path, tenant_id: TenantId, object_store: &'a str) -> Place<'a> {
    let recorded = Toml::read(&dir.join(STORE_FILE)).and_then(|toml| toml.parse::<StoreLocation>());
    Place { dir, recorded_dir: recorded.ok().and_then(|last| last.dir), tenant_id, object_store }
}

/// Replaces `object_store` by the objects that came along, if `dir` was renamed or copied.
fn follow_move(dir: &Path, tenant_id: TenantId, object_store: &mut String) {
    let place = place(dir, tenant_id, object_store);
    if let Some(own) = place.former_dir(exist).and_then(|former| place.own_store(&former)) {
        *object_store = own;
    }
}

fn in_dir(dir: &Path, mut settings: Settings) -> Settings {
    follow_move(dir, settings.tenant_id, &mut settings.object_store);
    settings
}

/// The directory of the cluster of which `dir` is a copy, if that still exists. After a rename,
/// another cluster may be there.
pub fn original_of(dir: &Path, settings: &Settings) -> Option<PathBuf> {
    let is_other = |own: StoreLocation| own.tenant_id != settings.tenant_id;
    former_place(dir, settings).filter(|former| !StoreLocation::read(former).is_ok_and(is_other))
}

/// Where `dir` has been, if a cluster is there. Copies of a node's directory are recognised by
/// their registration instead.
fn former_place(dir: &Path, settings: &Settings) -> Option<PathBuf> {
    let former = place(dir, settings.tenant_id, &settings.object_store).former_dir(exist);
    former.filter(|former| settings.node.is_none() && exist(former))
}

/// That directory, if both have the same object store.
pub fn original_with_same_store(dir: &Path, settings: &Settings) -> Option<PathBuf> {
    let former = original_of(dir, settings)?;
    let StoreLocation { tenant_id, object_store, .. } = StoreLocation::read(&former).ok()?;
    (tenant_id == settings.tenant_id && object_store == settings.object_store).then_some(former)
}

/// Fails if `dir` is a copy that would write to the objects or the files of its original.
pub fn check_not_shared(dir: &Path, settings: &Settings) -> anyhow::Result<()> {
    if let Some(former) = original_with_same_store(dir, settings) {
        let dir = dir.display();
        let former = former.display();
        let object_store = &settings.object_store;
        bail!(
            "{dir} is a copy of the cluster in {former}, and both would write to {object_store}. \
             Give the copy objects of its own with 'varve store move --dir {dir} {dir}/objects'. \
             If the copy replaces the original, remove the directory {former} instead"
        );
    }
    if let Some(former) = former_place(dir, settings)
        && let Some(name) = moved::shared_folder(dir, &former)
    {
        bail!(
            "{} is a link to a folder that the cluster in {} uses too. Replace it by a copy of \
             that folder. If the copy replaces the original, remove the original instead",
            dir.join(name).display(),
            former.display()
        );
    }
    Ok(())
}

/// Puts the file into effect as it is, including keys that cannot change while the cluster runs.
/// Safe to repeat after a crash.
pub fn adopt(dir: &Path) -> anyhow::Result<()> {
    let toml = read_text(dir)?;
    let Settings { tenant_id, object_store, .. } = config_file::parse(&toml)?;
    config_file::update(&copy_in(dir), &toml.text)?;
    // TOML holds only text. Without the path, a move is noticed as for an earlier version.
    let recorded = Some(dir.canonicalize()?).filter(|path| path.to_str().is_some());
    StoreLocation { tenant_id, object_store, dir: recorded }.write(dir)
}

fn copy_in(dir: &Path) -> PathBuf {
    good_copy(&dir.join(SETTINGS_FILE))
}

fn read_copy(dir: &Path) -> Option<Settings> {
    Toml::read(&copy_in(dir)).ok()?.parse().ok()
}

fn read_text(dir: &Path) -> anyhow::Result<Toml> {
    let file = dir.join(SETTINGS_FILE);
    match Toml::read(&file) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        Err(_) if copy_in(dir).exists() => {
            bail!("{} is missing: copy {} there", file.display(), copy_in(dir).display())
        }
        Err(_) => bail!(
            "there is no cluster in {}: name the directory of a cluster or a node with --dir, or \
             make a new cluster with 'varve up'",
            dir.display()
        ),
        Ok(toml) => Ok(toml),
    }
}

/// The file, if it has no mistake, and differs from its good copy only in what the next start of a
/// single process can use.
fn read_for_running_cluster(dir: &Path) -> anyhow::Result<(Settings, Toml)> {
    let toml = read_text(dir)?;
    let new: Settings = config_file::parse(&toml)?;
    let Some(old) = read_copy(dir) else { return Ok((new, toml)) };

    if let Some(key) = changed_fixed_key(&old, &new) {
        let start = if old.node.is_some() {
            "change node.toml instead"
        } else {
            "it takes effect after 'varve down' and 'varve up'"
        };
        return Err(config_file::mistake_at(
            &toml,
            key,
            &format!("{key} has changed since the cluster started: undo that, or {start}"),
        ));
    }

    if new.postgres_dir != old.postgres_dir
        && let Err(error) = postgres::check(&new.postgres_dir, Some(new.postgres_version))
    {
        return Err(config_file::mistake_at(&toml, "postgres_dir", &format!("{error:#}")));
    }
    if new.postgres_user != old.postgres_user
        && let Err(error) = user_ids(&new.postgres_user)
    {
        return Err(config_file::mistake_at(&toml, "postgres_user", &format!("{error:#}")));
    }

    Ok((new, toml))
}

/// A key on which all processes must agree, and which differs.
fn changed_fixed_key(old: &Settings, new: &Settings) -> Option<&'static str> {
    let keys = [
        ("tenant_id", old.tenant_id != new.tenant_id),
        ("object_store", old.object_store != new.object_store),
        ("postgres_version", old.postgres_version != new.postgres_version),
        ("api", old.api != new.api),
        ("node", old.node != new.node),
        ("address", old.address != new.address),
        ("pageserver", old.pageserver != new.pageserver),
    ];
    keys.into_iter().find(|(_, has_changed)| *has_changed).map(|(key, _)| key)
}

/// User and group of `user`, if we are root and can run programs as another user.
pub fn user_ids(user: &str) -> anyhow::Result<Option<(u32, u32)>> {
    if std::fs::metadata("/proc/self")?.uid() != 0 {
        return Ok(None);
    }

    let found = nix::unistd::User::from_name(user)
        .with_context(|| format!("cannot look up the user '{user}'"))?;
    let ids = found.map(|found| (found.uid.as_raw(), found.gid.as_raw()));
    ids.map(Some).with_context(|| {
        format!(
            "Postgres does not run as root and there is no user '{user}': make one with 'useradd \
             --system {user}', or run varve as another user"
        )
    })
}

/// The installation with which this machine runs a cluster of `major`. A node has chosen its
/// Postgres before it could read the catalog, so that may be another one than its settings name.
pub fn postgres_for(settings: &Settings, major: Major) -> anyhow::Result<PathBuf> {
    if settings.postgres_version == major {
        return Ok(settings.postgres_dir.clone());
    }
    let mut named = settings.further_postgres_dirs.iter();
    match named.find_map(|dir| postgres::check(dir, Some(major)).ok()) {
        Some(named) => Ok(named.dir),
        None => Ok(postgres::find(user_ids(&settings.postgres_user)?, Some(major))?.dir),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "\
        tenant_id = '01010101010101010101010101010101'\n\
        object_store = 'file:///o'\n\
        postgres_dir = '/p'\n\
        postgres_user = 'postgres'\n\
        hydrate = 'auto'\n\
        api = 'c'\n\
        [pageserver]\n\
        node_id = 1\n\
        listen_pg = 'a'\n\
        listen_http = 'b'\n\
        [configuration.pageserver]\n\
        history_seconds = 99\n";

    fn started_cluster() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(SETTINGS_FILE);
        std::fs::write(&file, GOOD).unwrap();
        adopt(dir.path()).unwrap();
        (dir, file)
    }

    #[test]
    fn a_mistake_is_named_by_its_line_and_the_good_copy_counts() {
        let (dir, file) = started_cluster();
        let good = read(dir.path()).unwrap();

        for (line, text) in [
            (14, format!("{GOOD}[configuration.compute.settings]\nshared_buffers = 1GB\n")),
            (14, format!("{GOOD}[configuration.compute]\nshared_buffers = '1GB'\n")),
            (14, format!("{GOOD}[configuration.pageserver.limits]\nblocks_mib = 'many'\n")),
            (13, format!("{GOOD}[configuration.pageserver]\n")),
            (13, format!("{GOOD}[configuration.safekeepers]\n")),
            (12, GOOD.replace("history_seconds", "history_second")),
            (5, GOOD.replace("auto", "lazzy")),
            (3, GOOD.replace("/p", "/nowhere")),
            (2, GOOD.replace("///o", "///other")),
            (1, GOOD.replace("'0101", "'0102")),
        ] {
            std::fs::write(&file, &text).unwrap();
            let message = check(dir.path()).unwrap_err().to_string();
            assert!(message.contains(&format!("cluster.toml, line {line}: ")), "{message}");
            assert_eq!(read_and_keep(dir.path()).unwrap(), good, "{text}");
        }

        std::fs::remove_file(&file).unwrap();
        assert!(exist(dir.path()) && read_as_edited(dir.path()).is_err());
        assert_eq!(read(dir.path()).unwrap(), good);
    }

    #[test]
    fn the_good_copy_follows_edits_that_were_used() {
        let (dir, file) = started_cluster();
        let edited = format!("\u{feff}{GOOD}[configuration.compute.settings]\nwork_mem = '7MB'\n")
            .replace('\n', "\r\n");
        std::fs::write(&file, edited).unwrap();
        let used = read_and_keep(dir.path()).unwrap();
        assert!(used.configuration.compute.contains_key("settings"));

        std::fs::write(&file, "").unwrap();
        assert_eq!(read(dir.path()).unwrap(), used);

        std::fs::write(&file, GOOD.replace("///o", "///moved")).unwrap();
        adopt(dir.path()).unwrap();
        assert_eq!(read(dir.path()).unwrap().object_store, "file:///moved");
    }

    #[test]
    fn the_store_is_found_with_a_file_that_all_may_read() {
        let (dir, _) = started_cluster();
        let file = dir.path().join(STORE_FILE);
        let elsewhere = tempfile::tempdir().unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o644);

        std::fs::copy(file, elsewhere.path().join(STORE_FILE)).unwrap();
        let location = StoreLocation::read(elsewhere.path()).unwrap();
        assert_eq!((location.tenant_id, &*location.object_store), (TenantId([1; 16]), "file:///o"));
    }
}
