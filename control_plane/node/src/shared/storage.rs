//! What the control plane asks of safekeepers and the pageserver.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use catalog::Catalog;
use catalog::branch::Branch;
use consensus::{Configuration, Member, PeerState, commit_lsn_without_leader};
use futures::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep};
use types::Generation;
use types::{Lsn, NodeId, Term, TimelineId};
use wire::answers::{first_success, until_enough};
use wire::http::{ApiError, ErrorCode};
use wire::nodes::{Node, Nodes};
use wire::pageserver::{self, Applied, AtLsn, History, Imported, SetHistory, Space, TimelineIds};
use wire::problems::Problem;
use wire::safekeeper::{
    self, Boundary, ForgetTombstones, LostTimeline, Membership, NewTimeline, TimelineState,
    Tombstones,
};
use wire::scrub::Scrub;

use crate::directory::cluster::Cluster;
use crate::processes::api_client::{ApiClient, CallError};

/// Longest that a call may take, unless it is made with `get_quickly` or deletes data.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A call that has taken this long may be one to a silent safekeeper.
const LATE: Duration = Duration::from_millis(100);
/// How long a safekeeper counts as silent after it has not told its status in time.
const SILENT_FOR: Duration = Duration::from_secs(5);

/// When each safekeeper last failed to tell its status, unless it has told it since.
type Silences = Arc<Mutex<BTreeMap<NodeId, Instant>>>;

/// How many timelines one request asks about when checking which are deleted. The pageserver may
/// have to read a manifest for each.
const LOOKUP_STEP: usize = 64;

/// What one safekeeper reports about itself and its timelines.
pub struct SafekeeperReport {
    /// The safekeeper's number.
    pub node_id: NodeId,
    /// Its own state, or why it does not answer.
    pub status: Result<safekeeper::Status, CallError>,
    /// Its timelines; none if it does not answer.
    pub timelines: BTreeMap<TimelineId, TimelineState>,
    /// It has answered that it has no timeline at all.
    pub is_empty: bool,
}

impl SafekeeperReport {
    /// Whether the safekeeper reports that it does not have a timeline, not even a damaged one.
    /// `false` if it does not answer, or lists no timelines at all.
    pub fn lacks(&self, id: TimelineId) -> bool {
        let is_damaged = |status: &safekeeper::Status| {
            status.quarantined.iter().any(|timeline| timeline.timeline_id == id)
        };
        !self.timelines.is_empty()
            && !self.timelines.contains_key(&id)
            && self.status.as_ref().is_ok_and(|status| !is_damaged(status))
    }

    /// The disk that has answered.
    pub fn member(&self) -> Option<Member> {
        Some(Member { node_id: self.node_id, incarnation: self.status.as_ref().ok()?.incarnation })
    }
}

/// What the pageserver reports.
pub struct PageserverReport {
    /// The timelines that are awake, or being woken.
    pub timelines: BTreeMap<TimelineId, pageserver::TimelineStatus>,
    /// What needs attention there.
    pub problems: Vec<Problem>,
}

/// What a safekeeper needs to know to make a branch's timeline.
fn new_timeline(catalog: &Catalog, branch: &Branch) -> NewTimeline {
    let system = catalog.system_of(branch);
    NewTimeline {
        start_lsn: branch.start_lsn,
        prev_record_lsn: branch.prev_record_lsn,
        system_id: system.system_id,
        pg_timeline_id: branch.pg_timeline_id,
        wal_segment_size: system.wal_segment_size,
        postgres_version: system.postgres_version,
        configuration: catalog.quorum.clone(),
        term: branch.quorum_term,
        ancestors: catalog.branches.history(branch),
    }
}

/// A client of one safekeeper.
pub struct SafekeeperClient {
    /// The safekeeper's number and addresses.
    pub node: Node,
    api: ApiClient,
    silences: Silences,
}

/// Clients of all storage roles of a cluster.
pub struct Storage {
    nodes: Nodes,
    pageserver: ApiClient,
    silences: Silences,
}

