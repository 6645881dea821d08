//! `varve node`: runs one host's node, and changes which nodes there are. It needs only the object
//! store for that.

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use catalog::addresses::with_port;
use catalog::branch::Branch;
use catalog::roles::pageserver_id;
use catalog::roster::{NewNode, NodeRole, NodeState};
use catalog::roster::{NodeEntry, Roster};
use clap::{Args, Subcommand, ValueEnum as _};
use control::status::nodes::NodeInfo;
use indicatif::ProgressBar;
use node::directory::cluster::{Cluster, object_store_url};
use node::directory::config::ticket_hash;
use node::processes::Processes;
use node::processes::api_client::ApiClient;
use persistence::catalog_store::CatalogStore;
use persistence::roster_store::RosterStore;
use types::NodeId;

use crate::cli::join::{Join, NodeFile};
use crate::cli::{
    DEFAULT_DIR, Options, block_on, duration, exit_with, print, print_json, print_table, role,
    waiting, warn, word,
};

/// Longest that a command waits for the nodes to do what it has asked. They continue after the
/// command has given up.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Longest wait for the answer whether a node is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for reading the roster from the object store.
const ROSTER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Options of `varve node`.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Node {
    /// Run the node that this file describes, until SIGTERM. It prints 'ready' once it is.
    #[arg(long, value_name = "FILE", required = true)]
    config: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<Change>,
}

#[derive(Subcommand)]
enum Change {
    /// Add a node, and print the file for its host. --dir is its folder there [default:
    /// /var/lib/varve/NAME]
    Add(Add),
    /// Make this host a node unless it is one, and write the node's file into --dir.
    ///
    /// It can be repeated before each start, as Kubernetes does, and disturbs no node that runs. A
    /// node that was removed joins anew, and its folder is emptied first.
    Join(Join),
    /// List all nodes. 'varve status' shows their health.
    List(Store),
    /// Move endpoints and pageservers away from a node, before work on its host. Its safekeeper
    /// stays a member.
    ///
    /// Each move ends the sessions of its endpoint, and empties its unlogged tables.
    Drain(Drain),
    /// Let a drained node take endpoints and pageservers again.
    Resume(Named),
    /// Move pageservers and endpoints, one at a time, until all nodes run about the same number.
    ///
    /// Each move ends the sessions of its endpoint, and empties its unlogged tables.
    Rebalance(Store),
    /// Go on without a node, dead or alive. Its keys and tokens are invalid afterwards.
    Remove(Named),
    /// Remove the nodes PREFIX-N whose N is COUNT or more, one after the other.
    ///
    /// Those are the pods that a StatefulSet loses when it is scaled down to COUNT. It is no error
    /// if there are none.
    Shrink(Shrink),
}

#[derive(Args)]
struct Drain {
    #[command(flatten)]
    node: Named,
    /// The node's next start resumes it, unless it was drained already.
    #[arg(long)]
    until_restart: bool,
    /// Give up waiting after this time, if that is less than 5 minutes. The drain goes on.
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
    timeout: Option<u64>,
}

#[derive(Args)]
struct Shrink {
    /// The nodes' names without the hyphen and the number at their end.
    prefix: String,
    /// How many of them stay. They are numbered from 0.
    count: u32,
    /// First check that those which stay are ready, at this port of their monitoring_address. A
    /// rollout must not begin otherwise.
    #[arg(long, value_name = "PORT")]
    check_ready: Option<u16>,
    /// Fail unless the cluster has a node at this address. That protects the nodes of another
    /// installation, which may have the same names.
    #[arg(long, value_name = "HOST", value_parser = catalog::addresses::check_host)]
    only_with: Option<String>,
    #[command(flatten)]
    store: Store,
}

/// Names a cluster of nodes.
#[derive(Args)]
pub struct Store {
    /// The cluster's object store [default: that of the node in --dir]
    #[arg(long, value_name = "s3://...|DIR")]
    pub object_store: Option<String>,
}

#[derive(Args)]
struct Named {
    /// The node.
    name: String,
    #[command(flatten)]
    store: Store,
}

