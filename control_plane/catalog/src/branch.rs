//! What the catalog knows of one branch. No IO.
//!
//! A branch is the user's name for a timeline; restoring it gives the name to another one. Its
//! endpoint is the compute that serves it; it may have read replicas besides.

pub mod preparation;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::{Generation, Lsn, NodeId, PgTimelineId, Term, TimelineId};
use values::Boundary;

use self::preparation::Preparation;
use crate::branch_name::{self, DEFAULT_PROJECT, MAIN};
use crate::endpoint_options::{EndpointOptions, Size};
use crate::error::CatalogError;
use crate::import::FormerImport;
use crate::roles::EndpointKind;

/// Marks the names of hidden branches. No name that a user can choose contains this character.
const HIDDEN: char = '~';

/// A branch's number, which stays when the branch is renamed or restored. Numbers are drawn from
/// the sequence of Postgres timeline ids, so none is used twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BranchId(pub u32);

/// What storage is known to have of a branch. Each step is recorded after it has been done, so a
/// crash in between repeats the step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// A restore is creating this timeline to replace another. Until the switch it counts as
    /// deleted.
    Draft,
    /// It is the `main` of a project that has not been used yet. Its first data is made on demand.
    Empty,
    /// Its timeline may be missing.
    Incomplete,
    /// The pageserver and a majority of the safekeepers have its timeline.
    #[default]
    Complete,
    /// It is deleted, and the pageserver keeps only what its descendants need.
    Reduced,
    /// It is deleted, and storage has nothing of it. Postgres's history files of its descendants
    /// still name it.
    Gone,
}

/// How a timeline stands after too few safekeepers could tell what was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum Recovery {
    /// A change of the quorum could not hand it over. People have to allow its recovery, which may
    /// lose commits.
    LeftBehind,
    /// It is recovered in the background, or as soon as it is needed.
    Due,
    /// It was recovered.
    Resumed {
        /// What had been committed after this was lost.
        #[schema(value_type = String)]
        lsn: Lsn,
    },
    /// It has replaced a timeline whose branch point was lost.
    BeganAgain,
}

/// A point in a timeline's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Position {
    /// The timeline.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
    /// A record boundary in its WAL.
    #[schema(value_type = String)]
    pub lsn: Lsn,
}

/// How much history the pageserver keeps of one timeline. `retention.rs` computes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// In seconds; absent for the cluster's retention period.
    pub seconds: Option<u64>,
}

impl Retention {
    /// The retention period in seconds, given that the cluster's is `cluster_seconds`.
    pub fn length(self, cluster_seconds: u64) -> u64 {
        self.seconds.unwrap_or(cluster_seconds)
    }
}

/// Whether an endpoint should run, and on which node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The endpoint was started and has not been stopped since.
    pub should_run: bool,
    /// The node that runs the endpoint; absent while it moves between nodes, and while it is
    /// stopped.
    pub node_id: Option<NodeId>,
    /// The version of the catalog that decided this placement. It distinguishes successive
    /// placements on the same node.
    pub placed_at: u64,
    /// The generation with which a primary starts for as long as this placement lasts (hazard
    /// H-V3). Earlier versions drop this field; the node then takes a generation itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    /// While the endpoint has no node: the one that it had last. Earlier versions drop this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_node_id: Option<NodeId>,
    /// It was stopped on purpose, so no client starts it. Earlier versions drop this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped: bool,
    /// It is stopped, and `/api/v2` says that the branch has no such endpoint. Earlier versions
    /// drop this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_removed: bool,
    /// If the endpoint may sleep, its node starts it only when a client comes. The catalog does not
    /// learn of later wakes and sleeps.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub begins_asleep: bool,
    /// Varve has started it for its own work, and stops it afterwards unless a client or a command
    /// asks for it first. Earlier versions drop this field, and it then goes on running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_temporary: bool,
}

impl Placement {
    fn is_unset(&self) -> bool {
        *self == Placement::default()
    }
}

/// A read replica after the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FurtherReplica {
    placement: Placement,
    port: u16,
}

/// For how many days, weeks and months the first snapshot is kept. They count in UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Schedule {
    /// Days.
    pub daily: u16,
    /// Weeks, which begin on Monday.
    pub weekly: u16,
    /// Months.
    pub monthly: u16,
}

impl Schedule {
    /// Whether it makes no snapshots.
    pub fn is_empty(&self) -> bool {
        *self == Schedule::default()
    }
}

/// A password that Varve has generated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password {
    /// What Postgres keeps of it (SCRAM-SHA-256).
    pub verifier: String,
    /// The password, encrypted with a key that only nodes have; absent if they have lost that key.
    pub encrypted: Option<String>,
}

