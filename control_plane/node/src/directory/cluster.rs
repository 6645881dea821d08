//! A cluster on this machine: where its directory is, what it contains, and the settings that stay
//! the same between starts.
//!
//! ```text
//! DIR/cluster.toml       settings; written once, atomically, as the last step of making a cluster
//! DIR/safekeepers.toml   where the safekeepers are; replaced atomically when one comes or goes,
//!                        read by all roles
//! DIR/*.toml.good        the last version of each of these that had no mistake (see `settings`)
//! DIR/store.toml         where the objects are, for all users to read
//! DIR/.gitignore         keeps keys and data out of a repository that DIR lies in
//! DIR/auth.key           the signing key of all tokens (mode 0600)
//! DIR/auth.keys          the public keys whose tokens count, read by all roles (see `tokens`)
//! DIR/password.key       decrypts the first superuser's password (see `password`)
//! DIR/node.key           this node's key for TLS between hosts
//! DIR/authority.key      the key of the cluster's certificate authority (see `public`)
//! DIR/proxy.ports        the ports on loopback of the proxy and of the API over TLS
//! DIR/audit              changes that are not in the object store's log yet
//! DIR/roster             a copy of the newest roster that was seen
//! DIR/catalog.version    the newest version of the catalog that was seen in the object store
//! DIR/run/ID.json        one running process each, locked by it for as long as it lives
//!                        (see `processes`)
//! DIR/sockets/           the Unix socket of each listener, for this user alone
//!                        (see `wire::sockets`)
//! DIR/ID/                configuration, token, log and data of one process: safekeeper-1,
//!                        pageserver, endpoint-main...
//! DIR/objects/           the object store, unless another one was given
//! ```
//! A directory without `cluster.toml` or its copy is not a cluster yet: whatever an interrupted
//! start left there is created again.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use types::{Budget, DiskSpace, Major, NodeId, TenantId, TimelineId};
use wire::auth::{Issuer, Scope, Verifier};
use wire::nodes::{Node, Nodes};
use wire::pageserver::HISTORY_SECONDS_DEFAULT;
use wire::port::{self, free_ports};
use wire::sockets::Sockets;
use wire::text_file::{self, Toml, good_copy};

use crate::directory::advice::Deployment;
pub use crate::directory::moved::OBJECTS_DIR;
use crate::directory::private_files::{close_to_others, sync_dir, write_private};
pub use crate::directory::settings::SETTINGS_FILE;
use crate::directory::settings::{self, Configuration, Settings, user_ids};
use crate::directory::{config_file, postgres};

/// `safekeepers.toml`, below DIR.
pub const SAFEKEEPERS_FILE: &str = "safekeepers.toml";
/// `auth.key`, below DIR.
pub const KEY_FILE: &str = "auth.key";
/// The node's copy of the catalog.
pub const CATALOG_COPY_FILE: &str = "catalog.copy";
/// `auth.keys`, below DIR.
pub const PUBLIC_KEYS_FILE: &str = "auth.keys";
/// `authority.key`, below DIR.
pub const AUTHORITY_KEY_FILE: &str = "authority.key";
/// `proxy.ports`, below DIR.
pub const PROXY_PORTS_FILE: &str = "proxy.ports";
/// Entries of the log of changes that wait, and those that are being sent, below DIR.
pub const AUDIT_FILES: [&str; 2] = ["audit", "audit.sending"];
/// Exists while `varve store move` has the cluster stopped.
pub const MOVING_FILE: &str = "moving";
/// `.gitignore`, below DIR, and what Varve writes there.
pub const GITIGNORE: (&str, &str) = (".gitignore", "# Varve keeps keys and data here.\n*\n");
/// A process's configuration, in its directory.
pub const CONFIG_FILE: &str = "config.toml";
/// A process's log, in its directory.
pub const LOG_FILE: &str = "log";
/// The user that runs Postgres unless the settings name another.
pub const POSTGRES_USER: &str = "postgres";
/// The folder below DIR with the Unix sockets.
pub const SOCKETS_DIR: &str = "sockets";
/// The key of `[configuration.pageserver]` with the cluster's retention period.
pub const HISTORY_KEY: &str = "history_seconds";

