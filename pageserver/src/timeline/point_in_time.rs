//! Which LSN a moment means, for branches that begin in the past, and which moment is the oldest.
//!
//! `keyspace` has the rule and its reasons (`pageserver/keyspace/src/commit_times.rs`,
//! `clock_steps.rs`); this file reads what the rule needs and says why a moment has no answer.
//! Commit times from before the retention period are gone, so an earlier moment would be mistaken
//! for the oldest that is left. Such a moment is refused (hazard H-S14).

use jiff::{SignedDuration, Timestamp};
use keyspace::{ClockSteps, CommitIndex, Searched};
use layers::{Value, Version};
use types::{Key, Lsn};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::History;

use crate::error::ReadError;
use crate::rules::leases::Lease;
use crate::rules::retention::{self, Edge};
use crate::shared::context::Context;
use crate::shared::safekeepers::Safekeepers;
use crate::timeline::Timeline;
use crate::timeline::entry::InUse;

/// Clocks of two hosts differ by less, so a moment that is "now" for one of them is not the future.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_secs(2);

/// The LSN that `time` means: in the order of the WAL, the end of the last commit before the first
/// one that is newer than `time`. Everything that is committed when this is called counts, ingested
/// or not. `lineage` is the timeline, then its ancestors.
///
/// If that commit is older than the retention period, the answer is the start of that period, which
/// shows the same rows. Either LSN stays readable for a while, so that a branch can be made there.
pub async fn lsn_at(
    lineage: &[InUse],
    time: Timestamp,
    safekeepers: &Safekeepers,
) -> Result<Lsn, ApiError> {
    let timeline = &lineage[0];
    timeline.check_visible()?;

    let now = Timestamp::now();
    if time.duration_since(now) > CLOCK_TOLERANCE {
        let message = format!(
            "{time} is in the future: transactions may still commit before it. It is {now} now"
        );
        return Err(ApiError::bad_request(ErrorCode::TimeInFuture, message));
    }

    timeline.wait_for(timeline.ask_for_commit_lsn(safekeepers).await?).await?;
    let (oldest, _leases) = hold_oldest(lineage).await?;
    check_is_kept(time, oldest, Timestamp::now())?;
    let lsn = timeline.last_commit_until(time, oldest).await?.max(oldest.lsn);

    for holder in lineage {
        holder.leases.expect_reader(lsn);
        if holder.store.origin().lsn() <= lsn {
            break;
        }
    }
    Ok(lsn)
}

/// Refuses a `time` before the `oldest` moment.
fn check_is_kept(time: Timestamp, oldest: Edge, now: Timestamp) -> Result<(), ApiError> {
    let lsn = oldest.lsn;
    let message = match oldest.time {
        Some(oldest) if oldest <= time => return Ok(()),
        // No later commit has shown yet that the clock was corrected.
        Some(oldest) if oldest.duration_since(now) > CLOCK_TOLERANCE => format!(
            "the last transactions committed while a clock wrongly showed {oldest:.0}. Times can \
             be used again from the next commit with a correct clock on. The history is there: \
             name an LSN from {lsn} on. pg_waldump shows the LSN and time of each commit"
        ),
        Some(oldest) => format!(
            "{time} is before the oldest moment that is kept: this history begins at {oldest}, at \
             the LSN {lsn}"
        ),
        None => format!("it is not known when this history begins: name an LSN from {lsn} on"),
    };
    Err(ApiError::bad_request(ErrorCode::TimeBeforeHistory, message))
}

/// How far back the first timeline of `lineage` can be read.
pub async fn history(lineage: &[InUse], context: &Context) -> Result<History, ReadError> {
    let (oldest, _leases) = hold_oldest(lineage).await?;
    let oldest_time = oldest.time.map(|time| time.to_string());
    let timeline = &lineage[0];
    let state = if timeline.store.is_hidden() {
        None
    } else {
        Some(timeline.cluster_state(timeline.ingest_lsn()).await?)
    };
    let last_commit =
        state.and_then(|state| Timestamp::from_microsecond(state.latest_commit_time()?).ok());

    Ok(History {
        last_commit_time: last_commit.map(|time| format!("{time:.0}")),
        seconds: lineage[0].history_seconds(context),
        oldest_lsn: oldest.lsn,
        oldest_time,
    })
}