/// One branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Branch {
    /// The user's name for it. Inside Varve, that of a further project's branch is `PROJECT:NAME`.
    pub name: String,
    /// The timeline that it names: its WAL history with its pages.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
    /// Postgres's own number of that timeline, unique in the project.
    #[schema(value_type = u32)]
    pub pg_timeline_id: PgTimelineId,
    /// Where its timeline leaves another one: its parent's, or after a restore its own earlier one.
    /// Absent for the first timeline of a project, or of a refresh.
    pub ancestor: Option<Position>,
    /// Where its own WAL begins.
    #[schema(value_type = String)]
    pub start_lsn: Lsn,
    /// Start of the record that ends at `start_lsn`.
    #[schema(value_type = String)]
    pub prev_record_lsn: Lsn,
    /// When it was made.
    #[schema(value_type = String)]
    pub created_at: Timestamp,
    /// Created for a temporary view of the past, and deleted once it is no longer in use.
    pub ephemeral: bool,
    /// Rises each time its endpoint is started on request, or moves (hazard H-D26).
    #[schema(value_type = u32)]
    pub generation: Generation,
    /// Every term up to this one may have had a leader before the quorum last changed. Members
    /// learn that with the quorum (hazard H-D16).
    #[serde(default)]
    #[schema(value_type = u64)]
    pub quorum_term: Term,
    /// Port of its Postgres on this machine, or on every node; 0 until its first start.
    pub port: u16,
    /// Port of its read replica's Postgres; 0 until the replica's first start.
    #[serde(default)]
    pub replica_port: u16,
    /// Deleted for users. It stays in the catalog until its data and all its descendants are gone.
    pub deleting: bool,
    /// Its number, which stays when it is renamed or restored.
    #[serde(default)]
    #[schema(value_type = u32)]
    pub branch_id: BranchId,
    /// The number of the branch that it was made from.
    #[serde(default)]
    #[schema(value_type = Option<u32>)]
    pub parent_id: Option<BranchId>,
    /// The numbers of branches that had its timeline until they were restored or reset: their past
    /// may lie in it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<u32>)]
    pub former_ids: Vec<BranchId>,
    /// What storage is known to have of it.
    #[serde(default)]
    pub stage: Stage,
    /// Present if its quorum was ever lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// How far back its history reaches, in seconds; absent if as far as its project's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_seconds: Option<u64>,
    /// The retention period of its project; absent in the first, whose period is the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub project_history_seconds: Option<u64>,
    /// The pageserver may not know `history_seconds` yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub history_pending: bool,
    /// What the pageserver keeps of its timeline, where `history_seconds` does not tell: see
    /// [`Branch::known_retention`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore, value_type = Object)]
    pub retention: Option<Retention>,
    /// When the branch is deleted automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub expires_at: Option<Timestamp>,
    /// How far away its expiry was when `/api/v2` set that. A reset there begins this time anew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub ttl_seconds: Option<u64>,
    /// An ephemeral branch is deleted when its client has not renewed it for this number of
    /// seconds. Absent if the client has never renewed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_seconds: Option<u64>,
    /// Where its Postgres runs.
    #[serde(default, skip_serializing_if = "Placement::is_unset")]
    #[schema(ignore, value_type = Object)]
    pub placement: Placement,
    /// Where its read replica runs.
    #[serde(default, skip_serializing_if = "Placement::is_unset")]
    #[schema(ignore, value_type = Object)]
    pub replica_placement: Placement,
    /// Its read replicas from number 2 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(ignore, value_type = Object)]
    pub further_replicas: Vec<FurtherReplica>,
    /// The size of those of its endpoints that have none of their own.
    #[serde(default, skip_serializing_if = "Size::is_empty")]
    pub size: Size,
    /// Where its endpoints differ from it, by their numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(ignore, value_type = Object)]
    pub endpoint_options: Vec<EndpointOptions>,
    /// Its read replica is a standby: a primary that starts on the replica's machine takes over the
    /// replica's pages.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_standby: bool,
    /// What its first start has to do.
    #[serde(flatten)]
    pub preparation: Preparation,
    /// It cannot be deleted or reset, and a restore must keep its present state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// The password of its owner; absent if that is the cluster's first password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore, value_type = Object)]
    pub password: Option<Password>,
    /// The verifier of its owner's newest known password, if that has replaced `password`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub owner_verifier: Option<String>,
    /// It, or a branch that it came from, was given passwords of its own. Its past has others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_own_passwords: bool,
    /// Postgres's settings for its endpoints, where they differ from its project's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// Its endpoints sleep after this time without work; never if it is 0, and as its project says
    /// if it is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep_after_seconds: Option<u64>,
    /// The name of the API key for own branches with which it was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    /// The time of its branch point, if that was given as a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub branched_at: Option<Timestamp>,
    /// When it was last restored or reset. Earlier versions did not note that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub restored_at: Option<Timestamp>,
    /// What the client that made it through `/api/v2` has noted about it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Its timeline has the WAL of a server elsewhere, so it cannot be written.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_followed: bool,
    /// Its Postgres may connect to other servers, although its project was imported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_connect_out: bool,
    /// Present on the first timeline of a copy that a refresh has replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore, value_type = Object)]
    pub former_import: Option<FormerImport>,
    /// How many snapshots Varve makes and keeps of it.
    #[serde(default, skip_serializing_if = "Schedule::is_empty")]
    pub snapshot_schedule: Schedule,
    /// It is a snapshot that such a schedule has made, and will delete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(ignore)]
    pub is_scheduled: bool,
    /// Fields that only a newer program knows (hazard H-N18).
    #[serde(flatten, deserialize_with = "preparation::other_fields")]
    #[schema(ignore, value_type = Object)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

