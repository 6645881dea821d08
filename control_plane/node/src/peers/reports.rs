//! Heartbeats between nodes: each node keeps asking every other one for its [`Report`], over one
//! connection.
//!
//! The question is one byte, and the answer a line of JSON. The answer comes as soon as there is
//! news, and after [`ANSWER_DELAY`] without any. So an answer shows that packets pass in both
//! directions.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use catalog::addresses::REPORTS;
use planner::view::Report;
use relay::{Connection, Handler, Peer};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use types::NodeId;

use crate::shared::node::Node;

/// Longest delay before an answer.
const ANSWER_DELAY: Duration = Duration::from_millis(250);
/// A node that has not answered for this long counts as unreachable. This is most of the time that
/// a failover takes; with less, a busy host would lose its endpoints.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The delay between two attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Longest report: room for ten thousand endpoints with their errors.
const REPORT_BYTES_MAX: u64 = 16 << 20;

/// The handler that answers the other nodes' requests for reports.
pub fn handler(node: Arc<Node>) -> Handler {
    Arc::new(move |connection| {
        let node = node.clone();
        Box::pin(async move { drop(answer(&node, connection).await) })
    })
}

async fn answer(node: &Node, mut connection: Connection) -> io::Result<()> {
    let mut last = None;
    loop {
        timeout(2 * SILENCE_MAX, connection.read_u8()).await??;
        let news =
            node.until(|view| (Some(view.own()) != last.as_ref()).then(|| view.own().clone()));
        last = timeout(ANSWER_DELAY, news).await.ok().or(last);

        let mut line = serde_json::to_vec(&last)?;
        line.push(b'\n');
        connection.write_all(&line).await?;
        connection.flush().await?;
    }
}

/// Keeps the other nodes' reports in the view.
pub async fn keep_asking(node: Arc<Node>) {
    let mut rosters = node.roster.subscribe();
    let mut tasks: BTreeMap<NodeId, (Peer, AbortOnDropHandle<()>)> = BTreeMap::new();
    loop {
        let roster = rosters.borrow_and_update().clone();
        let others = roster.nodes.iter().filter(|other| other.node_id != node.id());
        let peers: BTreeMap<NodeId, Peer> =
            others.filter_map(|other| Some((other.node_id, other.peer()?))).collect();

        tasks.retain(|id, (peer, _)| peers.get(id) == Some(peer));
        node.change_view(|view| {
            view.reports.retain(|id, _| *id == node.id() || tasks.contains_key(id))
        });
        node.report(|report| report.unreachable.retain(|id| peers.contains_key(id)));

        for (id, peer) in peers {
            let follow =
                || AbortOnDropHandle::new(tokio::spawn(follow(node.clone(), id, peer.clone())));
            tasks.entry(id).or_insert_with(|| (peer.clone(), follow()));
        }
        // The sender lives as long as the node.
        let _ = rosters.changed().await;
    }
}

async fn follow(node: Arc<Node>, id: NodeId, peer: Peer) {
    let mut deadline = Instant::now() + SILENCE_MAX;
    let mut is_unreachable = false;
    loop {
        let Err(error) = ask(&node, id, &peer, &mut deadline, &mut is_unreachable).await;
        // The node's last report may come from a process that has exited since.
        node.change_view(|view| {
            _ = view.reports.get_mut(&id).map(|report| report.is_ready = false)
        });

        let now = Instant::now();
        if now > deadline + ANSWER_DELAY && !is_unreachable {
            // This process was stalled itself, so the silence proves nothing: give the other node a
            // little more time to answer.
            deadline = now + SILENCE_MAX / 2;
        } else if now >= deadline {
            if !std::mem::replace(&mut is_unreachable, true) {
                tracing::warn!(
                    "{} does not answer at {}: {error}",
                    node.roster.get().name_of(id),
                    peer.address
                );
                node.change_view(|view| drop(view.reports.remove(&id)));
                node.report(|report| _ = report.unreachable.insert(id));
            }
            deadline = now + SILENCE_MAX;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Asks over one connection until that fails. Each answer moves the `deadline` for the next.
async fn ask(
    node: &Node,
    id: NodeId,
    peer: &Peer,
    deadline: &mut Instant,
    is_unreachable: &mut bool,
) -> io::Result<std::convert::Infallible> {
    let mut connection =
        BufReader::new(timeout_at(*deadline, node.relay.call(peer, REPORTS)).await??);
    let mut line = Vec::new();
    loop {
        line.clear();
        let asking = async {
            connection.write_u8(b'?').await?;
            connection.flush().await?;
            (&mut connection).take(REPORT_BYTES_MAX).read_until(b'\n', &mut line).await
        };
        timeout_at(*deadline, asking).await??;

        let report: Report = serde_json::from_slice(&line)?;
        *deadline = Instant::now() + SILENCE_MAX;
        if std::mem::take(is_unreachable) {
            tracing::info!("{} answers", node.roster.get().name_of(id));
        }

        node.change_view(|view| {
            view.reports.insert(id, report);
            view.reports.entry(view.own_id).or_default().unreachable.remove(&id);
        });
    }
}
