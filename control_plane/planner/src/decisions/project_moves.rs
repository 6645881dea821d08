//! Carries the moves of projects to other pageservers on, and lets a rebalancing give each large
//! project a pageserver to itself.

use catalog::feature_level::FeatureLevel;
use catalog::project::Project;
use catalog::roles::pageserver_id;
use catalog::roster::NodeRole;

use crate::actions::{Action, CatalogChange, ObstacleKind, Plan, StorageWork};
use crate::observed::storage::StorageReport;
use crate::observed::view::View;

/// Adds both to `plan`. A rebalancing does nothing else until these actions are done.
pub fn plan(view: &View, storage: &StorageReport, plan: &mut Plan) {
    let Some(catalog) = &view.catalog else { return };
    let mut is_any_moving = false;
    for project in catalog.projects.watched() {
        let Some(moving) = project.moving else { continue };
        is_any_moving = true;
        let name = &project.name;
        let what = format!("move the project '{name}' to {}", pageserver_id(moving.to));
        // Its timelines are closed only once they can be opened again.
        match [project.pageserver, moving.to].into_iter().find(|id| !view.has_pageserver(*id)) {
            Some(id) => {
                let why_not = format!("{} does not answer yet", pageserver_id(id));
                plan.wait(ObstacleKind::Delay, name, what, why_not);
            }
            None => {
                let action = Action::Storage(StorageWork::MoveProject(name.clone(), moving));
                plan.act(action, name, what, "that was asked for");
            }
        }
    }

    // Each pageserver takes memory, so there is at most one such for each node.
    let nodes = &view.roster.nodes;
    let hosts = nodes.iter().filter(|node| node.is(NodeRole::Pageserver)).count();
    let has_room = hosts > 1 && catalog.projects.count_reserved() < hosts;
    let can_move = !nodes.iter().any(|node| node.is_below(FeatureLevel::PROJECT_MOVES));
    if !view.roster.is_rebalancing || is_any_moving || !has_room || !can_move {
        return;
    }
    let mut large =
        storage.large_projects.iter().filter_map(|name| catalog.check_movable(name).ok());
    if let Some(Project { name, .. }) = large.find(|project| !project.is_alone) {
        let action = Action::Catalog(CatalogChange::GiveOwnPageserver(name.clone()));
        let what = format!("give the project '{name}' a pageserver to itself");
        plan.act(action, name, what, "it is larger than a host's cache");
    }
}
