//! Tells the nodes that a command has changed the roster, so that they need not poll for it.
//!
//! A command has no key that nodes know, and needs none. A node reads the roster whenever it
//! rejects a caller, since the caller may be a new node. The node trusts only the object store, and
//! reads from it at most once a second.

use std::io::Write as _;
use std::time::Duration;

use catalog::roster::Roster;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};

/// Between two listings of the roster by the node in control, for commands that could not call any
/// node. Those of earlier versions never do, and wait 30 seconds for new keys.
pub const ROSTER_INTERVAL: Duration = Duration::from_secs(25);
/// Longest wait for the first node to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for the others after that. Slower nodes learn of the change from the first.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);

/// Tells the nodes that the roster `before` has become `after`.
///
/// If none can be reached, they find the change with their next poll. A change of keys waits for
/// that, because its command goes on as if the nodes knew: it retires the old keys, or says that
/// they are void.
pub async fn announce(before: &Roster, after: &Roster) {
    let keys = |roster: &Roster| (roster.key_generation, roster.key_generation_min);
    let has_nodes = after.nodes.iter().any(|node| node.peer().is_some());
    if !call_nodes(after).await && has_nodes && keys(before) != keys(after) {
        // Only commands announce, and they have no log. If this cannot be written, there is nowhere
        // else to say it.
        let seconds = ROSTER_INTERVAL.as_secs();
        let _ = writeln!(
            std::io::stderr(),
            "varve: no node can be reached from here: waiting {seconds} s, until they have polled \
             the store"
        );
        sleep(ROSTER_INTERVAL).await;
    }
}

/// Calls all nodes that have ever started, and returns whether one was reached.
async fn call_nodes(roster: &Roster) -> bool {
    let call = async |address: String| {
        TcpStream::connect(address).await?.write_all(b"the roster has changed\n").await
    };
    let mut calls: FuturesUnordered<_> =
        roster.nodes.iter().filter_map(|node| Some(call(node.peer()?.address))).collect();

    let mut deadline = Instant::now() + CONNECT_TIMEOUT;
    let mut has_reached = false;
    while let Ok(Some(outcome)) = timeout_at(deadline, calls.next()).await {
        if outcome.is_ok() {
            deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            has_reached = true;
        }
    }
    has_reached
}
