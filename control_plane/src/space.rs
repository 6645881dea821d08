//! What holds how much in the object store, and why. Asking wakes the timelines that are asked for.

use axum::http::StatusCode;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use types::TimelineId;
use wire::http::ApiError;
use wire::pageserver::{History, Space};

use crate::branch::{Branch, Stage};
use crate::catalog::Catalog;
use crate::state::SharedState;

/// Timelines that are asked for at the same time.
const PARALLEL: usize = 8;

/// What one branch holds, without its ancestors.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BranchSpace {
    /// Its name; `NAME~TIMELINE` if it is deleted.
    pub name: String,
    /// Its timeline.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
    /// Whether it was deleted, or replaced by a restore, and stays only for other branches.
    pub deleted: bool,
    /// Up to ten of the branches that stand on it.
    pub kept_for: Vec<String>,
    /// Its bytes; absent if there is `trouble`.
    #[serde(flatten)]
    pub space: Option<Space>,
    /// Its window and its oldest moment, unless it is deleted.
    pub history: Option<History>,
    /// Why its bytes cannot be told.
    pub trouble: Option<String>,
}

/// The space of all branches, deleted parents included, or that of one branch followed by its deleted ancestors.
pub async fn collect(state: &SharedState, name: Option<&str>) -> Result<Vec<BranchSpace>, ApiError> {
    let catalog = state.catalog.get().await?;
    let branches: Vec<&Branch> = match name {
        None => catalog.needed_branches().collect(),
        Some(name) => {
            let lineage = catalog.branches.lineage(catalog.live_branch(name)?);
            lineage.filter(|branch| branch.name == name || (branch.deleting && branch.stage != Stage::Gone)).collect()
        }
    };
    let mut all = Vec::new();
    for some in branches.chunks(PARALLEL) {
        for found in join_all(some.iter().map(|branch| describe(state, &catalog, branch))).await {
            all.extend(found?);
        }
    }
    Ok(all)
}

/// Nothing if the branch is deleted and has nothing left. One branch's trouble is no error, so that it hides no other's space.
async fn describe(state: &SharedState, catalog: &Catalog, branch: &Branch) -> Result<Option<BranchSpace>, ApiError> {
    let timeline_id = branch.timeline_id;
    let (space, trouble) = match state.storage.space(timeline_id).await {
        Ok(space) => (Some(space), None),
        Err(error) if branch.deleting && error.status == StatusCode::NOT_FOUND => return Ok(None),
        Err(error) if error.code == "storage_unreachable" => return Err(error),
        Err(error) => (None, Some(error.message)),
    };
    let history = if branch.deleting || space.is_none() { None } else { state.storage.history(timeline_id).await.ok() };
    let kept_for = catalog.branches.heirs(timeline_id);
    Ok(Some(BranchSpace { name: branch.name.clone(), timeline_id, deleted: branch.deleting, kept_for, space, history, trouble }))
}
