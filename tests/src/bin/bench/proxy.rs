//! What the proxy costs, and how long a client waits for an endpoint that sleeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{LocalBoxFuture, join_all};
use futures::{FutureExt as _, StreamExt as _};
use harness::{Cluster, Way, eventually, tls_connector, tool_with_tls};
use tokio_postgres::{Client, NoTls};
use tokio_rustls::TlsConnector;

use crate::servers::Servers;
use crate::starts::restart_stock;
use crate::table::{Bench, Goal, Work};
use crate::{cpu, microseconds, milliseconds, pgbench};

/// The CPU time of the proxy's process for a query, and what idle clients take of it.
pub fn clients(bench: &Bench) {
    let Servers { cluster, stock, .. } = &Servers::start();
    let way = cluster.way("main");
    let pgbouncer = stock.start_pgbouncer();
    let pid = cluster.json(&["status"])["proxies"][0]["pid"].as_u64().expect("a proxy") as u32;
    let script = cluster.dir.with_file_name("select.sql");
    std::fs::write(&script, "SELECT 1").expect("a script");

    for (mode, words) in [("disable", "without TLS"), ("require", "with TLS")] {
        for clients in [1, 16] {
            let queries = 25 * bench.size.samples as u32 / clients;
            let cost = |url: &str, pid| {
                let mut pgbench = tool_with_tls("pgbench");
                pgbench.args(["-nMprepared", &format!("-c{clients}"), &format!("-t{queries}")]);
                pgbench.arg("-f").arg(&script).arg(format!("{url}&sslmode={mode}"));
                bench.measure(|| {
                    let before = cpu::time_of(pid);
                    let output = pgbench.output().expect("pgbench runs");
                    assert!(output.status.success(), "{output:?}");
                    microseconds(cpu::time_of(pid).saturating_sub(before) / (queries * clients))
                })
            };
            let name =
                pgbench::with_clients(&format!("the proxy's CPU for a query {words}"), clients);
            bench.compare(
                Work { name, unit: "µs", peer: "PgBouncer's", goal: Goal::RatioAtMost(1.0) },
                |_| cost(&way.0, pid),
                |_| cost(&pgbouncer.url, pgbouncer.process.id()),
            );
        }
    }
    idle_clients(bench, cluster, pid);
}

/// They come through the pooler, since Postgres would need a process for each.
fn idle_clients(bench: &Bench, cluster: &Cluster, pid: u32) {
    harness::allow_many_files();
    let count = 5 * bench.size.samples / 2;
    let way = Way(cluster.varve(&["connection-string", "--pooled"])).plain();
    let connector = tls_connector(&cluster.authority_file(), "postgresql");

    let before = resident_kib(pid);
    let connecting = futures::stream::repeat_with(|| connect_with_tls(&way, &connector));
    let clients: Vec<Client> = bench.block_on(connecting.take(count).buffered(8).collect());
    let each = (resident_kib(pid) - before) / count as f64;
    let name = format!("the proxy's memory for each of {count} idle clients with TLS");
    bench.state(name, "KiB", Goal::AtMost(50.0), |_| each);

    bench.state("its CPU meanwhile".into(), "% of a core", Goal::AtMost(1.0), |_| {
        let before = cpu::time_of(pid);
        let length = Duration::from_secs(bench.size.seconds.into());
        std::thread::sleep(length);
        100.0 * cpu::time_of(pid).saturating_sub(before).div_duration_f64(length)
    });
    for client in &clients {
        bench.block_on(client.batch_execute("SELECT")).expect("the session has lasted");
    }
    assert_eq!(cluster.problems(), "[]");
}

pub fn resident_kib(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    // A process that has ended has no such line.
    line.map_or(0.0, |line| line.trim_end_matches("kB").trim().parse().expect("a figure"))
}

