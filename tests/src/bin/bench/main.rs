//! Benchmarks against stock Postgres and against the machine itself, in one run: `cargo xtask bench`.
//!
//! Absolute figures change with the machine and with what else runs there; the ratios count. Every part prints what it compared. `--tiny`
//! runs everything for an instant, so that a test can show that the benchmarks still work. Names of parts (`latency`, `safekeeper`,
//! `catch-up`, `timelines`, `pageserver`, `throughput`) run only those. `relations` and `branches` take long at their full size, and run
//! only if they are named, or with `--tiny`.

mod api;
mod floor;
mod growth;
mod in_process;
mod node;
mod pageserver;
mod safekeeper;
mod timelines;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::Api;
use floor::{fdatasync_floor, quorum_floor, round_trip_floor};
use harness::{Cluster, as_postgres, postgres_tool};

/// How much is measured.
#[derive(Clone, Copy)]
struct Size {
    /// Measurements of one latency. Amounts of data follow from it, too.
    samples: usize,
    /// Length of one run of pgbench.
    seconds: u32,
    /// pgbench's scale factor.
    scale: u32,
}

const REAL: Size = Size { samples: 2000, seconds: 10, scale: 20 };
const TINY: Size = Size { samples: 10, seconds: 1, scale: 1 };

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let is_tiny = arguments.iter().any(|argument| argument == "--tiny");
    let size = if is_tiny { TINY } else { REAL };
    let parts: Vec<&String> = arguments.iter().filter(|argument| !argument.starts_with('-')).collect();
    let wanted = |part: &str| parts.is_empty() || parts.iter().any(|name| *name == part);
    if wanted("latency") {
        let cluster = Cluster::start(&[]);
        commit_latency(&cluster, size).await;
        starts_and_branches(&cluster, size).await;
    }
    if wanted("safekeeper") {
        tokio::task::block_in_place(|| in_process::run(size));
        safekeeper::run(size).await;
    }
    if wanted("catch-up") {
        safekeeper::catch_up(&Cluster::start(&[]), size).await;
    }
    if wanted("timelines") {
        timelines::idle(size).await;
        timelines::busy(size).await;
    }
    if wanted("pageserver") {
        let cluster = Cluster::start(&[]);
        tpcb(&cluster.url("main"), size, &["-M", "prepared"]);
        pageserver::get_pages(&cluster, size).await;
        pageserver::ingest(&cluster).await;
    }
    if wanted("throughput") {
        throughput(size);
    }
    let may_take_long = is_tiny || !parts.is_empty();
    if wanted("relations") && may_take_long {
        growth::relations(if is_tiny { &[20] } else { &[1000, 10_000, 100_000] }).await;
    }
    if wanted("branches") && may_take_long {
        growth::branches(if is_tiny { &[5] } else { &[100, 1000, 10_000] }, size).await;
    }
}

