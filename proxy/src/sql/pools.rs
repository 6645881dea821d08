//! Keeps sessions for the next request with the same connection string (hazard H-V6).
//!
//! Such a string has the endpoint, the role, its password, the database and all options. Before
//! each use, Postgres is asked whether that role could still log in with that password. After each
//! use it gets `DISCARD ALL`. A session that fails in any way is closed, and no statement is sent
//! twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::io::BufReader;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use wire::client::Stream;
use wire::proxy::{Location, Refusal};

use super::connection::Connection;
use crate::home::Watch;
use crate::messages;
use crate::parsers::connection_string::{self, Target};
use crate::parsers::scram::Verifier;
use crate::places::TOO_MANY;
use crate::reach::{self, Origin};
use crate::shared::Proxy;

/// Sessions for one connection string. Further requests wait for one.
const SESSIONS_MAX: usize = 20;
/// Longest that they do.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);
/// An unused session takes one of Postgres's connections, and delays `DROP DATABASE`.
const IDLE_MAX: Duration = Duration::from_secs(4);
/// New settings of a role or a database count only in a new session.
const AGE_MAX: Duration = Duration::from_secs(60);
/// How long a project's rules for addresses are taken as known.
const LOCATION_AGE_MAX: Duration = Duration::from_secs(1);
/// A session whose check takes longer is given up.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The backends of closed sessions have ended within this time.
const EXIT_TIME: Duration = Duration::from_millis(100);
/// A role's oid and its verifier.
const CHECK_BYTES_MAX: usize = 16 << 10;

/// All pools, by a hash of their connection strings. Clones share them.
#[derive(Clone, Default)]
pub struct Pools(Arc<Mutex<HashMap<Vec<u8>, Arc<Pool>>>>);

struct Pool {
    turns: Arc<Semaphore>,
    /// The one that was used last is at the end.
    idle: Mutex<Vec<Pooled>>,
}

/// The connection for checks, and its answer at the login.
type Check = (BufReader<Box<dyn Stream>>, Vec<u8>);

/// A session, and what is needed to use it again.
pub struct Pooled {
    /// The session.
    pub connection: Connection,
    /// Its endpoint's project.
    pub location: Location,
    endpoint: String,
    /// Without it the session is used once.
    watch: Option<Check>,
    /// What it is doing.
    pub state: State,
    opened_at: Instant,
    located_at: Instant,
    used_at: Instant,
}

/// What a session is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Nothing.
    Ready,
    /// It may be running a statement.
    Busy,
    /// The answer to `DISCARD ALL` has not been read yet.
    Resetting,
    /// Nothing, and it must not be used again.
    Spoiled,
}

/// A session for one request. It goes back into its pool when this is dropped.
pub struct Borrowed {
    pool: Arc<Pool>,
    pooled: Option<Pooled>,
    turn: Option<OwnedSemaphorePermit>,
}

impl Pools {
    /// A session for a client that has sent this connection string.
    pub async fn borrow(
        &self,
        proxy: &Arc<Proxy>,
        origin: Origin,
        text: &str,
    ) -> Result<Borrowed, Refusal> {
        let new = || {
            Arc::new(Pool { turns: Semaphore::new(SESSIONS_MAX).into(), idle: Mutex::default() })
        };
        let key = digest(&SHA256, text.as_bytes()).as_ref().to_vec();
        let pool = self.0.lock().entry(key).or_insert_with(new).clone();
        let turn = timeout(QUEUE_TIMEOUT, pool.turns.clone().acquire_owned()).await;
        let turn = turn.ok().and_then(Result::ok).ok_or_else(|| {
            let message =
                format!("all {SESSIONS_MAX} sessions of this connection string stay busy");
            Refusal::new(TOO_MANY, message).with_hint("The statement was not run")
        })?;

        let mut borrowed = Borrowed { pool, pooled: None, turn: Some(turn) };
        loop {
            let Some(mut pooled) = borrowed.pool.idle.lock().pop() else { break };
            if timeout(CHECK_TIMEOUT, pooled.check(proxy)).await == Ok(Some(())) {
                let access = reach::check_access(origin, &pooled.location);
                borrowed.pooled = Some(pooled);
                return access.map(|()| borrowed);
            }
        }

        let target = connection_string::parse(text)?;
        let mut opened = Box::pin(Pooled::open(proxy, origin, &target)).await;
        // Unused sessions of other connection strings may have taken all of Postgres's.
        if opened.as_ref().is_err_and(|refusal| refusal.code == TOO_MANY)
            && self.close(|pooled| pooled.endpoint == target.name.id)
        {
            sleep(EXIT_TIME).await;
            opened = Box::pin(Pooled::open(proxy, origin, &target)).await;
        }
        borrowed.pooled = Some(opened?);
        Ok(borrowed)
    }

