//! Changes what a branch's name stands for: restores it to a moment, resets it to its parent, or
//! renames it.
//!
//! # Crash story
//! Each operation takes effect with one change of the catalog. A restore first makes its new
//! timeline, as a draft that users do not see. Then it stops the endpoints, deposes any other
//! compute, and switches. A crash before the switch leaves the branch as it was, and a draft, which
//! `branch_reconciler` deletes. After the switch, `branch_reconciler` deletes the parts of the old
//! timeline that are no longer needed.
//!
//! Endpoints are stopped and still should run, so after a crash the planner starts them again. Each
//! start is a change of the catalog. So a switch whose put is still in flight takes effect either
//! before that start or never.
//!
//! An endpoint's files carry the name of its branch. They are copied to the new name before the
//! catalog has that name, and deleted under the old name afterwards. Files that a crash leaves
//! behind belong to no branch, and `varve up` deletes them.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use catalog::branch::preparation::{Descent, Preparation, Purpose};
use catalog::branch::{Branch, Position, Stage};
use catalog::{Catalog, branch_name};
use jiff::Timestamp;
use node::shared::node::Operation;
use node::shared::state::SharedState;
use node::supervisor::endpoint_files;
use serde::{Deserialize, Serialize};
use types::TimelineId;
use wire::compute::StoredPassword;
use wire::http::{ApiError, ErrorBody, ErrorCode};
use wire::safekeeper::Boundary;

use crate::branches::followed;
use crate::branches::history::{self, Moment};
use crate::branches::{age, branch_reconciler, fence};
use crate::endpoints::Paused;

/// Where a branch is to go back to.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// An LSN or an RFC 3339 time of its history, or `@SNAPSHOT`.
    pub at: String,
    /// The name of a new branch that keeps the current state. Without it, everything after `at` is
    /// deleted.
    #[serde(default)]
    pub keep_as: Option<String>,
}

/// How a branch is to be reset.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Reset {
    /// The name of a new branch that keeps the current state. Without it, the branch's own changes
    /// are deleted.
    #[serde(default)]
    pub keep_as: Option<String>,
    /// The request fails if the data of its parent, the `main` of an imported project, is older
    /// than this number of seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_seconds: Option<u64>,
}

/// What a branch is to be called.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    /// Its new name.
    pub name: String,
}

/// The passwords of a branch's roles just before a restore, in case its new data has others.
pub enum Passwords {
    /// The catalog has all that is needed.
    Unchanged,
    /// As Postgres has listed them.
    Known {
        /// The owner's verifier, unless that role is gone.
        owner: Option<String>,
        /// Those of the other roles, by name.
        others: BTreeMap<String, StoredPassword>,
    },
    /// Why they could not be listed.
    Unknown(String),
}

/// A branch that was restored, reset or renamed.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Switched {
    /// The branch as it is now.
    #[serde(flatten)]
    pub branch: Branch,
    /// Why endpoints that ran before are not running yet, and what else was not done. The change
    /// has taken effect regardless.
    pub warnings: Vec<String>,
    /// Why the first endpoint is not running. Starts are retried, except after `script_failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_error: Option<ErrorBody>,
}

impl Switched {
    fn new(branch: Branch, start_errors: Vec<ApiError>, warning: Option<String>) -> Switched {
        let start_error = start_errors.first().cloned().map(ErrorBody::from);
        let warnings = start_errors.into_iter().map(|error| error.message).chain(warning).collect();
        Switched { branch, warnings, start_error }
    }
}

/// Puts a branch back to a moment of its history.
pub async fn restore(
    state: &SharedState,
    name: &str,
    restore: &Restore,
    passwords: Passwords,
) -> Result<Switched, ApiError> {
    let branch = find(state, name).await?;
    let catalog = state.catalog.get().await?;
    let (source, at) = history::resolve(&catalog, name, Some(&restore.at))?;
    let source = if at.is_some() { &branch } else { catalog.live_branch(&source)? };
    replace_timeline(state, &branch, source, at, restore.keep_as.as_deref(), passwords).await
}

/// Makes a branch what a `source` in its project was `at` a moment, or is now.
pub async fn restore_from(
    state: &SharedState,
    name: &str,
    source: &Branch,
    at: Option<&str>,
    keep_as: Option<&str>,
    passwords: Passwords,
) -> Result<Switched, ApiError> {
    let branch = find(state, name).await?;
    let at = at.map(str::parse).transpose()?;
    replace_timeline(state, &branch, source, at, keep_as, passwords).await
}

