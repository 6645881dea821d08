//! `varve node join`: makes this host a node, or finds that it is one. An orchestrator runs it
//! before each start, and keeps no file and no secret for it (hazard H-V16).
//!
//! The node's ticket follows from its name, its address and its roles. So a host that has lost its
//! folder is the same node with an empty disk, which the cluster admits again by itself.
//!
//! # Crash story
//! Each step follows from the folder and the roster, so the command is repeated after a crash. The
//! key of the password is on disk before a cluster is made with it. The folder of a removed node is
//! emptied before the node is added again. Its copy of the roster and the node's file go last,
//! since they tell the next attempt to go on.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bucket::Bucket;
use catalog::roles::CONTROL_PLANE;
use catalog::roster::{NewNode, NodeEntry, NodeRole, Roster};
use clap::{Args, ValueEnum as _};
use node::directory::cluster::object_store_url;
use node::directory::config::{NodeConfig, ticket_hash};
use node::directory::password::{KEY_FILE, PasswordKey, REPLACED_KEY_FILE};
use node::directory::private_files::{sync_dir, write_private};
use node::directory::settings;
use node::peers::joining;
use node::processes::Processes;
use persistence::roster_store::{self, COPY_FILE, RosterStore};
use serde::Serialize;
use wire::text_file::Toml;

use crate::cli::{Options, init, print, print_json, warn, word};

/// The node's file, in its folder.
const NODE_FILE: &str = "node.toml";
/// That file's first line, which shows that this command has had the folder to itself.
const HEADING: &str = "# Made anew by 'varve node join'.\n";
/// What stays when a folder is emptied. A key may be the last copy.
const KEPT: [&str; 3] = ["lost+found", KEY_FILE, REPLACED_KEY_FILE];
/// A node that has run before waits no longer for the object store (hazard H-N13).
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the store is asked whether another host has made the cluster, or has joined it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Options of `varve node join`.
#[derive(Args)]
pub struct Join {
    /// The node's name.
    name: String,
    /// The cluster's object store.
    #[arg(long, value_name = "s3://...|DIR")]
    object_store: String,
    /// The name or IP address at which clients and other nodes reach this host.
    #[arg(long, value_name = "HOST", value_parser = catalog::addresses::check_host)]
    address: String,
    /// What it does, with commas between [default: all]
    #[arg(long, value_delimiter = ',')]
    roles: Vec<NodeRole>,
    /// Its zone, if it is a new node. Several safekeepers may be in one.
    #[arg(long)]
    zone: Option<String>,
    /// A file with further keys for the node's file.
    #[arg(long, value_name = "FILE")]
    settings: Option<PathBuf>,
    /// Make the cluster if the object store has none. An existing one must then have a safekeeper
    /// whose name differs only in its number [default: wait for a cluster]
    #[arg(long)]
    create: bool,
    /// Give a cluster that is made now checksums in its pages.
    #[arg(long, requires = "create")]
    data_checksums: bool,
    /// Take the place of a node with this name that has another address or other roles, or that
    /// 'varve node add' has made. That node must not be running.
    #[arg(long)]
    replace: bool,
    /// Join as a new node only once the cluster has a node at this address. That keeps the node
    /// out of another installation's cluster.
    #[arg(long, value_name = "HOST", value_parser = catalog::addresses::check_host)]
    after: Option<String>,
}

/// The keys of a node's file that say which node it is.
#[derive(Serialize)]
pub struct NodeFile {
    /// Its name in the roster.
    pub name: String,
    /// The cluster's object store.
    pub object_store: String,
    /// Its folder.
    pub dir: PathBuf,
    /// See [`node::directory::config::NodeConfig::ticket`].
    pub ticket: String,
}

