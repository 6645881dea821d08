//! Lets clients wait for one of an endpoint's connections.
//!
//! Postgres counts the connections, so there is one budget however they are made. A client that it
//! refuses waits here, at the endpoint's home. Meanwhile the pools are asked to give sessions up,
//! and may not grow.
//!
//! Postgres may also refuse for a limit of the role or of the database, which must hold up nobody
//! else. So each [`Lane`] is a queue of its own, in which only the first client tries again.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use wire::proxy::{ClientKind, Refusal};

/// `too_many_connections`
pub const TOO_MANY: &str = "53300";
/// Longest that a client of Postgres's protocol waits. Drivers give up after 5 seconds or more.
pub const WAIT_MAX: Duration = Duration::from_secs(3);
/// The interval between attempts while no session of this proxy ends. Each costs Postgres a
/// process.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A backend gives its connection up this long after its client has left.
const EXIT_TIME: Duration = Duration::from_millis(10);
/// Pools may grow again this long after the last client has waited.
const DEMAND_TIME: Duration = Duration::from_secs(1);
/// A refusal is reported for this long.
const REPORT_TIME: Duration = Duration::from_secs(60);

/// Clients that Postgres treats alike.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lane {
    pub role: Vec<u8>,
    pub database: Vec<u8>,
    pub kind: ClientKind,
}

/// The clients that wait for one endpoint.
pub struct Queue {
    endpoint: String,
    /// Takes the endpoint's id when its pools are to give sessions up.
    demands: mpsc::Sender<String>,
    lanes: Mutex<HashMap<Lane, Arc<Line>>>,
    demanded_at: Mutex<Option<Instant>>,
    refused_at: Mutex<Option<Instant>>,
    /// How many clients have had to wait.
    waits: Arc<AtomicU64>,
    /// Notified when a session ends.
    pub freed: Notify,
}

/// The clients of one lane, and the refusal that the first of them has got.
struct Line {
    turn: tokio::sync::Mutex<()>,
    refusal: Refusal,
}

impl Queue {
    /// An empty queue.
    pub fn new(endpoint: &str, demands: mpsc::Sender<String>, waits: Arc<AtomicU64>) -> Queue {
        let (lanes, demanded_at, refused_at, freed) = Default::default();
        Queue { endpoint: endpoint.into(), demands, lanes, demanded_at, refused_at, waits, freed }
    }

    /// When the pools were last asked to give sessions up.
    pub fn demanded_at(&self) -> Option<Instant> {
        *self.demanded_at.lock()
    }

    /// Whether the next free connection is somebody's already.
    pub fn has_demand(&self) -> bool {
        self.demanded_at().is_some_and(|at| at.elapsed() < DEMAND_TIME)
    }

    /// Whether a client has lately waited in vain.
    pub fn has_refused(&self) -> bool {
        self.refused_at.lock().is_some_and(|at| at.elapsed() < REPORT_TIME)
    }

    /// Repeats `attempt` while it fails with [`TOO_MANY`], for up to [`WAIT_MAX`]. While the
    /// endpoint `has_room`, the limit is the role's or the database's, and no pool has to give way.
    pub async fn admit<T, F, R>(
        &self,
        lane: &Lane,
        attempt: impl Fn() -> F,
        has_room: impl Fn() -> R,
    ) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, Refusal>>,
        R: Future<Output = bool>,
    {
        let line = match self.line_of(lane) {
            Some(line) => line,
            None => match attempt().await {
                Err(refusal) if refusal.code == TOO_MANY => {
                    let new = Arc::new(Line { turn: Default::default(), refusal });
                    self.lanes.lock().entry(lane.clone()).or_insert(new).clone()
                }
                outcome => return outcome,
            },
        };

        self.waits.fetch_add(1, Ordering::Relaxed);
        let deadline = Instant::now() + WAIT_MAX;
        let turn = timeout_at(deadline, line.turn.lock()).await;
        loop {
            let freed = self.freed.notified();
            // A client whose turn has not come in time still has one attempt, as without a queue.
            match attempt().await {
                Err(refusal) if refusal.code == TOO_MANY => {}
                outcome => return outcome,
            }
            if turn.is_err() || Instant::now() >= deadline {
                break;
            }
            if !has_room().await {
                *self.demanded_at.lock() = Some(Instant::now());
                // Ignore a full channel: the next attempt asks again.
                let _ = self.demands.try_send(self.endpoint.clone());
            }
            let _ = timeout(RETRY_INTERVAL, freed).await;
            sleep(EXIT_TIME).await;
        }

        *self.refused_at.lock() = Some(Instant::now());
        Err(line.refusal.clone().with_hint(format!(
            "No connection was free for {} seconds: 'varve endpoint clients' shows who has them",
            WAIT_MAX.as_secs()
        )))
    }

    /// The line of a lane, if somebody waits in it.
    fn line_of(&self, lane: &Lane) -> Option<Arc<Line>> {
        let mut lanes = self.lanes.lock();
        lanes.retain(|_, line| Arc::strong_count(line) > 1);
        lanes.get(lane).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_first_to_wait_gets_the_next_connection_and_holds_up_no_other_role() {
        let (demands, mut demanded) = mpsc::channel(1);
        let queue = Queue::new("ep-1", demands, Arc::default());
        let [free, of_other] = [0, 1].map(tokio::sync::Semaphore::new);
        let start = Instant::now();
        let client = async |role: &str, delay, connections: &tokio::sync::Semaphore| {
            sleep(Duration::from_millis(delay)).await;
            let lane = Lane { role: role.into(), database: vec![], kind: ClientKind::Direct };
            let attempt = || async {
                connections
                    .try_acquire()
                    .map(|one| one.forget())
                    .map_err(|_| Refusal::new(TOO_MANY, "full"))
            };
            (
                queue.admit(&lane, attempt, || async { false }).await.is_ok(),
                start.elapsed().as_secs(),
            )
        };
        let pool = async {
            assert_eq!(demanded.recv().await.unwrap(), "ep-1");
            sleep(Duration::from_secs(1)).await;
            free.add_permits(1);
        };

        let (first, second, other, ()) = tokio::join!(
            client("a", 0, &free),
            client("a", 1001, &free),
            client("b", 10, &of_other),
            pool
        );
        assert_eq!([first, second, other], [(true, 1), (false, 4), (true, 0)]);
        assert!(queue.has_refused());
    }
}