#[derive(Args)]
struct Add {
    /// Its name.
    name: String,
    /// The cluster's object store, as the node will reach it.
    #[arg(long, value_name = "s3://...|DIR")]
    object_store: String,
    /// The name or IP address at which clients and other nodes reach its host.
    #[arg(long, value_name = "HOST")]
    address: String,
    /// What it does, with commas between [default: all]
    #[arg(long, value_delimiter = ',')]
    roles: Vec<NodeRole>,
    /// Hosts that may fail together are in one zone: a rack, a building, the machine that they are
    /// guests of.
    #[arg(long)]
    zone: Option<String>,
    /// Add it even if a safekeeper is on that host or in that zone already.
    #[arg(long)]
    force: bool,
    /// Let it take the place of the node with this name, whose file and keys are void from now on.
    /// It keeps that node's folder, zone and roles unless it is given others.
    #[arg(long)]
    replace: bool,
}

impl Store {
    /// Reads the cluster's roster.
    pub async fn open(&self, options: &Options) -> anyhow::Result<RosterStore> {
        let url = match &self.object_store {
            Some(given) => object_store_url(given)?,
            None if Cluster::exists(&options.dir) => {
                let settings = Cluster::open(&options.dir)?.settings;
                let bucket = bucket::open(&settings.object_store).await?;
                let reading = RosterStore::of_tenant(bucket.clone(), settings.tenant_id);
                let store = bucket::within(&*bucket, ROSTER_TIMEOUT, reading).await?;
                let advice = "if an earlier version runs this cluster, 'varve down' and 'varve up' \
                              come first";
                return Ok(store.context(advice)?.announcing());
            }
            None => bail!(
                "name the cluster: with --object-store, or on one of its hosts with the node's \
                 --dir"
            ),
        };
        find_roster(&url).await
    }
}

async fn find_roster(url: &str) -> anyhow::Result<RosterStore> {
    // Opening a folder would make it.
    if let Some(folder) =
        url.strip_prefix("file://").filter(|folder| !std::path::Path::new(folder).exists())
    {
        bail!("there is no folder {folder}: name the one that 'varve init' was given");
    }
    let bucket = bucket::open(url).await?;
    let reading = RosterStore::find(bucket.clone());
    Ok(bucket::within(&*bucket, ROSTER_TIMEOUT, reading).await??.announcing())
}

/// Tells the node in `--dir`, if there is one, that the roster has changed. A standalone node has
/// no port at which a command could call it.
pub fn tell_own_node(options: &Options) {
    // Other nodes find the change with their next poll.
    let _ = std::fs::write(Processes::new(&options.dir).roster_signal(), "changed");
}

async fn rebalance(store: &Store, options: &Options) -> anyhow::Result<()> {
    let store = store.open(options).await?;
    let catalog = CatalogStore::unread(store.bucket().clone(), store.get().tenant_id, None);
    let before = primaries(&catalog).await;
    let were_alone = projects_alone(&catalog).await;
    let begin = |roster: &mut Roster| {
        roster.is_rebalancing = true;
        Ok(())
    };
    store.update(begin).await?;
    tell_own_node(options);

    let left = "the endpoints are not spread evenly yet";
    await_nodes(options, async || Ok(store.refresh().await?.is_rebalancing.then(|| left.into())))
        .await?;

    let moved = warn_of_moves(before, primaries(&catalog).await);
    let mut alone = projects_alone(&catalog).await;
    alone.retain(|name| !were_alone.contains(name));
    if options.json {
        return print_json(
            &serde_json::json!({ "rebalanced": true, "moved": moved, "alone": alone }),
        );
    }
    for name in alone {
        print(format!("The project '{name}' has got a pageserver to itself."))?;
    }
    print("The endpoints are spread evenly: 'varve status' shows where they run.")
}

/// The nodes of all primaries that are placed, by the names of their branches. A catalog that
/// cannot be read has none.
async fn primaries(catalog: &CatalogStore) -> BTreeMap<String, NodeId> {
    let _ = catalog.catch_up().await;
    let Ok(catalog) = catalog.get().await else { return BTreeMap::new() };
    let placed = |branch: &Branch| Some((branch.name.clone(), branch.placement.node_id?));
    catalog.branches.watched().filter_map(placed).collect()
}

/// The projects that have a pageserver to themselves, as of the last look at the [`primaries`].
async fn projects_alone(catalog: &CatalogStore) -> Vec<String> {
    let Ok(catalog) = catalog.get().await else { return Vec::new() };
    catalog.projects.all().filter(|own| own.is_alone).map(|own| own.name.clone()).collect()
}

