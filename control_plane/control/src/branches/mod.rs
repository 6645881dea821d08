//! Creating and deleting branches, and setting when they expire.
//!
//! The catalog is written before storage is made, and forgets a branch after its data is gone: so
//! nothing is left in storage that the catalog does not know.

pub(crate) mod branch_reconciler;
pub(crate) mod expiry;
pub(crate) mod fence;
pub(crate) mod garbage;
pub(crate) mod history;
pub mod restore;
pub(crate) mod retention_reconciler;
pub mod retention_settings;
pub mod space;

use std::time::Duration;

use axum::http::StatusCode;
use catalog::branch::{Branch, Stage};
use catalog::{Catalog, CatalogError, MAIN};
use jiff::Timestamp;
use node::shared::state::SharedState;
use node::supervisor::endpoint_files;
use serde::{Deserialize, Serialize};
use types::TimelineId;
use wire::http::{ApiError, ErrorCode};

use crate::branches::history::Moment;
use crate::branches::retention_settings::check_seconds;

/// What became of a deletion.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Deleted {
    /// The branch that is gone.
    pub deleted: String,
    /// Whether its data is gone too, except for what other branches need. If not, the deletion
    /// continues in the background, and is listed among the cluster's problems.
    pub finished: bool,
    /// Up to ten of the branches for which some of its data stays.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_for: Vec<String>,
}

/// What a new branch should be.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBranch {
    /// Its name.
    pub name: String,
    /// The branch that it comes from; `main` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The branch point: an LSN or an RFC 3339 time; the present if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// For a temporary view of the past. The branch is deleted when its client stops renewing it.
    /// If the client never renews it, the branch is deleted once its endpoint does not run: by
    /// `varve up`, or after an hour without use.
    #[serde(default)]
    pub ephemeral: bool,
    /// How far back its history reaches, in seconds; as far as the cluster's if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_seconds: Option<u64>,
    /// The branch is deleted after this number of seconds; never if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_seconds: Option<u64>,
}

/// When a branch is to expire.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Expiry {
    /// Seconds from now; never if absent.
    #[serde(default)]
    pub seconds: Option<u64>,
}

/// Creates a branch.
///
/// After a failure the branch is deleted again. If the control plane dies before the branch's
/// storage exists, or if the object store is unreachable, the catalog may have an incomplete
/// branch, now or once the store is back: [`branch_reconciler`] completes it.
pub async fn create(state: &SharedState, new: &NewBranch) -> Result<Branch, ApiError> {
    check_seconds(new.history_seconds)?;
    check_seconds(new.expires_seconds)?;

    let _changing = state.change_lock.lock().await;
    let catalog = state.catalog.get().await?;
    catalog.check_new_name(&new.name)?;
    state.check_nodes_take(&new.name)?;

    let moment: Option<Moment> = new.at.as_deref().map(str::parse).transpose()?;
    let parent = catalog.live_branch(new.from.as_deref().unwrap_or(MAIN))?;
    branch_reconciler::complete(state, parent.timeline_id).await?;
    let (ancestor, start) = history::branch_point(state, parent, moment).await?;
    endpoint_files::delete_leftovers(state, &new.name).await?;

    let timeline_id = TimelineId(rand::random());
    let _operation = state.node.begin_operation(timeline_id);
    let add = |catalog: &mut Catalog| {
        catalog.check_new_name(&new.name)?;
        let branch = Branch {
            // Another control plane may have deleted or restored it.
            parent_id: Some(catalog.same_branch(parent)?.branch_id),
            ephemeral: new.ephemeral,
            settings: catalog.same_branch(parent)?.settings.clone(),
            history_seconds: new.history_seconds,
            expires_at: new.expires_seconds.map(from_now),
            ..catalog.next_branch(&new.name, timeline_id, ancestor, start, Timestamp::now())
        };
        catalog.branches.put(branch.clone());
        Ok(branch)
    };
    let not_stored = |error: ApiError| {
        if error.status == StatusCode::SERVICE_UNAVAILABLE {
            may_remain(error, &new.name)
        } else {
            error
        }
    };
    let branch = state.catalog.update(add).await?;

    // The quorum may have changed before the branch was in the catalog.
    if let Err(error) = state.storage.create_timeline(&*state.catalog.get().await?, &branch).await {
        // The first failure is what the user should see.
        return Err(if branch_reconciler::begin_deletion(state, &branch).await.is_ok() {
            error
        } else {
            may_remain(error, &branch.name)
        });
    }

    branch_reconciler::advance(state, branch.timeline_id, Stage::Incomplete, Stage::Complete)
        .await
        .map_err(not_stored)?;
    expiry::note(state, &branch);

    Ok(Branch { stage: Stage::Complete, ..branch })
}

