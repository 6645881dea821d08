//! The start of a node, before anything runs: it finds its entry, makes sure that no copy of it is
//! running, and registers its key.
//!
//! # Start numbers (hazard H-N2)
//! A node takes the next number of `TENANT/nodes/node-ID/` at its start and then every 18 seconds,
//! as its safekeeper does for its own disk. A folder that lacks the newest number, or is not where
//! it was at its last start, is a copy or a new one. Before such a node writes anything, it watches
//! the numbers for longer than that interval. If they advance, the original is alive, and the copy
//! exits.
//!
//! # Crash story
//! A key is on the disk before the roster names it. After a crash in between, the next start
//! registers the same key.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bucket::{Bucket, BucketError};
use catalog::addresses::{NODE_PORT, with_port};
use catalog::roster::{NodeEntry, NodeRole, Roster};
use persistence::roster_store::{self, RosterStore};
use relay::{Identity, Relay};
use safekeeper::{Registration, Verdict};
use tokio::net::{TcpListener, lookup_host};
use tokio::time::sleep;

use crate::directory::cluster::{self, Cluster, SAFEKEEPERS_FILE};
use crate::directory::config::{NodeConfig, ticket_hash};
use crate::directory::password::PasswordKey;
use crate::directory::private_files::{sync_dir, write_private};
use crate::directory::settings::{SETTINGS_FILE, Settings, user_ids};
use crate::directory::{local_dirs, postgres};
use crate::peers::polling::{SHORT_INTERVAL, WATCH_TIME};
use crate::shared::node::Node;

/// The node's key for TLS, below its directory.
pub const NODE_KEY_FILE: &str = "node.key";
/// Records where the directory was at the last start.
pub const PLACE_FILE: &str = "place";
/// Records which object store has passed the probe.
const PROBED_FILE: &str = "probed";
/// A node that has started before waits no longer for the object store (hazard H-N13).
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// A node that may run.
pub struct Joined {
    /// What its parts share.
    pub node: Node,
    /// Its directory.
    pub cluster: Cluster,
    /// For the other nodes; absent if it is standalone.
    pub listener: Option<std::net::TcpListener>,
    /// Its registration, and the object store's verdict on it. A node that has founded its
    /// cluster has none: its folder may be moved and copied freely.
    pub numbers: Option<(Registration, Verdict)>,
    /// Present if it has started without writing to the object store.
    pub unrecorded_start: Option<Start>,
}

/// What a start changes in the node's entry of the roster, beside its key and its version. It also
/// ends a drain that was for this start.
pub struct Start {
    pub(super) has_fuse: bool,
    pub(super) dir: Option<String>,
}

/// Joins the cluster: finds the node's entry in the roster, makes sure that no copy of the node
/// runs, and registers its key. `dir` exists, and no other process uses it.
pub async fn join(config: &NodeConfig, dir: &Path) -> anyhow::Result<Joined> {
    let (store, has_store) = open_roster(config, dir).await?;
    let roster = store.get();
    let entry = roster
        .named(&config.name)
        .ok()
        .filter(|entry| entry.ticket_hash == ticket_hash(&config.ticket));
    let entry = entry.with_context(|| {
        format!(
            "this configuration matches no registered node: '{}' was removed or replaced. 'varve \
             node add' makes a new one",
            config.name
        )
    })?;

    let listen = match &config.listen {
        Some(given) => given.clone(),
        None => listen_address(entry, &roster).await,
    };
    let listener = self::listen(&listen, entry.port).await?;

    let numbers = Registration::of_node(&config.object_store, roster.tenant_id, entry.node_id, dir);
    probe_once(&**store.bucket(), config, dir).await?;
    let verdict = register_start(&numbers, dir, &config.name).await?;

    let node = Node::new(entry.clone(), listen, store, Relay::new(open_identity(dir)?));
    let cluster = prepare_dir(config, dir, &node, &roster)?;
    let has_fuse = entry.is(NodeRole::Compute) && has_fuse(&cluster)?;
    if entry.is(NodeRole::Compute) && !has_fuse && cluster.settings.hydrate != "eager" {
        tracing::warn!("this node cannot use FUSE: 'varve doctor' says why, and what it costs");
    }
    let start = Start { has_fuse, dir: config.dir.to_str().map(Into::into) };
    if has_store {
        start.record(&node).await?;
    }

    let password_key = config.password_key.as_deref().and_then(PasswordKey::from_hex);
    if password_key.is_some_and(|key| !key.fits(&roster)) {
        tracing::warn!("the password_key in this node's file is not the cluster's, and is ignored");
    } else {
        *node.password_key.lock() = password_key;
    }
    Ok(Joined {
        node,
        cluster,
        listener: Some(listener),
        numbers: Some((numbers, verdict)),
        unrecorded_start: (!has_store).then_some(start),
    })
}

