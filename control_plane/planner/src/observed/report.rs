//! What a node tells the others about itself.
//!
//! Fields that are unknown or missing are passed over, so each field's default is what holds for a
//! node of an earlier version (hazard H-N18).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::branch::BranchId;
use consensus::Member;
use serde::{Deserialize, Serialize};
use types::{Architecture, Generation, Lsn, Major, NodeId, PageserverId, TimelineId};

/// Reading the catalog or starting a process waits for no more requests to the object store.
const REQUESTS_IN_A_ROW: u32 = 16;

/// The state of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Random for each start of the node.
    #[serde(rename = "life")]
    pub boot_id: u64,
    /// Only written.
    #[serde(flatten, skip_deserializing)]
    pub released_flags: ReleasedFlags,
    /// The version of the roster whose keys it accepts.
    pub roster_version: u64,
    /// The version of the catalog whose endpoints it runs.
    pub catalog_version: u64,
    /// The version of the catalog whose ports it has opened.
    pub routed_version: Option<u64>,
    /// The quorum in its catalog.
    pub voters: Option<Arc<Voters>>,
    /// The ports for endpoints that another program has on its host.
    pub taken_ports: BTreeSet<u16>,
    /// Its proxy cannot carry the clients of those ports: it was stopped on purpose, or has
    /// outlived the upgrade of its node.
    pub lacks_proxy: bool,
    /// The nodes from which it has heard nothing for too long.
    #[serde(rename = "misses")]
    pub unreachable: BTreeSet<NodeId>,
    /// Whether it hears a majority of the quorum's nodes.
    pub has_majority: bool,
    /// Whether its last read from the object store succeeded.
    pub reaches_store: bool,
    /// How long the object store has lately taken for an answer, in whole seconds.
    pub store_delay_seconds: u32,
    /// For some seconds it has not reached the node of some pageserver, although others do.
    pub is_cut_from_pageserver: bool,
    /// It [cannot commit](crate::observed::view::View::can_commit). Others could come to another
    /// result, if it reaches a node of which they hear nothing.
    pub lacks_quorum: bool,
    /// It was asked to end.
    pub is_stopping: bool,
    /// Whether it does all that it should.
    pub is_ready: bool,
    /// What its probes have found.
    pub health: Health,
    /// Its safekeepers that answer, each with the disk that it has; absent if that is not known.
    pub disks: Option<Vec<Member>>,
    /// The most endpoints that it takes; absent if it has no limit.
    pub capacity: Option<usize>,
    /// Its budget of local disk, if it holds parts of layers for the pageservers of all hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_cache_bytes: Option<u64>,
    /// The memory of its host or container, if that is known.
    pub memory_bytes: Option<u64>,
    /// The memory that the sizes of its endpoints add up to, without the sleepers.
    pub reserved_bytes: u64,
    /// The limits of projects that its host cannot enforce: `size`, `memory` or `cpu`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unenforced_limits: BTreeSet<String>,
    /// Its kind of processor.
    #[serde(skip_serializing_if = "Architecture::is_implied")]
    pub architecture: Architecture,
    /// The majors of Postgres that it has; absent if it runs no endpoints, or has not looked yet.
    pub majors: Option<BTreeSet<Major>>,
    /// The extensions that its Postgres can load; absent if it runs no endpoints. Those of other
    /// majors than the first project's end in their [`major_suffix`].
    pub extensions: Option<Arc<BTreeSet<String>>>,
    /// These three fields are about the first pageserver. Use [`Report::pageserver`].
    pub runs_pageserver: bool,
    /// See [`PageserverReport::history_seconds`].
    pub history_seconds: Option<u64>,
    /// See [`PageserverReport::is_failing`].
    pub is_pageserver_failing: bool,
    /// The other pageservers of which it has a process, even one that is stopping.
    pub further_pageservers: BTreeMap<PageserverId, PageserverReport>,
    /// It flushes its pageservers when it is drained, and has not done so yet. This holds before a
    /// drain too, because the node in control may learn of the drain first.
    pub must_flush: bool,
    /// The timelines on which a command is working at this node. The planner leaves their stopped
    /// endpoints and their drafts to that command.
    pub operations: BTreeSet<TimelineId>,
    /// How often each ephemeral branch was used through this node.
    pub renewals: BTreeMap<BranchId, u64>,
    /// The endpoints that it runs, starts or stops, by the ids of their processes. A node's view
    /// has all of its own, and those of other nodes without their `omissions`.
    pub endpoints: BTreeMap<String, EndpointReport>,
    /// The endpoints that serve, and are not listed.
    pub omissions: Omissions,
}

/// The flags without which a node of the oldest [feature level](catalog::feature_level) would take
/// this node for an even older one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReleasedFlags;

impl Serialize for ReleasedFlags {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let names = [
            "has_planner",
            "knows_projects",
            "knows_pageservers",
            "knows_schema_only",
            "knows_imports",
        ];
        serializer.collect_map(names.map(|name| (name, true)))
    }
}

/// The endpoints that a node does not list for the others. See [`crate::host::omissions`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Omissions {
    /// An endpoint of a further project serves if it is not listed, and was given to this node by
    /// this version of the catalog or an earlier one.
    pub up_to: Option<u64>,
    /// How many are not listed.
    pub count: usize,
    /// In a node's own report: the ids of those that need not be listed while they serve.
    #[serde(skip)]
    pub allowed: Arc<BTreeSet<String>>,
}

/// A pageserver as its node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PageserverReport {
    /// The cluster's retention period with which it runs; absent if it does not answer.
    pub history_seconds: Option<u64>,
    /// It should run, and has not answered for long.
    pub is_failing: bool,
}

