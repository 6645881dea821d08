//! Makes the finished copy of a refresh the `main` of its project.
//!
//! # Crash story
//! One change of the catalog decides. Endpoints are stopped and still should run, so the planner
//! starts them again before or after it. The old follower's slot is dropped before that change,
//! which forgets it; a follower that starts again makes a new one.

use std::collections::BTreeMap;

use catalog::branch::Branch;
use catalog::refresh;
use catalog::refresh_changes::Switch;
use catalog::{Catalog, MAIN, branch_name};
use jiff::Timestamp;
use node::shared::state::SharedState;
use node::supervisor::endpoint_files;
use types::TimelineId;
use wire::compute::StoredPassword;
use wire::http::ApiError;
use wire::safekeeper::Boundary;

use super::written::Written;
use super::{Request, running};
use crate::branches::restore::Passwords;
use crate::branches::{branch_reconciler, fence, followed, history};
use crate::endpoints::Paused;
use crate::postgres::roles;

/// The passwords for the new `main`.
#[derive(Default)]
struct KeptPasswords {
    owner: Option<String>,
    others: BTreeMap<String, StoredPassword>,
    warning: Option<String>,
}

/// Ends the refresh `id`, and returns warnings. It can be repeated.
pub async fn switch(state: &SharedState, id: &str) -> Result<Vec<String>, ApiError> {
    let catalog = state.catalog.get().await?;
    if catalog.has_switched(catalog.operation(id)?) {
        return Ok(Vec::new());
    }
    let (operation, request) = running(&catalog, id)?;
    let project = &operation.subject;
    let old = catalog.check_refreshable(project, request.keep_as.as_deref())?;
    let copy = catalog.live_branch(&branch_name::full(&refresh::copy_name(id), MAIN))?;
    catalog.check_imported(copy)?;

    // What takes long comes before the endpoints are stopped.
    let mut written = Written::default();
    if request.keep_as.is_none() {
        written.check(state, project).await?;
    }
    let passwords = kept_passwords(state, old, copy).await?;

    let changing = (state.locks.project(project).await, state.locks.project(copy.project()).await);
    for name in [&old.name, &copy.name] {
        let present = state.catalog.get().await?.live_branch(name)?.timeline_id;
        branch_reconciler::complete(state, present).await?;
    }
    let paused_copy = Paused::stop(state, &copy.name).await?;
    let paused = Paused::stop(state, &old.name).await?;
    let names = [&old.name, &copy.name];
    let switched = switch_stopped(state, id, names, &request, written, &passwords).await;
    drop((changing, paused_copy));

    let start_errors = paused.start_as(state, &old.name).await;
    let mut warnings = switched?;
    warnings.extend(start_errors.into_iter().map(|error| error.message).chain(passwords.warning));
    state.problems.clear_subject(&copy.name);
    warnings
        .extend(endpoint_files::delete(state, &copy.name).await.err().map(|error| error.message));
    Ok(warnings)
}

/// Returns how to drop the slots that have stayed on the source.
async fn switch_stopped(
    state: &SharedState,
    id: &str,
    [old, copy]: [&String; 2],
    request: &Request,
    mut written: Written,
    passwords: &KeptPasswords,
) -> Result<Vec<String>, ApiError> {
    let project = branch_name::project(old);
    let switch = Switch {
        operation: id.into(),
        old: fence_at_end(state, old).await?,
        copy: fence_at_end(state, copy).await?,
        keep_as: request.keep_as.clone(),
        every_seconds: request.every_seconds,
        passwords: passwords.others.clone(),
        new_ids: [(); 2].map(|()| TimelineId(rand::random())),
        now: Timestamp::now(),
    };
    match &request.keep_as {
        Some(kept) => endpoint_files::copy_notes(state, old, kept).await?,
        None => written.check(state, project).await?,
    }

    let catalog = state.catalog.get().await?;
    Catalog::clone(&catalog).switch_to_copy(&switch)?;
    let advice = match catalog.import_of(project).and_then(|import| import.source.as_ref()) {
        Some(source) => followed::drop_slot(state, source).await,
        None => Vec::new(),
    };
    let change = |catalog: &mut Catalog| {
        catalog.change_branch(&switch.old.0, |main| {
            if passwords.owner.is_some() && passwords.owner.as_ref() != main.newest_verifier() {
                main.owner_verifier.clone_from(&passwords.owner);
            }
        })?;
        catalog.switch_to_copy(&switch)?;
        Ok(catalog.live_branch(old)?.timeline_id)
    };
    let new = state.catalog.update(change).await?;
    // If this fails, the planner goes on with it.
    let _ = branch_reconciler::complete(state, new).await;
    Ok(advice)
}

async fn fence_at_end(state: &SharedState, name: &str) -> Result<(Branch, Boundary), ApiError> {
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    let fenced = fence::depose_computes(state, &branch).await?;
    let (_, end) = history::branch_point(state, &fenced, None).await?;
    Ok((fenced, end))
}

/// The roles of the old `main` keep their passwords, and new roles have those of the source. Asking
/// the copy for them also shows that Postgres starts on it.
async fn kept_passwords(
    state: &SharedState,
    old: &Branch,
    copy: &Branch,
) -> Result<KeptPasswords, ApiError> {
    let mut kept = KeptPasswords::default();
    if copy.is_followed {
        return Ok(kept);
    }
    kept.others = roles::passwords(state, copy).await?.1;
    if old.is_followed || old.preparation.passwords.is_due {
        kept.others.extend(old.preparation.passwords.kept.clone());
        return Ok(kept);
    }

    match roles::passwords_if_it_answers(state, old).await {
        Passwords::Known { owner, others } => {
            kept.owner = owner;
            kept.others.extend(others);
        }
        Passwords::Unchanged => {}
        Passwords::Unknown(reason) => {
            kept.warning = Some(format!(
                "the passwords of '{}' were not kept, since {reason}. Its owner has the newest \
                 password that Varve has seen",
                old.name
            ));
        }
    }
    Ok(kept)
}
