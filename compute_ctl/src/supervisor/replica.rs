//! A read replica: stock Postgres as a hot standby that streams committed WAL from the safekeepers.
//!
//! Its pages are fetched as of an LSN between the one at which it started and one that it has
//! replayed, never a later one (hazard H-P16). Any LSN in that range is correct: if WAL has changed
//! a page in between, recovery has applied the change, and the page is local from then on. So the
//! pageserver needs to retain only the history that the replica has not replayed (`lease`).
//!
//! # Settings
//! A standby must have room for whatever its primary may do. With a smaller `max_connections`, say,
//! its recovery pauses and its clients see stale data. So it starts with no less than its primary
//! has, and restarts when the primary gets more.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use pgformat::control::{self, ControlFile};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use types::{Lsn, Term};
use wire::auth::read_token;
use wire::client::Client;
use wire::compute::{Handover, HandoverRequest, State};
use wire::nodes::Nodes;
use wire::task::spawn_blocking;

use super::compute::Compute;
use super::start::{auto_conf, forget_statements};
use super::{disk_guard, lease, limits, report, slot_limit, working_set};
use crate::Config;
use crate::configuration::access::{self, Socket};
use crate::configuration::parameters::{Requirements, Settings};
use crate::configuration::settings;
use crate::files::boot;
use crate::files::data_directory::DataDirectory;
use crate::files::handover::{self, Asked, Requests};
use crate::files::hydrate::hydrate;
use crate::launch::Launch;
use crate::page_client::{PageClient, PageSource};
use crate::postgres::local_dir::LocalDir;
use crate::postgres::owner::Owner;
use crate::replication::old_wal::OldWal;
use crate::replication::wal_relay::{self, WalRelay};

/// How often the primary's settings are checked.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(1);
/// For one safekeeper to say where its WAL ends.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the replay position is polled while a new primary waits for it.
const REPLAY_INTERVAL: Duration = Duration::from_millis(5);
/// How often a replica that is not consistent yet looks for a newer checkpoint.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// For a fast shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);

/// Runs a replica, and restarts it when needed. Returns `Ok` when the compute was asked to stop.
pub async fn live(
    compute: &mut Compute,
    owner: Owner,
    mut requests: Requests,
) -> anyhow::Result<()> {
    // Remove files left by a primary that died during a handover.
    let _ = std::fs::remove_dir_all(handover::directory(&compute.config.local_dir));
    loop {
        let root = compute.config.local_dir.clone();
        let local = spawn_blocking(move || LocalDir::prepare(&root, owner)).await??;
        limits::create_cgroup(compute);
        let Some(reason) = Box::pin(follow(compute, &local, &mut requests)).await? else {
            return Ok(());
        };

        tracing::warn!("this replica is restarting: {reason}");
        compute.end().await;
        compute.board.start_again();
    }
}

