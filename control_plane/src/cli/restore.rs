//! `varve up --restore`: brings a cluster back from its object store alone, on one machine.
//!
//! # Crash story
//! The directory is made first, and `restoring` in it says that the rest is unfinished. Each later
//! step can be repeated: the same command goes on where it ended.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bucket::Bucket;
use catalog::branch::{Branch, Recovery};
use catalog::branch_name::encode;
use catalog::roster::SAFEKEEPERS_MIN;
use catalog::{Catalog, DEFAULT_PROJECT, MAIN, branch_name};
use control::api::BranchLsn;
use control::endpoints::Endpoint;
use control::projects::{ProjectInfo, ProjectState};
use control::safekeepers::lost_quorum::Recovered;
use control::status::ClusterStatus;
use indicatif::{ProgressBar, ProgressStyle};
use jiff::Timestamp;
use node::directory::cluster::{Cluster, NewCluster, StoredCluster, object_store_url};
use node::directory::password::{self, PasswordKey};
use node::directory::private_files::{sync_dir, write_private};
use node::peers::founding;
use node::peers::polling::WATCH_TIME;
use node::processes::api_client::CallError;
use node::processes::control_plane_process;
use persistence::catalog_store::CatalogStore;
use persistence::roster_store::RosterStore;
use serde::Serialize;
use types::{Lsn, TenantId};
use wire::http::ErrorCode;
use wire::pageserver::History;

use crate::cli::branch::path_of;
use crate::cli::node::tell_own_node;
use crate::cli::path_in;
use crate::cli::safekeeper::warn_of_new_beginning;
use crate::cli::{Options, Session, block_on, confirm, moment, print, print_table, psql, warn};

/// Exists in the cluster's directory until the restore is finished.
pub const UNFINISHED_FILE: &str = "restoring";
/// A store of an earlier version does not say how much history the cluster kept. With ten years,
/// none is deleted.
const UNKNOWN_RETENTION_SECONDS: u64 = 3650 * 24 * 3600;
/// A cluster on one machine that is being written changes its store within this time.
const ONE_MACHINE_WATCH_TIME: Duration = Duration::from_secs(65);
/// Longest wait for the node to learn of a new password.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(10);

/// How far one branch has come back.
#[derive(Serialize)]
pub struct RestoredBranch {
    branch: String,
    /// Where its WAL ends.
    lsn: Lsn,
    /// The time of its last commit, to the second.
    last_commit: Option<Timestamp>,
}

/// What a store is, from which a cluster comes back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// That of the cluster itself.
    Own {
        /// The cluster, if the store has several.
        tenant: Option<TenantId>,
        /// Without this, a cluster that still writes there is refused.
        force: bool,
    },
    /// One that was just filled from a backup. The original may go on.
    Backup,
    /// The same for a cluster that no client will use.
    Trial,
}

/// Brings the cluster in `new.object_store` back into `options.dir`.
///
/// Returns once the first project is back. Any other serves as soon as it is asked for.
pub fn run(options: &Options, mut new: NewCluster, from: Origin) -> anyhow::Result<Restored> {
    let url =
        object_store_url(new.object_store.as_deref().context("--restore needs --object-store")?)?;
    let marker = options.dir.join(UNFINISHED_FILE);

    if !Cluster::exists(&options.dir) {
        let tenant = if let Origin::Own { tenant, .. } = from { tenant } else { None };
        let stored = block_on(inspect(&url, tenant))?;
        if let Origin::Own { force: false, .. } = from {
            block_on(refuse_if_running(&url, stored.tenant_id))?;
        }

        let question = format!(
            "This takes over the cluster {} in {url}. If it still runs elsewhere, it ends within \
             30 s of its next commit, and what it has not stored by now is lost.",
            stored.tenant_id
        );
        confirm::ask(options, || Ok(matches!(from, Origin::Own { .. }).then_some(question)))?;

        std::fs::create_dir_all(&options.dir)?;
        write_private(&marker, "")?;
        new.stored = Some(stored);
        Cluster::create(&options.dir, &new).inspect_err(|_| drop(std::fs::remove_file(&marker)))?;
    }

    // Adopting a copy would make it forget that it is one.
    ensure!(
        marker.exists() && Cluster::open_as_edited(&options.dir)?.settings.object_store == url,
        "there is a cluster in {} already: 'varve up' starts it. To restore another one, name \
         another --dir",
        options.dir.display()
    );

    let cluster = Cluster::adopt_edits(&options.dir)?;
    let key = PasswordKey::read_or_make(&cluster.dir)?;
    let session = Session::new(cluster)?;
    let bucket = session.block_on(bucket::open(&url))?;
    session.block_on(founding::replace_nodes(session.cluster()?, bucket.clone()))?;
    session.block_on(control_plane_process::start(session.cluster()?))?;

    begin_recovery(&session, from)?;
    // The commit of a new password must not count as the last one.
    let mut restored = Restored::default();
    restored.await_project(&session, DEFAULT_PROJECT)?;
    let rosters =
        session.block_on(RosterStore::of_tenant(bucket, session.cluster()?.settings.tenant_id))?;
    if !key.fits(&rosters.get()) && from != Origin::Trial {
        set_new_password(&session, options, &rosters, key)?;
    }

    std::fs::remove_file(&marker)?;
    sync_dir(&options.dir)?;
    Ok(restored)
}

