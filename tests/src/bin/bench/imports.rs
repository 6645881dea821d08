//! What an import and its follower cost, beside Postgres's own programs and a stock standby.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::source::Source;
use harness::{Cluster, SlowStore, as_postgres, postgres_tool, query};

use crate::stock::Stock;
use crate::table::{Bench, Goal, Work};
use crate::{cpu, milliseconds, pgbench, proxy};

/// pgbench's scale factor for a gigabyte.
const SCALE_OF_GB: u32 = 67;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

fn loaded_source(scale: u32) -> Source {
    let source = Source::new("shared_buffers = 128MB\nmax_slot_wal_keep_size = 4GB");
    pgbench::load(&source.admin(), scale);
    source.sql("CHECKPOINT");
    source
}

fn seconds_of(bench: &Bench, work: impl FnOnce() -> String) -> f64 {
    bench.measure(|| {
        let start = Instant::now();
        work();
        start.elapsed().as_secs_f64()
    })
}

fn seconds_of_import(bench: &Bench, source: &Source, cluster: &Cluster, project: &str) -> f64 {
    let seconds =
        seconds_of(bench, || cluster.varve(&["import", &source.url(), "--project", project]));
    cluster.varve(&["project", "delete", project, "--now"]);
    seconds
}

/// The highest `figure` while `work` is done.
pub fn peak_during(figure: impl Fn() -> f64 + Sync, work: impl FnOnce()) -> f64 {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sampling = scope.spawn(|| {
            let mut peak = figure();
            while !is_done.load(Ordering::Relaxed) {
                std::thread::sleep(SAMPLE_INTERVAL);
                peak = peak.max(figure());
            }
            peak
        });
        work();
        is_done.store(true, Ordering::Relaxed);
        sampling.join().expect("a thread")
    })
}

/// The copy, and the follower.
pub fn run(bench: &Bench, is_tiny: bool) {
    let source = loaded_source(if is_tiny { 1 } else { SCALE_OF_GB });
    let cluster = Cluster::start(&[]);
    let name = "import of a gigabyte".into();
    bench.compare(
        Work { name, unit: "s", peer: "pg_basebackup", goal: Goal::RatioAtMost(1.5) },
        |round| seconds_of_import(bench, &source, &cluster, &format!("copy-{round}")),
        |_| {
            let url = source.admin();
            let copy = source.path("copy");
            let back_up = || as_postgres("pg_basebackup", &["-d", &url, "-D", &copy, "-c", "fast"]);
            let seconds = seconds_of(bench, back_up);
            std::fs::remove_dir_all(copy).expect("a copy");
            seconds
        },
    );

    cluster.varve(&["import", &source.url(), "--project", "prod", "--follow"]);
    follow(bench, &source, &cluster);
}

/// The follower and a standby get the same WAL at the same time.
fn follow(bench: &Bench, source: &Source, cluster: &Cluster) {
    let _standby = Source::standby_of(&source.admin());
    // Neither server has synced its gigabyte, and the kernel would write those during the load.
    assert!(Command::new("sync").status().expect("sync runs").success());
    source.await_answer("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'", "2");
    let senders = source.sql("SELECT pid FROM pg_stat_replication ORDER BY application_name");
    let senders = Vec::from_iter(senders.lines().map(|pid| pid.parse::<u32>().expect("a pid")));
    let times = || [0, 1].map(|index| cpu::time_of(senders[index]));
    let follower = cluster.process("endpoint-prod%3Amain");
    let lag = || {
        let metrics = harness::metrics_of(&follower);
        harness::metric(&metrics, "varve_compute_follower_lag_milliseconds") as f64
    };

    let run = |_| {
        bench.await_quiet();
        let before = times();
        let seconds = 5 * bench.size.seconds.saturating_sub(1);
        let load = || _ = bench.measure_at_once(|| pgbench::rate(&source.admin(), seconds, 4, &[]));
        let peak = peak_during(lag, load);
        let after = times();
        (peak, [0, 1].map(|index| milliseconds(after[index] - before[index])))
    };
    let runs = Vec::from_iter((0..bench.size.rounds).map(run));

    let name = "the walsender's CPU during pgbench".into();
    let work = Work { name, unit: "ms", peer: "stock standby", goal: Goal::RatioAtMost(1.0) };
    bench.compare(work, |round| runs[round].1[0], |round| runs[round].1[1]);
    let name = "the follower's longest lag then".into();
    bench.state(name, "ms", Goal::AtMost(1000.0), |round| runs[round].0);
}

