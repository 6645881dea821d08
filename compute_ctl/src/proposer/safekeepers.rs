//! The connections to all safekeepers: which are reachable, which have fallen silent, and whether
//! they make up a quorum.
//!
//! All of them are read and written in the proposer's loop, without tasks or queues in between,
//! because a commit passes here twice.
//!
//! # The slower minority gets its WAL in batches
//! A commit waits only for a majority, and the work of the other safekeepers competes with it for
//! processors and disks. So while commits follow each other closely, the safekeepers whose answers
//! were not needed for the last one are *held back*: they get the accumulated WAL every few
//! milliseconds. Then they race with the rest again, and the ones that are slow or gone are held
//! back next. To the protocol this looks like a slow network.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use consensus::{Configuration, Member, Reply, Request};
use tokio::time::Instant;
use types::{Lsn, NodeId};
use wire::frame::WireError;
use wire::nodes::Nodes;
use wire::proposer::FromSafekeeper;

use super::background::Background;
use super::link::Link;
use super::spill::Piece;
use super::window::Window;
use crate::endpoint::status::NoQuorum;

/// Time without an answer after which a connection counts as dead. This catches hosts that vanish
/// without closing their connections.
pub const SILENCE_MAX: Duration = Duration::from_secs(15);
/// After this time without an answer, a safekeeper is reported as missing from the quorum.
const REPORTED_AFTER: Duration = Duration::from_secs(3);
/// The timeout right after this machine was suspended. Other machines may have dropped the
/// connection meanwhile, which would not show here.
const SILENCE_MAX_AWAKENED: Duration = Duration::from_secs(5);

/// The proposer's links to the listed safekeepers, and the reason for each link that is missing.
pub struct Safekeepers {
    background: Background,
    nodes: Nodes,
    /// The list of safekeepers is being read.
    is_reading_list: bool,
    /// Safekeepers on the list. Each has a link, or is being connected to.
    listed: BTreeSet<NodeId>,
    links: BTreeMap<NodeId, Link>,
    /// Why the others have no link.
    unreachable: BTreeMap<NodeId, String>,
    /// The unreachable safekeepers that do answer but refuse to take part, for example because
    /// their disk is full.
    refusing: BTreeSet<NodeId>,
}

impl Safekeepers {
    /// Without a connection yet: see [`Safekeepers::connect_listed`].
    pub fn new(nodes: Nodes, background: Background) -> Safekeepers {
        Safekeepers {
            background,
            nodes,
            is_reading_list: false,
            listed: BTreeSet::new(),
            links: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            refusing: BTreeSet::new(),
        }
    }

    /// Starts to connect to every safekeeper that is new on the list.
    pub fn connect_listed(&mut self) {
        for node in self.nodes.last_read() {
            if self.listed.insert(node.node_id) {
                self.background.connect(node.node_id, Duration::ZERO);
            }
        }
    }

    /// Reads the list again, in the background.
    pub fn read_list(&mut self) {
        if !self.is_reading_list {
            self.is_reading_list = true;
            self.background.read_list();
        }
    }

    /// The list was read.
    pub fn on_list_read(&mut self) {
        self.is_reading_list = false;
        self.connect_listed();
    }

    /// A safekeeper was connected to.
    pub fn on_connected(&mut self, link: Link) {
        let node_id = link.member.node_id;
        self.forget_absence(node_id);
        self.links.insert(node_id, link);
    }

    /// An attempt to connect failed, and will be repeated.
    pub fn on_unreachable(&mut self, node_id: NodeId, reason: String) {
        self.refusing.remove(&node_id);
        self.unreachable.insert(node_id, reason);
    }

    fn forget_absence(&mut self, node_id: NodeId) {
        self.refusing.remove(&node_id);
        self.unreachable.remove(&node_id);
    }

    /// A safekeeper that cannot be reached is not on the list any more.
    pub fn on_unlisted(&mut self, node_id: NodeId) {
        self.listed.remove(&node_id);
        self.forget_absence(node_id);
    }

    /// Drops the connection to a safekeeper for this reason, and makes a new one after `delay`.
    pub fn reconnect(&mut self, node_id: NodeId, reason: String, delay: Duration) {
        self.links.remove(&node_id);
        self.release();
        self.on_unreachable(node_id, reason);
        self.background.connect(node_id, delay);
    }

    /// A safekeeper answers that it does not take part. It is asked again after `delay`.
    pub fn on_refused(&mut self, node_id: NodeId, reason: String, delay: Duration) {
        self.reconnect(node_id, reason, delay);
        self.refusing.insert(node_id);
    }

