//! Compares what the nodes do with what is really true. Some invariants are checked where they
//! could break, in `node`, `executor` and `operator`.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::Catalog;
use catalog::MAIN;
use catalog::branch::{Branch, Recovery, Stage};
use catalog::placement::SeenEndpoint;
use catalog::roles::EndpointKind;
use catalog::roster::{NodeRole, NodeState};
use consensus::Member;
use planner::actions::{Action, CatalogChange, ObstacleKind, Planned, RosterChange, Start};
use planner::decisions::moves::FLUSH_TIMEOUT;
use planner::decisions::placement::{Placer, Subject};
use planner::host::duties;
use planner::host::endpoint::Effect;
use planner::observed::history::Condition;
use types::NodeId;

use crate::rules::{Flaw, Invariant};
use crate::store::Access;
use crate::world::{ControlLapses, Disk, Host, World};

/// After this long at rest, reports have travelled and probes have spoken.
const SETTLING_TIME: Duration = Duration::from_secs(12);
/// A report reaches all nodes within this time.
const REPORT_TIME: Duration = Duration::from_secs(3);
/// An idle node in control may take this much longer than [`SETTLING_TIME`] to find that its store
/// is away.
const STORE_NOTICE_TIME: Duration = Duration::from_secs(10);
/// See [`Invariant::EndpointsServe`].
const RECOVERY_TIME: Duration = Duration::from_secs(25);
pub const SEARCH_TIME: Duration = Duration::from_secs(60);
/// With a slow store, the cluster may settle as much later as this many requests take.
const SLOW_REQUESTS: u32 = 16;
/// See [`Invariant::DeposedPrimariesEnd`].
const STALE_READS_MAX: Duration = Duration::from_secs(15);
/// Trouble is a reason for a move for this long after it has ended, and with a slow store until
/// the nodes can have read that.
const TROUBLE_MEMORY: Duration = Duration::from_secs(6);

fn is_sound(host: &Host) -> bool {
    host.node.is_some() && matches!(host.disk, Disk::Works | Disk::Slow(_))
}

fn can_compute(host: &Host) -> bool {
    host.has_postgres && host.has_other_major && host.has_extension && !host.is_broken
}

fn is_perfect(host: &Host) -> bool {
    is_sound(host)
        && can_compute(host)
        && host.clock_error == 0
        && *host.store.access.lock() == Access::Works
}

fn wanted_endpoints(catalog: &Catalog) -> impl Iterator<Item = (&Branch, EndpointKind)> {
    let all = catalog
        .live_branches()
        .flat_map(|branch| branch.endpoints().map(move |kind| (branch, kind)));
    all.filter(|(branch, kind)| branch.placement(*kind).should_run)
}

fn load(catalog: &Catalog, host: NodeId) -> usize {
    let is_there = |(branch, kind): &(&Branch, _)| branch.placement(*kind).node_id == Some(host);
    wanted_endpoints(catalog).filter(is_there).count()
}

impl World {
    /// Whether nothing is wrong with any host of the roster.
    pub fn is_without_faults(&self) -> bool {
        self.cuts.is_empty()
            && self.store_delay.is_zero()
            && self.roster.nodes.iter().all(|node| is_perfect(&self.hosts[&node.node_id]))
    }

