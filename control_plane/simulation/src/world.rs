//! The state of a simulated cluster, and what is really true in it, whatever its nodes believe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
use catalog::branch::{Branch, BranchId};
use catalog::operation::Operation;
use catalog::roles::EndpointKind;
use catalog::roster::Roster;
use consensus::{Committed, Member};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use persistence::catalog_store::CatalogStore;
use persistence::roster_store::RosterStore;
use planner::actions::Planned;
use planner::host::endpoint::{Effect, EndpointState, Found};
use planner::observed::deadlines::Now;
use planner::observed::history::History;
use planner::observed::report::EndpointReport;
use planner::observed::storage::StorageReport;
use planner::observed::view::View;
use planner::timeline::recovery::RecoveryState;
use rand::rngs::StdRng;
use types::{Generation, Incarnation, NodeId, PageserverId, TenantId, TimelineId};
use wire::http::{ApiError, ErrorCode};

use crate::rules::{Flaw, Invariant, Violation};
use crate::store::{Objects, Route, finish};
use crate::wal::Wal;

/// The major of the projects whose names begin with [`OTHER_MAJOR_PREFIX`].
pub const OTHER_MAJOR: types::Major = types::Major::V18;
pub const OTHER_MAJOR_PREFIX: &str = "other";
pub const TENANT: TenantId = TenantId([1; 16]);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Disk {
    #[default]
    Works,
    Full,
    /// Since this time. The node does nothing but send heartbeats.
    Hangs(Duration),
    /// Until this time. Probes are late, and everything works.
    Slow(Duration),
}

/// A machine.
pub struct Host {
    pub store: Arc<Route>,
    pub disk: Disk,
    /// Counts its disks.
    pub disks_lost: u8,
    /// By how many seconds its clock is ahead.
    pub clock_error: i64,
    pub has_postgres: bool,
    /// It has the major of those further projects that do not use the first one's.
    pub has_other_major: bool,
    pub has_extension: bool,
    /// Computes crash here, for a reason that no probe shows.
    pub is_broken: bool,
    /// It has missed a rotation of the keys, so its roles and those of other hosts refuse each
    /// other.
    pub has_retired_key: bool,
    /// The copies on its disk.
    pub roster: Option<Arc<Roster>>,
    pub catalog: Option<Arc<Catalog>>,
    /// What its disk says about the sleep of its endpoints.
    pub marks: BTreeMap<PlacementId, Found>,
    /// Absent while it is down.
    pub node: Option<Node>,
    /// When it last had some trouble that is a reason for all work to leave it.
    pub troubled_at: Option<Duration>,
    /// When it last could not reach some pageserver.
    pub without_pageserver_at: Option<Duration>,
    /// When a pageserver on it last would have had no healthy readers.
    pub without_readers_at: Option<Duration>,
}

/// A running node.
pub struct Node {
    pub view: View,
    pub history: History,
    pub storage: StorageReport,
    pub catalog: CatalogStore,
    pub roster: RosterStore,
    /// [`Objects::changes`] at its last read, and the time of that read.
    pub last_read: (u64, Duration),
    /// A request has failed, or a command has called.
    pub must_read: bool,
    /// Present while it waits for a slow store.
    pub read_ends_at: Option<Duration>,
    /// The endpoints that sleep, and of which it must have heard that.
    pub sleepers: BTreeSet<PlacementId>,
    pub nodes_without_store: usize,
    pub heard_at: BTreeMap<NodeId, Duration>,
    pub computes: BTreeMap<String, Compute>,
    /// From when each of its pageservers answers.
    pub pageservers: BTreeMap<PageserverId, Duration>,
    /// Since when each pageserver that should answer here does not.
    pub silent_since: BTreeMap<PageserverId, Duration>,
    /// When its pageservers will have flushed for a drain.
    pub flushed_at: Option<Duration>,
    /// Actions that were planned in the last step, and are slow.
    pub slow_actions: Vec<Planned>,
    /// The recoveries that it runs, each with the catalog that it began with.
    pub recoveries: BTreeMap<TimelineId, (RecoveryState, Arc<Catalog>)>,
    /// The operation that it works on, as of its last report, and the time of that.
    pub worker: Option<(Operation, Duration)>,
    /// The quorum's generation at its last plan.
    pub generation: Option<Generation>,
}

/// The process of one placement.
pub struct Compute {
    pub state: EndpointState,
    pub report: EndpointReport,
    /// What is being done, and since when.
    pub effect: Option<Effect>,
    pub since: Duration,
    pub generation: Generation,
    pub crashes: u32,
}

/// An endpoint, and the version of the catalog that has placed it.
pub type PlacementId = (TimelineId, EndpointKind, u64);

