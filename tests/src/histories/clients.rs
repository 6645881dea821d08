//! Clients of the proxy that append to lists and read them, and write down what they have seen.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage};

use super::check::{Outcome, Step, Transaction};
use crate::{TIMEOUT, Way};

/// This many lists are in use at a time, and one is replaced after each so many commits.
const KEYS_IN_USE: u32 = 4;
const COMMITS_PER_KEY: u64 = 25;
/// A client gives up its connection after this time without an answer.
const SILENCE_MAX: Duration = Duration::from_secs(12);
const DELAY: Duration = Duration::from_millis(20);

/// Running clients.
pub struct Clients {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

struct Shared {
    started: Instant,
    history: Mutex<Vec<Transaction>>,
    last_value: AtomicU64,
    /// Acknowledged transactions that have appended something.
    commits: AtomicU64,
    is_paused: AtomicBool,
    is_over: AtomicBool,
}

impl Clients {
    /// Starts two clients for each way. One of them only reads, and so stays with a primary that
    /// cannot commit any more.
    pub fn start(ways: &[Way]) -> Clients {
        // The first connection waits for the project's first data.
        ways[0]
            .with("connect_timeout=60")
            .sql("CREATE TABLE lists (key int PRIMARY KEY, list bigint[])");
        let (history, last_value, commits, is_paused, is_over) = Default::default();
        let started = Instant::now();
        let shared = Arc::new(Shared { started, history, last_value, commits, is_paused, is_over });

        let clients = ways.iter().flat_map(|way| [(way.clone(), true), (way.clone(), false)]);
        let tasks = clients.map(|(way, writes)| tokio::spawn(shared.clone().work(way, writes)));
        Clients { tasks: tasks.collect(), shared }
    }

    /// While they are paused, clients keep their connections and send nothing.
    pub fn set_paused(&self, is_paused: bool) {
        self.shared.is_paused.store(is_paused, SeqCst);
    }

    /// Waits until `count` more transactions have appended something.
    pub async fn progress(&self, count: u64) {
        let target = self.shared.commits.load(SeqCst) + count;
        let waiting = async {
            while self.shared.commits.load(SeqCst) < target {
                sleep(DELAY).await;
            }
        };
        timeout(TIMEOUT, waiting).await.expect("transactions go on");
    }

    /// Ends the clients, reads all lists once more, and returns the history.
    pub async fn end(self, way: &Way) -> Vec<Transaction> {
        self.shared.is_over.store(true, SeqCst);
        for task in self.tasks {
            task.await.expect("a client's end");
        }

        let client = way.connect().await.expect("a connection");
        let keys = 0..self.shared.first_key() + KEYS_IN_USE;
        let steps = keys.map(|key| Step::Read(key, vec![])).collect();
        assert_eq!(self.shared.run(&client, steps).await, Some(Outcome::Committed));
        std::mem::take(&mut self.shared.history.lock().expect("the history"))
    }
}

impl Shared {
    fn first_key(&self) -> u32 {
        (self.commits.load(SeqCst) / COMMITS_PER_KEY) as u32
    }

    async fn work(self: Arc<Shared>, way: Way, writes: bool) {
        let mut client = None;
        while !self.is_over.load(SeqCst) {
            sleep(DELAY).await;
            if self.is_paused.load(SeqCst) {
                continue;
            }
            let Some(session) = &client else {
                client = timeout(SILENCE_MAX, way.connect()).await.ok().and_then(Result::ok);
                continue;
            };

            let step = |_| match self.first_key() + rand::random_range(0..KEYS_IN_USE) {
                key if writes && rand::random() => {
                    Step::Append(key, self.last_value.fetch_add(1, SeqCst))
                }
                key => Step::Read(key, vec![]),
            };
            let steps = (0..rand::random_range(1..=4)).map(step).collect();
            if self.run(session, steps).await.is_none() {
                client = None;
            }
        }
    }

    /// Runs a transaction and adds it to the history. `None` if the connection is of no more use.
    async fn run(&self, client: &Client, steps: Vec<Step>) -> Option<Outcome> {
        let began = self.started.elapsed();
        let mut one = Transaction { began, ended: began, steps, outcome: Outcome::Aborted };
        let conflicts = [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
        let is_usable = match timeout(SILENCE_MAX, send(client, &mut one)).await {
            Ok(Ok(())) => true,
            Ok(Err(error)) if error.code().is_some_and(|code| conflicts.contains(code)) => {
                one.outcome = Outcome::Aborted;
                matches!(timeout(SILENCE_MAX, client.batch_execute("ROLLBACK")).await, Ok(Ok(())))
            }
            _ => false,
        };
        one.ended = self.started.elapsed();

        let has_written = one.steps.iter().any(|step| matches!(step, Step::Append(..)));
        self.commits.fetch_add((has_written && one.outcome == Outcome::Committed).into(), SeqCst);
        let outcome = one.outcome;
        self.history.lock().expect("the history").push(one);
        is_usable.then_some(outcome)
    }
}

async fn send(client: &Client, one: &mut Transaction) -> Result<(), tokio_postgres::Error> {
    client.batch_execute("BEGIN ISOLATION LEVEL SERIALIZABLE").await?;
    for step in &mut one.steps {
        match step {
            Step::Append(key, value) => {
                let sql = format!(
                    "INSERT INTO lists VALUES ({key}, ARRAY[{value}]) \
                     ON CONFLICT (key) DO UPDATE SET list = lists.list || excluded.list"
                );
                client.batch_execute(&sql).await?;
            }
            Step::Read(key, values) => {
                let sql = format!("SELECT unnest(list) FROM lists WHERE key = {key}");
                let answer = client.simple_query(&sql).await?;
                values.extend(answer.iter().filter_map(|message| match message {
                    SimpleQueryMessage::Row(row) => row.get(0)?.parse::<u64>().ok(),
                    _ => None,
                }));
            }
        }
    }

    one.outcome = Outcome::Unknown;
    client.batch_execute("COMMIT").await?;
    one.outcome = Outcome::Committed;
    Ok(())
}
