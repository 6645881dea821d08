//! Reads on a host with empty disks, from an object store that is as far away as S3.

use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bucket::Bucket as _;
use futures::StreamExt as _;
use harness::{Cluster, Distance, FarStore, Hosts, isolate, postgres_tool, query};

use crate::milliseconds;
use crate::oltp::{CLIENTS, Mix, Tables, Timings};
use crate::table::{Bench, Goal, Work};

const SCAN: &str = "SELECT max(pad) FROM t0; SELECT max(pad) FROM t1";
const SMALL_GETS: &str = "small GETs";
/// Other kinds of work, each on a table of its own.
const STATEMENTS: [(&str, &str); 4] = [
    (
        "a range of a fifth of a table, through its index",
        "SET enable_seqscan = off; SET enable_bitmapscan = off; \
        SELECT max(pad) FROM t2 WHERE id < (SELECT max(id) / 5 FROM t2)",
    ),
    (
        "a join of 300 scattered rows",
        "SELECT max(b.pad) FROM t3 a JOIN t3 b ON b.id = a.k WHERE a.id <= 300",
    ),
    ("an index build", "CREATE INDEX extra ON t4 (k, id); DROP INDEX extra"),
    ("VACUUM of a table", "VACUUM (DISABLE_PAGE_SKIPPING) t5"),
];

/// A cluster with the tables.
struct Site<'a> {
    bench: &'a Bench,
    cluster: Cluster,
    store: FarStore,
    url: String,
    tables: Tables,
    /// The length of one run, in seconds.
    minute: f64,
    /// The size of the database.
    mib: u32,
    /// Small GETs a second for 8 plain clients, and MB a second for 16.
    small_gets: f64,
    bandwidth: f64,
}

fn sizes(is_tiny: bool) -> (Tables, f64) {
    if is_tiny { (Tables(1000), 0.3) } else { (Tables(1_000_000), 60.0) }
}

/// Fills the tables, and changes a tenth of their rows at random.
fn prepare(bench: &Bench, tables: Tables, url: &str) {
    tables.load(url);
    bench.block_on(tables.run(url, Mix::Writes, f64::INFINITY, tables.0 as usize / 5));
}

pub fn reads(bench: &Bench, is_tiny: bool) {
    let store =
        FarStore::start("127.0.0.1", if is_tiny { Distance::default() } else { Distance::S3 });
    let cluster = store.start_cluster(&[]);
    let url = cluster.url("main");
    let (small_gets, bandwidth) = bench.measure(|| bench.block_on(limits(&store, is_tiny)));
    let (tables, minute) = sizes(is_tiny);
    prepare(bench, tables, &url);
    let mib = query(&url, "SELECT pg_database_size('postgres') >> 20").parse().expect("a size");

    bench.begin_cost_table(&format!("A far store, and {mib} MiB of pages"));
    let site = Site { bench, cluster, store, url, tables, minute, mib, small_gets, bandwidth };
    site.with_large_caches();
    site.with_a_third();
    if !is_tiny {
        site.other_work();
    }
}

/// What plain clients get from the store.
async fn limits(store: &FarStore, is_tiny: bool) -> (f64, f64) {
    let client = store.client("plain");
    let object = Vec::from_iter((0..1 << 20).flat_map(|_| rand::random::<u64>().to_le_bytes()));
    client.put_if_absent("object", object.into()).await.expect("an object");
    let rate = async |count: usize, at_once, len| {
        let count = if is_tiny { 1 } else { count };
        let start = Instant::now();
        let get = async |_| drop(client.get_range("object", 0..len).await.expect("a range"));
        futures::stream::iter(0..count).for_each_concurrent(at_once, get).await;
        count as f64 / start.elapsed().as_secs_f64()
    };
    (rate(800, CLIENTS, 32 << 10).await, rate(128, 16, 8 << 20).await * 8.39)
}

