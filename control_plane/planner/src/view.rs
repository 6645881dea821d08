//! What one node knows of the whole cluster, and all that follows from it: who is lost, who is in
//! control, where something should go. No IO.
//!
//! Two nodes may see different things, and either may be wrong. That costs time and never data:
//! terms, writer epochs and conditional puts decide who may write.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::roster::{NodeEntry, NodeRole, NodeState, Roster};
use serde::{Deserialize, Serialize};
use types::NodeId;

/// What a node tells the others about itself. Fields that are unknown or missing are passed over
/// (hazard H-N18).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Random for each start of the node.
    #[serde(rename = "life")]
    pub boot_id: u64,
    /// The version of the roster whose keys it accepts.
    pub roster_version: u64,
    /// The version of the catalog whose endpoints it runs and leads to.
    pub catalog_version: u64,
    /// The nodes from which it has heard nothing for too long.
    #[serde(rename = "misses")]
    pub unreachable: BTreeSet<NodeId>,
    /// Whether it hears a majority of the quorum's nodes.
    pub has_majority: bool,
    /// Whether its last read from the object store succeeded.
    pub reaches_store: bool,
    /// It was asked to end.
    pub is_stopping: bool,
    /// Whether it does all that it should.
    pub is_ready: bool,
    /// The retention period with which its pageserver runs; absent if the pageserver does not
    /// answer.
    pub history_seconds: Option<u64>,
    /// Its pageserver should run, and has not answered for long.
    pub is_pageserver_failing: bool,
    /// The endpoints that it runs, starts or stops, by the ids of their processes.
    pub endpoints: BTreeMap<String, EndpointReport>,
}

/// An endpoint as its node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointReport {
    /// The [placement](catalog::branch::Placement::placed_at) for which it runs.
    pub placed_at: u64,
    /// While it accepts connections: a number that is new with each start.
    #[serde(rename = "life")]
    pub boot_id: Option<u64>,
    /// Why its last start failed, until one succeeds.
    pub failure: Option<String>,
    /// It fails again and again: another node may do better.
    pub is_failing: bool,
}

/// Why something has to leave its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// A majority cannot reach the node.
    Lost,
    /// The node is drained or ends, or a standby has become the neighbour of its primary.
    Asked,
    /// It does not work there.
    Failing,
}

/// One node's picture of the cluster: the roster, the catalog and the nodes' reports. Failover and
/// placement are decided from it.
#[derive(Clone, Debug)]
pub struct View {
    /// The node that sees this.
    pub own_id: NodeId,
    /// The newest roster that it has read.
    pub roster: Arc<Roster>,
    /// The newest catalog that it has read, if any.
    pub catalog: Option<Arc<Catalog>>,
    /// The latest reports of the nodes that it can reach, and its own.
    pub reports: BTreeMap<NodeId, Report>,
    /// The node's uptime at which it last regained contact with a majority.
    pub majority_since: Option<Duration>,
}

impl View {
    /// What this node says about itself.
    pub fn own(&self) -> &Report {
        &self.reports[&self.own_id]
    }

    /// Whether `holds` is true of a majority of the quorum's nodes. Without a catalog those are all
    /// that have a safekeeper.
    fn is_majority(&self, holds: impl Fn(NodeId) -> bool) -> bool {
        if let Some(catalog) = &self.catalog {
            return catalog.quorum.has_majority(|member| holds(member.node_id));
        }
        let voters =
            || self.roster.nodes.iter().filter(|node| node.should_vote() && node.key.is_some());
        2 * voters().filter(|node| holds(node.node_id)).count() > voters().count()
    }

    /// Whether this node hears a majority.
    pub fn has_majority(&self) -> bool {
        self.is_majority(|id| self.reports.contains_key(&id))
    }

    fn cannot_reach(&self, witness: NodeId, target: NodeId) -> bool {
        self.reports.get(&witness).is_some_and(|report| report.unreachable.contains(&target))
    }

    /// Whether a node and a majority cannot reach each other. A node that is cut off itself reports
    /// all others as unreachable, but is no majority (hazard H-N9).
    pub fn is_lost(&self, id: NodeId) -> bool {
        self.is_majority(|other| self.cannot_reach(other, id) || self.cannot_reach(id, other))
    }