/// Follows the primary until the compute is asked to stop or has to restart. Returns the reason for
/// a restart.
async fn follow(
    compute: &mut Compute,
    local: &LocalDir,
    requests: &mut Requests,
) -> anyhow::Result<Option<String>> {
    let stop = compute.stop.clone();
    let nodes = Nodes::open(&compute.config.safekeepers_file)?;
    let data = local.data();
    let owner = local.owner();
    // Postgres may need WAL before it accepts connections.
    let relay = WalRelay::bind(&compute.config, &nodes, local, &compute.board)?;
    let mut relaying = std::pin::pin!(relay.run());

    let started = tokio::select! {
        started = start(compute, &nodes, local) => match started? {
            Some(started) => started,
            None => return Ok(Some("it is not consistent yet, and there is a newer \
                                    checkpoint".into())),
        },
        reason = &mut relaying => return Err(reason),
        () = stop.cancelled() => return Ok(None),
    };

    let postmaster = compute.postmaster();
    let compute = &*compute;
    started.role.iter().for_each(|role| compute.publish(&started.socket, role, owner));
    compute.board.update(|status| status.state = State::Running);
    tracing::info!(
        listen = compute.config.listen_pg,
        start = compute.board.start_summary(),
        "following"
    );

    let problems = &compute.board.problems;
    let old_wal = OldWal::new(&compute.config, local, started.segment_size, problems)?;
    tokio::select! {
        () = stop.cancelled() => {}
        status = postmaster.exited() => {
            bail!("the replica's postgres exited unexpectedly ({status}): see its log")
        }
        () = compute.count_pages() => unreachable!("counting never ends"),
        () = compute.record_load() => unreachable!("sampling never ends"),
        () = compute.watch_buffers() => unreachable!("sampling never ends"),
        () = warm_up(compute, &started) => unreachable!("it fetches once and stays"),
        () = compute.forget_differences(&started.socket, started.role.as_deref()) => {
            unreachable!("differences may always come")
        }
        () = disk_guard::watch(&compute.board, local, postmaster.pid(), started.segment_size) => {
            bail!("the disk that holds pg_wal is full")
        }
        () = limits::limit_local_disk(compute, local, started.segment_size) => {
            unreachable!("the limit always holds")
        }
        () = slot_limit::enforce(compute, local, &started.pages, &old_wal) => {
            unreachable!("the limit always holds")
        }
        reason = relaying => return Ok(Some(format!("{reason:#}"))),
        setting = outgrown(&data, owner, &started.primary) => {
            return Ok(Some(format!("the primary has {setting} now")));
        }
        (request, answer) = next_handover(requests, &started) => {
            if answer.send(hand_over(compute, local, request).await).is_err() {
                let _ = std::fs::remove_dir_all(handover::directory(&compute.config.local_dir));
            }
            return Ok(Some("a new primary has asked for its pages".into()));
        }
        () = lease::follow_replay(
            &compute.board,
            &started.read_lsn,
            &started.socket,
            started.role.as_deref(),
            local,
        ) => unreachable!("replay never ends"),
        error = local.watch(postmaster, started.socket.port, &compute.board.problems) => {
            return Err(error);
        }
        reason = compute.mount_failed() => bail!("the page file system failed: {reason}"),
    }

    compute.board.update(|status| status.state = State::Stopping);
    // A replica holds no data of its own, so it does not matter how the stop ends.
    postmaster.stop();
    let _ = timeout(STOP_TIMEOUT, postmaster.exited()).await;
    Ok(None)
}

/// Fetches the primary's working set, and then stays pending.
async fn warm_up(compute: &Compute, started: &Started) {
    if let Some(mount) = &compute.mount {
        working_set::fetch(mount, &started.pages).await;
    }
    std::future::pending().await
}

/// Returns the next request for the replica's pages, once the log is replayed as far as the request
/// demands. A request that cannot be met in time is refused.
async fn next_handover(requests: &mut Requests, started: &Started) -> Asked {
    while let Some((request, mut answer)) = requests.recv().await {
        let replayed = async {
            let mut client = access::connect_for_sql(
                &started.socket,
                started.role.as_deref()?,
                "-c log_statement=none",
            )
            .await
            .ok()?;
            while lease::replay_lsn(&mut client).await? < request.end_lsn {
                sleep(REPLAY_INTERVAL).await;
            }
            Some(())
        };

        let is_replayed = tokio::select! {
            biased;
            () = answer.closed() => false,
            replayed = timeout(handover::TIMEOUT, replayed) => replayed == Ok(Some(())),
        };
        if is_replayed {
            return (request, answer);
        }
        let _ = answer.send(Err(anyhow!("it has not replayed the log up to {}", request.end_lsn)));
    }
    std::future::pending().await
}

