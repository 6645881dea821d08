//! Starts the control plane, and starts it again when it has died.
//!
//! `varve up` starts it. After that the storage roles watch it, since they run wherever there is
//! something to lose: the first of them that lives starts it again. So anything may die, also the
//! control plane in the middle of starting others. Only when all of them die at once, as when the
//! machine does, an operator has to run `varve up`.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use catalog::roles::{CONTROL_PLANE, Role};
use catalog::roster::SAFEKEEPERS_MIN;
use jiff::Timestamp;
use persistence::roster_store;
use planner::host::health::{HUNG, PROBE_INTERVAL};
use planner::host::restarts::{self, CHECK_INTERVAL, Decision, ERROR_DELAY};

use crate::directory::cluster::Cluster;
use crate::processes::api_client::ApiClient;
use crate::processes::background::{log_tail, role_command, spawn_role, start_failure};
use crate::processes::{CLUSTER, Process, Processes};

/// Longest that the management API may take until it answers.
const API_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval between checks of whether a new process is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often a role checks whether its node is alive.
const NODE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Longest that a compute outlives its node to end its processes: its disk may hang.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The log of the control plane that `varve up` starts.
pub fn log_file(cluster_dir: &Path) -> PathBuf {
    cluster_dir.join("control-plane.log")
}

/// Starts the control plane if it is not running, and waits until its management API answers. All
/// processes may run again from now on, except those that were stopped one by one.
pub async fn start(cluster: &Cluster) -> anyhow::Result<()> {
    let processes = Processes::new(&cluster.dir);
    let log = log_file(&cluster.dir);
    let dir =
        cluster.dir.to_str().context("the cluster's directory has a name that is not UTF-8")?;

    processes.await_deleted_records();
    for id in [CLUSTER, CONTROL_PLANE] {
        processes.allow_start(id)?;
    }

    let mut child = None;
    let deadline = Instant::now() + API_TIMEOUT;
    loop {
        // Require both the lock and an answer: a killed process looks alive until its last thread
        // is gone.
        let api = ApiClient::of_control_plane(cluster, Duration::from_secs(2));
        let is_running = processes.is_running(CONTROL_PLANE);
        if is_running && api.get_bytes("/healthz", &[]).await.is_ok() {
            return Ok(());
        }

        if child.is_none() && !is_running {
            if let Some(earlier) = processes.list().into_iter().find(Process::runs_without_sockets)
            {
                bail!(
                    "{} still runs an earlier version of Varve: run 'varve down', then 'varve up'",
                    earlier.record.id
                );
            }
            child = Some(spawn_role(Role::ControlPlane, &["--dir", dir], &log)?);
        }

        // If our child exited because another control plane was started at the same moment, that
        // one will do.
        let has_ended = !is_running
            && child.as_mut().is_some_and(|child| !matches!(child.try_wait(), Ok(None)));
        if has_ended || Instant::now() > deadline {
            bail!("the control plane does not start:\n{}", start_failure(&log));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs beside the storage role `own_id` for as long as that lives, and starts the control plane
/// again when it has died.
pub fn watch(cluster_dir: PathBuf, own_id: String) {
    let watch = move || {
        let processes = Processes::new(&cluster_dir);
        let mut pulse = Pulse::new(&processes);
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            if pulse.check(CHECK_INTERVAL) >= HUNG && kill_if_hung(&processes, &pulse) {
                pulse = Pulse::new(&processes);
            }
            if let Err(error) = start_again(&cluster_dir, &processes, &own_id) {
                tracing::error!("the control plane does not start: {error:#}");
                std::thread::sleep(ERROR_DELAY);
            }
        }
    };

    if let Err(error) = std::thread::Builder::new().name("watch".into()).spawn(watch) {
        tracing::error!(%error, "the control plane is not supervised here");
    }
}

/// Tells whether a control plane works, by the file that it writes to probe its disk.
struct Pulse {
    file: PathBuf,
    written_at: Option<SystemTime>,
    silence: Duration,
}

impl Pulse {
    fn new(processes: &Processes) -> Pulse {
        Pulse { file: processes.disk_probe(), written_at: None, silence: Duration::ZERO }
    }

    /// For how long the file has not changed, given that this is called each `interval`. Time in
    /// which the whole machine slept does not count.
    fn check(&mut self, interval: Duration) -> Duration {
        let written_at = std::fs::metadata(&self.file).and_then(|file| file.modified()).ok();
        let is_new = std::mem::replace(&mut self.written_at, written_at) != written_at;
        self.silence = if is_new { Duration::ZERO } else { self.silence + interval };
        self.silence
    }
}

/// Kills a silent control plane unless it waits for the processor or a disk, so that it is started
/// again. Returns whether it was killed.
fn kill_if_hung(processes: &Processes, pulse: &Pulse) -> bool {
    let Some(process) = processes.find(CONTROL_PLANE).filter(|process| process.running) else {
        return false;
    };

    // One of an earlier version never writes the file.
    let has_written = pulse
        .written_at
        .zip(process.record.started_at.and_then(|at| SystemTime::try_from(at).ok()))
        .is_some_and(|(written_at, started_at)| written_at >= started_at);
    let is_hung = has_written && !super::wants_to_run(process.record.pid);
    if is_hung {
        tracing::error!("the control plane hangs, and is killed");
    }
    is_hung && processes.stop(CONTROL_PLANE, Duration::ZERO).is_ok()
}

/// Runs beside a role of a node, and kills this process once that node has exited. The node's next
/// start brings all its roles back.
///
/// A compute first ends the programs that its Postgres has started: with the node gone, no other
/// process would.
pub fn end_with_node(cluster_dir: &Path) -> anyhow::Result<()> {
    let node = Processes::new(cluster_dir)
        .find(CONTROL_PLANE)
        .context("its node does not run")?
        .record
        .pid;
    let is_own = |process: &Process| {
        process.running
            && process.record.role == Role::Compute
            && process.record.pid == std::process::id()
    };
    let local_dir =
        Processes::new(cluster_dir).list().into_iter().find(is_own).map(|own| own.record.local_dir);

    let watch = move || {
        // A role that was stopped with SIGSTOP would never notice. The kernel wakes it when its
        // parent ends.
        let _ =
            rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::CONT));
        while std::os::unix::process::parent_id() == node {
            std::thread::sleep(NODE_CHECK_INTERVAL);
        }

        if let Some(local_dir) = local_dir {
            let (done, is_done) = std::sync::mpsc::channel();
            let _ = std::thread::Builder::new()
                .spawn(move || done.send(compute_ctl::clean_up_after(&local_dir)));
            let _ = is_done.recv_timeout(CLEAN_UP_TIMEOUT);
        }

        // SAFETY: a plain system call. Every role is designed to survive being killed.
        unsafe { libc::raise(libc::SIGKILL) };
    };
    Ok(std::thread::Builder::new().name("watch".into()).spawn(watch).map(drop)?)
}

