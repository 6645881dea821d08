//! Writes the log of logins on a thread of its own, since the disk may hang while clients are led
//! to other hosts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};

/// Lines that may wait for the disk. Further ones are counted and dropped.
const LINES_MAX: usize = 4096;

/// The log of logins.
pub struct Log {
    lines: SyncSender<String>,
    /// The lines that were dropped.
    pub dropped: AtomicU64,
}

impl Log {
    /// Starts the thread, which ends when this is dropped.
    pub fn start() -> std::io::Result<Log> {
        let (lines, waiting) = sync_channel::<String>(LINES_MAX);
        let write = move || waiting.iter().for_each(|line| tracing::info!("{line}"));
        std::thread::Builder::new().name("log".into()).spawn(write)?;
        Ok(Log { lines, dropped: AtomicU64::new(0) })
    }

    /// Adds a line. Clients choose parts of it, so it gets no line breaks and no escape sequences.
    pub fn write(&self, line: &str) {
        let line = line.chars().take(1000).map(|one| if one.is_control() { ' ' } else { one });
        if self.lines.try_send(line.collect()).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}