    /// Checks what must hold after each step.
    pub fn check_safety(&mut self) {
        let Some(catalog) = self.catalog.clone() else { return };

        for branch in catalog.live_branches() {
            for port in
                branch.endpoints().map(|kind| branch.port_of(kind)).filter(|port| *port != 0)
            {
                if *self.ledger.ports.entry(port).or_insert(branch.branch_id) != branch.branch_id {
                    self.violate(
                        Invariant::PortsAreNotReused,
                        format!("'{}' has {port}", branch.name),
                    );
                }
            }
        }

        if let Some(branch) = catalog.branches.all().find(|branch| {
            let ancestor = branch.ancestor.and_then(|at| catalog.branches.get(at.timeline_id));
            ancestor.is_some_and(|ancestor| ancestor.project() != branch.project())
                || (!branch.has_ports() && catalog.projects.get(branch.project()).is_none())
        }) {
            self.violate(Invariant::BranchesStayInTheirProject, format!("'{}'", branch.name));
        }

        if catalog.epoch > self.ledger.epochs_allowed + 1 {
            self.violate(Invariant::CatalogStaysSmall, format!("it has {} epochs", catalog.epoch));
        }

        // A host that hangs answers no query.
        let awake = self.hosts.iter().filter(|(id, _)| !self.hangs(**id));
        let computes = awake.flat_map(|(id, host)| {
            host.node.iter().flat_map(|node| &node.computes).map(move |compute| (id, compute))
        });
        let stale = computes
            .filter(|(_, (_, compute))| {
                compute.effect == Some(Effect::Serve)
                    && compute.state.seen().kind == EndpointKind::Primary
            })
            .find(|(id, (_, compute))| {
                let promise = self.timelines.get(&compute.state.seen().timeline_id);
                let since = promise
                    .filter(|(promised, _)| *promised > compute.generation)
                    .map(|(_, at)| *at);
                since.is_some_and(|since| self.now - since.max(self.disturbed_at) > STALE_READS_MAX)
                    && self.roster.node(**id).is_some()
            });
        if let Some((id, (process, _))) = stale {
            self.violate(Invariant::DeposedPrimariesEnd, format!("{process} still runs on n{id}"));
        }
    }

    /// Notes on which hosts there is a reason to leave.
    pub fn note_troubles(&mut self) {
        let some_reach_store =
            self.hosts.values().any(|host| host.node.is_some() && host.store.works());
        let slow = self.hosts.values().filter(|host| matches!(host.disk, Disk::Slow(_))).count();
        let ids: Vec<NodeId> = self.hosts.keys().copied().collect();
        for id in ids {
            let host = &self.hosts[&id];
            // A node without the store does not learn of a new one, and refuses its calls.
            let mut nodes = self.hosts.values().flat_map(|other| &other.node);
            let is_unknown = nodes.any(|node| node.view.roster.node(id).is_none());
            let is_outdated = host
                .node
                .as_ref()
                .is_some_and(|node| node.view.roster.node_id_last < self.roster.node_id_last);

            // Behind a cut, load on one host after the other looks like a lasting lack of a quorum.
            let is_cut = self.cuts.iter().any(|(one, other)| *one == id || *other == id);
            let is_troubled = !is_sound(host)
                || (is_cut && slow > 1)
                || is_unknown
                || is_outdated
                || !can_compute(host)
                || (some_reach_store && !host.store.works())
                || host.clock_error != 0
                || self.hosts.values().filter(|other| other.clock_error != 0).count() > 1
                || self.roster.node(id).is_none_or(|node| node.state != NodeState::Active)
                || !self.has_quorum(id)
                || host
                    .node
                    .iter()
                    .flat_map(|node| node.computes.values())
                    .any(|compute| compute.report.boot_id.is_none());
            if is_troubled {
                self.host(id).troubled_at = Some(self.now);
            }
        }

        let has_news = |host: &Host| {
            let flushed_at = host.node.as_ref().and_then(|node| node.flushed_at);
            host.disk != Disk::Works || flushed_at.is_some_and(|at| at <= self.now)
        };
        if !self.is_without_faults() || self.hosts.values().any(has_news) {
            self.ledger.unsettled_at = Some(self.now);
        }

        if !self.cuts.is_empty() {
            self.note_cuts();
        }
    }

    fn note_cuts(&mut self) {
        let roster = self.roster.clone();
        let now = Some(self.now);
        let reaches_all = |id| {
            let is_cut =
                |owner| self.cuts.contains(&(id, owner)) || self.cuts.contains(&(owner, id));
            self.is_healthy(id) && !roster.pageservers().any(|(_, owner)| is_cut(owner))
        };
        let has_controller =
            roster.nodes.iter().any(|node| node.is(NodeRole::Control) && reaches_all(node.node_id));

        for id in roster.nodes.iter().map(|node| node.node_id) {
            let has_reader = |role| {
                let is_avoided = |other| role == NodeRole::Compute && self.is_avoided(other);
                let readers = roster.nodes.iter().filter(|node| node.is(role));
                readers.map(|node| node.node_id).any(|other| {
                    self.is_healthy(other) && !is_avoided(other) && self.is_linked(id, other)
                })
            };
            let has_readers =
                has_reader(NodeRole::Compute) && has_reader(NodeRole::Control) && has_controller;
            let is_cut =
                |other| self.cuts.contains(&(id, other)) || self.cuts.contains(&(other, id));
            let lacks_readers = !has_readers && self.hosts.keys().copied().any(is_cut);
            let lacks_pageserver = roster.pageservers().any(|(_, owner)| is_cut(owner));

            let host = self.host(id);
            if lacks_readers {
                host.without_readers_at = now;
            }
            if lacks_pageserver {
                host.without_pageserver_at = now;
            }
        }
    }