    /// Closes the sessions that have not been used for a while.
    pub fn sweep(&self) {
        self.close(|pooled| pooled.used_at.elapsed() > IDLE_MAX);
    }

    /// Closes some unused sessions, and returns whether there were any.
    fn close(&self, is_meant: impl Fn(&Pooled) -> bool) -> bool {
        let mut count = 0;
        self.0.lock().retain(|_, pool| {
            let mut idle = pool.idle.lock();
            count += idle.extract_if(.., |pooled| is_meant(pooled)).count();
            !idle.is_empty() || Arc::strong_count(pool) > 1
        });
        count > 0
    }
}

/// The role's oid and its verifier; empty if it could not log in.
async fn ask(watch: &mut impl Stream) -> Option<Vec<u8>> {
    messages::send(watch, b"?").await.ok()?;
    Some(messages::read(watch, CHECK_BYTES_MAX).await.ok()?.1)
}

impl Pooled {
    async fn open(proxy: &Arc<Proxy>, origin: Origin, target: &Target) -> Result<Pooled, Refusal> {
        let endpoint = target.name.id.clone();
        let now = Instant::now();
        let location = reach::find(proxy, &endpoint).await?;
        reach::check_access(origin, &location)?;
        let connection = Connection::open(proxy, origin, target, &location).await?;

        // This comes after the login, so it never leads to an earlier start of the endpoint.
        let watching = async {
            let role = target.startup.user().into();
            let database = target.startup.database().into();
            let watch = Watch { endpoint: endpoint.clone(), role, database };
            let mut watch = BufReader::with_capacity(256, reach::watch(proxy, &watch).await.ok()?);
            let answer = ask(&mut watch).await?;
            let verifier = Verifier::parse(std::str::from_utf8(&answer).ok()?.split_once(' ')?.1)?;
            (verifier == connection.verifier).then_some((watch, answer))
        };
        let watch = timeout(CHECK_TIMEOUT, watching).await.ok().flatten();
        let state = State::Ready;
        let opened_at = now;
        let located_at = now;
        let used_at = now;
        Ok(Pooled { connection, location, endpoint, watch, state, opened_at, located_at, used_at })
    }

    /// `None` if the session cannot be used again.
    async fn check(&mut self, proxy: &Proxy) -> Option<()> {
        if self.located_at.elapsed() > LOCATION_AGE_MAX {
            self.location = Box::pin(reach::find(proxy, &self.endpoint)).await.ok()?;
            self.located_at = Instant::now();
        }
        let (watch, at_login) = self.watch.as_mut()?;
        if ask(watch).await? != *at_login {
            return None;
        }

        let Connection { requests, answers, .. } = &mut self.connection;
        let mut grant = proxy.budget.grant(&self.location.project);
        while self.state == State::Resetting {
            match answers.next(&mut grant).await.ok()? {
                b'E' => return None,
                b'Z' => self.state = State::Ready,
                _ => {}
            }
        }
        (answers.is_silent() && !requests.is_closed()).then_some(())
    }
}

impl Borrowed {
    /// The session.
    pub fn pooled(&mut self) -> &mut Pooled {
        self.pooled.as_mut().unwrap_or_else(|| unreachable!("a borrower has its session"))
    }
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        let Some(mut pooled) = self.pooled.take() else { return };
        match pooled.state {
            // The client has left, or will not get the rest. A commit goes on, and so counts until
            // it ends: otherwise impatient clients would take all of Postgres's connections.
            State::Busy => {
                let held = (self.turn.take(), self.pool.clone());
                wire::task::spawn(async move {
                    pooled.connection.close().await;
                    drop(held);
                });
            }
            State::Spoiled => {}
            _ if pooled.watch.is_none() || pooled.opened_at.elapsed() > AGE_MAX => {}
            State::Ready | State::Resetting => {
                pooled.used_at = Instant::now();
                self.pool.idle.lock().push(pooled);
            }
        }
    }
}
