//! Makes the finished copy of a refresh the `main` of its project.
//!
//! # Crash story
//! One change of the catalog decides. Endpoints are stopped and still should run, so the planner
//! starts them again before or after it. The old follower's slot is dropped before that change,
//! which forgets it; a follower that starts again makes a new one. After a crash behind that
//! change, the repeated step gives the new `main` its first start.

use catalog::branch::Branch;
use catalog::refresh_changes::Switch;
use catalog::{Catalog, MAIN, branch_name, refresh};
use jiff::{SignedDuration, Timestamp};
use node::shared::state::SharedState;
use node::supervisor::endpoint_files;
use types::TimelineId;
use wire::http::{ApiError, ErrorCode};
use wire::safekeeper::Boundary;

use super::written::{self, Written};
use super::{last_recipe, logins, running};
use crate::branches::{age, branch_reconciler, fence, followed, history};
use crate::endpoints::{self, Paused};
use crate::imports::progress;
use crate::postgres::tasks;

/// Each attempt restarts the endpoints of `main`.
const ATTEMPTS_MAX: usize = 3;

/// Ends the refresh `id`, and returns warnings. It can be repeated.
pub async fn switch(state: &SharedState, id: &str) -> Result<Vec<String>, ApiError> {
    let mut attempts = logins::Attempts::default();
    for attempt in 1..=ATTEMPTS_MAX {
        let switching = try_to_switch(state, id, attempt == ATTEMPTS_MAX, &mut attempts);
        if let Some(warnings) = Box::pin(switching).await? {
            return Ok(warnings);
        }
    }
    let message = format!(
        "{}, so their passwords cannot be kept: pause what changes them and repeat the refresh, or \
         give --keep-as",
        attempts.changing()
    );
    Err(ApiError::conflict(ErrorCode::MainHasWork, message))
}

/// Leaves the old `main` and returns `None` if a role has changed between the reading of the
/// passwords and the stop of its endpoints. The last attempt goes on if the old `main` is kept.
async fn try_to_switch(
    state: &SharedState,
    id: &str,
    is_last: bool,
    attempts: &mut logins::Attempts,
) -> Result<Option<Vec<String>>, ApiError> {
    let catalog = state.catalog.get().await?;
    let asked = catalog.operation(id)?;
    if catalog.has_switched(asked) {
        return Ok(Some(complete(state, id, &asked.subject).await));
    }
    let (operation, request) = running(&catalog, id)?;
    let project = &operation.subject;
    let old = catalog.check_refreshable(project, request.keep_as.as_deref())?;
    let copy = catalog.live_branch(&branch_name::full(&refresh::copy_name(id), MAIN))?;
    catalog.check_imported(copy)?;

    // What takes long comes before the endpoints are stopped.
    let mut written = Written::default();
    if request.keep_as.is_none() {
        written.check_running(state, project).await?;
    }
    if old.preparation.is_under_way() && !old.is_followed {
        // A first start changes roles. If it fails, so does the reading of the passwords.
        let _ = tasks::run(state, old, &tasks::sql([])).await;
    }
    let before_passwords = match old.is_followed {
        true => None,
        false => Some(history::position_at(state, old, None).await?.lsn),
    };
    let passwords = logins::keep(state, old, copy, request.keep_as.is_some(), attempts).await?;
    let mut warnings = differences(state, &catalog, project, copy.project());
    warnings.extend(passwords.lost_roles);

    let changing = (state.locks.project(project).await, state.locks.project(copy.project()).await);
    for name in [&old.name, &copy.name] {
        let present = state.catalog.get().await?.live_branch(name)?.timeline_id;
        branch_reconciler::complete(state, present).await?;
    }
    let report = progress::describe(state, &catalog, project)?.progress;
    let has_lost_source =
        old.is_followed && !report.is_some_and(|own| own.is_streaming && !own.has_failed);
    let paused_copy = Paused::stop(state, &copy.name).await?;
    let paused = Paused::stop(state, &old.name).await?;
    let switching = async {
        let switch = Switch {
            operation: id.into(),
            old: fence_at_end(state, &old.name).await?,
            copy: fence_at_end(state, &copy.name).await?,
            keep_as: request.keep_as,
            has_lost_source,
            every_seconds: request.every_seconds,
            passwords: passwords.others,
            new_ids: [(); 2].map(|()| TimelineId(rand::random())),
            now: Timestamp::now(),
        };
        let (fenced, end) = &switch.old;
        if let (Some(start), None) = (before_passwords, &passwords.warning)
            && written::has_role_change(state, fenced, start..end.lsn).await?
        {
            let (Some(kept), true) = (&switch.keep_as, is_last) else { return Ok(None) };
            let roles = attempts.changing();
            warnings.push(format!("{roles}: only '{kept}' has the very last changes of passwords"));
        }
        switch_stopped(state, &switch, written, passwords.owner).await.map(Some)
    };
    let switched = switching.await;
    drop((changing, paused_copy));

    let start_errors = paused.start_as(state, &old.name).await;
    let Some(of_switch) = switched? else { return Ok(None) };
    warnings.extend(of_switch);
    warnings.extend(start_errors.into_iter().map(|error| error.message).chain(passwords.warning));
    warnings.extend(complete(state, id, project).await);
    Ok(Some(warnings))
}

