//! Searches for some minutes for corrupted WAL that makes redo panic:
//!
//! ```text
//! VARVE_TEST_POSTGRES=$(vendor/postgres/build --tests) \
//!     cargo run -p redo --example fuzz -- [MINUTES] [FIRST SEED]
//! ```
//!
//! The dev profile checks for overflows. A panic comes after the line that names its seed.

#![expect(
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "it needs a clock, and fails by panicking"
)]

#[path = "../tests/hostile/mod.rs"]
mod hostile;
#[path = "../tests/server/mod.rs"]
mod server;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use server::Server;

const SETTINGS: &[&str] = &[
    "wal_consistency_checking=all",
    "full_page_writes=off",
    "wal_level=logical",
    "wal_keep_size=1TB",
    "fsync=off",
    "listen_addresses=",
];

fn main() {
    let mut arguments = std::env::args()
        .skip(1)
        .map(|argument| argument.parse::<u64>().expect("usage: fuzz [MINUTES] [FIRST SEED]"));
    let minutes = arguments.next().unwrap_or(10);
    let first = arguments.next().unwrap_or(1);

    let postgres = PathBuf::from(
        std::env::var_os("VARVE_TEST_POSTGRES").expect("VARVE_TEST_POSTGRES names a PostgreSQL 17"),
    );

    let server = Server::new(&postgres, SETTINGS);
    server.start("");

    let other = format!("other=host={} user=postgres dbname=postgres", server.dir.path().display());
    std::fs::copy(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/workload.sql"),
        server.path("workload.sql"),
    )
    .unwrap();
    server.run("psql", &["-X", "-q", "-v", "ON_ERROR_STOP=1", "-v", &other, "-f", "workload.sql"]);
    server.stop("fast");

    println!("spoiling the WAL up to {}", server.check_point_lsn());
    let started = Instant::now();
    let mut records = 0;
    for seed in first.. {
        if started.elapsed() > Duration::from_secs(60 * minutes) {
            break;
        }
        println!("seed {seed}, {records} records so far");
        records += hostile::mutate(&server.path("data/pg_wal"), seed);
    }

    println!("{records} spoiled records in {minutes} minutes: no panic");
}
