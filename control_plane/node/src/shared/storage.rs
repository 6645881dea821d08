//! What the control plane asks of the safekeepers, and what it asks of them and a pageserver
//! together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use catalog::branch::Branch;
use catalog::{Catalog, addresses};
use consensus::{Configuration, Member, PeerState, commit_lsn_without_leader};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use planner::observed::damage::Damage;
use planner::timeline::recovery::Attempt;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep};
use types::{Generation, PageserverId};
use types::{Lsn, NodeId, Term, TimelineId};
use wire::answers::{first_success, until_enough};
use wire::http::{ApiError, ErrorCode};
use wire::nodes::{Node, Nodes};
use wire::pageserver::{Applied, TimelineIds};
use wire::safekeeper::{
    self, Boundary, ForgetTombstones, LostTimeline, Membership, NewTimeline, TimelineState,
    Tombstones,
};

use crate::directory::cluster::Cluster;
use crate::processes::api_client::{ApiClient, CallError};
use crate::shared::pageserver_client::PageserverClient;

/// Longest that a call may take, unless it is made with `get_quickly` or deletes data.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A call that has taken this long may be one to a silent safekeeper.
const LATE: Duration = Duration::from_millis(100);
/// How long a safekeeper counts as silent after it has not told its status in time.
const SILENT_FOR: Duration = Duration::from_secs(5);

/// A safekeeper is asked for all its timelines rather than for more than this many.
const SELECTION_MAX: usize = 1000;

/// When each safekeeper last failed to tell its status, unless it has told it since.
type Silences = Arc<Mutex<BTreeMap<NodeId, Instant>>>;

/// What one safekeeper reports about itself and its timelines.
pub struct SafekeeperReport {
    /// The safekeeper's number.
    pub node_id: NodeId,
    /// Its own state, or why it does not answer.
    pub status: Result<safekeeper::Status, CallError>,
    /// Those of its timelines that were asked for; none if it does not answer.
    pub timelines: BTreeMap<TimelineId, TimelineState>,
    /// It has answered that it has no timeline at all.
    pub is_empty: bool,
    has_listed: bool,
}

impl SafekeeperReport {
    /// Whether the safekeeper reports that it does not have a timeline that was asked for, not
    /// even a damaged one.
    /// `false` if it does not answer, or has no timelines at all.
    pub fn lacks(&self, id: TimelineId) -> bool {
        let is_damaged = |status: &safekeeper::Status| {
            status.quarantined.iter().any(|timeline| timeline.timeline_id == id)
        };
        self.has_listed
            && !self.is_empty
            && !self.timelines.contains_key(&id)
            && self.status.as_ref().is_ok_and(|status| !is_damaged(status))
    }

    /// The disk that has answered.
    pub fn member(&self) -> Option<Member> {
        Some(Member { node_id: self.node_id, incarnation: self.status.as_ref().ok()?.incarnation })
    }
}

/// The damaged copies that the safekeepers have reported.
pub fn damage_in(reports: &[SafekeeperReport]) -> Damage {
    let of_disk = |report: &SafekeeperReport| {
        let damaged = &report.status.as_ref().ok()?.quarantined;
        Some((report.member()?, damaged.iter().map(|copy| copy.timeline_id).collect()))
    };
    Damage(reports.iter().filter_map(of_disk).collect())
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
        ancestors: catalog.pg_history(branch),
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
    /// The pattern for all clients.
    api: ApiClient,
    /// How the first pageserver is reached.
    first_pageserver: Node,
    listens_directly: bool,
    silences: Silences,
}

/// Turns a failed call to a storage role into the control plane's own answer.
fn relay(error: CallError) -> ApiError {
    match error {
        CallError::Refused { status, body } => ApiError::new(status, ErrorCode::Storage, body),
        unreachable => ApiError::unavailable(
            ErrorCode::StorageUnreachable,
            format!("{unreachable}. 'varve status' shows what is down or cut off, and what to do"),
        ),
    }
}

/// "The WAL has expired" says more than "another safekeeper is down".
fn most_telling(errors: Vec<ApiError>) -> ApiError {
    let telling = errors.into_iter().max_by_key(|error| error.status == StatusCode::GONE);
    telling.unwrap_or(ApiError::unavailable(ErrorCode::NoQuorum, "no safekeeper answers"))
}