/// Names the branches whose [`primaries`] are on other nodes now, and returns them.
fn warn_of_moves(before: BTreeMap<String, NodeId>, now: BTreeMap<String, NodeId>) -> Vec<String> {
    let has_moved = |(name, id): &(String, NodeId)| now.get(name).is_some_and(|new| new != id);
    let moved = Vec::from_iter(before.into_iter().filter(has_moved).map(|(name, _)| name));
    if !moved.is_empty() {
        warn(format_args!(
            "the endpoints of these branches have moved, which empties their unlogged tables: {}",
            moved.join(", ")
        ));
    }
    moved
}

/// Polls until `left` reports no remaining work, and shows the remaining work meanwhile.
pub async fn await_nodes(
    options: &Options,
    left: impl AsyncFnMut() -> anyhow::Result<Option<String>>,
) -> anyhow::Result<()> {
    let spinner = ProgressBar::new_spinner();
    let waiting = poll_nodes(&spinner, left);
    // Away from the nodes, only the object store can be asked.
    let Ok(cluster) = Cluster::open(&options.dir) else { return waiting.await };
    let api = ApiClient::of_control_plane(&cluster, TIMEOUT);
    waiting::with_reports(&api, |line| spinner.suspend(|| warn(line)), waiting).await
}

async fn poll_nodes(
    spinner: &ProgressBar,
    mut left: impl AsyncFnMut() -> anyhow::Result<Option<String>>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    while let Some(left) = left().await? {
        if started.elapsed() > TIMEOUT {
            bail!(
                "{left}. The nodes continue the operation: 'varve status' on one of them shows \
                 what they wait for"
            );
        }

        spinner.set_message(left);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    spinner.finish_and_clear();
    Ok(())
}

impl Node {
    /// Runs the node, or a subcommand.
    pub fn run(self, options: &Options) -> ExitCode {
        let outcome = match self.command {
            None => return role::run_node(&self.config.unwrap_or_default()),
            Some(Change::Add(add)) => block_on(add.run(options)),
            Some(Change::List(store)) => block_on(list(&store, options)),
            Some(Change::Join(join)) => block_on(join.run(options)),
            Some(Change::Drain(drain)) => block_on(drain.run(options)),
            Some(Change::Shrink(shrink)) => block_on(shrink.run(options)),
            Some(Change::Resume(node)) => block_on(node.set(NodeState::Active, options)),
            Some(Change::Rebalance(store)) => block_on(rebalance(&store, options)),
            Some(Change::Remove(node)) => block_on(node.set(NodeState::Leaving, options)),
        };
        exit_with(outcome.map(|()| ExitCode::SUCCESS))
    }
}

impl Add {
    async fn run(self, options: &Options) -> anyhow::Result<()> {
        let Add { name, address, zone, force, replace, .. } = self;
        let object_store = object_store_url(&self.object_store)?;
        let store = find_roster(&object_store).await?;
        let roster = store.get();
        let former = if replace { roster.named(&name).ok() } else { None };

        let dir = folder_for(&name, former, &roster, options)?;
        let roles = match former {
            _ if !self.roles.is_empty() => self.roles.into_iter().collect(),
            Some(former) => former.roles.clone(),
            None => NodeRole::value_variants().iter().copied().collect(),
        };
        let ticket = format!("{:032x}", rand::random::<u128>());
        let new = NewNode {
            name: name.clone(),
            address,
            dir: dir.to_str().map(Into::into),
            zone: zone.or_else(|| former?.zone.clone()),
            roles,
            ticket_hash: ticket_hash(&ticket),
            force,
            replace,
        };

        let file = NodeFile { name, object_store, dir, ticket };
        let text =
            toml::to_string(&file).context("the node's folder has a name that is not UTF-8")?;
        let node = store.update(|roster| roster.add(&new)).await?;
        if node.roles != new.roles {
            warn(
                "another node has the ports for Postgres on that host: this one will not be a \
                 proxy",
            );
        }

        // The output contains the ticket, and a shell creates a redirected file world-readable.
        let output = std::fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
        if output.metadata()?.is_file() {
            let _ = output.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600));
        }

        if options.json {
            return print_json(&serde_json::json!({ "node": NodeInfo::of(&node), "config": text }));
        }
        let address = &node.address;
        let roles = names(&NodeInfo::of(&node));
        print(format_args!(
            "# The node at {address}, as {roles}. Run it there: varve node --config FILE\n{}",
            text.trim_end()
        ))
    }
}

