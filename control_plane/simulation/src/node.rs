//! A model of what a node does on its host: heartbeats, reading the store, probes, and its
//! processes. All decisions in it are the planner's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::roster::NodeRole;
use catalog::store::catalog_store::CatalogStore;
use catalog::store::roster_store::RosterStore;
use planner::host::{duties, health, omissions, sleep};
use planner::observed::heartbeat::SILENCE_MAX;
use planner::observed::history::History;
use planner::observed::report::{EndpointReport, Health, PageserverReport, Report};
use planner::observed::storage::StorageReport;
use planner::observed::view::View;
use rand::Rng as _;
use types::{Generation, NodeId, PageserverId};

use crate::rules::{Flaw, Invariant};
use crate::store::finish;
use crate::world::{Compute, Disk, Node, OTHER_MAJOR, OTHER_MAJOR_PREFIX, Phase, TENANT, World};

/// Some request of a node finds within this time that the store is away.
const REQUEST_INTERVAL: Duration = Duration::from_secs(18);
const PAGESERVER_SILENCE_MAX: Duration = Duration::from_secs(8);
/// An endpoint that may sleep does so at one second of this many, and is wanted at another.
const SLEEP_CYCLE: u64 = 30;
/// A sleeper's hour passes in twelve seconds.
const TIME_LAPSE: u32 = 300;
const EXTENSION: &str = "vector";

impl World {
    /// Starts the node of a host. A new disk has no copy of the roster, and needs the store.
    pub fn boot(&mut self, id: NodeId) {
        let (newest, boot_id, now) = (self.roster.clone(), self.random.random(), self.now);
        let capacity = self.capacity.filter(|_| !self.has(Flaw::CapacityIsUnseen));
        let host = self.host(id);
        let roster = if host.store.works() { Some((*newest).clone()) } else { host.roster.clone() };
        let Some(roster) = roster.filter(|_| host.node.is_none() && newest.node(id).is_some())
        else {
            return;
        };

        let own = Report { boot_id, capacity, ..Report::default() };
        host.node = Some(Node {
            view: View::new(id, Arc::new(roster.clone()), own),
            history: History::default(),
            storage: StorageReport::default(),
            catalog: CatalogStore::unread(host.store.clone(), TENANT, None),
            roster: RosterStore::resume(host.store.clone(), roster, None),
            last_read: (u64::MAX, now),
            must_read: true,
            nodes_without_store: 0,
            heard_at: BTreeMap::new(),
            computes: BTreeMap::new(),
            pageservers: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            flushed_at: None,
            slow_actions: vec![],
        });
    }

