//! Nodes of the last version without a planner, and their upgrade (hazard H-N18).
//!
//! Such a node is modelled by what it says and hears, and by when it takes control. In all else it
//! acts as the planner would on that knowledge.

use std::sync::Arc;

use catalog::roster::NodeRole;
use planner::observed::heartbeat::Reports;
use planner::observed::report::{EndpointReport, Report};
use rand::Rng as _;
use rand::seq::IteratorRandom as _;
use types::NodeId;

use crate::rules::Flaw;
use crate::world::World;

/// The part of a report that the earlier version writes and reads.
fn earlier_form(report: &Report) -> Report {
    let endpoints = report.endpoints.iter().map(|(id, endpoint)| {
        let EndpointReport { placed_at, boot_id, is_failing, .. } = *endpoint;
        (id.clone(), EndpointReport { placed_at, boot_id, is_failing, ..EndpointReport::default() })
    });

    Report {
        boot_id: report.boot_id,
        roster_version: report.roster_version,
        catalog_version: report.catalog_version,
        unreachable: report.unreachable.clone(),
        has_majority: report.has_majority,
        reaches_store: report.reaches_store,
        history_seconds: report.history_seconds,
        is_pageserver_failing: report.is_pageserver_failing,
        endpoints: endpoints.collect(),
        ..Report::default()
    }
}

impl World {
    /// Makes one world in eight a cluster whose upgrade has just begun.
    pub fn choose_versions(&mut self) {
        // The earlier version had one safekeeper on each node.
        let is_possible = self.catalog.is_some()
            && self.capacity.is_none()
            && self.roster.nodes.iter().all(|node| node.safekeepers.is_none());
        if is_possible && self.random.random_ratio(1, 8) {
            self.hosts.values_mut().for_each(|host| host.has_earlier_version = true);
            self.note("all nodes have the earlier version");
            self.upgrade_one();
        }
    }

    /// Whether any node has the earlier version.
    pub fn is_mixed(&self) -> bool {
        self.hosts.values().any(|host| host.has_earlier_version)
    }

    /// Restarts one such node with the present version.
    pub fn upgrade_one(&mut self) -> Option<()> {
        let earlier = self.hosts.iter().filter(|(_, host)| host.has_earlier_version);
        let id = earlier.map(|(id, _)| *id).choose(&mut self.random)?;
        let host = self.host(id);
        (host.node, host.has_earlier_version) = (None, false);

        self.note_troubles();
        self.boot(id);
        self.note(format_args!("n{id} is upgraded"));
        self.disturbed_at = self.now;
        Some(())
    }

    /// Leaves of what `from` has told `to` only what both their versions know.
    pub fn apply_versions(&self, from: NodeId, to: NodeId, told: &mut Reports) {
        if self.hosts[&from].has_earlier_version || self.hosts[&to].has_earlier_version {
            let has_planner = self.has(Flaw::VersionsAreIgnored);
            let own = told.get(&from).map(|own| Report { has_planner, ..earlier_form(own) });
            *told = own.map(|own| (from, Arc::new(own))).into_iter().collect();
        }
    }

    /// Whether a node believes that it is in control.
    pub fn is_in_control(&self, id: NodeId) -> bool {
        let Some(view) = self.node(id).map(|node| &node.view) else { return false };
        if !self.hosts[&id].has_earlier_version {
            return view.is_in_control();
        }

        let able = view.roster.nodes.iter().filter(|node| {
            let report = view.reports.get(&node.node_id).filter(|_| node.is(NodeRole::Control));
            report.is_some_and(|report| report.has_majority && report.reaches_store)
        });
        able.map(|node| (node.state, node.node_id)).min().is_some_and(|(_, first)| first == id)
    }
}
