//! The start of a node that founds its cluster, as that of `varve up` does.
//!
//! Such a node is not added by a command, so it makes the roster itself, from the files in its
//! directory. For as long as it is the only node, those files are the truth: it starts without the
//! object store, and stores its roster again if the store has lost it.
//!
//! # Taking over a cluster of an earlier version (hazard H-N16)
//! 1. The roster is stored, with the password in encrypted form. Earlier versions ignore it.
//! 2. One put gives the catalog the endpoints that should run, removes the password, and raises its
//!    format, so that earlier versions refuse the cluster. That put decides.
//! 3. The versions of the catalog that have the password are deleted.
//!
//! After a crash before the second step, either version can go on. After a crash before the third,
//! the next start finds `takeover` in the node's directory and repeats it.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bucket::Bucket;
use catalog::addresses::{FIRST_BRANCH_PORT, NODE_PORT};
use catalog::branch::{Branch, Placement};
use catalog::roles::EndpointKind;
use catalog::roster::{NodeEntry, NodeRole, NodeState, Roster};
use catalog::{Catalog, MAIN};
use compute_ctl::Notes;
use persistence::catalog_file;
use persistence::roster_store::{self, RosterStore, UNSTORED};
use relay::{PublicKey, Relay};
use types::NodeId;
use wire::auth::Issuer;
use wire::http::ApiError;
use wire::port::free_ports;

use crate::directory::cluster::{Cluster, history_in};
use crate::directory::password::PasswordKey;
use crate::directory::private_files::{sync_dir, write_private};
use crate::peers::joining::{self, Joined, Start};
use crate::shared::blocking::internal;
use crate::shared::node::Node;
use crate::shared::state::SharedState;
use crate::supervisor::tokens::OLD_KEY_FILE;

/// The number of the node that founds a cluster.
const FOUNDER: NodeId = NodeId(1);
/// Exists while a takeover may have left the password in old versions of the catalog.
const TAKEOVER_FILE: &str = "takeover";
/// Longest that a start waits for the stored roster, which it can do without.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a founding node's entry says, as its files have it now.
struct Facts {
    /// Its address and its port for other nodes.
    address: (String, u16),
    dir: Option<String>,
    key: PublicKey,
    token_key: String,
    safekeepers: Vec<NodeId>,
    has_fuse: bool,
}

impl Facts {
    fn read(cluster: &Cluster, key: &PublicKey, has_fuse: bool) -> anyhow::Result<Facts> {
        let loopback = catalog::addresses::Loopback::of(cluster.settings.tenant_id, FOUNDER);
        let own = cluster
            .safekeepers
            .all()
            .into_iter()
            .filter(|safekeeper| !loopback.is_relayed(safekeeper));
        Ok(Facts {
            address: cluster
                .settings
                .address
                .clone()
                .map_or(("127.0.0.1".into(), 0), |host| (host, NODE_PORT)),
            dir: cluster.dir.to_str().map(Into::into),
            key: key.clone(),
            token_key: cluster.issuer()?.public_key(),
            safekeepers: own.map(|safekeeper| safekeeper.node_id).collect(),
            has_fuse,
        })
    }

    /// Writes them into the node's entry, unless the node was removed.
    fn record(&self, roster: &mut Roster) {
        roster.node_id_last =
            self.safekeepers.iter().copied().fold(roster.node_id_last, NodeId::max);
        let generation = roster.key_generation;
        let oldest = roster.key_generation_min;
        let Ok(entry) = roster.node_mut(FOUNDER) else { return };

        (entry.address, entry.port) = self.address.clone();
        entry.dir.clone_from(&self.dir);
        entry.key = Some(self.key.clone());
        entry.safekeepers = Some(self.safekeepers.clone());
        entry.has_fuse = self.has_fuse;
        entry.record_version(crate::version::get());

        if !entry.token_keys.range(oldest..).any(|(_, key)| *key == self.token_key) {
            entry.token_keys.insert(generation, self.token_key.clone());
            entry.signs_with = generation;
        }
    }
}

/// The roster of a cluster that has none yet. [`Facts::record`] completes it.
fn first_roster(cluster: &Cluster) -> Roster {
    let settings = &cluster.settings;
    let mut roster = Roster::new(
        settings.tenant_id,
        String::new(),
        history_in(&settings.configuration.pageserver),
    );
    roster.version = UNSTORED;
    roster.data_checksums = settings.data_checksums;
    roster.pageserver = Some(FOUNDER);

    // An earlier version may have exchanged the signing key, and not retired the old one yet.
    let old_key = std::fs::read_to_string(cluster.dir.join(OLD_KEY_FILE)).ok();
    let old_key = old_key.and_then(|text| Issuer::from_hex(&text).ok());
    roster.key_generation += u32::from(old_key.is_some());

    use NodeRole::{Compute, Control, Pageserver, Proxy, Safekeeper};
    roster.nodes.push(NodeEntry {
        node_id: FOUNDER,
        name: "first".into(),
        address: String::new(),
        port: 0,
        dir: None,
        safekeepers: None,
        zone: None,
        roles: BTreeSet::from([Safekeeper, Pageserver, Compute, Control, Proxy]),
        state: NodeState::Active,
        ticket_hash: String::new(),
        key: None,
        has_fuse: false,
        is_drained_for_restart: false,
        feature_level: None,
        version: None,
        token_keys: old_key
            .map(|key| (roster.key_generation_min, key.public_key()))
            .into_iter()
            .collect(),
        signs_with: 0,
        unknown: serde_json::Map::new(),
    });
    roster
}