    /// Whether a node cannot reach the pageserver's node.
    pub fn cannot_reach_pageserver(&self, id: NodeId) -> bool {
        self.roster.pageserver.is_some_and(|owner| self.cannot_reach(id, owner))
    }

    /// The nodes with this role that could take on work now.
    fn able(&self, role: NodeRole) -> impl Iterator<Item = &NodeEntry> {
        let is_able =
            |report: &Report| report.has_majority && report.reaches_store && !report.is_stopping;
        self.roster.nodes.iter().filter(move |node| {
            node.is(role) && self.reports.get(&node.node_id).is_some_and(is_able)
        })
    }

    /// The node that is in control: the first that can be.
    pub fn controller(&self) -> Option<NodeId> {
        self.able(NodeRole::Control)
            .min_by_key(|node| (node.state, node.node_id))
            .map(|node| node.node_id)
    }

    /// Whether that is this node.
    pub fn is_in_control(&self) -> bool {
        self.controller() == Some(self.own_id)
    }

    /// Whether this node cannot reach another one, or no node is in control.
    pub fn is_degraded(&self) -> bool {
        !self.own().unreachable.is_empty() || self.controller().is_none()
    }

    /// The endpoints that should run.
    pub fn wanted_endpoints(&self) -> impl Iterator<Item = (&Branch, EndpointKind)> {
        let branches = self
            .catalog
            .iter()
            .flat_map(|catalog| catalog.branches.watched())
            .filter(|branch| !branch.deleting);
        branches
            .flat_map(|branch| EndpointKind::ALL.map(|kind| (branch, kind)))
            .filter(|(branch, kind)| branch.placement(*kind).should_run)
    }

    /// What an endpoint's node says about it, if that node is heard and knows that it is to run it.
    pub fn endpoint(&self, branch: &Branch, kind: EndpointKind) -> Option<&EndpointReport> {
        let placement = branch.placement(kind);
        let report =
            self.reports.get(&placement.node_id?)?.endpoints.get(&kind.process_id(&branch.name))?;
        (report.placed_at == placement.placed_at).then_some(report)
    }

    /// Whether an endpoint accepts connections.
    pub fn is_serving(&self, branch: &Branch, kind: EndpointKind) -> bool {
        self.endpoint(branch, kind).is_some_and(|report| report.boot_id.is_some())
    }

    /// Why something cannot stay on a node, if it cannot.
    pub fn reason_to_leave(&self, id: NodeId, is_failing: bool) -> Option<Reason> {
        let Some(node) =
            self.roster.node(id).filter(|node| node.key.is_some() && !self.is_lost(id))
        else {
            return Some(Reason::Lost);
        };

        if node.state != NodeState::Active
            || self.reports.get(&id).is_some_and(|report| report.is_stopping)
        {
            return Some(Reason::Asked);
        }
        is_failing.then_some(Reason::Failing)
    }

    /// The nodes with this role to which something may go from `origin`. A drained one takes only
    /// what would not run otherwise.
    fn candidates(
        &self,
        role: NodeRole,
        origin: Option<NodeId>,
    ) -> impl Iterator<Item = &NodeEntry> {
        let is_served =
            origin.and_then(|id| self.reports.get(&id)).is_some_and(|report| !report.is_stopping);
        self.able(role).filter(move |node| {
            Some(node.node_id) != origin && (node.state == NodeState::Active || !is_served)
        })
    }

    /// How many endpoints and pageservers a node has.
    fn load(&self, id: NodeId) -> usize {
        let endpoints = self
            .wanted_endpoints()
            .filter(|(branch, kind)| branch.placement(*kind).node_id == Some(id));
        endpoints.count() + usize::from(self.roster.pageserver == Some(id))
    }

    /// Where the pageserver should go, if it cannot stay.
    pub fn node_for_pageserver(&self) -> Option<NodeId> {
        let candidates = self.candidates(NodeRole::Pageserver, self.roster.pageserver);
        // The last node, since the first is in control: a lost host then takes less with it.
        candidates
            .min_by_key(|node| (node.state, self.load(node.node_id), Reverse(node.node_id)))
            .map(|node| node.node_id)
    }