/// How many safekeepers a new cluster has.
const SAFEKEEPERS: u32 = 3;
/// For tokens that the command line makes for one call.
const CALL_TOKEN_TTL_SECS: u64 = 3600;

/// What `varve up` may be given for a cluster that does not exist yet.
#[derive(Clone, Debug, Default)]
pub struct NewCluster {
    /// See [`Settings::object_store`]; a plain path is a folder.
    pub object_store: Option<String>,
    /// See [`Settings::postgres_dir`].
    pub postgres_dir: Option<PathBuf>,
    /// See [`Settings::postgres_version`].
    pub postgres_version: Option<Major>,
    /// See [`Settings::data_checksums`].
    pub data_checksums: bool,
    /// See [`Settings::hydrate`].
    pub hydrate: Option<String>,
    /// The cluster that the object store has, if that is to be brought back.
    pub stored: Option<StoredCluster>,
}

/// What a new directory takes from a cluster in an object store.
#[derive(Clone, Debug)]
pub struct StoredCluster {
    /// See [`Settings::tenant_id`].
    pub tenant_id: TenantId,
    /// See [`Settings::postgres_version`].
    pub major: Major,
    /// The numbers of its safekeepers.
    pub safekeepers: Vec<u32>,
    /// See [`Settings::data_checksums`].
    pub data_checksums: bool,
    /// Its retention period.
    pub history_seconds: u64,
}

/// An opened cluster directory.
#[derive(Clone)]
pub struct Cluster {
    /// Absolute path.
    pub dir: PathBuf,
    /// `cluster.toml` as it was when the cluster was opened.
    pub settings: Settings,
    /// `safekeepers.toml`.
    pub safekeepers: Nodes,
}

impl Cluster {
    /// Opens the cluster in `dir`.
    pub fn open(dir: &Path) -> anyhow::Result<Cluster> {
        Cluster::with_settings(dir, settings::read(dir)?)
    }

    /// As [`Cluster::open`], but a mistake in a file is an error, and no good copy takes its place.
    pub fn open_as_edited(dir: &Path) -> anyhow::Result<Cluster> {
        let settings = settings::read_as_edited(dir)?;
        Nodes::check(&dir.join(SAFEKEEPERS_FILE))?;
        Cluster::with_settings(dir, settings)
    }

    /// Adopts the files as they are now, for a start of the whole cluster or node, and opens the
    /// cluster.
    pub fn adopt_edits(dir: &Path) -> anyhow::Result<Cluster> {
        let cluster = Cluster::open_as_edited(dir)?;
        settings::check_not_shared(dir, &cluster.settings)?;
        hide_from_git(dir)?;
        // After a crash before `settings::adopt`, the move is simply noticed again.
        if settings::read_as_written(dir)?.object_store != cluster.settings.object_store {
            cluster.change_setting("object_store", &cluster.settings.object_store)?;
        }
        settings::adopt(dir)?;
        cluster.keep_safekeepers(&cluster.safekeepers.last_read())?;
        Ok(cluster)
    }

    fn with_settings(dir: &Path, settings: Settings) -> anyhow::Result<Cluster> {
        let dir = dir.canonicalize()?;
        Ok(Cluster { safekeepers: Nodes::open(&dir.join(SAFEKEEPERS_FILE))?, dir, settings })
    }

    /// `cluster.toml` as it is now: people change it while the cluster runs, and each process
    /// begins with what it then says.
    pub fn current_settings(&self) -> anyhow::Result<Settings> {
        settings::read_and_keep(&self.dir)
    }

    /// Fails if `cluster.toml` has a mistake, so that its good copy counts instead.
    pub fn check_edits(&self) -> anyhow::Result<()> {
        settings::check(&self.dir)
    }