    fn is_past(&self, trouble: Option<Duration>) -> bool {
        trouble
            .is_none_or(|at| self.now - at > TROUBLE_MEMORY + self.store_delay * SLOW_REQUESTS / 2)
    }

    fn is_healthy(&self, id: NodeId) -> bool {
        self.is_past(self.hosts[&id].troubled_at)
    }

    /// Checks the moves that the node `id` has planned, if it can carry them out.
    pub fn check_moves(&mut self, id: NodeId, actions: &[Planned]) {
        if actions.is_empty() || !self.hosts[&id].store.works() {
            return;
        }
        let Some(catalog) = self.node(id).and_then(|node| node.view.catalog.clone()) else {
            return;
        };
        self.check_capacity(id, &catalog, actions);
        let is_rebalancing = self.node(id).is_some_and(|node| node.view.roster.is_rebalancing);
        let mut gains: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut moved = None;

        for planned in actions {
            let origin = match &planned.action {
                Action::Roster(RosterChange::MovePageserver { to: None, .. }) if is_rebalancing => {
                    None
                }
                Action::Roster(RosterChange::MovePageserver { from, .. }) => {
                    from.inspect(|from| self.check_flush(id, *from, planned))
                }
                Action::Catalog(CatalogChange::Place(seen, target, _, start)) => {
                    self.check_start(id, seen, *start);
                    let Ok(branch) = catalog.same_endpoint(seen) else { continue };
                    let origin =
                        branch.placement(seen.kind).node_id.filter(|origin| origin != target);
                    if origin.is_some() && self.has_free_choice(id, branch, seen.kind) {
                        *gains.entry(*target).or_default() += 1;
                        moved = Some(Subject::Endpoint(branch, seen.kind));
                    }
                    origin
                }
                Action::Catalog(CatalogChange::Release(seen)) if !is_rebalancing => {
                    let Ok(branch) = catalog.same_endpoint(seen) else { continue };
                    // A replica also makes way for its primary.
                    if seen.kind == EndpointKind::Primary { branch.placement.node_id } else { None }
                }
                _ => None,
            };

            let last_cut = |host: &Host| match planned.action {
                Action::Roster(_) => host.without_readers_at,
                _ => host.without_pageserver_at,
            };
            if origin
                .is_some_and(|id| self.is_healthy(id) && self.is_past(last_cut(&self.hosts[&id])))
            {
                self.violate(
                    Invariant::HealthyWorkStays,
                    format!("{}: {}", planned.what, planned.why),
                );
            }
        }

        // A pageserver's move changes which nodes are fit for its endpoints.
        if actions.iter().any(|planned| matches!(planned.action, Action::Roster(_)))
            && !self.cuts.is_empty()
        {
            return;
        }
        let (Some(node), Some(moved)) = (self.node(id), moved) else { return };
        let placer = Placer::new(&node.view, &node.history, self.clocks(id));
        let load = |id: NodeId| placer.load(id) + gains.get(&id).copied().unwrap_or_default();

        // A node that refuses some clients comes last, whatever its load.
        let is_cut = |id: NodeId| {
            let mut others = node.view.reports.keys().filter(|other| !node.view.is_lost(**other));
            others.any(|other| node.view.is_cut(*other, id))
        };
        let is_fine = |id: &NodeId| {
            self.is_healthy(*id) && !is_cut(*id) && placer.objections(moved, *id).is_empty()
        };
        let least = node
            .view
            .able(NodeRole::Compute)
            .map(|node| node.node_id)
            .filter(is_fine)
            .map(|id| load(id) + actions.len() - gains.values().sum::<usize>())
            .min();

        if let Some((target, _)) =
            gains.iter().find(|(target, _)| least.is_some_and(|least| load(**target) > least + 1))
        {
            self.violate(
                Invariant::MovesSpreadEvenly,
                format!("n{target} gets too much: {gains:?}"),
            );
        }
    }

