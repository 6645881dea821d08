//! One postmaster and everything that it starts: started, signalled and, if need be, killed as a
//! whole.
//!
//! # After a crash
//! When this process dies, however suddenly, the kernel sends the postmaster SIGQUIT, which ends
//! all backends at once. That works even for a stopped postmaster: it has a process group of its
//! own, and the kernel sends SIGCONT to a stopped group that loses its parent. Processes can still
//! survive if the postmaster was killed too, or if a program detached from it. [`kill_left_over`]
//! ends those.
//!
//! # The mark
//! Every descendant of Postgres inherits a mark, by which it can be found when its parent is gone.
//! The mark is a number in the limit on file locks (`RLIMIT_LOCKS`), which Linux does not enforce.
//! The environment alone would not do: it reads as empty while a process is in `exec`, backends
//! overwrite theirs with their title, and programs may clear it. An environment variable serves
//! only as a second mark, for systems that have set that limit too low to hold the number. A
//! program that sheds both marks on purpose is not found: only a container would stop it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::{Once, OnceLock};
use std::time::{Duration, Instant};

use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, getpid, getppid, pidfd_open, pidfd_send_signal,
    set_parent_process_death_signal, setrlimit,
};
use tokio::sync::{oneshot, watch};

/// Environment variable that is the second mark. Its value is the path of the compute's pid file.
const MARK: &str = "VARVE_POSTMASTER";
/// The lowest number that [`mark_number`] gives.
const MARK_MIN: u64 = 1 << 62;
/// How long killed processes may take to be gone. One that waits for a disk cannot die earlier.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// A running postmaster. Dropping it kills it with all its children.
pub struct Postmaster {
    pid: i32,
    /// The file from which the next start learns of this process.
    pid_file: PathBuf,
    process: OwnedFd,
    exited: watch::Receiver<Option<ExitStatus>>,
    /// Since when it has accepted connections.
    ready_since: OnceLock<Instant>,
    /// Looking for its strays reads all processes of the host, so that is done once.
    killed: Once,
}

impl Postmaster {
    /// Starts `command`, and writes to `pid_file` which process it became.
    ///
    /// This takes a thread that lives as long as the postmaster. The kernel tells a child of its
    /// parent's death when the *thread* ends that made the child, and a runtime's threads come and
    /// go.
    pub async fn start(mut command: Command, pid_file: &Path) -> io::Result<Postmaster> {
        mark(&mut command, pid_file);

        let (started, starting) = oneshot::channel();
        let (ended, exited) = watch::channel(None);
        let pid_file = pid_file.to_owned();
        let file = pid_file.clone();

        std::thread::Builder::new().name("postmaster".into()).spawn(move || {
            let spawned = command.spawn().and_then(|child| {
                let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
                let process = open_process(pid)?;
                fs::write(&file, format!("{pid} {}", start_time(pid).unwrap_or_default()))?;
                Ok((child, pid, process))
            });
            match spawned {
                Err(error) => drop(started.send(Err(error))),
                Ok((mut child, pid, process)) => {
                    drop(started.send(Ok((pid, process))));
                    // This fails only if there is no such child, which cannot happen because only
                    // this thread waits for it.
                    ended.send_replace(child.wait().ok());
                }
            }
        })?;

        let (pid, process) = starting.await.map_err(io::Error::other)??;
        Ok(Postmaster {
            pid,
            pid_file,
            process,
            exited,
            ready_since: OnceLock::new(),
            killed: Once::new(),
        })
    }

    /// The id of its process.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Asks for a fast shutdown: sessions are ended, and a shutdown checkpoint is written.
    pub fn stop(&self) {
        send_signal(&self.process, Signal::INT);
    }

    /// Makes the postmaster check its data directory for request files, such as `logrotate`.
    pub fn check_signal_files(&self) {
        send_signal(&self.process, Signal::USR1);
    }

    /// Waits for the postmaster to exit, and returns its status.
    pub async fn exited(&self) -> ExitStatus {
        let mut exited = self.exited.clone();
        match exited.wait_for(Option::is_some).await.map(|status| *status) {
            Ok(Some(status)) => status,
            // The waiting thread is gone without a status.
            _ => ExitStatus::default(),
        }
    }