    /// How this directory's processes are run.
    pub fn deployment(&self) -> Deployment {
        self.settings.profile().advice
    }

    /// Whether `dir` holds a cluster.
    pub fn exists(dir: &Path) -> bool {
        settings::exist(dir)
    }

    /// Makes a new cluster's settings. Nothing is running and no data exists afterwards.
    pub fn create(dir: &Path, new: &NewCluster) -> anyhow::Result<Cluster> {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        let dir = dir.canonicalize()?;

        let object_store = match &new.object_store {
            None => format!("file://{}", dir.join(OBJECTS_DIR).display()),
            Some(given) => object_store_url(given)?,
        };
        let postgres_user = POSTGRES_USER.to_owned();
        let postgres_ids = user_ids(&postgres_user)?;
        let stored = new.stored.as_ref();
        let major = stored.map(|stored| stored.major).or(new.postgres_version);
        let postgres = postgres::choose(new.postgres_dir.as_deref(), postgres_ids, major)?;

        // The control plane (which is no node, and only needs an address), the pageserver and the
        // safekeepers: all at once, so that no two of them get the same port.
        let numbers =
            stored.map_or_else(|| (1..=SAFEKEEPERS).collect(), |stored| stored.safekeepers.clone());
        let mut nodes = new_nodes([0, 1].into_iter().chain(numbers))?;
        let api = nodes.remove(0).listen_http;
        let pageserver = nodes.remove(0);
        let safekeepers = nodes;

        let mut configuration = Configuration::default();
        if let Some(stored) = stored {
            configuration
                .pageserver
                .insert(HISTORY_KEY.into(), i64::try_from(stored.history_seconds)?.into());
        }

        let settings = Settings {
            tenant_id: stored.map_or_else(|| TenantId(rand::random()), |stored| stored.tenant_id),
            object_store,
            postgres_dir: postgres.dir,
            postgres_version: postgres.version.major,
            data_checksums: stored.map_or(new.data_checksums, |stored| stored.data_checksums),
            postgres_user,
            hydrate: new.hydrate.clone().unwrap_or_else(|| "auto".into()),
            cache_mib: None,
            peer_cache: None,
            max_endpoints: None,
            api,
            node: None,
            address: None,
            listen: None,
            tls_cert_file: None,
            tls_key_file: None,
            load_balancers: vec![],
            public_host: None,
            monitoring_address: None,
            further_postgres_dirs: vec![],
            pageserver,
            configuration,
        };

        hide_from_git(&dir)?;
        write_private(&dir.join(KEY_FILE), &Issuer::generate().to_hex())?;
        write_private(&dir.join(SAFEKEEPERS_FILE), &Nodes::to_toml(&safekeepers))?;
        write_private(&dir.join(SETTINGS_FILE), &toml::to_string(&settings)?)?;
        // Make the directory entries durable before any data depends on them.
        std::fs::File::open(&dir)?.sync_all()?;
        Cluster::adopt_edits(&dir)
    }

    /// Changes one line of `cluster.toml`, and leaves the others as they are.
    pub fn change_setting(&self, name: &str, value: &str) -> anyhow::Result<()> {
        let file = self.dir.join(SETTINGS_FILE);
        let text = Toml::read(&file)?.text;
        let text = with_setting(&text, name, value)
            .with_context(|| format!("{} has no line for {name}", file.display()))?;
        write_private(&file, &text)?;
        sync_dir(&self.dir)
    }

    /// Gives the roles of this stopped cluster other ports on loopback, and drops the addresses
    /// that its owner has chosen. Safe to repeat.
    pub fn take_new_ports(&self) -> anyhow::Result<()> {
        port::avoid(self.ports());
        let Settings { api, pageserver, .. } = &self.settings;
        let file = self.dir.join(SETTINGS_FILE);
        let mut text = without_keys(&Toml::read(&file)?.text, &["listen", "monitoring_address"]);
        let addresses = [api, &pageserver.listen_pg, &pageserver.listen_http];
        for (old, port) in addresses.into_iter().zip(free_ports(addresses.len())?) {
            for quote in ['"', '\''] {
                text = text.replace(&format!("{old}{quote}"), &format!("127.0.0.1:{port}{quote}"));
            }
        }
        write_private(&file, &text)?;

        let numbers = Vec::from_iter(self.safekeepers.last_read().iter().map(|own| own.node_id.0));
        self.set_safekeepers(&new_nodes(numbers.into_iter())?)?;
        self.choose_proxy_port()?;
        sync_dir(&self.dir)
    }

