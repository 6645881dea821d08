//! Clients that remember what the database acknowledged, and a check that all of it is there.
//!
//! Each client inserts its own numbers 1, 2, 3... and moves money between two accounts in the same
//! transaction. Afterwards every acknowledged number must be there once, at most the one that was
//! in flight when the connection broke may be there too, nothing else, and no money may have
//! appeared or vanished.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::Client;

use crate::Cluster;

const ACCOUNTS: i32 = 100;
/// A persistent client considers its host lost after this time without an answer.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A running load.
pub struct Ledger {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    errors: Arc<Mutex<Vec<String>>>,
    clients: Vec<JoinHandle<Outcome>>,
}

/// What one client knows at its end.
struct Outcome {
    client: i32,
    /// The highest number whose commit was acknowledged.
    acknowledged: i64,
    /// Whether a commit for the next number was sent and not answered.
    in_doubt: bool,
}

impl Ledger {
    /// Makes the tables and starts `clients` clients. They end at their first error or when asked
    /// to.
    pub async fn start(url: &str, clients: i32) -> Ledger {
        Ledger::start_with(&[url.to_owned()], clients, None).await
    }

    /// As [`Ledger::start`], with clients that never give up: after an error or a timeout they
    /// repeat their transaction at the next of the `urls`. Each waits for `delay` between two
    /// transactions.
    pub async fn start_persistent(urls: &[String], clients: i32, delay: Duration) -> Ledger {
        Ledger::start_with(urls, clients, Some(delay)).await
    }

    async fn start_with(urls: &[String], clients: i32, delay: Option<Duration>) -> Ledger {
        let setup = Cluster::connect(&urls[0]).await.expect("a connection");
        let tables = format!(
            "CREATE TABLE IF NOT EXISTS entry (client int, number bigint, note text, PRIMARY KEY \
             (client, number));
             CREATE TABLE IF NOT EXISTS account (id int PRIMARY KEY, balance bigint);
             TRUNCATE entry, account; INSERT INTO account SELECT g, 1000 FROM generate_series(1, \
             {ACCOUNTS}) g"
        );
        setup.batch_execute(&tables).await.expect("the ledger's tables");

        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let errors = Arc::new(Mutex::new(Vec::new()));

        let clients = (0..clients).map(|client| {
            let urls = urls.to_vec();
            let stop = stop.clone();
            let acknowledged = acknowledged.clone();
            let errors = errors.clone();
            tokio::spawn(async move {
                let mut outcome = Outcome { client, acknowledged: 0, in_doubt: false };
                if let Some(delay) = delay {
                    persist(&urls, delay, &stop, &acknowledged, &mut outcome).await;
                } else if let Err(error) =
                    write_entries(&urls[0], &stop, &acknowledged, &mut outcome).await
                {
                    errors.lock().expect("errors").push(error.to_string());
                }
                outcome
            })
        });

        Ledger { clients: clients.collect(), stop, acknowledged, errors }
    }

    /// Transactions acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    /// Errors that clients saw so far.
    pub fn errors(&self) -> Vec<String> {
        self.errors.lock().expect("errors").clone()
    }

    /// Waits until `count` more transactions were acknowledged.
    pub async fn progress(&self, count: u64) {
        let target = self.acknowledged() + count;
        let waiting = async {
            while self.acknowledged() < target {
                assert!(
                    self.clients.iter().any(|client| !client.is_finished()),
                    "all clients ended: {:?}",
                    self.errors()
                );
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(crate::TIMEOUT, waiting).await.expect("transactions go on");
    }

    /// Ends the clients and compares what they know with what the database has now.
    pub async fn check(self, url: &str) {
        self.stop.store(true, Ordering::SeqCst);
        let mut known = BTreeMap::new();
        for client in self.clients {
            let outcome = client.await.expect("a client's end");
            known.insert(outcome.client, outcome);
        }

        let database = Cluster::connect(url).await.expect("a connection");
        let rows = database
            .query(
                "SELECT client, count(*), max(number), count(DISTINCT number) FROM entry GROUP BY \
                 client",
                &[],
            )
            .await
            .expect("entries");
        let found: BTreeMap<i32, (i64, i64, i64)> =
            rows.iter().map(|row| (row.get(0), (row.get(1), row.get(2), row.get(3)))).collect();

        for (client, outcome) in &known {
            let (count, highest, distinct) = found.get(client).copied().unwrap_or_default();
            assert_eq!(
                (count, highest),
                (distinct, distinct),
                "client {client} has gaps or doubles"
            );
            let allowed = outcome.acknowledged..=outcome.acknowledged + i64::from(outcome.in_doubt);
            assert!(
                allowed.contains(&count),
                "client {client}: {} acknowledged, {count} found",
                outcome.acknowledged
            );
        }

        let sum: i64 = database
            .query_one("SELECT sum(balance)::bigint FROM account", &[])
            .await
            .expect("accounts")
            .get(0);
        assert_eq!(sum, i64::from(ACCOUNTS) * 1000, "money appeared or vanished");
    }
}

async fn write_entries(
    url: &str,
    stop: &AtomicBool,
    acknowledged: &AtomicU64,
    outcome: &mut Outcome,
) -> Result<(), tokio_postgres::Error> {
    let mut connection = Cluster::connect(url).await?;
    while !stop.load(Ordering::SeqCst) {
        write_entry(&mut connection, outcome).await?;
        acknowledged.fetch_add(1, Ordering::SeqCst);
    }
    Ok(())
}

async fn persist(
    urls: &[String],
    delay: Duration,
    stop: &AtomicBool,
    acknowledged: &AtomicU64,
    outcome: &mut Outcome,
) {
    for url in urls
        .iter()
        .cycle()
        .skip(outcome.client as usize)
        .take_while(|_| !stop.load(Ordering::SeqCst))
    {
        if let Ok(Ok(mut connection)) = timeout(SILENCE_MAX, Cluster::connect(url)).await {
            while !stop.load(Ordering::SeqCst)
                && matches!(
                    timeout(SILENCE_MAX, write_entry(&mut connection, outcome)).await,
                    Ok(Ok(()))
                )
            {
                acknowledged.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(delay).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn write_entry(
    connection: &mut Client,
    outcome: &mut Outcome,
) -> Result<(), tokio_postgres::Error> {
    let number = outcome.acknowledged + 1;
    // Lower account first: clients never wait for each other in a circle.
    let from = (outcome.client * 7 + number as i32 * 13) % (ACCOUNTS - 1) + 1;
    let transaction = connection.transaction().await?;
    transaction.execute("UPDATE account SET balance = balance - 1 WHERE id = $1", &[&from]).await?;
    transaction
        .execute("UPDATE account SET balance = balance + 1 WHERE id = $1", &[&(from + 1)])
        .await?;

    let insert = "INSERT INTO entry VALUES ($1, $2, repeat('x', 100)) ON CONFLICT DO NOTHING";
    let is_new = transaction.execute(insert, &[&outcome.client, &number]).await? == 1;
    assert!(
        is_new || outcome.in_doubt,
        "client {} finds its number {number}, which it has never committed",
        outcome.client
    );

    outcome.in_doubt = true;
    transaction.commit().await?;
    (outcome.acknowledged, outcome.in_doubt) = (number, false);
    Ok(())
}
