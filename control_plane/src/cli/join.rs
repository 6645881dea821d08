//! `varve node join`: makes this host a node, or finds that it is one. An orchestrator runs it
//! before each start, and keeps no file and no secret for it (hazard H-V16).
//!
//! The node's ticket follows from its name, its address and its roles. So a host that has lost its
//! folder is the same node with an empty disk, which the cluster admits again by itself.
//!
//! # Crash story
//! Each step follows from the folder and the roster, so the command is repeated after a crash. The
//! key of the password is on disk before a cluster is made with it. The folder of a removed node is
//! emptied before the node is added again, and loses its copy of the roster last.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bucket::Bucket;
use catalog::roles::CONTROL_PLANE;
use catalog::roster::{NewNode, NodeRole, Roster};
use catalog::store::roster_store::{self, COPY_FILE, RosterStore};
use clap::{Args, ValueEnum as _};
use node::directory::cluster::object_store_url;
use node::directory::config::ticket_hash;
use node::directory::password::{KEY_FILE, PasswordKey};
use node::directory::private_files::{sync_dir, write_private};
use node::directory::settings;
use node::processes::Processes;
use serde::Serialize;

use crate::cli::{Options, init, print, print_json, warn, word};

/// The node's file, in its folder.
const NODE_FILE: &str = "node.toml";
/// A node that has run before waits no longer for the object store (hazard H-N13).
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the store is asked whether another host has made the cluster.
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
    /// Make the cluster if the object store has none [default: wait for it]
    #[arg(long)]
    create: bool,
    /// Give a cluster that is made now checksums in its pages.
    #[arg(long, requires = "create")]
    data_checksums: bool,
    /// Take the place of a node with this name that has another address or other roles, or that
    /// 'varve node add' has made.
    #[arg(long)]
    replace: bool,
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
        let read = |file: &PathBuf| {
            wire::text_file::read(file).with_context(|| format!("cannot read {}", file.display()))
        };
        let further_keys = self.settings.as_ref().map(read).transpose()?.unwrap_or_default();
        fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
        ensure!(
            !settings::exist(&dir) || settings::read(&dir)?.node.as_ref() == Some(&self.name),
            "{} belongs to another node or cluster: give this node a folder of its own",
            dir.display()
        );

        let (object_store, (new, ticket)) =
            (object_store_url(&self.object_store)?, self.node(&dir));
        let bucket = bucket::open(&object_store).await?;
        match roster_store::read_copy(&dir)? {
            Some(copy) => join_again(bucket, copy, &new, &dir).await?,
            None => {
                let store = self.find_cluster(bucket, &object_store, &dir).await?;
                store.announcing().update(|roster| roster.join(&new)).await?;
            }
        }

        let (name, path) = (&self.name, dir.join(NODE_FILE));
        let own = toml::to_string(&NodeFile { name: name.clone(), object_store, dir, ticket })?;
        write_private(&path, &format!("# Made anew by 'varve node join'.\n{own}{further_keys}"))?;
        if options.json {
            return print_json(&serde_json::json!({ "name": name, "config_file": path }));
        }
        print(format_args!("'{name}' is a node. Run it: varve node --config {}", path.display()))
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

        let store = RosterStore::find(bucket).await?;
        if PasswordKey::read(dir).is_some_and(|key| key.decrypt(&store.get()).is_none()) {
            fs::remove_file(dir.join(KEY_FILE))?;
            sync_dir(dir)?;
        }
        Ok(store)
    }
}

/// For a folder in which the node has run, and which has this `copy` of the roster. No other
/// cluster is made or joined with it, whatever the store's address says now.
async fn join_again(
    bucket: Arc<dyn Bucket>,
    copy: Roster,
    new: &NewNode,
    dir: &Path,
) -> anyhow::Result<()> {
    let was_member = copy.named(&new.name).is_ok_and(|own| own.ticket_hash == new.ticket_hash);
    let store = RosterStore::resume(bucket.clone(), copy, None).announcing();
    let found = bucket::within(&*bucket, STORE_TIMEOUT, store.refresh()).await;
    match found.map_err(anyhow::Error::from).flatten() {
        Ok(roster) if roster.named(&new.name).is_err() => empty_folder(dir)?,
        Ok(_) => {}
        Err(error) if was_member => {
            warn(format_args!("continuing with the last known list of nodes: {error:#}"));
            return Ok(());
        }
        Err(error) => return Err(error),
    }
    store.update(|roster| roster.join(new)).await
}

/// Deletes what a node has left that was removed. The others have taken over all that it had.
fn empty_folder(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !Processes::new(dir).is_running(CONTROL_PLANE),
        "the node in {} was removed, and has not ended yet: try again",
        dir.display()
    );
    warn(format_args!("this node was removed, and joins anew: emptying {}", dir.display()));
    compute_ctl::unmount_below(dir)?;

    let mut entries = fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
    entries.retain(|entry| entry.file_name() != "lost+found");
    entries.sort_by_key(|entry| entry.file_name() == COPY_FILE);
    for entry in entries {
        let path = entry.path();
        let is_dir = entry.file_type()?.is_dir();
        let deleted = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        deleted.with_context(|| format!("cannot delete {}", path.display()))?;
        sync_dir(dir)?;
    }
    Ok(())
}