/// Makes a branch what its parent is now.
pub async fn reset(
    state: &SharedState,
    name: &str,
    reset: &Reset,
    passwords: Passwords,
) -> Result<Switched, ApiError> {
    let branch = find(state, name).await?;
    branch.check_unprotected()?;
    let parent = state.catalog.get().await?.branches.parent(&branch).cloned().ok_or_else(|| {
        let reason =
            if branch.parent_id.is_some() { "its parent was deleted" } else { "it has no parent" };
        let message = format!(
            "'{name}' cannot be reset, since {reason}: 'varve branch restore' puts it back to a \
             moment of its own"
        );
        ApiError::conflict(ErrorCode::BranchHasNoParent, message)
    })?;

    if reset.max_age_seconds.is_some() {
        let (parent, staleness) = followed::catch_up(state, &parent, None).await?;
        age::check(state, &parent, (None, staleness.as_deref()), reset.max_age_seconds).await?;
    }
    replace_timeline(state, &branch, &parent, None, reset.keep_as.as_deref(), passwords).await
}

/// The branch as its user sees it now. Call this before waiting for anything: after a concurrent
/// restore, the same moment means other data.
async fn find(state: &SharedState, name: &str) -> Result<Branch, ApiError> {
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    branch.check_not_followed()?;
    if branch.ephemeral {
        let message = format!(
            "'{name}' is only a temporary view of the past: 'varve branch create NAME --from \
             {name}' makes a branch that stays"
        );
        return Err(ApiError::conflict(ErrorCode::BranchIsEphemeral, message));
    }
    Ok(branch)
}

/// Gives `branch` a new timeline that starts from the state of `source` at the moment `at`, or from
/// its current state.
async fn replace_timeline(
    state: &SharedState,
    branch: &Branch,
    source: &Branch,
    at: Option<Moment>,
    keep_as: Option<&str>,
    passwords: Passwords,
) -> Result<Switched, ApiError> {
    let keep_as = keep_as.map(|name| branch_name::full(branch.project(), name));
    let keep_as = keep_as.as_deref();

    branch_reconciler::recover(state, branch.timeline_id).await?;
    let (source, staleness) = &followed::catch_up(state, source, at).await?;
    let at = followed::within_log(state, source, at).await;
    let changing = state.locks.project(branch.project()).await;
    let catalog = state.catalog.get().await?;
    catalog.same_branch(source)?;
    let present = catalog.same_branch(branch)?;
    catalog.check_no_recovery_due(present)?;
    match keep_as {
        Some(name) => {
            catalog.check_new_name(name)?;
            catalog.check_room(branch.project())?;
        }
        None => present.check_unprotected()?,
    }

    branch_reconciler::complete(state, branch.timeline_id).await?;
    let (draft, operation) = make_draft(state, branch, source, at).await?;

    let paused = Paused::stop(state, &branch.name).await?;
    let switched = switch(state, branch, draft, keep_as, &passwords).await;
    drop(changing);

    let start_errors = paused.start_as(state, &branch.name).await;
    drop(operation);
    let switched = switched?;
    branch_reconciler::await_done(state, branch).await?;

    let mut switched = Switched::new(switched, start_errors, staleness.clone());
    if let Passwords::Unknown(reason) = passwords
        && switched.branch.preparation.passwords.is_due
    {
        switched.warnings.push(format!(
            "the passwords of '{}' were not kept, since {reason}. Its owner has the newest \
             password that Varve has seen, and its other roles have none",
            branch.name
        ));
    }
    Ok(switched)
}

async fn make_draft(
    state: &SharedState,
    branch: &Branch,
    source: &Branch,
    at: Option<Moment>,
) -> Result<(TimelineId, Operation), ApiError> {
    branch_reconciler::complete(state, source.timeline_id).await?;
    let source = &state.catalog.get().await?.same_branch(source)?.clone();
    let (owner, start) = history::branch_point(state, source, at).await?;
    let make_on = |ancestor| make_draft_on(state, branch, source, ancestor, start, at);
    let ancestors = state
        .catalog
        .get()
        .await?
        .branches
        .ancestors_for_switch(branch, Position { timeline_id: owner, lsn: start.lsn });

    for ancestor in ancestors.into_iter().filter(|ancestor| *ancestor != owner) {
        match make_on(ancestor).await {
            // The pageserver has moved this ancestor's pages into the next timeline. The draft that
            // failed is deleted later.
            Err(error) if matches!(error.status, StatusCode::NOT_FOUND | StatusCode::GONE) => {}
            outcome => return outcome,
        }
    }

    make_on(owner).await
}

