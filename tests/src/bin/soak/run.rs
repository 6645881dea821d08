//! What all threads of a soak share: its options, its cluster and its clock.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::Cluster;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use types::Lsn;

use crate::terabyte;
use harness::Standby;

/// The disk for everything of the cluster: object store, safekeepers, pageserver, computes and
/// logs.
pub const DISK_BYTES: u64 = 4 << 30;

/// Writes three branches on a small disk while things fail, then compares every page with stock
/// Postgres.
#[derive(clap::Parser, Debug)]
pub struct Options {
    /// Other defaults, for a run of about half a minute.
    #[arg(long)]
    tiny: bool,
    /// Work on one table of this size on a disk of 2 GiB instead, without failures.
    #[arg(long, exclusive = true, value_parser = clap::value_parser!(u64).range(1..))]
    pub table_mb: Option<u64>,
    #[command(flatten)]
    pub large: terabyte::Large,
    /// How long clients work.
    #[arg(long, default_value = "3600", default_value_if("tiny", "true", "24"))]
    pub seconds: u64,
    /// The retention period, in seconds.
    #[arg(long, default_value = "120", default_value_if("tiny", "true", "10"))]
    pub window: u64,
    /// Transactions of pgbench a second, on each branch.
    #[arg(long, default_value = "25")]
    pub rate: u32,
    /// pgbench's scale factor: 15 MB each.
    #[arg(long, default_value = "2", default_value_if("tiny", "true", "1"))]
    pub scale: u32,
    /// Rows of one bulk load, of 1 kB each.
    #[arg(long, default_value = "4000", default_value_if("tiny", "true", "200"))]
    pub rows: u32,
    /// Mean seconds between two bulk operations of a branch. Failures come half as often, and last
    /// for up to twice as long.
    #[arg(long, default_value = "10", default_value_if("tiny", "true", "0.7"))]
    pub pause: f64,
    /// Repeats the operations and failures of another run, but not their timing.
    #[arg(long, default_value_t = rand::random(), hide_default_value = true)]
    seed: u64,
}

/// A branch with a running endpoint, and the stock Postgres that follows it.
pub struct Branch {
    pub name: &'static str,
    /// The endpoint's connection string.
    pub url: String,
    /// Where its own WAL begins.
    pub start_lsn: Lsn,
    pub standby: Standby,
    /// Clients hold a read lock while they are connected. A planned restart of the endpoint takes
    /// the write lock.
    pub in_use: RwLock<()>,
}

impl Branch {
    /// Makes the branch if it has a `parent`, and starts its endpoint and its standby.
    pub fn follow(cluster: &Cluster, name: &'static str, parent: Option<&str>) -> Branch {
        if let Some(parent) = parent {
            cluster.varve(&["branch", "create", name, "--from", parent]);
        }

        let all = cluster.json(&["branch", "list"]);
        let listed = all
            .as_array()
            .into_iter()
            .flatten()
            .find(|branch| branch["name"] == name)
            .expect("the branch");
        let start_lsn =
            listed["start_lsn"].as_str().and_then(|lsn| lsn.parse().ok()).expect("an LSN");

        Branch {
            name,
            url: cluster.url(name),
            start_lsn,
            standby: Standby::start(cluster, name),
            in_use: RwLock::new(()),
        }
    }
}

/// A soak that has started.
pub struct Run {
    pub options: Options,
    pub branches: [Branch; 3],
    pub cluster: Cluster,
    pub begun: Instant,
    has_failed: AtomicBool,
}

impl Run {
    pub fn new(options: Options, cluster: Cluster, branches: [Branch; 3]) -> Run {
        Run {
            options,
            branches,
            cluster,
            begun: Instant::now(),
            has_failed: AtomicBool::new(false),
        }
    }

    /// Random numbers for the thread with this number.
    pub fn random(&self, thread: u64) -> StdRng {
        StdRng::seed_from_u64(self.options.seed.wrapping_add(thread))
    }

    pub fn goes_on(&self) -> bool {
        self.begun.elapsed().as_secs() < self.options.seconds
            && !self.has_failed.load(Ordering::Relaxed)
    }

    /// Waits for `seconds`, or until the run is over.
    pub fn sleep(&self, seconds: f64) {
        let start = Instant::now();
        while self.goes_on() && start.elapsed().as_secs_f64() < seconds {
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Does `work`. If that panics, the run is over for all other threads too.
    pub fn end_on_failure<T>(&self, work: impl FnOnce() -> T) -> T {
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            self.has_failed.store(true, Ordering::Relaxed);
            resume_unwind(panic)
        })
    }

    /// Prints a line with the time since the beginning.
    pub fn say(&self, text: &str) {
        println!("{:5} s  {text}", self.begun.elapsed().as_secs());
    }
}
