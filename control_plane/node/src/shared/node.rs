//! What all parts of a running node share. This module depends on none of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::Context as _;
use catalog::addresses::Loopback;
use catalog::branch::{Branch, Password};
use catalog::feature_level::FeatureLevel;
use catalog::import::Source;
use catalog::placement::SeenEndpoint;
use catalog::roles::EndpointKind;
use catalog::roster::{NodeEntry, Roster};
use import::address::Address;
use parking_lot::Mutex;
use persistence::roster_store::RosterStore;
use planner::actions::Plan;
use planner::observed::deadlines::Now;
use planner::observed::history::History;
use planner::observed::report::Report;
use planner::observed::storage::StorageReport;
use planner::observed::view::View;
use relay::Relay;
use tokio::sync::watch;
use types::{NodeId, TimelineId};
use wire::problems::Problems;

use crate::directory::password::{self, PasswordKey};
use crate::processes::ProcessRecord;
use crate::shared::clock;
use crate::shared::gate::Gate;
use crate::shared::public_side::PublicSide;

/// One node of a cluster.
pub struct Node {
    /// Its entry in the roster at its start. Name, number, address and roles never change.
    pub entry: NodeEntry,
    /// The host's name or address at which it listens.
    pub listen: String,
    /// Where its relay listens for its roles.
    pub loopback: Loopback,
    /// All nodes.
    pub roster: RosterStore,
    /// Its connections to them.
    pub relay: Relay,
    /// What is wrong with the node itself.
    pub problems: Problems,
    /// What it remembers of its views. [`Node::decide`] brings that up to date.
    pub history: Mutex<History>,
    /// What it has found by asking the storage roles, while it is in control.
    pub storage: Mutex<StorageReport>,
    /// By node, the port on loopback that leads to that node's own management API.
    pub routes_to_apis: Mutex<BTreeMap<NodeId, String>>,
    /// Where the endpoints listen that serve here, by the ids of their processes.
    pub serving: Mutex<BTreeMap<String, ProcessRecord>>,
    /// The gates of the endpoints that are placed here, by the same ids.
    pub gates: Mutex<BTreeMap<String, Gate>>,
    /// Tells of a change of `serving` that the view does not show.
    pub reroute: tokio::sync::Notify,
    /// What it offers to clients.
    pub public_side: watch::Sender<PublicSide>,
    /// By how many seconds the clock of each node that it hears is ahead of its own.
    pub clock_offsets: Mutex<BTreeMap<NodeId, i64>>,
    /// The key of generated passwords, if this or another node has it.
    pub password_key: Mutex<Option<PasswordKey>>,
    /// The sum of the positions up to which its pageserver has applied WAL. It changes with each
    /// write.
    pub writes: AtomicU64,
    view: watch::Sender<View>,
    /// How many [`Operation`]s there are on each timeline.
    operations: Mutex<BTreeMap<TimelineId, usize>>,
}

/// Tells all planners that a command is working on a timeline, until this is dropped or the node
/// dies.
pub struct Operation {
    node: Arc<Node>,
    timeline_id: TimelineId,
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.node.count_operations(self.timeline_id, -1);
    }
}

impl Node {
    /// A node that has not heard from any other node yet.
    pub fn new(entry: NodeEntry, listen: String, roster: RosterStore, relay: Relay) -> Node {
        let own = Report {
            boot_id: rand::random(),
            architecture: types::Architecture::OWN,
            ..Report::default()
        };
        Node {
            loopback: Loopback::of(roster.get().tenant_id, entry.node_id),
            view: watch::Sender::new(View::new(entry.node_id, roster.get(), own)),
            entry,
            listen,
            roster,
            relay,
            problems: Problems::default(),
            history: Mutex::default(),
            storage: Mutex::default(),
            routes_to_apis: Mutex::default(),
            serving: Mutex::default(),
            gates: Mutex::default(),
            reroute: tokio::sync::Notify::new(),
            public_side: watch::Sender::default(),
            clock_offsets: Mutex::default(),
            password_key: Mutex::default(),
            writes: AtomicU64::new(0),
            operations: Mutex::default(),
        }
    }

    /// Its number.
    pub fn id(&self) -> NodeId {
        self.entry.node_id
    }

    /// Whether the cluster is this node alone, and no other host can call it. Then users see no
    /// nodes.
    pub fn is_standalone(&self) -> bool {
        self.entry.port == 0
    }