    fn check_start(&mut self, id: NodeId, seen: &SeenEndpoint, start: Start) {
        let placement = (seen.timeline_id, seen.kind, seen.placed_at);
        if start == Start::Now
            && self.node(id).is_some_and(|node| node.sleepers.contains(&placement))
        {
            self.violate(
                Invariant::SleepersStayAsleep,
                format!("n{id} starts {}", seen.process_id()),
            );
        }
    }

    fn check_capacity(&mut self, id: NodeId, catalog: &Catalog, actions: &[Planned]) {
        let Some(capacity) = self.capacity else { return };
        let Some(view) = self.node(id).map(|node| &node.view) else { return };
        let needs_no_room = |seen: &SeenEndpoint, target: NodeId| {
            let placement = catalog.same_endpoint(seen).map(|branch| branch.placement(seen.kind));
            seen.branch == MAIN
                || view.is_in_operation(seen.timeline_id)
                || placement.is_ok_and(|placement| placement.last_node_id == Some(target))
        };
        let mut after = catalog.clone();
        for planned in actions {
            match &planned.action {
                Action::Catalog(CatalogChange::Place(seen, to, ..)) if needs_no_room(seen, *to) => {
                    drop(after.release(seen, true));
                }
                Action::Catalog(change) => drop(change.apply(&mut after)),
                _ => {}
            }
        }

        let is_overfilled =
            |host: &NodeId| load(&after, *host) > capacity.max(load(catalog, *host));
        if let Some(host) = self.hosts.keys().copied().find(is_overfilled) {
            self.violate(Invariant::NodesAreNotOverfilled, format!("n{id} overfills n{host}"));
        }
    }

    /// Checks a move of a pageserver from the node `origin`, which the node `id` has planned.
    fn check_flush(&mut self, id: NodeId, origin: NodeId, planned: &Planned) {
        let (Some(planner), Some(node)) = (self.node(id), self.node(origin)) else { return };
        let drain = Condition::PageserverIsDrained(origin);
        let has_waited = planner.history.has_lasted(drain, FLUSH_TIMEOUT, self.clocks(id));

        let is_calm = self.is_past(self.ledger.unsettled_at);
        if is_calm && !has_waited && node.flushed_at.is_some_and(|at| self.now < at) {
            self.violate(Invariant::DrainsFlushFirst, planned.what.clone());
        }
    }

    /// Whether some node remembers that an endpoint has kept failing on the host `failed`.
    fn is_avoided(&self, failed: NodeId) -> bool {
        self.running().into_iter().any(|id| {
            let (Some(node), clocks) = (self.node(id), self.clocks(id)) else { return false };
            let mut endpoints = node.view.wanted_endpoints();
            endpoints.any(|(branch, kind)| {
                node.history
                    .failed_at(Subject::Endpoint(branch, kind).work(), failed, clocks)
                    .is_some()
            })
        })
    }

    /// Whether only load decides where an endpoint goes.
    fn has_free_choice(&self, id: NodeId, branch: &Branch, kind: EndpointKind) -> bool {
        let (Some(node), clocks) = (self.node(id), self.clocks(id)) else { return false };
        let work = Subject::Endpoint(branch, kind).work();
        let has_failed =
            self.hosts.keys().any(|other| node.history.failed_at(work, *other, clocks).is_some());
        !has_failed
            && self.capacity.is_none()
            && branch.size.is_empty()
            && branch.endpoints().skip(1).all(|kind| !branch.placement(kind).should_run)
            && self
                .hosts
                .values()
                .all(|host| host.has_extension && host.has_postgres && host.has_other_major)
    }