impl Start {
    async fn record(&self, node: &Node) -> anyhow::Result<()> {
        let change = |entry: &mut NodeEntry| {
            entry.key = Some(node.relay.public_key().clone());
            entry.record_version(crate::version::get());
            (entry.has_fuse, entry.dir) = (self.has_fuse, self.dir.clone());
            entry.end_drain_for_restart();
        };
        node.roster.update(|roster| node.own_entry(roster).map(change)).await
    }

    /// Records it as soon as the object store is back. The node's copy of the roster cannot tell
    /// whether that is needed: it may be from before a drain.
    pub async fn record_later(&self, node: &Node) {
        // The outage is a problem of its own.
        while self.record(node).await.is_err() {
            sleep(SHORT_INTERVAL).await;
        }
    }
}

/// Fails if the node of `entry` is running anywhere. That takes up to [`WATCH_TIME`].
pub async fn check_gone(
    object_store: &str,
    roster: &Roster,
    entry: &NodeEntry,
    dir: &Path,
) -> anyhow::Result<()> {
    let numbers = Registration::of_node(object_store, roster.tenant_id, entry.node_id, dir);
    let name = &entry.name;
    ensure!(
        !is_running_elsewhere(&numbers, name).await?,
        "the node '{name}' is running at {}: stop it before you replace it",
        entry.address
    );
    Ok(())
}

/// Opens the port for other nodes.
pub async fn listen(host: &str, port: u16) -> anyhow::Result<std::net::TcpListener> {
    let address = with_port(host, port);
    let listener = TcpListener::bind(&address).await.and_then(TcpListener::into_std);
    listener.with_context(|| {
        format!(
            "cannot listen on {address}; if that address is not this host's own, set listen = \
             \"0.0.0.0\" in the node's file"
        )
    })
}

/// Where a node listens unless it is told otherwise: at its address.
///
/// Debian's installer gives a host's own name a loopback address. If other nodes are elsewhere, the
/// node listens at the address from which it would call them.
pub async fn listen_address(entry: &NodeEntry, roster: &Roster) -> String {
    let Some(other) = other_host_beyond_loopback(&entry.address, roster).await else {
        return entry.address.clone();
    };

    // Connecting a UDP socket only chooses a route, and sends nothing.
    let any = if other.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let own = UdpSocket::bind(any)
        .and_then(|socket| socket.connect(other).and_then(|()| socket.local_addr()));
    let Ok(own) = own else { return entry.address.clone() };
    tracing::info!("{} is a loopback address here: listening on {}", entry.address, own.ip());
    own.ip().to_string()
}

/// If `listen` is a name for a loopback address: a node that cannot reach it there.
pub async fn other_host_beyond_loopback(listen: &str, roster: &Roster) -> Option<SocketAddr> {
    let resolve = async |host: &str| {
        let found = tokio::time::timeout(STORE_TIMEOUT, lookup_host((host, NODE_PORT))).await;
        found.ok()?.ok()?.next()
    };
    if listen.parse::<IpAddr>().is_ok() || !resolve(listen).await?.ip().is_loopback() {
        return None;
    }

    for other in roster.nodes.iter().filter(|other| other.address != listen) {
        if let Some(address) =
            resolve(&other.address).await.filter(|address| !address.ip().is_loopback())
        {
            return Some(address);
        }
    }
    None
}