    /// Its entry in a roster, to be changed. That of a node which has replaced it is not its own.
    pub fn own_entry<'a>(&self, roster: &'a mut Roster) -> anyhow::Result<&'a mut NodeEntry> {
        let entry = roster.node_mut(self.id())?;
        anyhow::ensure!(entry.ticket_hash == self.entry.ticket_hash, "the node was replaced");
        Ok(entry)
    }

    /// The first superuser's password as it was generated, if this node can decrypt it.
    pub fn password(&self) -> Option<String> {
        self.password_key.lock().as_ref()?.decrypt(&self.roster.get())
    }

    /// The password that was generated for the owner of a branch, if this node can decrypt it.
    pub fn password_of(&self, branch: &Branch) -> Option<String> {
        let Some(own) = &branch.password else { return self.password() };
        let tenant_id = self.roster.get().tenant_id;
        self.password_key.lock().as_ref()?.reveal(own.encrypted.as_ref()?, tenant_id)
    }

    /// How to log in to a source, if this node can decrypt that.
    pub fn address_of(&self, source: &Source) -> anyhow::Result<Address> {
        self.decrypt_address(&source.encrypted_address)
    }

    /// Undoes [`Node::encrypt_address`].
    pub fn decrypt_address(&self, encrypted: &str) -> anyhow::Result<Address> {
        let key = *self.password_key.lock();
        let tenant_id = self.roster.get().tenant_id;
        let json = key.and_then(|key| key.reveal(encrypted, tenant_id));
        let json = json.context(
            "this node lacks the key to the source's password: put the saved password.key into a \
             node's folder. If it is lost, run 'varve key new-password-key', and then repeat \
             'varve import' with the source's address",
        )?;
        // The error would quote it.
        serde_json::from_str(&json).ok().context("the source's address is damaged")
    }

    /// A source's address as the catalog keeps it.
    pub fn encrypt_address(&self, address: &Address) -> anyhow::Result<String> {
        let roster = self.roster.get();
        let mut others = roster.nodes.iter().filter(|node| node.node_id != self.id());
        if address.has_later_options()
            && let Some(old) = others.find(|node| node.is_below(FeatureLevel::REFRESH))
        {
            anyhow::bail!(
                "the node '{}' has a version of Varve that would ignore hostaddr, sslcert, \
                 require_auth and channel_binding: upgrade or remove it",
                old.name
            );
        }
        let key = self.password_key.lock().with_context(|| {
            format!("the source's password cannot be encrypted: {}", password::NO_KEY)
        })?;
        key.encrypt(&serde_json::to_string(address)?, roster.tenant_id)
    }

    /// A new password, in plain text and as the catalog keeps it.
    pub fn generate_password(&self) -> anyhow::Result<(String, Password)> {
        let plain = password::generate();
        let key = *self.password_key.lock();
        let stored = password::protect(&plain, key, self.roster.get().tenant_id)?;
        Ok((plain, stored))
    }

    /// The gate of an endpoint, if this node runs it for its present placement.
    pub fn gate_of(&self, branch: &Branch, kind: EndpointKind) -> Option<Gate> {
        let seen = SeenEndpoint::of(branch, kind);
        self.gates.lock().get(&seen.process_id()).filter(|gate| *gate.endpoint == seen).cloned()
    }

    /// What the node knows now.
    pub fn view(&self) -> View {
        self.view.borrow().clone()
    }

    /// Calls one of the planner's functions with what the node knows now.
    pub fn decide<T>(&self, decide: impl FnOnce(&View, &History, Now) -> T) -> T {
        // The view is taken under the lock, so that the history never sees an older one again.
        let mut history = self.history.lock();
        let view = self.view();
        let now = clock::now();
        history.observe(&view, now);
        decide(&view, &history, now)
    }

    /// What the planner would do now.
    pub fn plan(&self) -> Plan {
        let storage = self.storage.lock().clone();
        self.decide(|view, history, now| planner::plan(view, history, &storage, now))
    }

    /// Signals whenever the view changes.
    pub fn subscribe(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    /// Returns the first value that `check` finds in the view, now or after a change.
    pub async fn until<T>(&self, mut check: impl FnMut(&View) -> Option<T>) -> T {
        let mut changes = self.subscribe();
        loop {
            if let Some(found) = check(&changes.borrow_and_update()) {
                return found;
            }
            // The sender is our own.
            let _ = changes.changed().await;
        }
    }

    /// Changes the view, and wakes the subscribers if anything is new. Heartbeats wait for the same
    /// lock, so `change` must do no IO.
    pub fn change_view(&self, change: impl FnOnce(&mut View)) {
        let stamps = |view: &View| {
            (
                view.has_lost_store,
                view.roster.nonce,
                view.catalog.as_ref().map(|catalog| catalog.nonce),
            )
        };
        self.view.send_if_modified(|view| {
            let before = (stamps(view), view.reports.clone());
            change(view);
            before.0 != stamps(view) || before.1 != view.reports
        });
    }

    /// Changes what the node reports about itself.
    pub fn report(&self, change: impl FnOnce(&mut Report)) {
        self.change_view(|view| change(view.own_mut()));
    }

    /// See [`Operation`].
    pub fn begin_operation(self: &Arc<Node>, timeline_id: TimelineId) -> Operation {
        self.count_operations(timeline_id, 1);
        Operation { node: self.clone(), timeline_id }
    }

    fn count_operations(&self, timeline_id: TimelineId, change: isize) {
        let mut operations = self.operations.lock();
        let count = operations.entry(timeline_id).or_default();
        *count = count.saturating_add_signed(change);
        operations.retain(|_, count| *count > 0);
        self.report(|report| report.operations = operations.keys().copied().collect());
    }
}