impl Join {
    /// Returns once the roster has the node, and its folder has its file.
    pub async fn run(self, options: &Options) -> anyhow::Result<()> {
        let dir = std::path::absolute(&options.dir)?;
        let url = object_store_url(&self.object_store)?;
        let name = &self.name;
        let (new, ticket) = self.node(&dir);
        let own =
            NodeFile { name: name.clone(), object_store: url.clone(), dir: dir.clone(), ticket };
        let text = self.checked_text(&own)?;
        fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
        check_folder(&dir, name, &url)?;

        let bucket = bucket::open(&url).await?;
        let copy = roster_store::read_copy(&dir)?;
        let store = match copy.clone() {
            Some(copy) => find_cluster_again(bucket, copy, &new, &own).await?,
            None => Some(self.find_cluster(bucket, &url, &dir).await?),
        };
        if let Some(store) = store {
            self.await_first_node(&store, &new, &url).await?;
            let checked = store.get();
            self.check_other_nodes(&checked, &new, &own).await?;
            if checked.named(name).is_err()
                && let Some(copy) = copy
            {
                check_return(copy, &store, &new, &dir).await?;
                empty_folder(&dir, name)?;
            }

            let ticket_in =
                |roster: &Roster| roster.named(name).ok().map(|old| old.ticket_hash.clone());
            let join = |roster: &mut Roster| {
                // A node that has taken the name meanwhile has not been checked.
                let replace = self.replace && ticket_in(roster) == ticket_in(&checked);
                roster.join(&NewNode { replace, ..new.clone() })
            };
            store.announcing().update(join).await?;
        }

        let path = dir.join(NODE_FILE);
        write_private(&path, &text)?;
        if options.json {
            return print_json(&serde_json::json!({ "name": name, "config_file": path }));
        }
        print(format_args!("'{name}' is a node. Run it: varve node --config {}", path.display()))
    }

    /// The node's file. A mistake is an error here, since the node would go on with its last good
    /// file, and a rollout would seem to have worked.
    fn checked_text(&self, own: &NodeFile) -> anyhow::Result<String> {
        let mut text = format!("{HEADING}{}", toml::to_string(own)?);
        let Some(file) = &self.settings else { return Ok(text) };
        let keys = wire::text_file::read(file);
        let added_lines = text.lines().count();
        text += &keys.with_context(|| format!("cannot read {}", file.display()))?;

        let toml = Toml { file: file.clone(), text, added_lines };
        NodeConfig::parse(&toml)?;
        Ok(toml.text)
    }

    /// Fails if joining would harm another installation that uses the same object store.
    async fn check_other_nodes(
        &self,
        roster: &Roster,
        new: &NewNode,
        own: &NodeFile,
    ) -> anyhow::Result<()> {
        match roster.named(&new.name) {
            Ok(old) if self.replace && old.ticket_hash != new.ticket_hash => {
                joining::check_gone(&own.object_store, roster, old, &own.dir).await
            }
            Err(_) if self.create => {
                let Some(other) = roster.of_other_installation(&new.name) else { return Ok(()) };
                bail!(
                    "{} has the cluster of other nodes, such as '{}': choose another prefix, or \
                     leave out --create to join them",
                    own.object_store,
                    other.name
                )
            }
            _ => Ok(()),
        }
    }

    /// Waits for the node of `--after`, unless this is that node, or has joined before.
    async fn await_first_node(
        &self,
        store: &RosterStore,
        new: &NewNode,
        url: &str,
    ) -> anyhow::Result<()> {
        let Some(first) = self.after.as_ref().filter(|first| **first != self.address) else {
            return Ok(());
        };
        let may_join = |roster: &Roster| {
            roster
                .nodes
                .iter()
                .any(|node| node.ticket_hash == new.ticket_hash || node.address == *first)
        };
        if !may_join(&store.get()) {
            warn(format_args!(
                "waiting until the cluster in {url} has a node at {first}. If that cluster is \
                 another installation's, choose another prefix"
            ));
        }
        while !may_join(&store.get()) {
            tokio::time::sleep(POLL_INTERVAL).await;
            store.refresh_if_changed().await?;
        }
        Ok(())
    }

