//! The nodes in `varve status`, and what is wrong with them.

use std::collections::BTreeSet;

use catalog::feature_level::FeatureLevel;
use catalog::roles::CONTROL_PLANE;
use catalog::roster::{NodeEntry, NodeRole, NodeState};
use planner::observed::history::History;
use planner::observed::report::Report;
use planner::observed::report::major_suffix;
use planner::observed::view::View;
use serde::{Deserialize, Serialize};
use types::Major;
use types::NodeId;
use wire::problems::ProblemCode;

use crate::status::findings::Findings;

/// One node, as the roster has it.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeInfo {
    /// Its name.
    pub name: String,
    /// Its number. A node with one safekeeper shares it with that.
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
    /// How many endpoints it runs.
    #[serde(default)]
    pub endpoints: usize,
    /// The most that it takes, if that is known.
    #[serde(default)]
    pub max_endpoints: Option<usize>,
}

/// All nodes, unless the cluster is standalone. What is wrong with them goes into `findings`.
pub fn check_nodes(view: &View, history: &History, findings: &mut Findings) -> Vec<NodeStatus> {
    if view.roster.is_standalone() {
        check_health(view, history, CONTROL_PLANE, view.own(), findings);
        return vec![];
    }

    for node in view.roster.nodes.iter() {
        let name = &node.name;
        let Some(report) = view.reports.get(&node.node_id) else {
            let message = match node.peer() {
                None => {
                    "it has never started: run 'varve node --config FILE' on its host".to_owned()
                }
                Some(_) if node.is_below(FeatureLevel::OLDEST) => {
                    "its version of Varve is too old to work with this node: upgrade it".to_owned()
                }
                Some(peer) => {
                    format!(
                        "it does not answer at {}: start it. If it is gone for good, replace it \
                         with 'varve node add {name} --replace', or add another node and run \
                         'varve node remove {name}'",
                        peer.address
                    )
                }
            };
            findings.add(name, ProblemCode::NodeMissing, "", message);
            continue;
        };

        check_health(view, history, name, report, findings);

        for target in report.unreachable.iter().filter(|id| view.reports.contains_key(id)) {
            let other = view.roster.name_of(*target);
            let advice = if view.does_not_know(*target, node.node_id) {
                format!(
                    "{other} cannot read of this node in the object store. Give it that access back"
                )
            } else {
                "check the network between them".to_owned()
            };
            let message = format!("it does not reach {other}, which is running: {advice}");
            findings.add(name, ProblemCode::NodeCutOff, &other, message);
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

    if view.catalog.is_some() && !view.has_majority() {
        let message = "this node reaches no majority of the safekeepers, so nothing can be \
                       committed through it: start the nodes that are down, or repair the network";
        findings.add("nodes", ProblemCode::NoQuorum, "", message);
    }
    if view.controller().is_none() {
        let message = "no node with the role control can reach both a majority and the object \
                       store: nothing is moved until one can";
        findings.add("nodes", ProblemCode::NoControl, "", message);
    }

    let describe = |entry: &NodeEntry| {
        let report = view.reports.get(&entry.node_id);
        let ready = report.is_some_and(|report| report.is_ready);
        let in_control = view.controller() == Some(entry.node_id);
        NodeStatus {
            node: NodeInfo::of(entry),
            running: report.is_some(),
            ready,
            in_control,
            endpoints: report.map_or(0, |report| report.load()),
            max_endpoints: report.and_then(|report| report.capacity),
        }
    };
    view.roster.nodes.iter().map(describe).collect()
}

/// Names what the probes of a node have found. That needs only its heartbeats, so it works whatever
/// hangs there.
fn check_health(
    view: &View,
    history: &History,
    name: &str,
    report: &Report,
    findings: &mut Findings,
) {
    let health = report.health;
    let mut add = |code, message: String| findings.add(name, code, "", message);

    if health.disk_hangs {
        add(
            ProblemCode::DiskHangs,
            "it cannot write to its disk, which hangs or fails: check that disk".into(),
        );
    } else if health.is_stalled {
        add(
            ProblemCode::NodeStalled,
            "it sends heartbeats, and does nothing else: check its log, and restart it".into(),
        );
    }

    if health.lacks_postgres
        && let Some(catalog) = view.catalog.as_ref()
    {
        let major = catalog.first.postgres_version;
        add(
            ProblemCode::PostgresMissing,
            format!("it has no PostgreSQL {major}, and can start no endpoint: install that"),
        );
    }

    if let Some(seconds) = health.clock_error {
        let direction = if seconds > 0 { "ahead of" } else { "behind" };
        let message = format!(
            "it has a clock that is {} s {direction} the others: set it, and use NTP",
            seconds.abs()
        );
        add(ProblemCode::ClockWrong, message);
    }

    let disputed = history.disputed_extensions(view);
    let lacking = report.extensions.iter().flat_map(|offered| disputed.difference(offered));
    // A node need not have every major.
    let has_major = |major: &Major| report.majors.iter().flatten().any(|own| own == major);
    let absent =
        Vec::from_iter(Major::ALL.into_iter().filter(|major| !has_major(major)).map(major_suffix));
    let lacking = lacking.filter(|name| !absent.iter().any(|suffix| name.ends_with(suffix)));
    let is_used = |name: &&String| {
        let mut endpoints = view.reports.values().flat_map(|report| report.endpoints.values());
        endpoints.any(|endpoint| endpoint.extensions.contains(*name))
    };
    let is_offered = |name: &&String| {
        view.reports
            .values()
            .flat_map(|report| &report.extensions)
            .any(|offered| offered.contains(*name))
    };
    let lacking: Vec<&str> =
        lacking.filter(|name| is_offered(name) || is_used(name)).map(String::as_str).collect();
    if !lacking.is_empty() {
        let message = format!(
            "it lacks extensions that are installed or used elsewhere: install {}",
            lacking.join(", ")
        );
        add(ProblemCode::ExtensionMissing, message);
    }
}