    /// Nodes that are sound, reach the store and each other, and have a majority of the quorum and
    /// every role among them. Found greedily from each node, so this may miss some.
    fn able_majority(&self, catalog: &Catalog) -> Option<Vec<NodeId>> {
        let is_fit = |id: &NodeId| is_sound(&self.hosts[id]) && self.hosts[id].store.works();
        let fit: Vec<NodeId> =
            self.roster.nodes.iter().map(|node| node.node_id).filter(is_fit).collect();

        fit.iter().find_map(|first| {
            let mut group = vec![*first];
            for id in &fit {
                if !group.contains(id) && group.iter().all(|other| self.is_linked(*id, *other)) {
                    group.push(*id);
                }
            }

            let votes = |member: Member| {
                group.contains(&self.roster.node_of_safekeeper(member.node_id))
                    && self.member_works(member, *first)
            };
            // A change of the quorum is taken back only if the node in control cannot finish it.
            let members = &catalog.quorum.members;
            let has_votes = catalog.quorum.has_majority(votes)
                || (2 * members.iter().filter(|member| votes(**member)).count() > members.len()
                    && !self.controllers().iter().any(|id| self.has_quorum(*id)));
            let has_role = |role| {
                let is_able =
                    |id: &&NodeId| role != NodeRole::Compute || can_compute(&self.hosts[id]);
                group
                    .iter()
                    .filter(is_able)
                    .any(|id| self.roster.node(*id).is_some_and(|node| node.is(role)))
            };
            let is_whole = [NodeRole::Compute, NodeRole::Pageserver, NodeRole::Control]
                .into_iter()
                .all(has_role);
            (has_votes && is_whole).then(|| group.clone())
        })
    }

    /// Checks what must hold at rest. Returns whether nothing more is to be expected.
    pub fn check_rest(&mut self) -> bool {
        let rest = (self.now - self.disturbed_at).saturating_sub(self.store_delay * SLOW_REQUESTS);
        if rest < SETTLING_TIME || self.restore.is_some() {
            return false;
        }
        let Some(catalog) = self.catalog.clone() else {
            self.ledger.served_at = self.now;
            return false;
        };
        let group = self.able_majority(&catalog);
        let is_controlled = self.check_control(group.as_deref());
        self.check_clock_of_controller();
        let is_over = is_controlled && rest > STALE_READS_MAX + SETTLING_TIME / 2;
        let Some(group) = group else {
            if is_over {
                self.check_outage(&catalog);
            }
            return is_over;
        };

        // Rebalancing takes one endpoint after the other away for a moment, and a branch may expire
        // at any time.
        let is_searching = self.ledger.broken_at.is_some_and(|at| self.now - at < SEARCH_TIME)
            || (!self.cuts.is_empty() && self.hosts.values().any(|host| host.has_retired_key))
            || self.roster.is_rebalancing;
        let is_down = |(branch, kind): &(&Branch, EndpointKind)| {
            !self.is_serving(branch, *kind)
                && !self.waits_for_extension(branch, *kind, &group)
                && !self.waits_for_storage(&catalog, branch)
        };
        let Some((branch, kind)) = wanted_endpoints(&catalog).find(is_down) else {
            self.ledger.served_at = self.now;
            self.check_clients(&catalog);
            return is_over;
        };

        // Clients are not checked while an endpoint is down, so their waits begin anew afterwards.
        self.ledger.trapped_since.clear();

        // An endpoint that waits for its recovery keeps its place.
        let is_full = |host: &NodeId| {
            let placements =
                wanted_endpoints(&catalog).map(|(branch, kind)| branch.placement(kind));
            let taken = placements.filter(|own| own.node_id.or(own.last_node_id) == Some(*host));
            self.capacity.is_some_and(|max| taken.count() >= max)
        };
        let is_able = |id: &&NodeId| {
            let host = &self.hosts[id];
            is_sound(host)
                && host.has_extension
                && !host.is_broken
                && (host.has_postgres || host.has_other_major)
        };
        if self.hosts.keys().filter(is_able).chain(&group).any(is_full) {
            self.ledger.served_at = self.now;
            return is_over;
        }

        let woken_at = self.ledger.slept_at.get(&(branch.timeline_id, kind)).copied();
        let needed_since = self.disturbed_at.max(woken_at.unwrap_or_default());
        let outage = self.now - needed_since.max(self.ledger.served_at);
        if outage
            > self.store_delay * 2 * SLOW_REQUESTS
                + if is_searching { SEARCH_TIME } else { RECOVERY_TIME }
        {
            let process = kind.process_id(&branch.name);
            let node_id = branch.placement(kind).node_id;
            let compute = node_id.and_then(|id| self.node(id)?.computes.get(&process));
            let phase = compute.map(|compute| compute.state.phase());
            let details =
                format!("{process} is {phase:?} on {node_id:?}, and {group:?} could serve it");
            self.violate(Invariant::EndpointsServe, details);
            return true;
        }
        false
    }

