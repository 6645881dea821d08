//! Safekeepers over loopback, driven as by a walproposer, against plain writes to the same disk.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use harness::Cluster;
use types::{Lsn, TimelineId};

use crate::floor::{Floor, bulk_floor, fdatasync_floor, quorum_floor, round_trip_floor};
use crate::node::{Leader, Node};
use crate::{Size, median, microseconds};

const TIMELINE: TimelineId = TimelineId([1; 16]);
/// Bytes of WAL that a small transaction writes.
const COMMIT_LEN: usize = 200;

/// Latency by size, throughput, and commits of a quorum.
pub async fn run(size: Size) {
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = Vec::new();
    for number in 1..=3 {
        nodes.push(Node::start(dir.path(), number).await);
    }

    appends(&nodes[0], dir.path(), size).await;
    quorum(&nodes, dir.path(), size).await;
}

async fn appends(node: &Node, dir: &Path, size: Size) {
    let alone = TimelineId([2; 16]);
    node.create(alone, &[node.member().await]).await;
    let mut leader = node.lead(alone).await;

    println!(
        "\nOne safekeeper over loopback: durable appends, one at a time, against write and \
         fdatasync"
    );
    for len in [8, 1 << 10, 8 << 10, 128 << 10, 1 << 20] {
        let samples = (size.samples / 2).min((64 << 20) / len);
        let wal = Bytes::from(vec![1; len]);
        let mut times = Vec::new();
        let mut floor = Floor::new(dir, len, samples);

        for _ in 0..samples {
            let start = Instant::now();
            leader.append(&wal, Lsn::INVALID);
            leader.flushed().await;
            times.push((start.elapsed(), floor.write()));
        }

        let (ours, floor): (Vec<_>, Vec<_>) = times.into_iter().unzip();
        let ours = microseconds(median(ours));
        let floor = microseconds(median(floor));
        println!("  {len:7} bytes  {ours:6.0} µs  {floor:6.0} µs  ratio {:.2}", ours / floor);
    }

    for (len, total) in [
        (64, 64 * size.samples * 20),
        (8 << 10, size.samples << 18),
        (128 << 10, size.samples << 18),
    ] {
        let wal = Bytes::from(vec![1; len]);
        let start = Instant::now();
        let goal = Lsn(leader.end.0 + total as u64);
        let mut flushed = leader.end;

        while flushed < goal {
            // As much under way as a walproposer allows.
            while leader.end < goal && leader.end.bytes_since(flushed) < 16 << 20 {
                leader.append(&wal, Lsn::INVALID);
            }
            flushed = leader.flushed().await;
        }

        let time = microseconds(start.elapsed());
        println!(
            "  {len:7} bytes at full speed: {:.1} µs a message, {:.0} MB/s",
            time * len as f64 / total as f64,
            total as f64 / time
        );
    }

    println!(
        "  The disk alone, 1 MiB and an fdatasync each: {:.0} MB/s",
        bulk_floor(dir, size.samples << 18)
    );
}

async fn quorum(nodes: &[Node], dir: &Path, size: Size) {
    let mut members = Vec::new();
    let mut leaders = Vec::new();
    for node in nodes {
        members.push(node.member().await);
    }
    for node in nodes {
        node.create(TIMELINE, &members).await;
        leaders.push(node.lead(TIMELINE).await);
    }

    let sync = fdatasync_floor(dir, size);
    let loopback = round_trip_floor(64, 64, size);
    let both = quorum_floor(dir, size);
    println!("\nCommits through three safekeepers on this disk, durable on two");
    println!(
        "  Floor: fdatasync {:.0} µs, in three files until the second ends {:.0} µs, round trip \
         {:.0} µs",
        microseconds(sync),
        microseconds(both),
        microseconds(loopback)
    );

    for clients in [1, 4, 16, 64] {
        let start = Instant::now();
        let mut times = commits(&mut leaders, clients, size.samples * clients.min(8)).await;
        let rate = times.len() as f64 / start.elapsed().as_secs_f64();
        times.sort_unstable();
        let p50 = times[times.len() / 2];
        let p99 = times[times.len() * 99 / 100];

        println!(
            "  {clients:2} clients  {rate:6.0}/s  p50 {:5.0} µs  p99 {:5.0} µs  p50 / (fdatasync \
             + round trip) {:.2}, / (three files + round trip) {:.2}",
            microseconds(p50),
            microseconds(p99),
            p50.as_secs_f64() / (sync + loopback).as_secs_f64(),
            p50.as_secs_f64() / (both + loopback).as_secs_f64()
        );
    }
}