    /// Puts this machine's address into `cluster.toml`. The retention period leaves that file,
    /// since any host may change it from now on.
    pub fn set_address(&self, address: &str) -> anyhow::Result<()> {
        let file = self.dir.join(SETTINGS_FILE);
        let others = without_keys(&Toml::read(&file)?.text, &["address", HISTORY_KEY]);
        write_private(&file, &format!("address = {}\n{others}", toml::Value::from(address)))
    }

    /// Puts into `cluster.toml` where the proxy takes clients from other machines, or that it takes
    /// none.
    pub fn set_listen(&self, address: Option<String>) -> anyhow::Result<()> {
        let file = self.dir.join(SETTINGS_FILE);
        let others = without_keys(&Toml::read(&file)?.text, &["listen"]);
        let own = address.map(|address| format!("listen = {}\n", toml::Value::from(address)));
        write_private(&file, &(own.unwrap_or_default() + &others))?;
        sync_dir(&self.dir)
    }

    /// Puts the first of the `further_postgres_dirs` into `cluster.toml`.
    pub fn set_further_postgres(&self, dir: &Path) -> anyhow::Result<()> {
        let file = self.dir.join(SETTINGS_FILE);
        let line = format!("further_postgres_dirs = {}", toml::Value::try_from([dir])?);
        let text = format!("{line}\n{}", Toml::read(&file)?.text);
        // The user may have edited that key, and a node's file is made from `node.toml`.
        anyhow::ensure!(
            self.settings.node.is_none() && text.parse::<toml::Table>().is_ok(),
            "endpoints would not find {}: add it to further_postgres_dirs in the settings of \
             each host",
            dir.display()
        );
        write_private(&file, &text)?;
        sync_dir(&self.dir)
    }

    /// Puts the cluster's retention period into `cluster.toml`. That makes the file the good copy,
    /// so the caller must have checked it.
    pub fn set_history(&self, seconds: u64) -> anyhow::Result<()> {
        // Neither a power failure nor a later typo may bring a shorter retention period back.
        let text = self.edit_history(seconds)?;
        config_file::update(&good_copy(&self.dir.join(SETTINGS_FILE)), &text)
    }

    /// As [`Cluster::set_history`], but only as an edit that has yet to be checked. Returns the
    /// file's new text.
    pub fn edit_history(&self, seconds: u64) -> anyhow::Result<String> {
        let file = self.dir.join(SETTINGS_FILE);
        let text = with_history(&Toml::read(&file)?.text, seconds);
        toml::from_str::<Settings>(&text).ok().with_context(|| {
            format!(
                "set {HISTORY_KEY} under [configuration.pageserver] in {} by hand",
                file.display()
            )
        })?;

        config_file::update(&file, &text)?;
        Ok(text)
    }

    /// Deletes the files that are made from the settings, as the first step of deleting the
    /// cluster.
    pub fn delete_copies(&self) -> anyhow::Result<()> {
        let files = [
            good_copy(&self.dir.join(SETTINGS_FILE)),
            good_copy(&self.safekeepers_file()),
            self.dir.join(settings::STORE_FILE),
        ];
        for file in files
            .into_iter()
            .flat_map(|file| [file.with_added_extension("new"), file])
            .filter(|file| file.exists())
        {
            std::fs::remove_file(&file)
                .with_context(|| format!("cannot delete {}", file.display()))?;
        }
        Ok(())
    }

