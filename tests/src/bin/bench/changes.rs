//! How the costs of `varve commits` and of a diff of rows grow.

use std::process::Stdio;
use std::time::Instant;

use harness::{Cluster, postgres_tool};
use types::Lsn;

use crate::imports::peak_during;
use crate::proxy::resident_kib;
use crate::table::{Bench, Goal, Work};

/// Rows of a kilobyte in a table of 100 MB.
const SMALL_ROWS: u64 = 85_000;

fn seconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

/// Runs a command whose output is not kept.
fn run(cluster: &Cluster, arguments: &[&str]) {
    let status = cluster.command(arguments).stdout(Stdio::null()).status().expect("varve runs");
    assert!(status.success(), "{arguments:?}");
}

/// Runs `sql`, and returns the positions before and after it.
fn around(cluster: &Cluster, sql: &str) -> [String; 2] {
    let before = cluster.varve(&["lsn"]);
    cluster.sql("main", sql);
    [before, cluster.varve(&["lsn"])]
}

fn diff(cluster: &Cluster, [old, new]: &[String; 2]) {
    run(cluster, &["branch", "diff", "main", "main", "--rows", "--old-at", old, "--new-at", new]);
}

pub fn all(bench: &Bench, is_tiny: bool) {
    let cluster = Cluster::start(&[]);
    let part = if is_tiny { 800 } else { 1 };
    memory_and_commits(bench, &cluster, 1_000_000 / part);
    few_rows(bench, &cluster, SMALL_ROWS / part);
}

fn few_rows(bench: &Bench, cluster: &Cluster, small: u64) {
    let [small, large] = [small, 100 * small].map(|rows| {
        let table = format!("t{rows}");
        cluster.sql(
            "main",
            &format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, v int, pad text) WITH \
                 (autovacuum_enabled = off);
                 INSERT INTO {table} SELECT n, 0, repeat('x', 1000) FROM generate_series(1, \
                 {rows}) n;
                 CHECKPOINT"
            ),
        );
        let ids = format!("SELECT n * {} FROM generate_series(1, 100) n", rows / 100);
        around(cluster, &format!("UPDATE {table} SET v = 1 WHERE id = ANY (ARRAY({ids}))"))
    });
    let name = "a diff of 100 rows in a table of 10 GB".into();
    let work = Work { name, unit: "s", peer: "in one of 100 MB", goal: Goal::RatioAtMost(2.0) };
    let time = |moments| bench.measure(|| seconds(|| diff(cluster, moments)));
    bench.compare(work, |_| time(&large), |_| time(&small));
}

fn memory_and_commits(bench: &Bench, cluster: &Cluster, rows: u64) {
    cluster.sql(
        "main",
        "CREATE TABLE narrow (id int PRIMARY KEY, v int) WITH (autovacuum_enabled = off)",
    );
    let insert = |first, last| {
        around(
            cluster,
            &format!("INSERT INTO narrow SELECT n, n FROM generate_series({first}, {last}) n"),
        )
    };
    let few = insert(1, rows);
    let many = insert(rows + 1, 11 * rows);
    let pid = cluster.process("control-plane")["pid"].as_u64().expect("a process") as u32;
    let [few_mib, many_mib] = [&few, &many].map(|moments| {
        bench.measure(|| peak_during(|| resident_kib(pid), || diff(cluster, moments))) / 1024.0
    });
    bench.begin_cost_table("The memory of the node in control");
    let name = "a diff of ten million rows".into();
    let work = Work { name, unit: "MiB", peer: "of one million", goal: Goal::RatioAtMost(1.1) };
    bench.add_with_cost(&work, (many_mib, few_mib), None);

    // An endpoint that stops has its WAL archived at once.
    cluster.varve(&["endpoint", "stop"]);
    let [start, end] = many.each_ref().map(|text| text.parse::<Lsn>().expect("an LSN"));
    let files = tempfile::tempdir().expect("a directory");
    for number in start.0 >> 24..=end.0 >> 24 {
        let name = format!("00000001{:08X}{:08X}", number >> 8, number & 0xFF);
        let file = files.path().join(&name).display().to_string();
        harness::eventually("it is archived", || {
            cluster.output(&["archive", "fetch", "main", &name, &file]).status.success()
        });
    }
    let rate = |work: &dyn Fn()| (end.0 - start.0) as f64 / 1e6 / bench.measure(|| seconds(work));
    let folder = files.path().to_string_lossy();
    let stock = ["--stats", "-p", &folder, "-s", &many[0], "-e", &many[1]];
    let name = "`varve commits`".into();
    bench.compare(
        Work { name, unit: "MB/s", peer: "`pg_waldump --stats`", goal: Goal::RatioAtLeast(1.0) },
        |_| rate(&|| run(cluster, &["commits", "--since", &many[0], "--until", &many[1]])),
        |_| rate(&|| _ = postgres_tool("pg_waldump", &stock)),
    );
    cluster.varve(&["endpoint", "start"]);
    cluster.sql("main", "DROP TABLE narrow");
}