/// `--dump` beside `pg_dump` and `pg_restore`, with the same jobs and the same compression.
pub fn dump(bench: &Bench, is_tiny: bool) {
    const JOBS: &str = "--jobs=2";
    let source =
        Source::new("shared_buffers = 128MB\nlog_disconnections = on\nlog_line_prefix = '%n '");
    let scale = format!("--scale={}", if is_tiny { 1 } else { SCALE_OF_GB });
    postgres_tool("pgbench", &["-iq", "--partitions=8", &scale, &source.admin()]);
    source.sql("GRANT pg_read_all_data TO mover; CHECKPOINT");
    let cluster = Cluster::start(&[]);
    let stock = Stock::start();
    let url = source.url();
    let archive = source.path("archive");

    let log = || std::fs::read_to_string(source.path("log")).expect("a log");
    let measure = |work: &dyn Fn() -> String| {
        let before = log().len();
        [seconds_of(bench, work), seconds_with_sessions(&log()[before..])]
    };
    let run = |round| {
        let project = format!("copy-{round}");
        let ours =
            measure(&|| cluster.varve(&["import", &url, "--project", &project, "--dump", JOBS]));
        cluster.varve(&["project", "delete", &project, "--now"]);
        let peer = measure(&|| {
            postgres_tool("pg_dump", &["-Fd", "-Z1", JOBS, "-f", &archive, &url]);
            postgres_tool("pg_restore", &["-CO", JOBS, "-d", &stock.url, &archive])
        });
        query(&stock.url, "DROP DATABASE app");
        std::fs::remove_dir_all(&archive).expect("an archive");
        (ours, peer)
    };
    let runs = Vec::from_iter((0..bench.size.rounds).map(run));

    let rows = [
        ("--dump of a gigabyte with two jobs", "pg_dump and pg_restore", 1.3),
        ("the time for which it holds the source", "pg_dump", 1.2),
    ];
    for (index, (name, peer, ratio)) in rows.into_iter().enumerate() {
        let work = Work { name: name.into(), unit: "s", peer, goal: Goal::RatioAtMost(ratio) };
        bench.compare(work, |round| runs[round].0[index], |round| runs[round].1[index]);
    }
}

/// For how long a server has had any session, by these lines of its log.
fn seconds_with_sessions(log: &str) -> f64 {
    let number = |text: &str| text.parse::<f64>().expect("a number");
    let mut sessions = Vec::from_iter(log.lines().filter_map(|line| {
        let length = line.split_once("session time: ")?.1.split(' ').next()?;
        let length = length.split(':').fold(0.0, |sum, part| 60.0 * sum + number(part));
        let end = number(line.split(' ').next()?);
        Some((end - length, end))
    }));
    sessions.sort_by(|one, other| one.0.total_cmp(&other.0));
    let mut counted_until = 0.0_f64;
    let mut seconds = 0.0;
    for (start, end) in sessions {
        seconds += (end - start.max(counted_until)).max(0.0);
        counted_until = counted_until.max(end);
    }
    seconds
}

/// What the latency of an object store costs.
pub fn into_slow_store(bench: &Bench, is_tiny: bool) {
    let source = loaded_source(if is_tiny { 1 } else { 3 * SCALE_OF_GB });
    let store = SlowStore::start();
    let import = |millis, round| {
        store.delay(Duration::from_millis(millis));
        seconds_of_import(bench, &source, &store.cluster, &format!("copy-{millis}-{round}"))
    };
    let name = "import of 3 GB into S3 with 60 ms for each request".into();
    let work = Work { name, unit: "s", peer: "no delay", goal: Goal::None };
    bench.compare(work, |round| import(60, round), |round| import(0, round));
}

/// Prints the most memory that the pageserver and the follower have together, for each size.
pub fn memory(is_tiny: bool) {
    let source = loaded_source(if is_tiny { 1 } else { SCALE_OF_GB });
    let mut copies = 1;
    for gigabytes in if is_tiny { vec![1] } else { vec![1, 10] } {
        for copy in std::mem::replace(&mut copies, gigabytes)..gigabytes {
            let sql = format!("CREATE DATABASE copy{copy} TEMPLATE app STRATEGY file_copy");
            query(&source.url_of("admin", "postgres"), &sql);
        }
        let cluster = Cluster::start(&[]);
        let resident = || {
            let status = cluster.json(&["status"]);
            let takes_part = |process: &&serde_json::Value| {
                ["pageserver", "endpoint-prod%3Amain"].iter().any(|id| process["id"] == *id)
            };
            let processes = status["processes"].as_array().into_iter().flatten().filter(takes_part);
            let running = processes.filter(|process| process["running"] == true);
            running.filter_map(|one| Some(proxy::resident_kib(one["pid"].as_u64()? as u32))).sum()
        };
        let arguments = ["import", &source.url(), "--project", "prod", "--follow"];
        let kib = peak_during(resident, || _ = cluster.varve(&arguments));
        let size = source.sql("SELECT pg_size_pretty(sum(pg_database_size(oid))) FROM pg_database");
        println!("An import of {size} takes {:.0} MiB of memory at most.", kib / 1024.0);
    }
}
