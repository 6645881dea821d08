//! Benchmarks against stock Postgres and against the machine itself, in one run:
//! `cargo xtask bench`.
//!
//! Absolute figures vary with the machine and its other load, so it is the ratios that matter.
//! Without arguments this prints the first table of `docs/internals/measurements.md`, with its
//! goals. Some parts examine one role in more detail, and run only if they are named.

mod api;
mod backups;
mod changes;
mod chart;
mod console;
mod cpu;
mod far;
mod floor;
mod growth;
mod imports;
mod in_process;
mod neighbours;
mod node;
mod oltp;
mod pageserver;
mod pgbench;
mod profile;
mod proxy;
mod reads;
mod replicated;
mod safekeeper;
mod servers;
mod starts;
mod stock;
mod sustained;
mod table;
mod timelines;
mod writes;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use harness::Cluster;

use servers::Servers;
use table::Bench;

#[derive(Parser)]
struct Arguments {
    /// Only these parts. Without any: those up to `distant`, which make up the tables.
    parts: Vec<Part>,
    /// Run everything for an instant, to show that it still works.
    #[arg(long)]
    tiny: bool,
    /// How often Varve and its peer take turns.
    #[arg(
        long,
        default_value_t = REAL.rounds,
        value_parser = clap::builder::RangedU64ValueParser::<usize>::from(1..=8)
    )]
    rounds: usize,
    /// How many tests the part `restores` runs.
    #[arg(
        long,
        default_value_t = REAL.restores,
        value_parser = clap::builder::RangedU64ValueParser::<usize>::from(100..=1_000_000)
    )]
    restores: usize,
    /// Measure once under `perf`, say where the CPU time went, and leave the recordings in this
    /// directory.
    #[arg(long, value_name = "DIR")]
    profile: Option<PathBuf>,
}

/// The parts of the benchmark, in the order in which they run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Part {
    /// One INSERT with its commit.
    Commit,
    /// Commits of one INSERT each, from 1 to 64 clients.
    Insert,
    /// pgbench on one machine, beside stock Postgres with two standbys.
    Machine,
    /// The pageserver's answers, without a compute.
    Getpage,
    /// The pageserver catching up with WAL.
    Ingest,
    /// pgbench for minutes, with the slowest transactions and a chart. Takes ten minutes.
    Sustained,
    /// `pgbench -i`.
    Load,
    /// Reading right after a restart.
    Cold,
    /// From a stopped endpoint to its first answer.
    Start,
    /// The requests to the object store that a start waits for.
    Requests,
    /// Making a branch.
    Branching,
    /// The proxy beside PgBouncer, and its idle clients.
    Proxy,
    /// SQL over HTTP.
    Http,
    /// The console's tree of many branches; needs Chromium.
    Console,
    /// From a sleeping endpoint to its first answer.
    Wake,
    /// An import beside `pg_basebackup`, and its follower beside a stock standby.
    Import,
    /// Reads from an object store that is 30 ms away. Takes a quarter of an hour.
    Far,
    /// The loss of a host with such a store; needs root.
    Failover,
    /// Three hosts whose disks are one cache for such a store; needs root.
    Peers,
    /// The same as `sustained` on three nodes; needs root.
    SustainedNodes,
    /// The same as `machine` on three nodes; needs root.
    Nodes,
    /// The same with a millisecond between the hosts.
    Distant,
    /// Appending WAL, without Postgres.
    Safekeeper,
    /// A safekeeper getting the WAL that it missed.
    CatchUp,
    /// One safekeeper with many branches, idle and busy.
    Timelines,
    /// How costs grow up to 100,000 tables.
    Relations,
    /// How costs grow up to 10,000 branches.
    Branches,
    /// How costs grow up to 10,000 projects.
    Projects,
    /// A project beside one that takes all it can get.
    Neighbours,
    /// The memory for an import of 1 and of 10 GB.
    ImportMemory,
    /// An import into an object store that is slow to answer.
    ImportLatency,
    /// An import with `--dump` beside a parallel `pg_dump` and `pg_restore`.
    ImportDump,
    /// Backups and their restore between far stores, beside a plain copy.
    Backups,
    /// `varve commits`, and diffs of few and of many rows. Needs 10 GB of pages.
    Changes,
    /// How costs grow in a test suite that restores its database before each test.
    Restores,
}

/// How much is measured.
#[derive(Clone, Copy)]
struct Size {
    /// How often Varve and its peer take turns.
    rounds: usize,
    /// Measurements of one latency in one round. Amounts of data follow from it, too.
    samples: usize,
    /// Length of one run of pgbench.
    seconds: u32,
    /// The same under sustained load.
    sustained_seconds: u32,
    /// pgbench's scale factor for transactions. Loading and cold reads take five times as much.
    scale: u32,
    /// Tests that each begin with a restore.
    restores: usize,
    /// Whether each run waits until the machine has nothing else to do.
    wants_quiet: bool,
}