    /// The path of `safekeepers.toml`.
    pub fn safekeepers_file(&self) -> PathBuf {
        self.dir.join(SAFEKEEPERS_FILE)
    }

    /// Whether the cluster's files give `port` to a role. Another process has chosen it then, and
    /// it seems free until that role has started.
    pub fn has_port(&self, port: u16) -> bool {
        self.ports().contains(&port)
    }

    fn ports(&self) -> BTreeSet<u16> {
        let safekeepers = Nodes::open(&self.safekeepers_file()).map(|nodes| nodes.last_read());
        let mut nodes = safekeepers.unwrap_or_default();
        nodes.push(self.settings.pageserver.clone());
        let addresses = nodes.iter().flat_map(|node| [&node.listen_pg, &node.listen_http]);
        let of_roles =
            addresses.chain([&self.settings.api]).filter_map(|own| Some(own.rsplit_once(':')?.1));
        let of_proxy = std::fs::read_to_string(self.dir.join(PROXY_PORTS_FILE)).unwrap_or_default();
        of_roles.chain(of_proxy.split_whitespace()).filter_map(|word| word.parse().ok()).collect()
    }

    /// Chooses and stores the proxy's port on loopback. It also takes the next one.
    pub fn choose_proxy_port(&self) -> anyhow::Result<u16> {
        let is_free = |port| {
            !self.has_port(port)
                && TcpListener::bind(("127.0.0.1", port)).is_ok()
                && port::claim(port)
        };
        let port = self.free_port(|port| is_free(port + 1))?;
        write_private(&self.dir.join(PROXY_PORTS_FILE), &format!("{port} {}\n", port + 1))?;
        Ok(port)
    }

    /// A free port on loopback that the cluster does not [have](Cluster::has_port), and that
    /// `is_good`.
    pub fn free_port(&self, is_good: impl Fn(u16) -> bool) -> anyhow::Result<u16> {
        for _ in 0..10 {
            let port = free_ports(1)?[0];
            if !self.has_port(port) && is_good(port) {
                return Ok(port);
            }
        }
        anyhow::bail!("there are no free ports on loopback")
    }

    /// The path of `catalog.version`.
    pub fn catalog_version_file(&self) -> PathBuf {
        self.dir.join(bucket::guard::VERSION_FILE)
    }

    /// The path of `sockets/`.
    pub fn socket_dir(&self) -> PathBuf {
        self.dir.join(SOCKETS_DIR)
    }

    /// How the cluster's processes listen, and are reached.
    pub fn sockets(&self) -> Sockets {
        Sockets::new(Some(self.socket_dir()))
    }

    /// The path of `auth.keys`.
    pub fn public_keys_file(&self) -> PathBuf {
        self.dir.join(PUBLIC_KEYS_FILE)
    }

    /// Changes where the safekeepers are. All roles see it at their next poll.
    pub fn set_safekeepers(&self, nodes: &[Node]) -> anyhow::Result<()> {
        // The copy comes first, so that no crash leaves it older than the file.
        self.keep_safekeepers(nodes)?;
        write_private(&self.safekeepers_file(), &Nodes::to_toml(nodes))
    }

    fn keep_safekeepers(&self, nodes: &[Node]) -> anyhow::Result<()> {
        config_file::update(&good_copy(&self.safekeepers_file()), &Nodes::to_toml(nodes))
    }

    /// The directory of the process `id`.
    pub fn process_dir(&self, id: &str) -> PathBuf {
        self.dir.join(id)
    }

    /// The log of the process `id`, which is not the control plane.
    pub fn process_log(&self, id: &str) -> PathBuf {
        self.process_dir(id).join(LOG_FILE)
    }

    /// The management API's address for clients.
    pub fn api_url(&self) -> String {
        format!("http://{}", self.settings.api)
    }

    /// The disk that holds the cluster's directory.
    pub fn disk(&self) -> std::io::Result<DiskSpace> {
        wire::cache::disk_space(&self.dir)
    }

