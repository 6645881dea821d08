//! A model of what a node does on its host: heartbeats, reading the store, probes, and its
//! pageservers. All decisions in it are the planner's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::roster::NodeRole;
use persistence::catalog_store::CatalogStore;
use persistence::roster_store::RosterStore;
use planner::host::duties::PageserverMode;
use planner::host::{duties, health, omissions};
use planner::observed::heartbeat::SILENCE_MAX;
use planner::observed::history::History;
use planner::observed::report::{Health, PageserverReport, Report};
use planner::observed::storage::StorageReport;
use planner::observed::view::View;
use rand::RngExt as _;
use types::{NodeId, PageserverId};

use crate::rules::Flaw;
use crate::store::finish;
use crate::world::{Disk, Node, OTHER_MAJOR, TENANT, World};

/// Some request of a node finds within this time that the store is away.
const REQUEST_INTERVAL: Duration = Duration::from_secs(18);
const PAGESERVER_SILENCE_MAX: Duration = Duration::from_secs(8);
/// The requests in a row that reading the catalog, or starting a pageserver, waits for.
const READ_REQUESTS: u32 = 4;
const EXTENSION: &str = "vector";

impl World {
    /// Starts the node of a host. A new disk has no copy of the roster, and needs the store.
    pub fn boot(&mut self, id: NodeId) {
        let newest = self.roster.clone();
        let boot_id = self.random.random();
        let now = self.now;
        let capacity = if self.has(Flaw::CapacityIsUnseen) { None } else { self.capacity };
        let memory_bytes = self.memory_bytes;
        let host = self.host(id);
        let roster = if host.store.works() { Some(newest.clone()) } else { host.roster.clone() };
        if host.node.is_some() || newest.node(id).is_none() {
            return;
        }
        let Some(roster) = roster else {
            return;
        };

        let own = Report { boot_id, capacity, memory_bytes, ..Report::default() };
        host.node = Some(Node {
            view: View::new(id, roster.clone(), own),
            history: History::default(),
            storage: StorageReport::default(),
            catalog: CatalogStore::unread(host.store.clone(), TENANT, None),
            roster: RosterStore::resume(host.store.clone(), (*roster).clone(), None),
            last_read: (u64::MAX, now),
            must_read: true,
            nodes_without_store: 0,
            heard_at: BTreeMap::new(),
            computes: BTreeMap::new(),
            pageservers: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            flushed_at: None,
            slow_actions: vec![],
            recoveries: BTreeMap::new(),
            generation: None,
            worker: None,
            sleepers: BTreeSet::new(),
            read_ends_at: None,
        });
        // A new process of a node tries each of its placements once more.
        self.ledger.fenced_starts.clear();
    }

    /// Lets a node ask all others for their reports.
    pub fn exchange_reports(&mut self, id: NodeId) {
        let Some(roster) = self.node(id).map(|node| node.view.roster.clone()) else { return };
        let now = self.now;

        for other in roster.nodes.iter().map(|node| node.node_id).filter(|other| *other != id) {
            let answerer = if self.can_call(id, other) { self.node(other) } else { None };
            let mut told = answerer.map(|node| node.view.reports_for(id));
            if self.has(Flaw::ReportsAreNotPassedOn) {
                told.iter_mut().for_each(|told| told.retain(|about, _| *about == other));
            }

            let Some(node) = self.node_mut(id) else { return };
            let heard_at = node.heard_at.entry(other).or_insert(now);
            let is_waiting = told.is_none() && !node.view.own().unreachable.contains(&other);
            match told {
                Some(told) => {
                    *heard_at = now;
                    node.view.receive(other, told);
                }
                None if now - *heard_at >= SILENCE_MAX => node.view.lose(other),
                None => {}
            }
            self.is_busy |= is_waiting;
        }
    }

