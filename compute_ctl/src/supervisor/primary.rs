//! The lifecycle of a primary: it wins the election for its timeline, starts Postgres, and
//! supervises the proposer and Postgres until one of them ends.

use std::future::pending;
use std::pin::{Pin, pin};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use pagefs::WorkingSet;
use pgformat::control::ControlFile;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use types::Lsn;
use wire::compute::State;
use wire::task::spawn_blocking;

use super::compute::Compute;
use super::outcome::Fenced;
use super::start::{Started, start};
use super::unlogged::{self, note_unclean_stop};
use super::{
    collations, disk_guard, lease, limits, owner_rights, report, scratch, script, slot_limit,
    slow_stop, working_set,
};
use crate::Config;
use crate::configuration::locale;
use crate::endpoint::notes::Notes;
use crate::files::seal;
use crate::launch::EARLY_CRASH;
use crate::postgres::local_dir::LocalDir;
use crate::postgres::owner::Owner;
use crate::postgres::postmaster::Postmaster;
use crate::proposer::{self, Leader, ProposerError};
use crate::supervisor::epilogue;

/// Time allowed for a fast shutdown that makes no progress. After that Postgres is killed, which
/// loses nothing that was committed.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);
/// Time allowed for each part of the epilogue, which is not worth a longer wait.
const EPILOGUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed, once a stop is requested, for a start that has unlogged tables to complete.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for the proposer's first connection to a Postgres that is to be stopped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for a crashing Postgres to exit after its connection was lost.
const CRASH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for storing the working set at a stop.
const WORKING_SET_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a primary. Returns `Ok` when the compute was asked to stop, and did.
pub async fn live(compute: &mut Compute, owner: Owner) -> anyhow::Result<()> {
    let stop = compute.stop.clone();
    let root = compute.config.local_dir.clone();
    let preparing = async { spawn_blocking(move || LocalDir::prepare(&root, owner)).await? };
    let electing = proposer::elect_for(&compute.config, &compute.board, false);
    let (local, leader) = tokio::select! {
        both = async { tokio::try_join!(preparing, electing) } => both?,
        () = stop.cancelled() => return Ok(()),
    };

    compute.board.follow(leader.term(), leader.commit_lsn());
    compute.board.update(|status| status.base_lsn = leader.start_lsn());
    compute.board.step("election");
    limits::create_cgroup(compute);

    tokio::select! {
        outcome = serve(compute, &leader, local) => outcome,
        reason = leader.fenced() => Err(reason.into()),
    }
}

/// Starts Postgres, unless a stop is requested first. No client has used it then, so there is
/// nothing to stop cleanly, except that only a clean stop keeps unlogged tables.
async fn start_unless_stopped(
    compute: &mut Compute,
    leader: &Leader,
    local: LocalDir,
) -> anyhow::Result<Option<Started>> {
    let stop = compute.stop.clone();
    let has_unlogged = AtomicBool::new(false);
    let giving_up = async {
        stop.cancelled().await;
        if has_unlogged.load(Relaxed) {
            sleep(START_TIMEOUT).await;
        }
    };
    tokio::select! {
        started = start(compute, leader, local, &has_unlogged) => started.map(Some),
        () = giving_up => Ok(None),
    }
}

