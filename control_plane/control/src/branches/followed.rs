//! What the control plane asks of the source of a followed branch: where its WAL ends, so that
//! "now" is what it has now (hazard H-I14), and to drop Varve's slot.

use std::time::Duration;

use anyhow::Context as _;
use catalog::Catalog;
use catalog::branch::Branch;
use catalog::import::{Import, Source};
use import::address::Address;
use import::{connection, slot};
use jiff::{SignedDuration, Timestamp};
use node::shared::state::SharedState;
use tokio::time::{sleep, timeout};
use types::Lsn;
use wire::http::{ApiError, ErrorCode};
use wire::import::Progress;

use crate::branches::branch_reconciler;
use crate::branches::history::Moment;

/// Longest wait for the source and the follower.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until a `branch` that is followed has what its source had `at` a moment, or has now.
/// Returns the branch, which may have another timeline by then, and a warning if it has stayed
/// behind.
///
/// The caller must not hold the lock of the project, which a failover needs.
pub async fn catch_up(
    state: &SharedState,
    branch: &Branch,
    at: Option<Moment>,
) -> Result<(Branch, Option<String>), ApiError> {
    let catalog = state.catalog.get().await?;
    catalog.check_imported(branch)?;
    let has_it = match at {
        _ if !branch.is_followed => true,
        Some(Moment::Lsn(lsn)) => end_of(state, branch).await.is_ok_and(|end| lsn <= end),
        _ => false,
    };
    if has_it {
        return Ok((branch.clone(), None));
    }

    let waited = timeout(TIMEOUT, await_source(state, branch)).await;
    let outcome =
        waited.ok().context("the source is more than 5 s ahead, or does not answer").flatten();
    let branch = state.catalog.get().await?.live_branch(&branch.name)?.clone();
    let Err(reason) = outcome else { return Ok((branch, None)) };

    let name = &branch.name;
    let message = match lag_of(state, &branch).map(|lag| lag.as_secs()) {
        Some(lag @ 1..) => format!("'{name}' has been behind its source for {lag} s: {reason:#}"),
        _ => format!("'{name}' may lack the last commits of its source: {reason:#}"),
    };
    if let Some(Moment::Time(time)) = at {
        // A later commit proves that nothing before that time is missing.
        let id = branch.timeline_id;
        let pageserver = state.pageserver_of(branch.timeline_id).await?;
        if pageserver.lsn_at(id, time).await? == pageserver.lsn_at(id, Timestamp::now()).await? {
            let message = format!("{message}. What the source had at {time} is not known yet");
            return Err(ApiError::conflict(ErrorCode::SourceAhead, message));
        }
    }
    Ok((branch, at.is_none().then_some(message)))
}

/// A source may name a position within a record whose rest it has not flushed. That means the end
/// of the record before, which is where the log of its followed `branch` ends.
pub async fn within_log(
    state: &SharedState,
    branch: &Branch,
    at: Option<Moment>,
) -> Option<Moment> {
    let applied_lsn =
        state.followers.lock().get(&branch.timeline_id).and_then(|(own, _)| own.applied_lsn);
    match at {
        Some(Moment::Lsn(lsn)) if branch.is_followed && Some(lsn) <= applied_lsn => {
            Some(Moment::Lsn(end_of(state, branch).await.map_or(lsn, |end| end.min(lsn))))
        }
        _ => at,
    }
}

/// For how long a followed branch has not been known to have all, if its follower has ever
/// reported.
pub fn lag_of(state: &SharedState, branch: &Branch) -> Option<Duration> {
    let followers = state.followers.lock();
    let (progress, heard_at) = followers.get(&branch.timeline_id)?;
    Some(Duration::from_millis(progress.lag_millis) + heard_at.elapsed())
}

async fn end_of(state: &SharedState, branch: &Branch) -> Result<Lsn, ApiError> {
    branch_reconciler::await_storage(state, &branch.name).await?;
    state.storage.commit_lsn(branch.timeline_id, &state.catalog.get().await?.quorum).await
}