/// Turns a failed call to a storage role into the control plane's own answer.
fn relay(error: CallError) -> ApiError {
    match error {
        CallError::Refused { status, body } => {
            ApiError::new(status, ErrorCode::Storage, body.message)
        }
        unreachable => ApiError::unavailable(
            ErrorCode::StorageUnreachable,
            format!("{unreachable}. 'varve status' shows what is down or cut off, and what to do"),
        ),
    }
}

/// As [`relay()`], without the address. That means nothing to users: among nodes it is a relay's.
fn of_pageserver(error: CallError) -> ApiError {
    let CallError::Unreachable { address, .. } = &error else { return relay(error) };
    let message = format!(
        "{}. If it is moving to another host, try again. 'varve status' shows what is down or cut \
         off, and what to do",
        error.to_string().replacen(address, "the pageserver", 1)
    );
    ApiError::unavailable(ErrorCode::StorageUnreachable, message)
}

impl Storage {
    /// Clients for the roles in the cluster's settings.
    pub fn new(cluster: &Cluster) -> Storage {
        Storage {
            nodes: cluster.safekeepers.clone(),
            pageserver: ApiClient::new(&cluster.settings.pageserver.listen_http, cluster, TIMEOUT),
            silences: Silences::default(),
        }
    }

    /// All safekeepers that there are now, whether they belong to the quorum or not.
    pub fn safekeepers(&self) -> Vec<SafekeeperClient> {
        self.nodes
            .all()
            .into_iter()
            .map(|node| SafekeeperClient {
                api: self.pageserver.at(&node.listen_http),
                node,
                silences: self.silences.clone(),
            })
            .collect()
    }

    /// All safekeepers as members of a quorum, with the disks that they have now. Every one of them
    /// must answer: one that is only unreachable may have WAL that the others lack.
    pub async fn members(&self) -> Result<Vec<Member>, ApiError> {
        let mut members = Vec::new();
        for safekeeper in self.safekeepers() {
            members.push(safekeeper.member().await?);
        }
        Ok(members)
    }