    /// The node as the roster is to have it, and its ticket.
    fn node(&self, dir: &Path) -> (NewNode, String) {
        let roles = if self.roles.is_empty() { NodeRole::value_variants() } else { &self.roles };
        let roles = BTreeSet::from_iter(roles.iter().copied());
        let words = Vec::from_iter(roles.iter().map(word)).join(",");
        let ticket = format!("{} at {} as {words}", self.name, self.address);
        let new = NewNode {
            name: self.name.clone(),
            address: self.address.clone(),
            dir: dir.to_str().map(Into::into),
            zone: self.zone.clone().filter(|zone| !zone.is_empty()),
            roles,
            ticket_hash: ticket_hash(&ticket),
            // The orchestrator has chosen the place, and cannot be asked for another.
            force: true,
            replace: self.replace,
        };
        (new, ticket)
    }

    /// The roster for a folder in which no node has run. Several hosts may try to make the cluster
    /// at once: one succeeds, and its node passes the key of the password on to the others.
    async fn find_cluster(
        &self,
        bucket: Arc<dyn Bucket>,
        url: &str,
        dir: &Path,
    ) -> anyhow::Result<RosterStore> {
        let mut has_told = false;
        while roster_store::find_tenant(&*bucket).await?.is_none() {
            if self.create {
                let key = PasswordKey::read_or_make(dir)?;
                if let Err(error) = init::create(url, key, None, self.data_checksums).await {
                    roster_store::find_tenant(&*bucket).await?.ok_or(error)?;
                }
                continue;
            }
            if !std::mem::replace(&mut has_told, true) {
                warn(format_args!(
                    "waiting until 'varve init' or --create makes a cluster in {url}"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        RosterStore::find(bucket).await
    }
}

/// Whether this command has written the file of the node `name` into `dir`.
fn has_own_file(dir: &Path, name: &str) -> bool {
    let beginning = format!("{HEADING}name = \"{name}\"\n");
    fs::read_to_string(dir.join(NODE_FILE)).is_ok_and(|text| text.starts_with(&beginning))
}

/// Fails if `dir` has anything that is not this node's, since it may be emptied one day.
fn check_folder(dir: &Path, name: &str, url: &str) -> anyhow::Result<()> {
    let is_own = if settings::exist(dir) {
        settings::read(dir)?.node.as_deref() == Some(name)
    } else {
        // An attempt that has crashed may have left the beginnings of these files.
        let is_expected = |entry: fs::DirEntry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            let name = name.trim_end_matches(".new");
            name == NODE_FILE || KEPT.contains(&name)
        };
        has_own_file(dir, name)
            || (!dir.join(NODE_FILE).exists() && fs::read_dir(dir)?.flatten().all(is_expected))
    };
    ensure!(
        is_own,
        "{} belongs to another node, or has other files: give this node a folder of its own",
        dir.display()
    );

    let store = url.strip_prefix("file://").map(Path::new);
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.into());
    ensure!(
        !store.is_some_and(|store| store.starts_with(dir) || real(store).starts_with(real(dir))),
        "the object store must not be inside of the node's folder {}",
        dir.display()
    );
    Ok(())
}

/// The roster for a folder in which the node has run, and which has this `copy` of it. No other
/// cluster is made or joined with that folder, whatever the store's address says now. Returns
/// nothing if the store is away, and the node can start without it.
async fn find_cluster_again(
    bucket: Arc<dyn Bucket>,
    copy: Roster,
    new: &NewNode,
    NodeFile { dir, object_store, .. }: &NodeFile,
) -> anyhow::Result<Option<RosterStore>> {
    let was_member = copy.named(&new.name).is_ok_and(|own| own.ticket_hash == new.ticket_hash);
    let last_store = settings::read(dir).map_or(object_store.clone(), |last| last.object_store);
    let store = RosterStore::resume(bucket.clone(), copy, None);
    let found = bucket::within(&*bucket, STORE_TIMEOUT, store.refresh()).await;
    match found.map_err(anyhow::Error::from).flatten() {
        Ok(_) => Ok(Some(store)),
        Err(error) if last_store != *object_store => {
            Err(error.context(format!("this node belongs to the cluster in {last_store}")))
        }
        Err(error) if was_member => {
            warn(format_args!("continuing with the last known list of nodes: {error:#}"));
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Fails unless a removed node may empty its folder, which has this `copy` of a roster.
async fn check_return(
    copy: Roster,
    store: &RosterStore,
    new: &NewNode,
    dir: &Path,
) -> anyhow::Result<()> {
    // A node that ran until its removal has copied the roster that lacks it.
    let before = store.last_with(&new.name, copy).await.with_context(|| {
        format!("cannot tell how this node was removed. To join anew, move {} away", dir.display())
    })?;
    let mut roster = Roster::clone(&store.get());
    let has_stayed = |old: &NodeEntry| {
        roster.node(old.node_id).is_some_and(|node| node.ticket_hash == old.ticket_hash)
    };
    ensure!(
        before.nodes.iter().any(has_stayed),
        "all nodes were replaced, as by 'varve up --restore', so {} may have commits that the \
         cluster lacks. To join anew, move that folder away or delete it",
        dir.display()
    );
    // A node that would be refused keeps its files.
    roster.join(new)
}

/// Deletes what a node has left that was removed.
fn empty_folder(dir: &Path, name: &str) -> anyhow::Result<()> {
    ensure!(
        has_own_file(dir, name),
        "the node in {} was removed: delete that folder",
        dir.display()
    );
    ensure!(
        !Processes::new(dir).is_running(CONTROL_PLANE),
        "the node in {} was removed, and has not ended yet: try again",
        dir.display()
    );
    warn(format_args!("this node was removed, and joins anew: emptying {}", dir.display()));
    compute_ctl::unmount_below(dir)?;

    let mut entries = fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
    entries.retain(|entry| KEPT.iter().all(|kept| entry.file_name() != *kept));
    entries.sort_by_key(|entry| (entry.file_name() == NODE_FILE, entry.file_name() == COPY_FILE));
    for entry in entries {
        let path = entry.path();
        let is_dir = entry.file_type()?.is_dir();
        let deleted = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        deleted.with_context(|| format!("cannot delete {}", path.display()))?;
        sync_dir(dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use catalog::testing::{new_node, roster_of};

    use super::*;

    /// Why the node n4 may not empty its folder after `removal`, whether or not it has seen that.
    async fn refusal(removal: fn(&mut Vec<NodeEntry>)) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let before = roster_of(4);
        let new = new_node("n4", "host4");
        let bucket = bucket::open(dir.path().to_str().unwrap()).await.unwrap();
        RosterStore::create(&*bucket, &before).await.unwrap();
        let store = RosterStore::find(bucket).await.unwrap();
        let mut nodes = before.nodes.clone();
        removal(&mut nodes);
        store
            .update(|roster| Ok(std::mem::replace(&mut roster.nodes, nodes.clone())))
            .await
            .unwrap();

        let check = async |copy| {
            Some(check_return(copy, &store, &new, dir.path()).await.err()?.to_string())
        };
        let refusal = check(before).await;
        assert_eq!(check(Roster::clone(&store.get())).await, refusal);
        refusal
    }

    #[tokio::test]
    async fn a_folder_is_not_emptied_after_a_restore_or_for_a_node_that_would_be_refused() {
        assert_eq!(refusal(|nodes| nodes.truncate(3)).await, None);

        let restored = refusal(|nodes| {
            nodes.truncate(1);
            nodes[0].ticket_hash = "of the restore".into();
        });
        assert!(restored.await.unwrap().contains("may have commits"));

        let standalone = refusal(|nodes| {
            nodes.truncate(1);
            nodes[0].port = 0;
        });
        assert!(standalone.await.unwrap().contains("up --address"));
    }
}