/// As libpq does with `sslnegotiation=direct`.
async fn connect_with_tls(way: &Way, connector: &TlsConnector) -> Client {
    let socket = tokio::net::TcpStream::connect(way.address()).await.expect("a connection");
    socket.set_nodelay(true).expect("a connection");
    let stream = connector.connect("localhost".try_into().expect("a name"), socket).await;
    let config: tokio_postgres::Config = way.0.parse().expect("a connection string");
    let (client, connection) =
        config.connect_raw(stream.expect("TLS"), NoTls).await.expect("a session");
    tokio::spawn(connection);
    client
}

/// A query over HTTP beside one on an open connection, both through the proxy and without TLS.
pub fn queries_over_http(bench: &Bench) {
    let cluster = Cluster::start(&[]);
    let way = cluster.way("main");
    let count = 5 * bench.size.samples as u32;
    let time = |ask: &dyn Fn() -> LocalBoxFuture<'static, ()>| {
        bench.measure(|| {
            // The proxy has closed its session during the wait for a quiet machine.
            bench.block_on(ask());
            let start = Instant::now();
            bench.block_on(futures::stream::iter(0..count).for_each(|_| ask()));
            microseconds(start.elapsed() / count)
        })
    };

    let session = Arc::new(bench.block_on(way.connect()).expect("a connection"));
    let on_the_connection = || {
        let session = session.clone();
        async move { drop(session.query_typed("SELECT 1", &[]).await.expect("a row")) }
            .boxed_local()
    };
    let request = reqwest::Client::new()
        .post(format!("http://{}/sql", way.address()))
        .header("Neon-Connection-String", &way.0)
        .body(r#"{"query": "SELECT 1"}"#);
    let over_http = || {
        let sending = request.try_clone().expect("a plain body").send();
        async move {
            let answer = sending.await.and_then(reqwest::Response::error_for_status);
            answer.expect("an answer").bytes().await.expect("a row");
        }
        .boxed_local()
    };
    let name = "a query over HTTP".into();
    let peer = "on an open connection";
    bench.compare(
        Work { name, unit: "µs", peer, goal: Goal::RatioAtMost(4.0) },
        |_| time(&over_http),
        |_| time(&on_the_connection),
    );
}

/// From connecting until the first row, for one sleeper and for many.
pub fn wakes(bench: &Bench) {
    let Servers { cluster, stock, .. } = &Servers::start();
    cluster.varve(&["project", "create", "shop", "--sleep-after", "2s"]);
    let count = (bench.size.samples / 40).max(2);
    let branches = Vec::from_iter((0..count).map(|number| format!("shop:b{number}")));
    let ways = Vec::from_iter(branches.iter().map(|branch| {
        cluster.varve(&["branch", "create", branch]);
        cluster.way(branch)
    }));

    let ask = async |way: &Way| {
        let client = way.connect().await.expect("a connection");
        client.batch_execute("SELECT 1").await.expect("an answer");
    };
    let wake = |groups: &[&[Way]]| {
        let sleep_after = |time| cluster.varve(&["project", "set", "shop", "--sleep-after", time]);
        sleep_after("2s");
        eventually("all sleep", || {
            std::thread::sleep(Duration::from_millis(200));
            !cluster
                .json(&["endpoint", "list", "--project", "shop"])
                .to_string()
                .contains("running")
        });
        // Otherwise the first ones would stop again while the last ones start.
        sleep_after("1h");
        bench.measure(|| {
            let start = Instant::now();
            for group in groups {
                bench.block_on(join_all(group.iter().map(ask)));
            }
            milliseconds(start.elapsed())
        })
    };
    ways.iter().for_each(|way| bench.block_on(ask(way)));

    let work =
        |name: String, peer, ratio| Work { name, unit: "ms", peer, goal: Goal::RatioAtMost(ratio) };
    bench.compare(
        work("sleeping endpoint to first row".into(), "a start of stock", 3.0),
        |_| wake(&[&ways[..1]]),
        |_| restart_stock(bench, stock),
    );
    bench.compare(
        work(format!("{count} of them at once"), "the same in turn", 1.0),
        |_| wake(&[&ways]),
        |_| wake(&Vec::from_iter(ways.chunks(1))),
    );
}
