//! What a plan consists of. The changes of the catalog and the roster are applied by the pure
//! functions here, so that production and simulation make the same ones.

use catalog::branch::BranchId;
use catalog::operation::Event;
use catalog::placement::SeenEndpoint;
use catalog::project::Move;
use catalog::project_moves::Destination;
use catalog::roster::{NodeState, Roster};
use catalog::{Catalog, CatalogError};
use consensus::{Configuration, Member};
use jiff::Timestamp;
use types::{Generation, Lsn, NodeId, PageserverId, TimelineId};

/// What is to be done now, and what has to wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// They do not depend on each other, and may run at the same time.
    pub actions: Vec<Planned>,
    /// What should be done and cannot be.
    pub obstacles: Vec<Obstacle>,
}

/// An action with its explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// What the executor does.
    pub action: Action,
    /// The process, branch or node that it concerns; empty for the whole cluster.
    pub subject: String,
    /// The same for people: "move endpoint-main from db1 to db2".
    pub what: String,
    /// Why: "a majority cannot reach db1".
    pub why: String,
}

/// Something that should be done and cannot be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacle {
    /// What kind of thing is in the way.
    pub kind: ObstacleKind,
    /// As in [`Planned`].
    pub subject: String,
    /// As in [`Planned`].
    pub what: String,
    /// What is in the way, and what people can do about it.
    pub why_not: String,
}

/// What is in the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObstacleKind {
    /// Only time has to pass.
    Delay,
    /// No node can take the work.
    NoNode,
    /// The quorum that should be cannot be reached without stopping commits.
    Quorum,
    /// A branch has expired by a clock that may be wrong.
    Grace,
}

/// One thing to do. Each action is safe at any time, twice, and on two nodes at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// All of these that are due share one put.
    Catalog(CatalogChange),
    /// One put.
    Roster(RosterChange),
    /// Calls of the safekeepers and the pageserver.
    Storage(StorageWork),
}

/// A change that needs nothing but the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogChange {
    /// See [`Catalog::place`].
    Place(SeenEndpoint, NodeId, Generation, Start),
    /// Stops an endpoint cleanly, so that a later plan can place it elsewhere.
    Release(SeenEndpoint),
    /// Lets an endpoint stay stopped.
    Stop(SeenEndpoint),
    /// Takes an endpoint from its node until a client or a command starts it.
    LetRest(SeenEndpoint),
    /// See [`Catalog::confirm_first_start`].
    ConfirmFirstStart(SeenEndpoint, Option<Lsn>),
    /// Goes from this quorum to a joint one with these successors.
    BeginQuorumChange(Configuration, Vec<Member>),
    /// Goes from this joint quorum back to its old members.
    AbortQuorumChange(Configuration),
    /// See [`Catalog::step_operation`].
    Operation(String, Event, Timestamp),
    /// See [`Catalog::begin_due_refresh`].
    BeginRefresh(String, Timestamp, Timestamp),
    /// Begins to move this project to a pageserver that it has to itself.
    GiveOwnPageserver(String),
}

/// When the compute of a new placement starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// At once.
    Now,
    /// The endpoint goes on sleeping.
    ForNextClient,
}

/// A change that needs nothing but the roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RosterChange {
    /// Gives a pageserver to another node, or takes it away for a clean stop.
    MovePageserver {
        /// Which one.
        id: PageserverId,
        /// The node that had it.
        from: Option<NodeId>,
        /// The node that gets it.
        to: Option<NodeId>,
    },
    /// Takes a node that has left off the roster. From then on no node accepts its keys.
    Forget(NodeId),
    /// Notes that pageservers and endpoints are spread evenly.
    EndRebalancing,
}

/// Work of several steps, each of which can be repeated after a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorageWork {
    /// Makes the first branch, with a quorum of these members.
    Bootstrap(Vec<Member>),
    /// Lets the successors of the joint quorum go on alone, once they have all WAL.
    FinishQuorumChange,
    /// Runs the primary of this timeline until it has brought the successors that WAL.
    ElectLeader(TimelineId),
    /// Gives safekeepers the branches and the quorum that they have missed.
    Repair,
    /// The same, for single branches that were made while a safekeeper did not answer.
    FillGaps,
    /// Deposes a primary whose node does not learn that it is to stop.
    Fence(SeenEndpoint),
    /// Runs the primary of this branch for a moment, so that its replica has a checkpoint.
    WriteCheckpoint(String),
    /// The next step of creating, recovering or deleting a branch.
    Branch(TimelineId, Step),
    /// Deletes a branch whose time is over.
    Expire(BranchId),
    /// Deletes the temporary project of a refresh that has failed, with its slot on the source.
    DeleteCopy(String),
    /// Has the timelines of this project handed over, and ends its move.
    MoveProject(String, Move),
    /// Tells the pageserver how much history each timeline needs.
    SetRetention,
    /// Deletes the WAL of a deleted parent whose pages its children have now.
    DeleteDroppedParent(TimelineId),
    /// Lets safekeepers and the object store forget timelines that were deleted long ago.
    RemoveTombstones,
}

