//! Checks what clients of the proxy see while their endpoint sleeps, moves, is cut off and fails
//! over: transactions must be serializable, and no read may be stale (hazard H-N19).

mod check;
mod clients;

use std::time::Duration;

use self::check::{Anomaly, Outcome};
use self::clients::Clients;
use crate::Hosts;

const ENDPOINT: &str = "endpoint-lists%3Amain";

/// What happens to the endpoint.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// Its clients are idle until it sleeps.
    Sleep,
    /// Its host is drained.
    Move,
    /// Its host hears only clients, so it cannot learn of its successor.
    Partition,
    /// Its host is frozen until there is a successor.
    Freeze,
    /// Its host dies.
    Failover,
}

/// Each kind of event.
pub const EVENTS: [Event; 5] =
    [Event::Sleep, Event::Move, Event::Partition, Event::Freeze, Event::Failover];

/// Lets `events` happen on three new hosts, and fails if the history has an anomaly. Run it [in a
/// network of its own](crate::in_own_network).
pub async fn run(events: impl IntoIterator<Item = Event>) {
    let mut hosts = Hosts::start(3).await;
    let way = hosts.create_project("lists", &["--sleep-after", "2s"]);
    let ways = [1, 2, 3].map(|host| way.at(&hosts.address(host)));
    let clients = Clients::start(&ways);

    for event in events {
        clients.progress(30).await;
        let home = hosts.host_of(ENDPOINT);
        println!("{event:?} on host {home}");
        inject(&mut hosts, &clients, event, home).await;
        hosts.await_ready();
    }
    clients.progress(30).await;

    let history = clients.end(&ways[0]).await;
    let anomalies = check::anomalies(&history);
    for anomaly in anomalies.iter().take(5) {
        let members = match anomaly {
            Anomaly::Cycle(members) => &members[..],
            Anomaly::FalseValue(one)
            | Anomaly::OtherOrder(one)
            | Anomaly::PartialRead(one)
            | Anomaly::StaleRead(one) => std::slice::from_ref(one),
        };
        println!("{anomaly:?}");
        members.iter().for_each(|index| println!("  {:?}", history[*index]));
    }

    let count = |outcome| history.iter().filter(|one| one.outcome == outcome).count();
    let [committed, aborted, unknown] =
        [Outcome::Committed, Outcome::Aborted, Outcome::Unknown].map(count);
    println!("{committed} transactions committed, {aborted} aborted, {unknown} without an answer");
    assert!(anomalies.is_empty(), "{} anomalies", anomalies.len());
}

async fn inject(hosts: &mut Hosts, clients: &Clients, event: Event, home: usize) {
    match event {
        Event::Sleep => {
            clients.set_paused(true);
            hosts.await_sleep(ENDPOINT);
            clients.set_paused(false);
        }
        Event::Move => hosts.move_work_off(home),
        Event::Partition => {
            let others = Vec::from_iter(hosts.running().into_iter().filter(|host| *host != home));
            hosts.cut_store(home);
            hosts.cut(home, &others);
            await_successor(clients).await;
            hosts.heal();
        }
        Event::Freeze => {
            hosts.signal(home, libc::SIGSTOP);
            await_successor(clients).await;
            hosts.signal(home, libc::SIGCONT);
        }
        Event::Failover => {
            hosts.kill(home);
            await_successor(clients).await;
            hosts.boot(home);
        }
    }
}

async fn await_successor(clients: &Clients) {
    // Answers that were on their way do not count.
    tokio::time::sleep(Duration::from_millis(500)).await;
    clients.progress(60).await;
}