/// The times of `count` commits. Each client begins the next when two members have its last one.
async fn commits(leaders: &mut [Leader], clients: usize, count: usize) -> Vec<Duration> {
    let [one, two, three] = leaders else { panic!("three members") };
    let mut flushed = [one.end; 3];
    let mut times = Vec::new();
    let mut under_way = VecDeque::new();
    let mut idle = clients;
    let wal = Bytes::from(vec![1; COMMIT_LEN * clients]);

    while times.len() < count {
        if idle > 0 {
            let start = Instant::now();
            under_way.extend(
                (1..=idle).map(|number| (Lsn(one.end.0 + (number * COMMIT_LEN) as u64), start)),
            );
            let wal = wal.slice(..COMMIT_LEN * idle);
            for leader in [&mut *one, &mut *two, &mut *three] {
                leader.append(&wal, Lsn::INVALID);
                leader.flush().await;
            }
            idle = 0;
        }

        let (member, lsn) = tokio::select! {
            lsn = one.answer() => (0, lsn),
            lsn = two.answer() => (1, lsn),
            lsn = three.answer() => (2, lsn),
        };
        flushed[member] = lsn;

        let mut sorted = flushed;
        sorted.sort_unstable();
        while let Some((_, start)) = under_way.pop_front_if(|(end, _)| *end <= sorted[1]) {
            times.push(start.elapsed());
            idle += 1;
        }
    }

    // What is still under way must not be taken for an answer to the next run.
    for (leader, flushed) in [one, two, three].into_iter().zip(flushed) {
        let mut lsn = flushed;
        while lsn < leader.end {
            lsn = leader.answer().await;
        }
    }
    times
}

/// How fast a member that was unreachable gets the WAL it missed, while a real compute leads.
pub async fn catch_up(cluster: &Cluster, size: Size) {
    let total = size.samples << 18;
    let lagging = cluster.process("safekeeper-3");
    cluster.url("main");

    // Freeze the safekeeper: if it were killed, it would be restarted.
    cluster.signal_all("safekeeper-3", libc::SIGSTOP);
    cluster.sql(
        "main",
        &format!(
            "SELECT count(pg_logical_emit_message(false, 'bench', repeat('x', 1 << 20))) FROM \
             generate_series(1, {})",
            total >> 20
        ),
    );

    let main = cluster.json(&["status"])["timelines"]
        .as_array()
        .and_then(|all| all.iter().find(|timeline| timeline["branch"] == "main").cloned())
        .expect("the branch");
    let goal = main["safekeepers"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|member| member["flush_lsn"].as_str()?.parse::<Lsn>().ok())
        .max()
        .expect("a member");

    cluster.signal_all("safekeeper-3", libc::SIGCONT);
    let url = format!(
        "http://{}/v1/timelines/{}",
        lagging["listen_http"].as_str().expect("an address"),
        main["timeline_id"].as_str().expect("an id")
    );
    let http = reqwest::Client::new();
    let token = cluster.varve(&["token"]);

    let flushed = async || {
        let state: serde_json::Value = http
            .get(&url)
            .bearer_auth(&token)
            .send()
            .await
            .expect("an answer")
            .json()
            .await
            .expect("a state");
        state["flush_lsn"].as_str().expect("a position").parse::<Lsn>().expect("a position")
    };

    let first = flushed().await;
    let mut start = Instant::now();
    let mut now = Lsn::INVALID;
    while now < goal {
        now = flushed().await;
        // The compute needs a moment to notice that the member is back.
        start = if now == first { Instant::now() } else { start };
        tokio::time::sleep(Duration::from_millis(2)).await;
    }

    let ours = goal.bytes_since(first) as f64 / microseconds(start.elapsed());
    let floor = bulk_floor(&cluster.dir, total);
    println!(
        "\nA safekeeper that missed {} MiB catches up at {ours:.0} MB/s; the disk alone \
         {floor:.0} MB/s",
        goal.bytes_since(first) >> 20
    );
}