fn from_now(seconds: u64) -> Timestamp {
    Timestamp::now().checked_add(Duration::from_secs(seconds)).unwrap_or(Timestamp::MAX)
}

/// Adds to an error that it is not yet known whether the branch is in the catalog.
fn may_remain(error: ApiError, name: &str) -> ApiError {
    let message = format!(
        "{}. If '{name}' is in 'varve branch list' later, it is completed by itself, or 'varve \
         status' says why not",
        error.message
    );
    ApiError { message, ..error }
}

/// Stops a branch's endpoints and deletes its data, the latter in the background if it takes long.
///
/// A branch with children is refused without `keep_children`: callers of earlier versions count on
/// that.
pub async fn delete(
    state: &SharedState,
    name: &str,
    keep_children: bool,
) -> Result<Deleted, ApiError> {
    if name == MAIN {
        return Err(CatalogError::MainStays.into());
    }

    let changing = state.change_lock.lock().await;
    let catalog = state.catalog.get().await?;
    let branch = catalog.branch(name).and_then(|branch| {
        if branch.is_hidden() { catalog.live_branch(name) } else { Ok(branch) }
    })?;
    if !keep_children {
        catalog.check_childless(branch)?;
    }

    let kept_for = catalog.branches.descendant_names(branch.timeline_id);
    if !branch.deleting
        && let Err(error) = branch_reconciler::begin_deletion(state, branch).await
    {
        // Only the first step decides. The others are tried again in the background.
        if state.catalog.get().await?.same_branch(branch).is_ok() {
            return Err(error);
        }
        let message = format!(
            "'{name}' is deleted, and 'varve status' names what is left of it until that is \
             removed too: {error}"
        );
        return Err(ApiError { message, ..error });
    }
    drop(changing);

    Ok(Deleted {
        deleted: name.to_owned(),
        finished: branch_reconciler::await_done(state, branch).await?,
        kept_for,
    })
}

/// Sets when a branch is deleted automatically, or that it never is.
pub async fn set_expiry(
    state: &SharedState,
    name: &str,
    expiry: Expiry,
) -> Result<Branch, ApiError> {
    check_seconds(expiry.seconds)?;
    if name == MAIN && expiry.seconds.is_some() {
        return Err(CatalogError::MainStays.into());
    }

    let _changing = state.change_lock.lock().await;
    let seen = state.catalog.get().await?.live_branch(name)?.clone();
    let set = |branch: &mut Branch| branch.expires_at = expiry.seconds.map(from_now);
    let branch = state.catalog.update(|catalog| Ok(catalog.change_branch(&seen, set)?)).await?;

    expiry::note(state, &branch);
    Ok(branch)
}

/// Keeps an ephemeral branch for `seconds`, and no longer unless it is renewed again. The catalog
/// is written only if the length of the lease changes.
pub async fn renew(state: &SharedState, name: &str, seconds: u64) -> Result<Branch, ApiError> {
    check_seconds(Some(seconds))?;
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    if !branch.ephemeral {
        let message = format!(
            "'{name}' is not ephemeral, and needs no renewing: 'varve branch set {name} \
             --expires' says when it ends"
        );
        return Err(ApiError::conflict(ErrorCode::BranchNotEphemeral, message));
    }

    state.renew(&branch);
    if branch.lease_seconds == Some(seconds) {
        return Ok(branch);
    }

    state
        .catalog
        .update(|catalog| {
            Ok(catalog.change_branch(&branch, |branch| branch.lease_seconds = Some(seconds))?)
        })
        .await
}