/// Runs beside a compute that outlives its node, and kills this process if the node stands still
/// while other hosts could take over. The compute would not learn of its successor, and its clients
/// would read the past (hazard H-N19).
pub fn end_with_stalled_node(cluster_dir: PathBuf) -> anyhow::Result<()> {
    let mut pulse = Pulse::new(&Processes::new(&cluster_dir));
    let can_be_replaced = move || {
        let roster = roster_store::read_copy(&cluster_dir).ok().flatten();
        roster.is_some_and(|roster| roster.nodes.len() >= SAFEKEEPERS_MIN)
    };

    let watch = move || {
        while pulse.check(PROBE_INTERVAL) < HUNG || !can_be_replaced() {
            std::thread::sleep(PROBE_INTERVAL);
        }

        // SAFETY: a plain system call. Every role is designed to survive being killed.
        unsafe { libc::raise(libc::SIGKILL) };
    };
    Ok(std::thread::Builder::new().name("watch".into()).spawn(watch).map(drop)?)
}

/// Restarts the control plane. Does nothing if it is alive, was stopped on purpose, is in its
/// restart backoff, or if another storage role is responsible for the restart.
fn start_again(cluster_dir: &Path, processes: &Processes, own_id: &str) -> anyhow::Result<()> {
    let Some(dead) = processes.find(CONTROL_PLANE).filter(|process| !process.running) else {
        return Ok(());
    };

    let is_living_storage = |process: &Process| {
        process.running && matches!(process.record.role, Role::Safekeeper | Role::Pageserver)
    };
    let is_ours = processes
        .list()
        .into_iter()
        .find(is_living_storage)
        .is_some_and(|first| first.record.id == own_id);
    if processes.is_stopped(CONTROL_PLANE) || !is_ours {
        return Ok(());
    }

    let log = log_file(cluster_dir);
    let failures = processes.note_failure(&dead.record, &log);
    if restarts::decide(&failures, Timestamp::now()) != Decision::Start {
        return Ok(());
    }

    tracing::warn!("the control plane has died: starting it again");
    let mut child =
        role_command(Role::ControlPlane, &["--dir", &cluster_dir.display().to_string()], &log)?
            .spawn()?;

    // Once it has registered, the next poll takes over.
    let deadline = Instant::now() + ERROR_DELAY;
    while !processes.is_running(CONTROL_PLANE) && Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            // A stop of the cluster may have ended it.
            ensure!(
                processes.is_running(CONTROL_PLANE) || processes.is_stopped(CONTROL_PLANE),
                "it exits immediately ({status}):\n{}",
                log_tail(&log)
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    // Collects its exit status, whenever that comes.
    std::thread::Builder::new().name("wait".into()).spawn(move || child.wait())?;
    Ok(())
}
