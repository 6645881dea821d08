//! Moves a project to another pageserver while it runs (`catalog::project_moves`).
//!
//! # Crash story
//! The catalog says that the project is moving until all else is done, and each step can be
//! repeated. From the first timeline that is handed over until that end, queries that need the
//! pageserver wait.

use catalog::Catalog;
use catalog::feature_level::FeatureLevel;
use catalog::project::Move;
use catalog::project_moves::Destination;
use catalog::roles::pageserver_id;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::PageserverId;
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::HandOver;

use crate::projects::{self, ProjectState};

/// Where a project is to move.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveProject {
    /// The pageserver that it is to share, such as `pageserver-2`. Without this, it gets one to
    /// itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pageserver: Option<String>,
}

/// Notes in the catalog that the project `name` is to move. The planner does the rest.
pub async fn begin(state: &SharedState, name: &str, wanted: MoveProject) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let project = projects::describe(state, &catalog, name)?;
    state.require_level(FeatureLevel::PROJECT_MOVES)?;
    let count = state.node.roster.get().pageservers_max();
    if count == 1 {
        let message = "only a cluster with several hosts for pageservers has more than one of them";
        return Err(ApiError::conflict(ErrorCode::Conflict, message));
    }

    let destination = match wanted.pageserver {
        None => Destination::Alone,
        Some(given) => {
            let mut all = state.node.view().pageservers();
            all.extend((0..count).map(PageserverId));
            let found = all.iter().find(|id| pageserver_id(**id) == given).ok_or_else(|| {
                let names = Vec::from_iter(all.iter().copied().map(pageserver_id)).join(", ");
                let message = format!("there is no pageserver '{given}': choose from {names}");
                ApiError::not_found(ErrorCode::NotFound, message)
            })?;
            Destination::Shared(*found)
        }
    };

    if project.state == ProjectState::Unused {
        projects::make_storage(state, name).await?;
    }
    state.catalog.update(|catalog| Ok(catalog.begin_move(name, destination)?)).await
}

/// Has the timelines of the project `name` handed over, and then ends its move.
pub async fn carry_out(state: &SharedState, name: &str, moving: Move) -> Result<(), ApiError> {
    let _changing = state.locks.project(name).await;
    let catalog = state.catalog.get().await?;
    let project = catalog.projects.get(name).filter(|project| project.moving == Some(moving));
    let Some(project) = project else { return Ok(()) };
    let [from, to] = [project.pageserver, moving.to].map(|id| state.storage.pageserver(id));

    let request = HandOver {
        timeline_ids: catalog.timelines_of(name),
        to: moving.to,
        its_age_seconds: to.age_seconds().await?,
        number: moving.number,
    };
    to.take_over(from.hand_over(&request).await?).await?;
    // If the project has got another timeline meanwhile, the next plan repeats this.
    let end = |catalog: &mut Catalog| Ok(catalog.end_move(name, moving, &request.timeline_ids));
    state.catalog.update_if(end).await.map(drop)
}