    /// Lets a node ask all others for their reports.
    pub fn exchange_reports(&mut self, id: NodeId) {
        let Some(roster) = self.node(id).map(|node| node.view.roster.clone()) else { return };
        let now = self.now;

        for other in roster.nodes.iter().map(|node| node.node_id).filter(|other| *other != id) {
            let answerer = self.node(other).filter(|_| self.can_call(id, other));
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
        let (now, changes) = (self.now, self.objects.lock().changes);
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
        if !is_due {
            return;
        }

        let has_news = node.must_read || node.last_read.0 != changes;
        let has_read = host.store.works()
            && (!has_news
                || (finish(node.roster.refresh_if_changed()).is_ok()
                    && finish(node.catalog.refresh()).is_ok()));
        (node.last_read, node.must_read) = ((changes, now), !has_read);
        if has_read && has_news {
            node.update_view();
            node.storage.is_empty = node.view.catalog.is_none();
            host.roster = Some((*node.view.roster).clone());
        }

        if node.view.own().reaches_store != has_read {
            node.view.set_reaches_store(has_read);
            self.is_busy = true;
        }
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
            clock_error: health::clock_error(&offsets, node.view.own().health.clock_error)
                .filter(|_| compares_clocks),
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
            self.run_pageservers(id);
            self.run_computes(id);
        }

        let Some(node) = self.node(id) else { return };
        let (view, own) = (&node.view, node.view.own());
        let offers = view.roster.node(id).is_some_and(|entry| entry.is(NodeRole::Compute))
            && !self.has(Flaw::MissingExtensionIsUnseen);
        let extensions =
            BTreeSet::from_iter(self.hosts[&id].has_extension.then(|| EXTENSION.to_owned()));
        let restore = self
            .restore
            .iter()
            .filter(|restore| restore.node_id == id && !self.has(Flaw::OperationsAreNotShared));

        let mut report = Report {
            roster_version: view.roster.version,
            catalog_version: view.catalog.as_ref().map_or(0, |catalog| catalog.version),
            is_cut_from_pageserver: duties::is_cut_from_pageserver(view, &node.history, now),
            lacks_quorum: !view.can_commit(id),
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
        let (since, silent) =
            (node.pageservers.get(&pageserver), node.silent_since.get(&pageserver));
        let history_seconds = if self.hangs(id) {
            node.view.own().pageserver(pageserver).and_then(|own| own.history_seconds)
        } else {
            let answers = since.is_some_and(|since| *since <= self.now) && self.can_write(id);
            answers.then_some(node.view.roster.history_seconds)
        };
        let is_failing = silent.is_some_and(|since| self.now - *since > PAGESERVER_SILENCE_MAX);
        (since.is_some() || is_failing).then_some(PageserverReport { history_seconds, is_failing })
    }

    fn run_pageservers(&mut self, id: NodeId) {
        let (now, can_write) = (self.now, self.can_write(id));
        let blames_outage = self.has(Flaw::OutageBlamesPageserver);
        let has_store = self.hosts[&id].store.works();
        let Some(node) = self.node_mut(id) else { return };

        let mut ours = node.view.pageservers();
        ours.retain(|pageserver| node.view.node_of_pageserver(*pageserver) == Some(id));
        node.pageservers.retain(|pageserver, _| ours.contains(pageserver));
        let earlier_silences = std::mem::take(&mut node.silent_since);
        for pageserver in ours {
            let may_start = duties::may_start_pageserver(&node.view, pageserver);
            if may_start && !node.pageservers.contains_key(&pageserver) {
                let since = has_store.then_some(now + Duration::from_millis(500));
                node.pageservers.extend(since.map(|since| (pageserver, since)));
                node.must_read |= !has_store;
            }

            let is_up = node.pageservers.get(&pageserver).is_some_and(|since| *since <= now);
            let is_silent = if may_start { !can_write || !is_up } else { blames_outage };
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

    fn run_computes(&mut self, id: NodeId) {
        let (now, clocks) = (self.now, self.clocks(id));
        let keeps_serving = self.has(Flaw::LoneHostKeepsServing);
        let Some(node) = self.node_mut(id) else { return };
        let Some(wanted) = duties::endpoints(&node.view, &node.history, clocks) else { return };
        if keeps_serving && !node.view.has_majority() {
            return;
        }

        let mut computes = std::mem::take(&mut node.computes);
        computes.retain(|process, compute| {
            let is_stopping = matches!(compute.phase, Phase::Stopping(_));
            if wanted.get(process) != Some(&compute.seen) && !is_stopping {
                compute.phase = Phase::Stopping(now + Duration::from_millis(500));
                (compute.report.boot_id, compute.report.awaits_confirmation) = (None, false);
            }
            let Phase::Stopping(until) = compute.phase else { return true };
            now < until && !duties::must_kill(&node.view, &compute.seen)
        });

        for (process, seen) in wanted {
            let report = EndpointReport { placed_at: seen.placed_at, ..EndpointReport::default() };
            let new = Compute {
                seen,
                generation: Generation(0),
                phase: Phase::Down(now),
                failures: 0,
                report,
            };
            computes.entry(process).or_insert(new);
        }

        let catalog = node.view.catalog.clone();
        for compute in computes.values_mut() {
            match catalog.as_ref().and_then(|catalog| catalog.same_endpoint(&compute.seen).ok()) {
                Some(branch) => self.run_compute(id, branch, compute),
                None => self.is_busy = true,
            }
        }
        self.node_mut(id)
            .into_iter()
            .for_each(|node| node.computes = std::mem::take(&mut computes));
    }

    fn run_compute(&mut self, id: NodeId, branch: &Branch, compute: &mut Compute) {
        let host = &self.hosts[&id];
        let is_full = host.disk == Disk::Full;
        let crashes = host.is_broken || is_full;
        let needs_other_major = branch.project().starts_with(OTHER_MAJOR_PREFIX);

        match compute.phase {
            Phase::Down(until)
                if until <= self.now
                    && self.node(id).is_some_and(|node| node.view.has_majority()) =>
            {
                compute.generation = branch.placement.generation.unwrap_or_default();
                (compute.phase, compute.report.is_down) = (Phase::Starting(self.now), false);
                self.is_busy = true;
                if self.has(Flaw::HostsWriteCatalog)
                    && let Some(node) = self.node(id)
                {
                    let _ = finish(node.catalog.update(|_| Ok(())));
                }
            }
            Phase::Starting(_) if needs_other_major && !host.has_other_major => {
                self.crash(compute, !self.has(Flaw::OtherMajorsAreUnseen))
            }
            Phase::Starting(_) if !needs_other_major && !host.has_postgres => {
                self.crash(compute, !self.has(Flaw::MissingMajorIsUnseen))
            }
            Phase::Starting(_) | Phase::Running if crashes => {
                self.ledger.broken_at =
                    if host.is_broken { Some(self.now) } else { self.ledger.broken_at };
                self.crash(compute, !is_full || !self.has(Flaw::FullDiskIsUnseen));
            }
            Phase::Starting(since) => self.try_start(id, branch, compute, since),
            Phase::Running => self.keep_running(id, branch, compute),
            Phase::Asleep(since) => self.keep_sleeping(id, branch, compute, since),
            Phase::Down(until) => {
                self.is_busy |= until > self.now && until - self.now < Duration::from_secs(3)
            }
            Phase::Stopping(_) => self.is_busy = true,
        }
    }

    fn crash(&mut self, compute: &mut Compute, is_counted: bool) {
        compute.failures += 1;
        let delay = if compute.failures < 2 { 0 } else { 1 << (compute.failures - 2).min(4) };
        compute.phase = Phase::Down(self.now + Duration::from_secs(delay));

        let report = &mut compute.report;
        (report.boot_id, report.is_down, report.awaits_confirmation) = (None, true, false);
        report.is_asleep = false;
        report.is_failing = is_counted && compute.failures >= health::FAILURES_MAX;
        self.is_busy = true;
    }

    /// A primary wins its election and gets its first pages, or waits for that.
    fn try_start(&mut self, id: NodeId, branch: &Branch, compute: &mut Compute, since: Duration) {
        let is_primary = compute.seen.kind == EndpointKind::Primary;
        let promise =
            self.timelines.get(&branch.timeline_id).copied().filter(|_| self.has_quorum(id));
        let Some((promised, _)) = promise else {
            compute.report.is_failing |= is_primary && self.now - since > health::ELECTION_TIMEOUT;
            return;
        };

        if is_primary && promised > compute.generation {
            let learned =
                if self.has(Flaw::GenerationIsNotLearned) { Generation(0) } else { promised };
            (compute.phase, compute.report.fenced_by) = (Phase::Down(Duration::MAX), Some(learned));
            compute.report.boot_id = None;
            return self.note_fenced_start(branch);
        }
        if is_primary && promised < compute.generation {
            self.timelines.insert(branch.timeline_id, (compute.generation, self.now));
        }
        if is_primary {
            self.ledger.fenced_starts.remove(&branch.timeline_id);
            let first = *self
                .ledger
                .generations
                .entry((branch.timeline_id, compute.generation))
                .or_insert(id);
            if first != id {
                let details = format!(
                    "n{first} and n{id} start '{}' with {}",
                    branch.name, compute.generation
                );
                self.violate(Invariant::GenerationHasOneHost, details);
            }
        }

        if self.has_pages(id, branch) {
            compute.phase = Phase::Running;
            self.is_busy = true;
        }
    }

    fn note_fenced_start(&mut self, branch: &Branch) {
        // A node with an old catalog learns nothing from the refusal, and needs to learn nothing.
        let newest =
            self.catalog.as_ref().and_then(|catalog| catalog.branches.get(branch.timeline_id));
        if newest.is_some_and(|newest| newest.placement == branch.placement) {
            let count = self.ledger.fenced_starts.entry(branch.timeline_id).or_default();
            *count += 1;
            if *count > 2 {
                self.violate(
                    Invariant::FencedStartsEnd,
                    format!("'{}' is refused again", branch.name),
                );
            }
        }
    }

    fn keep_running(&mut self, id: NodeId, branch: &Branch, compute: &mut Compute) {
        let is_primary = compute.seen.kind == EndpointKind::Primary;
        let promised = self.timelines.get(&branch.timeline_id).map(|(generation, _)| *generation);
        if is_primary && promised != Some(compute.generation) && self.meets_every_majority(id) {
            // A safekeeper that has voted for its successor says so. It then stays down for this
            // placement.
            (compute.phase, compute.report.boot_id, compute.report.is_down) =
                (Phase::Down(Duration::MAX), None, true);
            return;
        }

        compute.report.awaits_confirmation = is_primary && branch.may_inherit_subscriptions;
        let is_new = compute.report.boot_id.is_none() || compute.report.is_asleep;
        if is_new && !compute.report.awaits_confirmation {
            let boot_id = compute.report.boot_id.or_else(|| Some(self.random.random()));
            let placed_at = compute.seen.placed_at;
            (compute.report, compute.failures) =
                (EndpointReport { placed_at, boot_id, ..EndpointReport::default() }, 0);
        }

        let is_asked = compute.report.boot_id.is_some()
            && compute.report.extensions.is_empty()
            && World::uses_extension(branch);
        if let Some(node) = self.node(id).filter(|_| is_asked) {
            compute.report.extensions = node.history.disputed_extensions(&node.view);
        }

        if self.has_sleep && self.second_of_cycle(compute) == Some(0) {
            (compute.phase, compute.report.is_asleep) = (Phase::Asleep(self.now), true);
        }
    }

    fn second_of_cycle(&self, compute: &Compute) -> Option<u64> {
        Some((compute.report.boot_id? % SLEEP_CYCLE + self.now.as_secs()) % SLEEP_CYCLE)
    }

    /// Of two sleepers, one is woken before it would offer its placement.
    fn keep_sleeping(&self, id: NodeId, branch: &Branch, compute: &mut Compute, since: Duration) {
        let Some(node) = self.node(id) else { return };
        let asleep_for = self.now - since;
        let is_wanted = asleep_for.as_secs() > [5, 20][compute.seen.placed_at as usize % 2];
        compute.report.offers_placement =
            !is_wanted && sleep::offers_placement(&node.view, branch, asleep_for * TIME_LAPSE);
        if is_wanted {
            compute.phase = Phase::Down(self.now);
        }
    }
}
