//! Postgres's own benchmark program.

use std::time::Duration;

use harness::postgres_tool;

use crate::cpu;
use crate::table::{Bench, Run};

/// Rows of `pgbench_accounts` for each unit of scale.
pub const ACCOUNTS: usize = 100_000;

/// Makes and fills pgbench's tables.
pub fn load(url: &str, scale: u32) {
    postgres_tool("pgbench", &["-i", "-q", "-s", &scale.to_string(), url]);
}

/// The name of a row.
pub fn with_clients(name: &str, clients: u32) -> String {
    format!("{name}, {clients} client{}", if clients == 1 { "" } else { "s" })
}

/// As [`rate`], with the time that all CPUs work for a transaction. That is taken in the middle of
/// the run, when all clients have logged in.
pub fn rate_and_cost(url: &str, seconds: u32, clients: u32, arguments: &[&str]) -> Run {
    let tenth = Duration::from_secs(seconds.into()) / 10;
    std::thread::scope(|scope| {
        let sampling = scope.spawn(|| {
            std::thread::sleep(2 * tenth);
            cpu::busy_during(7 * tenth)
        });
        let rate = rate(url, seconds, clients, arguments);
        Run { rate, cpu_microseconds: sampling.join().expect("a thread") * 1e6 / rate }
    })
}

/// Transactions a second, without the time to connect.
pub fn rate(url: &str, seconds: u32, clients: u32, arguments: &[&str]) -> f64 {
    // On a busy machine a single second can be over before all clients are connected.
    let length =
        if seconds > 1 { format!("--time={seconds}") } else { "--transactions=5".to_owned() };
    rate_for(url, &length, clients, arguments)
}

/// Lookups by four clients in their first `seconds`.
pub fn select_for(bench: &Bench, url: &str, seconds: u32) -> f64 {
    if bench.size.seconds > 1 {
        rate_for(url, &format!("--time={seconds}"), 4, &["-S"])
    } else {
        rate(url, 1, 4, &["-S"])
    }
}

fn rate_for(url: &str, length: &str, clients: u32, arguments: &[&str]) -> f64 {
    let clients = format!("--client={clients}");

    let text = postgres_tool(
        "pgbench",
        &[&["-n", "-M", "prepared", "-j", "2", &clients, length], arguments, &[url]].concat(),
    );

    let line = text
        .lines()
        .find(|line| line.starts_with("tps = "))
        .unwrap_or_else(|| panic!("pgbench reports no tps:\n{text}"));
    line.split(' ').nth(2).and_then(|number| number.parse().ok()).expect("a number")
}