/// Stops Postgres, and hands its files over if they are the database as of the requested checkpoint
/// (hazard H-N6).
async fn hand_over(
    compute: &Compute,
    local: &LocalDir,
    request: HandoverRequest,
) -> anyhow::Result<Handover> {
    compute.board.update(|status| status.state = State::Stopping);
    compute.postmaster().stop();
    let status = timeout(handover::TIMEOUT, compute.postmaster().exited())
        .await
        .context("its Postgres does not stop in time")?;

    let path = local.data().join("global/pg_control");
    let owner = local.owner();
    let control = ControlFile::decode(
        &spawn_blocking(move || owner.impersonate(|| std::fs::read(path))).await??,
    )?;
    let is_exact = control.check_point_lsn == request.checkpoint_lsn
        && control.min_recovery_point <= request.end_lsn;
    ensure!(
        status.success() && is_exact,
        "its files are not as of the checkpoint at {} ({status})",
        request.checkpoint_lsn
    );

    let mount = compute.mount.as_ref().context("it has no FUSE")?;
    let directory = handover::directory(&compute.config.local_dir);
    Ok(Handover { files: mount.hand_over(directory, handover::GAPS_MAX).await? })
}

/// The results of a start that the running replica needs.
struct Started {
    /// The settings that the primary had where the replica begins.
    primary: control::Settings,
    /// The newest LSN as of which pages may be fetched.
    read_lsn: watch::Sender<Lsn>,
    /// Where compute_ctl connects to Postgres.
    socket: Socket,
    /// The role as which compute_ctl connects, if it may log in.
    role: Option<String>,
    /// Its connections are the lease. A replica that has all its pages still needs one, for the WAL
    /// that it has not replayed.
    pages: Arc<PageClient>,
    /// The size of a WAL segment.
    segment_size: u32,
}

/// The start of a replica: a snapshot, a data directory that looks like a stopped standby's, and
/// Postgres. Returns `None` if a new start would be quicker.
async fn start(
    compute: &mut Compute,
    nodes: &Nodes,
    local: &LocalDir,
) -> anyhow::Result<Option<Started>> {
    let config = &compute.config;
    let board = &*compute.board;
    let token = read_token(&config.token_file)
        .with_context(|| format!("cannot read {}", config.token_file.display()))?;
    let base_lsn = find_base(config, nodes, &token).await?;
    board.update(|status| status.base_lsn = base_lsn);

    let read_lsn = watch::Sender::new(base_lsn);
    // A replica writes in no term.
    let page_client = PageClient::new(
        config,
        watch::channel(Term(0)).1,
        read_lsn.subscribe(),
        board.problems.clone(),
    );
    let fetching = page_client.get_snapshot(base_lsn, false);
    let mut snapshot = report::if_slow(board, report::SNAPSHOT, fetching).await?;
    forget_statements(&mut snapshot);
    let pages: Arc<dyn PageSource> = page_client.clone();
    board.step("snapshot");

    let control = boot::standby_control(&snapshot, config.pg_timeline_id)?;
    anyhow::ensure!(
        config.ancestors.last().is_none_or(|left| left.lsn <= control.check_point_lsn),
        "the source has failed over, and a replica needs its next checkpoint: try again later"
    );
    let postgresql_conf = |settings: &Settings| postgresql_conf(config, settings);
    compute.major_of(&snapshot)?;
    let mut launch =
        Launch::new(config, local, &control, "none", auto_conf(&snapshot), &postgresql_conf)?;
    launch.requirements =
        Requirements { primary: control.settings, ..boot::requirements(&snapshot, 0) };

    let mut configuration = launch.configuration();
    configuration.push(("standby.signal".into(), Bytes::new()));
    let directory = DataDirectory::from_snapshot(
        &snapshot,
        &control,
        &local.data(),
        local.links(&launch.settings()),
        configuration,
    )?;
    compute.mount = hydrate(config, board, local, directory, &pages, None).await?;
    board.step("data directory");

    let launched = tokio::select! {
        launched = launch.start(&mut compute.postmaster) => launched?,
        () = checkpoint_after(base_lsn, config, nodes, &token, &page_client) => return Ok(None),
    };
    board.step("postgres");
    let socket = launch.socket();
    report::left_out_settings(&compute.board, launched.left_out);
    Ok(Some(Started {
        primary: control.settings,
        read_lsn,
        socket,
        role: launched.role,
        pages: page_client,
        segment_size: control.segment_size(),
    }))
}

