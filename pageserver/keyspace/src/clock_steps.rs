//! Finds commits by their time after a clock was set back (hazard H-P50).
//!
//! `commit_times` indexes only the commits that raise the highest time so far. After one commit
//! with a time in the future, no further commit would be indexed. So a commit whose time is more
//! than [`STEP_MIN`] below the highest is noted as a *step* of the clock, and the highest time
//! starts again from there. The steps divide the WAL into *periods*. Within a period the rule of
//! `commit_times` holds, and a history without steps is one period.
//!
//! A step does not say which clock was wrong, the one before or the one after it. A time T means
//! the earliest period that has a commit later than T, as in stock recovery, unless a later period
//! began by T and one of these shows that the earlier clock had jumped over T:
//! - the commit that was found is still in the future;
//! - no earlier commit has a time between the beginning of that later period and T, nor within
//!   [`STEP_MIN`] of that beginning.
//!
//! So a time that the clock showed twice means the first time, if there were commits then. A clock
//! that is set back into a time without commits leaves the same WAL as one that had jumped ahead
//! and is corrected, and is taken for that.

use bytes::Bytes;
use pgformat::{Cursor, Short};
use types::{Key, Lsn, Version};

use crate::commit_times::{self, SECOND, postgres_time, unix_time};
use crate::keys;

/// Five minutes, in microseconds. Smaller differences come from clocks that drift, and from commits
/// that wait for their place in the WAL.
pub const STEP_MIN: i64 = 300_000_000;
/// Most steps that are kept. Beyond that the two oldest periods become one.
const STEPS_MAX: usize = 100;
/// Keys that are read at a time.
const SCAN_STEP: usize = 256;

/// One step back of the clock. Times are Postgres's: microseconds since 2000.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step {
    /// End of the last commit before the step.
    lsn: Lsn,
    /// The highest time of the period that ends here.
    from: i64,
    /// The time of the first commit after the step.
    to: i64,
}

/// The steps of one history, oldest first: the value of [`keys::CLOCK_STEPS`].
///
/// ```text
/// per step: 0 LSN u64 | 8 highest time before i64 | 16 first time after i64
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockSteps(Vec<Step>);

/// The commits that end in `(start, end]`. Times are Postgres's.
struct Period {
    start: Lsn,
    end: Lsn,
    first_time: i64,
    highest_time: i64,
}

/// Reads the stored keys of commits.
pub trait CommitIndex: Sync {
    /// Why a read failed.
    type Error;
    /// The first `limit` keys in `[from, to)` with their newest versions as of `at`.
    fn commits(
        &self,
        from: Key,
        to: Key,
        at: Lsn,
        limit: usize,
    ) -> impl Future<Output = Result<Vec<(Key, Version)>, Self::Error>> + Send;
}

/// What a search needs to know of a history. Times are in microseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Searched {
    /// The oldest position that can be read.
    pub oldest_lsn: Lsn,
    /// The time of the last commit there, whose key may have been deleted. If there is none, the
    /// time at which the history begins.
    pub oldest_time: Option<i64>,
    /// The end of the history.
    pub head: Lsn,
    /// [`crate::ClusterState::latest_commit_time`] there.
    pub latest_time: i64,
    /// The time now.
    pub now: i64,
}

impl ClockSteps {
    /// Reads the stored value; `None` if it is damaged.
    pub fn decode(value: &Bytes) -> Option<ClockSteps> {
        let content = keys::content(value)?;
        let step = |bytes| {
            let mut fields = Cursor::new(bytes);
            Ok::<_, Short>(Step { lsn: Lsn(fields.u64()?), from: fields.i64()?, to: fields.i64()? })
        };
        content.chunks(24).map(step).collect::<Result<_, _>>().ok().map(ClockSteps)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let fields = self.0.iter().flat_map(|step| {
            [step.lsn.0.to_le_bytes(), step.from.to_le_bytes(), step.to.to_le_bytes()]
        });
        keys::present(&fields.flatten().collect::<Vec<u8>>())
    }

    /// Notes that the commit after the one that ends at `lsn` has the time `to`, when the highest
    /// was `from`.
    pub(crate) fn push(&mut self, lsn: Lsn, from: i64, to: i64) {
        self.0.push(Step { lsn, from, to });
        if self.0.len() > STEPS_MAX {
            let oldest = self.0.remove(0);
            self.0[0].from = self.0[0].from.max(oldest.from);
        }
    }