/// The folder of a new node, which may replace `former`.
///
/// On a host of the cluster, `VARVE_DIR` names the folder of that host's own node. A replacement
/// for another node would leave its WAL behind there.
fn folder_for(
    name: &str,
    former: Option<&NodeEntry>,
    roster: &Roster,
    options: &Options,
) -> anyhow::Result<PathBuf> {
    let given = std::path::absolute(&options.dir)?;
    let is_from_environment =
        std::env::var_os("VARVE_DIR").is_some_and(|named| named == options.dir);
    let is_of_another = Cluster::open(&given)
        .is_ok_and(|cluster| cluster.settings.node.as_deref() != Some(name))
        || roster
            .nodes
            .iter()
            .any(|node| node.name != name && node.dir.as_deref() == given.to_str());

    let is_meant = options.dir.as_os_str() != DEFAULT_DIR
        && !(former.is_some() && is_from_environment && is_of_another);
    if is_meant {
        return Ok(given);
    }
    let known = former.and_then(|former| former.dir.as_deref()).map(PathBuf::from);
    Ok(known.unwrap_or_else(|| PathBuf::from("/var/lib/varve").join(name)))
}

fn names(node: &NodeInfo) -> String {
    node.roles.iter().map(word).collect::<Vec<_>>().join(",")
}

async fn list(store: &Store, options: &Options) -> anyhow::Result<()> {
    let nodes: Vec<NodeInfo> =
        store.open(options).await?.get().nodes.iter().map(NodeInfo::of).collect();
    if options.json {
        return print_json(&nodes);
    }

    let rows = nodes.iter().map(|node| {
        let zone = node.zone.clone().unwrap_or_default();
        let version = node.version.clone().unwrap_or_else(|| "never started".into());
        vec![node.name.clone(), node.address.clone(), zone, names(node), word(node.state), version]
    });
    print_table(
        &["NODE", "ADDRESS", "ZONE", "ROLES", "STATE", "VERSION"],
        &rows.collect::<Vec<_>>(),
    )
}

impl Drain {
    async fn run(self, options: &Options) -> anyhow::Result<()> {
        let name = &self.node.name;
        let draining = async {
            if !self.until_restart {
                return self.node.set(NodeState::Drained, options).await;
            }
            let store = self.node.store.open(options).await?;
            let moved = change(&store, options, |roster| roster.drain_for_restart(name)).await?;
            let outcome = if store.get().named(name).is_ok_and(|own| own.is_drained_for_restart) {
                "is drained: it can be restarted"
            } else {
                "can be restarted. It was drained before, and stays so until 'varve node resume'"
            };
            report(&store, name, &moved, outcome, options)
        };

        let Some(seconds) = self.timeout else { return draining.await };
        let outcome = tokio::time::timeout(Duration::from_secs(seconds), draining).await;
        outcome.ok().with_context(|| {
            format!("'{name}' is not drained after {seconds} s: 'varve status' shows what is left")
        })?
    }
}

impl Shrink {
    async fn run(self, options: &Options) -> anyhow::Result<()> {
        let store = self.store.open(options).await?;
        let roster = store.get();
        if let Some(host) = &self.only_with {
            anyhow::ensure!(
                roster.nodes.iter().any(|node| node.address == *host),
                "this cluster has no node at {host}, so it seems to be another installation's"
            );
        }
        let removed = roster.numbered_from(&self.prefix, self.count);
        let mut staying = roster.numbered_from(&self.prefix, 0).split_off(removed.len());
        staying.reverse();
        if removed.is_empty() && staying.is_empty() {
            warn(format_args!("no node is called '{}-N': check that name", self.prefix));
        }

        // Either all can leave, or none does.
        let mut trial = Roster::clone(&roster);
        for name in &removed {
            trial.set_state(name, NodeState::Leaving)?;
        }
        if let Some(port) = self.check_ready {
            for name in &staying {
                check_ready(roster.named(name)?, port).await?;
            }
        }

        for name in &removed {
            warn(format_args!("removing '{name}'"));
            change(&store, options, |roster| roster.set_state(name, NodeState::Leaving)).await?;
        }
        if options.json {
            return print_json(&serde_json::json!({ "removed": removed }));
        }
        let [removed, staying] = [removed, staying]
            .map(|all| if all.is_empty() { "none".into() } else { all.join(", ") });
        print(format_args!("Removed: {removed}. Nodes '{}-N' that stay: {staying}.", self.prefix))
    }
}