/// The roster, and whether it is the object store's newest. Without an answer from there it is the
/// copy of the last start.
async fn open_roster(config: &NodeConfig, dir: &Path) -> anyhow::Result<(RosterStore, bool)> {
    let bucket = bucket::open(&config.object_store).await?;
    if let Some(copy) = roster_store::read_copy(dir)? {
        let found =
            bucket::within(&*bucket, STORE_TIMEOUT, roster_store::find_tenant(&*bucket)).await;
        if let Ok(Ok(Some(other))) = found {
            ensure!(
                other == copy.tenant_id,
                "{} was used by another cluster ({}) than the one in {}: delete that folder, or \
                 name another with dir in the node's file",
                dir.display(),
                copy.tenant_id,
                config.object_store
            );
        }

        let store = RosterStore::resume(bucket, copy, Some(dir));
        let refreshed = bucket::within(&**store.bucket(), STORE_TIMEOUT, store.refresh())
            .await
            .map_err(Into::into)
            .flatten();
        let refreshed = refreshed.inspect_err(|error| {
            tracing::warn!("continuing with the last known list of nodes: {error:#}")
        });
        return Ok((store, refreshed.is_ok()));
    }

    loop {
        match RosterStore::find(bucket.clone()).await {
            Ok(found) => {
                return Ok((
                    RosterStore::resume(bucket, Roster::clone(&found.get()), Some(dir)),
                    true,
                ));
            }
            Err(error) if matches!(error.downcast_ref(), Some(BucketError::Unavailable(_))) => {
                tracing::warn!("waiting: {error:#}")
            }
            Err(error) => return Err(error),
        }
        sleep(STORE_TIMEOUT).await;
    }
}

/// A fingerprint that distinguishes one folder on one machine from a copy of it.
fn fingerprint_of(dir: &Path) -> std::io::Result<String> {
    let machine = ["/etc/machine-id", "/sys/class/dmi/id/product_uuid"]
        .map(|file| std::fs::read_to_string(file).unwrap_or_default());
    Ok(format!("{}{} {}\n", machine.concat(), dir.display(), std::fs::metadata(dir)?.ino()))
}

/// Refuses an object store that does not honour conditional puts (hazard H-D11). The probe runs
/// whenever the route to the store has changed.
async fn probe_once(bucket: &dyn Bucket, config: &NodeConfig, dir: &Path) -> anyhow::Result<()> {
    let file = dir.join(PROBED_FILE);
    let route = bucket::route(&config.object_store);
    if std::fs::read_to_string(&file).is_ok_and(|probed| probed == route) {
        return Ok(());
    }

    bucket::probe(bucket).await?;
    write_private(&file, &route)
}

async fn register_start(numbers: &Registration, dir: &Path, name: &str) -> anyhow::Result<Verdict> {
    let fingerprint = fingerprint_of(dir)?;
    let has_moved =
        std::fs::read_to_string(dir.join(PLACE_FILE)).map_or(true, |last| last != fingerprint);
    if has_moved {
        await_silence(numbers, name).await?;
    }

    let mut verdict = numbers.check().await?;
    if let Verdict::Superseded { newest } = verdict {
        if !has_moved {
            await_silence(numbers, name).await?;
        }
        verdict = numbers.begin_after(newest).await?;
    }

    ensure!(
        !matches!(verdict, Verdict::Superseded { .. }),
        "another copy of the node '{name}' has just started: this copy is exiting"
    );
    write_private(&dir.join(PLACE_FILE), &fingerprint)?;
    Ok(verdict)
}

/// Watches this node's registration for [`WATCH_TIME`], and fails if another copy renews it.
async fn await_silence(numbers: &Registration, name: &str) -> anyhow::Result<()> {
    ensure!(
        !is_running_elsewhere(numbers, name).await?,
        "the node '{name}' is running elsewhere, and this is a copy of it: stop that one first, or \
         use 'varve node add'"
    );
    Ok(())
}