/// Starts Postgres, and returns when it has ended.
async fn serve(compute: &mut Compute, leader: &Leader, local: LocalDir) -> anyhow::Result<()> {
    let stop = compute.stop.clone();
    let Some(started) = start_unless_stopped(compute, leader, local).await? else { return Ok(()) };

    let postmaster = compute.postmaster();
    let compute = &*compute;
    let stopping = CancellationToken::new();
    let options = started.socket.options();
    let mut streaming = pin!(leader.stream(
        started.socket.address.clone(),
        &started.role,
        &options,
        &started.standby_name,
        stopping.clone()
    ));

    // Until the stored set has been fetched, the local pages must not replace it.
    let mut working_set = None;
    let reason = tokio::select! {
        () = stop.cancelled() => None,
        outcome = &mut streaming => {
            outcome.context("the WAL stream from postgres ended")?;
            // Postgres is being stopped by hand.
            let status = timeout(STOP_TIMEOUT, postmaster.exited())
                .await
                .context("postgres ended its WAL stream, but did not exit")?;
            return finish(compute, leader, &started, status).await;
        }
        status = postmaster.exited() => {
            // After a crash there is nothing left to stream, and no client to which a waiting
            // commit could be acknowledged.
            if status.success() {
                stopping.cancel();
                timeout(STOP_TIMEOUT, streaming)
                    .await
                    .context("the last WAL was not committed")??;
            }
            return finish(compute, leader, &started, status).await;
        }
        error = announce_ready(compute, leader, &started) => return Err(error),
        () = accompany(compute, &started, &mut working_set) => {
            unreachable!("none of its parts ends")
        }
        error = started.local.watch(postmaster, started.socket.port, &compute.board.problems) => {
            return Err(error);
        }
        reason = compute.mount_failed() => bail!("the page file system failed: {reason}"),
        () = compute.mount_full() => Some(
            "the local disk is full: postgres was stopped; make room, or delete what is not needed"
        ),
        () = disk_guard::watch(
            &compute.board, &started.local, postmaster.pid(), started.segment_size
        ) => {
            Some("the disk that holds pg_wal is full: postgres was stopped")
        }
    };

    let stopping =
        stop_cleanly(compute, leader, &started, streaming, &stopping, &mut working_set, reason);
    tokio::select! {
        outcome = stopping => outcome,
        () = slow_stop::keep_announcing(&compute.config.local_dir) => unreachable!("it never ends"),
    }
}

/// Stops Postgres, whose WAL `streaming` reads. If there is a `reason`, that is the error.
async fn stop_cleanly(
    compute: &Compute,
    leader: &Leader,
    started: &Started,
    mut streaming: Pin<&mut impl Future<Output = Result<Lsn, ProposerError>>>,
    stopping: &CancellationToken,
    working_set: &mut Option<WorkingSet>,
    reason: Option<&'static str>,
) -> anyhow::Result<()> {
    tracing::info!(reason, "stopping postgres");
    compute.board.update(|status| {
        status.state = State::Stopping;
        status.reason = reason.map(str::to_owned);
    });

    // A Postgres that is stopping accepts no connection, and its last WAL would not be read.
    let mut has_connected = compute.board.has_connected.subscribe();
    tokio::select! {
        biased;
        _ = timeout(CONNECT_TIMEOUT, has_connected.wait_for(|has| *has)) => {}
        outcome = &mut streaming => {
            let why = format!("the WAL stream from postgres ended: {outcome:?}");
            note_unclean_stop(compute, &why).await;
            bail!(why);
        }
    }

    let postmaster = compute.postmaster();
    stopping.cancel();
    if let (Some(mount), Some(_)) = (&compute.mount, reason) {
        mount.release_reserve();
    }
    postmaster.stop();

    let storing = async {
        if let (Some(mount), Some(working_set)) = (&compute.mount, working_set) {
            working_set::store(mount, &started.page_client, working_set, true).await;
        }
    };
    let began = Instant::now();
    let progress = || (compute.board.cache.requests(), *leader.commit_lsn().borrow());
    let waiting = async {
        tokio::select! {
            status = stopped(postmaster, streaming) => Some(status),
            () = slow_stop::stalled(STOP_TIMEOUT, progress) => None,
        }
    };
    let (status, _) = tokio::join!(waiting, timeout(WORKING_SET_TIMEOUT, storing));
    match status {
        Some(Ok(status)) => finish(compute, leader, started, status).await?,
        Some(Err(error)) => {
            note_unclean_stop(compute, &format!("{error:#}")).await;
            return Err(error);
        }
        None => {
            let seconds = began.elapsed().as_secs();
            let why = format!("postgres did not stop in {seconds} seconds, and was killed");
            note_unclean_stop(compute, &why).await;
        }
    }

    reason.map_or(Ok(()), |reason| Err(anyhow!(reason)))
}