/// Whether a restore into `dir` was interrupted.
pub fn is_unfinished(dir: &Path) -> bool {
    dir.join(UNFINISHED_FILE).exists()
}

/// Finds the cluster in the store at `url`, and what a machine must know to run it.
async fn inspect(url: &str, tenant: Option<TenantId>) -> anyhow::Result<StoredCluster> {
    // Opening a folder would make it.
    if let Some(folder) = url.strip_prefix("file://").filter(|folder| !Path::new(folder).exists()) {
        bail!("there is no folder {folder}");
    }
    let bucket = bucket::open(url).await?;
    let catalog = choose_catalog(&bucket, url, tenant).await?;

    let roster =
        RosterStore::of_tenant(bucket, catalog.tenant_id).await.ok().map(|store| store.get());
    if roster.is_none() {
        warn(
            "the store does not say how much history the cluster kept. It now keeps all: set that \
             with 'varve history'",
        );
    }

    // With the numbers of the old safekeepers, the new ones and any that still run would each take
    // the other's registration for a sign that their own disk is an old copy (hazard H-N89).
    let used = catalog.quorum.voters().into_iter().map(|member| member.node_id);
    let last =
        used.chain(roster.as_ref().map(|roster| roster.node_id_last)).max().map_or(0, |id| id.0);
    let safekeepers = (last + 1..).take(SAFEKEEPERS_MIN).collect();

    Ok(StoredCluster {
        tenant_id: catalog.tenant_id,
        major: catalog.first.postgres_version,
        safekeepers,
        data_checksums: roster.as_ref().is_some_and(|roster| roster.data_checksums),
        history_seconds: roster.map_or(UNKNOWN_RETENTION_SECONDS, |roster| roster.history_seconds),
    })
}

/// Fails if the cluster's objects change while they are watched. Nodes of `varve node` write even
/// when idle, and a safekeeper renews its registration after each minute in which it got WAL.
async fn refuse_if_running(url: &str, tenant_id: TenantId) -> anyhow::Result<()> {
    let bucket = bucket::open(url).await?;
    let folder = format!("{tenant_id}/");
    let roster = RosterStore::of_tenant(bucket.clone(), tenant_id).await.map(|store| store.get());
    let has_nodes = roster.is_ok_and(|roster| roster.nodes.len() > 1);
    let time = if has_nodes { WATCH_TIME } else { ONE_MACHINE_WATCH_TIME };
    warn(format_args!(
        "checking for {} s whether this cluster runs elsewhere; --force skips that",
        time.as_secs()
    ));

    let before = bucket.sizes(&folder).await?;
    let deadline = Instant::now() + time;
    while Instant::now() < deadline {
        tokio::time::sleep(WATCH_TIME / 4).await;
        ensure!(
            bucket.sizes(&folder).await? == before,
            "the cluster in {url} is still running, and a restore would lose its newest commits: \
             stop it first. To try a restore, make a copy of the store and name that"
        );
    }
    Ok(())
}

