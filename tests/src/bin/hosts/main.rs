//! Long runs on a cluster of several hosts: `cargo xtask hosts`, as root. Each host is a network
//! namespace, and they share only an S3 server.

mod projects;

mod chaos;
mod clients;
mod growth;
mod upgrade;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use harness::{Hosts, Ledger, eventually, histories, in_own_network};
use rand::seq::IndexedRandom as _;

/// Delay between two transactions of one client. All hosts share this machine's cores.
const CLIENT_DELAY: Duration = Duration::from_millis(5);

#[derive(Parser)]
enum Run {
    /// Break hosts at random under load. Nothing acknowledged may be lost, and commits must go on
    /// whenever a majority can talk.
    Chaos {
        /// For how long.
        #[arg(long, default_value = "60")]
        minutes: u64,
        /// Repeats the faults of another run, but not their timing.
        #[arg(long, default_value_t = rand::random(), hide_default_value = true)]
        seed: u64,
        /// With further projects of PostgreSQL 15 and 18, which must be installed.
        #[arg(long)]
        projects: bool,
        /// With the object store 30 ms away, and a table that is larger than the caches.
        #[arg(long)]
        far: bool,
    },
    /// Kill the host of the endpoint under load, and measure how long it takes until a commit
    /// through another host's address.
    Failover {
        /// How often.
        #[arg(long, default_value = "100")]
        tries: usize,
        /// With a standby, whose pages the next primary takes over.
        #[arg(long)]
        standby: bool,
    },
    /// Let an endpoint sleep, move and fail at random, and look for anomalies in what the clients
    /// of the proxies have seen.
    Histories {
        /// How many such events.
        #[arg(long, default_value = "100")]
        events: usize,
    },
    /// Connect with common drivers and tools through each node's proxy, also after a sleep and a
    /// failover. They are installed first.
    Clients,
    /// Measure what depends on the number of projects. Compare a run with 10 to one with 1000.
    Growth {
        /// How many projects are made and used.
        projects: std::num::NonZeroUsize,
    },
    /// Upgrade a cluster under load.
    Upgrade {
        /// The `varve` program of the earlier version.
        earlier: PathBuf,
    },
}

fn main() {
    match Run::parse() {
        Run::Chaos { minutes, seed, projects, far } => {
            in_own_network(chaos::run(Duration::from_secs(60 * minutes), seed, projects, far))
        }
        Run::Failover { tries, standby } => in_own_network(time_failovers(tries, standby)),
        Run::Histories { events } => {
            let choose = |_| *histories::EVENTS.choose(&mut rand::rng()).expect("an event");
            in_own_network(histories::run((0..events).map(choose)))
        }
        Run::Clients => in_own_network(clients::run(clients::install())),
        Run::Growth { projects } => in_own_network(growth::run(projects.get())),
        Run::Upgrade { earlier } => in_own_network(upgrade::run(earlier)),
    }
}

/// Clients at the addresses of `count` hosts, whether those exist yet or not.
async fn start_load(hosts: &Hosts, count: usize) -> Ledger {
    let urls: Vec<String> = (1..=count).map(|host| hosts.url(host)).collect();
    Ledger::start_persistent(&urls, 4, CLIENT_DELAY).await
}

async fn time_failovers(tries: usize, standby: bool) {
    let mut hosts = Hosts::start_with_far_store(3);
    let ledger = start_load(&hosts, 3).await;

    let mut times = Vec::new();
    for number in 0..tries {
        ledger.progress(100).await;

        // Every other time the pageserver is lost with the endpoint.
        let with_pageserver = number % 2 == 1;
        let pageserver = hosts.host_of("pageserver");
        if !with_pageserver {
            hosts.separate_from_pageserver();
        } else if hosts.host_of("endpoint-main") != pageserver {
            hosts.gather_on(pageserver).await;
        }

        let victim = hosts.host_of("endpoint-main");
        if standby {
            hosts.varve(victim, &["endpoint", "start", "--standby"]);
            eventually("the standby is on another host", || {
                hosts.host_of("replica-main") != victim
            });
            hosts.varve(victim, &["endpoint", "start", "--standby"]);
        }

        let started = Instant::now();
        hosts.kill(victim);
        hosts.commit_through(hosts.running()[number / 2 % 2]).await;
        times.push(started.elapsed());
        println!(
            "{:3}  n{victim} with the endpoint{}: {:.2?}",
            number + 1,
            if with_pageserver { " and the pageserver" } else { "" },
            started.elapsed()
        );

        hosts.boot(victim);
        hosts.await_ready();
    }

    let transactions = ledger.acknowledged();
    ledger.check(&hosts.url(1)).await;
    times.sort();
    println!(
        "median {:.2?}, worst {:.2?}; {transactions} acknowledged transactions: nothing lost, \
         doubled or invented",
        times[tries / 2],
        times[tries - 1]
    );
}
