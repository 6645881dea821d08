//! What the projects had used by the beginning of each hour, so that the use within an hour, a day
//! or a month can be told.
//!
//! ```text
//! TENANT/usage-history/HOUR     JSON; hours since 1970, in 10 digits
//! ```
//! An hour in which nothing has changed has no object. Neither has one that began while no node was
//! in control: what was used before it then counts for a later hour.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use node::shared::state::SharedState;
use planner::observed::usage::Totals;

/// For this long each hour is kept, and after that each midnight in UTC.
const HOURS_KEPT: i64 = 8 * 24;
const DAYS_KEPT: i64 = 400;

/// The totals of all projects, by their numbers.
pub type Snapshot = BTreeMap<u32, Totals>;

/// Stores a snapshot whenever an hour has begun.
#[derive(Default)]
pub struct Recorder {
    hour: Option<i64>,
    last: Snapshot,
}

fn hour_of(time: Timestamp) -> i64 {
    time.as_second().div_euclid(3600)
}

fn folder(state: &SharedState) -> String {
    format!("{}/usage-history/", state.cluster.settings.tenant_id)
}

fn key(state: &SharedState, hour: i64) -> String {
    format!("{}{hour:010}", folder(state))
}

async fn stored_hours(state: &SharedState) -> anyhow::Result<BTreeSet<i64>> {
    // A store that is not mounted would seem to have none.
    state.check_store().await?;
    let keys = state.bucket.list(&folder(state), usize::MAX).await?;
    Ok(keys.iter().filter_map(|key| key.rsplit('/').next()?.parse().ok()).collect())
}

/// The snapshots that no answer needs any more: a later one tells of the same moments.
fn obsolete(hours: &BTreeSet<i64>, now: i64) -> impl Iterator<Item = i64> {
    let next_midnight = move |hour: i64| (hour + 23).div_euclid(24).max(now / 24 - DAYS_KEPT);
    let pairs = hours.iter().copied().zip(hours.iter().copied().skip(1));
    pairs
        .filter(move |(own, next)| {
            *next <= now - HOURS_KEPT && next_midnight(*own) == next_midnight(*next)
        })
        .map(|(own, _)| own)
}

impl Recorder {
    /// To be called every few seconds. After a failure the next call tries again.
    pub async fn record(
        &mut self,
        state: &SharedState,
        totals: impl FnOnce() -> Snapshot,
    ) -> anyhow::Result<()> {
        let hour = hour_of(Timestamp::now());
        let has_wrong_clock = state.node.view().own().health.clock_error.is_some();
        if *self.hour.get_or_insert(hour) == hour || has_wrong_clock {
            return Ok(());
        }

        let totals = totals();
        if totals != self.last {
            let old = obsolete(&stored_hours(state).await?, hour)
                .map(|old| key(state, old))
                .collect::<Vec<_>>();
            state
                .bucket
                .put_if_absent(&key(state, hour), serde_json::to_vec(&totals)?.into())
                .await?;
            state.bucket.delete_all(&old).await?;
        }
        (self.hour, self.last) = (Some(hour), totals);
        Ok(())
    }
}

/// The totals of some `projects` at each of these full hours. A future one gets those of the
/// present.
pub async fn read(
    state: &SharedState,
    projects: &[u32],
    times: &[Timestamp],
) -> anyhow::Result<Vec<Snapshot>> {
    let pick = |all: &Snapshot| {
        Snapshot::from_iter(projects.iter().filter_map(|number| Some((*number, *all.get(number)?))))
    };
    let hours = stored_hours(state).await?;
    let now = Timestamp::now();
    let mut snapshots = Vec::new();
    let mut last = (None, Snapshot::new());
    for time in times {
        let hour = hours.range(..=hour_of(*time)).next_back().copied();
        if *time > now {
            last.1 = state.meter.lock().as_ref().map_or(last.1, |meter| pick(meter.totals()));
        } else if hour != last.0
            && let Some(hour) = hour
        {
            let stored = state.bucket.get(&key(state, hour)).await?;
            last = (Some(hour), pick(&serde_json::from_slice(&stored)?));
        }
        snapshots.push(last.1.clone());
    }
    Ok(snapshots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thinning_out_changes_no_answer_for_a_recent_hour_or_for_a_midnight() {
        let now = 500 * 24 + 5;
        let all = BTreeSet::from_iter((0..=now).filter(|hour| hour % 7 < 3));
        let left = &all - &obsolete(&all, now).collect();
        assert!(left.len() < 600, "{}", left.len());

        let midnights = (now / 24 - DAYS_KEPT..=now / 24).map(|day| 24 * day);
        for hour in midnights.chain(now - HOURS_KEPT..=now) {
            assert_eq!(left.range(..=hour).next_back(), all.range(..=hour).next_back(), "{hour}");
        }
    }
}