    /// Reads roster and catalog if the node has a reason to.
    pub fn follow_store(&mut self, id: NodeId) {
        let now = self.now;
        let changes = self.objects.lock().changes;
        let read_time = self.store_delay * READ_REQUESTS;
        let gives_up = self.has(Flaw::SlowStoreCountsAsAway) && !read_time.is_zero();
        let keeps_copy = !self.has(Flaw::NoCopyOfCatalog);
        let host = self.host(id);
        let Some(node) = &mut host.node else { return };

        let version = node.view.catalog.as_ref().map_or(0, |catalog| catalog.version);
        let is_newer = |report: &Arc<Report>| {
            report.catalog_version > version || report.roster_version > node.view.roster.version
        };
        let lacking = node.view.nodes_without_store();
        let is_due = lacking > std::mem::replace(&mut node.nodes_without_store, lacking)
            || node.must_read
            || node.view.reports.values().any(is_newer)
            || node.view.is_degraded()
            || now - node.last_read.1 >= REQUEST_INTERVAL;
        if is_due {
            node.read_ends_at.get_or_insert(now + read_time);
        }
        if node.read_ends_at.take_if(|end| *end <= now || read_time.is_zero()).is_none() {
            return;
        }

        let has_news = node.must_read || node.last_read.0 != changes;
        let has_read = host.store.works()
            && !gives_up
            && (!has_news
                || (finish(node.roster.refresh_if_changed()).is_ok()
                    && finish(node.catalog.refresh()).is_ok()));
        (node.last_read, node.must_read) = ((changes, now), !has_read);
        if has_read && has_news {
            node.update_view();
            node.storage.is_empty = node.view.catalog.is_none();
        } else if !has_read && keeps_copy && node.view.catalog.is_none() {
            // No role outlives a simulated node.
            let is_kept = duties::keeps_copy(&node.view.roster, false);
            let may_use = |copy: &Arc<_>| is_kept && duties::may_use_copy(&node.view, copy);
            let copy = host.catalog.clone().filter(may_use);
            node.view.set_desired(node.roster.get(), copy);
        }
        host.has_retired_key &= !has_read;

        let is_news = node.view.own().reaches_store != has_read;
        node.view.set_reaches_store(has_read);
        self.is_busy |= is_news;
    }

    /// What the probes of a host have found by now.
    fn probe(&self, id: NodeId, node: &Node) -> Health {
        let host = &self.hosts[&id];
        let heard =
            node.view.reports.keys().filter(|other| **other != id && node.view.hears(**other));
        let offsets: Vec<i64> =
            heard.map(|other| self.hosts[other].clock_error - host.clock_error).collect();
        let is_late = match host.disk {
            Disk::Hangs(since) => {
                self.now - since >= health::LATE && !self.has(Flaw::HungDiskIsUnseen)
            }
            Disk::Slow(until) => self.now < until,
            Disk::Works | Disk::Full => false,
        };
        let compares_clocks =
            !self.has(Flaw::ClocksAreNotCompared) && !self.has(Flaw::ClockIsTrusted);

        Health {
            disk_hangs: is_late,
            is_stalled: false,
            disk_is_full: host.disk == Disk::Full && !self.has(Flaw::FullDiskIsUnseen),
            lacks_postgres: !host.has_postgres && !self.has(Flaw::MissingMajorIsUnseen),
            clock_error: if compares_clocks {
                health::clock_error(&offsets, node.view.own().health.clock_error)
            } else {
                None
            },
        }
    }