/// Where the history begins, with leases that keep it so.
async fn hold_oldest(lineage: &[InUse]) -> Result<(Edge, Vec<Lease>), ReadError> {
    let timeline = &lineage[0];
    let leases: Vec<Lease> =
        lineage.iter().map(|timeline| timeline.leases.take(Lsn::INVALID)).collect();

    let retentions: Vec<_> = lineage
        .iter()
        .map(|timeline| (timeline.first_lsn(), timeline.retention.borrow().clone()))
        .collect();
    let Some(edge) = retention::edge(&retentions) else {
        let lsn = retentions.last().map_or(Lsn::INVALID, |(origin, _)| *origin);
        return Ok((Edge { lsn, time: timeline.first_moment().await? }, leases));
    };

    for (lease, (_, retention)) in leases.iter().zip(&retentions) {
        lease.move_to(retention.oldest.map_or(Lsn::INVALID, |oldest| oldest.lsn));
    }
    if timeline.store.is_hidden() {
        return Ok((edge, leases));
    }

    // Commits have the time of the compute's clock, which may be ahead of this one.
    let steps = timeline.clock_steps(timeline.ingest_lsn()).await?;
    let latest_time = timeline.cluster_state(edge.lsn).await?.latest_commit_time();
    let now = Timestamp::now().as_microsecond();
    let last_commit = latest_time.and_then(|latest| {
        Timestamp::from_microsecond(steps.time_reached(edge.lsn, latest, now)).ok()
    });

    let time = match (edge.time.filter(|time| *time <= Timestamp::now()), last_commit) {
        (Some(time), _) => last_commit.max(Some(time)),
        // This clock tells nothing, or was wrong then. The last commit is known to the second.
        (None, Some(last_commit)) => Timestamp::from_second(last_commit.as_second() + 1).ok(),
        (None, None) => timeline.first_moment().await?,
    };
    Ok((Edge { lsn: edge.lsn, time }, leases))
}

impl CommitIndex for Timeline {
    type Error = ReadError;

    async fn commits(
        &self,
        from: Key,
        to: Key,
        at: Lsn,
        limit: usize,
    ) -> Result<Vec<(Key, Version)>, ReadError> {
        Ok(self.store.scan(from, to, at, limit).await?)
    }
}

impl Timeline {
    /// The end of the last commit before the first one that is newer than `time`, in a history that
    /// begins at `oldest`.
    async fn last_commit_until(&self, time: Timestamp, oldest: Edge) -> Result<Lsn, ReadError> {
        let head = self.ingest_lsn();
        let steps = self.clock_steps(head).await?;
        let searched = Searched {
            oldest_lsn: oldest.lsn,
            oldest_time: self
                .cluster_state(oldest.lsn)
                .await?
                .latest_commit_time()
                .or(oldest.time.map(Timestamp::as_microsecond)),
            head,
            latest_time: self.cluster_state(head).await?.latest_commit_time().unwrap_or(i64::MAX),
            now: Timestamp::now().as_microsecond(),
        };

        match steps.first_commit_after(time.as_microsecond(), &searched, self).await? {
            // The first release did not store the last commit of all: then the end of the WAL
            // stands for it.
            None => Ok(self
                .newest_value(keyspace::LAST_COMMIT, head)
                .await?
                .map_or(head, |(lsn, _)| lsn)),
            Some((_, Version { value: Value::Whole(value), .. }))
                if let Some(lsn) = keyspace::boundary_before(&value) =>
            {
                Ok(lsn)
            }
            Some((key, _)) => {
                Err(ReadError::unreadable(format!("the commit time stored as {key:?} is damaged")))
            }
        }
    }

    /// The moment at which the imported cluster had been stopped, or that of the first commit if
    /// that is earlier. Only for a history of which no commit has been garbage collected.
    async fn first_moment(&self) -> Result<Option<Timestamp>, ReadError> {
        let head = self.ingest_lsn().min(self.hidden_end());
        let imported_at = self
            .newest_value(keyspace::CONTROL_FILE, head)
            .await?
            .and_then(|(_, value)| keyspace::imported_at(&value));

        // A clock that was set back later does not make the history begin earlier.
        let at = self.clock_steps(head).await?.first_lsn().unwrap_or(head);
        let (from, to) = keyspace::commits_until(imported_at.unwrap_or(i64::MAX));
        let micros = self
            .commits(from, to, at, 1)
            .await?
            .first()
            .map(|(key, _)| keyspace::commit_time(key))
            .or(imported_at);
        Ok(micros.and_then(|micros| Timestamp::from_microsecond(micros).ok()))
    }

    async fn clock_steps(&self, at: Lsn) -> Result<ClockSteps, ReadError> {
        let Some((lsn, value)) = self.newest_value(keyspace::CLOCK_STEPS, at).await? else {
            return Ok(ClockSteps::default());
        };
        ClockSteps::decode(&value).ok_or_else(|| {
            ReadError::unreadable(format!("the steps of the clock stored at {lsn} are damaged"))
        })
    }

    async fn ask_for_commit_lsn(&self, safekeepers: &Safekeepers) -> Result<Lsn, ReadError> {
        let answers = safekeepers.ask_all(self.id).await.into_iter().flatten();
        let commit_lsn = answers.map(|candidate| candidate.status.commit_lsn).max();
        commit_lsn.ok_or_else(|| {
            ReadError::busy("no safekeeper answers, so the end of the history is not known")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_way_out() {
        let year = |year: u32| format!("{year}-01-01T00:00:00Z").parse::<Timestamp>().unwrap();
        let check = |time, oldest| {
            check_is_kept(year(time), Edge { lsn: Lsn(16), time: Some(year(oldest)) }, year(2030))
        };

        assert!(check(2028, 2028).is_ok());
        assert!(check(2027, 2028).unwrap_err().message.contains("begins at 2028-01-01"));
        let message = check(2029, 2099).unwrap_err().message;
        assert!(
            message.contains("wrongly showed 2099") && message.contains("an LSN from 0/10 on"),
            "{message}"
        );
    }
}