    fn check_outage(&mut self, catalog: &Catalog) {
        let lacks_only_store = |host: &Host| {
            is_sound(host)
                && can_compute(host)
                && !host.store.works()
                && !host.has_retired_key
                && host.roster.as_ref().is_some_and(|own| own.version == self.roster.version)
                && host.catalog.as_ref().is_some_and(|own| own.version == catalog.version)
        };
        let mut hosts = self.roster.nodes.iter().map(|node| &self.hosts[&node.node_id]);
        if self.roster.is_standalone() || !self.cuts.is_empty() || !hosts.all(lacks_only_store) {
            return;
        }

        // Anything else would need a change of the catalog or the roster.
        let has_its_place = |(branch, kind): &(&Branch, EndpointKind)| {
            let promised = self.timelines.get(&branch.timeline_id).map(|(newest, _)| *newest);
            branch.placement(*kind).node_id.is_some_and(|id| self.has_quorum(id))
                && !branch.preparation.is_under_way()
                && promised.is_some_and(|newest| Some(newest) <= branch.placement.generation)
                && self.roster.node_of_pageserver(catalog.pageserver_of(branch)).is_some()
        };
        let is_down = |(branch, kind): &(&Branch, EndpointKind)| {
            let node = branch.placement(*kind).node_id.and_then(|id| self.node(id));
            let compute = node.and_then(|node| node.computes.get(&kind.process_id(&branch.name)));
            !self.is_running(branch, *kind) && !compute.is_some_and(|own| own.report.is_waking)
        };
        if let Some((branch, kind)) = wanted_endpoints(catalog).filter(has_its_place).find(is_down)
        {
            self.violate(Invariant::OutagesStopNothing, kind.process_id(&branch.name));
        }
    }

    /// Whether a branch cannot be recovered yet. A recovery needs all members, and damage
    /// may hold up only the timelines that stand on it.
    fn waits_for_storage(&self, catalog: &Catalog, branch: &Branch) -> bool {
        let has_faults = || !self.is_without_faults() || !catalog.quorum.successors.is_empty();
        catalog.branches.lineage(branch).any(|timeline| match timeline.recovery {
            Some(Recovery::LeftBehind) => true,
            Some(Recovery::Due) => self.damaged_pages == Some(timeline.timeline_id) || has_faults(),
            // The node in control does not give way to one that more safekeepers accept.
            _ => {
                timeline.stage == Stage::Incomplete
                    && self.hosts.values().any(|host| host.has_retired_key)
                    && self.controllers().iter().any(|id| !self.has_quorum(*id))
            }
        })
    }

    /// Whether an endpoint does without its extension, because it has lately failed on each host of
    /// `group` that has it and reaches its pages. Those get their next chance only after a backoff.
    fn waits_for_extension(&self, branch: &Branch, kind: EndpointKind, group: &[NodeId]) -> bool {
        let work = Subject::Endpoint(branch, kind).work();
        let is_avoided = |id: &NodeId| {
            self.running().into_iter().any(|own| {
                self.node(own).is_some_and(|node| {
                    node.history.failed_at(work, *id, self.clocks(own)).is_some()
                })
            })
        };
        let could_serve = |id: &&NodeId| {
            can_compute(&self.hosts[id])
                && self.roster.node(**id).is_some_and(|node| node.is(NodeRole::Compute))
        };
        let hosts = || group.iter().filter(could_serve);
        self.is_running(branch, kind)
            && hosts().any(is_avoided)
            && hosts().all(|id| is_avoided(id) || !self.has_pages(*id, branch))
    }

    /// The nodes that believe that they are in control, and can act on that.
    fn controllers(&self) -> Vec<NodeId> {
        let is_acting = |id: &NodeId| {
            self.is_in_control(*id)
                && self.roster.node(*id).is_some()
                && self.hosts[id].store.works()
        };
        self.running().into_iter().filter(is_acting).collect()
    }

