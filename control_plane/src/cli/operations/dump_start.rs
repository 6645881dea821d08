//! Watches a `pg_dump` from its start until it has its locks, which is before it writes anything.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::bail;
use import::dump_migrations::Tables;
use import::dump_survey::Database;

use super::worker::Temporary;
use crate::cli::database_role::printable;
use crate::cli::{interrupt, warn};

/// A `pg_dump` that writes nothing for this long is named. Its own timeout covers only some locks.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A reader that notes when it has delivered its first bytes.
pub struct Noting<R>(pub R, pub Arc<AtomicBool>);

impl<R: Read> Read for Noting<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|_| self.1.store(true, Relaxed))
    }
}

/// Runs `work`, which starts a `pg_dump` of `database`. Fails with [`Temporary`] if a migration may
/// have made that fail, or may have spoilt a dump `with_rows`.
pub fn watch<T>(
    database: &Database,
    with_rows: bool,
    has_written: impl Fn() -> bool + Send,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let tables = runtime.block_on(interrupt::wait(Box::pin(Tables::open(database))))??;

    let (working, end) = mpsc::channel::<()>();
    let watch = move || {
        let mut silent_since = Some(Instant::now());
        while !has_written() && end.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if silent_since.take_if(|since| since.elapsed() >= SILENCE_MAX).is_some() {
                warn(
                    "pg_dump has written nothing yet: it reads a large schema, or it waits for a \
                     lock on the source, where pg_locks shows its holder",
                );
            }
        }
        runtime.block_on(interrupt::wait(Box::pin(tables.find_changed())))?
    };
    let (outcome, watched) = std::thread::scope(|scope| {
        let watching = scope.spawn(watch);
        let outcome = work();
        drop(working);
        (outcome, watching.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });

    interrupt::check()?;
    match watched {
        Ok(Some(table)) if with_rows || outcome.is_err() => bail!(Temporary(printable(&format!(
            "the source has rewritten or altered {table} just as the dump began, which can spoil \
             that. If it does so all the time, leave the rows out with --exclude-table-data"
        )))),
        Err(error) if with_rows && outcome.is_ok() => {
            bail!(Temporary(format!("the source's tables cannot be checked: {error:#}")))
        }
        _ => outcome,
    }
}