fn throughput(size: Size) {
    let cluster = Cluster::start(&[]);
    let varve = tpcb(&cluster.url("main"), size, &["-M", "prepared"]);
    let lazy = access_paths(&cluster.url("main"), size);
    drop(cluster);
    let stock = StockWithStandbys::start();
    let stock_tps = tpcb(&stock.url, size, &["-M", "prepared"]);
    drop(stock);
    println!("\nTPC-B, transactions/s: Varve with 3 safekeepers against stock Postgres with 2 synchronous standbys (ANY 1)");
    for ((clients, varve), (_, stock)) in varve.iter().zip(&stock_tps) {
        println!("  {clients:2} clients  {varve:7.0}  {stock:7.0}  ratio {:.2}", varve / stock);
    }

    let cluster = Cluster::start(&["--hydrate", "eager"]);
    let url = cluster.url("main");
    // The first cluster had done the same work before it was measured.
    tpcb(&url, size, &["-M", "prepared"]);
    println!("\nData directory on FUSE against the bare file system, all else equal, transactions/s");
    for ((name, fuse), (_, bare)) in lazy.iter().zip(access_paths(&url, size)) {
        println!("  {name:22} {fuse:7.0}  {bare:7.0}  ratio {:.2}", fuse / bare);
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn microseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

async fn commit_latency(cluster: &Cluster, size: Size) {
    let client = Cluster::connect(&cluster.url("main")).await.expect("a connection");
    client.batch_execute("CREATE TABLE commits (a int)").await.expect("a table");
    let insert = client.prepare("INSERT INTO commits VALUES (1)").await.expect("a statement");
    let mut times = Vec::new();
    for _ in 0..size.samples {
        let start = Instant::now();
        client.execute(&insert, &[]).await.expect("a commit");
        times.push(start.elapsed());
    }
    let sync = fdatasync_floor(&cluster.dir, size);
    let loopback = round_trip_floor(64, 64, size);
    let commit = median(times);
    let quorum = quorum_floor(&cluster.dir, size);
    println!("One INSERT and its commit, median: {:.3} ms", milliseconds(commit));
    println!(
        "  fdatasync {:.3} ms + loopback round trip {:.3} ms: ratio {:.2}",
        milliseconds(sync),
        milliseconds(loopback),
        commit.as_secs_f64() / (sync + loopback).as_secs_f64()
    );
    println!(
        "  fdatasync in three files at once, the second to end {:.3} ms + loopback: ratio {:.2}",
        milliseconds(quorum),
        commit.as_secs_f64() / (quorum + loopback).as_secs_f64()
    );
}

async fn starts_and_branches(cluster: &Cluster, size: Size) {
    let api = Api::of(cluster);
    let mut starts = Vec::new();
    let mut branches = Vec::new();
    for _ in 0..5 {
        api.post("/v1/endpoints/main/stop").await;
        let start = Instant::now();
        api.post("/v1/endpoints/main/start").await;
        let client = Cluster::connect(&cluster.url("main")).await.expect("a connection");
        client.query_one("SELECT 1", &[]).await.expect("a row");
        starts.push(start.elapsed());
    }
    for number in 0..size.samples.min(50) {
        branches.push(api.create_branch(&format!("bench-{number}")).await);
    }
    println!("Stopped endpoint to first SELECT 1, median: {:.0} ms", milliseconds(median(starts)));
    println!("Branch through the API, median: {:.1} ms", milliseconds(median(branches)));
}

/// Transactions per second as pgbench reports them.
fn pgbench(url: &str, size: Size, clients: u32, arguments: &[&str]) -> f64 {
    let clients = clients.to_string();
    let seconds = size.seconds.to_string();
    // On a busy machine a single second can be over before all clients are connected.
    let (limit, length) = if size.seconds > 1 { ("-T", seconds.as_str()) } else { ("-t", "20") };
    let text = postgres_tool("pgbench", &[&["-n", "-c", &clients, "-j", "2", limit, length], arguments, &[url]].concat());
    let line = text.lines().find(|line| line.starts_with("tps = ")).unwrap_or_else(|| panic!("pgbench reports no tps:\n{text}"));
    line.split(' ').nth(2).and_then(|number| number.parse().ok()).expect("a number")
}

fn tpcb(url: &str, size: Size, arguments: &[&str]) -> Vec<(u32, f64)> {
    postgres_tool("pgbench", &["-i", "-q", "-s", &size.scale.to_string(), url]);
    [1, 4, 16].map(|clients| (clients, pgbench(url, size, clients, arguments))).to_vec()
}

fn access_paths(url: &str, size: Size) -> Vec<(&'static str, f64)> {
    vec![
        ("select-only", pgbench(url, size, 4, &["-S", "-M", "prepared"])),
        ("TPC-B", pgbench(url, size, 4, &["-M", "prepared"])),
        ("select-only, reconnect", pgbench(url, size, 4, &["-S", "-C"])),
    ]
}

/// A stock primary with fsync on, and two standbys of which one must have each commit on disk.
struct StockWithStandbys {
    url: String,
    nodes: Vec<PathBuf>,
    _dir: tempfile::TempDir,
}

impl StockWithStandbys {
    fn start() -> StockWithStandbys {
        let dir = tempfile::Builder::new().prefix("varve-stock-").tempdir().expect("a directory");
        std::os::unix::fs::chown(dir.path(), harness::postgres_user(), None).expect("Postgres's directory");
        let port = harness::free_port();
        let at = |name: &str| dir.path().join(name);
        let text = |path: &Path| path.display().to_string();
        let primary = at("primary");
        as_postgres("initdb", &["-U", "postgres", "-A", "trust", "--locale=C", "-E", "UTF8", "-D", &text(&primary)]);
        let settings = format!(
            "port = {port}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = ''\nsynchronous_standby_names = 'ANY 1 (a, b)'\nsynchronous_commit = local\n"
        );
        std::fs::OpenOptions::new()
            .append(true)
            .open(primary.join("postgresql.conf"))
            .and_then(|mut file| file.write_all(settings.as_bytes()))
            .expect("settings");
        let log = |node: &Path| text(&node.with_extension("log"));
        as_postgres("pg_ctl", &["-w", "-D", &text(&primary), "-l", &log(&primary), "start"]);
        let mut nodes = vec![];
        for name in ["a", "b"] {
            let standby = at(name);
            let source = format!("host=127.0.0.1 port={port} user=postgres application_name={name}");
            as_postgres("pg_basebackup", &["-R", "-c", "fast", "-d", &source, "-D", &text(&standby)]);
            let own = format!("-p {}", harness::free_port());
            as_postgres("pg_ctl", &["-w", "-D", &text(&standby), "-l", &log(&standby), "-o", &own, "start"]);
            nodes.push(standby);
        }
        nodes.push(primary);
        let url = format!("postgresql://postgres@127.0.0.1:{port}/postgres");
        postgres_tool("psql", &["-c", "ALTER SYSTEM SET synchronous_commit = on", "-c", "SELECT pg_reload_conf()", &url]);
        StockWithStandbys { url, nodes, _dir: dir }
    }
}

impl Drop for StockWithStandbys {
    fn drop(&mut self) {
        for node in &self.nodes {
            as_postgres("pg_ctl", &["-w", "-m", "immediate", "-D", &node.display().to_string(), "stop"]);
        }
    }
}
