//! Tracks the processes of a local cluster through file locks.
//!
//! A role writes `run/ID.json` and holds an exclusive lock on it for as long as it runs. The kernel
//! drops the lock when the process exits, for whatever reason. So any process can find out whether
//! a role is running, without being its parent and without trusting an old process id. A process id
//! is signalled only while its lock is held.
//!
//! - `run/ID.json`: the process's record, which it keeps locked while it runs.
//! - `run/ID.stopped`: the process was stopped on purpose, and is not started until this file is
//!   gone. The ID `cluster` stands for all processes.
//! - `run/ID.disposable`: this safekeeper holds nothing that is needed. It was not admitted yet, or
//!   the quorum can do without it.
//! - `run/ID.failures`: its recent unexpected exits, written by the process that restarts it.
//!
//! Crashes between two steps: a role that has the lock but has not written its record looks like
//! one without a record, and is waited for. A record without a lock belongs to a dead role, and the
//! next start overwrites it.
//!
//! A stop that races with a start: the stopping side writes `ID.stopped` and then checks for the
//! process. A role writes its record and then checks for `ID.stopped`. So at least one of them sees
//! the other, and nothing is left running.

pub mod api_client;
pub mod background;
pub mod control_plane_process;
pub mod own_files;
pub mod remote_api;
pub mod role_log;

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use catalog::roles::{CONTROL_PLANE, Role};
use jiff::Timestamp;
use parking_lot::Mutex;
use planner::host::restarts::{Failure, forget_old};
use serde::{Deserialize, Serialize};

use crate::directory::cluster::SOCKETS_DIR;
use crate::directory::private_files::write_private;
use crate::processes::background::log_tail;

