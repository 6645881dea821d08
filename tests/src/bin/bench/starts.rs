//! How long a user waits when starting an endpoint or making a branch.

use std::time::{Duration, Instant};

use futures::StreamExt as _;
use harness::{Cluster, SlowStore, eventually};

use crate::api::Api;
use crate::floor::small_file_floor;
use crate::growth::create_tables;
use crate::servers::Servers;
use crate::stock::Stock;
use crate::table::{Bench, Goal, Work};
use crate::{median, milliseconds};

/// From the request to start until `SELECT 1` is answered: with an empty database, and with many
/// tables.
pub fn endpoints(bench: &Bench) {
    let Servers { cluster, url, stock, .. } = &Servers::start();
    let api = Api::of(cluster);
    let stop = || bench.block_on(api.post("/v1/endpoints/main/stop"));

    let varve_start = || {
        let start = Instant::now();
        bench.block_on(api.post("/v1/endpoints/main/start"));
        bench.block_on(first_answer(url));
        milliseconds(start.elapsed())
    };
    let varve = |_| {
        stop();
        bench.measure(varve_start)
    };

    let stock = |_| restart_stock(bench, stock);

    let work = |name: &str, goal| Work {
        name: name.into(),
        unit: "ms",
        peer: "stock, without tables",
        goal: Goal::AtMost(goal),
    };
    bench.compare(work("stopped endpoint to first SELECT", 80.0), varve, stock);

    let step = 9 * bench.size.samples;
    let after_creating = |round| {
        bench.block_on(create_tables(url, round * step..(round + 1) * step));
        stop();
        bench.measure_at_once(varve_start)
    };

    bench.compare(
        work(&format!("the same right after {step} more tables were made"), 1000.0),
        after_creating,
        stock,
    );
    bench.compare(
        work(&format!("the same with {} tables at rest", bench.size.rounds * step), 300.0),
        varve,
        stock,
    );
}

/// The milliseconds from the start of stock Postgres to its first answer.
pub fn restart_stock(bench: &Bench, stock: &Stock) -> f64 {
    stock.stop("fast");
    bench.measure(|| {
        let start = Instant::now();
        stock.begin_start();
        bench.block_on(first_answer(&stock.url));
        milliseconds(start.elapsed())
    })
}

/// How many requests to the object store, one after the other, a start waits for besides those of
/// the catalog: how much longer it takes when each of them is delayed, divided by that delay.
pub fn requests(bench: &Bench) {
    const DELAY: Duration = Duration::from_millis(500);
    let store = SlowStore::start();
    let cluster = &store.cluster;
    let api = Api::of(cluster);
    let url = cluster.url("main");

    let start = |is_cold, delay| {
        store.put_to_sleep();
        if is_cold {
            std::fs::remove_dir_all(cluster.seal_of_main()).expect("a seal");
            std::fs::remove_dir_all(cluster.dir.join("pageserver/data/layers")).expect("copies");
            // Repeated crashes would be reported, and delay its next start.
            cluster.varve(&["down", "pageserver"]);
            std::fs::remove_file(cluster.dir.join("run/pageserver.stopped")).expect("a mark");
            eventually("the pageserver is back", || cluster.problems() == "[]");
        }

        bench.await_quiet();
        store.delay(delay);
        let start = Instant::now();
        bench.block_on(api.post("/v1/endpoints/main/start"));
        bench.block_on(first_answer(&url));
        store.delay(Duration::ZERO);
        start.elapsed().as_secs_f64()
    };

    for (name, is_cold, goal) in [("warm", false, 0.0), ("cold", true, 4.0)] {
        let rounds = |_| {
            let longer = start(is_cold, DELAY) - start(is_cold, Duration::ZERO);
            (longer / DELAY.as_secs_f64()).round().abs()
        };
        let name = format!("waits of a {name} start for the object store");
        bench.state(name, "rounds", Goal::AtMost(goal), rounds);
    }
}

async fn first_answer(url: &str) {
    let deadline = Instant::now() + harness::TIMEOUT;
    loop {
        match Cluster::connect(url).await {
            Ok(client) => return client.batch_execute("SELECT 1").await.expect("an answer"),
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Branches of main, each right after a commit: the first ones, and those around the 10,000th.
pub fn branches(bench: &Bench) {
    let cluster = Cluster::start(&[]);
    let api = Api::of(&cluster);
    let client = bench.block_on(Cluster::connect(&cluster.url("main"))).expect("a connection");
    bench
        .block_on(client.batch_execute("CREATE TABLE counter AS SELECT 0 AS branches"))
        .expect("a table");

    let create = |number: usize| {
        bench
            .block_on(client.batch_execute(&format!("UPDATE counter SET branches = {number}")))
            .expect("a commit");
        bench.block_on(api.create_branch(&format!("b{number}")))
    };

    let each_round = bench.size.samples.div_ceil(100);
    let many = 5 * bench.size.samples;
    let compare = |name: String, first: usize| {
        let numbers = |round| first + round * each_round..first + (round + 1) * each_round;
        bench.compare(
            Work { name, unit: "ms", peer: "a durable small file", goal: Goal::AtMost(4.0) },
            |round| milliseconds(bench.measure(|| median(numbers(round).map(create).collect()))),
            |_| milliseconds(bench.measure(|| small_file_floor(&cluster.dir, each_round))),
        );
    };
    compare("a branch through the API".into(), 0);

    // The branches in between are made concurrently and share a position. One commit for each would
    // take longer than all the rest.
    let others = futures::stream::iter(bench.size.rounds * each_round..many);
    let api = &api;
    bench.block_on(others.for_each_concurrent(8, |number| async move {
        _ = api.create_branch(&format!("b{number}")).await
    }));
    compare(format!("the same after {many} others"), many);
}