/// Makes the node of `cluster`. It needs the object store only if other hosts may have joined, and
/// it does not remember them.
pub async fn found(cluster: Cluster) -> anyhow::Result<Joined> {
    let dir = &cluster.dir;
    let settings = &cluster.settings;
    let bucket = bucket::open(&settings.object_store).await?;
    let had_key = dir.join(joining::NODE_KEY_FILE).exists();
    let relay = Relay::new(joining::open_identity(dir)?);

    let copy = roster_store::read_copy(dir).inspect_err(|error| tracing::warn!("{error:#}"));
    let mut roster = match copy.ok().flatten().filter(|copy| copy.tenant_id == settings.tenant_id) {
        Some(copy) => copy,
        None if settings.address.is_some()
            && roster_store::find_tenant(&*bucket).await? == Some(settings.tenant_id) =>
        {
            Roster::clone(&RosterStore::of_tenant(bucket.clone(), settings.tenant_id).await?.get())
        }
        None => first_roster(&cluster),
    };

    let newer = read_newer(&bucket, &roster).await;
    let newest = newer.as_deref().unwrap_or(&roster);
    // Only a successor's entry has a ticket, and another key than this node.
    let is_successor = |entry: &NodeEntry| {
        !entry.ticket_hash.is_empty() && entry.key.as_ref() != Some(relay.public_key())
    };
    ensure!(
        !(had_key && newest.node(FOUNDER).is_some_and(is_successor)),
        "another node has taken this one's place, as after 'varve up --restore': the cluster goes \
         on there, and this folder must not start again"
    );
    if newest.nodes.len() > 1 {
        roster = newest.clone();
    }

    // Only among several hosts does it matter which have FUSE.
    let has_fuse = settings.address.is_some() && joining::has_fuse(&cluster)?;
    let facts = Facts::read(&cluster, relay.public_key(), has_fuse)?;
    let mut own = roster.clone();
    facts.record(&mut own);
    let entry = own
        .node(FOUNDER)
        .cloned()
        .context("this node was removed from its cluster: its folder can be deleted")?;
    ensure!(
        entry.port != 0 || own.nodes.len() == 1,
        "other hosts have joined this cluster: give this one its address with 'varve up --address'"
    );
    if own.nodes.len() == 1 {
        roster = own;
    }

    let listen = joining::listen_address(&entry, &roster).await;
    let listener = match entry.port {
        0 => None,
        port => Some(joining::listen(&listen, port).await?),
    };
    // `register` is repeated while the node runs, so it cannot end a drain that was for this start.
    let unrecorded_start = (roster.nodes.len() > 1).then_some(Start { has_fuse, dir: facts.dir });
    let node = Node::new(entry, listen, RosterStore::resume(bucket, roster, Some(dir)), relay);
    Ok(Joined { node, cluster, listener, numbers: None, unrecorded_start })
}

/// The stored roster, if the store answers at once and has a newer one than `known`. This folder
/// may be an old copy, and its pageserver must not fence a successor (hazard H-N89).
async fn read_newer(bucket: &Arc<dyn Bucket>, known: &Roster) -> Option<Arc<Roster>> {
    let reading = RosterStore::of_tenant(bucket.clone(), known.tenant_id);
    let stored = tokio::time::timeout(STORE_TIMEOUT, reading).await.ok()?.ok()?.get();
    (stored.version > known.version).then_some(stored)
}

/// Makes the roster in the store say what the files of a founding node say. The caller has read the
/// catalog, which shows that this is the right store.
pub async fn register(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    let facts = Facts::read(cluster, node.relay.public_key(), node.entry.has_fuse)?;
    // A directory that was made by hand has never seen the stored entry, and adopts it.
    let adopts = node.roster.get().version == UNSTORED;
    let record_own = |roster: &mut Roster| {
        if adopts && let Some(entry) = roster.node_mut(FOUNDER).ok() {
            entry.ticket_hash.clone_from(&node.entry.ticket_hash);
        }
        // A folder from before other hosts joined has no address, and must not erase the stored
        // one.
        let is_outdated = node.entry.port == 0 && roster.nodes.len() > 1;
        if node.own_entry(roster).is_ok() && !is_outdated {
            facts.record(roster);
        }
    };

    if node.roster.get().nodes.len() > 1 {
        let record = |roster: &mut Roster| {
            record_own(roster);
            Ok(())
        };
        return node.roster.update(record).await;
    }

    node.roster.publish(record_own).await?;
    remove_if_there(&cluster.dir.join(OLD_KEY_FILE))?;
    if !node.is_standalone() {
        roster_store::claim(&**node.roster.bucket(), cluster.settings.tenant_id).await?;
    }
    Ok(())
}

