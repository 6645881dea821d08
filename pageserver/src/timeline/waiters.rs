//! The positions in WAL for which readers are waiting.

use std::collections::BTreeMap;

use tokio::sync::watch;
use types::Lsn;

/// How many readers wait for each LSN.
pub type Awaited = BTreeMap<Lsn, usize>;

/// The readers of one timeline that wait for WAL.
#[derive(Debug, Default)]
pub struct Waiters(watch::Sender<Awaited>);

/// One reader's wait, until this is dropped.
pub struct Waiting<'a>(&'a Waiters, Lsn);

impl Waiters {
    /// Notes that a reader begins to wait for the WAL up to `lsn`.
    pub fn add(&self, lsn: Lsn) -> Waiting<'_> {
        self.0.send_modify(|awaited| *awaited.entry(lsn).or_default() += 1);
        Waiting(self, lsn)
    }

    /// Signals whenever a reader begins to wait.
    pub fn subscribe(&self) -> watch::Receiver<Awaited> {
        self.0.subscribe()
    }

    /// The lowest LSN after `ingest_lsn` for which a reader waits.
    pub fn first_after(&self, ingest_lsn: Lsn) -> Option<Lsn> {
        first_after(&self.0.borrow(), ingest_lsn)
    }
}

/// See [`Waiters::first_after`].
pub fn first_after(awaited: &Awaited, ingest_lsn: Lsn) -> Option<Lsn> {
    awaited.keys().copied().find(|lsn| *lsn > ingest_lsn)
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Waiting(Waiters(waiters), lsn) = *self;
        waiters.send_if_modified(|awaited| {
            if let Some(others) = awaited.remove(&lsn).map(|count| count - 1).filter(|n| *n > 0) {
                awaited.insert(lsn, others);
            }
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_reader_hides_another() {
        let waiters = Waiters::default();
        let [high, low, same] = [300, 200, 200].map(|lsn| waiters.add(Lsn(lsn)));
        drop(same);
        assert_eq!(waiters.first_after(Lsn(100)), Some(Lsn(200)));
        assert_eq!(waiters.first_after(Lsn(200)), Some(Lsn(300)));

        drop((high, low));
        assert_eq!(waiters.first_after(Lsn(100)), None);
    }
}