/// The item at `index`, which is added if it is missing.
fn grown_to<T: Default>(items: &mut Vec<T>, index: usize) -> &mut T {
    items.resize_with(items.len().max(index + 1), T::default);
    &mut items[index]
}

impl Branch {
    /// A branch without a parent, whose endpoints were never started. Its own WAL begins at
    /// `start`.
    pub fn new(
        name: String,
        timeline_id: TimelineId,
        pg_timeline_id: PgTimelineId,
        start: Boundary,
        created_at: Timestamp,
    ) -> Branch {
        Branch {
            name,
            timeline_id,
            pg_timeline_id,
            ancestor: None,
            start_lsn: start.lsn,
            prev_record_lsn: start.prev_record_lsn,
            created_at,
            ephemeral: false,
            generation: Generation(0),
            quorum_term: Term(0),
            port: 0,
            replica_port: 0,
            deleting: false,
            branch_id: BranchId(pg_timeline_id.0),
            parent_id: None,
            former_ids: vec![],
            stage: Stage::Complete,
            recovery: None,
            history_seconds: None,
            project_history_seconds: None,
            history_pending: false,
            retention: None,
            expires_at: None,
            lease_seconds: None,
            placement: Placement::default(),
            replica_placement: Placement::default(),
            further_replicas: vec![],
            size: Size::default(),
            endpoint_options: vec![],
            ttl_seconds: None,
            has_standby: false,
            preparation: Preparation::default(),
            protected: false,
            password: None,
            owner_verifier: None,
            has_own_passwords: false,
            settings: BTreeMap::new(),
            sleep_after_seconds: None,
            created_by: None,
            branched_at: None,
            restored_at: None,
            annotations: BTreeMap::new(),
            is_followed: false,
            may_connect_out: false,
            former_import: None,
            snapshot_schedule: Schedule::default(),
            is_scheduled: false,
            unknown: serde_json::Map::new(),
        }
    }

    /// The name of its project.
    pub fn project(&self) -> &str {
        branch_name::project(&self.name)
    }

    /// Its name within its project.
    pub fn short_name(&self) -> &str {
        branch_name::short(&self.name)
    }

    /// Whether it is a [snapshot](crate::snapshot).
    pub fn is_snapshot(&self) -> bool {
        self.short_name().starts_with(branch_name::SNAPSHOT_SIGN)
    }

    /// Where its own WAL begins.
    pub fn start(&self) -> Boundary {
        Boundary { lsn: self.start_lsn, prev_record_lsn: self.prev_record_lsn }
    }

    /// Whether the catalog's quorum may lack some of its commits.
    pub fn awaits_recovery(&self) -> bool {
        matches!(self.recovery, Some(Recovery::LeftBehind | Recovery::Due))
    }

    /// Whether its endpoints get ports. Only those of the first project do.
    pub fn has_ports(&self) -> bool {
        self.project() == DEFAULT_PROJECT
    }

    /// Fails if it is its project's `main`, which cannot go by itself.
    pub fn check_not_main(&self) -> Result<(), CatalogError> {
        match (self.project(), self.short_name()) {
            (DEFAULT_PROJECT, MAIN) => Err(CatalogError::MainStays),
            (project, MAIN) => Err(CatalogError::ProjectMainStays(project.into())),
            _ => Ok(()),
        }
    }