impl Storage {
    /// Clients for the roles in the cluster's settings.
    pub fn new(cluster: &Cluster) -> Storage {
        Storage {
            nodes: cluster.safekeepers.clone(),
            api: ApiClient::new("", cluster, TIMEOUT),
            first_pageserver: cluster.settings.pageserver.clone(),
            listens_directly: cluster.settings.profile().listens_directly,
            silences: Silences::default(),
        }
    }

    /// Where the roles of this node reach a pageserver, wherever that runs.
    pub fn route_to_pageserver(&self, id: PageserverId) -> Node {
        if id.is_first() {
            return self.first_pageserver.clone();
        }
        addresses::further_pageserver(self.first_pageserver.node_id, id, !self.listens_directly)
    }

    /// The pageserver with this number.
    pub fn pageserver(&self, id: PageserverId) -> PageserverClient {
        PageserverClient { id, api: self.api.at(&self.route_to_pageserver(id).listen_http) }
    }

    /// The pageserver that has a branch.
    pub fn pageserver_of(&self, catalog: &Catalog, branch: &Branch) -> PageserverClient {
        self.pageserver(catalog.pageserver_of(branch))
    }

    /// All safekeepers that there are now, whether they belong to the quorum or not.
    pub fn safekeepers(&self) -> Vec<SafekeeperClient> {
        self.nodes
            .all()
            .into_iter()
            .map(|node| SafekeeperClient {
                api: self.api.at(&node.listen_http),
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
        self.safekeeper_reports_on(None).await
    }

    /// The same. With a `selection`, the reports need to have only those timelines and the ones
    /// that are awake.
    pub async fn safekeeper_reports_on(
        &self,
        selection: Option<&[TimelineId]>,
    ) -> Vec<SafekeeperReport> {
        let reports = self.ask_for_reports(selection).await;
        let Some(selection) = selection else { return reports };
        let mut wanted = BTreeSet::from_iter(selection.iter().copied());
        let listed = reports.iter().flat_map(|report| report.timelines.keys());
        let awake = Vec::from_iter(listed.filter(|id| !wanted.contains(id)).copied());
        if !awake.iter().any(|id| reports.iter().any(|report| report.lacks(*id))) {
            return reports;
        }

        // A timeline that is awake on one safekeeper must not seem to be missing where it sleeps.
        wanted.extend(awake);
        let mut reports = self.ask_for_reports(Some(&Vec::from_iter(wanted.clone()))).await;
        for report in &mut reports {
            report.timelines.retain(|id, _| wanted.contains(id));
        }
        reports
    }

    async fn ask_for_reports(&self, selection: Option<&[TimelineId]>) -> Vec<SafekeeperReport> {
        let asked = self.safekeepers().into_iter().map(async |safekeeper| {
            let node_id = safekeeper.node.node_id;
            let status = safekeeper.status().await;
            let listed =
                if status.is_ok() { safekeeper.timelines(selection).await.ok() } else { None };
            let has_listed = listed.is_some();
            let timelines = listed.unwrap_or_default();
            let has_none = status.as_ref().is_ok_and(|status| status.timelines == 0);
            let is_empty = has_listed && has_none && timelines.is_empty();
            SafekeeperReport { node_id, status, timelines, is_empty, has_listed }
        });
        join_all(asked).await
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
        let states = self.states(&format!("/v1/timelines/{id}"), quorum).await?;
        Ok(committed_end(&peer_states(&states), quorum))
    }

    /// The same for the timelines in a `selection` or for all, with one call to each safekeeper.
    /// One that no majority has listed is left out.
    pub async fn commit_lsns(
        &self,
        selection: Option<&[TimelineId]>,
        quorum: &Configuration,
    ) -> BTreeMap<TimelineId, Lsn> {
        let reports = self.ask_for_reports(selection).await;
        let ids = BTreeSet::from_iter(reports.iter().flat_map(|report| report.timelines.keys()));
        let end_of = |id: &TimelineId| {
            let states = peer_states(reports.iter().filter_map(|report| report.timelines.get(id)));
            let is_known =
                quorum.has_majority(|member| states.iter().any(|own| own.member == member));
            is_known.then(|| (*id, committed_end(&states, quorum)))
        };
        ids.into_iter().filter_map(end_of).collect()
    }

    /// The same for one as a record boundary, and not before `start_lsn`. Mostly that takes no more
    /// calls.
    ///
    /// Boxed so that this crate compiles it: see the release profile in `Cargo.toml`.
    #[inline(never)]
    pub fn committed_boundary<'a>(
        &'a self,
        id: TimelineId,
        start_lsn: Lsn,
        quorum: &'a Configuration,
    ) -> BoxFuture<'a, Result<Boundary, ApiError>> {
        Box::pin(async move {
            let path = format!("/v1/timelines/{id}?last_record=true");
            let states = self.states(&path, quorum).await?;
            let peers = peer_states(&states);
            let lsn = committed_end(&peers, quorum).max(start_lsn);

            let is_at_end = |one: &&TimelineState| ends_at(lsn, &one.peer_state(), &peers, quorum);
            match states.iter().filter(is_at_end).find_map(|state| state.last_record_lsn) {
                Some(prev_record_lsn) => Ok(Boundary { lsn, prev_record_lsn }),
                None => self.boundary(id, lsn).await,
            }
        })
    }