    /// Notes that it accepts connections now.
    pub fn set_ready(&self) {
        self.ready_since.get_or_init(Instant::now);
    }

    /// Since when it has accepted connections, if it ever did.
    pub fn ready_since(&self) -> Option<Instant> {
        self.ready_since.get().copied()
    }

    /// Whether the postmaster has exited.
    pub fn is_over(&self) -> bool {
        self.exited.borrow().is_some()
    }

    /// Kills it and all processes that it started, at once. Returns when they are gone.
    pub fn kill(&self) {
        self.killed.call_once(|| {
            if !self.is_over() {
                kill_tree(self.pid, &self.process);
            }
            kill_strays(&self.pid_file);
        });
    }
}

impl Drop for Postmaster {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Ties `command` to this process: it gets SIGQUIT when the thread that spawns it ends, and
/// [`kill_left_over`] finds it with all that it starts. Call this after setting up the change of
/// user, because that change would clear the signal.
pub fn mark(command: &mut Command, pid_file: &Path) {
    let parent = getpid();
    let number = Some(mark_number(pid_file));
    command.env(MARK, pid_file).process_group(0);

    let tie = move || {
        // If the system's own limit is lower, the environment has to do.
        let _ = setrlimit(Resource::Locks, Rlimit { current: number, maximum: number });
        set_parent_process_death_signal(Some(Signal::QUIT))?;
        // A parent that has died since the fork sends no signal any more.
        if getppid() == Some(parent) {
            Ok(())
        } else {
            Err(io::Error::from_raw_os_error(libc::ESRCH))
        }
    };

    // SAFETY: system calls alone, which touch nothing of the parent's.
    unsafe { command.pre_exec(tie) };
}

/// The mark of the compute with this file: far above any limit that a person would set, and below
/// "unlimited".
fn mark_number(pid_file: &Path) -> u64 {
    let mut hasher = DefaultHasher::new();
    pid_file.hash(&mut hasher);
    hasher.finish() >> 2 | MARK_MIN
}

/// Kills what an earlier compute left alive, if anything: `pid_file` is the one given to
/// [`Postmaster::start`].
pub fn kill_left_over(pid_file: &Path) -> io::Result<()> {
    let killed = kill_postmaster(pid_file);
    kill_strays(pid_file);
    killed
}

fn kill_postmaster(pid_file: &Path) -> io::Result<()> {
    let Ok(text) = fs::read_to_string(pid_file) else { return Ok(()) };
    let Some((pid, started)) = text.split_once(' ') else { return Ok(()) };
    let Ok(pid) = pid.parse::<i32>() else { return Ok(()) };

    // Another process may have been given the same pid since.
    if start_time(pid).as_deref() != Some(started) {
        return Ok(());
    }

    // It may have ended by itself since.
    if let Ok(process) = open_process(pid) {
        kill_tree(pid, &process);
    }

    match start_time(pid) {
        Some(time) if time == started => {
            Err(io::Error::other(format!("process {pid} of an earlier compute does not die")))
        }
        _ => Ok(()),
    }
}

/// Ends a postmaster that was started without [`Postmaster`], with everything below it. It is asked
/// to end first, since a killed one does not give its System V memory back.
pub fn end_child(child: &mut Child) -> io::Result<()> {
    let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
    let process = open_process(pid)?;
    send_signal(&process, Signal::QUIT);

    let deadline = Instant::now() + KILL_TIMEOUT;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            kill_tree(pid, &process);
            child.wait()?;
            break;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn open_process(pid: i32) -> io::Result<OwnedFd> {
    let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(pidfd_open(pid, PidfdFlags::empty())?)
}

fn send_signal(process: &OwnedFd, signal: Signal) {
    // Failing means that the process has already exited, which is fine.
    let _ = pidfd_send_signal(process, signal);
}

/// Kills a postmaster and all processes below it.
///
/// Backends are in sessions of their own, so no signal reaches all of them at once. They are listed
/// first, while they are still the postmaster's children. One that is forked in between is left to
/// [`kill_strays`]. Freezing the postmaster with SIGSTOP would prevent such forks, but could leave
/// it stopped for ever if this process died next.
fn kill_tree(pid: i32, postmaster: &OwnedFd) {
    let children: Vec<OwnedFd> =
        descendants(pid).into_iter().filter_map(|child| open_process(child).ok()).collect();
    let all = || std::iter::once(postmaster).chain(&children);
    all().for_each(|process| send_signal(process, Signal::KILL));

    let deadline = Instant::now() + KILL_TIMEOUT;
    all().for_each(|process| await_end(process, deadline));
}

/// Returns when the process has ended, or at `deadline`.
fn await_end(process: &OwnedFd, deadline: Instant) {
    let mut ended = libc::pollfd { fd: process.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: one structure that outlives the call.
    while unsafe { libc::poll(&raw mut ended, 1, 100) } <= 0 && Instant::now() < deadline {}
}

/// Kills every process that has the mark of `pid_file`, and returns when they are gone.
fn kill_strays(pid_file: &Path) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    let mut seen = BTreeSet::new();
    let mut killed = Vec::new();

    // A marked process may fork after the list was read, and exit before it is checked. So the list
    // is read again until all its new entries are known to be unmarked.
    let mut may_have_missed = true;
    while may_have_missed && Instant::now() < deadline {
        may_have_missed = false;

        for pid in pids().filter(|pid| seen.insert(*pid)) {
            if has_mark(pid, pid_file) == Some(false) {
                continue;
            }
            // Open the process before checking its mark, so that the signal cannot go to another
            // process that reuses the pid.
            let process = open_process(pid);
            match (process, has_mark(pid, pid_file)) {
                (_, Some(false)) => continue,
                (Ok(process), Some(true)) if pidfd_send_signal(&process, Signal::KILL).is_ok() => {
                    killed.push(process)
                }
                _ => {}
            }
            may_have_missed = true;
        }
    }

    if !killed.is_empty() {
        tracing::info!(count = killed.len(), "killed processes that postgres had left behind");
    }
    killed.iter().for_each(|process| await_end(process, deadline));
}

/// Whether a process has the mark of `pid_file`; `None` if the process is gone.
fn has_mark(pid: i32, pid_file: &Path) -> Option<bool> {
    let limits = match fs::read_to_string(format!("/proc/{pid}/limits")) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Some(false),
        read => read.ok()?,
    };
    let hard_limit = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max file locks")?.split_whitespace().nth(1))?;
    // Most processes of a busy host have the mark of another compute.
    if let Ok(number @ MARK_MIN..) = hard_limit.parse() {
        return Some(number == mark_number(pid_file));
    }

    let variable = [MARK.as_bytes(), b"=", pid_file.as_os_str().as_bytes()].concat();
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    Some(environment.split(|byte| *byte == 0).any(|other| other == variable))
}

/// Whether the process or thread `pid` is this process or one of its descendants. If that cannot be
/// determined, the answer is yes.
pub fn is_ours(pid: u32) -> bool {
    /// No chain of parents is longer than this, unless pids are reused while it is read.
    const DEPTH_MAX: usize = 1000;

    if Path::new(&format!("/proc/self/task/{pid}")).exists() {
        return true;
    }

    let own = getpid().as_raw_nonzero().get();
    let mut pid = pid as i32;
    for _ in 0..DEPTH_MAX {
        // 0 stands for the parent of the first process, and for processes outside of this
        // container.
        if pid == 0 {
            return false;
        }
        match proc_stat(pid) {
            Some(stat) if stat.parent != own => pid = stat.parent,
            _ => break,
        }
    }
    true
}

fn pids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
}

