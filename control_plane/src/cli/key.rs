//! `varve key` and `varve token`

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use anyhow::ensure;
use catalog::branch::Branch;
use catalog::roles::CONTROL_PLANE;
use catalog::roster::Roster;
use clap::{Args, Subcommand, ValueEnum};
use node::directory::cluster::Cluster;
use node::peers::joining::Joined;
use node::peers::{founding, signing_keys};
use node::processes::Processes;
use node::supervisor::tokens;
use persistence::catalog_store::CatalogStore;
use persistence::roster_store::RosterStore;
use serde_json::json;
use wire::auth::Scope;

use crate::cli::node::{Store, await_nodes, tell_own_node};
use crate::cli::{
    Options, Session, block_on, branch, duration, moment, password_key, print, print_json, warn,
};

/// A node that has no new key after this time is taken to be down. It makes one before anything
/// else when it starts.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a replica's Postgres to get its new token, and for nodes to learn that a key is
/// retired.
const SPREAD_TIME: Duration = Duration::from_secs(2);

/// Subcommands of `varve key`.
#[derive(Subcommand)]
pub enum Key {
    /// Exchange the keys that sign tokens while everything runs. Tokens that 'varve token' has
    /// printed stop working.
    Rotate {
        /// Let them work until 'varve key retire', so that standbys can get new ones first.
        #[arg(long)]
        keep_old: bool,
        #[command(flatten)]
        store: Store,
    },
    /// Refuse tokens from before the last exchange.
    Retire(Store),
    /// Make a new key for generated passwords, if no node has the old one any more.
    ///
    /// All passwords go on working. Varve can print only those that it generates afterwards.
    #[command(name = "new-password-key")]
    NewForPasswords,
}

impl Key {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let (store, rotates, retires) = match self {
            Key::Rotate { keep_old, store } => (store, true, !keep_old),
            Key::Retire(store) => (store, false, true),
            Key::NewForPasswords => return password_key::replace_lost(options),
        };

        let cluster =
            store.object_store.is_none().then(|| Cluster::open(&options.dir)).transpose()?;
        let is_down = |cluster: &Cluster| {
            cluster.settings.profile().roles_outlive_node
                && !Processes::new(&cluster.dir).is_running(CONTROL_PLANE)
        };
        block_on(async {
            match cluster.filter(is_down) {
                Some(cluster) => change_in_place_of_node(cluster, options, rotates, retires).await,
                None => {
                    change(&store.open(options).await?, options, rotates, retires, async || Ok(()))
                        .await
                }
            }
        })?;

        if options.json {
            return print_json(&json!({ "rotated": rotates, "retired": retires }));
        }
        print(if retires {
            "Only tokens of the newest keys are valid."
        } else {
            "There are new keys. The old ones are valid until 'varve key retire'."
        })
    }
}

/// Does the node's part too. Its roles may run without it, and `varve token` needs only its files.
async fn change_in_place_of_node(
    cluster: Cluster,
    options: &Options,
    rotates: bool,
    retires: bool,
) -> anyhow::Result<()> {
    let Joined { node, cluster, .. } = founding::found(cluster).await?;
    let bucket = node.roster.bucket().clone();
    CatalogStore::unread(bucket, cluster.settings.tenant_id, cluster.catalog_version_file())
        .catch_up()
        .await?;
    founding::register(&cluster, &node).await?;

    change(&node.roster, options, rotates, retires, async || {
        signing_keys::exchange(&cluster, &node).await
    })
    .await?;
    tokens::accept_keys(&cluster, &node.roster.get().token_keys())
}

/// Asks all nodes for new keys, and retires the old ones. `exchange` runs once the roster asks for
/// them.
async fn change(
    store: &RosterStore,
    options: &Options,
    rotates: bool,
    retires: bool,
    exchange: impl AsyncFnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let begin = |roster: &mut Roster| {
        roster.key_generation += u32::from(rotates);
        Ok(roster.key_generation)
    };
    let generation = store.update(begin).await?;
    tell_own_node(options);
    exchange().await?;

    let behind = |roster: &Roster| {
        let behind =
            roster.nodes.iter().filter(|node| node.key.is_some() && node.signs_with < generation);
        Some(behind.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", "))
            .filter(|names| !names.is_empty())
    };
    let started = Instant::now();
    let waiting = async || {
        let names = behind(&*store.refresh().await?);
        Ok(if started.elapsed() < NODE_TIMEOUT {
            names.map(|names| format!("waiting for {names}"))
        } else {
            None
        })
    };
    await_nodes(options, waiting).await?;

    if let Some(names) = behind(&store.get()) {
        warn(format_args!(
            "no new key from {names}: a node that is down makes one when it comes back"
        ));
    }

    if retires {
        let retire = |roster: &mut Roster| {
            roster.key_generation_min = roster.key_generation_min.max(generation);
            Ok(())
        };
        store.update(retire).await?;
        tell_own_node(options);
        tokio::time::sleep(SPREAD_TIME).await;
    }
    Ok(())
}

/// Who gets a token.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Holder {
    /// Everything that the 'varve' command can do.
    Admin,
    /// Reading the WAL and the pages of one branch: a stock standby, pg_receivewal.
    Replica,
}

/// Options of `varve token`.
#[derive(Args)]
pub struct Token {
    /// Who gets it.
    #[arg(long = "for", value_name = "WHOM", default_value = "admin")]
    holder: Holder,
    /// The branch of a replica [default: main]
    branch: Option<String>,
    /// How long it is valid, or until when: 12h, 30d, 2026-12-31 [default: 1h; for a replica 365d]
    #[arg(long, value_name = "DURATION|TIME", value_parser = moment::seconds_until)]
    valid: Option<u64>,
}

impl Token {
    /// Issues and prints the token.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let cluster = Cluster::open(&options.dir)?;
        let tenant_id = cluster.settings.tenant_id;

        let token = if self.holder == Holder::Replica {
            let session = Session::open(options)?;
            let name = &options.branch(self.branch.as_deref().unwrap_or(catalog::MAIN));
            let branch: Branch = session.wait(session.api.get(&branch::path_of(name)?, &[]))?;
            let seconds = self.valid.unwrap_or(365 * 24 * 3600);
            cluster.issuer()?.issue(
                &format!("standby-{name}"),
                Scope::Replica,
                tenant_id,
                Some(branch.timeline_id),
                seconds,
            )
        } else {
            ensure!(
                self.branch.is_none(),
                "an administrator's token opens all branches: for one, use --for replica"
            );
            cluster.issuer()?.issue(
                "varve",
                Scope::Admin,
                tenant_id,
                None,
                self.valid.unwrap_or(3600),
            )
        };

        if let Some(seconds) = self.valid
            && std::io::stderr().is_terminal()
        {
            warn(format_args!("the token is valid for {}", duration::in_words(seconds)));
        }
        if options.json { print_json(&json!({ "token": token })) } else { print(token) }
    }
}