/// Does all that goes on beside a running Postgres, and cannot end it. Never returns.
async fn accompany(compute: &Compute, started: &Started, working_set: &mut Option<WorkingSet>) {
    tokio::select! {
        () = compute.count_pages() => {}
        () = compute.record_load() => {}
        () = compute.watch_buffers() => {}
        () = limits::limit_size(compute, started.local.owner()) => {}
        () = limits::limit_local_disk(compute, &started.local, started.segment_size) => {}
        () = slot_limit::enforce(
            compute, &started.local, &started.page_client, &started.old_wal
        ) => {}
        () = unlogged::keep_noting(compute) => {}
        () = scratch::collect(compute, &*started.pages) => {}
        () = forget_early_crashes(&compute.config) => {}
        () = check_locale(compute, started) => {}
        () = collations::check(compute, started) => {}
        () = compute.keep_users_settings() => {}
        () = compute.forget_differences(&started.socket, Some(&started.role)) => {}
        () = compute.log_free_space() => {}
        () = follow_working_set(compute, started, working_set) => {}
        () = lease::follow_slots(&started.page_client, &started.local),
            if compute.mount.is_none() => {}
    }
}

/// Reports that the compute is running, and then waits for ever. Returns only if the branch script
/// fails.
///
/// If the start has detached inherited subscriptions, their note is removed first, once that work
/// is committed. The order matters because the control plane reads the note when it sees the
/// report. A client's commit lies later in the WAL, so a subscription of the branch's own is
/// mistaken for an inherited one only if this process dies in the same instant.
///
/// New passwords and emptied tables must be committed too: after the report, the control plane
/// stops asking for them.
async fn announce_ready(compute: &Compute, leader: &Leader, started: &Started) -> anyhow::Error {
    if let Err(error) = script::run(compute, leader, started).await {
        return error;
    }
    if let Some(end_lsn) = started.detached_at.max(started.cleared_at)
        && leader.commit_lsn().wait_for(|lsn| *lsn >= end_lsn).await.is_err()
    {
        // The proposer has ended, and that ends the compute.
        return pending().await;
    }
    if started.detached_at.is_some() {
        Notes::of(&compute.config).forget_inherited_subscriptions();
    }

    compute.publish(&started.socket, &started.role, started.local.owner());
    // The first client of a new project waits for the owner's rights. No later wake has to.
    if started.is_new_project {
        owner_rights::grant(compute, started).await;
    }
    compute.board.update(|status| (status.state, status.runs_script) = (State::Running, false));
    tracing::info!(
        listen = compute.config.listen_pg,
        start = compute.board.start_summary(),
        "ready"
    );
    if !started.is_new_project {
        owner_rights::grant(compute, started).await;
    }
    pending().await
}

/// Waits for Postgres to end and for its last WAL to be committed.
async fn stopped(
    postmaster: &Postmaster,
    streaming: Pin<&mut impl Future<Output = Result<Lsn, ProposerError>>>,
) -> anyhow::Result<ExitStatus> {
    let (status, committed) = tokio::join!(postmaster.exited(), streaming);
    committed.context("the last WAL was not committed")?;
    Ok(status)
}

