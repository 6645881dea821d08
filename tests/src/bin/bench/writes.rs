//! Commits and bulk loads through Postgres.

use std::cell::RefCell;
use std::time::Instant;

use harness::Cluster;

use crate::floor::{quorum_floor, round_trip_floor};
use crate::servers::Servers;
use crate::table::{Bench, Goal, Work};
use crate::{median, microseconds, pgbench};

pub const TABLE: &str = "CREATE TABLE IF NOT EXISTS commits (a int)";
pub const INSERT: &str = "INSERT INTO commits VALUES (1)";

/// The median time of the smallest transaction.
pub fn commit(bench: &Bench, servers: &Servers) {
    let size = bench.size;
    let client = bench.block_on(Cluster::connect(&servers.url)).expect("a connection");
    bench.block_on(client.batch_execute(TABLE)).expect("a table");
    let insert = bench.block_on(client.prepare(INSERT)).expect("a statement");

    let one = |_| {
        let start = Instant::now();
        bench.block_on(client.execute(&insert, &[])).expect("a commit");
        start.elapsed()
    };

    let peer = "the second of three fdatasyncs at once + loopback";
    bench.compare(
        Work {
            name: "one INSERT and its commit".into(),
            unit: "µs",
            peer,
            goal: Goal::RatioAtMost(1.6),
        },
        |_| microseconds(bench.measure(|| median((0..size.samples).map(one).collect()))),
        |_| {
            microseconds(bench.measure(|| {
                quorum_floor(&servers.cluster.dir, size) + round_trip_floor(64, 64, size)
            }))
        },
    );
}

/// The same transaction from many clients, against a server that keeps one copy only.
pub fn insert(bench: &Bench, servers: &Servers) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, INSERT).expect("a script");
    for url in servers.urls() {
        harness::query(url, TABLE);
    }

    let seconds = bench.size.seconds;
    let script = ["-f", &file.path().to_string_lossy()];
    for (clients, ratio) in [(1, 0.6), (4, 0.75), (16, 0.8), (64, 0.9)] {
        let name = pgbench::with_clients("INSERT only", clients);
        let peer = "stock, no standby";
        let goal = Goal::RatioAtLeast(ratio);
        let run = |url| bench.measure(|| pgbench::rate(url, seconds, clients, &script));
        let work = Work { name, unit: "tps", peer, goal };
        bench.compare(work, |_| run(&servers.url), |_| run(&servers.stock.url));
    }
}

/// `pgbench -i`, into new servers each time. Returns the last ones.
pub fn load(bench: &Bench, scale: u32) -> Servers {
    let time = |url: &str| {
        bench.measure(|| {
            let start = Instant::now();
            pgbench::load(url, scale);
            start.elapsed().as_secs_f64()
        })
    };

    let servers = RefCell::new(None);
    bench.compare(
        Work {
            name: format!("`pgbench -i -s {scale}`"),
            unit: "s",
            peer: "stock, no standby",
            goal: Goal::RatioAtMost(1.2),
        },
        |_| {
            drop(servers.take());
            time(&Servers::any(&mut servers.borrow_mut()).url)
        },
        |_| time(&Servers::any(&mut servers.borrow_mut()).stock.url),
    );
    Servers { scale, ..servers.into_inner().expect("a round") }
}
