//! What all parts of a running node share. This module depends on none of them.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::addresses::Loopback;
use catalog::roster::{NodeEntry, Roster};
use catalog::store::roster_store::RosterStore;
use parking_lot::{Mutex, MutexGuard};
use planner::view::{Report, View};
use relay::Relay;
use tokio::sync::watch;
use tokio::time::Instant;
use types::NodeId;
use wire::problems::Problems;

/// One node of a cluster of several hosts.
pub struct Node {
    /// Its entry in the roster at its start. Name, number, address and roles never change.
    pub entry: NodeEntry,
    /// The host's name or address at which it listens.
    pub listen: String,
    /// Where its roles listen.
    pub loopback: Loopback,
    /// All nodes.
    pub roster: RosterStore,
    /// Its connections to them.
    pub relay: Relay,
    /// What is wrong with the node itself.
    pub problems: Problems,
    started_at: Instant,
    view: watch::Sender<View>,
    routes_to_apis: Mutex<BTreeMap<NodeId, String>>,
}

impl Node {
    /// A node that has not heard from any other node yet.
    pub fn new(entry: NodeEntry, listen: String, roster: RosterStore, relay: Relay) -> Node {
        let own_id = entry.node_id;
        let reports = [(own_id, Report { boot_id: rand::random(), ..Report::default() })].into();
        let view = watch::Sender::new(View {
            own_id,
            roster: roster.get(),
            catalog: None,
            reports,
            majority_since: None,
        });
        Node {
            loopback: Loopback::of(roster.get().tenant_id, own_id),
            entry,
            listen,
            roster,
            relay,
            problems: Problems::default(),
            started_at: Instant::now(),
            view,
            routes_to_apis: Mutex::default(),
        }
    }

    /// Its number.
    pub fn id(&self) -> NodeId {
        self.entry.node_id
    }

    /// How long it has run. The planner has no clock, and measures time by this.
    pub fn uptime(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Its entry in a roster, to be changed. That of a node which has replaced it is not its own.
    pub fn own_entry<'a>(&self, roster: &'a mut Roster) -> anyhow::Result<&'a mut NodeEntry> {
        let entry = roster.node_mut(self.id())?;
        anyhow::ensure!(entry.ticket_hash == self.entry.ticket_hash, "the node was replaced");
        Ok(entry)
    }

    /// What the node knows now.
    pub fn view(&self) -> View {
        self.view.borrow().clone()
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

    /// Changes the view, and wakes the subscribers if anything is new.
    pub fn change_view(&self, change: impl FnOnce(&mut View)) {
        let versions = |view: &View| {
            (view.roster.version, view.catalog.as_ref().map(|catalog| catalog.version))
        };
        self.view.send_if_modified(|view| {
            let before = (versions(view), view.reports.clone());
            change(view);
            let has_majority = view.has_majority();
            view.majority_since =
                has_majority.then(|| view.majority_since.unwrap_or_else(|| self.uptime()));
            view.reports.entry(view.own_id).or_default().has_majority = has_majority;
            before.0 != versions(view) || before.1 != view.reports
        });
    }

    /// Changes what the node reports about itself.
    pub fn report(&self, change: impl FnOnce(&mut Report)) {
        self.change_view(|view| change(view.reports.entry(view.own_id).or_default()));
    }

    /// By node, the port on loopback that leads to that node's own management API.
    pub fn routes_to_apis(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.routes_to_apis.lock()
    }
}
