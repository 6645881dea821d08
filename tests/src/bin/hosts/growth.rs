//! What depends on the number of projects that have been used, with a store 30 ms away: the
//! requests of an idle cluster, and the first query after a failover and after a restore.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use harness::{Distance, Hosts, eventually};
use serde_json::Value;

/// Projects that are made at the same time.
const PARALLEL: usize = 4;
/// A pageserver keeps a timeline awake for ten minutes after its last reader has left.
const SETTLING_TIME: Duration = Duration::from_secs(11 * 60);
const IDLE_TIME: Duration = Duration::from_secs(180);
/// The host to which the cluster is restored. It has no node.
const SPARE: usize = 9;

pub async fn run(projects: usize) {
    let mut hosts = Hosts::start_with_far_store(3);
    hosts.far_store().set_distance(Distance::default());
    let fill = |first| {
        for number in (first..projects).step_by(PARALLEL) {
            hosts.varve(1, &["project", "create", &format!("p{number}"), "--sleep-after", "2s"]);
            let query = "CREATE TABLE IF NOT EXISTS t AS SELECT 7";
            eventually("it has a table", || {
                hosts.output(1, &["psql", &format!("p{number}:main"), "-c", query]).status.success()
            });
            if number % 100 == 99 {
                eprintln!("{} projects", number + 1);
            }
        }
    };
    scope(|threads| (0..PARALLEL).for_each(|first| drop(threads.spawn(move || fill(first)))));
    sleep(SETTLING_TIME);

    hosts.far_store().set_distance(Distance::S3);
    hosts.far_store().take_counts();
    sleep(IDLE_TIME);
    println!(
        "{projects} projects, idle: {} requests in 3 minutes",
        hosts.far_store().take_counts().0
    );

    // The background work of a restore comes to this project last.
    let last = format!("p{}", projects - 1);
    let first_query = |hosts: &Hosts, host| {
        eventually("the project answers", || {
            hosts.output(host, &["psql", &format!("{last}:main"), "-XAtc", "TABLE t"]).stdout
                == b"7\n"
        });
    };
    let listed = hosts.varve(1, &["project", "list", "--prefix", &last, "--json"]);
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    let victim = hosts.host_of(listed[0]["pageserver"].as_str().expect("a name"));
    let began = Instant::now();
    hosts.kill(victim);
    first_query(&hosts, hosts.running()[0]);
    println!("first query after the loss of its pageserver's host: {:.2?}", began.elapsed());

    hosts.running().into_iter().for_each(|host| hosts.kill(host));
    let began = Instant::now();
    let restore =
        ["up", "--restore", "--force", "--no-wait", "--object-store", &hosts.object_store];
    hosts.varve(SPARE, &restore);
    println!("a restore's command returns: {:.2?}", began.elapsed());
    first_query(&hosts, SPARE);
    println!("first query after that restore has begun: {:.2?}", began.elapsed());
    hosts.varve(SPARE, &["down"]);
}
