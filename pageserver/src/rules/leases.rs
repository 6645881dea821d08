//! Who still reads a timeline's past: garbage collection never passes a lease.
//!
//! A compute's connection has a lease that follows its requests, and each read has one while it
//! runs. Nothing here is durable: after a crash a timeline that was awake keeps everything until
//! its computes have had time to come back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use types::Lsn;

/// What one lease holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// Pages can be read from here on. Zero holds all that there is.
    pub lsn: Lsn,
    /// The name of the compute whose connection this is; `None` for leases that end by themselves.
    pub compute: Option<String>,
    /// When its reader left, if it is to come back.
    left_at: Option<Instant>,
}

/// All leases of one timeline. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Leases(Arc<Mutex<BTreeMap<u64, Hold>>>);

/// Holds history until it is dropped.
#[derive(Debug)]
pub struct Lease {
    leases: Leases,
    number: u64,
    lingers: bool,
}

impl Leases {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u64, Hold>> {
        self.0.lock()
    }

    fn insert(&self, lsn: Lsn, compute: Option<String>) -> Lease {
        let mut all = self.all();
        let number = all.last_key_value().map_or(0, |(last, _)| last + 1);
        all.insert(number, Hold { lsn, compute, left_at: None });
        Lease { leases: self.clone(), number, lingers: false }
    }

    /// A lease for one read at `lsn` or later.
    pub fn take(&self, lsn: Lsn) -> Lease {
        self.insert(lsn, None)
    }

    /// A lease for a compute's connection. It holds everything until the compute has said where it
    /// reads.
    pub fn take_for_compute(&self, name: String) -> Lease {
        self.insert(Lsn::INVALID, Some(name))
    }

    /// Holds history from `lsn` on for a reader that is about to come.
    pub fn expect_reader(&self, lsn: Lsn) {
        self.take(lsn).set_lingering(true);
    }

    /// Ends the leases of readers that have been gone for `grace`.
    pub fn expire(&self, now: Instant, grace: Duration) {
        self.all().retain(|_, hold| {
            hold.left_at.is_none_or(|left_at| now.duration_since(left_at) < grace)
        });
    }

    /// What is held now.
    pub fn holds(&self) -> Vec<Hold> {
        self.all().values().cloned().collect()
    }
}

impl Lease {
    fn change(&self, change: impl FnOnce(&mut Hold)) {
        self.leases.all().entry(self.number).and_modify(change);
    }

    /// Its reader asks for nothing before `lsn` any more.
    pub fn move_to(&self, lsn: Lsn) {
        self.change(|hold| hold.lsn = lsn);
    }

    /// Sets whether the lease keeps holding history after it is dropped, until [`Leases::expire`]
    /// ends it.
    pub fn set_lingering(&mut self, lingers: bool) {
        self.lingers = lingers;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.lingers {
            self.change(|hold| (hold.compute, hold.left_at) = (None, Some(Instant::now())));
        } else {
            self.leases.all().remove(&self.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_outlives_its_connection_for_a_while() {
        let leases = Leases::default();
        let grace = Duration::from_secs(3600);
        let held = || leases.holds().iter().map(|hold| hold.lsn.0).collect::<Vec<_>>();
        let mut replica = leases.take_for_compute("replica".into());
        let read = leases.take(Lsn(7));
        leases.expire(Instant::now() + grace, grace);
        assert_eq!(held(), [0, 7]);

        replica.move_to(Lsn(5));
        replica.set_lingering(true);
        drop((replica, read));
        leases.expire(Instant::now(), grace);
        assert_eq!(held(), [5]);

        leases.expire(Instant::now() + grace, grace);
        assert!(held().is_empty());
    }
}