    /// Runs the processes of a host for one step, and renews its report.
    pub fn run_host(&mut self, id: NodeId) {
        let now = self.clocks(id);
        let Some(node) = self.node_mut(id) else { return };
        node.history.observe(&node.view, now);
        if node.view.roster.node(id).is_none() {
            self.host(id).node = None;
            return self.note(format_args!("n{id} finds that it was removed"));
        }

        if !self.hangs(id) {
            self.host(id).copy_to_disk();
            self.run_pageservers(id);
            self.run_computes(id);
            self.run_worker(id);
        }

        let Some(node) = self.node(id) else { return };
        let view = &node.view;
        let own = node.view.own();
        let offers = view.roster.node(id).is_some_and(|entry| entry.is(NodeRole::Compute))
            && !self.has(Flaw::MissingExtensionIsUnseen);
        let extensions =
            BTreeSet::from_iter(self.hosts[&id].has_extension.then(|| EXTENSION.to_owned()));
        let restore = self
            .restore
            .iter()
            .filter(|restore| restore.node_id == id && !self.has(Flaw::OperationsAreNotShared));

        let (last_delay, until) = self.remembered_delay;
        let store_delay = if self.now < until { last_delay } else { self.store_delay };
        let mut report = Report {
            roster_version: view.roster.version,
            catalog_version: view.catalog.as_ref().map_or(0, |catalog| catalog.version),
            is_cut_from_pageserver: duties::is_cut_from_pageserver(view, &node.history, now),
            store_delay_seconds: store_delay.as_secs() as u32,
            lacks_quorum: !view.can_commit(id),
            reserved_bytes: self.memory_bytes.map_or(0, |_| view.own_reserved_bytes()),
            health: self.probe(id, node),
            disks: view.roster.node(id).map(|entry| {
                entry.safekeeper_ids().iter().filter_map(|id| self.disk_of(*id)).collect()
            }),
            majors: (!self.has(Flaw::OtherMajorsAreUnseen)).then(|| {
                BTreeSet::from_iter(self.hosts[&id].has_other_major.then_some(OTHER_MAJOR))
            }),
            extensions: offers.then(|| Arc::new(extensions)),
            further_pageservers: BTreeMap::new(),
            must_flush: node.flushed_at.is_none_or(|at| self.now < at)
                && !self.has(Flaw::DrainDoesNotWait),
            operations: restore
                .flat_map(|restore| [restore.branch.timeline_id, restore.draft])
                .collect(),
            endpoints: node
                .computes
                .iter()
                .map(|(id, compute)| (id.clone(), compute.report.clone()))
                .collect(),
            voters: own.voters.clone(),
            unreachable: own.unreachable.clone(),
            taken_ports: BTreeSet::new(),
            renewals: BTreeMap::new(),
            omissions: omissions::decide(view, &node.history, now),
            unenforced_limits: BTreeSet::new(),
            ..*own
        };
        for pageserver in view.pageservers().into_iter().chain(node.pageservers.keys().copied()) {
            report.set_pageserver(pageserver, self.pageserver_report(id, node, pageserver));
        }
        if report != *own
            && let Some(node) = self.node_mut(id)
        {
            *node.view.own_mut() = report;
            self.is_busy = true;
        }
    }

    fn pageserver_report(
        &self,
        id: NodeId,
        node: &Node,
        pageserver: PageserverId,
    ) -> Option<PageserverReport> {
        let since = node.pageservers.get(&pageserver);
        let silent = node.silent_since.get(&pageserver);
        let history_seconds = if self.hangs(id) {
            node.view.own().pageserver(pageserver).and_then(|own| own.history_seconds)
        } else {
            let answers = since.is_some_and(|since| *since <= self.now) && self.can_write(id);
            answers.then_some(node.view.roster.history_seconds)
        };
        let is_failing = silent.is_some_and(|since| {
            self.now - *since > node.view.own().allowing_for_store(PAGESERVER_SILENCE_MAX)
        });
        (since.is_some() || is_failing).then_some(PageserverReport { history_seconds, is_failing })
    }

    fn run_pageservers(&mut self, id: NodeId) {
        let now = self.now;
        let can_write = self.can_write(id);
        let blames_outage = self.has(Flaw::OutageBlamesPageserver);
        let has_store = self.hosts[&id].store.works();
        let start_time = Duration::from_millis(500) + self.store_delay * READ_REQUESTS;
        let Some(node) = self.node_mut(id) else { return };

        let mut ours = node.view.pageservers();
        ours.retain(|pageserver| node.view.node_of_pageserver(*pageserver) == Some(id));
        node.pageservers.retain(|pageserver, _| ours.contains(pageserver));
        node.pageservers.values_mut().for_each(|since| *since = (now + start_time).min(*since));
        let earlier_silences = std::mem::take(&mut node.silent_since);
        for pageserver in ours {
            let mode = duties::pageserver_mode(&node.view, pageserver);
            let is_online = mode == Some(PageserverMode::Online);
            if mode.is_some() && !node.pageservers.contains_key(&pageserver) {
                let since = (has_store || !is_online).then_some(now + start_time);
                node.pageservers.extend(since.map(|since| (pageserver, since)));
                node.must_read |= !has_store;
            }

            let is_up = node.pageservers.get(&pageserver).is_some_and(|since| *since <= now);
            let is_silent = if is_online { !can_write || !is_up } else { blames_outage };
            if is_silent {
                let since = earlier_silences.get(&pageserver).copied().unwrap_or(now);
                node.silent_since.insert(pageserver, since);
            }
        }

        // One flush in eight takes longer than a drain waits.
        let seconds = [0, 0, 1, 1, 2, 3, 8, 600][node.view.own().boot_id as usize % 8];
        let flushed_at = node.flushed_at.unwrap_or(now + Duration::from_secs(seconds));
        node.flushed_at = node.view.has_pageserver_to_drain(id).then_some(flushed_at);
        let is_starting = !node.silent_since.is_empty() && can_write;
        self.is_busy |= is_starting;
    }
}