impl Site<'_> {
    fn with_large_caches(&self) {
        let minute = self.minute;
        let warm =
            self.bench.measure(|| self.run(Mix::Selects, minute / 6.0)).rate(0.0, minute / 6.0);

        let up = self.restart(10 * self.mib);
        let timings = self.run(Mix::Selects, minute / 2.0);
        let cost = self.store.take_counts();
        let first = timings.rate(0.0, minute / 12.0);
        self.row(
            "selects in the first 5 s",
            "1/s",
            first,
            (SMALL_GETS, self.small_gets),
            Goal::RatioAtLeast(0.5),
            None,
        );
        let download = ("a plain download", f64::from(self.mib) * 1.049 / self.bandwidth);
        let ready = up + timings.reaches(0.8 * warm);
        self.row(
            "from the start until 80 % of the warm rate",
            "s",
            ready,
            download,
            Goal::RatioAtMost(10.0),
            Some(cost),
        );
        self.row("of that, `varve up`", "s", up, ("", 1.0), Goal::None, None);
        let objects = self.bench.block_on(self.store.client("far").sizes("")).expect("a listing");
        let layers = objects.iter().filter(|(key, _)| key.contains("/layers/"));
        let stored = ("all layers", layers.map(|(_, bytes)| *bytes as f64 / 1e6).sum());
        self.row(
            "fetched by warming and copying",
            "MB",
            cost.1 as f64 / 1e6,
            stored,
            Goal::RatioAtMost(1.3),
            None,
        );

        self.scan("a scan, the cache fits", 10 * self.mib);

        self.restart(self.mib);
        let last = self.run_without_kernel(Mix::Selects).rate(minute * 5.0 / 6.0, minute);
        let name = "selects after a minute, a cache as large as the data";
        self.row(
            name,
            "1/s",
            last,
            ("the warm rate", warm),
            Goal::RatioAtLeast(0.3),
            Some(self.store.take_counts()),
        );
    }

    fn with_a_third(&self) {
        let minute = self.minute;
        let gets = (SMALL_GETS, self.small_gets);
        self.restart(self.mib / 3);
        let last = self.run_without_kernel(Mix::Selects).rate(minute * 5.0 / 6.0, minute);
        self.row(
            "selects, a cache of a third",
            "1/s",
            last,
            gets,
            Goal::RatioAtLeast(1.4),
            Some(self.store.take_counts()),
        );

        self.store.set_distance(Distance { slow_one_in: Some(100), ..Distance::S3 });
        let misses = self.run_without_kernel(Mix::Selects).slower_than(Distance::S3.delay);
        self.store.set_distance(Distance::S3);
        let (requests, bytes) = self.store.take_counts();
        let each = |sum: u64| sum as f64 / misses.len().max(1) as f64;
        self.row(
            "a select that misses in the next minute",
            "requests",
            each(requests),
            ("", 1.0),
            Goal::AtMost(2.5),
            Some((requests, bytes)),
        );
        self.row("the same", "KiB", each(bytes >> 10), ("", 1.0), Goal::AtMost(256.0), None);
        let slow = milliseconds(misses.get(misses.len() * 99 / 100).copied().unwrap_or_default());
        let ordinary = ("a small GET", 1e3 * CLIENTS as f64 / self.small_gets);
        self.row(
            "its 99th percentile, if one request in 100 takes 1 s",
            "ms",
            slow,
            ordinary,
            Goal::RatioAtMost(8.0),
            None,
        );

        self.scan("a scan, a cache of a third", self.mib / 3);

        self.restart(self.mib / 3);
        let last = self.run_without_kernel(Mix::ReadsAndWrites).rate(minute / 2.0, minute);
        self.row(
            "reads and writes, a cache of a third",
            "tps",
            last,
            gets,
            Goal::RatioAtLeast(0.05),
            Some(self.store.take_counts()),
        );
    }

    /// These rows begin with the cache of a third as the work before has left it.
    fn other_work(&self) {
        let last = self.run_without_kernel(Mix::SkewedSelects).rate(50.0, 60.0);
        self.row(
            "then skewed selects",
            "1/s",
            last,
            (SMALL_GETS, self.small_gets),
            Goal::None,
            Some(self.store.take_counts()),
        );
        for (name, sql) in STATEMENTS {
            self.bench.await_quiet();
            self.store.take_counts();
            let first = self.time(sql);
            let cost = self.store.take_counts();
            self.row(name, "s", first, ("once more", self.time(sql)), Goal::None, Some(cost));
        }
    }

    fn scan(&self, name: &str, cache_mib: u32) {
        let bytes = query(&self.url, "SELECT pg_relation_size('t0') + pg_relation_size('t1')");
        self.restart(cache_mib);
        let rate = bytes.parse::<f64>().expect("a size") / 1e6 / self.time(SCAN);
        self.row(
            name,
            "MB/s",
            rate,
            ("the bandwidth", self.bandwidth),
            Goal::RatioAtLeast(0.35),
            Some(self.store.take_counts()),
        );
    }

    fn time(&self, sql: &str) -> f64 {
        self.bench.measure_at_once(|| {
            let start = Instant::now();
            postgres_tool("psql", &["-X", "-c", sql, &self.url]);
            start.elapsed().as_secs_f64()
        })
    }

    /// Starts the cluster again on empty disks. Returns the seconds that `varve up` has taken.
    fn restart(&self, cache_mib: u32) -> f64 {
        self.cluster.stop_and_empty_caches();
        self.cluster.limit_caches(cache_mib.max(16));
        self.bench.await_quiet();
        self.store.take_counts();
        let start = Instant::now();
        self.cluster.varve(&["up"]);
        start.elapsed().as_secs_f64()
    }

    fn run(&self, mix: Mix, seconds: f64) -> Timings {
        self.bench.block_on(self.tables.run(&self.url, mix, seconds, usize::MAX))
    }

    /// Runs for a minute.
    fn run_without_kernel(&self, mix: Mix) -> Timings {
        without_kernel(&self.cluster.process("endpoint-main"), || self.run(mix, self.minute))
    }

    fn row(
        &self,
        name: &str,
        unit: &'static str,
        figure: f64,
        (peer, beside): (&'static str, f64),
        goal: Goal,
        cost: Option<(u64, u64)>,
    ) {
        self.bench.add_with_cost(
            &Work { name: name.into(), unit, peer, goal },
            (figure, beside),
            cost,
        );
    }
}