/// The next thing to do about one branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Take a draft away from its restore, which has failed or died.
    GiveUp,
    /// Remove the endpoints of a deleted branch, and free its name.
    FreeName,
    /// Delete its timeline everywhere, and forget it.
    Delete,
    /// Give the quorum what is left of its WAL.
    Recover,
    /// Make its timeline where that is missing.
    Complete,
    /// Tell the pageserver to keep only what its children need.
    Reduce,
    /// Let one entry of the catalog stand for this timeline and its ancestor, which are both gone.
    MergeGone,
}

impl Plan {
    pub(crate) fn act(
        &mut self,
        action: Action,
        subject: &str,
        what: String,
        why: impl Into<String>,
    ) {
        self.actions.push(Planned { action, subject: subject.into(), what, why: why.into() });
    }

    pub(crate) fn wait(
        &mut self,
        kind: ObstacleKind,
        subject: &str,
        what: String,
        why_not: String,
    ) {
        self.obstacles.push(Obstacle { kind, subject: subject.into(), what, why_not });
    }
}

impl CatalogChange {
    /// Makes the change, unless the catalog is no longer as the planner saw it. Returns whether it
    /// was made.
    pub fn apply(&self, catalog: &mut Catalog) -> Result<bool, CatalogError> {
        let outcome = match self {
            CatalogChange::Place(seen, node_id, generation, start) => {
                let placed = catalog.place(seen, *node_id, *generation);
                if placed.is_ok() && *start == Start::ForNextClient {
                    catalog.let_begin_asleep(seen);
                }
                placed.map(drop)
            }
            CatalogChange::Release(seen) => catalog.release(seen, true).map(drop),
            CatalogChange::Stop(seen) => catalog.stop_on_purpose(seen),
            CatalogChange::LetRest(seen) => catalog.release(seen, false).map(drop),
            CatalogChange::ConfirmFirstStart(seen, lsn) => catalog.confirm_first_start(seen, *lsn),
            CatalogChange::Operation(id, event, now) => {
                return Ok(catalog.step_operation(id, event.clone(), *now));
            }
            CatalogChange::BeginRefresh(project, due, now) => {
                return Ok(catalog.begin_due_refresh(project, *due, *now));
            }
            CatalogChange::GiveOwnPageserver(project) => {
                return Ok(catalog.begin_move(project, Destination::Alone).is_ok());
            }
            CatalogChange::BeginQuorumChange(seen, successors) => {
                let is_same = catalog.quorum == *seen;
                return Ok(is_same && catalog.begin_quorum_change(successors.clone()).is_ok());
            }
            CatalogChange::AbortQuorumChange(seen) => {
                let is_same = catalog.quorum == *seen;
                if is_same {
                    catalog.abort_quorum_change();
                }
                return Ok(is_same);
            }
        };

        match outcome {
            Err(
                CatalogError::Changed(_)
                | CatalogError::RecoveryInterrupted
                | CatalogError::Recovering(_)
                | CatalogError::LeftBehind(_),
            ) => Ok(false),
            outcome => outcome.map(|()| true),
        }
    }
}

impl RosterChange {
    /// Makes the change, unless the roster is no longer as the planner saw it.
    pub fn apply(&self, roster: &mut Roster) {
        match *self {
            RosterChange::MovePageserver { id, from, to } => {
                let has_target = to.is_none_or(|node_id| roster.node(node_id).is_some());
                if roster.node_of_pageserver(id) == from && has_target {
                    roster.place_pageserver(id, to);
                }
            }
            RosterChange::Forget(id) => {
                if roster.pageservers_on(id).next().is_none() {
                    roster
                        .nodes
                        .retain(|node| node.node_id != id || node.state != NodeState::Leaving);
                }
            }
            RosterChange::EndRebalancing => roster.is_rebalancing = false,
        }
    }
}
