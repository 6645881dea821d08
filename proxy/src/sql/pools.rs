//! Keeps sessions for the next request with the same connection string (hazard H-V6).
//!
//! Such a string has the endpoint, the role, its password, the database and all options. Before
//! each use, Postgres is asked whether that role could still log in with that password. After each
//! use it gets `DISCARD ALL`. A session that fails in any way is closed, and no statement is sent
//! twice.
//!
//! A pool's first session waits in the endpoint's queue like any client. It gets more only while
//! connections are free, and gives some back when other clients wait.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::io::BufReader;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use wire::client::Stream;
use wire::proxy::{ANY_REPLICA_SUFFIX, Location, Refusal};

use super::connection::{Connection, Urgency};
use crate::home::Watch;
use crate::messages;
use crate::parsers::connection_string;
use crate::parsers::scram::Verifier;
use crate::queue::TOO_MANY;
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
/// Requests that wait for one connection string. Each takes a connection and some 30 KiB.
const QUEUE_LEN_MAX: usize = 2000;
/// A pool that could not grow tries again after this time.
const GROWTH_DELAY: Duration = Duration::from_secs(2);
/// The replica that a session was given may begin to lag.
const AGE_ON_ANY_REPLICA_MAX: Duration = Duration::from_secs(5);
/// A request to give a session up holds for this long. A client that still waits repeats it.
const DEMAND_TIME: Duration = Duration::from_millis(500);
/// A role's oid and its verifier.
const CHECK_BYTES_MAX: usize = 16 << 10;

/// All pools, by a hash of their connection strings. Clones share them.
#[derive(Clone, Default)]
pub struct Pools(Arc<Mutex<HashMap<Vec<u8>, Arc<Pool>>>>);

struct Pool {
    places: Semaphore,
    /// Each session holds a clone of this, and so does the request that opens the first one.
    sessions: Mutex<Arc<()>>,
    /// The project, once the connection string has proved right.
    project: watch::Sender<Option<String>>,
    /// When other clients have last asked for a connection, by the endpoints of its sessions.
    demands: Mutex<HashMap<String, Option<Instant>>>,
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
    _counted: Arc<()>,
    expires_at: Instant,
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
    /// A session for a client that has sent this connection string. If the client has to wait,
    /// `admit` hears of the project as soon as the string is known to be right.
    pub async fn borrow(
        &self,
        proxy: &Arc<Proxy>,
        origin: Origin,
        text: &str,
        admit: &(dyn Fn(&str) -> Result<(), Refusal> + Sync),
    ) -> Result<Borrowed, Refusal> {
        let key = digest(&SHA256, text.as_bytes()).as_ref().to_vec();
        let pool = self.0.lock().entry(key).or_insert_with(Pool::new).clone();
        let refusal =
            |message| Refusal::new(TOO_MANY, message).with_hint("The statement was not run");
        let _place = pool.places.try_acquire().map_err(|_| {
            refusal(format!(
                "the queue of this connection string is full: {QUEUE_LEN_MAX} requests wait"
            ))
        })?;

        let admitting = async {
            let _ = pool.project.subscribe().wait_for(Option::is_some).await;
            admit(pool.project.borrow().as_deref().unwrap_or_default())
        };
        let seconds = QUEUE_TIMEOUT.as_secs();
        tokio::select! {
            biased;
            borrowed = timeout(QUEUE_TIMEOUT, pool.borrow(proxy, origin, text)) => {
                borrowed.map_err(|_| refusal(format!("no session was free for {seconds} seconds")))?
            }
            Err(refusal) = admitting => Err(refusal),
        }
    }

