//! Watches a `pg_dump` for the migrations that spoil it (`import::dump_migrations`). The source's
//! schema is read before the dump, at its first output, when it has all its locks, and at its end.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::bail;
use import::dump_migrations::{self, Change, Schema, Watcher};
use import::dump_survey::Database;
use tokio::time::sleep;

use super::worker::Temporary;
use crate::cli::database_role::printable;
use crate::cli::{interrupt, warn};

/// A `pg_dump` that writes nothing for this long is named. Its own timeout covers only some locks.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
const END_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a running dump and its watcher tell each other.
#[derive(Default)]
pub struct Signals {
    has_written: AtomicBool,
    has_ended: AtomicBool,
    is_spoilt: AtomicBool,
}

impl Signals {
    /// Notes that `pg_dump` has written its first byte.
    pub fn note_output(&self) {
        self.has_written.store(true, Relaxed);
    }

    /// Whether that was noted.
    pub fn has_written(&self) -> bool {
        self.has_written.load(Relaxed)
    }

    /// Whether the dump is useless, and should be ended.
    pub fn is_spoilt(&self) -> bool {
        self.is_spoilt.load(Relaxed)
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Relaxed)
    }
}

/// The pipe from a `pg_dump`, which gives its watcher the signals.
pub struct Watched<R>(pub R, pub Arc<Signals>);

impl<R: Read> Read for Watched<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Watched(pipe, signals) = self;
        if signals.is_spoilt() {
            return Err(io::Error::other("the dump is given up"));
        }
        let len = pipe.read(buffer)?;
        if len > 0 {
            signals.note_output();
        } else if !buffer.is_empty() {
            signals.has_ended.store(true, Relaxed);
        }
        Ok(len)
    }
}

/// Runs `work`, which starts a `pg_dump` of `database` with the options that it gets. Fails with
/// [`Temporary`] if a migration may have made that fail, or may have spoilt a dump `with_rows`.
pub fn watch<T>(
    database: &Database,
    with_rows: bool,
    work: impl FnOnce(&[String], &Arc<Signals>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let beginning = Box::pin(dump_migrations::begin(database));
    let (schema, watcher) = runtime.block_on(interrupt::wait(beginning))??;

    let is_watched = watcher.is_some();
    let signals = Arc::new(Signals::default());
    let watch = || {
        let finding = Box::pin(find_change(database, (&schema, watcher), with_rows, &signals));
        let found = runtime.block_on(interrupt::wait(finding)).flatten();
        let has_rows = with_rows && signals.has_written();
        signals.is_spoilt.store(has_rows && !matches!(found, Ok(None)), Relaxed);
        found
    };
    let (outcome, found) = std::thread::scope(|scope| {
        let watching = scope.spawn(watch);
        let outcome = work(&schema.options, &signals);
        signals.has_ended.store(true, Relaxed);
        (outcome, watching.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });

    interrupt::check()?;
    let message = match (found, outcome) {
        (Ok(Some(change)), _) if signals.is_spoilt() => printable(&explain(&change, is_watched)),
        (Err(error), _) if signals.is_spoilt() => {
            format!("the source's tables cannot be checked: {error:#}")
        }
        (Ok(Some(Change::Lockable(name) | Change::Unlocked(name))), Err(error)) => {
            format!("{error}\nThe source has changed {} meanwhile", printable(&name))
        }
        (_, outcome) => return outcome,
    };
    bail!(Temporary(message))
}

/// Unless the dump `is_watched`, the role had no connection to spare for a look at its start.
fn explain(change: &Change, is_watched: bool) -> String {
    match change {
        Change::Lockable(name) if is_watched => format!(
            "the source has changed {name} just as the dump began, which can spoil the dump. For a \
             table that keeps changing, give --exclude-table-data or --exclude-table"
        ),
        Change::Lockable(name) => format!(
            "the source has changed {name}, which may have spoilt the dump. Raise the role's \
             CONNECTION LIMIT to 2, so that Varve can see whether that was too early"
        ),
        Change::Unlocked(name) => format!(
            "the source has changed {name} during the dump, which can spoil the dump. Let such a \
             migration wait until the dump has ended, or give --exclude-schema or --exclude-table"
        ),
        Change::Updated(name) => format!(
            "{name} has had a GRANT, a REVOKE or a new owner during the dump, or it was swapped \
             for another and back, which spoils the dump. If your source swaps no schemas and no \
             sequences, give --ignore-grants"
        ),
    }
}

/// Follows the dump by its `signals`, and returns the first change that may spoil it.
async fn find_change(
    database: &Database,
    (before, watcher): (&Schema, Option<Watcher<'_>>),
    with_rows: bool,
    signals: &Signals,
) -> anyhow::Result<Option<Change>> {
    await_output(signals).await;
    let is_watched = watcher.is_some();
    if let Some(watcher) = watcher
        && let Some(change) = watcher.end(before).await?
    {
        return Ok(Some(change));
    }
    if !with_rows || !signals.has_written() {
        return Ok(None);
    }

    while !signals.has_ended() {
        sleep(END_POLL_INTERVAL).await;
    }
    // A password may have expired by now, as the tokens of managed services do within minutes.
    let watcher = match dump_migrations::resume(database).await {
        Ok(watcher) => watcher,
        Err(error) => {
            let what = if is_watched { "schemas or types" } else { "any object" };
            warn(printable(&format!(
                "the dump may be wrong if a migration has changed {what} while it ran, and that \
                 cannot be checked: {error:#}"
            )));
            return Ok(None);
        }
    };
    if is_watched { watcher.end_with_unlocked(before).await } else { watcher.end(before).await }
}

/// Waits until the dump has written something, or has ended.
async fn await_output(signals: &Signals) {
    let mut silent_since = Some(Instant::now());
    while !signals.has_written() && !signals.has_ended() {
        if silent_since.take_if(|since| since.elapsed() >= SILENCE_MAX).is_some() {
            warn(
                "pg_dump has written nothing yet: it reads a large schema, or it waits for a lock \
                 on the source, where pg_locks shows its holder",
            );
        }
        sleep(START_POLL_INTERVAL).await;
    }
}
