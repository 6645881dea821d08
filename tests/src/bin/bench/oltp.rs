//! Tables and transactions of the shape that sysbench has made customary, with a client that keeps
//! the time of each transaction.

use std::time::{Duration, Instant};

use futures::future::join_all;
use harness::{Cluster, postgres_tool};
use rand::random_range;
use tokio_postgres::{Client, Error, Statement};

pub const CLIENTS: usize = 8;
const TABLES: usize = 6;
/// About this many random digits, which hardly compress.
const C: &str = "rpad(concat(random(), random(), random(), random(), random(), random()), 120)";
const PAD: &str = "rpad(concat(random(), random(), random()), 60)";

/// What the clients do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mix {
    /// One row by its key. All keys are equally likely.
    Selects,
    /// The same, and nine of ten go to a hundredth of the rows, which lie all over their table.
    SkewedSelects,
    /// Two updates, and a row that is deleted and inserted again.
    Writes,
    /// Ten rows by their keys, four ranges of a hundred, and those writes.
    ReadsAndWrites,
}

/// When each transaction has ended, and how long it has taken.
pub struct Timings(pub Vec<(Duration, Duration)>);

impl Timings {
    /// Transactions a second, between these seconds.
    pub fn rate(&self, from: f64, to: f64) -> f64 {
        let before = |time| self.0.partition_point(|(end, _)| end.as_secs_f64() < time);
        (before(to) - before(from)) as f64 / (to - from)
    }

    /// The end of the first second from which on `rate` holds for five seconds.
    pub fn reaches(&self, rate: f64) -> f64 {
        let holds = |at: &f64| self.rate(*at, at + 1.0).min(self.rate(*at, at + 5.0)) > rate;
        (0..600).map(f64::from).find(holds).map_or(f64::INFINITY, |at| at + 1.0)
    }

    /// The times of those that took at least `least`, the shortest first.
    pub fn slower_than(&self, least: Duration) -> Vec<Duration> {
        let mut times =
            Vec::from_iter(self.0.iter().map(|(_, time)| *time).filter(|time| *time >= least));
        times.sort_unstable();
        times
    }
}

/// The tables `t0` to `t5`, each with this many rows.
#[derive(Clone, Copy)]
pub struct Tables(pub i32);

impl Tables {
    pub fn load(self, url: &str) {
        let rows = self.0;
        for table in 0..TABLES {
            let sql = format!(
                "CREATE TABLE t{table} (id int PRIMARY KEY, k int, c char(120), pad char(60));
                 INSERT INTO t{table} SELECT id, random() * {rows}, {C}, {PAD}
                     FROM generate_series(1, {rows}) id;
                 CREATE INDEX ON t{table} (k)"
            );
            postgres_tool("psql", &["-X", "-c", &sql, url]);
        }
        postgres_tool("psql", &["-X", "-c", "VACUUM ANALYZE", "-c", "CHECKPOINT", url]);
    }

    /// Runs the clients for so many `seconds`, or until they have made `count` transactions. A
    /// client that cannot connect tries again.
    pub async fn run(self, url: &str, mix: Mix, seconds: f64, count: usize) -> Timings {
        let began = Instant::now();
        let client = async |_| {
            let session = loop {
                match Session::open(url).await {
                    Ok(session) => break session,
                    Err(error) => assert!(began.elapsed() < harness::TIMEOUT, "{error}"),
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            let mut timings = Vec::new();
            while began.elapsed().as_secs_f64() < seconds && timings.len() < count / CLIENTS {
                let start = Instant::now();
                session.transact(mix, self.0).await.expect("a transaction");
                timings.push((began.elapsed(), start.elapsed()));
            }
            timings
        };
        let mut all = join_all((0..CLIENTS).map(client)).await.concat();
        all.sort_unstable();
        Timings(all)
    }
}

struct Session {
    client: Client,
    /// For each table: the select, the range, and the four writes.
    statements: Vec<Vec<Statement>>,
}

impl Session {
    async fn open(url: &str) -> Result<Session, Error> {
        let client = Cluster::connect(url).await?;
        let mut statements = vec![Vec::new(); TABLES];
        for (table, prepared) in statements.iter_mut().enumerate() {
            for sql in [
                format!("SELECT c FROM t{table} WHERE id = $1"),
                format!("SELECT c FROM t{table} WHERE id BETWEEN $1 AND $1 + 99"),
                format!("UPDATE t{table} SET k = k + 1 WHERE id = $1"),
                format!("UPDATE t{table} SET c = {C} WHERE id = $1"),
                format!("DELETE FROM t{table} WHERE id = $1"),
                format!("INSERT INTO t{table} VALUES ($1, $1, {C}, {PAD}) ON CONFLICT DO NOTHING"),
            ] {
                prepared.push(client.prepare(&sql).await?);
            }
        }
        Ok(Session { client, statements })
    }

    async fn transact(&self, mix: Mix, rows: i32) -> Result<(), Error> {
        let statements = &self.statements[random_range(0..TABLES)];
        let run =
            async |number: usize, id: i32| self.client.execute(&statements[number], &[&id]).await;
        let any = || random_range(1..=rows);
        if let Mix::Selects | Mix::SkewedSelects = mix {
            let is_hot = mix == Mix::SkewedSelects && rand::random_ratio(9, 10);
            let id = if is_hot { (any() - 1) / 1000 * 1000 + random_range(1..=10) } else { any() };
            assert_eq!(run(0, id).await?, 1, "row {id}");
            return Ok(());
        }

        self.client.batch_execute("BEGIN").await?;
        if mix == Mix::ReadsAndWrites {
            for read in 0..14 {
                run(usize::from(read >= 10), any()).await?;
            }
        }
        // Rows are locked in order, so that there is no deadlock.
        let mut ids = [any(), any(), any()];
        ids.sort_unstable();
        for (number, id) in (2..).zip([ids[0], ids[1], ids[2], ids[2]]) {
            run(number, id).await?;
        }
        self.client.batch_execute("COMMIT").await
    }
}
