//! The nodes in `varve status`, and what is wrong with them.

use std::collections::BTreeSet;

use catalog::roster::{NodeEntry, NodeRole, NodeState};
use planner::moves;
use planner::view::View;
use serde::{Deserialize, Serialize};
use types::NodeId;
use wire::problems::ProblemCode;

use crate::status::findings::Findings;

/// One node, as the roster has it.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeInfo {
    /// Its name.
    pub name: String,
    /// Its number, which is also its safekeeper's.
    #[schema(value_type = u32)]
    pub node_id: NodeId,
    /// Where clients and other nodes reach its host.
    pub address: String,
    /// Hosts that may fail together are in one zone.
    pub zone: Option<String>,
    /// What it does.
    pub roles: BTreeSet<NodeRole>,
    /// What its owner wants of it.
    pub state: NodeState,
    /// The version of Varve that it started last; absent if it never has.
    pub version: Option<String>,
}

impl NodeInfo {
    /// What people may know of an entry.
    pub fn of(entry: &NodeEntry) -> NodeInfo {
        let NodeEntry { name, node_id, address, zone, roles, state, version, .. } = entry.clone();
        NodeInfo { name, node_id, address, zone, roles, state, version }
    }
}

/// One node, and its health.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeStatus {
    /// What the roster has.
    #[serde(flatten)]
    pub node: NodeInfo,
    /// Whether the node that answers this request can reach it.
    pub running: bool,
    /// Whether it does all that it should.
    pub ready: bool,
    /// Whether it answers the management API for all, and moves what was on a lost host.
    pub in_control: bool,
}

/// All nodes. What is wrong with them goes into `findings`.
pub fn check_nodes(view: &View, findings: &mut Findings) -> Vec<NodeStatus> {
    for node in view.roster.nodes.iter() {
        let name = &node.name;
        let Some(report) = view.reports.get(&node.node_id) else {
            let message = match node.peer() {
                None => {
                    "it has never started: run 'varve node --config FILE' on its host".to_owned()
                }
                Some(peer) => {
                    format!(
                        "it does not answer at {}: start it, or if it is gone for good, 'varve \
                         node remove {name}'",
                        peer.address
                    )
                }
            };
            findings.add(name, ProblemCode::NodeMissing, "", message);
            continue;
        };

        for target in report.unreachable.iter().filter(|id| view.reports.contains_key(id)) {
            let other = view.roster.name_of(*target);
            findings.add(
                name,
                ProblemCode::NodeCutOff,
                &other,
                format!(
                    "it does not reach {other}, which is running: check the network between them"
                ),
            );
        }
        if node.state == NodeState::Leaving {
            findings.add(
                name,
                ProblemCode::NodeLeaving,
                "",
                "it is being removed: its work goes to the others first",
            );
        }
    }

    if view.controller().is_none() {
        let message = "no node with the role control can reach both a majority and the object \
                       store: nothing is moved until one can";
        findings.add("nodes", ProblemCode::NoControl, "", message);
    } else {
        moves::stranded(view)
            .into_iter()
            .for_each(|(id, message)| findings.add(&id, ProblemCode::NoNode, "", message));
    }

    let describe = |entry: &NodeEntry| {
        let report = view.reports.get(&entry.node_id);
        let ready = report.is_some_and(|report| report.is_ready);
        let in_control = view.controller() == Some(entry.node_id);
        NodeStatus { node: NodeInfo::of(entry), running: report.is_some(), ready, in_control }
    };
    view.roster.nodes.iter().map(describe).collect()
}