    /// Whether this very branch was made without the rows of its parent.
    pub fn is_schema_only(&self) -> bool {
        self.preparation.emptying.schema_only == Some(self.branch_id)
    }

    /// Fails if it [is followed](Branch::is_followed).
    pub fn check_not_followed(&self) -> Result<(), CatalogError> {
        if self.is_followed { Err(CatalogError::Followed(self.project().into())) } else { Ok(()) }
    }

    /// Fails if it is protected.
    pub fn check_unprotected(&self) -> Result<(), CatalogError> {
        if self.protected { Err(CatalogError::Protected(self.name.clone())) } else { Ok(()) }
    }

    /// The verifier that its owner gets when its passwords are replaced.
    pub fn newest_verifier(&self) -> Option<&String> {
        self.owner_verifier.as_ref().or(self.password.as_ref().map(|first| &first.verifier))
    }

    /// Its primary, and all replicas that may ever have run.
    pub fn endpoints(&self) -> impl DoubleEndedIterator<Item = EndpointKind> + use<> {
        EndpointKind::up_to(self.further_replicas.len() as u8 + 1)
    }

    /// A branch has its primary until that is removed, and a replica from its first start on.
    pub fn has_endpoint(&self, kind: EndpointKind) -> bool {
        let placement = self.placement(kind);
        let has_run = placement.node_id.or(placement.last_node_id).is_some();
        !placement.is_removed && (kind == EndpointKind::Primary || has_run)
    }

    /// The replicas that run, or that a client would start.
    pub fn open_replicas(&self) -> impl Iterator<Item = EndpointKind> {
        let is_open = |kind: &EndpointKind| {
            self.placement(*kind).should_run || self.is_startable_by_clients(*kind)
        };
        self.endpoints().skip(1).filter(is_open)
    }

    /// Whether an endpoint is its standby.
    pub fn is_standby(&self, kind: EndpointKind) -> bool {
        self.has_standby && kind == EndpointKind::FIRST_REPLICA
    }

    fn further_replica(&self, number: u8) -> FurtherReplica {
        self.further_replicas.get(usize::from(number) - 2).copied().unwrap_or_default()
    }

    fn further_replica_mut(&mut self, number: u8) -> &mut FurtherReplica {
        grown_to(&mut self.further_replicas, usize::from(number) - 2)
    }

    /// Where an endpoint differs from the branch.
    pub fn options(&self, kind: EndpointKind) -> &EndpointOptions {
        static NONE: LazyLock<EndpointOptions> = LazyLock::new(EndpointOptions::default);
        self.endpoint_options.get(usize::from(kind.number())).unwrap_or(&NONE)
    }

    /// Sets what [`Branch::options`] returns.
    pub fn set_options(&mut self, kind: EndpointKind, options: EndpointOptions) {
        if options != *self.options(kind) {
            *grown_to(&mut self.endpoint_options, kind.number().into()) = options;
        }
    }

    /// Gives each endpoint the branch's time to sleep as its own, so that one can drop it.
    pub fn hand_sleep_to_endpoints(&mut self) {
        for kind in self.endpoints() {
            let sleep_after_seconds = self.own_sleep_seconds(kind);
            self.set_options(
                kind,
                EndpointOptions { sleep_after_seconds, ..self.options(kind).clone() },
            );
        }
        self.sleep_after_seconds = None;
    }

    /// After how long an endpoint sleeps, unless its project decides that; never if it is 0.
    pub fn own_sleep_seconds(&self, kind: EndpointKind) -> Option<u64> {
        self.options(kind).sleep_after_seconds.or(self.sleep_after_seconds)
    }

    /// The port that an endpoint keeps from its first start on; 0 before that.
    pub fn port_of(&self, kind: EndpointKind) -> u16 {
        match kind {
            EndpointKind::Primary => self.port,
            EndpointKind::FIRST_REPLICA => self.replica_port,
            EndpointKind::Replica(number) => self.further_replica(number).port,
        }
    }

    /// See [`Branch::port_of`].
    pub fn set_port_of(&mut self, kind: EndpointKind, port: u16) {
        match kind {
            EndpointKind::Primary => self.port = port,
            EndpointKind::FIRST_REPLICA => self.replica_port = port,
            EndpointKind::Replica(number) => self.further_replica_mut(number).port = port,
        }
    }

    /// Where an endpoint runs.
    pub fn placement(&self, kind: EndpointKind) -> Placement {
        match kind {
            EndpointKind::Primary => self.placement,
            EndpointKind::FIRST_REPLICA => self.replica_placement,
            EndpointKind::Replica(number) => self.further_replica(number).placement,
        }
    }