async fn choose_catalog(
    bucket: &Arc<dyn Bucket>,
    url: &str,
    tenant: Option<TenantId>,
) -> anyhow::Result<Arc<Catalog>> {
    let folders = bucket.folders("").await?;
    let tenants = folders
        .iter()
        .filter_map(|name| name.parse().ok())
        .filter(|id| tenant.is_none_or(|wanted| wanted == *id));

    let mut catalogs = Vec::new();
    for tenant_id in tenants {
        let store = CatalogStore::unread(bucket.clone(), tenant_id, None);
        store.catch_up().await.with_context(|| format!("the cluster {tenant_id}"))?;
        catalogs.extend(store.get().await.ok());
    }

    match catalogs.as_slice() {
        [] => bail!(
            "there is no such cluster in {url}: name the folder or prefix that was its object store"
        ),
        [only] => Ok(only.clone()),
        several => {
            let describe = |catalog: &Arc<Catalog>| {
                let made = catalog
                    .branches
                    .all()
                    .map(|branch| branch.created_at)
                    .min()
                    .unwrap_or_default();
                format!(
                    "\n  --restore={}  made at {}, {} branches",
                    catalog.tenant_id,
                    moment::in_words(made),
                    catalog.live_branches().count()
                )
            };
            bail!(
                "there are several clusters in {url}: choose one{}",
                several.iter().map(describe).collect::<String>()
            )
        }
    }
}

/// Starts the storage roles, and decides to go on without the old safekeepers.
fn begin_recovery(session: &Session, from: Origin) -> anyhow::Result<()> {
    match session.block_on(session.api.post::<ClusterStatus>("/v1/up?only_active=true", &())) {
        Err(error) if error.has_code(ErrorCode::QuorumLost) => {
            // A copy has left its sources already, and their slots are the original's.
            if let Origin::Own { .. } = from {
                let leaving = session.api.post::<Vec<String>>("/v1/imports/leave", &());
                session.wait(leaving)?.iter().for_each(warn);
            }
            let path = "/v1/safekeepers/recover?no_wait=true";
            session.wait(session.api.post::<Vec<Recovered>>(path, &())).map(drop)
        }
        outcome => Ok(outcome.map(drop)?),
    }
}

/// The branches that have been waited for.
#[derive(Default)]
pub struct Restored {
    /// Those that are back.
    pub branches: Vec<RestoredBranch>,
    /// How many are not.
    pub failures: usize,
}

impl Restored {
    /// Whether the first project's `main` is back.
    pub fn has_main(&self) -> bool {
        self.branches.iter().any(|restored| restored.branch == MAIN)
    }

    /// Waits for all projects but the first.
    pub fn await_others(&mut self, options: &Options) -> anyhow::Result<()> {
        let session = Session::connect(options)?;
        let mut projects: Vec<ProjectInfo> = session.wait(session.api.get("/v1/projects", &[]))?;
        projects.retain(|project| {
            project.state == ProjectState::Active && project.name != DEFAULT_PROJECT
        });
        if !projects.is_empty() {
            warn("clients can connect now. The recovery goes on if this command is interrupted");
        }

        let style = ProgressStyle::with_template("{bar:40} {pos} of {len} projects, {eta} left")?;
        let bar = ProgressBar::new(projects.len() as u64).with_style(style);
        bar.wrap_iter(projects.iter())
            .try_for_each(|project| self.await_project(&session, &project.name))
    }

    fn await_project(&mut self, session: &Session, project: &str) -> anyhow::Result<()> {
        let is_importing = |error: &CallError| error.has_code(ErrorCode::ImportUnfinished);
        for branch in branches(session, project)? {
            match await_branch(session, branch.name) {
                Ok(found) => self.branches.push(found),
                Err(error) if error.downcast_ref().is_some_and(is_importing) => {}
                Err(error) => {
                    warn(format_args!("{error:#}"));
                    self.failures += 1;
                }
            }
        }
        Ok(())
    }
}

fn await_branch(session: &Session, name: String) -> anyhow::Result<RestoredBranch> {
    let path = path_of(&name)?;
    let end: BranchLsn = session.wait(session.api.get(&format!("{path}/lsn"), &[]))?;
    let branch: Branch = session.wait(session.api.get(&path, &[]))?;
    let lsn = match branch.recovery {
        // Clients may have written since.
        Some(Recovery::Resumed { lsn }) => lsn,
        Some(Recovery::BeganAgain) => {
            warn_of_new_beginning(&name);
            branch.start_lsn
        }
        _ => end.lsn,
    };

    // Asking for a time makes the pageserver apply all WAL first.
    let now = [("at", Timestamp::now().to_string())];
    let _ = session.wait(session.api.get::<BranchLsn>(&format!("{path}/lsn"), &now));
    let history = session.wait(session.api.get::<History>(&format!("{path}/history"), &[])).ok();
    let last_commit = history.and_then(|history| history.last_commit_time?.parse().ok());
    Ok(RestoredBranch { branch: name, lsn, last_commit })
}