/// Stores the state that Postgres does not log, after it has exited and all its WAL is committed.
/// If that fails, the next start is like one after a crash.
async fn finish(
    compute: &Compute,
    leader: &Leader,
    started: &Started,
    status: ExitStatus,
) -> anyhow::Result<()> {
    if !status.success() {
        bail!("postgres exited unexpectedly ({status}): see its log");
    }

    compute.board.update(|status| status.state = State::Stopping);
    let data_dir = started.local.data();
    let owner = started.local.owner();
    let written = match &compute.mount {
        Some(mount) => epilogue::Written {
            files: mount.written_files(),
            map_blocks: mount.written_map_blocks(),
        },
        None => {
            let data_dir = data_dir.clone();
            let since = started.since;
            let find = move || owner.impersonate(|| epilogue::written_since(&data_dir, since));
            epilogue::Written {
                files: spawn_blocking(find).await??,
                map_blocks: Default::default(),
            }
        }
    };

    let keeping_slots = async {
        match &compute.mount {
            Some(mount) => mount.keep_stopped_slots().await,
            None => {
                epilogue::keep_slots(
                    &started.pages,
                    data_dir.clone(),
                    owner,
                    started.has_kept_slots,
                )
                .await?
            }
        }
        Ok::<(), anyhow::Error>(())
    };
    match timeout(EPILOGUE_TIMEOUT, keeping_slots).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!("replication slots will be restored as after a crash: {error:#}")
        }
        Err(_) => {
            tracing::warn!(
                "replication slots were not saved in time, and will be restored as after a crash"
            )
        }
    }

    let writing = epilogue::write(leader, &started.pages, data_dir, owner, written);
    let sealed = match timeout(EPILOGUE_TIMEOUT, writing).await {
        Ok(Ok(control)) => seal_pages(compute, leader, &control).await,
        Ok(Err(error)) => Err(error),
        Err(_) => Err(anyhow!("a majority of the safekeepers did not take its last WAL in time")),
    };
    match sealed {
        Ok(()) => Notes::of(&compute.config).forget_unlogged_loss(),
        Err(error) => note_unclean_stop(compute, &format!("{error:#}")).await,
    }
    scratch::delete_unsealed(compute).await;
    Ok(())
}

/// Leaves the local pages to the next start. The epilogue must be committed.
async fn seal_pages(
    compute: &Compute,
    leader: &Leader,
    control: &ControlFile,
) -> anyhow::Result<()> {
    let Config { seal_dir, timeline_id, .. } = &compute.config;
    let (Some(mount), Some(dir)) = (&compute.mount, seal_dir.clone()) else { return Ok(()) };
    let last_record = leader.last_record_lsn()..leader.end_lsn();
    let term = *leader.term().borrow();
    let writing = seal::write(dir, *timeline_id, term, mount, control, last_record);
    writing.await.context("its pages could not be sealed")
}

/// Fetches the stored working set, and then stores this primary's, until the future is dropped.
async fn follow_working_set(compute: &Compute, started: &Started, stored: &mut Option<WorkingSet>) {
    let Some(mount) = &compute.mount else { return pending().await };
    // A view of the past lasts for one command, and mostly reads few pages (hazard H-R14).
    if compute.config.ephemeral {
        return mount.warm_on_request().await;
    }
    let fetched = working_set::fetch(mount, &started.page_client).await;
    let storing = working_set::keep_storing(mount, &started.page_client, stored.insert(fetched));
    tokio::join!(storing, mount.warm_on_request());
}

/// Notes for the endpoint's next compute if Postgres crashed right after it was ready. A worker of
/// some library may do that each time. The note proves nothing: it only makes a later start look
/// for the cause.
pub async fn note_early_crash(compute: &Compute, outcome: &anyhow::Result<()>) {
    let Some(postmaster) = &compute.postmaster else { return };
    let notes = Notes::of(&compute.config);
    match outcome {
        Ok(()) => notes.forget_early_crashes(),
        Err(error) if error.is::<Fenced>() => {}
        Err(_) => {
            let was_early =
                postmaster.ready_since().is_some_and(|since| since.elapsed() < EARLY_CRASH);
            // Without its files Postgres crashes as well, and no library is to blame.
            let has_files = timeout(Duration::ZERO, compute.mount_failed()).await.is_err();
            if was_early
                && has_files
                && timeout(CRASH_TIMEOUT, postmaster.exited())
                    .await
                    .is_ok_and(|status| !status.success())
            {
                notes.add_early_crash();
            }
        }
    }
}

/// Reports a problem if this machine lacks the cluster's locale. Then stays pending, so that it can
/// be a branch of the supervisor's `select!`.
async fn check_locale(compute: &Compute, started: &Started) {
    if let Some(refusal) =
        locale::missing_locale(&compute.config.postgres_dir, &started.socket, &started.role).await
    {
        report::missing_locale(&compute.board, &refusal);
    }
    pending().await
}

/// Forgets early crashes once Postgres has run for long enough. Then stays pending, so that it can
/// be a branch of the supervisor's `select!`.
async fn forget_early_crashes(config: &Config) {
    sleep(EARLY_CRASH).await;
    Notes::of(config).forget_early_crashes();
    pending().await
}
