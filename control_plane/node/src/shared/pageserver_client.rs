//! What the control plane asks of a pageserver.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::branch::Branch;
use catalog::roles::pageserver_id;
use jiff::Timestamp;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep, timeout};
use types::{Lsn, PageserverId, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::{
    self, Applied, AtLsn, HandOver, History, Imported, LayerMap, SetHistory, Space, TimelineIds,
};
use wire::problems::Problem;
use wire::scrub::Scrub;

use crate::processes::api_client::{ApiClient, CallError};

/// How many timelines one request asks about when checking which are deleted. The pageserver may
/// have to read a manifest for each.
const LOOKUP_STEP: usize = 64;
/// The longest wait for a pageserver that is catching up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// One that does not answer for this long, or is in trouble and applies no WAL, is not catching up.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// What a pageserver reports.
pub struct PageserverStatus {
    /// The timelines that are awake, or being woken.
    pub timelines: BTreeMap<TimelineId, pageserver::TimelineStatus>,
    /// What needs attention there.
    pub problems: Vec<Problem>,
}

/// A client of one pageserver, wherever that runs.
pub struct PageserverClient {
    /// Its number.
    pub id: PageserverId,
    pub(super) api: ApiClient,
}

impl PageserverClient {
    /// Turns a failed call into the control plane's own answer. That leaves the address out, which
    /// means nothing to users: among nodes it is a relay's.
    fn failed(&self, error: CallError) -> ApiError {
        let address = match &error {
            CallError::Unreachable { address, .. } => address,
            CallError::Refused { status, body } => {
                return ApiError::new(*status, ErrorCode::Storage, body.clone());
            }
        };

        let name =
            if self.id.is_first() { "the pageserver".into() } else { pageserver_id(self.id) };
        let message = format!(
            "{}. If it is moving to another host, try again. 'varve status' shows what is down or \
             cut off, and what to do",
            error.to_string().replacen(address, &name, 1)
        );
        ApiError::unavailable(ErrorCode::StorageUnreachable, message)
    }

    /// What it reports.
    pub async fn status(&self) -> Result<PageserverStatus, CallError> {
        let status: pageserver::Status = self.api.get_quickly("/v1/status").await?;
        let timelines =
            status.timelines.into_iter().map(|timeline| (timeline.timeline_id, timeline)).collect();
        Ok(PageserverStatus { timelines, problems: status.problems })
    }

    /// The position in WAL at which stock recovery to the time `at` would stop.
    pub async fn lsn_at(&self, id: TimelineId, at: Timestamp) -> Result<Lsn, ApiError> {
        let found: AtLsn = self
            .api
            .get(&format!("/v1/timelines/{id}/lsn"), &[("at", at.to_string())])
            .await
            .map_err(|error| self.failed(error))?;
        Ok(found.lsn)
    }

    /// Makes a timeline durable up to the end of its base backup, and names its damaged pages.
    pub async fn confirm_backup(&self, id: TimelineId, lsn: Lsn) -> Result<Vec<String>, ApiError> {
        self.api
            .post(&format!("/v1/timelines/{id}/backup/confirm?lsn={lsn}"), &())
            .await
            .map_err(|error| self.failed(error))
    }

    /// A timeline's retention period, and the oldest moment that can be read.
    pub async fn history(&self, id: TimelineId) -> Result<History, ApiError> {
        self.api
            .get(&format!("/v1/timelines/{id}/history"), &[])
            .await
            .map_err(|error| self.failed(error))
    }

    /// Durably sets a timeline's retention period, or makes it follow the cluster's. Refused with
    /// [`ErrorCode::OldCatalog`] if the timeline has a period from a newer catalog than
    /// `catalog_version`.
    pub async fn set_history(
        &self,
        id: TimelineId,
        seconds: Option<u64>,
        catalog_version: Option<u64>,
    ) -> Result<(), ApiError> {
        let query = catalog_version
            .map(|version| format!("?catalog_version={version}"))
            .unwrap_or_default();
        let path = format!("/v1/timelines/{id}/history{query}");
        match self.api.put::<IgnoredAny>(&path, &SetHistory { seconds }).await {
            Err(CallError::Refused { status, body })
                if body.code == ErrorCode::OldCatalog.as_str() =>
            {
                Err(ApiError::new(status, ErrorCode::OldCatalog, body.message))
            }
            outcome => outcome.map(drop).map_err(|error| self.failed(error)),
        }
    }

    /// For how long it has run in all.
    pub async fn age_seconds(&self) -> Result<u64, ApiError> {
        let status: pageserver::Status =
            self.api.get_quickly("/v1/status").await.map_err(|error| self.failed(error))?;
        status.age_seconds.ok_or_else(|| {
            let message = format!(
                "{} runs without the object store, or in an earlier version",
                pageserver_id(self.id)
            );
            ApiError::conflict(ErrorCode::NodeOutdated, message)
        })
    }

    /// Gives a project's timelines to another pageserver, and returns those that exist.
    pub async fn hand_over(&self, request: &HandOver) -> Result<TimelineIds, ApiError> {
        self.api.post("/v1/hand_over", request).await.map_err(|error| self.failed(error))
    }

    /// Takes timelines that another pageserver has handed over.
    pub async fn take_over(&self, timelines: TimelineIds) -> Result<TimelineIds, ApiError> {
        self.api.post("/v1/take_over", &timelines).await.map_err(|error| self.failed(error))
    }

    /// The newest scrub.
    pub async fn scrub(&self) -> Result<Scrub, ApiError> {
        self.api.get("/v1/scrub", &[]).await.map_err(|error| self.failed(error))
    }

    /// Begins a scrub at full speed, unless one is under way.
    pub async fn begin_scrub(&self) -> Result<Scrub, ApiError> {
        self.api.post("/v1/scrub", &()).await.map_err(|error| self.failed(error))
    }

    /// Returns when the pageserver has uploaded all that it had ingested.
    pub async fn flush(&self) -> Result<(), ApiError> {
        self.api
            .post::<IgnoredAny>("/v1/flush", &())
            .await
            .map(drop)
            .map_err(|error| self.failed(error))
    }

    /// What a timeline holds in the object store.
    pub async fn space(&self, id: TimelineId) -> Result<Space, ApiError> {
        self.api
            .get(&format!("/v1/timelines/{id}/space"), &[])
            .await
            .map_err(|error| self.failed(error))
    }

    /// Where a timeline's own layers lie.
    pub async fn layer_map(&self, id: TimelineId) -> Result<LayerMap, ApiError> {
        let path = format!("/v1/timelines/{id}/layers");
        self.api.get(&path, &[]).await.map_err(|error| self.failed(error))
    }

    /// Permanently drops every part of a timeline that its known children do not need. Repeating
    /// the call changes nothing.
    pub async fn hide(&self, id: TimelineId) -> Result<(), ApiError> {
        let path = format!("/v1/timelines/{id}/hidden");
        self.api.put::<IgnoredAny>(&path, &()).await.map(drop).map_err(|error| self.failed(error))
    }

    /// Deletes a timeline, unless children need it. Repeating it is harmless.
    pub async fn delete_timeline(&self, id: TimelineId) -> Result<(), ApiError> {
        match self.api.delete_data(&format!("/v1/timelines/{id}")).await {
            Err(error) if error.is_not_found() => Ok(()),
            outcome => outcome.map_err(|error| self.failed(error)),
        }
    }

    /// Those of these timelines that are deleted. None of them wakes up.
    pub async fn deleted(&self, ids: &[TimelineId]) -> Result<Vec<TimelineId>, ApiError> {
        let mut deleted = Vec::new();
        for some in ids.chunks(LOOKUP_STEP) {
            let asked = TimelineIds { timeline_ids: some.to_vec() };
            let answer: TimelineIds = self
                .api
                .post("/v1/deleted_timelines", &asked)
                .await
                .map_err(|error| self.failed(error))?;
            deleted.extend(answer.timeline_ids);
        }
        Ok(deleted)
    }

    /// One page as it was at `lsn`, or as the pageserver has it now.
    pub async fn page(
        &self,
        id: TimelineId,
        file: &str,
        block: u32,
        lsn: Option<Lsn>,
    ) -> Result<Vec<u8>, ApiError> {
        let mut query = vec![("file", file.to_owned()), ("block", block.to_string())];
        query.extend(lsn.map(|lsn| ("lsn", lsn.to_string())));
        self.api
            .get_bytes(&format!("/v1/timelines/{id}/page"), &query)
            .await
            .map_err(|error| self.failed(error))
    }

    /// Gives the pageserver a cleanly stopped data directory as a tar stream.
    pub async fn import(&self, id: TimelineId, tar: reqwest::Body) -> Result<Imported, ApiError> {
        self.api
            .put_bytes(&format!("/v1/timelines/{id}/import"), tar)
            .await
            .map_err(|error| self.failed(error))
    }

    /// Makes a branch's timeline. The pageserver first makes sure that the ancestor's
    /// pages at the branch point stay (hazard H-D8). Repeating it changes nothing.
    pub async fn create_timeline(&self, branch: &Branch) -> Result<(), ApiError> {
        let prev_record_lsn = branch.prev_record_lsn;
        let ancestor = branch.ancestor.map(|at| pageserver::Ancestor {
            timeline_id: at.timeline_id,
            lsn: at.lsn,
            prev_record_lsn,
        });

        let history_seconds =
            branch.known_retention().map_or(branch.period(), |retention| retention.seconds);
        let body = pageserver::NewTimeline {
            pg_timeline_id: branch.pg_timeline_id,
            ancestor,
            history_seconds,
        };

        let path = format!("/v1/timelines/{}", branch.timeline_id);
        let put = || async {
            self.api
                .put::<IgnoredAny>(&path, &body)
                .await
                .map(drop)
                .map_err(|error| self.failed(error))
        };
        match (put().await, branch.ancestor) {
            (Err(error), Some(at)) => {
                self.catch_up(error, at.timeline_id, at.lsn).await?;
                put().await
            }
            (outcome, _) => outcome,
        }
    }

    /// For a call that needs the WAL up to `lsn`, and has failed with `error`. Waits if the
    /// pageserver is busy, as after a bulk write. Succeeds if the call is to be repeated: it then
    /// works, or says how far the pageserver has come.
    pub async fn catch_up(
        &self,
        error: ApiError,
        id: TimelineId,
        lsn: Lsn,
    ) -> Result<(), ApiError> {
        let is_busy = error.code == ErrorCode::Storage
            && error.status == reqwest::StatusCode::SERVICE_UNAVAILABLE;
        let path = format!("/v1/timelines/{id}");
        let applied = || async {
            let status: pageserver::TimelineStatus =
                timeout(STALL_TIMEOUT, self.api.get(&path, &[])).await.ok()?.ok()?;
            let is_in_trouble = status.trouble.or(status.upload_trouble).is_some();
            let lsn = status.positions.map_or(Lsn::INVALID, |positions| positions.ingest_lsn);
            Some((lsn, is_in_trouble))
        };
        if is_busy && advances_to(lsn, applied).await { Ok(()) } else { Err(error) }
    }

    /// The end of the WAL that the pageserver has applied.
    pub async fn applied_wal(&self, id: TimelineId) -> Result<Applied, ApiError> {
        self.api
            .get(&format!("/v1/timelines/{id}/position"), &[])
            .await
            .map_err(|error| self.failed(error))
    }
}

/// Waits for `position` to reach `goal`, and returns whether it has done so or come nearer.
/// `position` also says whether the pageserver is in trouble. If not, it may pause for long: it
/// waits for each upload to a slow store.
async fn advances_to<F: Future<Output = Option<(Lsn, bool)>>>(
    goal: Lsn,
    position: impl Fn() -> F,
) -> bool {
    let began_at = Instant::now();
    let mut first = None;
    let mut last = None;
    let mut moved_at = began_at;
    while began_at.elapsed() < CATCH_UP_TIMEOUT {
        let Some((now, is_in_trouble)) = position().await else { return false };
        if now >= goal {
            return true;
        }
        first.get_or_insert(now);
        if last.replace(now) < Some(now) {
            moved_at = Instant::now();
        } else if is_in_trouble && moved_at.elapsed() >= STALL_TIMEOUT {
            break;
        }
        sleep(STALL_TIMEOUT / 50).await;
    }
    first < last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pageserver_is_awaited_for_two_minutes_unless_trouble_stops_it() {
        for (goal, step, stalls_at, is_in_trouble, expected) in [
            (60, 1, 999, true, (true, 60)),
            (90, 45, 999, false, (true, 90)),
            (60, 1, 20, true, (true, 25)),
            (60, 1, 0, true, (false, 5)),
            (60, 1, 0, false, (false, 120)),
            (500, 1, 999, false, (true, 120)),
            (0, 1, 0, false, (true, 0)),
        ] {
            let began_at = Instant::now();
            let seconds = || began_at.elapsed().as_secs();
            let position =
                || async { Some((Lsn(seconds().min(stalls_at) / step * step), is_in_trouble)) };
            assert_eq!((advances_to(Lsn(goal), position).await, seconds()), expected);
        }
    }
}
