//! The pageserver's side of the cache that all hosts share: it announces the layers that are too
//! large for its own host, and asks the nodes for their parts. [`crate::peer_cache`] answers.
//!
//! A node that fails a request is not asked again until it has taken an announcement.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use layers::{Announcement, Holders, PartRequest, Storage};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use types::NodeId;
use wire::cache::PeerList;
use wire::client::{Client, CopyReader, CopyWriter};
use wire::frame::WireError;
use wire::sockets::Sockets;

/// The command after which a connection carries [`Request`]s.
pub const COMMAND: &str = "parts";
/// The interval between two checks of the layers in use.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// An announcement that has not changed is repeated after this time.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);
/// A node that has not answered by then counts as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Each connection to a node carries one read at a time. An announcement may take one more.
const CONNECTIONS_MAX: usize = 16;

/// One CopyData message, in JSON. Its answer has the bytes that were asked for, or none.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Hold your stripes of these layers.
    Announce(Announcement),
    /// Send these bytes if you have them.
    Read(PartRequest),
}

/// The nodes that share their disks.
pub struct Peers {
    token_file: PathBuf,
    sockets: Sockets,
    list: Mutex<PeerList>,
    nodes: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
}

struct Peer {
    address: String,
    token_file: PathBuf,
    sockets: Sockets,
    is_up: AtomicBool,
    turns: Semaphore,
    idle: Mutex<Vec<(CopyReader, CopyWriter)>>,
}

impl Peers {
    /// Knows no node before [`Peers::set_list`].
    pub fn new(token_file: PathBuf, sockets: Sockets) -> Arc<Peers> {
        Arc::new(Peers { token_file, sockets, list: Mutex::default(), nodes: Mutex::default() })
    }

    /// Takes the nodes as the pageserver's own node sees them.
    pub fn set_list(&self, list: PeerList) {
        let mut nodes = self.nodes.lock();
        nodes.retain(|id, _| list.peers.iter().any(|peer| peer.node_id == *id));
        for peer in &list.peers {
            nodes.entry(peer.node_id).or_insert_with(|| {
                Arc::new(Peer {
                    address: peer.address.clone(),
                    token_file: self.token_file.clone(),
                    sockets: self.sockets.clone(),
                    is_up: AtomicBool::new(false),
                    turns: Semaphore::new(CONNECTIONS_MAX),
                    idle: Mutex::default(),
                })
            });
        }
        *self.list.lock() = list;
    }

    /// Announces the layers that `storage` shares, until the future is dropped.
    pub async fn keep_announcing(self: Arc<Self>, storage: Arc<Storage>) {
        let mut last = (Announcement::default(), Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            let PeerList { budget_bytes, peers } = self.list.lock().clone();
            let holders =
                Holders(peers.iter().map(|one| (one.node_id, one.budget_bytes)).collect());
            let announcement = storage.share_layers(self.clone(), holders, budget_bytes);
            if announcement.layers.is_empty() {
                continue;
            }

            let is_due = announcement != last.0 || last.1.elapsed() >= ANNOUNCE_INTERVAL;
            let mut nodes = Vec::from_iter(self.nodes.lock().values().cloned());
            nodes.retain(|peer| is_due || !peer.is_up.load(Relaxed));
            if is_due {
                last = (announcement.clone(), Instant::now());
            }
            let request = Request::Announce(announcement);
            join_all(nodes.iter().map(|peer| peer.ask(&request))).await;
        }
    }
}

#[async_trait]
impl layers::Peers for Peers {
    async fn read(&self, node_id: NodeId, request: PartRequest) -> Option<Bytes> {
        let peer =
            self.nodes.lock().get(&node_id).filter(|peer| peer.is_up.load(Relaxed)).cloned()?;
        // If the caller gives up, the answer is still read, so that the connection can be kept.
        let read = async move {
            // A long queue here does not show that the node is down.
            let _turn = timeout(ANSWER_TIMEOUT, peer.turns.acquire()).await.ok()?;
            if peer.is_up.load(Relaxed) { peer.ask(&Request::Read(request)).await } else { None }
        };
        wire::task::spawn(read).await.ok()?
    }
}

impl Peer {
    async fn ask(&self, request: &Request) -> Option<Bytes> {
        let outcome = timeout(ANSWER_TIMEOUT, self.exchange(request)).await;
        match outcome.unwrap_or_else(|elapsed| Err(WireError::Io(elapsed.into()))) {
            Ok(bytes) => {
                self.is_up.fetch_or(matches!(request, Request::Announce(_)), Relaxed);
                Some(bytes)
            }
            Err(error) => {
                self.idle.lock().clear();
                if self.is_up.swap(false, Relaxed) {
                    tracing::info!(self.address, %error, "a node sends no parts for now");
                }
                None
            }
        }
    }

    async fn exchange(&self, request: &Request) -> Result<Bytes, WireError> {
        let idle = self.idle.lock().pop();
        let (mut reader, mut writer) = match idle {
            Some(connection) => connection,
            None => {
                let token = wire::auth::read_token(&self.token_file)?;
                let address = self.sockets.role_address(&self.address);
                let client = Client::connect(&address, &[("user", "varve")], &token).await?;
                client.copy_both(COMMAND).await?
            }
        };
        writer.copy_data(&serde_json::to_vec(request).map_err(std::io::Error::from)?);
        writer.flush().await?;
        let answer = reader.next().await?;
        let answer = answer.ok_or_else(|| WireError::Protocol("the copy has ended".into()))?;
        self.idle.lock().push((reader, writer));
        Ok(answer)
    }
}
