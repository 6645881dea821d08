//! Ends following, so that the `main` of an imported project can be written (hazard H-I9), and lets
//! imported branches connect to other servers (hazard H-I2).
//!
//! # Crash story
//! One change of the catalog decides. Before it the planner starts the follower again, and after it
//! the planner makes the new timeline. The slot on the source is dropped before that change, which
//! forgets the source; a follower that starts again makes a new one.

use std::time::Duration;

use catalog::Catalog;
use catalog::branch::Branch;
use catalog::import::{Import, Source};
use catalog::refresh::Refresh;
use import::address::Address;
use import::connection::{self, Purpose};
use import::records::is_kind;
use import::slot;
use jiff::Timestamp;
use node::shared::blocking::internal;
use node::shared::state::SharedState;
use pgformat::control::CheckPoint;
use pgformat::records::{rmgr, xlog};
use pgformat::segment;
use pgformat::wal::{Record, StreamDecoder};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use types::{Lsn, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::import::Progress;
use wire::safekeeper::Boundary;

use super::{describe, find, refused};
use crate::branches::{branch_reconciler, fence, followed, history};
use crate::endpoints::Paused;

/// Longest wait for the follower to commit the last WAL of a source that has just stopped.
const LAST_WAL_TIMEOUT: Duration = Duration::from_secs(5);
/// No checkpoint is longer, with a page header in it.
const CHECKPOINT_BYTES_MAX: u64 = 256;

/// How a project is promoted.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Promote {
    /// Also if the source may have commits that Varve lacks.
    pub force: bool,
}

/// A project whose `main` can be written.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Promoted {
    /// Where its own WAL begins.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// If not, it has only been allowed to connect to other servers.
    pub was_followed: bool,
    /// When the source wrote the shutdown checkpoint at which its WAL ends, by its own clock.
    /// Absent if that was not checked.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub stopped_at: Option<Timestamp>,
    /// Where the checkpoint of that stop is. `pg_controldata` on the source shows another one if
    /// the source has run since.
    #[schema(value_type = Option<String>)]
    pub checkpoint_lsn: Option<Lsn>,
    /// What is left to do.
    pub warnings: Vec<String>,
}

/// Whether a branch of an imported project may connect to other servers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConnectOut {
    /// Foreign tables, `dblink` and subscriptions then work, and pg_cron runs its jobs.
    pub allowed: bool,
}

/// The import and the `main` of a project, unless it is of a kind that cannot be promoted.
pub fn find_promotable<'a>(
    catalog: &'a Catalog,
    project: &str,
) -> Result<(&'a Import, &'a Branch), ApiError> {
    let (import, main) = find(catalog, project)?;
    catalog.check_imported(main)?;
    catalog.check_restored(project)?;
    let refresh = catalog.live_project(project)?.refresh.as_ref();
    if refresh.is_some_and(|refresh| refresh.recipe.masked_project().is_some()) {
        return Err(refused(format!(
            "'{project}' is a masked copy, and would lose its rules. 'varve branch set \
             {project}:main --connect-out' lets it connect to other servers"
        )));
    }
    Ok((import, main))
}

