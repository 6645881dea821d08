//! Lets statements through to a primary only while it is known to have no successor. A deposed
//! primary cannot commit, but would answer queries with old data (hazard H-N19).
//!
//! A majority of the safekeepers promises to elect nobody else for [`LEASE_TIME`]. Busy sessions
//! renew that ahead of time, and idle ones cost nothing. No clocks are compared: each side only
//! measures a length of time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Mutex;
use wire::compute::LeaseRequest;
use wire::proxy::Refusal;
use wire::safekeeper::LEASE_TIME;

use crate::api_client::ApiClient;
use crate::copy::{Observer, Wait};
use crate::parsers::startup::is_special_request;

/// The part of a lease that is used, in microseconds. Two clocks may run at different speeds.
const USED_MICROS: u64 = LEASE_TIME.as_micros() as u64 * 9 / 10;
/// Longest that a statement waits for a lease before its session ends.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Microseconds since this machine has started, including those in which it was suspended.
pub fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

/// The lease of one start of an endpoint.
pub struct Lease {
    /// That start's API.
    pub compute: ApiClient,
    is_primary: bool,
    /// Whether it has the only host. That may end while its sessions go on.
    is_standalone: Arc<AtomicBool>,
    /// It had no successor before this time.
    until: AtomicU64,
    renewing: Arc<Mutex<()>>,
}

impl Lease {
    /// Without a promise yet.
    pub fn new(compute: ApiClient, is_primary: bool, is_standalone: Arc<AtomicBool>) -> Lease {
        let (until, renewing) = Default::default();
        Lease { compute, is_primary, is_standalone, until, renewing }
    }

    fn is_needed(&self) -> bool {
        self.is_primary && !self.is_standalone.load(Ordering::Relaxed)
    }

    /// What bytes that have arrived at the time `arrival` must wait for, if anything.
    pub fn check(self: &Arc<Lease>, arrival: u64) -> Option<Wait> {
        let left = self.until.load(Ordering::Relaxed).saturating_sub(arrival);
        if !self.is_needed() || left > USED_MICROS / 2 {
            return None;
        }
        if left == 0 {
            return Some(self.clone().await_cover(arrival).boxed());
        }

        if let Ok(turn) = self.renewing.clone().try_lock_owned() {
            let lease = self.clone();
            wire::task::spawn(async move {
                if !matches!(tokio::time::timeout(TIMEOUT, lease.renew()).await, Ok(Ok(()))) {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                drop(turn);
            });
        }
        None
    }

    /// Whether its Postgres has a free connection. In doubt a login will tell.
    pub async fn has_room(&self) -> bool {
        self.compute.get("/v1/room").await.unwrap_or(true)
    }

    /// Succeeds if the compute runs.
    pub async fn check_running(&self) -> Result<(), Refusal> {
        self.compute.post::<bool>("/v1/lease", &LeaseRequest { asks_quorum: false }).await.map(drop)
    }

    /// Succeeds if the compute runs, and has no successor now.
    pub async fn renew(&self) -> Result<(), Refusal> {
        let asked_at = now();
        let request = LeaseRequest { asks_quorum: self.is_needed() };
        self.compute.post::<bool>("/v1/lease", &request).await?;
        self.until.fetch_max(asked_at + USED_MICROS, Ordering::Relaxed);
        Ok(())
    }

    /// A lease that was asked for after `arrival` covers it, however long the answer takes.
    async fn await_cover(self: Arc<Lease>, arrival: u64) -> Result<(), Refusal> {
        let mut reason = String::from("its safekeepers do not answer");
        let covering = async {
            let _turn = self.renewing.lock().await;
            while self.until.load(Ordering::Relaxed) <= arrival {
                if let Err(refusal) = self.renew().await {
                    reason = refusal.message;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        };
        let outcome = tokio::time::timeout(TIMEOUT, covering).await;
        outcome.map_err(|_| {
            let message = format!("the endpoint may have been replaced: {reason}");
            Refusal::new("57P01", message).with_hint("The statement was not run. Connect again")
        })
    }
}

/// For a connection that the proxy has not logged in itself.
impl Observer for Arc<Lease> {
    fn on_request(&self, bytes: &[u8]) -> Option<Wait> {
        // A commit that waits for its quorum can still be cancelled.
        if is_special_request(bytes) { None } else { self.check(now()) }
    }
}
