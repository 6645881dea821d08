//! What the proxy does for the pooler's clients, because PgBouncer does not.
//!
//! - A pooled client has no backend that could be terminated. So before a transaction, its role
//!   must still have the password with which it has logged in.
//! - PgBouncer refuses clients if their pool has no session and Postgres is full. So they wait in
//!   the endpoint's queue first.
//! - PgBouncer keeps prepared statements whose result a migration has changed. So the first such
//!   error makes it replace its sessions.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::compute::{LoginAnswer, LoginRequest, POOLER_IDLE_TIME, PooledSessions};
use wire::proxy::Refusal;

use crate::lease::Lease;
use crate::queue::{Lane, Queue, TOO_MANY};

/// A role's password is taken as known for this long.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A pool keeps a session that was used this recently, even if others wait.
const BUSY_TIME: Duration = Duration::from_millis(100);
/// The last field of "cached plan must not change result type", in any language.
const STALE_PLAN: &[u8] = b"\0RRevalidateCachedQuery\0\0";
/// The length of `ReadyForQuery`.
const READY_LEN: usize = 6;

/// What the pooled clients of one role and database share.
pub struct Pool {
    lane: Lane,
    lease: Arc<Lease>,
    queue: Arc<Queue>,
    /// The role's verifier if it may log in, and when Postgres has said so.
    verifier: Mutex<(Option<String>, Instant)>,
    checking: tokio::sync::Mutex<()>,
    answered_at: Mutex<Option<Instant>>,
    /// Each client holds a clone of this while it is in a transaction.
    pub in_use: Arc<()>,
}

impl Pool {
    /// Before the first login.
    pub fn new(lane: Lane, lease: Arc<Lease>, queue: Arc<Queue>) -> Pool {
        let (checking, answered_at, in_use) = Default::default();
        Pool {
            lane,
            lease,
            queue,
            verifier: Mutex::new((None, Instant::now())),
            checking,
            answered_at,
            in_use,
        }
    }

    /// Asks Postgres how the role logs in, and has the pooler started.
    pub async fn look_up(&self) -> Result<LoginAnswer, Refusal> {
        let Lane { role, database, .. } = &self.lane;
        let request =
            LoginRequest { role: hex::encode(role), pooled_database: Some(hex::encode(database)) };
        let answer = self.lease.compute.post::<LoginAnswer>("/v1/login", &request).await;
        let mut known = self.verifier.lock();
        match &answer {
            Ok(answer) => known.0.clone_from(&answer.verifier),
            Err(refusal) if refusal.is_temporary => {}
            Err(_) => known.0 = None,
        }
        known.1 = Instant::now();
        answer
    }

    /// Whether a client that has logged in with `verifier` can begin a transaction at once.
    pub fn is_ready_for(&self, verifier: &str) -> bool {
        self.is_checked() && self.accepts(verifier) && self.has_session()
    }

    /// Waits until it can, or fails if it has to leave.
    pub async fn await_ready_for(&self, verifier: &str) -> Result<(), Refusal> {
        let turn = self.checking.lock().await;
        if !self.is_checked() {
            // The outcome is noted.
            let _ = self.look_up().await;
        }
        drop(turn);
        if !self.accepts(verifier) {
            let message = "terminating connection, because its role has another password now, or \
                           may no longer log in";
            return Err(Refusal::new("57P01", message).with_hint("The statement was not run"));
        }
        self.await_room().await
    }

    /// Waits until the pool has a session or can get one. PgBouncer must not try before: it would
    /// remember the failure, and refuse its next client too.
    pub async fn await_room(&self) -> Result<(), Refusal> {
        let attempt = || async {
            if self.has_session() || self.lease.has_room().await {
                return Ok(());
            }
            Err(Refusal::new(TOO_MANY, "the endpoint has no free connection"))
        };
        self.queue.admit(&self.lane, attempt, || async { false }).await
    }

    /// Notes `bytes` that the pooler has sent to a client.
    pub fn note_answer(&self, bytes: &[u8]) {
        *self.answered_at.lock() = Some(Instant::now());
        let before_ready = &bytes[..bytes.len().saturating_sub(READY_LEN)];
        if bytes.ends_with(STALE_PLAN) || before_ready.ends_with(STALE_PLAN) {
            close_sessions(self.lease.clone(), PooledSessions::All);
        }
    }

    fn is_checked(&self) -> bool {
        self.verifier.lock().1.elapsed() < CHECK_INTERVAL
    }

    fn accepts(&self, verifier: &str) -> bool {
        self.verifier.lock().0.as_deref() == Some(verifier)
    }

    /// Whether the pooler cannot have closed the last session that has answered.
    fn has_session(&self) -> bool {
        if Arc::strong_count(&self.in_use) > 1 {
            return true;
        }
        let Some(at) = *self.answered_at.lock() else { return false };
        let was_asked = self.queue.demanded_at().is_some_and(|asked| asked + CHECK_INTERVAL > at);
        at.elapsed() < if was_asked { BUSY_TIME } else { POOLER_IDLE_TIME / 2 }
    }
}

/// Asks an endpoint's pooler to close sessions. After a failure, the next occasion asks again.
pub fn close_sessions(lease: Arc<Lease>, which: PooledSessions) {
    wire::task::spawn(async move { lease.compute.post::<bool>("/v1/pooler/close", &which).await });
}