/// The lasting branches of a project, with their full names.
fn branches(session: &Session, project: &str) -> anyhow::Result<Vec<Branch>> {
    let mut all: Vec<Branch> =
        session.wait(session.api.get(&path_in(project, "branches")?, &[]))?;
    all.retain(|branch| !branch.ephemeral);
    all.iter_mut().for_each(|branch| branch.name = branch_name::full(project, &branch.name));
    Ok(all)
}

/// Gives the first superuser a new password on every branch, since this machine cannot decrypt the
/// old one. The roster gets it last, so after a crash this begins again.
fn set_new_password(
    session: &Session,
    options: &Options,
    rosters: &RosterStore,
    key: PasswordKey,
) -> anyhow::Result<()> {
    warn(
        "the key of the old password is not here, so the user postgres gets a new password on each \
         branch that shares it. Projects and branches with passwords of their own keep those, and \
         Varve cannot print them any more",
    );
    let password = password::generate();
    let verifier = postgres_protocol::password::scram_sha_256(password.as_bytes());
    let sql = format!(
        "SET default_transaction_read_only = off;\nALTER ROLE postgres PASSWORD '{verifier}'"
    );
    let endpoints: Vec<Endpoint> = session.wait(session.api.get("/v1/endpoints", &[]))?;

    // A branch with passwords of its own must not get that of `main`.
    let sharing =
        branches(session, DEFAULT_PROJECT)?.into_iter().filter(|branch| !branch.has_own_passwords);
    let mut has_main = false;
    for branch in sharing {
        if branch.awaits_recovery() {
            warn(format_args!(
                "'{}' keeps the old password, since it is not recovered",
                branch.name
            ));
            continue;
        }
        has_main |= branch.name == MAIN;
        let awaits_masking = branch.awaits_masking();
        let name = branch.name;
        if awaits_masking {
            warn(format_args!(
                "'{name}' keeps the old password, since it stays closed until a start has made \
                 sure that it is masked. Run 'varve endpoint start {name}', and then give it the \
                 new password of 'main' with \\password in 'varve psql {name}'"
            ));
            continue;
        }
        match psql::run_sql(session, &name, &sql) {
            Err(error) if name != MAIN => {
                warn(format_args!("'{name}' keeps the old password: {error:#}"))
            }
            outcome => _ = outcome.context("the password cannot be set")?,
        }
        if !endpoints
            .iter()
            .any(|endpoint| endpoint.branch == name && !endpoint.replica && endpoint.should_run)
        {
            session.wait(
                session.api.post::<Endpoint>(&format!("/v1/endpoints/{}/stop", encode(&name)), &()),
            )?;
        }
    }

    session.block_on(rosters.update(|roster| key.store(&password, roster)))?;
    tell_own_node(options);

    let deadline = Instant::now() + PASSWORD_TIMEOUT;
    let is_known =
        |endpoint: Endpoint| endpoint.connection_string.is_some_and(|url| url.contains(&password));
    while has_main
        && !is_known(session.wait(session.api.post("/v1/endpoints/main/start", &()))?)
        && Instant::now() < deadline
    {
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Says up to which moment each branch is there.
pub fn print_branches(restored: &[RestoredBranch], from: Origin) -> anyhow::Result<()> {
    let row = |branch: &RestoredBranch| {
        let last_commit = branch.last_commit.map_or_else(|| "none".into(), moment::in_words);
        vec![branch.branch.clone(), last_commit, branch.lsn.to_string()]
    };
    print_table(
        &["BRANCH", "LAST COMMIT", "RESUMES AT"],
        &restored.iter().map(row).collect::<Vec<_>>(),
    )?;
    print(match from {
        Origin::Own { .. } => {
            "What was committed later had not reached the object store, and is lost.\n"
        }
        Origin::Backup | Origin::Trial => {
            "Backups, refreshes, following, expiry, subscriptions and pg_cron are on hold. Once \
             the original is gone, 'varve backup resume' turns them on.\n"
        }
    })
}