    /// What an operator can do when there is no quorum.
    pub fn next_step(&self) -> &'static str {
        if self.refusing.is_empty() {
            "Start the missing safekeepers. If they run, see the problems that are named for them"
        } else {
            "Commits resume once the causes are fixed: if a disk is full, free some space"
        }
    }

    /// Why the reachable safekeepers are no quorum, or `None` if they are one. `configuration` is
    /// `None` until a safekeeper has said which members have a vote.
    pub fn missing_quorum(&self, configuration: Option<&Configuration>) -> Option<NoQuorum> {
        let (late, answering): (Vec<&Link>, Vec<&Link>) =
            self.links.values().partition(|link| link.is_silent(Instant::now(), REPORTED_AFTER));
        let present = answering.len();
        let all = self.listed.len();
        let is_present = |member| answering.iter().any(|link| link.member == member);
        let is_quorum = configuration
            .map_or(present > all / 2, |configuration| configuration.has_majority(is_present));
        if is_quorum {
            return None;
        }

        let silence = format!("silent for more than {} s", REPORTED_AFTER.as_secs());
        let reasons: Vec<String> = self
            .unreachable
            .iter()
            .chain(late.iter().map(|link| (&link.member.node_id, &silence)))
            .map(|(node_id, reason)| format!("safekeeper {node_id}: {reason}"))
            .collect();
        let what_they_do = if self.refusing.is_empty() { "answer" } else { "take WAL" };
        let text = format!(
            "{present} of {all} safekeepers {what_they_do}, which is no majority ({})",
            reasons.join("; ")
        );
        let is_connected = !late.is_empty() || !self.refusing.is_empty();
        Some(if is_connected { NoQuorum::Unable(text) } else { NoQuorum::Unreachable(text) })
    }

    /// The safekeepers that have been silent for `time`, if the others are no majority.
    pub fn holding_up(&self, configuration: &Configuration, time: Duration) -> Vec<NodeId> {
        let (late, answering): (Vec<&Link>, Vec<&Link>) =
            self.links.values().partition(|link| link.is_silent(Instant::now(), time));
        if configuration.has_majority(|member| answering.iter().any(|link| link.member == member)) {
            return Vec::new();
        }
        late.iter().map(|link| link.member.node_id).collect()
    }

    /// Queues a message for a safekeeper. The WAL of an append comes from what was fetched for that
    /// safekeeper, or from the `window`.
    pub fn send(&mut self, to: NodeId, request: Request, window: &Window) {
        let Some(link) = self.links.get_mut(&to) else { return };
        let (from, to) = match &request {
            Request::Append { from, to, .. } if from < to => (*from, *to),
            _ => return link.send(request, std::iter::empty()),
        };

        let is_all =
            |wal: &[Piece]| wal.iter().map(Piece::len).sum::<u64>() == to.bytes_since(from);
        match link.fetched.take().filter(|(start, wal)| *start == from && is_all(wal)) {
            Some((_, wal)) => link.send(request, wal.into_iter()),
            None => link.send(request, window.slices(from, to)),
        }
    }

    /// WAL from `from` on was fetched for a safekeeper: the next append will need it.
    pub fn on_fetched(&mut self, node_id: NodeId, from: Lsn, wal: Vec<Piece>) {
        if let Some(link) = self.links.get_mut(&node_id) {
            link.fetched = Some((from, wal));
        }
    }

    /// Holds back the safekeepers that do not have the WAL up to `commit_lsn`, which has just been
    /// committed without them.
    pub fn hold_back_slower(&mut self, commit_lsn: Lsn) {
        self.links.values_mut().for_each(|link| link.is_held_back = link.flush_lsn < commit_lsn);
    }

    /// Stops holding back any safekeeper, until the next commit.
    pub fn release(&mut self) {
        self.links.values_mut().for_each(|link| link.is_held_back = false);
    }

    /// Gives every socket what it takes at once; `next` goes on with the rest.
    pub fn send_now(&mut self) {
        self.links.values_mut().for_each(Link::send_now);
    }

    /// The next message from any safekeeper, or why its connection is of no use any more.
    /// Cancel-safe.
    pub async fn next(&mut self) -> (Member, Result<FromSafekeeper, String>) {
        let (member, message) = poll_fn(|context| self.poll(context)).await;
        let message = match message {
            Ok(Some(message)) => FromSafekeeper::decode(message).map_err(|error| error.to_string()),
            Ok(None) => Err("closed by the safekeeper".into()),
            Err(error) => Err(error.to_string()),
        };

        // What a safekeeper passes on from replicas is unsolicited, and counts as no answer.
        if !matches!(message, Ok(FromSafekeeper::Replicas(_) | FromSafekeeper::Feedback(_)))
            && let Some(link) = self.links.get_mut(&member.node_id)
        {
            link.unanswered_since = None;
            if let Ok(FromSafekeeper::Reply(Reply::Flushed { flush_lsn, .. })) = message {
                link.flush_lsn = flush_lsn;
            }
        }
        (member, message)
    }

    fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<(Member, Result<Option<Bytes>, WireError>)> {
        for link in self.links.values_mut() {
            if let Poll::Ready(error) = link.poll_send(context) {
                return Poll::Ready((link.member, Err(WireError::Io(error))));
            }
            if let Poll::Ready(message) = pin!(link.reader.next()).poll(context) {
                return Poll::Ready((link.member, message));
            }
        }
        Poll::Pending
    }

    /// Safekeepers that have owed an answer for too long.
    pub fn silent(&self, now: Instant) -> Vec<NodeId> {
        let silent = self.links.values().filter(|link| link.is_silent(now, SILENCE_MAX));
        silent.map(|link| link.member.node_id).collect()
    }

    /// Call this after the machine was suspended. A safekeeper that owes an answer gets
    /// [`SILENCE_MAX_AWAKENED`] from now on: answers may be on their way, and other machines may
    /// have been suspended as well.
    pub fn on_awakened(&mut self, now: Instant) {
        let since = now.checked_sub(SILENCE_MAX - SILENCE_MAX_AWAKENED).unwrap_or(now);
        for link in self.links.values_mut() {
            link.unanswered_since = link.unanswered_since.map(|_| since);
        }
    }
}