async fn is_running_elsewhere(numbers: &Registration, name: &str) -> anyhow::Result<bool> {
    let Some(newest) = numbers.newest_number().await? else { return Ok(false) };
    let timeout = WATCH_TIME.as_secs();
    tracing::warn!(
        "this folder is new, or a copy: checking for {timeout} s whether '{name}' runs elsewhere"
    );

    for _ in 0..timeout {
        sleep(Duration::from_secs(1)).await;
        if numbers.newest_number().await? != Some(newest) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether computes can mount their files on this host.
pub fn has_fuse(cluster: &Cluster) -> anyhow::Result<bool> {
    let dir = local_dirs::reachable_by_postgres(cluster, "fuse-trial")?;
    let has_fuse = cluster.settings.hydrate != "eager" && compute_ctl::try_fuse_mount(&dir).is_ok();
    let _ = std::fs::remove_dir(&dir);
    Ok(has_fuse)
}

/// The key for TLS of the node in `dir`, which gets one if it has none.
pub fn open_identity(dir: &Path) -> anyhow::Result<Identity> {
    let file = dir.join(NODE_KEY_FILE);
    if !file.exists() {
        write_private(&file, &Identity::new_secret()?)?;
        sync_dir(dir)?;
    }
    let identity = wire::text_file::read(&file).and_then(|secret| Identity::from_secret(&secret));
    identity.with_context(|| {
        format!("{} cannot be used: delete it, and the node makes a new key", file.display())
    })
}

/// Writes the files from which roles and commands learn where they are. The files are rewritten at
/// each start.
fn prepare_dir(
    config: &NodeConfig,
    dir: &Path,
    node: &Node,
    roster: &Roster,
) -> anyhow::Result<Cluster> {
    let postgres_user =
        config.postgres_user.as_deref().unwrap_or(cluster::POSTGRES_USER).to_owned();

    // The node in control bootstraps the cluster, which needs Postgres too.
    let needs_postgres = config.postgres_dir.is_some()
        || node.entry.is(NodeRole::Compute)
        || node.entry.is(NodeRole::Control);
    let choose = || {
        compute_ctl::capabilities::check_root()?;
        postgres::choose(
            config.postgres_dir.as_deref(),
            user_ids(&postgres_user)?,
            config.postgres_version,
        )
    };
    let (postgres_dir, postgres_version) = needs_postgres
        .then(choose)
        .transpose()?
        .map(|found| (found.dir, found.version.major))
        .unwrap_or_default();

    let hydrate = config.hydrate.clone().unwrap_or_else(|| "auto".into());
    let settings = Settings {
        tenant_id: roster.tenant_id,
        object_store: config.object_store.clone(),
        postgres_dir,
        postgres_version,
        data_checksums: false,
        postgres_user,
        hydrate,
        cache_mib: config.cache_mib,
        peer_cache: config.peer_cache,
        max_endpoints: config.max_endpoints,
        api: node.loopback.route_to_api(),
        node: Some(config.name.clone()),
        address: None,
        listen: None,
        tls_cert_file: config.tls_cert_file.as_deref().map(std::path::absolute).transpose()?,
        tls_key_file: config.tls_key_file.as_deref().map(std::path::absolute).transpose()?,
        load_balancers: config.load_balancers.clone(),
        public_host: config.public_host.clone(),
        monitoring_address: config.monitoring_address,
        further_postgres_dirs: config.further_postgres_dirs.clone(),
        pageserver: node.loopback.route_to_pageserver(),
        configuration: config.configuration.clone(),
    };

    let own = node.entry.is(NodeRole::Safekeeper).then(|| node.loopback.safekeeper());
    write_private(&dir.join(SAFEKEEPERS_FILE), &wire::nodes::Nodes::to_toml(own.as_slice()))?;
    write_private(
        &dir.join(SETTINGS_FILE),
        &format!(
            "# Made anew from the node's file at each start.\n{}",
            toml::to_string(&settings)?
        ),
    )?;
    Cluster::adopt_edits(dir)
}