    /// What at least a majority of the `quorum` answers at the `path` of a timeline.
    async fn states(
        &self,
        path: &str,
        quorum: &Configuration,
    ) -> Result<Vec<TimelineState>, ApiError> {
        let has_majority = |states: &[PeerState]| {
            quorum.has_majority(|member| states.iter().any(|state| state.member == member))
        };
        // Only if the majority has WAL that may or may not be committed can the others know more.
        let is_certain = |answers: &[Option<TimelineState>]| {
            let states = peer_states(answers.iter().flatten());
            let end = committed_end(&states, quorum);
            has_majority(&states) && states.iter().all(|state| state.flush_lsn <= end)
        };

        let ask = |one: SafekeeperClient| {
            let silence = self.silence(one.node.node_id);
            (async move { one.api.get_quickly(path).await.ok() }, silence)
        };
        let answers = until_enough(self.safekeepers().into_iter().map(ask), is_certain).await;
        let states = Vec::from_iter(answers.into_iter().flatten());
        if !has_majority(&peer_states(&states)) {
            let message = format!(
                "only {} of {} safekeepers answer for this branch: 'varve status' shows which are \
                 down or lack it, and what to do",
                states.len(),
                quorum.voters().len()
            );
            return Err(ApiError::unavailable(ErrorCode::NoQuorum, message));
        }
        Ok(states)
    }

    /// The last record boundary at or below `lsn`, read from whichever safekeeper has it.
    pub async fn boundary(&self, id: TimelineId, lsn: Lsn) -> Result<Boundary, ApiError> {
        let path = format!("/v1/timelines/{id}/boundary");
        let query = [("lsn", lsn.to_string())];
        let ask = async |one: SafekeeperClient| one.api.get(&path, &query).await.map_err(relay);
        let mut safekeepers = self.safekeepers();
        safekeepers.sort_by_key(SafekeeperClient::is_silent);
        first_success(safekeepers.into_iter().map(ask)).await.map_err(most_telling)
    }

    /// Committed WAL that lies within one segment.
    pub async fn wal(&self, id: TimelineId, from: Lsn, to: Lsn) -> Result<Vec<u8>, ApiError> {
        let path = format!("/v1/timelines/{id}/wal");
        let query = [("from", from.to_string()), ("to", to.to_string())];
        let ask =
            async |one: SafekeeperClient| one.api.get_bytes(&path, &query).await.map_err(relay);
        let mut safekeepers = self.safekeepers();
        safekeepers.sort_by_key(SafekeeperClient::is_silent);
        first_success(safekeepers.into_iter().map(ask)).await.map_err(most_telling)
    }

    /// Lets the pageserver permanently drop every part of a timeline that its known children do not
    /// need. Repeating the call changes nothing.
    pub async fn hide(&self, catalog: &Catalog, branch: &Branch) -> Result<(), ApiError> {
        self.pageserver_of(catalog, branch).hide(branch.timeline_id).await?;

        // Safekeepers disconnect stock readers. One that misses this call finds the pageserver's
        // mark in the WAL archive.
        let path = format!("/v1/timelines/{}/hidden", branch.timeline_id);
        let safekeepers = self.safekeepers();
        let calls = safekeepers.iter().map(|one| one.api.put::<IgnoredAny>(&path, &()));
        let _ = tokio::time::timeout(Duration::from_secs(2), join_all(calls)).await;
        Ok(())
    }

