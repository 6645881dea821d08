//! Loads, indexes, scans, updates and vacuums a table that is larger than the node's disk, while a
//! second session commits each second: `cargo xtask soak --table-mb 10000`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use harness::{Cluster, Disk, postgres_tool};

use crate::compare;
use harness::Standby;

/// The node's disk. The object store is elsewhere.
const DISK_BYTES: u64 = 2 << 30;
/// Four rows fill a page.
const ROWS_PER_MB: u64 = 488;
/// The content of a row.
const PAD: &str = "repeat(md5(id::text), 56)";
/// The most memory that a process of Varve may take, in KiB.
const MEMORY_MAX: u64 = 1 << 20;
/// Up to this size a stock standby follows, and all pages are compared with its files in the end.
const COMPARED_MB_MAX: u64 = 1000;

/// Runs it with a table of `megabytes`, and a budget of a twentieth of that.
pub fn run(megabytes: u64) {
    let store = tempfile::tempdir().expect("a directory");
    let disk = Disk::new(DISK_BYTES).expect("a disk");
    let cluster = Cluster::start_on(disk, &["--object-store", &store.path().to_string_lossy()]);
    cluster.limit_caches((megabytes / 20).clamp(4, 512) as u32);
    // The sizes of layers and of local WAL follow the budget from the next start on.
    cluster.varve(&["down"]);
    cluster.varve(&["up"]);

    let standby = (megabytes <= COMPARED_MB_MAX).then(|| Standby::start(&cluster, "main"));
    let rows = megabytes * ROWS_PER_MB;
    let commits = work_beside_commits(&cluster, rows);
    check_memory(&cluster);

    cluster.restart_cold();
    let right = format!(
        "SELECT count(*) FILTER (WHERE v = 2 AND pad = {PAD}), count(*), sum(id), \
         (SELECT count(*) FROM beside) FROM t"
    );
    assert_eq!(
        timed(&cluster, "check", &right),
        format!("{rows}|{rows}|{}|{commits}", rows * (rows + 1) / 2)
    );
    postgres_tool("pg_amcheck", &["--heapallindexed", "--install-missing", &cluster.url("main")]);
    check_memory(&cluster);

    if let Some(standby) = standby {
        cluster.varve(&["endpoint", "stop"]);
        compare::branch(&cluster, "main", &standby);
    }
}

fn timed(cluster: &Cluster, step: &str, sql: &str) -> String {
    let start = Instant::now();
    let answer = cluster.sql("main", sql);
    println!("{step}: {:.1} s", start.elapsed().as_secs_f64());
    answer
}

/// Returns how often the second session has committed.
fn work_beside_commits(cluster: &Cluster, rows: u64) -> u64 {
    cluster.sql("main", "CREATE TABLE beside (i int)");
    let url = cluster.url("main");
    let is_over = AtomicBool::new(false);
    let commit = async || {
        let client = Cluster::connect(&url).await.expect("a connection");
        let mut commits = 0;
        let mut longest = Duration::ZERO;
        while !is_over.load(Relaxed) {
            let start = Instant::now();
            client.batch_execute("INSERT INTO beside VALUES (1)").await.expect("a commit");
            (commits, longest) = (commits + 1, longest.max(start.elapsed()));
            tokio::time::sleep_until((start + Duration::from_secs(1)).into()).await;
        }
        println!("{commits} commits beside it; the longest took {longest:.1?}");
        commits
    };

    let load = format!(
        "CREATE TABLE t AS SELECT id, 1 AS v, {PAD} AS pad FROM generate_series(1, {rows}) id"
    );
    std::thread::scope(|scope| {
        let runtime = || tokio::runtime::Runtime::new().expect("a runtime");
        let committing = scope.spawn(move || runtime().block_on(commit()));
        let working = scope.spawn(|| {
            timed(cluster, "load", &load);
            timed(cluster, "index", "CREATE UNIQUE INDEX ON t (id)");
            assert_eq!(timed(cluster, "scan", "SELECT sum(v) FROM t"), rows.to_string());
            timed(cluster, "update", "UPDATE t SET v = 2");
            timed(cluster, "vacuum", "VACUUM t");
        });

        let outcome = working.join();
        is_over.store(true, Relaxed);
        outcome.expect("all steps succeed");
        committing.join().expect("all commits succeed")
    })
}

/// Prints the most memory that each process has had, and fails if that is too much.
fn check_memory(cluster: &Cluster) {
    let status = cluster.json(&["status"]);
    let peak = |process: &serde_json::Value| {
        let facts = std::fs::read_to_string(format!("/proc/{}/status", process["pid"])).ok()?;
        let line = facts.lines().find(|line| line.starts_with("VmHWM"))?;
        let kibibytes: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
        Some((process["id"].as_str()?.to_owned(), kibibytes))
    };

    let processes = status["processes"].as_array().expect("processes").iter();
    let peaks: BTreeMap<_, _> = processes.map(|process| peak(process).expect("it runs")).collect();
    println!("most memory, in KiB: {peaks:?}");
    assert!(peaks.values().all(|peak| *peak <= MEMORY_MAX), "that is too much");
}