/// A restore that a command is carrying out.
pub struct Restore {
    pub node_id: NodeId,
    pub boot_id: u64,
    pub branch: Branch,
    pub draft: TimelineId,
    pub began_at: Duration,
    pub has_released: bool,
    /// Whether there was no fault, and no other command, since well before it began.
    pub is_calm: bool,
}

/// For how long in all there was not exactly one node in control.
#[derive(Default)]
pub struct ControlLapses {
    /// The time of the last check.
    pub checked_at: Duration,
    pub with_several: Duration,
    pub with_none: Duration,
}

/// What the invariants remember.
#[derive(Default)]
pub struct Ledger {
    /// When there was last a fault or a completed flush, of which reports may still tell.
    pub unsettled_at: Option<Duration>,
    pub generations: BTreeMap<(TimelineId, Generation), NodeId>,
    /// For each child, its ancestor and the last record that it has from there.
    pub branch_points: BTreeMap<TimelineId, (TimelineId, Committed)>,
    pub ports: BTreeMap<u16, BranchId>,
    /// When each branch really expires.
    pub expiries: BTreeMap<BranchId, Duration>,
    /// The `main` of each project whose deletion was ever asked for.
    pub deleted_projects: BTreeSet<BranchId>,
    pub fenced_starts: BTreeMap<TimelineId, u32>,
    /// The process that has last written the catalog for the executor or a command.
    pub last_writer: Option<u64>,
    pub epochs_allowed: u64,
    /// The last time at which an endpoint failed on a host for a reason that no probe shows.
    pub broken_at: Option<Duration>,
    /// When all endpoints last served.
    pub served_at: Duration,
    /// When each endpoint was last asleep.
    pub slept_at: BTreeMap<(TimelineId, EndpointKind), Duration>,
    /// What went wrong with control during the present rest.
    pub control: ControlLapses,
    /// Since when each node holds clients that it cannot lead anywhere.
    pub trapped_since: BTreeMap<NodeId, Duration>,
}

/// A cluster with its hosts, its network and its object store.
pub struct World {
    pub random: StdRng,
    pub flaw: Option<Flaw>,
    /// The most endpoints that each node takes.
    pub capacity: Option<usize>,
    /// The memory of each host, in a world whose endpoints have sizes.
    pub memory_bytes: Option<u64>,
    /// Whether it has a project that is refreshed.
    pub has_refreshes: bool,
    /// Whether projects move to other pageservers.
    pub has_moves: bool,
    /// For each timeline that has met a move: its pageserver, and the move that has brought it
    /// there.
    pub owners: BTreeMap<TimelineId, (PageserverId, u64)>,
    /// Whether endpoints sleep now and then.
    pub has_sleep: bool,
    /// How long the object store takes for each read.
    pub store_delay: Duration,
    /// The last such delay, and until when the nodes remember it.
    pub remembered_delay: (Duration, Duration),
    pub now: Duration,
    /// When a fault last began or ended, or a command was given.
    pub disturbed_at: Duration,
    /// Whether anything has changed in this step.
    pub is_busy: bool,
    pub hosts: BTreeMap<NodeId, Host>,
    /// The first host cannot call the second.
    pub cuts: BTreeSet<(NodeId, NodeId)>,
    pub objects: Arc<Mutex<Objects>>,
    /// A backup of the store, with the roster and the catalog that it holds.
    pub backup: Option<(Objects, Arc<Roster>, Arc<Catalog>)>,
    /// The timelines that storage has: each with the newest generation that the safekeepers have
    /// promised, and when they did.
    pub timelines: BTreeMap<TimelineId, (Generation, Duration)>,
    pub wal: BTreeMap<TimelineId, Wal>,
    /// The timeline that cannot be recovered, because its manifest is damaged.
    pub damaged_pages: Option<TimelineId>,
    pub restore: Option<Restore>,
    /// The newest roster and catalog in the store.
    pub roster: Arc<Roster>,
    pub catalog: Option<Arc<Catalog>>,
    /// Reads them, and has read this many changes.
    pub reader: (RosterStore, CatalogStore, u64),
    pub ledger: Ledger,
    pub log: Vec<String>,
    pub violations: Vec<Violation>,
}

/// The error of a change that no longer fits the catalog.
pub fn outdated() -> ApiError {
    ApiError::conflict(ErrorCode::BranchChanged, "")
}

impl World {
    pub fn note(&mut self, event: impl std::fmt::Display) {
        self.is_busy = true;
        self.log.push(format!("{:7.1}  {event}", self.now.as_secs_f32()));
    }

    pub fn violate(&mut self, invariant: Invariant, details: String) {
        if self.violations.iter().all(|known| known.invariant != invariant) {
            self.note(format_args!("{invariant:?} is violated: {details}"));
            self.violations.push(Violation { invariant, details });
        }
    }