async fn make_draft_on(
    state: &SharedState,
    branch: &Branch,
    source: &Branch,
    ancestor: TimelineId,
    start: Boundary,
    at: Option<Moment>,
) -> Result<(TimelineId, Operation), ApiError> {
    // The planner deletes a draft that no command is working on.
    let timeline_id = TimelineId(rand::random());
    let operation = state.node.begin_operation(timeline_id);

    let add = |catalog: &mut Catalog| {
        catalog.same_branch(source)?;
        let mut draft =
            catalog.next_branch(&branch.name, timeline_id, ancestor, start, Timestamp::now());
        draft.hide();
        draft.stage = Stage::Draft;
        // A followed `main` gets a new password when its key was lost. Other roles keep theirs.
        let is_shared = catalog.import_of(branch.project()).is_some()
            && !(branch.has_own_passwords || source.has_own_passwords);
        draft.password = if is_shared { source } else { branch }.password.clone();
        let descent =
            Descent { source, point: Moment::point(at), purpose: Purpose::Replace(branch) };
        draft.preparation = Preparation::derive(catalog.system_of(source), &draft, descent);
        draft.history_seconds = catalog.same_branch(branch)?.history_seconds;
        catalog.branches.put(draft.clone());
        Ok(draft)
    };

    let draft = state.catalog.update(add).await?;
    state.storage.create_timeline(&*state.catalog.get().await?, &draft).await?;
    Ok((timeline_id, operation))
}

async fn switch(
    state: &SharedState,
    branch: &Branch,
    draft: TimelineId,
    keep_as: Option<&str>,
    passwords: &Passwords,
) -> Result<Branch, ApiError> {
    if let Some(kept) = keep_as {
        endpoint_files::copy_notes(state, &branch.name, kept).await?;
    }

    let fenced = fence::depose_computes(state, branch).await?;
    state.catalog.update(|catalog| switch_in(catalog, &fenced, draft, keep_as, passwords)).await
}

fn switch_in(
    catalog: &mut Catalog,
    fenced: &Branch,
    draft: TimelineId,
    keep_as: Option<&str>,
    passwords: &Passwords,
) -> Result<Branch, ApiError> {
    catalog.same_branch(fenced)?;
    if catalog.branches.get(draft).is_none_or(|draft| draft.stage != Stage::Draft) {
        let message = format!(
            "'{}' is as it was: the change was given up, since its node seemed to have failed. If \
             'varve status' shows no problem, repeat the command",
            fenced.name
        );
        return Err(ApiError::conflict(ErrorCode::BranchChanged, message));
    }
    if let Passwords::Known { owner, others } = passwords
        && catalog.branches.get(draft).is_some_and(|draft| draft.preparation.passwords.is_due)
    {
        catalog.branches.change(draft, |draft| draft.preparation.passwords.kept.clone_from(others));
        catalog.change_branch(fenced, |branch| {
            if owner.is_some() && owner.as_ref() != branch.newest_verifier() {
                branch.owner_verifier.clone_from(owner);
            }
        })?;
    }
    Ok(catalog.switch_timeline(fenced, draft, keep_as)?)
}

/// Gives a branch another name. Its endpoints are restarted on the same ports.
pub async fn rename(state: &SharedState, name: &str, new_name: &str) -> Result<Switched, ApiError> {
    let branch = find(state, name).await?;
    branch.check_not_main()?;
    if branch_name::prefix(new_name).is_some_and(|(project, _)| project != branch.project()) {
        return Err(catalog::CatalogError::OtherProject(new_name.into()).into());
    }
    let new_name = &branch_name::full(branch.project(), new_name);

    let _changing = state.locks.project(branch.project()).await;
    let check = |catalog: &mut Catalog| {
        Ok(catalog.same_branch(&branch).and_then(|_| catalog.check_new_name(new_name))?)
    };

    // This write changes nothing. It fails early if the object store is unreachable, before any
    // endpoint is stopped.
    state.catalog.update(check).await?;
    let paused = Paused::stop(state, name).await?;
    endpoint_files::copy_all(state, name, new_name).await?;

    let change = |catalog: &mut Catalog| {
        catalog.check_new_name(new_name)?;
        Ok(catalog.change_branch(&branch, |branch| branch.name.clone_from(new_name))?)
    };
    let branch = state.catalog.update(change).await?;

    state.problems.clear_subject(name);
    let left = endpoint_files::delete(state, name).await.err();
    let start_errors = paused.start_as(state, new_name).await;
    Ok(Switched::new(branch, start_errors, left.map(|error| error.message)))
}

#[cfg(test)]
mod tests {
    use catalog::testing::{add_draft, catalog};

    use super::*;

    #[test]
    fn a_restore_that_the_planner_has_given_up_says_so() {
        let mut catalog = catalog();
        let main = catalog.branch(catalog::MAIN).unwrap().clone();
        let draft = add_draft(&mut catalog, 9);
        let switch =
            |catalog: &mut Catalog| switch_in(catalog, &main, draft, None, &Passwords::Unchanged);
        assert_eq!(switch(&mut catalog.clone()).unwrap().timeline_id, draft);

        catalog.branches.change(draft, |draft| draft.stage = Stage::Incomplete);
        let error = switch(&mut catalog).unwrap_err();
        assert!(error.message.contains("given up"), "{error}");
    }
}