    /// Frees connections of an endpoint for other clients: those of unused sessions, or else one of
    /// each pool when its request has ended.
    pub fn give_way(&self, endpoint: &str) {
        if self.close(|pooled| pooled.endpoint == endpoint) {
            return;
        }
        for pool in self.0.lock().values() {
            if let Some(demand) = pool.demands.lock().get_mut(endpoint) {
                *demand = Some(Instant::now());
            }
        }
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

impl Pool {
    fn new() -> Arc<Pool> {
        let (sessions, project, demands, idle) = Default::default();
        let turns = Semaphore::new(SESSIONS_MAX).into();
        Arc::new(Pool {
            places: Semaphore::new(QUEUE_LEN_MAX),
            sessions,
            project,
            demands,
            turns,
            idle,
        })
    }

    async fn borrow(
        self: &Arc<Pool>,
        proxy: &Arc<Proxy>,
        origin: Origin,
        text: &str,
    ) -> Result<Borrowed, Refusal> {
        let mut borrowed = Borrowed { pool: self.clone(), pooled: None, turn: None };
        loop {
            if borrowed.turn.is_none() {
                borrowed.turn = self.turns.clone().acquire_owned().await.ok();
            }
            let unused = self.idle.lock().pop();
            if let Some(mut pooled) = unused {
                if timeout(CHECK_TIMEOUT, pooled.check(proxy)).await != Ok(Some(())) {
                    continue;
                }
                let access = reach::check_access(origin, &pooled.location);
                borrowed.pooled = Some(pooled);
                return access.map(|()| borrowed);
            }

            let first = Some(self.sessions.lock())
                .filter(|all| Arc::strong_count(all) == 1)
                .map(|all| all.clone());
            let urgency = if first.is_some() { Urgency::Needed } else { Urgency::Optional };
            match Box::pin(Pooled::open(proxy, origin, text, self, urgency)).await {
                Ok(pooled) => {
                    self.project.send_replace(Some(pooled.location.project.clone()));
                    self.demands.lock().entry(pooled.endpoint.clone()).or_default();
                    borrowed.pooled = Some(pooled);
                    return Ok(borrowed);
                }
                Err(refusal) if refusal.code != TOO_MANY => return Err(refusal),
                Err(_) if first.is_some() => sleep(DEMAND_TIME).await,
                // The pool does with fewer sessions for a while, and this request waits for one.
                Err(_) => {
                    let spare = self.turns.available_permits() as u32;
                    let has_unused = !self.idle.lock().is_empty();
                    let turns = (
                        borrowed.turn.take_if(|_| !has_unused),
                        self.turns.clone().try_acquire_many_owned(spare),
                    );
                    wire::task::spawn(async move {
                        sleep(GROWTH_DELAY).await;
                        drop(turns);
                    });
                }
            }
        }
    }

    /// Whether other clients wait for a connection to `endpoint`. They are then taken as served.
    fn takes_demand(&self, endpoint: &str) -> bool {
        let demand = self.demands.lock().get_mut(endpoint).and_then(Option::take);
        demand.is_some_and(|at| at.elapsed() < DEMAND_TIME)
    }
}

/// The role's oid and its verifier; empty if it could not log in.
async fn ask(watch: &mut impl Stream) -> Option<Vec<u8>> {
    messages::send(watch, b"?").await.ok()?;
    Some(messages::read(watch, CHECK_BYTES_MAX).await.ok()?.1)
}

impl Pooled {
    async fn open(
        proxy: &Arc<Proxy>,
        origin: Origin,
        text: &str,
        pool: &Pool,
        urgency: Urgency,
    ) -> Result<Pooled, Refusal> {
        let mut target = connection_string::parse(text)?;
        let age_max = if target.name.id.ends_with(ANY_REPLICA_SUFFIX) {
            AGE_ON_ANY_REPLICA_MAX
        } else {
            AGE_MAX
        };
        reach::choose_replica(proxy, &mut target.name.id).await?;
        let endpoint = target.name.id.clone();
        let now = Instant::now();
        let location = reach::find(proxy, &endpoint).await?;
        reach::check_access(origin, &location)?;
        let connection = Connection::open(proxy, origin, &target, &location, urgency).await?;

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
        Ok(Pooled {
            connection,
            location,
            endpoint,
            watch,
            state: State::Ready,
            _counted: pool.sessions.lock().clone(),
            expires_at: now + age_max,
            located_at: now,
            used_at: now,
        })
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
            _ if pooled.watch.is_none() || Instant::now() > pooled.expires_at => {}
            _ if self.pool.takes_demand(&pooled.endpoint) => {}
            State::Ready | State::Resetting => {
                pooled.used_at = Instant::now();
                self.pool.idle.lock().push(pooled);
            }
        }
    }
}
