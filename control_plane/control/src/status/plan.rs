//! The planner's plan in `varve status`.

use catalog::roles::CONTROL_PLANE;
use node::shared::node::Node;
use planner::actions::{Obstacle, ObstacleKind, Planned};
use serde::{Deserialize, Serialize};
use wire::problems::ProblemCode;

use crate::status::findings::Findings;

/// What Varve is doing by itself, and what it cannot do.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlanStatus {
    /// What is under way, or about to begin. One that fails is also a problem.
    pub actions: Vec<PlanEntry>,
    /// What has to wait. One that needs people is also a problem.
    pub waiting: Vec<PlanEntry>,
}

/// One thing that is to be done.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlanEntry {
    /// The process, branch or node that it concerns; empty for the whole cluster.
    pub subject: String,
    /// What is to be done.
    pub what: String,
    /// Why it is done, or why it has to wait.
    pub reason: String,
}

/// The plan as this node sees it. Obstacles that will not pass by themselves go into `findings`.
pub fn describe(node: &Node, findings: &mut Findings) -> PlanStatus {
    // Nothing is carried out without a node in control, and that is a problem of its own.
    if node.view().controller().is_none() {
        return PlanStatus::default();
    }

    let plan = node.plan();
    let mut status = PlanStatus::default();
    for Planned { subject, what, why, .. } in plan.actions {
        status.actions.push(PlanEntry { subject, what, reason: why });
    }

    for Obstacle { kind, subject, what, why_not } in plan.obstacles {
        let message = format!("Varve cannot {what}: {why_not}");
        match kind {
            ObstacleKind::Delay => {}
            ObstacleKind::NoNode => findings.add(&subject, ProblemCode::NoNode, "", message),
            ObstacleKind::Quorum => {
                findings.add("nodes", ProblemCode::QuorumUnfinished, "", message)
            }
            ObstacleKind::Grace => {
                findings.add(CONTROL_PLANE, ProblemCode::BranchExpired, &subject, &why_not)
            }
        }
        status.waiting.push(PlanEntry { subject, what, reason: why_not });
    }

    status
}