    /// The local disk that this node's caches share, as its settings say now.
    pub fn budget(&self) -> anyhow::Result<Budget> {
        Ok(match settings::read(&self.dir)?.cache_mib {
            Some(mib) => Budget(u64::from(mib.get()) << 20),
            None => Budget::default_for(self.disk()?),
        })
    }

    /// Refuses the directory of a node, for commands that start and stop a whole cluster on one
    /// machine.
    pub fn check_local(&self) -> anyhow::Result<()> {
        let Some(name) = &self.settings.node else { return Ok(()) };
        bail!(
            "{} belongs to the node '{name}': 'varve node --config FILE' starts it, and SIGTERM \
             stops it",
            self.dir.display()
        )
    }

    /// The key that signs tokens now.
    pub fn issuer(&self) -> anyhow::Result<Issuer> {
        let file = self.dir.join(KEY_FILE);
        let text =
            text_file::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
        Issuer::from_hex(&text).ok().with_context(|| format!("{} is damaged", file.display()))
    }

    /// Checks this cluster's tokens.
    pub fn verifier(&self) -> anyhow::Result<Verifier> {
        Ok(self
            .issuer()?
            .verifier(self.settings.tenant_id)
            .with_keys_file(Some(self.public_keys_file())))
    }

    /// A token for the process `id`. `tokens` renews it.
    pub fn role_token(
        &self,
        id: &str,
        scope: Scope,
        timeline: Option<TimelineId>,
    ) -> anyhow::Result<String> {
        Ok(self.issuer()?.issue(
            id,
            scope,
            self.settings.tenant_id,
            timeline,
            role_token_ttl_secs(scope),
        ))
    }

    /// An administrator's token for one call.
    pub fn admin_token(&self) -> anyhow::Result<String> {
        // Signing takes as long as a call. The same key gives the same token for a whole second.
        type Inputs = (Vec<u8>, TenantId, i64);
        static LAST: parking_lot::Mutex<Option<(Inputs, String)>> = parking_lot::Mutex::new(None);
        let key = std::fs::read(self.dir.join(KEY_FILE));
        let tenant_id = self.settings.tenant_id;
        let inputs = (key.unwrap_or_default(), tenant_id, jiff::Timestamp::now().as_second());
        if let Some((_, token)) = LAST.lock().as_ref().filter(|(last, _)| *last == inputs) {
            return Ok(token.clone());
        }

        let token =
            self.issuer()?.issue("varve", Scope::Admin, tenant_id, None, CALL_TOKEN_TTL_SECS);
        *LAST.lock() = Some((inputs, token.clone()));
        Ok(token)
    }

    /// User and group under which Postgres runs, if not our own.
    pub fn postgres_ids(&self) -> anyhow::Result<Option<(u32, u32)>> {
        user_ids(&self.settings.postgres_user)
    }

    /// Shuts out the machine's other users, and the superusers of its branches, from an object
    /// store that is a folder: all data is there. Safe to repeat.
    pub fn protect_objects(&self) -> anyhow::Result<()> {
        let Some(folder) = self.settings.object_folder() else { return Ok(()) };
        let objects = folder.join(self.settings.tenant_id.to_string());
        if objects.exists() {
            close_to_others(&objects, self.postgres_ids().unwrap_or_default())?;
        }
        Ok(())
    }
}

/// How long a process's token is valid. It is renewed after half that time, so the control plane
/// may be down for a weekend. A read replica's token lasts longer: people copy it for their stock
/// standbys, where it is never renewed.
pub fn role_token_ttl_secs(scope: Scope) -> u64 {
    24 * 3600 * if scope == Scope::Replica { 365 } else { 7 }
}

/// The URL of an object store that a user has named; a plain path is a folder.
pub fn object_store_url(given: &str) -> anyhow::Result<String> {
    let start = given.split_once(':').or_else(|| given.split_once("//"));
    let scheme = start.map(|(scheme, _)| scheme.to_ascii_lowercase());
    if let Some(scheme) = scheme.filter(|scheme| bucket::SCHEMES.contains(&scheme.as_str()))
        && !given.contains("://")
    {
        bail!("'{given}' is no object store: write {scheme}://BUCKET/PREFIX");
    }

    Ok(if given.contains("://") {
        given.to_owned()
    } else {
        format!("file://{}", std::path::absolute(given)?.display())
    })
}