async fn await_source(state: &SharedState, branch: &Branch) -> anyhow::Result<()> {
    let catalog = state.catalog.get().await?;
    let source = catalog.import_of(branch.project()).and_then(|import| import.source.as_ref());
    anyhow::ensure!(branch.placement.should_run, "its follower is stopped");
    let address = state.node.address_of(source.context("it has no source")?)?;
    let system_id = catalog.system_of(branch).system_id;
    let question = async {
        let host = connection::choose(&address, system_id).await;
        let host = host.map_err(|error| format!("{error:#}"))?;
        connection::close(host.client).await;
        Ok(host.identity)
    };
    // Each question takes one of the source's few walsenders, which its standbys need.
    let answer = state.source_positions.ask(branch.project(), Box::pin(question)).await;
    let theirs = answer.map_err(anyhow::Error::msg)?;
    anyhow::ensure!(theirs.system_id == system_id, "another server answers there");

    loop {
        let branch = state.catalog.get().await?.live_branch(&branch.name)?.clone();
        let report = state.followers.lock().get(&branch.timeline_id).map(|(own, _)| own.clone());
        let Progress { has_failed, applied_lsn, .. } = report.unwrap_or_default();
        anyhow::ensure!(!has_failed, "following has ended, and 'varve status' says why");
        // Only the follower knows whether the source's WAL ends in the middle of a record.
        if branch.pg_timeline_id == theirs.timeline
            && (applied_lsn >= Some(theirs.flush_lsn)
                || end_of(state, &branch).await? >= theirs.flush_lsn)
        {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a notice still names a slot that was left `at` this time. It does so for a week, since
/// nothing tells Varve when people have dropped it.
pub fn is_slot_notice_due(at: Timestamp) -> bool {
    Timestamp::now().duration_since(at) < SignedDuration::from_hours(7 * 24)
}

/// What to do about the slots that Varve has lately failed to drop.
pub fn slots_left(import: &Import) -> Vec<String> {
    let recent = import.slots_left.iter().filter(|(_, at)| is_slot_notice_due(**at));
    recent.map(|(advice, _)| advice.clone()).collect()
}

/// After a failover behind one address, the earlier primary still has the lasting slot, and Varve
/// has no way to reach it. Returns what people can do about that.
pub fn slot_left_behind(state: &SharedState, catalog: &Catalog, source: &Source) -> Option<String> {
    let (project, import) = catalog.projects.all().find_map(|project| {
        let import = project.import.as_ref()?;
        (import.source.as_ref()?.slot == source.slot).then_some((project, import))
    })?;
    let has_failed_over = catalog.main_of(&project.name)?.pg_timeline_id != import.timeline;
    let has_one_host = state.node.address_of(source).ok()?.hosts.len() == 1;
    (source.has_lasting_slot && has_failed_over && has_one_host).then(|| {
        slot::how_to_drop("the source has failed over, and its earlier primary", &source.slot)
    })
}

/// Drops the lasting slot on a source that is no longer followed. If that fails, returns how people
/// can do it (hazard H-I4).
pub async fn drop_slot(state: &SharedState, source: &Source) -> Vec<String> {
    drop_slot_with(state, source, None).await
}

/// The same, but a `newer` login for the same hosts is tried too: the password may have changed.
pub async fn drop_slot_with(
    state: &SharedState,
    source: &Source,
    newer: Option<Address>,
) -> Vec<String> {
    let mut advice = match state.node.address_of(source) {
        _ if !source.has_lasting_slot => Vec::new(),
        Ok(address) => {
            let advice = slot::drop_everywhere(&address, &source.slot).await;
            // Another host may be a clone of the source, with a copy of its slots.
            let has_all = |newer: &Address| address.hosts.iter().all(|it| newer.hosts.contains(it));
            let newer = newer.filter(has_all);
            match newer.filter(|_newer| !advice.is_empty()) {
                Some(newer) if slot::drop_if_found(&newer, &source.slot).await => Vec::new(),
                _ => advice,
            }
        }
        Err(_) => vec![
            slot::how_to_drop(&source.name, &source.slot),
            "if this cluster was restored, the original one has a slot with another name there: \
             pg_replication_slots lists it"
                .into(),
        ],
    };
    if let Ok(catalog) = state.catalog.get().await {
        advice.extend(slot_left_behind(state, &catalog, source));
    }
    // The answer is lost if the control plane dies.
    advice.iter().for_each(|advice| tracing::warn!("{advice}"));
    advice
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_on_a_slot_is_given_for_a_week() {
        let mut import = Import::new(types::PgTimelineId(1), Vec::new());
        for (advice, hours) in [("recent", 7 * 24 - 1), ("old", 7 * 24 + 1)] {
            let at = Timestamp::now() - SignedDuration::from_hours(hours);
            import.slots_left.insert(advice.into(), at);
        }
        assert_eq!(slots_left(&import), ["recent"]);
    }
}
