//! What one project notices of a neighbour that takes all it can get of one resource.

use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use harness::{Cluster, postgres_dir};

use crate::{Size, milliseconds};

const LIMITS: [&str; 8] = [
    "--max-memory",
    "256MB",
    "--max-local-disk",
    "256MB",
    "--max-cpu",
    "0.5",
    "--max-connections",
    "20",
];

/// Each kind of hog: its sessions, and the statement that each repeats.
const HOGS: [(&str, usize, &str); 6] = [
    ("nothing", 0, ""),
    ("memory", 2, "SET work_mem = '1TB'; SELECT array_agg(g) FROM generate_series(1, 60000000) g"),
    ("local disk", 2, "SELECT count(*) FROM generate_series(1, 2000000000)"),
    ("CPU", 8, "DO $$ BEGIN LOOP END LOOP; END $$"),
    ("connections", 60, "SELECT pg_sleep(100)"),
    ("WAL", 4, "UPDATE big SET n = n + 1 WHERE id % 4 = pg_backend_pid() % 4"),
];

pub fn run(size: Size) {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["has reached its limit"]);
    cluster.expect_errors(harness::AFTER_FAULTS);
    cluster.varve(&["project", "create", "shop"]);
    cluster.varve(&[&["project", "create", "hog"][..], &LIMITS].concat());
    pgbench(&cluster, &format!("-iq -s {}", size.scale.min(5)));
    let rows = 100 * size.samples;
    cluster
        .sql("hog:main", &format!("CREATE TABLE big AS SELECT generate_series(1, {rows}) id, 0 n"));

    println!("{:<14}{:>14}{:>20}", "the hog takes", "TPC-B, 1/s", "cold count(*), ms");
    for (kind, sessions, sql) in HOGS {
        let mut hogs: Vec<Child> = (0..sessions).map(|_| hog(&cluster, sql)).collect();
        let mut rates = Vec::new();
        let mut reads = Vec::new();
        for _ in 0..size.rounds {
            // A session that its limit has ended comes back.
            for session in &mut hogs {
                if session.try_wait().expect("a child").is_some() {
                    *session = hog(&cluster, sql);
                }
            }
            rates.push(transactions_per_second(&cluster, size.seconds));
            reads.push(cold_read(&cluster));
        }

        for mut session in hogs {
            let _ = (session.kill(), session.wait());
        }
        cluster.varve(&["endpoint", "restart", "hog:main"]);
        rates.sort_by(f64::total_cmp);
        let read = milliseconds(crate::median(reads));
        println!("{kind:<14}{:>14.0}{read:>20.0}", rates[rates.len() / 2]);
    }
}

fn hog(cluster: &Cluster, sql: &str) -> Child {
    let mut psql = cluster.command(&["psql", "hog:main", "-Xq"]);
    (0..1000).for_each(|_| _ = psql.args(["-c", sql]));
    psql.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("varve runs")
}

/// A further project has no port, so pgbench runs inside of psql's session.
fn pgbench(cluster: &Cluster, arguments: &str) -> String {
    let program = postgres_dir().join("bin/pgbench");
    cluster.varve(&["psql", "shop:main", "-Xc", &format!("\\! {} {arguments}", program.display())])
}

fn transactions_per_second(cluster: &Cluster, seconds: u32) -> f64 {
    let output = pgbench(cluster, &format!("-n -M prepared -T {seconds}"));
    let rate = output.split_once("tps = ").and_then(|(_, rest)| rest.split(' ').next());
    rate.and_then(|rate| rate.parse().ok()).unwrap_or_else(|| panic!("pgbench failed: {output}"))
}

/// Reads a table through the pageserver, on a new branch.
fn cold_read(cluster: &Cluster) -> Duration {
    cluster.varve(&["branch", "create", "shop:cold"]);
    cluster.sql("shop:cold", "SELECT 1");
    let start = Instant::now();
    cluster.sql("shop:cold", "SELECT count(filler) FROM pgbench_accounts");
    let time = start.elapsed();
    cluster.varve(&["branch", "delete", "shop:cold"]);
    time
}