    /// The disks of those safekeepers that answer at once.
    pub async fn answering_members(&self) -> Vec<Member> {
        let asked = self.safekeepers().into_iter().map(async |safekeeper| {
            Some(Member {
                node_id: safekeeper.node.node_id,
                incarnation: safekeeper.status().await.ok()?.incarnation,
            })
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Tells the safekeeper `node_id` about the quorum of a branch, and returns what it then has on
    /// disk. The safekeeper copies the timeline from `donor` if it lacks the timeline, or if
    /// `applied` is given and its log ends before that.
    pub async fn set_membership(
        &self,
        node_id: NodeId,
        branch: &Branch,
        configuration: &Configuration,
        donor: Option<NodeId>,
        applied: Option<Applied>,
    ) -> Result<TimelineState, ApiError> {
        let path = format!("/v1/timelines/{}/membership", branch.timeline_id);
        let membership = Membership {
            configuration: configuration.clone(),
            term: branch.quorum_term,
            donor,
            applied,
        };
        self.safekeeper(node_id)?.api.put(&path, &membership).await.map_err(relay)
    }

    /// The safekeeper with this number.
    pub fn safekeeper(&self, node_id: NodeId) -> Result<SafekeeperClient, ApiError> {
        let found =
            self.safekeepers().into_iter().find(|safekeeper| safekeeper.node.node_id == node_id);
        found.ok_or_else(|| {
            ApiError::not_found(
                ErrorCode::SafekeeperNotFound,
                format!("there is no safekeeper {node_id}"),
            )
        })
    }

    /// Returns once the safekeeper `node_id` is found not to answer at all. For [`until_enough`].
    pub async fn silence(&self, node_id: NodeId) {
        sleep(LATE).await;
        let Ok(safekeeper) = self.safekeeper(node_id) else { return };
        while !safekeeper.is_silent() && safekeeper.status().await.is_ok() {
            sleep(10 * LATE).await;
        }
    }

    /// Whether some safekeeper has lately failed to answer.
    pub fn has_silent_safekeeper(&self) -> bool {
        self.safekeepers().iter().any(SafekeeperClient::is_silent)
    }

    /// The newest generation of a timeline's endpoint that an answering safekeeper knows.
    pub async fn newest_generation(&self, id: TimelineId) -> Option<Generation> {
        let asked = self.safekeepers().into_iter().map(async |one| one.timeline(id).await.ok());
        join_all(asked).await.into_iter().flatten().map(|state| state.term.generation()).max()
    }

    /// A report for each safekeeper, also for those that do not answer.
    pub async fn safekeeper_reports(&self) -> Vec<SafekeeperReport> {
        let asked = self.safekeepers().into_iter().map(async |safekeeper| {
            let status = safekeeper.status().await;
            let listed = if status.is_ok() { safekeeper.timelines().await.ok() } else { None };
            let is_empty = listed.as_ref().is_some_and(BTreeMap::is_empty);
            let timelines = listed.unwrap_or_default();
            SafekeeperReport { node_id: safekeeper.node.node_id, status, timelines, is_empty }
        });
        join_all(asked).await
    }

    /// What the pageserver reports.
    pub async fn pageserver_report(&self) -> Result<PageserverReport, CallError> {
        let status: pageserver::Status = self.pageserver.get_quickly("/v1/status").await?;
        let timelines =
            status.timelines.into_iter().map(|timeline| (timeline.timeline_id, timeline)).collect();
        Ok(PageserverReport { timelines, problems: status.problems })
    }

    /// The committed end of a timeline's WAL.
    ///
    /// When a compute is killed, no safekeeper may have learned yet that its last commits have a
    /// majority. So this checks which WAL a majority has on disk (hazard H-D18).
    pub async fn commit_lsn(
        &self,
        id: TimelineId,
        quorum: &Configuration,
    ) -> Result<Lsn, ApiError> {
        let has_majority = |states: &[PeerState]| {
            quorum.has_majority(|member| states.iter().any(|state| state.member == member))
        };
        // Only if the majority has WAL that may or may not be committed can the others know more.
        let is_certain = |answers: &[Option<PeerState>]| {
            let states: Vec<PeerState> = answers.iter().flatten().copied().collect();
            let end = committed_end(&states, quorum);
            has_majority(&states) && states.iter().all(|state| state.flush_lsn <= end)
        };

        let ask = |one: SafekeeperClient| {
            let silence = self.silence(one.node.node_id);
            (async move { Some(one.timeline(id).await.ok()?.peer_state()) }, silence)
        };
        let answers = until_enough(self.safekeepers().into_iter().map(ask), is_certain).await;
        let states: Vec<PeerState> = answers.into_iter().flatten().collect();
        if !has_majority(&states) {
            let message = format!(
                "only {} of {} safekeepers answer for this branch: 'varve status' shows which are \
                 down or lack it, and what to do",
                states.len(),
                quorum.voters().len()
            );
            return Err(ApiError::unavailable(ErrorCode::NoQuorum, message));
        }

        Ok(committed_end(&states, quorum))
    }

    /// The last record boundary at or below `lsn`, read from whichever safekeeper has it.
    pub async fn boundary(&self, id: TimelineId, lsn: Lsn) -> Result<Boundary, ApiError> {
        let (path, query) = (format!("/v1/timelines/{id}/boundary"), [("lsn", lsn.to_string())]);
        let ask = async |one: SafekeeperClient| one.api.get(&path, &query).await.map_err(relay);
        let mut safekeepers = self.safekeepers();
        safekeepers.sort_by_key(SafekeeperClient::is_silent);
        first_success(safekeepers.into_iter().map(ask)).await.map_err(|errors| {
            // "The WAL has expired" says more than "another safekeeper is down".
            let telling = errors.into_iter().max_by_key(|error| error.status == StatusCode::GONE);
            telling.unwrap_or(ApiError::unavailable(ErrorCode::NoQuorum, "no safekeeper answers"))
        })
    }

    /// The position in WAL at which stock recovery to the time `at` would stop.
    pub async fn lsn_at(&self, id: TimelineId, at: Timestamp) -> Result<Lsn, ApiError> {
        let found: AtLsn = self
            .pageserver
            .get(&format!("/v1/timelines/{id}/lsn"), &[("at", at.to_string())])
            .await
            .map_err(of_pageserver)?;
        Ok(found.lsn)
    }

    /// A timeline's retention period, and the oldest moment that can be read.
    pub async fn history(&self, id: TimelineId) -> Result<History, ApiError> {
        self.pageserver
            .get(&format!("/v1/timelines/{id}/history"), &[])
            .await
            .map_err(of_pageserver)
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
        match self.pageserver.put::<IgnoredAny>(&path, &SetHistory { seconds }).await {
            Err(CallError::Refused { status, body })
                if body.code == ErrorCode::OldCatalog.as_str() =>
            {
                Err(ApiError::new(status, ErrorCode::OldCatalog, body.message))
            }
            outcome => outcome.map(drop).map_err(relay),
        }
    }

    /// The newest scrub.
    pub async fn scrub(&self) -> Result<Scrub, ApiError> {
        self.pageserver.get("/v1/scrub", &[]).await.map_err(of_pageserver)
    }

    /// Begins a scrub at full speed, unless one is under way.
    pub async fn begin_scrub(&self) -> Result<Scrub, ApiError> {
        self.pageserver.post("/v1/scrub", &()).await.map_err(of_pageserver)
    }

    /// Returns when the pageserver has uploaded all that it had ingested.
    pub async fn flush_pageserver(&self) -> Result<(), ApiError> {
        self.pageserver.post::<IgnoredAny>("/v1/flush", &()).await.map(drop).map_err(of_pageserver)
    }

    /// What a timeline holds in the object store.
    pub async fn space(&self, id: TimelineId) -> Result<Space, ApiError> {
        self.pageserver.get(&format!("/v1/timelines/{id}/space"), &[]).await.map_err(of_pageserver)
    }

    /// Lets the pageserver permanently drop every part of a timeline that its known children do not
    /// need. Repeating the call changes nothing.
    pub async fn hide(&self, id: TimelineId) -> Result<(), ApiError> {
        let path = format!("/v1/timelines/{id}/hidden");
        self.pageserver.put::<IgnoredAny>(&path, &()).await.map_err(of_pageserver)?;

        // Safekeepers disconnect stock readers. One that misses this call finds the pageserver's
        // mark in the WAL archive.
        let safekeepers = self.safekeepers();
        let calls = safekeepers.iter().map(|one| one.api.put::<IgnoredAny>(&path, &()));
        let _ = tokio::time::timeout(Duration::from_secs(2), join_all(calls)).await;
        Ok(())
    }

    /// Those of these timelines that the pageserver has deleted. None of them wakes up.
    pub async fn deleted_on_pageserver(
        &self,
        ids: &[TimelineId],
    ) -> Result<Vec<TimelineId>, ApiError> {
        let mut deleted = Vec::new();
        for some in ids.chunks(LOOKUP_STEP) {
            let asked = TimelineIds { timeline_ids: some.to_vec() };
            let answer: TimelineIds = self
                .pageserver
                .post("/v1/deleted_timelines", &asked)
                .await
                .map_err(of_pageserver)?;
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
        self.pageserver
            .get_bytes(&format!("/v1/timelines/{id}/page"), &query)
            .await
            .map_err(of_pageserver)
    }

    /// Gives the pageserver a cleanly stopped data directory as a tar stream.
    pub async fn import(&self, id: TimelineId, tar: reqwest::Body) -> Result<Imported, ApiError> {
        self.pageserver
            .put_bytes(&format!("/v1/timelines/{id}/import"), tar)
            .await
            .map_err(of_pageserver)
    }

    /// Makes the timeline of a branch that has just come into the catalog.
    pub async fn create_timeline(
        &self,
        catalog: &Catalog,
        branch: &Branch,
    ) -> Result<(), ApiError> {
        let voters = catalog.quorum.voters();
        let (pages, wal) = tokio::join!(
            self.create_on_pageserver(branch),
            self.create_on_safekeepers(catalog, branch, &voters)
        );
        pages.and(wal)
    }

    /// Makes a branch's timeline on the pageserver, which first makes sure that the ancestor's
    /// pages at the branch point stay (hazard H-D8). Repeating it changes nothing.
    pub async fn create_on_pageserver(&self, branch: &Branch) -> Result<(), ApiError> {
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
        self.pageserver
            .put::<serde_json::Value>(&path, &body)
            .await
            .map(|_| ())
            .map_err(of_pageserver)
    }

    /// Makes a branch's timeline on these safekeepers. A majority of them is enough; the planner
    /// has it made on the others later.
    pub async fn create_on_safekeepers(
        &self,
        catalog: &Catalog,
        branch: &Branch,
        members: &[Member],
    ) -> Result<(), ApiError> {
        let body = new_timeline(catalog, branch);
        let path =
            format!("/v1/timelines/{}?catalog_version={}", branch.timeline_id, catalog.version);

        let put = async |node_id| {
            let api = self.safekeeper(node_id)?.api;
            api.put::<serde_json::Value>(&path, &body).await.map_err(relay)
        };
        let puts = members.iter().map(|member| (put(member.node_id), self.silence(member.node_id)));

        let has_majority =
            |answers: &[Result<_, ApiError>]| answers.iter().flatten().count() > members.len() / 2;
        let answers = until_enough(puts, has_majority).await;
        if has_majority(&answers) {
            return Ok(());
        }

        let failure = answers.into_iter().find_map(Result::err);
        Err(failure.unwrap_or_else(|| ApiError::internal("the quorum has no members")))
    }

    /// Whether a safekeeper answers that it never had a timeline.
    pub async fn lacks_timeline(&self, node_id: NodeId, id: TimelineId) -> bool {
        let Ok(safekeeper) = self.safekeeper(node_id) else { return false };
        safekeeper.timeline(id).await.is_err_and(|error| error.is_not_found())
    }

    /// The newest log that a safekeeper has of a timeline, also if it belonged to an earlier member
    /// on that disk: its last term and its end.
    pub async fn newest_remains(
        &self,
        node_id: NodeId,
        id: TimelineId,
    ) -> Result<Option<(Term, Lsn)>, ApiError> {
        self.safekeeper(node_id)?
            .api
            .get(&format!("/v1/timelines/{id}/recovery"), &[])
            .await
            .map_err(relay)
    }

    /// The end of the WAL that the pageserver has applied.
    pub async fn applied_wal(&self, id: TimelineId) -> Result<Applied, ApiError> {
        self.pageserver
            .get(&format!("/v1/timelines/{id}/position"), &[])
            .await
            .map_err(of_pageserver)
    }

    /// Lets a safekeeper make a branch's timeline again from what is left of its WAL. It must reach
    /// to `applied` at least.
    pub async fn recover_timeline(
        &self,
        node_id: NodeId,
        catalog: &Catalog,
        branch: &Branch,
        applied: Applied,
    ) -> Result<TimelineState, ApiError> {
        let id = branch.timeline_id;
        let body = LostTimeline { timeline: new_timeline(catalog, branch), applied };
        self.safekeeper(node_id)?
            .api
            .put(&format!("/v1/timelines/{id}/recovery"), &body)
            .await
            .map_err(relay)
    }

    /// Deletes a timeline everywhere. Repeating it is harmless.
    pub async fn delete_timeline(&self, id: TimelineId) -> Result<(), ApiError> {
        let path = format!("/v1/timelines/{id}");
        // The pageserver first: it refuses while children need the timeline.
        deleted(self.pageserver.delete_data(&path).await)?;

        let delete = async |safekeeper: SafekeeperClient| {
            tokio::select! {
                outcome = safekeeper.api.delete_data(&path) => deleted(outcome),
                () = self.silence(safekeeper.node.node_id) => Err(safekeeper.does_not_answer()),
            }
        };
        join_all(self.safekeepers().into_iter().map(delete)).await.into_iter().collect()
    }
}

/// The outcome of a deletion: "not found" counts as success.
fn deleted(outcome: Result<(), CallError>) -> Result<(), ApiError> {
    outcome.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(relay(error)) })
}

impl SafekeeperClient {
    /// The safekeeper as a member of a quorum: its number with the disk that it has now. Waits for
    /// a busy one.
    pub async fn member(&self) -> Result<Member, ApiError> {
        let status = self.api.get::<safekeeper::Status>("/v1/status", &[]).await;
        let status = status.map_err(|error| match error {
            CallError::Unreachable { .. } => self.does_not_answer(),
            refused => relay(refused),
        })?;
        Ok(Member { node_id: self.node.node_id, incarnation: status.incarnation })
    }

    /// `GET /v1/status`, which a healthy safekeeper answers at once.
    pub async fn status(&self) -> Result<safekeeper::Status, CallError> {
        let status = self.api.get_quickly("/v1/status").await;
        let mut silences = self.silences.lock();
        match status {
            Err(CallError::Unreachable { .. }) => {
                silences.insert(self.node.node_id, Instant::now())
            }
            _ => silences.remove(&self.node.node_id),
        };
        status
    }

    fn is_silent(&self) -> bool {
        self.silences.lock().get(&self.node.node_id).is_some_and(|at| at.elapsed() < SILENT_FOR)
    }

    fn does_not_answer(&self) -> ApiError {
        let message = format!(
            "safekeeper {} does not answer. 'varve status' shows what is down or cut off, and what \
             to do",
            self.node.node_id
        );
        ApiError::unavailable(ErrorCode::StorageUnreachable, message)
    }

    /// All its timelines. Parsing thousands of them takes a while, and must not block other calls.
    async fn timelines(&self) -> anyhow::Result<BTreeMap<TimelineId, TimelineState>> {
        let answer = self.api.get_bytes("/v1/timelines", &[]).await?;
        Ok(tokio::task::spawn_blocking(move || TimelineState::read_list(&answer)).await??)
    }

    /// What it remembers of deleted timelines.
    pub async fn tombstones(&self) -> Result<Tombstones, CallError> {
        self.api.get_quickly("/v1/tombstones").await
    }

    /// Lets it forget deleted timelines.
    pub async fn forget_tombstones(&self, request: &ForgetTombstones) -> Result<(), ApiError> {
        self.api.post::<IgnoredAny>("/v1/tombstones/forget", request).await.map(drop).map_err(relay)
    }

    /// One of its timelines.
    pub async fn timeline(&self, id: TimelineId) -> Result<TimelineState, CallError> {
        self.api.get_quickly(&format!("/v1/timelines/{id}")).await
    }
}

/// The committed end of WAL, computed from the states of a quorum's members. WAL is committed if
/// one member knows that it is, or if a majority has it on disk from a leader that died.
fn committed_end(states: &[PeerState], quorum: &Configuration) -> Lsn {
    let announced = states.iter().map(|state| state.commit_lsn).max();
    let unannounced = states
        .iter()
        .filter_map(|state| commit_lsn_without_leader(quorum, state.last_log_term, states))
        .max();
    announced.max(unannounced).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use consensus::Standing;
    use types::{Generation, Incarnation};

    use super::*;

    #[test]
    fn the_last_commits_of_a_killed_compute_count() {
        let member = |node| Member { node_id: NodeId(node), incarnation: Incarnation([0; 16]) };
        let quorum = Configuration::new(Generation(1), (1..=3).map(member).collect()).unwrap();
        let state = |node, flush, commit| PeerState {
            member: member(node),
            generation: Generation(1),
            last_log_term: Term(2),
            history_term: Term(2),
            flush_lsn: Lsn(flush),
            commit_lsn: Lsn(commit),
            standing: Standing::InStep,
        };

        assert_eq!(
            committed_end(&[state(1, 50, 40), state(2, 50, 40), state(3, 45, 40)], &quorum),
            Lsn(50)
        );
        assert_eq!(committed_end(&[state(1, 50, 40)], &quorum), Lsn(40));
    }
}