/// Stands for all processes when they are stopped on purpose.
pub const CLUSTER: &str = "cluster";
/// How long a starting process tries to lock its record. Other processes hold the lock briefly when
/// they test it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// A killed process is gone within this time.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// A process that takes longer to exit may need help.
const EXIT_TIME: Duration = Duration::from_secs(1);
/// How often a process checks that its record still exists.
const RECORD_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Delay between two attempts to lock a record, or two polls of it.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What a process records about itself, in `run/ID.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProcessRecord {
    /// Unique in the cluster: `safekeeper-1`, `endpoint-main`.
    pub id: String,
    /// The role that the process runs.
    pub role: Role,
    /// Process id.
    pub pid: u32,
    /// The Postgres-protocol listener, `host:port`; empty if it has none.
    pub listen_pg: String,
    /// The management API, `host:port`.
    pub listen_http: String,
    /// The folder with a Unix socket for each of its own listeners, named after the address.
    /// Earlier versions have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub socket_dir: Option<PathBuf>,
    /// Where it keeps its files.
    #[schema(value_type = String)]
    pub local_dir: PathBuf,
    /// When it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub started_at: Option<Timestamp>,
    /// Its exit code, if it was able to record one: 0 if it was asked to stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<u8>,
}

impl ProcessRecord {
    /// The record of the calling process, which is starting now.
    pub fn own(
        id: &str,
        role: Role,
        listen_pg: &str,
        listen_http: &str,
        local_dir: &Path,
    ) -> ProcessRecord {
        ProcessRecord {
            id: id.into(),
            role,
            pid: std::process::id(),
            listen_pg: listen_pg.into(),
            listen_http: listen_http.into(),
            socket_dir: None,
            local_dir: local_dir.into(),
            started_at: Some(Timestamp::now()),
            exit_code: None,
        }
    }

    /// The socket of a compute's Postgres.
    pub fn socket(&self) -> PathBuf {
        self.local_dir
            .join(format!("run/.s.PGSQL.{}", self.listen_pg.rsplit(':').next().unwrap_or_default()))
    }
}

/// A record, and whether its process is running.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Process {
    /// The record that the process wrote.
    #[serde(flatten)]
    pub record: ProcessRecord,
    /// Whether it is running now.
    pub running: bool,
    /// The node that it belongs to, if the cluster has several hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

impl Process {
    /// Whether it runs, and is of a version that listens on TCP only.
    pub fn runs_without_sockets(&self) -> bool {
        self.running && self.record.socket_dir.is_none()
    }

    /// Whether it is a compute that needs more time for a clean stop.
    pub fn needs_time_to_stop(&self) -> bool {
        self.running
            && self.record.role == Role::Compute
            && compute_ctl::is_stopping(&self.record.local_dir)
    }
}

/// The `run` directory.
#[derive(Clone, Debug)]
pub struct Processes {
    dir: PathBuf,
}

/// Keeps a process's record locked; dropping it marks the process as ended.
pub struct Registration {
    /// `None` once this is dropped. A thread shares it, and writes the record again if its file is
    /// deleted.
    file: Arc<Mutex<Option<File>>>,
    record: ProcessRecord,
}

impl Registration {
    /// Records the process's exit code. A process that is killed leaves none.
    pub fn end(mut self, exit_code: u8) {
        self.record.exit_code = Some(exit_code);
        let mut file = self.file.lock();
        if let Some(Err(error)) = file.take().map(|mut file| write_record(&mut file, &self.record))
        {
            tracing::warn!(%error, "cannot record how this process exits");
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.file.lock().take();
    }
}

/// Overwrites the previous record with a single write, since another process may be reading it. If
/// the previous record was longer, the rest is padded with blanks, which JSON allows.
fn write_record(file: &mut File, record: &ProcessRecord) -> anyhow::Result<()> {
    let mut text = serde_json::to_vec_pretty(record)?;
    let old_len = usize::try_from(file.metadata()?.len())?;
    text.resize(text.len().max(old_len), b' ');
    file.rewind()?;
    Ok(file.write_all(&text)?)
}

fn try_lock(file: &File, kind: i32) -> bool {
    // SAFETY: flock only takes a valid descriptor, which `file` owns.
    unsafe { libc::flock(file.as_raw_fd(), kind | libc::LOCK_NB) == 0 }
}

fn remove_if_there(file: &Path) -> io::Result<()> {
    std::fs::remove_file(file)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

impl Processes {
    /// The processes of the cluster in `cluster_dir`.
    pub fn new(cluster_dir: &Path) -> Processes {
        Processes { dir: cluster_dir.join("run") }
    }

    fn record_file(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.json"))
    }

    fn stopped_file(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.stopped"))
    }

    fn disposable_file(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.disposable"))
    }

    fn failures_file(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.failures"))
    }

    /// Called by a role when it starts. Fails if it is running already, or should not run.
    pub fn register(&self, record: ProcessRecord) -> anyhow::Result<Registration> {
        std::fs::create_dir_all(&self.dir)?;
        let file = Arc::new(Mutex::new(Some(self.lock_record(&record)?)));
        let registration = Registration { file: file.clone(), record: record.clone() };

        if self.is_stopped(&record.id) {
            bail!(
                "{} was stopped on purpose, and stays so until the next start of its cluster or \
                 node",
                record.id
            );
        }

        let processes = self.clone();
        std::thread::Builder::new()
            .name("record".into())
            .spawn(move || processes.keep_record(&record, &file))?;
        Ok(registration)
    }

    /// Writes `record` again whenever its file is deleted, until its [`Registration`] is dropped.
    /// Without a record nothing could stop the process.
    fn keep_record(&self, record: &ProcessRecord, file: &Mutex<Option<File>>) {
        loop {
            std::thread::sleep(RECORD_CHECK_INTERVAL);
            let mut file = file.lock();
            let Some(locked) = file.as_mut() else { return };
            if locked.metadata().is_ok_and(|metadata| metadata.nlink() == 0) {
                // Create only `run/`. If the cluster's directory was deleted it stays deleted, and
                // writing the record fails too.
                let _ = std::fs::create_dir(&self.dir);
                if let Ok(new) = self.lock_record(record) {
                    *locked = new;
                }
            }
        }
    }

    /// If the records were deleted under a running cluster, gives its processes the time to write
    /// them again.
    pub fn await_deleted_records(&self) {
        let has_sockets = std::fs::read_dir(self.dir.with_file_name(SOCKETS_DIR))
            .is_ok_and(|mut entries| entries.next().is_some());
        if has_sockets && self.find(CONTROL_PLANE).is_none() {
            std::thread::sleep(4 * RECORD_CHECK_INTERVAL);
        }
    }

    /// Writes `record`, and returns its locked file.
    fn lock_record(&self, record: &ProcessRecord) -> anyhow::Result<File> {
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.record_file(&record.id))?;

        let deadline = Instant::now() + LOCK_TIMEOUT;
        while !try_lock(&file, libc::LOCK_EX) {
            if Instant::now() > deadline {
                bail!("{} is running already", record.id);
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        write_record(&mut file, record)?;
        // After a loss of power the record tells which processes to start again.
        file.sync_all()?;
        File::open(&self.dir)?.sync_all()?;
        Ok(file)
    }

    /// Prevents further starts of `id`, which may be [`CLUSTER`]. Call this before
    /// [`Processes::stop`].
    pub fn keep_stopped(&self, id: &str) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        let file = self.stopped_file(id);
        File::create(&file).map(drop).with_context(|| format!("cannot write {}", file.display()))
    }

    /// The file whose time of change tells the node to read the roster again.
    pub fn roster_signal(&self) -> PathBuf {
        self.dir.join("roster.changed")
    }

    /// The file that the node writes to see whether its disk works.
    pub fn disk_probe(&self) -> PathBuf {
        self.dir.join("disk.probe")
    }

    /// Undoes [`Processes::keep_stopped`].
    pub fn allow_start(&self, id: &str) -> anyhow::Result<()> {
        let file = self.stopped_file(id);
        remove_if_there(&file).with_context(|| format!("cannot delete {}", file.display()))
    }

    /// Whether `id`, or everything, was stopped on purpose.
    pub fn is_stopped(&self, id: &str) -> bool {
        [id, CLUSTER].into_iter().any(|id| self.stopped_file(id).exists())
    }

    /// Whether `id` itself was stopped on purpose, and not only with everything else.
    pub fn is_stopped_alone(&self, id: &str) -> bool {
        self.stopped_file(id).exists()
    }

    /// Whether an endpoint should run, as earlier versions of `varve up` recorded that: it has run
    /// before and was not stopped on purpose.
    pub fn should_run(&self, process: &Process) -> bool {
        process.record.started_at.is_some() && !self.is_stopped_alone(&process.record.id)
    }

    /// Records whether `id` may be deleted, with all its data, once it is in no quorum.
    pub fn set_disposable(&self, id: &str, disposable: bool) -> anyhow::Result<()> {
        let file = self.disposable_file(id);
        let changed =
            if disposable { File::create(&file).map(drop) } else { remove_if_there(&file) };
        changed.with_context(|| format!("cannot change {}", file.display()))
    }

    /// What [`Processes::set_disposable`] said last; `false` if it was never called.
    pub fn is_disposable(&self, id: &str) -> bool {
        self.disposable_file(id).exists()
    }

    /// The recent unexpected exits of `id`, oldest first.
    pub fn failures(&self, id: &str) -> Vec<Failure> {
        // Failures only decide the backoff, so a damaged file costs one early restart.
        std::fs::read(self.failures_file(id))
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok())
            .unwrap_or_default()
    }

    /// Adds the exit of a process to its failures, and returns them. An exit is added only once,
    /// and not at all if the process was asked to stop.
    pub fn note_failure(&self, record: &ProcessRecord, log: &Path) -> Vec<Failure> {
        if record.exit_code == Some(0) {
            return vec![];
        }
        let Some(started_at) = record.started_at else {
            return vec![];
        };
        let mut failures = self.failures(&record.id);
        if failures.last().is_some_and(|last| last.started_at == started_at) {
            return failures;
        }

        let now = Timestamp::now();
        failures.push(Failure {
            started_at,
            ended_at: now,
            exit_code: record.exit_code,
            last_words: log_tail(log),
        });
        forget_old(&mut failures, now);

        let text = serde_json::to_string_pretty(&failures).unwrap_or_default();
        if let Err(error) = write_private(&self.failures_file(&record.id), &text) {
            tracing::warn!("cannot record a failure: {error:#}");
        }
        failures
    }

    /// One process, if it ever ran. A record in the middle of being written counts as none.
    pub fn find(&self, id: &str) -> Option<Process> {
        let mut file = OpenOptions::new().read(true).write(true).open(self.record_file(id)).ok()?;
        let running = !try_lock(&file, libc::LOCK_SH);
        let mut text = String::new();
        file.read_to_string(&mut text).ok()?;
        Some(Process { record: serde_json::from_str(&text).ok()?, running, node: None })
    }

    /// Whether `id` is running, and is the process `pid`.
    pub fn has_registered(&self, id: &str, pid: Option<u32>) -> bool {
        self.find(id).is_some_and(|process| process.running && Some(process.record.pid) == pid)
    }

    /// Whether the process `id` is running.
    pub fn is_running(&self, id: &str) -> bool {
        self.find(id).is_some_and(|process| process.running)
    }

    /// All processes that ever ran and were not forgotten, sorted by role and id.
    pub fn list(&self) -> Vec<Process> {
        let entries = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| {
            entry.file_name().to_str()?.strip_suffix(".json").map(str::to_owned)
        });
        let mut all: Vec<Process> = ids.filter_map(|id| self.find(&id)).collect();
        all.sort_by(|a, b| (a.record.role, &a.record.id).cmp(&(b.record.role, &b.record.id)));
        all
    }

    /// Copies the record of the ended process `from` to `to`, whose files are in `local_dir`.
    /// Afterwards `to` should run if `from` should.
    pub fn copy_record(&self, from: &str, to: &str, local_dir: &Path) -> anyhow::Result<()> {
        let Some(Process { record, .. }) = self.find(from) else { return Ok(()) };
        if self.stopped_file(from).exists() {
            self.keep_stopped(to)?
        } else {
            self.allow_start(to)?
        }

        let record = ProcessRecord { id: to.into(), local_dir: local_dir.into(), ..record };
        write_private(&self.record_file(to), &serde_json::to_string_pretty(&record)?)?;
        Ok(File::open(&self.dir)?.sync_all()?)
    }

    /// Drops the record of a process that has ended for good.
    pub fn forget(&self, id: &str) {
        if !self.is_running(id) {
            // Errors are ignored: a leftover record is only an extra line in a listing.
            for file in [
                self.record_file(id),
                self.stopped_file(id),
                self.disposable_file(id),
                self.failures_file(id),
            ] {
                let _ = std::fs::remove_file(file);
            }
        }
    }

    /// Lets all processes run that were suspended: a clean stop of one needs the others.
    pub fn resume_all(&self) {
        let running = self.list().into_iter().filter(|process| process.running);
        for pid in running.filter_map(|process| i32::try_from(process.record.pid).ok()) {
            // SAFETY: plain system call; the pid is the lock holder's.
            unsafe { libc::kill(pid, libc::SIGCONT) };
        }
    }

    /// Asks a process to exit and waits for it, then kills it after `timeout`. Unless that is
    /// zero, a compute gets more time while it says that it is stopping. Does nothing if the
    /// process is not running.
    pub fn stop(&self, id: &str, timeout: Duration) -> anyhow::Result<()> {
        for (signal, timeout) in [(libc::SIGTERM, timeout), (libc::SIGKILL, KILL_TIMEOUT)] {
            let Some(process) = self.find(id).filter(|process| process.running) else {
                return Ok(());
            };
            let pid = i32::try_from(process.record.pid).context("an invalid process id")?;
            // A process that was suspended must run again to act on the signal.
            for signal in [signal, libc::SIGCONT] {
                // SAFETY: plain system call; the pid is the lock holder's.
                unsafe { libc::kill(pid, signal) };
            }

            let began = Instant::now();
            let is_patient = signal == libc::SIGTERM && !timeout.is_zero();
            while began.elapsed() < timeout || (is_patient && process.needs_time_to_stop()) {
                if !self.is_running(id) {
                    return Ok(());
                }
                if began.elapsed() > EXIT_TIME {
                    self.let_exit(id);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        bail!("{id} does not exit")
    }

    /// Lets a compute exit that was killed while it waited for its own mount.
    pub fn let_exit(&self, id: &str) {
        if let Some(Process { record, running: true, .. }) = self.find(id)
            && record.role == Role::Compute
        {
            compute_ctl::abort_mount(record.pid, &record.local_dir);
        }
    }
}

/// Whether a thread of the process is running, or waits for the processor or a disk.
pub fn wants_to_run(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok()).any(
        |stat| {
            // The state follows the program's name, which may contain anything.
            stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'D']))
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: &str) -> ProcessRecord {
        ProcessRecord::own(id, Role::Safekeeper, "a:1", "a:2", Path::new("/x"))
    }

    #[test]
    fn a_lock_tells_the_living_from_the_dead() {
        let dir = tempfile::tempdir().unwrap();
        let processes = Processes::new(dir.path());
        assert!(processes.list().is_empty());

        let registration = processes.register(record("safekeeper-1")).unwrap();
        assert!(processes.register(record("safekeeper-1")).is_err());
        assert!(processes.is_running("safekeeper-1"));

        drop(registration);
        assert!(!processes.is_running("safekeeper-1"));
        assert_eq!(processes.list().len(), 1);

        processes.forget("safekeeper-1");
        assert!(processes.list().is_empty());
    }

    #[test]
    fn a_living_process_writes_its_deleted_record_again() {
        let dir = tempfile::tempdir().unwrap();
        let processes = Processes::new(dir.path());
        let registration = processes.register(record("safekeeper-1")).unwrap();
        std::fs::rename(dir.path().join("run"), dir.path().join("deleted")).unwrap();
        std::fs::remove_dir_all(dir.path().join("deleted")).unwrap();

        let deadline = Instant::now() + Duration::from_secs(60);
        while !processes.is_running("safekeeper-1") {
            assert!(Instant::now() < deadline, "the record does not come back");
            std::thread::sleep(POLL_INTERVAL);
        }

        registration.end(3);
        let ended = processes.find("safekeeper-1").unwrap();
        assert_eq!((ended.running, ended.record.exit_code), (false, Some(3)));
    }

    #[test]
    fn what_was_stopped_on_purpose_does_not_start() {
        let dir = tempfile::tempdir().unwrap();
        let processes = Processes::new(dir.path());

        for stopped in ["safekeeper-1", CLUSTER] {
            processes.keep_stopped(stopped).unwrap();
            assert!(
                processes
                    .register(record("safekeeper-1"))
                    .is_err_and(|error| error.to_string().contains("stopped on purpose"))
            );
            assert!(!processes.is_running("safekeeper-1"));
            processes.allow_start(stopped).unwrap();
            processes.allow_start(stopped).unwrap();
        }

        assert!(processes.register(record("safekeeper-1")).is_ok());
    }

    #[test]
    fn only_what_was_called_disposable_is() {
        let dir = tempfile::tempdir().unwrap();
        let processes = Processes::new(dir.path());
        drop(processes.register(record("safekeeper-1")).unwrap());
        assert!(!processes.is_disposable("safekeeper-1"));

        for disposable in [false, true, true, false] {
            processes.set_disposable("safekeeper-1", disposable).unwrap();
            assert_eq!(processes.is_disposable("safekeeper-1"), disposable);
        }

        processes.set_disposable("safekeeper-1", true).unwrap();
        processes.forget("safekeeper-1");
        assert!(
            !processes.is_disposable("safekeeper-1"),
            "the next one of that name is another one"
        );
    }

    #[test]
    fn a_failure_is_written_down_once() {
        let dir = tempfile::tempdir().unwrap();
        let processes = Processes::new(dir.path());
        let log = dir.path().join("log");
        std::fs::write(&log, "one\nlast words\n").unwrap();

        processes.register(record("pageserver")).unwrap().end(0);
        assert_eq!(processes.note_failure(&processes.find("pageserver").unwrap().record, &log), []);

        processes.register(record("pageserver")).unwrap().end(1);
        let dead = processes.find("pageserver").unwrap();
        assert!(!dead.running);
        for _ in 0..2 {
            let failures = processes.note_failure(&dead.record, &log);
            assert_eq!(failures.len(), 1);
            assert_eq!(
                (failures[0].exit_code, failures[0].last_words.as_str()),
                (Some(1), "one\nlast words")
            );
        }

        drop(processes.register(record("pageserver")).unwrap());
        let again = processes.find("pageserver").unwrap();
        assert_eq!(
            processes
                .note_failure(&again.record, &log)
                .iter()
                .map(|failure| failure.exit_code)
                .collect::<Vec<_>>(),
            [Some(1), None]
        );
    }
}