    /// Whether a client of the proxy may start an endpoint that is not to run. A branch gets its
    /// replica only by a command.
    pub fn is_startable_by_clients(&self, kind: EndpointKind) -> bool {
        let Placement { is_stopped, last_node_id, .. } = self.placement(kind);
        !is_stopped && (kind == EndpointKind::Primary || last_node_id.is_some())
    }

    /// See [`Branch::placement`].
    pub fn set_placement(&mut self, kind: EndpointKind, placement: Placement) {
        match kind {
            EndpointKind::Primary => self.placement = placement,
            EndpointKind::FIRST_REPLICA => self.replica_placement = placement,
            EndpointKind::Replica(number) => self.further_replica_mut(number).placement = placement,
        }
    }

    /// Takes the generation after its own and after `seen`, for a start of its primary or a fence.
    pub fn take_generation(&mut self, seen: Generation) -> Generation {
        let is_first = self.generation == Generation(0);
        if is_first && self.ancestor.is_some() && !self.is_followed {
            self.preparation.begin();
        }
        self.generation = Generation(self.generation.max(seen).0.saturating_add(1));
        self.generation
    }

    /// Whether a restore or reset has given it its timeline.
    pub fn was_switched(&self) -> bool {
        self.ancestor.is_some() && self.branch_id.0 != self.pg_timeline_id.0
    }

    /// Whether a restore made this timeline out of `ancestor`'s own past, so that both are the past
    /// of one branch.
    ///
    /// Restores and `--keep-as` hand `parent_id` on unchanged. All other timelines in a lineage
    /// belong to the parent or to its ancestors, which have other parents.
    pub fn continues(&self, ancestor: &Branch) -> bool {
        self.parent_id == ancestor.parent_id
    }

    /// Its retention period in seconds, or its project's; absent if that is the cluster's.
    pub fn period(&self) -> Option<u64> {
        self.history_seconds.or(self.project_history_seconds)
    }

    /// The retention that the pageserver has for its timeline; `None` if that is not known.
    pub fn known_retention(&self) -> Option<Retention> {
        if self.history_pending { None } else { self.retention.or(self.implied_retention()) }
    }

    /// Records the value that [`Branch::known_retention`] will return.
    pub fn note_retention(&mut self, known: Option<Retention>) {
        self.history_pending = known.is_none();
        self.retention = if known == self.implied_retention() { None } else { known };
    }

    /// The retention of a timeline for which none is recorded. Earlier versions recorded none, and
    /// gave other values to timelines kept after a restore, so theirs is unknown.
    fn implied_retention(&self) -> Option<Retention> {
        if self.former_ids.is_empty() { Some(Retention { seconds: self.period() }) } else { None }
    }

    /// Sets the branch's retention period. This does not inform the pageserver.
    pub fn set_history(&mut self, seconds: Option<u64>) {
        let known = self.known_retention();
        self.history_seconds = seconds;
        self.note_retention(known);
    }

    /// A replica begins at a checkpoint of its own timeline. A new or restored branch lacks one
    /// until its primary has run, and a recovery may have lost the last one.
    pub fn lacks_checkpoint(&self) -> bool {
        let next = Generation(self.generation.0.saturating_add(1));
        let has_not_run_since = self.quorum_term >= Term::before(next) && !self.is_followed;
        self.has_never_run() || (self.recovery.is_some() && has_not_run_since)
    }

    fn has_never_run(&self) -> bool {
        self.ancestor.is_some() && self.generation == Generation(0) && !self.is_followed
    }

    /// Whether its primary has not completed the start that writes that checkpoint, and either
    /// should run or has secrets to remove.
    pub fn is_in_first_start(&self) -> bool {
        self.preparation.is_under_way()
            && (self.placement.should_run || self.preparation.has_steps())
    }

    /// Deletes it for users, and frees its name. No endpoint of it may be left.
    pub fn hide(&mut self) {
        self.deleting = true;
        self.name = format!("{}{HIDDEN}{}", self.name_for_users(), self.timeline_id);
    }

    /// Whether it is gone for users, and only its data is left: see [`Branch::hide`].
    pub fn is_hidden(&self) -> bool {
        self.name.contains(HIDDEN)
    }

    /// The name that it had for users. It differs from [`Branch::name`] if the branch [is
    /// hidden](Branch::is_hidden).
    pub fn name_for_users(&self) -> &str {
        self.name.split(HIDDEN).next().unwrap_or_default()
    }
}
