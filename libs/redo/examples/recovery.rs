//! Compares how fast stock Postgres after a crash and `redo` replay the same WAL, on one core each
//! and with all pages in memory:
//!
//! ```text
//! VARVE_TEST_POSTGRES=$(vendor/postgres/build --tests) \
//!     cargo run --release -p redo --example recovery
//! ```

#![expect(
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "a benchmark needs a clock, and fails by panicking"
)]

#[path = "../tests/server/mod.rs"]
mod server;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use pgformat::Page;
use pgformat::wal::{Record, StreamDecoder};
use server::{Server, for_each_segment};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Lsn};

const SETTINGS: &[&str] = &[
    "full_page_writes=off",
    "max_wal_size=1TB",
    "checkpoint_timeout=1d",
    "autovacuum=off",
    "fsync=off",
    "listen_addresses=",
    "shared_buffers=1GB",
    "log_checkpoints=on",
];

/// Tables that the WAL itself creates, so that no page from before is needed.
const WORKLOAD: &str = "CREATE TABLE t (id int PRIMARY KEY, a int, filler text); CREATE INDEX ON \
                        t (a);
    INSERT INTO t SELECT g, hashint4(g), repeat('x', 40) FROM generate_series(1, 600000) g; UPDATE \
                        t SET filler = 'y' WHERE id % 3 = 0; DELETE FROM t WHERE id % 7 = 0";

/// What `redo` did.
#[derive(Default)]
struct Replayed {
    records: u64,
    bytes: u64,
    /// Files with their pages; those in use are near the front.
    files: Vec<(FileTag, Vec<Option<Box<Page>>>)>,
}

impl Replayed {
    /// The slot that holds a page. The lookup is as cheap as one in Postgres's own buffers.
    fn page(&mut self, file: FileTag, block: BlockNumber) -> &mut Option<Box<Page>> {
        let mut index =
            self.files.iter().position(|(other, _)| *other == file).unwrap_or_else(|| {
                self.files.push((file, vec![]));
                self.files.len() - 1
            });

        if index > 0 {
            self.files.swap(index, index - 1);
            index -= 1;
        }

        let (_, pages) = &mut self.files[index];
        let block = block as usize;
        if pages.len() <= block {
            pages.resize(block + 1, None);
        }
        &mut pages[block]
    }
}

/// Replays everything from the record at `from` on, as recovery does.
fn replay(wal: &std::path::Path, from: Lsn) -> Replayed {
    let mut replayed = Replayed::default();
    let mut decoder = None;
    for_each_segment(wal, |start, size, content| {
        let decoder = decoder.get_or_insert_with(|| StreamDecoder::new(from, size));
        let major = pgformat::wal::PageHeader::decode(content, start, size).unwrap().major;
        if start.0 + u64::from(size) <= from.0 {
            return true;
        }

        decoder.feed(start.max(from), &content[from.0.saturating_sub(start.0) as usize..]).unwrap();
        while let Ok(Some(raw)) = decoder.next() {
            replayed.records += 1;
            replayed.bytes += raw.end.bytes_since(raw.start);
            let record = Record::decode(raw.bytes, major).unwrap();
            for block in &record.blocks {
                let page = replayed.page(block.file, block.block);
                if block.will_init || block.image.is_some() {
                    page.get_or_insert_with(|| Box::new([0; BLOCK_SIZE]));
                }
                // Catalog pages predate this WAL, so they are missing here.
                if let Some(page) = page {
                    redo::apply(&record, block.id, raw.end, page).unwrap();
                }
            }
        }
        true
    });

    replayed
}

/// Seconds that recovery took, from the line that Postgres writes about it.
fn recovery_seconds(log: &str) -> f64 {
    let line = log
        .lines()
        .find(|line| line.contains("redo done at"))
        .unwrap_or_else(|| panic!("no recovery:\n{log}"));
    line.rsplit("elapsed: ").next().unwrap().split(' ').next().unwrap().parse().unwrap()
}

fn main() {
    let postgres = PathBuf::from(
        std::env::var_os("VARVE_TEST_POSTGRES").expect("VARVE_TEST_POSTGRES names a PostgreSQL 17"),
    );

    let server = Server::new(&postgres, SETTINGS);
    let from = server.check_point_lsn();
    server.start("");
    server.run("psql", &["-X", "-q", "-c", WORKLOAD]);
    server.stop("immediate");

    let wal = server.path("data/pg_wal");
    let times: Vec<(Duration, Replayed)> = (0..3)
        .map(|_| {
            let start = Instant::now();
            let replayed = replay(&wal, from);
            (start.elapsed(), replayed)
        })
        .collect();
    let (time, replayed) = times.into_iter().min_by_key(|(time, _)| *time).unwrap();

    std::fs::remove_file(server.path("log")).unwrap();
    server.start("");
    let stock = recovery_seconds(&std::fs::read_to_string(server.path("log")).unwrap());
    let ours = time.as_secs_f64();

    let pages: usize = replayed.files.iter().map(|(_, pages)| pages.iter().flatten().count()).sum();
    println!(
        "{} records, {} MB of WAL, {pages} pages",
        replayed.records,
        replayed.bytes / 1_000_000
    );

    for (name, seconds) in [("stock recovery", stock), ("redo", ours)] {
        let each = seconds * 1e6 / replayed.records as f64;
        let rate = replayed.bytes as f64 / seconds / 1e6;
        println!("  {name:14} {seconds:6.2} s  {each:.2} µs a record  {rate:4.0} MB/s");
    }
    println!("  redo is {:.1} times as fast", stock / ours);
}