/// Makes `main` a branch like any other, at the end of its log.
pub async fn promote(
    state: &SharedState,
    project: &str,
    Promote { force }: Promote,
) -> Result<Promoted, ApiError> {
    // Before the catalog is read, since another promotion may be under way.
    let changing = state.locks.project(project).await;
    let catalog = state.catalog.get().await?;
    let (import, main) = find_promotable(&catalog, project)?;
    let refresh = catalog.live_project(project)?.refresh.as_ref();
    let is_refreshed = catalog.check_no_operation_on(project).is_err()
        || refresh.is_some_and(Refresh::is_automatic);
    let ended = is_refreshed.then(|| format!("the refreshes of '{project}' have ended"));
    let notes = followed::slots_left(import).into_iter().chain(ended);
    let Some(source) = &import.source else {
        let end = |catalog: &mut Catalog| Ok(catalog.end_refreshes(project, Timestamp::now())?);
        state.catalog.update(end).await?;
        drop(changing);
        let mut warnings = set_connect_out(state, &main.name, ConnectOut { allowed: true }).await?;
        warnings.extend(notes);
        return Ok(Promoted {
            lsn: main.start_lsn,
            was_followed: false,
            stopped_at: None,
            checkpoint_lsn: None,
            warnings,
        });
    };

    branch_reconciler::complete(state, main.timeline_id).await?;
    let mut stopped_at = None;
    if !force {
        let address = state.node.address_of(source).map_err(internal)?;
        stopped_at = Some(check_stopped(state, &catalog, main, &address).await?);
    }

    let paused = Paused::stop(state, &main.name).await?;
    let switched = switch(state, main, source).await;
    drop(changing);
    let errors = paused.start_as(state, &main.name).await;
    let mut warnings = Vec::from_iter(errors.into_iter().map(|error| error.message));
    let (Boundary { lsn, prev_record_lsn }, advice) = switched?;
    warnings.extend(advice.into_iter().chain(notes));
    let checkpoint_lsn = stopped_at.map(|_| prev_record_lsn);
    Ok(Promoted { lsn, was_followed: true, stopped_at, checkpoint_lsn, warnings })
}

/// Returns where the new timeline begins, and how to drop the slots that have stayed.
async fn switch(
    state: &SharedState,
    main: &Branch,
    source: &Source,
) -> Result<(Boundary, Vec<String>), ApiError> {
    let main = fence::depose_computes(state, main).await?;
    let id = TimelineId(rand::random());
    let (_, end) = history::branch_point(state, &main, None).await?;
    // Not earlier: if there is no quorum, the follower needs the WAL that the slot has kept.
    let advice = followed::drop_slot(state, source).await;
    let promote = |catalog: &mut Catalog| {
        catalog.promote(&main, end, id, Timestamp::now())?;
        catalog.branches.change(id, |main| main.may_connect_out = true);
        let left = advice.iter().map(|advice| (advice.clone(), Timestamp::now()));
        let promoted = catalog.live_branch(&main.name)?.clone();
        catalog.change_import(&promoted, |import| import.slots_left.extend(left))?;
        Ok(catalog.end_refreshes(main.project(), Timestamp::now())?)
    };
    state.catalog.update(promote).await?;
    branch_reconciler::complete(state, id).await.map(|()| (end, advice))
}

/// Fails unless the source does not answer, and the log ends in its shutdown checkpoint. Returns
/// the time of that.
async fn check_stopped(
    state: &SharedState,
    catalog: &Catalog,
    main: &Branch,
    address: &Address,
) -> Result<Timestamp, ApiError> {
    let ahead = |reason: &str| {
        let message = format!("{reason}. With --force it is promoted without its later commits");
        Err(ApiError::conflict(ErrorCode::SourceAhead, message))
    };
    let progress = || describe(state, catalog, main.project()).ok()?.progress;
    if let Some(Progress { has_failed: true, trouble: Some(reason), .. }) = progress() {
        return ahead(&format!("following has ended, because {reason}"));
    }
    let if_running = async |host: Address| {
        let answer = connection::try_login(&host, Purpose::Replication).await;
        answer.map_or_else(|none| none.is_alive, |()| true).then_some(host)
    };
    let turn = connection::turn(address).await;
    let running = futures::future::join_all(address.each_host().map(if_running)).await;
    drop(turn);
    if let Some(host) = running.into_iter().flatten().next() {
        return ahead(&format!(
            "the source is running at {host}: stop it first, with 'pg_ctl stop -m fast'"
        ));
    }

    let deadline = Instant::now() + LAST_WAL_TIMEOUT;
    // A shutdown checkpoint may be that of an earlier stop.
    let has_seen_end = || progress().is_some_and(|progress| progress.has_seen_end);
    loop {
        if has_seen_end()
            && let Some(time) = shutdown_at_end(state, catalog, main).await?
        {
            return Ok(time);
        }
        if Instant::now() > deadline {
            return ahead(
                "the source does not answer, and Varve has not seen it stop cleanly. Start it, \
                 wait until 'varve status' shows no lag, and stop it with 'pg_ctl stop -m fast'",
            );
        }
        sleep(LAST_WAL_TIMEOUT / 50).await;
    }
}

