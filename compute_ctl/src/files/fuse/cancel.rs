//! Ends a read that waits for the pageserver when its query is cancelled, terminated or timed out
//! (hazard H-P49).
//!
//! Postgres learns of all three by signals, and a process that waits for the kernel's page cache
//! handles none before the read is over. The kernel does not tell the file system either: it sends
//! no `FUSE_INTERRUPT` for pages that it reads ahead. So a read that takes long polls the
//! signals that are pending for its process, and fails if they would end the query anyway.
//!
//! The error is `ECANCELED`, and Postgres reports it as "could not read block". With `EINTR`
//! Postgres would read again without checking for interrupts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;
use wire::task::spawn_blocking;

use super::backend::{self, Variables};

/// A read that is answered within this time is left alone: the query then ends with Postgres's own
/// message.
const GRACE: Duration = Duration::from_millis(500);
/// Time between two checks of a waiting process.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After reading ahead has failed, the kernel asks once more for the page that the process needs.
/// It does so within this time.
const RETRY_TIME: Duration = Duration::from_secs(1);
/// How long a cancellation is remembered.
const MEMORY: Duration = Duration::from_secs(60);

/// Signals that end a query or its process.
const ENDING: u64 =
    bit(libc::SIGINT) | bit(libc::SIGTERM) | bit(libc::SIGQUIT) | bit(libc::SIGKILL);
/// The signal of all of Postgres's timers. It also comes for timers that were called off, so alone
/// it means nothing.
const ALARM: u64 = bit(libc::SIGALRM);

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// What is known of a waiting read.
#[derive(Clone, Copy, Debug, Default)]
struct Wait {
    /// For how long it has waited.
    waited: Duration,
    /// Signals that are pending for its process.
    signals: u64,
    /// The timeout of the process's statement.
    statement_timeout: Option<Duration>,
    /// How long ago another read of the process was cancelled.
    since_cancel: Option<Duration>,
}

impl Wait {
    fn is_cancelled(self) -> bool {
        if let Some(since_cancel) = self.since_cancel {
            // This read was made for the query that has ended. Left waiting, it would hold up other
            // sessions that need its pages.
            let is_left_over = since_cancel <= self.waited;
            let is_retry =
                since_cancel <= self.waited + RETRY_TIME && self.signals & (ENDING | ALARM) != 0;
            if is_left_over || is_retry {
                return true;
            }
        }

        // The statement is at least as old as its read.
        let is_timed_out = self.signals & ALARM != 0
            && self.statement_timeout.is_some_and(|timeout| self.waited >= timeout);
        self.waited >= GRACE && (self.signals & ENDING != 0 || is_timed_out)
    }
}

/// Watches the processes that wait for pages of one mount.
#[derive(Default)]
pub struct Cancellations {
    variables: Variables,
    /// When a read was last cancelled, by process.
    cancelled_at: Mutex<BTreeMap<u32, Instant>>,
}

impl Cancellations {
    /// Returns when the read that `pid` has just started should fail.
    pub async fn cancelled(self: &Arc<Self>, pid: u32) {
        let began = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let this = self.clone();
            if spawn_blocking(move || this.check(pid, began)).await.unwrap_or(false) {
                return;
            }
        }
    }

    fn check(&self, pid: u32, began: Instant) -> bool {
        let signals = backend::pending_signals(pid);
        let statement_timeout =
            if signals & ALARM == 0 { None } else { self.variables.statement_timeout(pid) };

        let mut cancelled_at = self.cancelled_at();
        let now = Instant::now();
        let since_cancel = cancelled_at.get(&pid).map(|at| now - *at);
        let is_cancelled =
            Wait { waited: now - began, signals, statement_timeout, since_cancel }.is_cancelled();
        // A left-over read says nothing about the query that the process runs now.
        if is_cancelled && cancelled_at.get(&pid).is_none_or(|at| *at < began) {
            cancelled_at.retain(|_, at| now - *at < MEMORY);
            cancelled_at.insert(pid, now);
        }
        is_cancelled
    }

    fn cancelled_at(&self) -> MutexGuard<'_, BTreeMap<u32, Instant>> {
        self.cancelled_at.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_a_signal_that_ends_the_query_ends_its_read() {
        let wait = Wait { waited: 10 * SECOND, ..Wait::default() };
        assert!(!wait.is_cancelled());
        assert!(Wait { signals: bit(libc::SIGINT), ..wait }.is_cancelled());
        assert!(Wait { signals: bit(libc::SIGTERM), ..wait }.is_cancelled());
        assert!(!Wait { signals: bit(libc::SIGINT), waited: POLL_INTERVAL, ..wait }.is_cancelled());
        assert!(
            !Wait {
                signals: bit(libc::SIGHUP) | bit(libc::SIGUSR1) | bit(libc::SIGURG) | ALARM,
                ..wait
            }
            .is_cancelled()
        );

        assert!(Wait { signals: ALARM, statement_timeout: Some(SECOND), ..wait }.is_cancelled());
        assert!(
            !Wait { signals: ALARM, statement_timeout: Some(30 * SECOND), ..wait }.is_cancelled()
        );
    }

    #[test]
    fn a_cancellation_takes_the_reads_of_its_query_and_not_those_of_the_next() {
        let left_over = Wait { waited: 2 * SECOND, since_cancel: Some(SECOND), ..Wait::default() };
        assert!(left_over.is_cancelled());

        let next = Wait {
            waited: POLL_INTERVAL,
            since_cancel: Some(2 * POLL_INTERVAL),
            ..Wait::default()
        };
        assert!(!next.is_cancelled());
        assert!(Wait { signals: ALARM, ..next }.is_cancelled(), "the kernel's second attempt");
        assert!(!Wait { signals: ALARM, since_cancel: Some(10 * SECOND), ..next }.is_cancelled());
    }
}