/// Returns when the primary has made a checkpoint that begins at or after `base_lsn`.
///
/// After `varve safekeeper recover`, WAL between the last checkpoint and the end of the pages may
/// be lost. A replica that began at that checkpoint would wait for it for ever.
async fn checkpoint_after(
    base_lsn: Lsn,
    config: &Config,
    nodes: &Nodes,
    token: &str,
    pages: &PageClient,
) {
    let newest_redo = async || {
        let snapshot = pages.get_snapshot(find_base(config, nodes, token).await?, false).await?;
        anyhow::Ok(ControlFile::decode(&snapshot.control_file)?.check_point.redo)
    };

    loop {
        sleep(CHECKPOINT_INTERVAL).await;
        if newest_redo().await.is_ok_and(|redo| redo >= base_lsn) {
            return;
        }
    }
}

/// The committed end of the branch's WAL, as the best informed safekeeper knows it.
async fn find_base(config: &Config, nodes: &Nodes, token: &str) -> anyhow::Result<Lsn> {
    let options = format!("timeline_id={}", config.timeline_id);
    let mut lsn = Lsn::INVALID;
    let mut errors = Vec::new();

    for safekeeper in nodes.all() {
        let status = async {
            let parameters = [
                ("user", "replica"),
                ("options", options.as_str()),
                ("application_name", config.endpoint_id.as_str()),
            ];
            let mut client = Client::connect(
                &config.sockets().role_address(&safekeeper.listen_pg),
                &parameters,
                token,
            )
            .await?;
            client.query("TIMELINE_STATUS").await
        };
        match timeout(STATUS_TIMEOUT, status).await {
            Ok(Ok(rows)) => {
                let end = rows.first().and_then(|row| row.first()?.as_deref()?.parse().ok());
                lsn = lsn.max(end.context("a safekeeper does not report where its WAL ends")?);
            }
            Ok(Err(error)) => errors.push(format!("safekeeper {}: {error}", safekeeper.node_id)),
            Err(_) => errors.push(format!("safekeeper {} is silent", safekeeper.node_id)),
        }
    }

    if !lsn.is_valid() {
        bail!("no safekeeper has this branch's WAL: {}", errors.join("; "));
    }
    Ok(lsn)
}

/// `postgresql.conf`, with the user's `settings`.
fn postgresql_conf(config: &Config, settings: &Settings) -> String {
    let source = wal_relay::conninfo(config);
    format!(
        "{}hot_standby = on\nprimary_conninfo = '{source}'\nrecovery_target_timeline = \
         'current'\nwal_retrieve_retry_interval = '200ms'\n",
        settings::postgresql_conf(settings)
    )
}

/// Settings that a standby needs at least as large as its primary (`CheckRequiredParameterValues`,
/// xlogrecovery.c).
fn required(primary: &control::Settings) -> [(&'static str, i32); 5] {
    [
        ("max_connections", primary.max_connections),
        ("max_worker_processes", primary.max_worker_processes),
        ("max_wal_senders", primary.max_wal_senders),
        ("max_prepared_transactions", primary.max_prepared_transactions),
        ("max_locks_per_transaction", primary.max_locks_per_transaction),
    ]
}

/// Returns once one of the primary's required settings is larger than it was at the `start`.
/// Recovery writes the new value into `pg_control` before it pauses.
async fn outgrown(data: &Path, owner: Owner, start: &control::Settings) -> String {
    loop {
        sleep(SETTINGS_INTERVAL).await;
        let path = data.join("global/pg_control");
        let read = spawn_blocking(move || {
            Some(
                ControlFile::decode(&owner.impersonate(|| std::fs::read(path)).ok()?)
                    .ok()?
                    .settings,
            )
        })
        .await;
        // Postgres may be writing the file: the next poll will find it complete.
        let Ok(Some(now)) = read else { continue };

        let grown = required(&now)
            .into_iter()
            .zip(required(start))
            .find(|((_, now), (_, start))| now > start);
        if let Some(((name, value), _)) = grown {
            return format!("{name} = {value}");
        }
    }
}