const REAL: Size = Size {
    rounds: 5,
    samples: 2000,
    seconds: 2,
    sustained_seconds: 120,
    scale: 20,
    restores: 5000,
    wants_quiet: true,
};
const TINY: Size = Size {
    rounds: 1,
    samples: 10,
    seconds: 1,
    sustained_seconds: 1,
    scale: 1,
    restores: 3,
    wants_quiet: false,
};

fn main() {
    let Arguments { mut parts, tiny, rounds, restores, profile } = Arguments::parse();
    if parts.is_empty() {
        parts.extend(Part::value_variants().iter().filter(|part| tiny || **part <= Part::Distant));
    }
    parts.sort_unstable();

    let size = if tiny {
        TINY
    } else {
        Size { rounds: if profile.is_some() { 1 } else { rounds }, restores, ..REAL }
    };
    let bench = Bench::new(size, profile);

    // Parts that follow each other share their servers. A machine has one cluster at a time.
    let mut servers = None;
    for part in parts {
        if part == Part::Load || part >= Part::Start {
            servers = None;
        }
        run(part, &bench, &mut servers, tiny);
    }

    bench.print();
}

fn run(part: Part, bench: &Bench, servers: &mut Option<Servers>, is_tiny: bool) {
    let size = bench.size;
    let large_scale = if is_tiny { size.scale } else { 5 * size.scale };
    match part {
        Part::Commit => writes::commit(bench, Servers::any(servers)),
        Part::Insert => writes::insert(bench, Servers::any(servers)),
        Part::Machine => replicated::one_machine(bench, Servers::loaded(servers, size.scale)),
        Part::Getpage => pageserver::get_pages(bench, Servers::loaded(servers, size.scale)),
        Part::Ingest => pageserver::ingest(bench, Servers::loaded(servers, size.scale)),
        Part::Sustained => sustained::one_machine(bench, Servers::loaded(servers, size.scale)),
        Part::SustainedNodes => sustained::three_nodes(bench),
        Part::Load => *servers = Some(writes::load(bench, large_scale)),
        Part::Cold => reads::cold(bench, Servers::loaded(servers, large_scale)),
        Part::Start => starts::endpoints(bench),
        Part::Requests => starts::requests(bench),
        Part::Branching => starts::branches(bench),
        Part::Proxy => proxy::clients(bench),
        Part::Http => proxy::queries_over_http(bench),
        Part::Console => console::tree(bench),
        Part::Wake => proxy::wakes(bench),
        Part::Import => imports::run(bench, is_tiny),
        Part::ImportMemory => imports::memory(is_tiny),
        Part::ImportLatency => imports::into_slow_store(bench, is_tiny),
        Part::ImportDump => imports::dump(bench, is_tiny),
        Part::Backups => backups::run(bench, is_tiny),
        Part::Changes => changes::all(bench, is_tiny),
        Part::Far => far::reads(bench, is_tiny),
        Part::Failover => far::failover(bench, is_tiny),
        Part::Peers => far::peers(bench, is_tiny),
        Part::Nodes => replicated::three_nodes(bench, Duration::ZERO),
        Part::Distant if !harness::can_delay() => {
            eprintln!("NOT RUN: a delay between hosts needs /dev/net/tun.");
        }
        Part::Distant => replicated::three_nodes(bench, Duration::from_millis(1)),
        Part::Safekeeper => {
            in_process::run(size);
            bench.block_on(safekeeper::run(size));
        }
        Part::CatchUp => bench.block_on(safekeeper::catch_up(&Cluster::start(&[]), size)),
        Part::Timelines => {
            bench.block_on(timelines::idle(size));
            bench.block_on(timelines::busy(size));
        }
        Part::Relations => bench.block_on(growth::relations(if is_tiny {
            &[20]
        } else {
            &[1000, 10_000, 100_000]
        })),
        Part::Branches => bench
            .block_on(growth::branches(if is_tiny { &[5] } else { &[100, 1000, 10_000] }, size)),
        Part::Projects => {
            bench.block_on(growth::projects(if is_tiny { &[5] } else { &[100, 1000, 10_000] }))
        }
        Part::Neighbours => neighbours::run(size),
        Part::Restores => {
            let earlier = [50, 500].into_iter().filter(|count| *count < size.restores);
            bench.block_on(growth::restores(&earlier.chain([size.restores]).collect::<Vec<_>>()));
        }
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