/// Addresses on this machine for new safekeepers or pageservers with these numbers.
pub fn new_nodes(node_ids: impl Iterator<Item = u32>) -> anyhow::Result<Vec<Node>> {
    let node_ids: Vec<u32> = node_ids.collect();
    let ports = free_ports(2 * node_ids.len())?;
    let address = |port: u16| format!("127.0.0.1:{port}");
    let nodes = node_ids.into_iter().zip(ports.as_chunks().0).map(|(node_id, &[pg, http])| Node {
        node_id: NodeId(node_id),
        listen_pg: address(pg),
        listen_http: address(http),
    });
    Ok(nodes.collect())
}

/// Writes [`GITIGNORE`], unless the user has such a file, or `dir` is the top of a checkout, where
/// it would hide all the user's files.
fn hide_from_git(dir: &Path) -> anyhow::Result<()> {
    let (name, text) = GITIGNORE;
    if dir.join(name).exists() || dir.join(".git").exists() {
        return Ok(());
    }
    write_private(&dir.join(name), text)?;
    // The checkout may belong to another user, whose git must read the file.
    Ok(std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(0o644))?)
}

/// `text` (TOML) without the lines that set these `keys`.
fn without_keys(text: &str, keys: &[&str]) -> String {
    let is_named = |key: &str| keys.contains(&key.trim().trim_matches(['"', '\'']));
    let stays = |line: &&str| !line.split_once('=').is_some_and(|(key, _)| is_named(key));
    text.lines().filter(stays).flat_map(|line| [line, "\n"]).collect()
}

/// `text` (TOML) with another value for the top-level key `name`, and everything else, comments
/// too, as it was.
fn with_setting(text: &str, name: &str, value: &str) -> Option<String> {
    let sets_it = |line: &str| {
        line.trim_start()
            .strip_prefix(name)
            .is_some_and(|after| after.trim_start().starts_with('='))
    };
    let mut top_level = text.lines().take_while(|line| !line.trim_start().starts_with('['));
    let line_number = top_level.position(sets_it)?;

    let new_line = format!("{name} = {}", toml::Value::from(value));
    let mut lines: Vec<&str> = text.lines().collect();
    lines[line_number] = &new_line;
    Some(lines.join("\n") + "\n")
}

/// The cluster's retention period, in seconds, in a pageserver's configuration.
pub fn history_in(configuration: &toml::Table) -> u64 {
    configuration
        .get(HISTORY_KEY)
        .and_then(|seconds| seconds.clone().try_into().ok())
        .unwrap_or(HISTORY_SECONDS_DEFAULT)
}

