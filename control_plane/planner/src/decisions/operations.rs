//! Decides on which node each operation runs.

use std::time::Duration;

use catalog::operation::Event;
use catalog::roster::{NodeRole, NodeState};

use crate::actions::{Action, CatalogChange, ObstacleKind, Plan};
use crate::observed::deadlines::Now;
use crate::observed::history::{Condition, History};
use crate::observed::view::View;

/// A move repeats a step that may have taken hours, so a node gets this long to come back.
const GRACE_PERIOD: Duration = Duration::from_secs(20);

/// Gives a node to the operations that have none, or whose node is lost.
pub fn plan(view: &View, history: &History, now: Now, plan: &mut Plan) {
    for operation in view.catalog.iter().flat_map(|catalog| catalog.active_operations()) {
        let is_removed = |id| view.roster.node(id).is_none() && id <= view.roster.node_id_last;
        let why = match operation.node_id {
            None => "it has no node".to_owned(),
            Some(id) if is_removed(id) => "its node was removed".to_owned(),
            Some(id) if history.has_lasted(Condition::Unheard(id), GRACE_PERIOD, now) => {
                format!("{} does not answer", view.roster.name_of(id))
            }
            Some(_) => continue,
        };
        let subject = format!("operation {}", operation.id);
        // The planned action must stay the same while it is tried.
        let time = now.clock.round(jiff::Unit::Minute).unwrap_or(now.clock);
        let change =
            |event| Action::Catalog(CatalogChange::Operation(operation.id.clone(), event, time));
        let best = view.able(NodeRole::Compute).max_by_key(|node| {
            let majors = view.reports[&node.node_id].majors.iter().flatten().count();
            (node.state == NodeState::Active, majors)
        });

        let what = format!("go on with {subject}");
        if operation.has_local_files && operation.node_id.is_some_and(is_removed) {
            let event = Event::Abandoned("the node with its files was removed".into());
            plan.act(change(event), &subject, format!("give up {subject}"), why);
        } else if operation.has_local_files {
            let why_not = format!("{why}, and has its files. Start or remove that node");
            plan.wait(ObstacleKind::NoNode, &subject, what, why_not);
        } else if let Some(node) = best {
            let event = Event::Moved(operation.node_id, node.node_id);
            plan.act(change(event), &subject, format!("run {subject} on {}", node.name), why);
        } else {
            let why_not = format!("{why}, and no node with the role compute can take it");
            plan.wait(ObstacleKind::NoNode, &subject, what, why_not);
        }
    }
}