    /// Where an endpoint should go, if it cannot stay: near the pageserver; to its standby, or else
    /// away from the branch's other endpoint; to the least load.
    ///
    /// A compute without FUSE would forget replication slots at its first crash. So where any node
    /// has FUSE, only those run endpoints (hazard H-N15).
    pub fn node_for_endpoint(&self, branch: &Branch, kind: EndpointKind) -> Option<NodeId> {
        let needs_fuse =
            self.roster.nodes.iter().any(|node| node.is(NodeRole::Compute) && node.has_fuse);
        let has_branch = |id| {
            EndpointKind::ALL.into_iter().any(|kind| branch.placement(kind).node_id == Some(id))
        };
        let candidates = self
            .candidates(NodeRole::Compute, branch.placement(kind).node_id)
            .filter(|node| node.has_fuse || !needs_fuse);

        let is_warm = branch.has_standby
            && kind == EndpointKind::Primary
            && self.is_serving(branch, EndpointKind::Replica);
        let standby = branch.replica_placement.node_id.filter(|_| is_warm);

        let rank = |id| {
            (
                self.cannot_reach_pageserver(id),
                Some(id) != standby,
                has_branch(id),
                self.load(id),
                Reverse(id),
            )
        };
        candidates.min_by_key(|node| (node.state, rank(node.node_id))).map(|node| node.node_id)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use catalog::testing::{catalog, roster_of};

    use super::*;

    /// What `own` sees of `count` nodes, between which these pairs cannot talk.
    pub fn view(own: u32, count: u32, cuts: &[(u32, u32)]) -> View {
        let is_cut = |one, other| cuts.contains(&(one, other)) || cuts.contains(&(other, one));
        let report = |id: u32| {
            let unreachable: BTreeSet<NodeId> =
                (1..=count).filter(|other| is_cut(id, *other)).map(NodeId).collect();
            let has_majority = 2 * (count - unreachable.len() as u32) > count;
            (
                NodeId(id),
                Report { unreachable, has_majority, reaches_store: true, ..Report::default() },
            )
        };

        let reports = (1..=count).filter(|id| !is_cut(own, *id)).map(report).collect();
        View {
            own_id: NodeId(own),
            roster: Arc::new(roster_of(count)),
            catalog: None,
            reports,
            majority_since: None,
        }
    }

    /// Hazard H-N9, for every way in which five nodes can be cut from each other.
    #[test]
    fn a_node_that_hears_a_majority_is_lost_to_nobody_and_only_such_a_one_is_in_control() {
        let pairs: Vec<(u32, u32)> =
            (1..=5).flat_map(|one| (one + 1..=5).map(move |other| (one, other))).collect();
        for choice in 0..1_u32 << pairs.len() {
            let cuts: Vec<(u32, u32)> = pairs
                .iter()
                .enumerate()
                .filter(|(bit, _)| choice >> bit & 1 == 1)
                .map(|(_, pair)| *pair)
                .collect();
            let views: Vec<View> = (1..=5).map(|own| view(own, 5, &cuts)).collect();

            for seen in &views {
                assert!(seen.has_majority() || !seen.is_in_control(), "{cuts:?}");
                assert!(
                    !seen.has_majority() || views.iter().all(|other| !other.is_lost(seen.own_id)),
                    "{cuts:?}"
                );
            }
            assert_eq!(
                views.iter().any(View::has_majority),
                views.iter().any(View::is_in_control),
                "{cuts:?}"
            );
        }
    }

    #[test]
    fn the_others_take_over_from_a_node_that_is_cut_off() {
        let seen = view(2, 3, &[(1, 2), (1, 3)]);
        assert!(seen.is_in_control());
        assert_eq!(seen.reason_to_leave(NodeId(1), false), Some(Reason::Lost));
        assert_eq!(seen.reason_to_leave(NodeId(3), false), None);
    }

    /// Hazard H-N15.
    #[test]
    fn an_endpoint_goes_to_no_node_without_fuse_while_one_with_it_may_come_back() {
        let main = catalog().branch("main").unwrap().clone();
        let mut seen = view(2, 3, &[(1, 2), (1, 3)]);
        for (without_fuse, expected) in [(1, Some(3)), (2, None), (0, Some(3))] {
            Arc::make_mut(&mut seen.roster).nodes[without_fuse].has_fuse = false;
            assert_eq!(seen.node_for_endpoint(&main, EndpointKind::Primary), expected.map(NodeId));
        }
    }
}
