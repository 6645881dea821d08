//! Shows that a cluster with a short retention period runs for long on a small disk:
//! `cargo xtask soak`.
//!
//! Three branches are written (`load`) while processes are killed and the object store fails
//! (`events`). The run fails if a client gets an error, if a moment inside the retention period
//! cannot be read, if more is stored than the data and that period need (`space`), or if in the end
//! a page differs from that of a stock Postgres which replayed the same WAL (`standby`, `compare`).

mod compare;
mod events;
mod large_table;
mod load;
mod run;
mod space;
mod terabyte;

use std::time::{Duration, Instant};

use clap::Parser as _;
use harness::{Cluster, Disk, eventually};
use run::{Branch, DISK_BYTES, Options, Run};

/// How long clients may still wait for an answer when the time is over.
const OVERTIME: Duration = Duration::from_secs(300);

fn main() {
    let options = Options::parse();
    if let Some(megabytes) = options.table_mb {
        large_table::run(megabytes);
        return println!("ok");
    }
    if let Some(gib) = options.large.gib {
        terabyte::run(gib, &options.large);
        return println!("ok");
    }

    println!("{options:?}");
    let cluster = start_cluster(&options);

    load::create_tables(&cluster.url("main"), &options);
    let main = Branch::follow(&cluster, "main", None);
    let child = Branch::follow(&cluster, "child", Some("main"));
    let grandchild = Branch::follow(&cluster, "grandchild", Some("child"));
    let first_moment = jiff::Timestamp::now().to_string();
    let run = Run::new(options, cluster, [main, child, grandchild]);

    let worst = work(&run);
    println!("No client got an error.\n{worst}");

    compare::all_branches(&run);
    worst.check();
    if run.options.seconds > 2 * run.options.window {
        eventually("the beginning of the run has left the window", || {
            let output = run.cluster.output(&["lsn", "--at", &first_moment]);
            String::from_utf8_lossy(&output.stderr).contains("oldest")
        });
    }
    println!("ok");
}

fn start_cluster(options: &Options) -> Cluster {
    let arguments = ["--history", &format!("{}s", options.window)];
    let cluster = match Disk::new(DISK_BYTES) {
        Ok(disk) => Cluster::start_on(disk, &arguments),
        Err(reason) => {
            println!(
                "The cluster's files are only counted, since no small disk can be mounted: \
                 {reason}"
            );
            Cluster::start(&arguments)
        }
    };

    // With the default, three safekeepers would fill more than half of the disk with archived WAL
    // of three branches.
    cluster.configure("safekeeper", &format!("wal_keep_bytes = {}", 32 << 20));
    // Whatever the retention period, the archive keeps the WAL since the last checkpoint began: a
    // replica would start there.
    cluster.configure("compute", "settings = { checkpoint_timeout = '30s' }");
    cluster
}

/// Runs clients, events and measurements side by side, until the time is over or one of them fails.
fn work(run: &Run) -> space::Worst {
    let store = std::fs::File::open(run.cluster.dir.join("objects")).expect("the object store");
    std::thread::scope(|scope| {
        let mut workers = vec![scope.spawn(|| run.end_on_failure(|| events::let_happen(run)))];
        for (number, branch) in (1..).zip(&run.branches) {
            workers.push(scope.spawn(move || run.end_on_failure(|| load::pgbench(run, branch))));
            workers.push(
                scope.spawn(move || {
                    run.end_on_failure(|| load::bulk(run, branch, run.random(number)))
                }),
            );
        }

        let worst = run.end_on_failure(|| space::watch(run, &store));
        let over = Instant::now();
        while !workers.iter().all(|worker| worker.is_finished()) {
            if over.elapsed() > OVERTIME {
                // Ends the connections on which they wait.
                run.cluster.signal_all("", libc::SIGKILL);
                panic!("clients still wait {OVERTIME:?} after the end");
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        worst
    })
}