/// The time of the shutdown checkpoint in which the log ends, if it does.
async fn shutdown_at_end(
    state: &SharedState,
    catalog: &Catalog,
    main: &Branch,
) -> Result<Option<Timestamp>, ApiError> {
    let (_, Boundary { lsn, prev_record_lsn }) = history::branch_point(state, main, None).await?;
    let size = catalog.system_of(main).wal_segment_size;
    let mut at = import::records::boundary_before(prev_record_lsn, size);
    if at < main.start_lsn || lsn.bytes_since(at) > CHECKPOINT_BYTES_MAX {
        return Ok(None);
    }

    let mut decoder = StreamDecoder::new(at, size);
    while at < lsn {
        let end = lsn.min(segment::round_up(Lsn(at.0 + 1), size));
        // No safekeeper may know yet that it is committed.
        let Ok(wal) = state.storage.wal(main.timeline_id, at, end).await else { return Ok(None) };
        decoder.feed(at, &wal).map_err(refused)?;
        at = end;
    }
    let last = decoder.next().map_err(refused)?;
    let Some(last) = last.filter(|last| is_kind(last, (rmgr::XLOG, xlog::CHECKPOINT_SHUTDOWN)))
    else {
        return Ok(None);
    };

    let major = catalog.system_of(main).postgres_version;
    let record = Record::decode(last.bytes, major).map_err(refused)?;
    let seconds = CheckPoint::decode(&record.main, major).map_err(refused)?.time;
    Timestamp::from_second(seconds).map(Some).map_err(refused)
}

/// Keeps a restored cluster from its sources, since the original may still follow them. Returns
/// what people may do about each.
pub async fn leave_sources(state: &SharedState) -> Result<Vec<String>, ApiError> {
    let leave = |catalog: &mut Catalog| {
        // The original cluster may still be working on the same files and sources.
        for operation in &mut catalog.operations {
            let reason = "the cluster was restored on another machine".into();
            operation.step(catalog::operation::Event::Abandoned(reason), Timestamp::now());
        }
        Ok((catalog.leave_sources(rand::random())?, catalog.end_schedules()))
    };
    let (left, unscheduled) = state.catalog.update(leave).await?;
    let unscheduled = unscheduled.into_iter().map(|(project, seconds)| {
        format!(
            "'{project}' is not refreshed before 'varve refresh --project {project} --every \
             {seconds}s'"
        )
    });
    let advice = |(project, source): &(String, Source)| {
        let start = format!(
            "'{project}' does not follow {} before 'varve endpoint start --project {project}'",
            source.name
        );
        let slot = source.has_lasting_slot.then(|| {
            let how = slot::how_to_drop(&source.name, &source.slot);
            format!("once it does or is deleted, and if the original cluster is gone: {how}")
        });
        [start].into_iter().chain(slot)
    };
    Ok(left.iter().flat_map(advice).chain(unscheduled).collect())
}

/// Restarts the endpoints that run. Returns why some do not start.
pub async fn set_connect_out(
    state: &SharedState,
    name: &str,
    ConnectOut { allowed }: ConnectOut,
) -> Result<Vec<String>, ApiError> {
    let changing = state.locks.project(catalog::branch_name::project(name)).await;
    let catalog = state.catalog.get().await?;
    let branch = catalog.live_branch(name)?;
    find(&catalog, branch.project())?;
    if branch.may_connect_out == allowed {
        return Ok(Vec::new());
    }

    let paused = Paused::stop(state, name).await?;
    let set = |catalog: &mut Catalog| {
        Ok(catalog.change_branch(branch, |own| own.may_connect_out = allowed)?)
    };
    let outcome = state.catalog.update(set).await;
    drop(changing);
    let errors = paused.start_as(state, name).await;
    outcome.map(|_| errors.into_iter().map(|error| error.message).collect())
}