impl Report {
    /// Whether some compute shows that computes can run on this host.
    pub fn has_working_endpoint(&self) -> bool {
        let works =
            |own: &EndpointReport| own.boot_id.is_some() && !own.is_failing && !own.is_asleep;
        self.omissions.count > 0 || self.endpoints.values().any(works)
    }

    /// The time to allow this node for work that needs the object store, and that takes at most
    /// `timeout` while the store is fast.
    pub fn allowing_for_store(&self, timeout: Duration) -> Duration {
        timeout + Duration::from_secs(self.store_delay_seconds.into()) * REQUESTS_IN_A_ROW
    }

    /// How many endpoints the node runs, starts or stops.
    pub fn load(&self) -> usize {
        self.endpoints.len() + self.omissions.count
    }

    /// A node's own report, as the others get it.
    pub fn with_omissions(&self) -> Report {
        let mut brief = self.clone();
        let allowed = std::mem::take(&mut brief.omissions.allowed);
        brief.endpoints.retain(|id, endpoint| {
            let placed_at = endpoint.placed_at;
            let boot_id = endpoint.boot_id;
            let has_no_news =
                *endpoint == EndpointReport { placed_at, boot_id, ..Default::default() };
            !(boot_id.is_some() && has_no_news && allowed.contains(id))
        });
        brief.omissions.count = self.endpoints.len() - brief.endpoints.len();
        brief
    }

    /// What the node says about a pageserver, if it has that one's process.
    pub fn pageserver(&self, id: PageserverId) -> Option<PageserverReport> {
        if !id.is_first() {
            return self.further_pageservers.get(&id).copied();
        }

        self.runs_pageserver.then_some(PageserverReport {
            history_seconds: self.history_seconds,
            is_failing: self.is_pageserver_failing,
        })
    }

    /// Sets what [`Report::pageserver`] returns.
    pub fn set_pageserver(&mut self, id: PageserverId, report: Option<PageserverReport>) {
        match report {
            _ if id.is_first() => {
                let PageserverReport { history_seconds, is_failing } = report.unwrap_or_default();
                self.runs_pageserver = report.is_some();
                (self.history_seconds, self.is_pageserver_failing) = (history_seconds, is_failing);
            }
            Some(report) => _ = self.further_pageservers.insert(id, report),
            None => _ = self.further_pageservers.remove(&id),
        }
    }
}

/// What tells an extension of a further major from the first project's of the same name.
pub fn major_suffix(major: Major) -> String {
    format!(" (for {major})")
}

/// The nodes of a quorum's members.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// The quorum's generation.
    pub generation: Generation,
    /// A node is listed once for each member that it has.
    pub nodes: Vec<NodeId>,
}

/// What keeps a host from serving. The default is a healthy host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// A write to its disk has not returned for seconds, or has failed.
    pub disk_hangs: bool,
    /// Its node sends heartbeats, and does none of its other work.
    pub is_stalled: bool,
    /// Its disk has no room for another Postgres.
    pub disk_is_full: bool,
    /// It has no Postgres of the first project's major.
    pub lacks_postgres: bool,
    /// By how many seconds its clock is ahead of most others, if that is too many.
    pub clock_error: Option<i64>,
}

impl Health {
    /// Whether nothing on the host can be counted on, not even a clean stop.
    pub fn hangs(self) -> bool {
        self.disk_hangs || self.is_stalled
    }
}

/// How its branch script keeps an endpoint from accepting connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScriptState {
    /// That may last for hours, and is no failure.
    Running,
    /// It would fail on any node, so the endpoint stays down until it gets a new placement.
    Failed,
}

impl ScriptState {
    /// The state for people, as a clause about the endpoint.
    pub fn in_words(self) -> &'static str {
        match self {
            ScriptState::Running => "its branch script is running",
            ScriptState::Failed => "its branch script has failed",
        }
    }
}

/// The wire form of an [`EndpointState`](crate::host::endpoint::EndpointState).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointReport {
    /// The [placement](catalog::branch::Placement::placed_at) for which it runs.
    pub placed_at: u64,
    /// While it accepts connections: a number that is new with each start.
    #[serde(rename = "life")]
    pub boot_id: Option<u64>,
    /// It has no process until a client comes. It keeps its `boot_id`, and counts as serving.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_asleep: bool,
    /// It still counts as asleep, but its next start has begun.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_waking: bool,
    /// It sleeps, and its node holds its clients for a moment so that it can lose its placement.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub offers_placement: bool,
    /// Present while its branch script keeps it from serving.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub script: Option<ScriptState>,
    /// Why its last start failed, until one succeeds.
    pub failure: Option<String>,
    /// It fails again and again, or finds no quorum: another node may do better.
    pub is_failing: bool,
    /// It has no process now: it waits for its next attempt, or for a new placement.
    pub is_down: bool,
    /// Its Postgres was stopped on its host, and is to stay stopped.
    pub is_stopped_by_hand: bool,
    /// The safekeepers have refused its start, because they know this newer generation.
    pub fenced_by: Option<Generation>,
    /// It has disabled the subscriptions that came with its branch. Clients are let in once the
    /// catalog says so.
    pub awaits_confirmation: bool,
    /// While it awaits that: how far its WAL was committed when it was ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_lsn: Option<Lsn>,
    /// The extensions that its databases use, of those that some node lacks.
    pub extensions: BTreeSet<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_the_released_flags_and_is_read_back() {
        let mut report = Report { renewals: [(BranchId(2), 5)].into(), ..Report::default() };
        report.set_pageserver(PageserverId(3), Some(PageserverReport::default()));
        let json = serde_json::to_string(&report).unwrap();
        assert!(json.contains(r#""has_planner":true,"knows_projects":true"#), "{json}");
        assert_eq!(serde_json::from_str::<Report>(&json).unwrap(), report);
    }
}