async fn check_ready(NodeEntry { name, address, .. }: &NodeEntry, port: u16) -> anyhow::Result<()> {
    let client = reqwest::Client::builder().no_proxy().timeout(READY_TIMEOUT).build()?;
    let asking = async {
        let answer =
            client.get(format!("http://{}/readyz", with_port(address, port))).send().await?;
        let is_ready = answer.status().is_success();
        anyhow::ensure!(is_ready, "{}", answer.text().await?.trim_end());
        Ok(())
    };
    asking.await.with_context(|| {
        format!("'{name}' is not ready, and restarting another node could stop all commits")
    })
}

impl Named {
    async fn set(&self, state: NodeState, options: &Options) -> anyhow::Result<()> {
        let store = self.store.open(options).await?;
        let moved = change(&store, options, |roster| roster.set_state(&self.name, state)).await?;
        let outcome = match state {
            NodeState::Active => "takes endpoints and pageservers again",
            NodeState::Drained => {
                "is drained: its host can be stopped. 'varve node resume' undoes that"
            }
            NodeState::Leaving => "is removed: its folder can be deleted",
        };
        report(&store, &self.name, &moved, outcome, options)
    }
}

/// Records a node's desired state in the roster, and waits until it is reached. Returns the
/// branches whose endpoints have moved.
async fn change(
    store: &RosterStore,
    options: &Options,
    set_state: impl Fn(&mut Roster) -> anyhow::Result<NodeId>,
) -> anyhow::Result<Vec<String>> {
    let catalog = CatalogStore::unread(store.bucket().clone(), store.get().tenant_id, None);
    let before = primaries(&catalog).await;
    let id = store.update(set_state).await?;

    match store.get().node(id).map(|node| (node.state, &node.name)) {
        Some((NodeState::Drained, name)) => {
            let in_words = |work| format!("{work} has not left '{name}' yet");
            await_nodes(options, async || Ok(work_left(store, &catalog, id).await?.map(in_words)))
                .await?;
        }
        Some((NodeState::Leaving, name)) => {
            let left = format!("'{name}' has not handed over its work and its vote yet");
            await_nodes(options, async || {
                Ok(store.refresh().await?.node(id).map(|_| left.clone()))
            })
            .await?;
        }
        Some((NodeState::Active, _)) | None => {}
    }
    Ok(warn_of_moves(before, primaries(&catalog).await))
}

fn report(
    store: &RosterStore,
    name: &str,
    moved: &[String],
    outcome: &str,
    options: &Options,
) -> anyhow::Result<()> {
    if options.json {
        let node = store.get().named(name).ok().map(NodeInfo::of);
        return print_json(&serde_json::json!({ "name": name, "moved": moved, "node": node }));
    }
    print(format_args!("The node '{name}' {outcome}."))
}

/// Names a process that is still on the node `id`, or is moving between nodes.
async fn work_left(
    store: &RosterStore,
    catalog: &CatalogStore,
    id: NodeId,
) -> anyhow::Result<Option<String>> {
    let roster = store.refresh().await?;
    if let Some(pageserver) = roster.pageservers_on(id).next() {
        return Ok(Some(pageserver_id(pageserver)));
    }

    catalog.catch_up().await?;
    let Ok(catalog) = catalog.get().await else { return Ok(None) };
    let mut endpoints = catalog.branches.watched().flat_map(|branch| {
        branch.endpoints().map(move |kind| (branch, kind, branch.placement(kind)))
    });
    let left = endpoints.find(|(_, _, placement)| {
        placement.should_run && placement.node_id.is_none_or(|node_id| node_id == id)
    });
    Ok(left.map(|(branch, kind, _)| kind.process_id(&branch.name)))
}