/// `text` (TOML) with this retention period, and everything else as it was.
fn with_history(text: &str, seconds: u64) -> String {
    const SECTION: &str = "[configuration.pageserver]";
    let new_line = format!("{HISTORY_KEY} = {seconds}");
    let others = without_keys(text, &[HISTORY_KEY]);
    let mut lines: Vec<&str> = others.lines().collect();

    match lines.iter().position(|line| line.trim_start().starts_with(SECTION)) {
        Some(header) => lines.insert(header + 1, &new_line),
        None => lines.extend(["", SECTION, &new_line]),
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn settings(object_store: &str) -> String {
        let node = "node_id = 1\nlisten_pg = 'a'\nlisten_http = 'b'";
        format!(
            "tenant_id = '{}'\nobject_store = '{object_store}'\npostgres_dir = \
             '/p'\npostgres_user = 'postgres'\nhydrate = 'auto'\napi = 'c'\n[pageserver]\n{node}",
            TenantId([1; 16])
        )
    }

    /// A cluster of the tenant `0101...` in `dir`, with these files besides those that each cluster
    /// has.
    pub fn cluster_with(dir: &Path, files: &[&str]) -> Cluster {
        for file in files {
            let file = dir.join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "x").unwrap();
        }

        std::fs::write(
            dir.join(SETTINGS_FILE),
            settings(&format!("file://{}/objects", dir.display())),
        )
        .unwrap();
        std::fs::write(dir.join(KEY_FILE), "x").unwrap();
        std::fs::write(dir.join(SAFEKEEPERS_FILE), Nodes::to_toml(&[])).unwrap();
        Cluster::open(dir).unwrap()
    }

    #[test]
    fn new_nodes_listen_on_different_ports() {
        let nodes = new_nodes([0, 1].into_iter().chain(1..=SAFEKEEPERS)).unwrap();
        let mut addresses: Vec<String> =
            nodes.into_iter().flat_map(|node| [node.listen_pg, node.listen_http]).collect();
        addresses.sort();
        addresses.dedup();
        assert_eq!(addresses.len(), 10);
    }

    #[test]
    fn a_copy_never_gives_out_the_ports_of_its_stopped_original() {
        let dir = tempfile::tempdir().unwrap();
        let copy = cluster_with(dir.path(), &[]);
        std::fs::write(dir.path().join(PROXY_PORTS_FILE), "7500 7501\n").unwrap();
        assert!(port::claim(7500));

        copy.take_new_ports().unwrap();
        assert!(!port::claim(7500) && !copy.has_port(7500));
    }

    #[test]
    fn unknown_keys_in_the_settings_are_refused() {
        let good = settings("file:///x");
        assert!(toml::from_str::<Settings>(&good).is_ok());
        let error =
            toml::from_str::<Settings>(&format!("port = 5\n{good}")).unwrap_err().to_string();
        assert!(error.contains("port"), "{error}");
    }

    #[test]
    fn a_mistyped_bucket_is_not_taken_for_a_folder() {
        for typed in ["s3:/bucket", "s3:bucket", "s3//bucket/prefix"] {
            assert!(object_store_url(typed).is_err(), "{typed}");
        }
        assert_eq!(object_store_url("/s3/bucket").unwrap(), "file:///s3/bucket");
    }

    #[test]
    fn the_retention_is_added_once() {
        let text = with_history(&with_history("a = 1 # one", 5), 6);
        assert_eq!(text, "a = 1 # one\n\n[configuration.pageserver]\nhistory_seconds = 6\n");
    }

    #[test]
    fn one_setting_changes_and_the_rest_stays() {
        let text = "a = 1 # one\n  postgres_dir='/old'\nhydrate = \"auto\"\n[pageserver]\nhydrate \
                    = \"x\"\n";
        let changed = with_setting(text, "postgres_dir", "/with \"quotes\"").unwrap();
        assert_eq!(
            changed,
            "a = 1 # one\npostgres_dir = '/with \"quotes\"'\nhydrate = \
             \"auto\"\n[pageserver]\nhydrate = \"x\"\n"
        );
        assert_eq!(
            changed.parse::<toml::Table>().unwrap()["postgres_dir"].as_str(),
            Some("/with \"quotes\"")
        );
        assert_eq!(with_setting(text, "postgres", "x"), None);
        assert_eq!(with_setting("[t]\nhydrate = 1", "hydrate", "x"), None);
    }

    #[test]
    fn a_port_that_another_process_has_chosen_for_a_role_is_not_free() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = cluster_with(dir.path(), &[]);
        let listen_pg = "127.0.0.1:20001".into();
        let listen_http = "127.0.0.1:20002".into();
        cluster.set_safekeepers(&[Node { node_id: NodeId(1), listen_pg, listen_http }]).unwrap();
        std::fs::write(dir.path().join(PROXY_PORTS_FILE), "20004 20005\n").unwrap();
        let taken = [1, 20001, 20002, 20003, 20005].map(|port| cluster.has_port(port));
        assert_eq!(taken, [false, true, true, false, true]);
    }
}