    /// Returns whether as many nodes are in control as should be. `group` is an
    /// [able majority](World::able_majority), if there is one.
    fn check_control(&mut self, group: Option<&[NodeId]>) -> bool {
        let controllers = self.controllers();

        // Control changes hands when a node finds that the store is away, which may be late.
        let now = self.now;
        let rest_since = self.disturbed_at + SETTLING_TIME;
        let lapses = &mut self.ledger.control;
        if lapses.checked_at < rest_since {
            *lapses = ControlLapses { checked_at: now, ..ControlLapses::default() };
        }
        let step = now - std::mem::replace(&mut lapses.checked_at, now);
        match controllers.len() {
            0 if group.is_some() => lapses.with_none += step,
            2.. => lapses.with_several += step,
            _ => return true,
        }

        if lapses.with_several > REPORT_TIME {
            self.violate(Invariant::OneController, format!("{controllers:?} are"));
        } else if lapses.with_none > STORE_NOTICE_TIME {
            self.violate(Invariant::SomeController, format!("none of {group:?} is"));
        }
        false
    }

    fn check_clock_of_controller(&mut self) {
        if self.is_busy {
            return;
        }

        let wrong = self.hosts.values().filter(|host| host.clock_error != 0).count();
        let is_the_only_fault = wrong == 1
            && self.cuts.is_empty()
            && self.roster.nodes.iter().all(|node| {
                is_sound(&self.hosts[&node.node_id]) && self.hosts[&node.node_id].store.works()
            });
        let others = self.roster.nodes.iter().filter(|node| node.is(NodeRole::Control)).count();
        if is_the_only_fault
            && self.roster.nodes.len() > 2
            && others > 1
            && let [id] = self.controllers()[..]
            && self.hosts[&id].clock_error != 0
        {
            self.violate(Invariant::ControllerHasRightClock, format!("n{id} has not"));
        }
    }

    fn check_clients(&mut self, catalog: &Catalog) {
        if self.is_busy {
            return;
        }
        for id in self.running() {
            if self.hangs(id) || self.roster.node(id).is_none() {
                continue;
            }
            let Some(node) = self.node(id) else {
                continue;
            };
            let is_trapped = |(known, kind): &(&Branch, EndpointKind)| {
                let accepts = self.has(Flaw::CutOffHostTakesClients)
                    || duties::accepts_clients(
                        &node.view,
                        &node.history,
                        known,
                        *kind,
                        self.clocks(id),
                    );
                // No other node could lead them to a branch that is not recovered.
                let newest = catalog
                    .branches
                    .live(known.branch_id)
                    .filter(|own| !own.awaits_recovery() && !self.waits_for_storage(catalog, own))
                    .map(|branch| branch.placement(*kind));
                let leads_there =
                    known.placement(*kind).node_id.is_some_and(|host| self.is_linked(id, host))
                        && node.view.is_serving(known, *kind);
                accepts && !leads_there && newest.is_some_and(|placement| placement.should_run)
            };

            let trapped = node
                .view
                .wanted_endpoints()
                .find(is_trapped)
                .map(|(branch, kind)| kind.process_id(&branch.name));
            let since = self.ledger.trapped_since.remove(&id).unwrap_or(self.now);
            let Some(process) = trapped else { continue };
            self.ledger.trapped_since.insert(id, since);
            if self.now - since.max(self.disturbed_at) > SETTLING_TIME / 2 {
                self.violate(
                    Invariant::ClientsAreNotTrapped,
                    format!("n{id} holds those of {process}"),
                );
            }
        }
    }

    /// What the planner still has to do in a world without faults, if anything. What waits for
    /// people does not count.
    pub fn work_left(&mut self) -> Option<String> {
        let Some(id) = self
            .running()
            .into_iter()
            .find(|id| self.node(*id).is_some_and(|node| node.view.is_in_control()))
        else {
            return Some("no node is in control".into());
        };

        let plan = self.plan_of(id);
        let waits = plan.obstacles.iter().find(|obstacle| obstacle.kind == ObstacleKind::Delay);
        let left = plan
            .actions
            .first()
            .map(|planned| planned.what.clone())
            .or(waits.map(|obstacle| obstacle.why_not.clone()));
        let Some(catalog) = &self.catalog else { return Some("there is no catalog".into()) };
        left.or_else(|| Some(format!("operation {}", catalog.active_operations().next()?.id)))
            .or_else(|| crate::refreshes::copy_left(catalog))
    }
}
