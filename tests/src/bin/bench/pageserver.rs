//! The pageserver alone: pages over loopback, and how fast it takes in WAL.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use harness::Cluster;
use types::{FileTag, Lsn, Term};
use wire::client::{CopyReader, CopyWriter};
use wire::pages::{Request, RequestBody, Response, ResponseBody};

use crate::floor::round_trip_floor;
use crate::{Size, median};

/// The state of the branch main.
fn timeline(cluster: &Cluster) -> serde_json::Value {
    let status = cluster.json(&["status"]);
    let mut all = status["timelines"].as_array().expect("a list").iter();
    all.find(|timeline| timeline["branch"] == "main").expect("the branch").clone()
}

/// Blocks of one large table, asked for over one connection.
struct Reader {
    reader: CopyReader,
    writer: CopyWriter,
    file: FileTag,
    blocks: u32,
    seed: u32,
    lsn: Lsn,
}

impl Reader {
    async fn connect(cluster: &Cluster) -> Reader {
        let place = "SELECT '1663/' || d.oid || '/' || pg_relation_filenode('pgbench_accounts') || ' ' || pg_relation_size('pgbench_accounts') / 8192 \
                     FROM pg_database d WHERE datname = current_database()";
        let place = cluster.sql("main", place);
        let (file, blocks) = place.split_once(' ').expect("a file and its size");
        let (reader, writer) = cluster.page_stream("main").await;
        let lsn = cluster.varve(&["lsn"]).parse().expect("an LSN");
        Reader { reader, writer, file: file.parse().expect("a file"), blocks: blocks.parse().expect("a number"), seed: 1, lsn }
    }

    async fn ask(&mut self, id: u64, count: u32) {
        // Any spread of blocks will do, as long as it is the same in each run.
        self.seed = self.seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let first = self.seed % (self.blocks - count);
        let body = RequestBody::GetPages { file: self.file, blocks: (first..first + count).collect() };
        let mut out = BytesMut::new();
        Request { id, term: Term(0), not_modified_since: self.lsn, read_lsn: Lsn::MAX, body }.encode(&mut out);
        self.writer.copy_data(&out);
        self.writer.flush().await.expect("the question leaves");
    }

    /// The time that each of `requests` took, with `depth` of them always under way, and the time for all.
    async fn run(&mut self, requests: usize, depth: usize, count: u32) -> (Duration, Duration) {
        let begun = Instant::now();
        let mut sent = BTreeMap::new();
        let mut times = Vec::new();
        for id in 0..depth.min(requests) as u64 {
            sent.insert(id, Instant::now());
            self.ask(id, count).await;
        }
        while times.len() < requests {
            let answer = self.reader.next().await.expect("an answer").expect("an answer");
            let answer = Response::decode(answer).expect("an answer");
            assert!(matches!(&answer.body, ResponseBody::Pages { pages, .. } if pages.len() == count as usize * 8192), "{:?}", answer.body);
            times.push(sent.remove(&answer.id).expect("it was asked").elapsed());
            let next = (times.len() + sent.len()) as u64;
            if next < requests as u64 {
                sent.insert(next, Instant::now());
                self.ask(next, count).await;
            }
        }
        (median(times), begun.elapsed())
    }
}

/// Random pages of `pgbench_accounts`, as they are after some TPC-B.
pub async fn get_pages(cluster: &Cluster, size: Size) {
    let mut reader = Reader::connect(cluster).await;
    let floor = round_trip_floor(60, 8192, size);
    println!("\nGetPage over loopback, random pages of one table; a bare ping-pong of that size takes {:.0} µs", floor.as_secs_f64() * 1e6);
    for round in ["first", "again"] {
        for (depth, count) in [(1, 1), (16, 1), (64, 1), (1, 32)] {
            let requests = size.samples * 2;
            let (latency, all) = reader.run(requests, depth, count).await;
            let rate = (requests * count as usize) as f64 / all.as_secs_f64();
            println!(
                "  {round}  {depth:2} under way, {count:2} pages each: median {:6.0} µs, {rate:7.0} pages/s",
                latency.as_secs_f64() * 1e6
            );
        }
    }
}

/// Lets the pageserver catch up with an update of every row that it missed.
pub async fn ingest(cluster: &Cluster) {
    let counters = || {
        let row = cluster.sql("main", "SELECT wal_records || ' ' || wal_bytes FROM pg_stat_wal");
        let (records, bytes) = row.split_once(' ').expect("two numbers");
        (records.parse::<f64>().expect("a number"), bytes.parse::<f64>().expect("a number"))
    };
    let update = |rows: &str| {
        cluster.sql("main", &format!("UPDATE pgbench_accounts SET abalance = abalance + 1 {rows}; SELECT pg_stat_force_next_flush()"))
    };
    // Brings all pages to the compute that the second update needs while the pageserver is frozen.
    update("WHERE aid = 1");
    let before = counters();
    // Not killed: it would come back by itself.
    cluster.signal_all("pageserver", libc::SIGSTOP);
    update("");
    let after = counters();
    let start = Instant::now();
    cluster.signal_all("pageserver", libc::SIGCONT);
    loop {
        let timeline = timeline(cluster);
        let lsn = |value: &serde_json::Value| value.as_str().and_then(|text| text.parse::<Lsn>().ok()).unwrap_or_default();
        if lsn(&timeline["pageserver"]["ingest_lsn"]) >= lsn(&timeline["safekeepers"][0]["commit_lsn"]) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let records = after.0 - before.0;
    let bytes = after.1 - before.1;
    let seconds = start.elapsed().as_secs_f64();
    println!(
        "\nWAL ingest: {:.2} µs per record, {:.2} M records/s, {:.0} MB/s",
        seconds * 1e6 / records,
        records / seconds / 1e6,
        bytes / seconds / 1e6
    );
}
