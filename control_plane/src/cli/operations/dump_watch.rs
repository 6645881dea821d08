//! Watches a `pg_dump` for the migrations that spoil it (`import::dump_migrations`). The source's
//! schema is read before the dump, at its first output, when it has all its locks, and at its end.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::bail;
use import::dump_migrations::{self, Schema, Watcher};
use import::dump_survey::Database;
use import::dump_swaps::Swaps;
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
        (Ok(Some(change)), _) if signals.is_spoilt() => printable(&change.explain()),
        (Err(error), _) if signals.is_spoilt() => {
            format!("the source's tables cannot be checked: {error:#}")
        }
        (Ok(Some(change)), Err(error)) => {
            format!("{error}\nThe source has changed {} meanwhile", printable(change.name()))
        }
        (_, outcome) => return outcome,
    };
    bail!(Temporary(message))
}

/// The name of an object that has changed on the source, by what can be said about it.
enum Change {
    /// Before the dump had its locks.
    AtStart(String),
    /// At any time during the dump, which has no lock on it.
    Unlocked(String),
    /// At some time, since the role has no connection to spare for a closer look.
    Unwatched(String),
    /// Two schemas, which may only have had a `GRANT`.
    Suspected(String),
}

impl Change {
    fn name(&self) -> &str {
        let (Change::AtStart(name)
        | Change::Unlocked(name)
        | Change::Unwatched(name)
        | Change::Suspected(name)) = self;
        name
    }

    fn explain(&self) -> String {
        match self {
            Change::AtStart(name) => format!(
                "the source has changed {name} just as the dump began, which can spoil that. If it \
                 keeps doing so, leave that out, or the rows of a table with --exclude-table-data"
            ),
            Change::Unlocked(name) => format!(
                "the source has changed {name} during the dump, which can spoil that. Let such a \
                 migration wait until the dump has ended, or leave that out"
            ),
            Change::Suspected(names) => format!(
                "the schemas {names} may have been swapped and back during the dump, which mixes \
                 up their tables. A GRANT on them looks the same: let that wait until the dump has \
                 ended, or give --ignore-grants"
            ),
            Change::Unwatched(name) => format!(
                "the source has changed {name}, which may have spoilt the dump. Raise the role's \
                 CONNECTION LIMIT to 2, so that Varve can see whether that was too early"
            ),
        }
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
        && let Some(name) = watcher.end(before).await?
    {
        return Ok(Some(Change::AtStart(name)));
    }
    if !with_rows || !signals.has_written() {
        return Ok(None);
    }

    while !signals.has_ended() {
        sleep(END_POLL_INTERVAL).await;
    }
    // A password may have expired by now, as the tokens of managed services do within minutes.
    let mut watcher = match dump_migrations::resume(database).await {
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
    let Swaps { replaced, suspected, possible } = watcher.find_swaps(before).await?;
    let other = if is_watched {
        watcher.end_with_unlocked(before).await?.map(Change::Unlocked)
    } else {
        watcher.end(before).await?.map(Change::Unwatched)
    };
    let certain = replaced.first().map(|name| Change::Unlocked(format!("the schema {name}")));
    let certain = certain.or(other);
    if certain.is_some() || database.selection.ignore_grants {
        return Ok(certain);
    }
    if let Some(schemas) = suspected.first() {
        return Ok(Some(Change::Suspected(schemas.join(" and "))));
    }
    if !possible.is_empty() {
        warn(printable(&format!(
            "these schemas have had a GRANT during the dump, which is harmless. If instead they \
             were swapped for new ones and back, their tables may be empty here: {:.1000}",
            possible.join(", ")
        )));
    }
    Ok(None)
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