struct ProcStat {
    /// It has ended, though its parent may not have collected it yet.
    is_dead: bool,
    parent: i32,
    start_time: String,
}

/// `/proc/PID/stat`: the name in parentheses may hold anything, so fields are counted from the last
/// parenthesis.
fn proc_stat(pid: i32) -> Option<ProcStat> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
    let is_dead = matches!(*fields.first()?, "Z" | "X");
    Some(ProcStat {
        is_dead,
        parent: fields.get(1)?.parse().ok()?,
        start_time: (*fields.get(19)?).into(),
    })
}

/// When a process started, in the kernel's ticks. Together with the pid, this identifies a process
/// uniquely.
fn start_time(pid: i32) -> Option<String> {
    proc_stat(pid).filter(|stat| !stat.is_dead).map(|stat| stat.start_time)
}

/// Processes below `root` that are not dead yet.
fn descendants(root: i32) -> Vec<i32> {
    let alive: BTreeMap<i32, i32> = pids()
        .filter_map(|pid| {
            proc_stat(pid).filter(|stat| !stat.is_dead).map(|stat| (pid, stat.parent))
        })
        .collect();

    let is_below = |mut pid: i32| {
        // Bounded by the number of processes: a loop could only come from numbers reused while we
        // read.
        for _ in 0..alive.len() {
            match alive.get(&pid) {
                Some(parent) if *parent == root => return true,
                Some(parent) => pid = *parent,
                None => return false,
            }
        }
        false
    };
    alive.keys().copied().filter(|pid| is_below(*pid)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_gone(pid: i32) {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while start_time(pid).is_some() {
            assert!(Instant::now() < deadline, "process {pid} lives on");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// A shell stands in for the postmaster: its child has a session of its own, as backends do.
    async fn start(pid_file: &Path) -> (Postmaster, i32) {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "setsid sleep 1000 & wait"]);
        let postgres = Postmaster::start(command, pid_file).await.unwrap();

        let deadline = Instant::now() + KILL_TIMEOUT;
        loop {
            if let [child] = descendants(postgres.pid)[..]
                && fs::read_to_string(format!("/proc/{child}/comm"))
                    .is_ok_and(|name| name.trim() == "sleep")
            {
                return (postgres, child);
            }
            assert!(Instant::now() < deadline);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// H-D14: backends leave the postmaster's process group.
    #[tokio::test]
    async fn nothing_below_the_postmaster_survives_it() {
        let dir = tempfile::tempdir().unwrap();
        let (postgres, child) = start(&dir.path().join("pid")).await;

        postgres.kill();
        wait_gone(child);
        assert!(!postgres.exited().await.success());
    }

    #[tokio::test]
    async fn programs_that_left_their_parent_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("pid");
        let stray_file = dir.path().join("stray");
        let start = async || {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", "setsid sleep 1000 & echo $! >\"$0\""]).arg(&stray_file);
            let postgres = Postmaster::start(command, &pid_file).await.unwrap();
            assert!(postgres.exited().await.success());
            let stray: i32 = fs::read_to_string(&stray_file).unwrap().trim().parse().unwrap();
            assert!(start_time(stray).is_some());
            (postgres, stray)
        };

        let (postgres, stray) = start().await;
        drop(postgres);
        wait_gone(stray);

        // As if we had crashed.
        let (postgres, stray) = start().await;
        std::mem::forget(postgres);
        kill_left_over(&pid_file).unwrap();
        wait_gone(stray);
    }

    /// A backend overwrites its environment, and that of any process reads as empty during `exec`.
    #[tokio::test]
    async fn programs_are_found_without_their_environment() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("pid");
        let stray_file = dir.path().join("stray");

        let mut command = Command::new("/bin/sh");
        command.args(["-c", "env -i setsid sleep 100 & echo $! >\"$0\""]).arg(&stray_file);
        let postgres = Postmaster::start(command, &pid_file).await.unwrap();
        assert!(postgres.exited().await.success());

        let stray: i32 = fs::read_to_string(&stray_file).unwrap().trim().parse().unwrap();
        while fs::read_to_string(format!("/proc/{stray}/comm")).unwrap().trim() != "sleep" {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(!is_ours(stray as u32) && is_ours(std::process::id()));

        kill_left_over(&dir.path().join("another compute's")).unwrap();
        assert!(start_time(stray).is_some());
        drop(postgres);
        assert!(start_time(stray).is_none());
    }

    #[tokio::test]
    async fn left_over_processes_are_found_by_their_file() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("pid");
        let (postgres, child) = start(&pid_file).await;

        // Use another file, because the mark of the real one would find the process as well.
        let other_file = dir.path().join("other");
        fs::write(&other_file, format!("{} 1", postgres.pid)).unwrap();
        kill_left_over(&other_file).unwrap();
        assert!(
            !postgres.is_over() && start_time(child).is_some(),
            "another process with the same number is left alone"
        );

        fs::copy(&pid_file, &other_file).unwrap();
        kill_left_over(&other_file).unwrap();
        wait_gone(child);
    }
}
