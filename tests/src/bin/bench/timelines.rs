//! What idle timelines cost a safekeeper, and what many busy ones give.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::iter;
use harness::disk_bytes;
use pgformat::encode::{NewRecord, WalIdentity, WalWriter};
use types::{PgTimelineId, TimelineId};

use crate::floor::files_floor;
use crate::node::{Leader, Node, START};
use crate::{Size, median, microseconds};

/// Requests in flight at a time while timelines are made.
const CLIENTS: usize = 16;

fn id(number: usize) -> TimelineId {
    TimelineId((number as u128 + 1).to_be_bytes())
}

/// Resident memory, CPU time since the start, and open files of a process.
pub fn usage(pid: u32) -> (u64, Duration, usize) {
    let read = |name: &str| {
        std::fs::read_to_string(format!("/proc/{pid}/{name}")).expect("a running process")
    };
    let statm = read("statm");
    let stat = read("stat");

    let pages: u64 =
        statm.split(' ').nth(1).and_then(|pages| pages.parse().ok()).expect("a number");
    // utime and stime, in hundredths of a second; the name before them may hold anything but ") ".
    let ticks: u64 = stat
        .rsplit(") ")
        .next()
        .into_iter()
        .flat_map(|rest| rest.split(' ').skip(11).take(2))
        .filter_map(|text| text.parse::<u64>().ok())
        .sum();

    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("open files").count();
    (pages * 4096, Duration::from_millis(ticks * 10), files)
}

/// Restarts a safekeeper with `count` idle timelines, and prints what they cost. `empty` is the
/// memory that it needed without them.
async fn report(node: &mut Node, what: &str, count: usize, empty: u64, size: Size) {
    let (stopped, started) = node.restart().await;

    let start = Instant::now();
    let window = Duration::from_secs(u64::from(size.seconds));
    let mut cpu = f64::MAX;
    // Wait for the CPU load to settle. At first the safekeeper asks the object store whether all
    // WAL is archived, for each timeline that was not idle yet.
    while cpu > 0.02 && start.elapsed() < 30 * window {
        let before = usage(node.pid()).1;
        tokio::time::sleep(window).await;
        cpu = (usage(node.pid()).1 - before).as_secs_f64() / window.as_secs_f64();
    }

    let (memory, _, files) = usage(node.pid());
    println!(
        "  {what}: stop {:.2} s, start {:.2} s, {:.1} KiB of memory and {:.1} KiB of disk each, \
         {files} open files, {:.1} ms of CPU a second from {:.0} s on",
        stopped.as_secs_f64(),
        started.as_secs_f64(),
        memory.saturating_sub(empty) as f64 / 1024.0 / count as f64,
        disk_bytes(&node.dir) as f64 / 1024.0 / count as f64,
        cpu * 1e3,
        (start.elapsed() - window).as_secs_f64()
    );
}

/// Idle timelines: new ones, then the same after a compute wrote to each.
pub async fn idle(size: Size) {
    let count = size.samples * 5;
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = Node::start(dir.path(), 1).await;
    let empty = usage(node.pid()).0;
    println!("\nOne safekeeper with {count} idle timelines");

    let members = [node.member().await];
    let start = Instant::now();
    iter(0..count).for_each_concurrent(CLIENTS, |number| node.create(id(number), &members)).await;
    println!(
        "  made in {:.1} s: {:.2} ms each",
        start.elapsed().as_secs_f64(),
        start.elapsed().as_secs_f64() * 1e3 / count as f64
    );
    report(&mut node, "never written", count, empty, size).await;

    let identity = WalIdentity {
        major: types::Major::V17,
        system_id: 7,
        timeline: PgTimelineId(1),
        segment_size: 1 << 24,
    };
    let mut writer = WalWriter::new(identity, START.0, START.1);
    writer.append(&NewRecord::message("bench", &[1; 10_000])).expect("a record");
    let wal = Bytes::from(writer.into_bytes());

    let write = async |number| {
        let mut leader = node.lead(id(number)).await;
        leader.append(&wal, leader.end);
        let end = leader.flushed().await;
        leader.append(&Bytes::new(), end);
        leader.flushed().await;
    };

    iter(0..count).for_each_concurrent(CLIENTS, write).await;
    report(&mut node, "written once", count, empty, size).await;
}

/// Commits per second of several timelines at once, each with one commit under way.
pub async fn busy(size: Size) {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::start(dir.path(), 1).await;
    let members = [node.member().await];
    println!(
        "\nOne safekeeper, one 512-byte commit after the other in each timeline, against threads \
         that write as many files"
    );

    let time = Duration::from_secs(u64::from(size.seconds));
    let mut alone = 0.0;
    for count in [1, 4, 16, 64] {
        let mut leaders = Vec::new();
        for number in 0..count {
            node.create(id(number), &members).await;
            leaders.push(node.lead(id(number)).await);
        }

        let wal = Bytes::from(vec![1; 512]);
        let start = Instant::now();
        let write = async |mut leader: Leader| {
            let mut times = Vec::new();
            while start.elapsed() < time {
                let begin = Instant::now();
                leader.append(&wal, START.0);
                leader.flushed().await;
                times.push(begin.elapsed());
            }
            times
        };

        let times = futures::future::join_all(leaders.into_iter().map(write)).await.concat();
        let rate = times.len() as f64 / start.elapsed().as_secs_f64();
        alone = if count == 1 { rate } else { alone };
        let floor = files_floor(dir.path(), count, time);

        println!(
            "  {count:2} timelines  {rate:6.0} commits/s  p50 {:5.0} µs  {:.1} times one alone  \
             files {floor:6.0}/s  ratio {:.2}",
            microseconds(median(times)),
            rate / alone,
            rate / floor
        );
    }
}