    /// Makes the timeline of a branch that has just come into the catalog.
    pub async fn create_timeline(
        &self,
        catalog: &Catalog,
        branch: &Branch,
    ) -> Result<(), ApiError> {
        let voters = catalog.quorum.voters();
        let pageserver = self.pageserver_of(catalog, branch);
        let (pages, wal) = tokio::join!(
            pageserver.create_timeline(branch),
            self.create_on_safekeepers(catalog, branch, &voters)
        );
        pages.and(wal)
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

    /// Lets a safekeeper make a branch's timeline again from what is left of its WAL. It must reach
    /// to `applied` at least.
    pub async fn recover_timeline(
        &self,
        Attempt { member, replaces_lagging_copy }: Attempt,
        catalog: &Catalog,
        branch: &Branch,
        applied: Applied,
    ) -> Result<TimelineState, ApiError> {
        let id = branch.timeline_id;
        let timeline = new_timeline(catalog, branch);
        let body = LostTimeline { timeline, applied, replaces_lagging_copy };
        self.safekeeper(member.node_id)?
            .api
            .put(&format!("/v1/timelines/{id}/recovery"), &body)
            .await
            .map_err(relay)
    }

    /// Deletes a timeline everywhere. Repeating it is harmless.
    pub async fn delete_timeline(
        &self,
        catalog: &Catalog,
        branch: &Branch,
    ) -> Result<(), ApiError> {
        // The pageserver first: it refuses while children need the timeline.
        self.pageserver_of(catalog, branch).delete_timeline(branch.timeline_id).await?;

        let path = format!("/v1/timelines/{}", branch.timeline_id);
        let delete = async |safekeeper: SafekeeperClient| {
            tokio::select! {
                outcome = safekeeper.api.delete_data(&path) => match outcome {
                    Ok(()) | Err(CallError::Refused { .. }) => deleted(outcome),
                    Err(_) => Err(safekeeper.does_not_answer()),
                },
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

    /// Its timelines, or at least those that are awake or in the `selection`.
    async fn timelines(
        &self,
        selection: Option<&[TimelineId]>,
    ) -> anyhow::Result<BTreeMap<TimelineId, TimelineState>> {
        if let Some(ids) = selection.filter(|ids| ids.len() <= SELECTION_MAX) {
            let asked = TimelineIds { timeline_ids: ids.to_vec() };
            match self.api.post::<Vec<TimelineState>>("/v1/timeline_states", &asked).await {
                // An earlier version can only list all.
                Err(CallError::Refused { .. }) => {}
                states => {
                    return Ok(states?.into_iter().map(|one| (one.timeline_id, one)).collect());
                }
            }
        }

        // Parsing thousands of them takes a while, and must not block other calls.
        let answer = self.api.get_bytes("/v1/timelines", &[]).await?;
        Ok(wire::task::spawn_blocking(move || TimelineState::read_list(&answer)).await??)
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

fn peer_states<'a>(states: impl IntoIterator<Item = &'a TimelineState>) -> Vec<PeerState> {
    states.into_iter().map(TimelineState::peer_state).collect()
}

/// Whether the log of `member` is the committed one, and ends at `end`. A deposed leader may have
/// left other records of the same length.
fn ends_at(end: Lsn, member: &PeerState, all: &[PeerState], quorum: &Configuration) -> bool {
    let has_majority = || {
        member.history_term == member.last_log_term
            && commit_lsn_without_leader(quorum, member.last_log_term, all) == Some(end)
    };
    member.flush_lsn == end && (member.commit_lsn == end || has_majority())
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

        let deposed =
            PeerState { last_log_term: Term(1), history_term: Term(1), ..state(3, 50, 40) };
        let all = [state(1, 50, 40), state(2, 50, 40), deposed];
        assert_eq!(all.map(|one| ends_at(Lsn(50), &one, &all, &quorum)), [true, true, false]);
    }
}