    /// Where the newest period begins.
    pub(crate) fn last_lsn(&self) -> Lsn {
        self.0.last().map_or(Lsn::INVALID, |step| step.lsn)
    }

    /// Where the first period ends, if there is a step.
    pub fn first_lsn(&self) -> Option<Lsn> {
        self.0.first().map(|step| step.lsn)
    }

    /// The time by which all commits up to `lsn` had happened, given the
    /// [`crate::ClusterState::latest_commit_time`] there. A time in the future is replaced by that
    /// of the step which corrected it. Times are in microseconds since 1970.
    pub fn time_reached(&self, lsn: Lsn, latest_time: i64, now: i64) -> i64 {
        let latest_time = postgres_time(latest_time);
        let now = postgres_time(now);

        let mut reached = latest_time;
        if latest_time > now {
            // The step's LSN is the end of the last commit, which may lie before `lsn`.
            let from_last_commit = self.0.partition_point(|step| step.lsn < lsn).saturating_sub(1);
            let is_correction = |step: &&Step| {
                (step.lsn >= lsn || step.from / SECOND == latest_time / SECOND) && step.to <= now
            };
            reached = self.0[from_last_commit..]
                .iter()
                .find(is_correction)
                .map_or(latest_time, |step| step.to);
        }

        // The clock may be wrong at `lsn`, and have been right before a step.
        for step in self.0.iter().filter(|step| step.lsn < lsn && step.from <= now) {
            reached = reached.max(step.from);
        }
        unix_time(reached)
    }

    fn periods(&self, searched: &Searched) -> Vec<Period> {
        let mut periods = Vec::with_capacity(self.0.len() + 1);
        let mut start = Lsn::INVALID;
        let mut first_time = i64::MIN;
        for step in &self.0 {
            periods.push(Period { start, end: step.lsn, first_time, highest_time: step.from });
            (start, first_time) = (step.lsn, step.to);
        }

        let highest_time = postgres_time(searched.latest_time).saturating_add(SECOND);
        periods.push(Period { start, end: searched.head, first_time, highest_time });
        periods.retain(|period| period.end >= searched.oldest_lsn);
        periods
    }

    /// The key and value of the commit before which a reader as of `unix_micros` stops; `None` if
    /// it sees all commits. The value goes to [`crate::boundary_before`].
    pub async fn first_commit_after<I: CommitIndex>(
        &self,
        unix_micros: i64,
        searched: &Searched,
        index: &I,
    ) -> Result<Option<(Key, Version)>, I::Error> {
        let time = postgres_time(unix_micros);
        let mut found: Option<(Key, Version)> = None;
        for period in self.periods(searched) {
            if let Some((key, _)) = &found {
                let is_in_future = commit_times::commit_time(key) > searched.now;
                if period.first_time > time
                    || !(is_in_future || period.was_skipped_until(time, searched, index).await?)
                {
                    continue;
                }
            }
            found = period.first_commit_after(time, index).await?;
        }
        Ok(found)
    }
}

impl Period {
    /// Whether the earlier periods have no commit from this period's first time up to `time`.
    async fn was_skipped_until<I: CommitIndex>(
        &self,
        time: i64,
        searched: &Searched,
        index: &I,
    ) -> Result<bool, I::Error> {
        if searched
            .oldest_time
            .is_some_and(|oldest| (self.first_time..=time).contains(&postgres_time(oldest)))
        {
            return Ok(false);
        }

        let until = time.max(self.first_time.saturating_add(STEP_MIN));
        let from = commit_times::key(self.first_time);
        let to = commit_times::key(until.saturating_add(1));
        Ok(index.commits(from, to, self.start, 1).await?.is_empty())
    }

    /// Its first commit that is later than `time`. Keys of earlier periods lie between its own.
    async fn first_commit_after<I: CommitIndex>(
        &self,
        time: i64,
        index: &I,
    ) -> Result<Option<(Key, Version)>, I::Error> {
        let mut from = commit_times::key(time.saturating_add(1));
        let to = Key { block: 1, ..commit_times::key(self.highest_time) };
        while from < to {
            let keys = index.commits(from, to, self.end, SCAN_STEP).await?;
            let Some((last, _)) = keys.last() else { break };
            from = Key { block: 1, ..*last };
            if let Some(own) = keys.into_iter().find(|(_, version)| version.lsn > self.start) {
                return Ok(Some(own));
            }
        }
        Ok(None)
    }
}