/// Makes the node of `cluster` the only one in the stored roster, unless it has started before.
/// Nodes that still run find that they were removed.
pub async fn replace_nodes(cluster: &Cluster, bucket: Arc<dyn Bucket>) -> anyhow::Result<()> {
    let tenant_id = cluster.settings.tenant_id;
    let has_roster = !bucket.list(&format!("{tenant_id}/roster/"), 1).await?.is_empty();
    if !has_roster || roster_store::read_copy(&cluster.dir)?.is_some() {
        return Ok(());
    }

    let key = joining::open_identity(&cluster.dir)?.public_key().clone();
    let facts = Facts::read(cluster, &key, false)?;
    let replace = |roster: &mut Roster| {
        (roster.nodes, roster.pageserver) = (first_roster(cluster).nodes, Some(FOUNDER));
        roster.further_pageservers.values_mut().for_each(|node_id| *node_id = FOUNDER);
        // An earlier node of this kind recognizes its entry by this.
        roster.nodes[0].ticket_hash = format!("{:032x}", rand::random::<u128>());
        facts.record(roster);
        Ok(())
    };

    let store = RosterStore::of_tenant(bucket.clone(), tenant_id).await?;
    store.update(replace).await?;
    drop(RosterStore::resume(bucket, Roster::clone(&store.get()), Some(&cluster.dir)));
    Ok(())
}

/// The number and the name of the node that has this directory.
pub fn own_node(cluster: &Cluster) -> anyhow::Result<(NodeId, String)> {
    let roster = roster_store::read_copy(&cluster.dir)?.unwrap_or_else(|| first_roster(cluster));
    let id = match &cluster.settings.node {
        Some(name) => roster.named(name)?.node_id,
        None => FOUNDER,
    };
    Ok((id, roster.name_of(id)))
}

/// Stores the first superuser's password in the roster.
pub async fn store_password(state: &SharedState, password: &str) -> anyhow::Result<()> {
    let key = PasswordKey::read_or_make(&state.cluster.dir)?;
    *state.node.password_key.lock() = Some(key);
    state.node.roster.update(|roster| key.store(password, roster)).await
}

/// Gives the endpoints of a founding node ports that other clusters on its machine are unlikely to
/// have.
pub fn choose_ports(catalog: &mut Catalog) -> Result<(), ApiError> {
    let ports = free_ports(2).map_err(|error| internal(error.into()))?;
    catalog.format_min = catalog.format_min.max(Some(catalog_file::FORMAT_WITH_PLACEMENTS));
    if catalog.port_last.is_none_or(|last| last < FIRST_BRANCH_PORT) {
        catalog.port_last = Some(ports[0]);
    }

    if let Some(main) = catalog.branches.named(MAIN).filter(|main| main.port == 0) {
        catalog.branches.change(main.timeline_id, |main| main.port = ports[1]);
    }
    Ok(())
}

/// Takes over the catalog of an earlier version of `varve up`, if that is what the store has.
pub async fn take_over(state: &SharedState) -> anyhow::Result<()> {
    let Ok(catalog) = state.catalog.get().await else { return Ok(()) };
    let marker = state.cluster.dir.join(TAKEOVER_FILE);

    if catalog.predates_nodes() {
        store_password(state, &catalog.password).await?;
        write_private(&marker, "")?;
        sync_dir(&state.cluster.dir)?;

        let change = |catalog: &mut Catalog| {
            let branches: Vec<Branch> = catalog.live_branches().cloned().collect();
            for branch in branches {
                catalog.branches.put(with_placements(state, branch, catalog.version + 1));
            }
            catalog.password.clear();
            choose_ports(catalog)
        };
        state.catalog.update(change).await?;
        tracing::info!("the catalog now says which endpoints run");
    }

    // A cluster of several hosts that was restored on this one.
    if state.catalog.get().await?.format_min.is_none() {
        state.catalog.update(choose_ports).await?;
    }

    if marker.exists() {
        state.catalog.delete_history().await?;
        remove_if_there(&marker)?;
    }
    Ok(())
}

/// `branch` with what the files of its endpoints say about it.
fn with_placements(state: &SharedState, mut branch: Branch, placed_at: u64) -> Branch {
    for kind in branch.endpoints() {
        let id = kind.process_id(&branch.name);
        let should_run =
            state.processes.find(&id).is_some_and(|process| state.processes.should_run(&process));
        if should_run && branch.port_of(kind) != 0 {
            let generation = (kind == EndpointKind::Primary).then_some(branch.generation);
            branch.set_placement(
                kind,
                Placement {
                    should_run,
                    node_id: Some(FOUNDER),
                    placed_at,
                    generation,
                    ..Placement::default()
                },
            );
        }
    }

    let notes =
        Notes::in_dir(state.cluster.process_dir(&EndpointKind::Primary.process_id(&branch.name)));
    if notes.has_inherited_subscriptions() {
        branch.preparation.begin();
    }
    branch
}

pub(super) fn remove_if_there(file: &Path) -> anyhow::Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot delete {}", file.display()))
        }
        _ => Ok(()),
    }
}
