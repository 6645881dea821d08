//! Lets a command clean up before a signal ends it.
//!
//! While signals are [deferred](defer), one makes the command's waits fail. The command then cleans
//! up as after any error, and is [ended by that signal](end_process) last.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use libc::{SIG_DFL, SIG_IGN, SIGHUP, SIGINT, SIGTERM, c_int, sighandler_t};

const INTERRUPTED: &str = "the command was interrupted";
/// How often a wait looks for a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a wait looks for the end of a program. An import runs dozens of short ones.
const PROGRAM_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// After a signal, a cluster that hangs holds the command for no longer.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The signal that has come, or zero.
static SIGNAL: AtomicI32 = AtomicI32::new(0);

/// Defers signals until it is dropped. It holds their earlier handlers.
#[must_use]
pub struct Deferred([(c_int, sighandler_t); 3]);

/// Defers Ctrl-C, `kill` and the loss of the terminal. A signal that was ignored, as under
/// `nohup`, stays so.
pub fn defer() -> Deferred {
    extern "C" fn note(signal: c_int) {
        SIGNAL.store(signal, Ordering::Relaxed);
    }
    Deferred([SIGINT, SIGTERM, SIGHUP].map(|signal| {
        let earlier = set_handler(signal, note as *const () as sighandler_t);
        if earlier == SIG_IGN {
            set_handler(signal, SIG_IGN);
        }
        (signal, earlier)
    }))
}

impl Drop for Deferred {
    fn drop(&mut self) {
        for (signal, handler) in self.0 {
            set_handler(signal, handler);
        }
    }
}

fn set_handler(signal: c_int, handler: sighandler_t) -> sighandler_t {
    // SAFETY: a handler is one of the system's, or was there before, or only stores to an atomic.
    unsafe { libc::signal(signal, handler) }
}

/// The deferred signal that has come, if any.
pub fn signal() -> Option<c_int> {
    Some(SIGNAL.load(Ordering::Relaxed)).filter(|signal| *signal != 0)
}

/// Fails if a signal has come.
pub fn check() -> anyhow::Result<()> {
    ensure!(signal().is_none(), INTERRUPTED);
    Ok(())
}

/// Has the same effect as a signal.
pub fn raise() {
    SIGNAL.store(SIGTERM, Ordering::Relaxed);
}

/// Lets waits succeed again, until the next signal.
pub fn forget() {
    SIGNAL.store(0, Ordering::Relaxed);
}

async fn signalled() {
    while signal().is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for `work`, and gives it up at a signal.
pub async fn wait<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        () = signalled() => bail!(INTERRUPTED),
        outcome = work => Ok(outcome),
    }
}

/// Waits for `work` that cleans up, and so still gets some time after a signal.
pub async fn wait_for_cleanup<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let mut work = std::pin::pin!(work);
    match wait(&mut work).await {
        Err(error) => tokio::time::timeout(CLEANUP_TIMEOUT, work).await.or(Err(error)),
        outcome => outcome,
    }
}

/// Runs a program. A signal is passed on to it and its children, and is an error once they have
/// ended.
pub fn output(command: &mut Command) -> anyhow::Result<Output> {
    output_unless(command, || false)
}

/// The same, for a program that gets `SIGTERM` once it `is_unwanted`.
pub fn output_unless(
    command: &mut Command,
    is_unwanted: impl Fn() -> bool,
) -> anyhow::Result<Output> {
    let child =
        spawn_dependent(command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0))?;
    let group = i32::try_from(child.id())?;
    let waiting = std::thread::spawn(|| child.wait_with_output());
    while !waiting.is_finished() {
        if let Some(signal) = signal().or_else(|| is_unwanted().then_some(SIGTERM)) {
            // SAFETY: plain system call.
            unsafe { libc::killpg(group, signal) };
            break;
        }
        std::thread::sleep(PROGRAM_POLL_INTERVAL);
    }

    let output = waiting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    check()?;
    Ok(output?)
}

/// Starts a program that gets `SIGTERM` when the calling thread ends, in whatever way.
pub fn spawn_dependent(command: &mut Command) -> anyhow::Result<Child> {
    // SAFETY: a plain system call, which is allowed between fork and exec.
    unsafe {
        command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, SIGTERM as libc::c_ulong) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        });
    }
    command.spawn().with_context(|| format!("cannot run {}", command.get_program().display()))
}

/// Waits until a program has ended, and gives that up at a signal.
pub async fn wait_for_child(child: &mut Child) -> anyhow::Result<ExitStatus> {
    loop {
        let status = child.try_wait()?;
        check()?;
        match status {
            Some(status) => return Ok(status),
            None => tokio::time::sleep(PROGRAM_POLL_INTERVAL).await,
        }
    }
}

/// Ends this process by the signal that has come, if any. Only then does a shell leave its loop.
pub fn end_process() {
    if let Some(signal) = signal() {
        set_handler(signal, SIG_DFL);
        // SAFETY: plain system call.
        unsafe { libc::raise(signal) };
    }
}