    pub fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    pub fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).unwrap_or_else(|| unreachable!("hosts are never forgotten"))
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.hosts.get(&id)?.node.as_ref()
    }

    pub fn node_mut(&mut self, id: NodeId) -> Option<&mut Node> {
        self.hosts.get_mut(&id)?.node.as_mut()
    }

    /// Whether a node believes that it is in control.
    pub fn is_in_control(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.view.is_in_control())
    }

    /// The hosts whose nodes run.
    pub fn running(&self) -> Vec<NodeId> {
        self.hosts.iter().filter(|(_, host)| host.node.is_some()).map(|(id, _)| *id).collect()
    }

    /// The clocks of a host.
    pub fn clocks(&self, id: NodeId) -> Now {
        let error = self.hosts[&id].clock_error;
        let elapsed = SignedDuration::from_millis(self.now.as_millis() as i64 + 1000 * error);
        let jump = if self.has(Flaw::ClockIsTrusted) { error.max(0).unsigned_abs() } else { 0 };
        Now {
            clock: Timestamp::constant(1_800_000_000, 0) + elapsed,
            uptime: self.now + Duration::from_secs(jump),
        }
    }

    /// Whether the node on `from` can call the one on `to`, which must know it.
    pub fn can_call(&self, from: NodeId, to: NodeId) -> bool {
        self.node(from).is_some()
            && self.node(to).is_some_and(|node| node.view.roster.node(from).is_some())
            && self.roster.node(to).is_some()
            && !self.cuts.contains(&(from, to))
    }

    /// Whether roles on these hosts can talk. A relay refuses a caller that it cannot call itself.
    pub fn is_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.can_call(one, other) && self.can_call(other, one)
    }

    pub fn hangs(&self, id: NodeId) -> bool {
        matches!(self.hosts[&id].disk, Disk::Hangs(_))
    }

    pub fn can_write(&self, id: NodeId) -> bool {
        matches!(self.hosts[&id].disk, Disk::Works | Disk::Slow(_))
    }

    /// The disk that a safekeeper has now.
    pub fn disk_of(&self, safekeeper: NodeId) -> Option<Member> {
        let host = self.hosts.get(&self.roster.node_of_safekeeper(safekeeper))?;
        Some(Member { node_id: safekeeper, incarnation: Incarnation([host.disks_lost; 16]) })
    }

    /// Whether a member still has its disk, can write to it, and is linked to `from`.
    pub fn member_works(&self, member: Member, from: NodeId) -> bool {
        let id = self.roster.node_of_safekeeper(member.node_id);
        self.disk_of(member.node_id) == Some(member)
            && self.can_write(id)
            && self.is_admitted(from, id)
    }

    /// Whether the roles on these hosts can talk, and accept each other's tokens.
    pub fn is_admitted(&self, one: NodeId, other: NodeId) -> bool {
        self.is_linked(one, other)
            && self.hosts[&one].has_retired_key == self.hosts[&other].has_retired_key
    }

    /// Whether every majority of the quorum has a member that is linked to `from`.
    pub fn meets_every_majority(&self, from: NodeId) -> bool {
        let is_away =
            |member: Member| !self.is_linked(from, self.roster.node_of_safekeeper(member.node_id));
        self.catalog.as_ref().is_some_and(|catalog| !catalog.quorum.has_majority(is_away))
    }

    pub fn has_quorum(&self, from: NodeId) -> bool {
        let works = |member| self.member_works(member, from);
        self.catalog.as_ref().is_some_and(|catalog| catalog.quorum.has_majority(works))
    }

    /// Whether the pageserver of a branch answers a node, on the host where that believes it to be.
    pub fn has_pages(&self, from: NodeId, branch: &Branch) -> bool {
        let Some(asked) = self.node(from).map(|node| node.view.pageserver_of(branch)) else {
            return false;
        };
        let has_all = |catalog: &Arc<Catalog>| {
            catalog.branches.lineage(branch).all(|one| self.owner_of(catalog, one).0 == asked)
        };
        self.has_pageserver(from, asked) && (!self.has_moves || self.catalog.iter().all(has_all))
    }

    /// The same for the pageserver with this number.
    pub fn has_pageserver(&self, from: NodeId, pageserver: PageserverId) -> bool {
        let owner = self.node(from).and_then(|node| node.view.node_of_pageserver(pageserver));
        let answers = |id| {
            let since = self.node(id).and_then(|node| node.pageservers.get(&pageserver));
            since.is_some_and(|since| *since <= self.now)
        };
        owner.is_some_and(|id| answers(id) && self.can_write(id) && self.is_linked(from, id))
    }

    /// Whether a branch uses the extension that some hosts may lack.
    pub fn uses_extension(branch: &Branch) -> bool {
        branch.branch_id.0 % 2 == 1
    }

    /// Whether an endpoint [runs](World::is_running), with the extension if it uses that.
    pub fn is_serving(&self, branch: &Branch, kind: EndpointKind) -> bool {
        // A sleeper's node does not find out which extensions it uses.
        let has_extension = |id| self.hosts[&id].has_extension || self.has_sleep;
        self.is_running(branch, kind)
            && (!World::uses_extension(branch)
                || branch.placement(kind).node_id.is_some_and(has_extension))
    }

    /// Whether clients of an endpoint get answers, and on a primary their commits.
    pub fn is_running(&self, branch: &Branch, kind: EndpointKind) -> bool {
        let Some(id) = branch.placement(kind).node_id else { return false };
        let compute =
            self.node(id).and_then(|node| node.computes.get(&kind.process_id(&branch.name)));
        let Some(compute) = compute.filter(|compute| compute.report.boot_id.is_some()) else {
            return false;
        };

        let promised = self.timelines.get(&branch.timeline_id).map(|(generation, _)| *generation);
        if compute.effect == Some(Effect::AwaitClient) {
            // Its next client finds out whether it can start.
            return self.can_write(id) && self.has_pages(id, branch);
        }
        let leads = promised == Some(compute.generation) && self.has_quorum(id);
        compute.state.seen().timeline_id == branch.timeline_id
            && (leads || kind.is_replica())
            && self.can_write(id)
            && self.has_pages(id, branch)
    }

    /// Brings [`World::roster`] and [`World::catalog`] up to date.
    pub fn read_store(&mut self) {
        let (rosters, catalogs, read) = &mut self.reader;
        let changes = self.objects.lock().changes;
        if std::mem::replace(read, changes) != changes {
            let unreadable = |error: &dyn std::fmt::Display| -> ! {
                panic!("the store cannot be read: {error}")
            };
            self.roster =
                finish(rosters.refresh_if_changed()).unwrap_or_else(|error| unreadable(&error));
            finish(catalogs.catch_up()).unwrap_or_else(|error| unreadable(&error));
            self.catalog = finish(catalogs.get()).ok();
        }
    }

    /// Changes the catalog as `varve safekeeper recover` does, and calls all nodes.
    pub fn decide_on_recovery(&mut self, change: impl Fn(&mut Catalog) + Sync) {
        let outcome = finish(self.reader.1.update(|catalog| {
            change(catalog);
            Ok(())
        }));
        assert!(outcome.is_ok(), "the reader's way to the store has no faults");
        self.ledger.epochs_allowed += 2;
        self.backup = None;
        self.disturbed_at = self.now;
        self.read_store();
        self.hosts
            .values_mut()
            .flat_map(|host| &mut host.node)
            .for_each(|node| node.must_read = true);
    }

    /// Changes the catalog through a node, for its executor or a command. `None` if that has
    /// failed.
    pub fn change_catalog<T: Send>(
        &mut self,
        id: NodeId,
        change: impl Fn(&mut Catalog) -> Result<T, ApiError> + Sync,
    ) -> Option<T> {
        let lowest_free_port = self.has(Flaw::LowestFreePort);
        let node = self.node_mut(id)?;
        let outcome = finish(node.catalog.update(|catalog| {
            catalog.port_last =
                catalog.port_last.map(|last| if lowest_free_port { 7599 } else { last });
            change(catalog)
        }));

        let has_failed = outcome.as_ref().is_err_and(|error| error.status.is_server_error());
        node.must_read |= has_failed;
        node.update_view();

        // A put whose outcome was open may count after another node's.
        let writer = Some(node.view.own().boot_id);
        if outcome.is_ok() || has_failed {
            let is_new = std::mem::replace(&mut self.ledger.last_writer, writer) != writer;
            self.ledger.epochs_allowed += u64::from(is_new) + 2 * u64::from(has_failed);
        }

        self.read_store();
        outcome.ok()
    }
}

impl Host {
    /// Copies the roster and the catalog that its node has seen.
    pub fn copy_to_disk(&mut self) {
        let Some(view) = self.node.as_ref().map(|node| &node.view) else { return };
        self.roster = Some(view.roster.clone());
        self.catalog = view.catalog.clone().or(self.catalog.take());
    }

    /// Ends its node, and deletes those copies.
    pub fn forget_cluster(&mut self) {
        (self.node, self.roster, self.catalog) = (None, None, None);
        self.marks.clear();
    }
}

impl Node {
    /// Puts the newest roster and catalog that it has read or written into its view.
    pub fn update_view(&mut self) {
        self.view.set_desired(
            self.roster.get(),
            finish(self.catalog.get()).ok().or_else(|| self.view.catalog.clone()),
        );
    }
}