/// The host with the endpoint and the pageserver is lost under load.
///
/// This thread stays in a network of its own afterwards.
pub fn failover(bench: &Bench, is_tiny: bool) {
    isolate().unwrap_or_else(|reason| panic!("this part needs a network of its own: {reason}"));
    let mut hosts = Hosts::start_with_far_store(3);
    let victim = hosts.host_of("pageserver");
    bench.block_on(hosts.gather_on(victim));
    let url = hosts.url(victim % 3 + 1);
    let (tables, minute) = sizes(is_tiny);
    prepare(bench, tables, &url);

    let run = || bench.block_on(tables.run(&url, Mix::ReadsAndWrites, minute, usize::MAX));
    let before = run().rate(minute / 2.0, minute);
    let killing = Instant::now();
    hosts.kill(victim);
    let killed = killing.elapsed().as_secs_f64();
    let timings = run();

    bench.begin_cost_table("Three hosts and a far store");
    let first = timings.0.first().map_or(f64::INFINITY, |(end, _)| end.as_secs_f64());
    for (name, seconds, goal) in [
        ("from the loss of endpoint and pageserver to a commit".into(), first, Goal::None),
        (
            format!("to 80 % of the former {before:.0} tps"),
            timings.reaches(0.8 * before),
            Goal::AtMost(15.0),
        ),
    ] {
        bench.add_with_cost(
            &Work { name, unit: "s", peer: "", goal },
            (killed + seconds, 1.0),
            None,
        );
    }
}

/// Does `work` while the kernel drops its copies of the pages of the endpoint with this `process`
/// every two seconds, so that it does not keep what the cache has evicted.
fn without_kernel<T>(process: &serde_json::Value, work: impl FnOnce() -> T) -> T {
    let dir = Path::new(process["local_dir"].as_str().expect("a directory")).join("data/base/5");
    std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_secs(2)) == Err(mpsc::RecvTimeoutError::Timeout)
            {
                let entries = std::fs::read_dir(&dir).expect("a database").flatten();
                for file in entries.flat_map(|entry| std::fs::File::open(entry.path())) {
                    // SAFETY: a plain system call on an open file.
                    unsafe {
                        libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED)
                    };
                }
            }
        });
        work()
    })
}

/// Three hosts whose caches each hold half of the data: first each for itself, and then as one.
pub fn peers(bench: &Bench, is_tiny: bool) {
    const APART: &str = "peer_cache = false\n";
    isolate().unwrap_or_else(|reason| panic!("this part needs a network of its own: {reason}"));
    let mut hosts = Hosts::start_far_with(3, APART);
    let url = hosts.url(1);
    let (tables, minute) = sizes(is_tiny);
    prepare(bench, tables, &url);
    let mib: u32 =
        query(&url, "SELECT pg_database_size('postgres') >> 20").parse().expect("a size");

    let mut measure = |lines: &str| {
        for host in 1..=3 {
            hosts.end(host, libc::SIGTERM);
            let text = std::fs::read_to_string(hosts.config_file(host)).expect("a file");
            let others = text.split_inclusive('\n').filter(|line| !line.contains("cache"));
            let text =
                format!("cache_mib = {}\n{lines}{}", (mib / 2).max(16), String::from_iter(others));
            std::fs::write(hosts.config_file(host), text).expect("a file");
            hosts.boot(host);
            hosts.await_ready();
        }
        let run = || bench.block_on(tables.run(&url, Mix::Selects, minute, usize::MAX));
        bench.block_on(hosts.commit_through(1));
        let status = hosts.status(hosts.host_of("endpoint-main"));
        let mut processes = status["processes"].as_array().into_iter().flatten();
        let process = processes.find(|one| one["id"] == "endpoint-main").expect("an endpoint");
        without_kernel(process, || {
            run();
            hosts.far_store().take_counts();
            let timings = run();
            eprintln!("{}", hosts.varve(1, &["status"]));
            (timings.rate(0.0, minute), timings.0.len(), hosts.far_store().take_counts())
        })
    };
    let (apart, ..) = measure(APART);
    let (rate, count, cost) = measure("");

    bench.begin_cost_table(&format!("Three hosts, a far store, and {mib} MiB of pages"));
    let name = "selects in the second minute, caches of a half each".into();
    let work =
        Work { name, unit: "1/s", peer: "each host for itself", goal: Goal::RatioAtLeast(4.0) };
    bench.add_with_cost(&work, (rate, apart), Some(cost));
    let name = "requests to the store for 1000 selects".into();
    let work = Work { name, unit: "requests", peer: "", goal: Goal::AtMost(20.0) };
    bench.add_with_cost(&work, (1e3 * cost.0 as f64 / count.max(1) as f64, 1.0), None);
}