/// Does what is left after the catalog has changed, and returns warnings.
async fn complete(state: &SharedState, id: &str, project: &str) -> Vec<String> {
    let [main, copy] = [project, &refresh::copy_name(id)].map(|own| branch_name::full(own, MAIN));
    // Its first start puts the passwords back, and its branches should find them there.
    let first_start = async {
        branch_reconciler::await_storage(state, &main).await?;
        endpoints::write_checkpoint(state, &main).await
    };
    let outcomes = [first_start.await, endpoint_files::delete(state, &copy).await];
    state.problems.clear_subject(&copy);
    outcomes.into_iter().filter_map(Result::err).map(|error| error.message).collect()
}

/// `owner` is the newest verifier of the old `main`'s owner. Returns warnings.
async fn switch_stopped(
    state: &SharedState,
    switch: &Switch,
    mut written: Written,
    owner: Option<String>,
) -> Result<Vec<String>, ApiError> {
    let (old, _) = &switch.old;
    let project = old.project();
    match &switch.keep_as {
        Some(kept) => endpoint_files::copy_notes(state, &old.name, kept).await?,
        None => written.check(state, project).await?,
    }

    let catalog = state.catalog.get().await?;
    Catalog::clone(&catalog).switch_to_copy(switch)?;
    let advice = match catalog.import_of(project).and_then(|import| import.source.as_ref()) {
        Some(source) => {
            let recipe = last_recipe(catalog.live_project(switch.copy.0.project())?);
            let newer = recipe.and_then(|recipe| recipe.encrypted_source);
            let newer = newer.and_then(|newer| state.node.decrypt_address(&newer).ok());
            followed::drop_slot_with(state, source, newer).await
        }
        None => Vec::new(),
    };
    // A scheduled refresh has nobody who reads its warnings.
    let earlier = catalog.import_of(project).map(|import| import.slots_left.clone());
    let mut slots_left = earlier.unwrap_or_default();
    slots_left.retain(|_, at| followed::is_slot_notice_due(*at));
    slots_left.extend(advice.iter().map(|advice| (advice.clone(), switch.now)));
    let change = |catalog: &mut Catalog| {
        catalog.change_branch(old, |main| {
            if owner.is_some() && owner.as_ref() != main.newest_verifier() {
                main.owner_verifier.clone_from(&owner);
            }
        })?;
        catalog.switch_to_copy(switch)?;
        let new = catalog.live_branch(&old.name)?.clone();
        catalog.change_import(&new, |import| import.slots_left.clone_from(&slots_left))?;
        Ok(new.timeline_id)
    };
    let new = state.catalog.update(change).await?;
    // If this fails, the planner goes on with it.
    let _ = branch_reconciler::complete(state, new).await;
    let kept = switch.lost_name().map(|name| {
        format!(
            "the source may lack commits that 'main' had, so the branch '{name}' keeps the old \
             copy until it expires"
        )
    });
    Ok(advice.into_iter().chain(kept).collect())
}

async fn fence_at_end(state: &SharedState, name: &str) -> Result<(Branch, Boundary), ApiError> {
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    let fenced = fence::depose_computes(state, &branch).await?;
    let (_, end) = history::branch_point(state, &fenced, None).await?;
    Ok((fenced, end))
}

/// What users should know before they take the new copy of `project` for the last one.
fn differences(state: &SharedState, catalog: &Catalog, project: &str, copy: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    let [old, new] = [project, copy].map(|name| catalog.database_of(name));
    if old != new && catalog.import_of(copy).is_some_and(|import| import.is_dump) {
        warnings.push(format!(
            "the new copy is of the database '{new}', and the old one was of '{old}': print the \
             connection strings again"
        ));
    }
    let [old, new] = [project, copy].map(|name| {
        catalog.system(name).settings.get("cron.database_name").map_or("postgres", String::as_str)
    });
    if old != new && catalog.system(project).settings.values().any(|one| one.contains("pg_cron")) {
        warnings.push(format!(
            "the jobs of pg_cron are now in '{new}'. On a branch of the old copy, they run only \
             after 'varve config set cron.database_name' has named '{old}' for that branch"
        ));
    }
    if catalog.is_promoted(project) {
        warnings.push(
            "the new 'main' is not promoted. Neither it nor the kept branch runs jobs or connects \
             to other servers without 'varve promote' or 'varve branch set --connect-out'"
                .into(),
        );
    }
    let [was_followed, is_followed] =
        [project, copy].map(|name| catalog.main_of(name).is_some_and(|main| main.is_followed));
    if is_followed && !was_followed {
        warnings.push("'main' can now only be read: print its connection string again".into());
    }
    let times = [project, copy].map(|name| age::data_time(state, catalog, name));
    if let [Some(old), Some(new)] = times
        && new.duration_until(old) > SignedDuration::from_mins(1)
    {
        warnings.push(format!("the new copy is from {new:.0}, and the old one was from {old:.0}"));
    }
    warnings
}
