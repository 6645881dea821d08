//! Watches a `pg_dump` from its start until it has its locks, which is before it writes anything.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::bail;
use import::dump_migrations;
use import::dump_survey::Database;

use super::worker::Temporary;
use crate::cli::database_role::printable;
use crate::cli::{interrupt, warn};

/// A `pg_dump` that writes nothing for this long is named. Its own timeout covers only some locks.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What a dump is told by its watcher.
pub struct Start<'a> {
    /// What it is to leave out.
    pub options: &'a [String],
    /// Once this is set, it should end.
    pub is_spoilt: Arc<AtomicBool>,
}

/// The output of a `pg_dump`.
pub struct Watched<R> {
    /// Its pipe.
    pub pipe: R,
    /// Is set at its first byte.
    pub has_written: Arc<AtomicBool>,
    /// See [`Start::is_spoilt`].
    pub is_spoilt: Arc<AtomicBool>,
}

impl<R: Read> Read for Watched<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_spoilt.load(Relaxed) {
            return Err(io::Error::other("the dump is given up"));
        }
        self.pipe.read(buffer).inspect(|len| _ = self.has_written.fetch_or(*len > 0, Relaxed))
    }
}

/// Runs `work`, which starts a `pg_dump` of `database`. Fails with [`Temporary`] if a migration may
/// have made that fail, or may have spoilt a dump `with_rows`.
pub fn watch<T>(
    database: &Database,
    with_rows: bool,
    has_written: impl Fn() -> bool + Send,
    work: impl FnOnce(Start<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let beginning = Box::pin(dump_migrations::begin(database));
    let (schema, watcher) = runtime.block_on(interrupt::wait(beginning))??;
    if watcher.is_none() && with_rows {
        warn("the role may have only one connection, so a migration can spoil the dump unnoticed");
    }

    let is_spoilt = Arc::new(AtomicBool::new(false));
    let start = Start { options: &schema.options, is_spoilt: is_spoilt.clone() };
    let (working, end) = mpsc::channel();
    let watch = || {
        let has_written = await_output(has_written, end);
        let Some(watcher) = watcher else { return Ok(None) };
        let found = runtime.block_on(interrupt::wait(Box::pin(watcher.end(&schema)))).flatten();
        is_spoilt.store(with_rows && has_written && !matches!(found, Ok(None)), Relaxed);
        found
    };
    let (outcome, found) = std::thread::scope(|scope| {
        let watching = scope.spawn(watch);
        let outcome = work(start);
        drop(working);
        (outcome, watching.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });

    interrupt::check()?;
    let message = match (found, outcome) {
        (Ok(Some(name)), _) if is_spoilt.load(Relaxed) => printable(&format!(
            "the source has changed {name} just as the dump began, which can spoil that. If it \
             keeps doing so, leave that out, or the rows of a table with --exclude-table-data"
        )),
        (Err(error), _) if is_spoilt.load(Relaxed) => {
            format!("the source's tables cannot be checked: {error:#}")
        }
        (Ok(Some(name)), Err(error)) => {
            format!("{error}\nThe source has changed {} meanwhile", printable(&name))
        }
        (_, outcome) => return outcome,
    };
    bail!(Temporary(message))
}

/// Waits until the dump `has_written`, or has come to its `end`. Returns whether it has written.
fn await_output(has_written: impl Fn() -> bool, end: mpsc::Receiver<()>) -> bool {
    let mut silent_since = Some(Instant::now());
    while !has_written() && end.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        if silent_since.take_if(|since| since.elapsed() >= SILENCE_MAX).is_some() {
            warn(
                "pg_dump has written nothing yet: it reads a large schema, or it waits for a lock \
                 on the source, where pg_locks shows its holder",
            );
        }
    }
    has_written()
}
