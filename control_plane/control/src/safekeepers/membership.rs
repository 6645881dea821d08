//! Changes of the WAL quorum's members (`docs/internals/rfcs/0002-membership.md`).
//!
//! The catalog decides: first a joint quorum, then, once every branch can do without the old
//! members, the settled one. A crash at any point is harmless: the planner goes on from the
//! catalog.
//!
//! Branches are made, restored and deleted meanwhile. The put that settles the quorum is refused if
//! the catalog has a timeline that was not handed over, and the change goes round again for those
//! (hazard H-V8).
//!
//! A timeline whose damaged copies rule out a handover is left behind, so that it holds up no other
//! (hazard H-D91). The put that settles the quorum also notes that. After a crash before it, the
//! timeline is examined again. After it, no member is told the timeline's new quorum, so no compute
//! is elected from a log that may lack commits.
//!
//! A safekeeper that was removed, or not admitted yet, is noted as disposable on this machine, and
//! is deleted. Any other that the catalog does not know stays, and is a problem: the catalog may be
//! an old one, from a restored object store, and the newest WAL be on that safekeeper.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::Catalog;
use catalog::branch::{Branch, Stage};
use catalog::roles::{EndpointKind, safekeeper_id};
use consensus::{Configuration, Member, NotYet, Report, check_handover};
use futures::future::join_all;
use node::directory::cluster::new_nodes;
use node::peers::founding;
use node::shared::blocking::{self, internal};
use node::shared::state::SharedState;
use node::shared::storage::SafekeeperReport;
use node::supervisor::storage_roles::{self, StorageRole};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};
use types::{Incarnation, NodeId, Term, TimelineId};
use wire::answers::until_enough;
use wire::http::{ApiError, ErrorCode};
use wire::nodes::Node;
use wire::pageserver::Applied;
use wire::problems::ProblemCode;
use wire::safekeeper::TimelineState;

use crate::endpoints;
use crate::safekeepers::damage::Damage;

/// Longest that one branch may take until its new members have its WAL.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval between checks of the new members' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Only a leader can settle where some logs end. If there is none after this time, the branch's
/// compute is started for that.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a timeline with damaged copies waits for the members that leave, before it is left
/// behind.
const DAMAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// A removed safekeeper holds nothing that is needed: if it does not end by itself in this time, it
/// is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Fewer members do not survive the loss of one.
pub const MEMBERS_MIN: usize = 3;
/// Branches that are changed at the same time.
const PARALLEL: usize = 16;
/// After this many rounds, branches are being made faster than a change can end. It then keeps new
/// ones out for its last round, unless that round takes longer than [`LOCK_TIMEOUT`].
const FREE_ROUNDS: usize = 3;
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// How a timeline comes out of a change of the quorum.
#[derive(Clone, Copy)]
enum Handover {
    /// It can do without the old members. The settled quorum must come with this term.
    Done(Term),
    /// It waits for a recovery.
    LeftBehind,
}

/// Whether a safekeeper counts in the quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SafekeeperState {
    /// It answers, with the disk that the quorum knows.
    Member,
    /// It answers, with another disk.
    #[serde(rename = "stranger")]
    NotAdmitted,
    /// It does not answer.
    Unreachable,
}

/// One safekeeper and its part in the quorum.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Safekeeper {
    /// Its number.
    #[schema(value_type = u32)]
    pub node_id: NodeId,
    /// The disk that it has; absent if it does not answer.
    #[schema(value_type = Option<String>)]
    pub incarnation: Option<Incarnation>,
    /// `member`, `stranger` (its disk is not the one that was admitted) or `unreachable`.
    #[schema(value_type = String)]
    pub state: SafekeeperState,
}

/// All safekeepers.
pub async fn list(state: &SharedState) -> Result<Vec<Safekeeper>, ApiError> {
    let catalog = state.catalog.get().await?;
    let all = state.storage.safekeepers().into_iter().map(async |safekeeper| {
        let node_id = safekeeper.node.node_id;
        let incarnation = safekeeper.status().await.ok().map(|status| status.incarnation);
        let standing = match incarnation {
            None => SafekeeperState::Unreachable,
            Some(incarnation) if catalog.quorum.contains(Member { node_id, incarnation }) => {
                SafekeeperState::Member
            }
            Some(_) => SafekeeperState::NotAdmitted,
        };
        Safekeeper { node_id, incarnation, state: standing }
    });
    Ok(join_all(all).await)
}

/// Admits the disk that a safekeeper has now in place of the one that it lost. Branches can be
/// written all the time.
pub async fn replace(state: &SharedState, node_id: NodeId) -> Result<Vec<Safekeeper>, ApiError> {
    let _changing = state.locks.quorum().await;
    complete_change(state).await?;

    let new = state.storage.safekeeper(node_id)?.member().await?;
    change_members(state, |members| {
        if members.contains(&new) {
            let message = format!(
                "safekeeper {node_id} still has the disk that the quorum knows: there is nothing \
                 to replace"
            );
            return Err(ApiError::conflict(ErrorCode::SafekeeperIsMember, message));
        }
        members.retain(|member| member.node_id != node_id);
        members.push(new);
        Ok(())
    })
    .await
}

/// Starts one more safekeeper on this machine and admits it. Branches can be written all the time.
pub async fn add(state: &SharedState) -> Result<Vec<Safekeeper>, ApiError> {
    check_has_several(state)?;
    if state.node.roster.get().nodes.len() > 1 {
        let message = "other hosts have joined this cluster: 'varve node add' adds a safekeeper";
        return Err(ApiError::conflict(ErrorCode::ClusterHasNodes, message));
    }

    let _changing = state.locks.quorum().await;
    complete_change(state).await?;

    let mut nodes = state.cluster.safekeepers.all();
    let highest = nodes.iter().map(|node| node.node_id.0).max().unwrap_or_default();
    let node_id = NodeId(highest.max(state.node.roster.get().node_id_last.0) + 1);
    let new = new_nodes([node_id.0].into_iter()).map_err(internal)?;
    nodes.extend(new.clone());

    let id = safekeeper_id(node_id);
    state.processes.set_disposable(&id, true).map_err(internal)?;
    state.cluster.set_safekeepers(&nodes).map_err(internal)?;
    founding::register(&state.cluster, &state.node).await.map_err(internal)?;
    let new: Vec<StorageRole> = new.into_iter().map(StorageRole::Safekeeper).collect();
    storage_roles::start_all(state, &new).await?;

    let member = state.storage.safekeeper(node_id)?.member().await?;
    state.processes.set_disposable(&id, false).map_err(internal)?;
    change_members(state, |members| {
        members.push(member);
        Ok(())
    })
    .await
}

/// Goes on without a safekeeper, dead or alive, and deletes what it has. Branches can be written
/// all the time.
pub async fn remove(state: &SharedState, node_id: NodeId) -> Result<Vec<Safekeeper>, ApiError> {
    check_has_several(state)?;
    let _changing = state.locks.quorum().await;
    complete_change(state).await?;
    state.storage.safekeeper(node_id)?;
    if state.own_safekeepers().iter().all(|own| own.node_id != node_id) {
        let message = format!(
            "safekeeper {node_id} is on another host: 'varve node remove' takes it out of the \
             quorum"
        );
        return Err(ApiError::conflict(ErrorCode::ClusterHasNodes, message));
    }

    let catalog = state.catalog.get().await?;
    let quorum = catalog.quorum.clone();
    // It may have the best copy of a branch that waits for a recovery.
    if state
        .storage
        .answering_members()
        .await
        .iter()
        .any(|disk| disk.node_id == node_id && quorum.contains(*disk))
    {
        catalog
            .branches_left_behind()
            .try_for_each(|branch| catalog.check_no_recovery_due(branch))?;
    }

    if !has_node(&quorum, node_id) {
        // The catalog does not know this safekeeper: by removing it, the user has decided that
        // nothing there is needed.
        state.processes.set_disposable(&safekeeper_id(node_id), true).map_err(internal)?;
        delete_disposable(state, &quorum).await?;
        return list(state).await;
    }

    change_members(state, |members| {
        members.retain(|member| member.node_id != node_id);
        if members.len() < MEMBERS_MIN {
            let message = format!(
                "without safekeeper {node_id} the quorum would have {} members and would stop if \
                 one more failed: add one first, with 'varve safekeeper add'",
                members.len()
            );
            return Err(ApiError::conflict(ErrorCode::TooFewSafekeepers, message));
        }
        Ok(())
    })
    .await
}

/// Refuses to add or remove a safekeeper on a node that has exactly one.
fn check_has_several(state: &SharedState) -> Result<(), ApiError> {
    if state.node.entry.safekeepers.is_some() {
        return Ok(());
    }
    let message = "in this cluster each node has one safekeeper: 'varve node add' and 'varve node \
                   remove' change the quorum";
    Err(ApiError::conflict(ErrorCode::ClusterHasNodes, message))
}

fn changed_elsewhere() -> ApiError {
    ApiError::unavailable(
        ErrorCode::SafekeepersChanging,
        "another control plane has changed the quorum or its branches meanwhile: try again",
    )
}

/// Whether a safekeeper is a member of the quorum, even if with another disk than it has now.
fn has_node(quorum: &Configuration, node_id: NodeId) -> bool {
    quorum.members.iter().any(|member| member.node_id == node_id)
}

/// Decides on a joint quorum, whose successors are what `change` makes of the present members, and
/// brings that change to its end.
async fn change_members(
    state: &SharedState,
    change: impl Fn(&mut Vec<Member>) -> Result<(), ApiError> + Sync,
) -> Result<Vec<Safekeeper>, ApiError> {
    state
        .catalog
        .update(|catalog| {
            if !catalog.quorum.successors.is_empty() {
                return Err(changed_elsewhere());
            }
            let mut successors = catalog.quorum.members.clone();
            change(&mut successors)?;
            let begun = catalog.begin_quorum_change(successors);
            begun.map_err(|error| ApiError::conflict(ErrorCode::QuorumInvalid, error.to_string()))
        })
        .await?;

    complete_change(state).await?;
    list(state).await
}

/// Finishes a decided change if there is one, and announces the quorum to members that have not
/// learned of it. Needs the lock of the quorum.
pub async fn complete_change(state: &SharedState) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    if !catalog.quorum.successors.is_empty() {
        settle(state, &catalog.quorum).await?;
    }

    let catalog = state.catalog.get().await?;
    let quorum = &catalog.quorum;
    // Every timeline was made with the first generation.
    if quorum.generation.0 > 1 {
        let safekeepers = state.storage.safekeeper_reports().await;
        let damage = Damage::of(&safekeepers);
        let branches: Vec<&Branch> =
            in_quorum(&catalog).filter(|branch| !is_known(&safekeepers, quorum, branch)).collect();
        for some in branches.chunks(PARALLEL) {
            create_pending_timelines(state, &catalog, some).await;
            let answers =
                join_all(some.iter().map(|branch| announce(state, quorum, branch, None))).await;
            for (branch, reports) in some.iter().zip(answers) {
                // A damaged copy can never be told, and is reported as a problem of its own.
                let is_done = |member| {
                    knows_quorum(&reports, member, quorum)
                        || damage.is_damaged(member, branch.timeline_id)
                };
                if !quorum.has_majority(is_done)
                    && state.catalog.get().await?.same_branch(branch).is_ok()
                {
                    let message = format!(
                        "too few safekeepers know of the new quorum: {}",
                        state.cluster.deployment().retry_repair()
                    );
                    return Err(ApiError::unavailable(ErrorCode::NoQuorum, message));
                }
            }
        }
    }

    // The only safekeeper of a node comes and goes with that node.
    if state.node.entry.safekeepers.is_some() {
        delete_disposable(state, quorum).await
    } else {
        Ok(())
    }
}

/// The timelines whose WAL must outlast a change of the quorum. The draft of a restore may become
/// a branch at any moment.
fn in_quorum(catalog: &Catalog) -> impl Iterator<Item = &Branch> {
    catalog.branches.all().filter(|branch| needs_quorum(catalog, branch))
}

fn needs_quorum(catalog: &Catalog, branch: &Branch) -> bool {
    (branch.stage == Stage::Draft || catalog.is_needed(branch))
        && !catalog.left_behind.contains(&branch.timeline_id)
}

/// The lock under which a timeline's storage is made or deleted. A creation that came after the
/// deletion would leave a timeline behind.
pub async fn lock_timeline(state: &SharedState, id: TimelineId) -> OwnedMutexGuard<()> {
    state.process_lock(&format!("timeline {id}")).lock_owned().await
}

/// Makes the timelines of those `branches` that may lack them. The change of the quorum waits for
/// them, and reports what fails here.
async fn create_pending_timelines(state: &SharedState, catalog: &Catalog, branches: &[&Branch]) {
    let pending =
        branches.iter().filter(|branch| matches!(branch.stage, Stage::Incomplete | Stage::Draft));
    join_all(pending.map(|branch| create_missing_timelines(state, catalog, branch))).await;
}

/// Whether a majority of the members has a branch's timeline with this quorum, and so have all
/// others that answer.
pub fn is_known(safekeepers: &[SafekeeperReport], quorum: &Configuration, branch: &Branch) -> bool {
    let knows = |member: Member| {
        let report = safekeepers.iter().find(|report| report.member() == Some(member))?;
        Some(
            report
                .timelines
                .get(&branch.timeline_id)
                .is_some_and(|timeline| timeline.generation == quorum.generation),
        )
    };
    quorum.has_majority(|member| knows(member) == Some(true))
        && quorum.members.iter().all(|member| knows(*member) != Some(false))
}

/// Whether a member has reported that it has this quorum on disk.
pub fn knows_quorum(reports: &[Report], member: Member, quorum: &Configuration) -> bool {
    reports.iter().any(|report| report.member == member && report.generation == quorum.generation)
}

/// Waits until every branch can do without the old members of the joint quorum, and decides that
/// the successors go on alone.
async fn settle(state: &SharedState, joint: &Configuration) -> Result<(), ApiError> {
    let mut done = BTreeMap::new();
    for round in 0.. {
        let mut no_new_branches = None;
        if round >= FREE_ROUNDS {
            let locked_round = async {
                let lock = state.locks.all_projects().await;
                hand_over_new(state, joint, &mut done).await.map(|()| lock)
            };
            no_new_branches = timeout(LOCK_TIMEOUT, locked_round).await.ok().transpose()?;
        }
        if no_new_branches.is_none() {
            hand_over_new(state, joint, &mut done).await?;
        }

        if try_to_settle(state, joint, &done).await? {
            break;
        }
    }
    Ok(())
}

/// Waits until the timelines that are not in `done` can do without the old members, or are left
/// behind, and adds them.
async fn hand_over_new(
    state: &SharedState,
    joint: &Configuration,
    done: &mut BTreeMap<TimelineId, Handover>,
) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    if catalog.quorum != *joint {
        return Err(changed_elsewhere());
    }

    let new = in_quorum(&catalog).filter(|branch| !done.contains_key(&branch.timeline_id));
    for some in Vec::from_iter(new).chunks(PARALLEL) {
        create_pending_timelines(state, &catalog, some).await;
        let outcomes =
            join_all(some.iter().map(|branch| await_handover(state, joint, branch.timeline_id)));
        for (branch, outcome) in some.iter().zip(outcomes.await) {
            done.extend(outcome?.map(|handover| (branch.timeline_id, handover)));
        }
    }
    Ok(())
}

/// Settles the quorum, unless the catalog has a timeline that is not in `done`. Returns whether it
/// did.
async fn try_to_settle(
    state: &SharedState,
    joint: &Configuration,
    done: &BTreeMap<TimelineId, Handover>,
) -> Result<bool, ApiError> {
    let stays = |old: &Member| joint.successors.iter().any(|new| new.node_id == old.node_id);
    let own = state.own_safekeepers();
    let is_listed = |old: &Member| {
        state.node.entry.safekeepers.is_some() && own.iter().any(|own| own.node_id == old.node_id)
    };
    for removed in joint.members.iter().filter(|old| !stays(old) && is_listed(old)) {
        state.processes.set_disposable(&safekeeper_id(removed.node_id), true).map_err(internal)?;
    }

    let settling = state.catalog.update(|catalog| {
        // What was checked holds for this joint quorum and these branches, and for no others
        // (hazard H-N17).
        if catalog.quorum != *joint {
            return Err(changed_elsewhere());
        }
        if in_quorum(catalog).any(|branch| !done.contains_key(&branch.timeline_id)) {
            return Err(ApiError::conflict(ErrorCode::BranchChanged, ""));
        }

        catalog.quorum = catalog.quorum.settled();
        for (id, handover) in done {
            match handover {
                Handover::Done(term) => {
                    catalog.branches.change(*id, |branch| branch.quorum_term = *term);
                }
                Handover::LeftBehind => _ = catalog.left_behind.insert(*id),
            }
        }
        catalog.left_behind.retain(|id| catalog.branches.get(*id).is_some());
        Ok(())
    });
    match settling.await {
        Err(error) if error.code == ErrorCode::BranchChanged => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

/// Waits until a timeline can do without its old members, or has to be left behind. Returns `None`
/// if the timeline is no longer needed.
async fn await_handover(
    state: &SharedState,
    joint: &Configuration,
    id: TimelineId,
) -> Result<Option<Handover>, ApiError> {
    let started = Instant::now();
    // While the branch's compute runs for this: its project's lock, and its name if it is to stop.
    let (mut running, mut to_stop) = (None, None);
    let outcome = loop {
        let catalog = state.catalog.get().await?;
        if catalog.quorum != *joint {
            // The planner has taken the change back.
            break Err(changed_elsewhere());
        }
        let branch = catalog.branches.get(id).filter(|branch| needs_quorum(&catalog, branch));
        let Some(branch) = branch else { break Ok(None) };

        let reports = announce(state, joint, branch, None).await;
        let missing = match check_handover(joint, &reports) {
            Ok(term) => break Ok(Some(Handover::Done(term))),
            Err(missing) => missing,
        };

        // A deleted parent never has a leader again. Once it is reduced, its children's pages are
        // safe without its WAL.
        if branch.deleting
            && branch.stage != Stage::Draft
            && (has_wal_for_children(&catalog, branch, &reports)
                || (branch.stage == Stage::Reduced && started.elapsed() > LEADER_TIMEOUT))
        {
            let terms = reports.iter().map(|report| report.term);
            break Ok(Some(Handover::Done(terms.fold(branch.quorum_term, Term::max))));
        }
        if missing == NotYet::OldMajority
            && started.elapsed() > DAMAGE_TIMEOUT
            && is_too_damaged(state, joint, branch, &reports).await
        {
            break Ok(Some(Handover::LeftBehind));
        }

        if started.elapsed() > HANDOVER_TIMEOUT {
            let message = format!(
                "the safekeepers of '{}' cannot change yet: {missing}; {}",
                branch.name,
                state.cluster.deployment().retry_repair()
            );
            break Err(ApiError::unavailable(ErrorCode::SafekeepersChanging, message));
        }

        // One that may sleep is woken.
        let has_leader = endpoints::is_running(state, branch, EndpointKind::Primary)
            && catalog.sleep_period(branch, EndpointKind::Primary).is_none();
        if matches!(missing, NotYet::Successors { .. })
            && !has_leader
            && !branch.deleting
            && started.elapsed() > LEADER_TIMEOUT
        {
            // Its compute died before a majority had the last WAL. Whether that counts is the next
            // leader's decision. A start must not cross a restore, and without the operation the
            // planner would stop the endpoint of a deleted project.
            running = running.or_else(|| {
                Some((state.locks.try_project(branch.project())?, state.node.begin_operation(id)))
            });
            if running.is_some() && state.catalog.get().await?.same_branch(branch).is_ok() {
                to_stop =
                    to_stop.or_else(|| (!branch.placement.should_run).then(|| branch.clone()));
                if let Err(error) = start_leader(state, &catalog, branch).await {
                    break Err(error);
                }
            }
        }

        sleep(POLL_INTERVAL).await;
    };

    if let Some(before) = to_stop {
        endpoints::stop_again(state, &before).await?;
    }
    outcome
}

/// Whether a branch has to be left behind. Its members have just given these `reports`.
async fn is_too_damaged(
    state: &SharedState,
    joint: &Configuration,
    branch: &Branch,
    reports: &[Report],
) -> bool {
    let id = branch.timeline_id;
    let damage = Damage::of(&state.storage.safekeeper_reports_on(Some(&[id])).await);
    let answered = Vec::from_iter(reports.iter().map(|report| report.member));
    let is_too_damaged = damage.prevents_handover(joint, id, &answered);
    if is_too_damaged {
        tracing::warn!(branch = branch.name, "too few copies are intact: it is left behind");
    }
    is_too_damaged
}

/// Starts a primary for the sake of its election. Its script comes later, and may fail or take
/// hours.
async fn start_leader(
    state: &SharedState,
    catalog: &Catalog,
    branch: &Branch,
) -> Result<(), ApiError> {
    match catalog.script_due(branch) {
        Some(_) => endpoints::placement::begin_start(state, &branch.name).await,
        None => endpoints::start(state, &branch.name, EndpointKind::Primary).await.map(drop),
    }
}

/// Whether a majority of the quorum's successors has a branch's WAL up to where its last child
/// leaves.
fn has_wal_for_children(catalog: &Catalog, branch: &Branch, reports: &[Report]) -> bool {
    let needed = catalog
        .branches
        .children(branch.timeline_id)
        .map(|child| child.start_lsn)
        .max()
        .unwrap_or_default();
    let newest_term = reports.iter().map(|report| report.log_position.0).max().unwrap_or_default();
    let has_it = |member| {
        reports
            .iter()
            .any(|report| report.member == member && report.log_position >= (newest_term, needed))
    };
    catalog.quorum.settled().has_majority(has_it)
}

/// Announces `quorum` to all its members, for one branch. A member that lacks the branch's timeline
/// copies it from the member with the newest commits. Returns the answers of the members that could
/// be reached.
///
/// `applied` is for the time after the loss of a quorum: then a member whose WAL ends before that
/// copies the timeline, too. Without it, nothing is announced for a timeline that was left behind.
pub async fn announce(
    state: &SharedState,
    quorum: &Configuration,
    branch: &Branch,
    applied: Option<Applied>,
) -> Vec<Report> {
    // This catalog is at least as new as the one from which the caller has `quorum`.
    let catalog = state.catalog.get().await;
    let may_tell = catalog.is_ok_and(|catalog| !catalog.left_behind.contains(&branch.timeline_id));
    if !may_tell && applied.is_none() {
        return Vec::new();
    }

    let tell = |members: Vec<Member>, donor: Option<NodeId>| async move {
        let call = |member: Member| async move {
            let answer =
                state.storage.set_membership(member.node_id, branch, quorum, donor, applied).await;
            if let Err(error) = &answer {
                tracing::debug!(
                    branch = branch.name,
                    safekeeper = %member.node_id,
                    "not told of generation {}: {}",
                    quorum.generation,
                    error.message
                );
            }
            (member, answer)
        };
        let calls =
            members.iter().map(|member| (call(*member), state.storage.silence(member.node_id)));
        // After the loss of a quorum every member is needed.
        until_enough(calls, |answers| applied.is_none() && 2 * answers.len() > members.len()).await
    };

    let answers = tell(quorum.voters(), None).await;
    let donor = answers
        .iter()
        .filter_map(|(member, answer)| Some((answer.as_ref().ok()?.commit_lsn, member.node_id)))
        .max();

    let lacks_timeline = |answer: &Result<TimelineState, ApiError>| {
        answer.as_ref().is_err_and(|error| error.status.as_u16() == 404)
    };
    let lacking: Vec<Member> = answers
        .iter()
        .filter(|(_, answer)| lacks_timeline(answer))
        .map(|(member, _)| *member)
        .collect();
    let later_answers = match donor {
        Some((_, donor)) if !lacking.is_empty() => tell(lacking, Some(donor)).await,
        _ => vec![],
    };

    answers
        .into_iter()
        .chain(later_answers)
        .filter_map(|(_, answer)| Some(answer.ok()?.report()))
        .collect()
}

/// Makes a branch's timeline on members that were down when it was made.
///
/// Members that came to the quorum later copy it instead, even if it seems to be missing on all
/// members but one: an empty log with a vote would forget commits. So an empty one is made only
/// among the first members, or if a majority answers that it never had the timeline.
pub async fn create_missing_timelines(
    state: &SharedState,
    catalog: &Catalog,
    branch: &Branch,
) -> Result<(), ApiError> {
    if catalog.left_behind.contains(&branch.timeline_id) {
        return Ok(());
    }

    let members = &catalog.quorum.members;
    if catalog.quorum.generation.0 > 1 {
        let ask = |member: &Member| {
            let lacks = state.storage.lacks_timeline(member.node_id, branch.timeline_id);
            (lacks, state.storage.silence(member.node_id))
        };
        let most_lack_it = |answers: &[bool]| {
            answers.iter().filter(|lacks_it| **lacks_it).count() > members.len() / 2
        };
        if !most_lack_it(&until_enough(members.iter().map(ask), most_lack_it).await) {
            return Ok(());
        }
    }

    state.storage.create_on_safekeepers(catalog, branch, members).await
}

/// Gives members the timelines that a majority has, and that were made while they were down.
pub async fn fill_gaps(state: &SharedState) -> Result<(), ApiError> {
    let safekeepers = state.storage.safekeeper_reports().await;
    let catalog = state.catalog.get().await?;
    let quorum = &catalog.quorum;
    let report = |member| safekeepers.iter().find(|report| report.member() == Some(member));
    let has_gap = |branch: &&Branch| {
        quorum
            .members
            .iter()
            .filter_map(|member| report(*member))
            .any(|report| report.is_empty || report.lacks(branch.timeline_id))
            && quorum.has_majority(|member| {
                report(member)
                    .is_some_and(|report| report.timelines.contains_key(&branch.timeline_id))
            })
    };
    let branches: Vec<&Branch> = catalog.live_branches().filter(has_gap).collect();

    for branch in branches {
        let _changing = state.locks.quorum().await;
        // Hazard H-N17.
        state.catalog.refresh().await?;
        let now = state.catalog.get().await?;

        if now.quorum == *quorum && quorum.successors.is_empty() && now.same_branch(branch).is_ok()
        {
            create_missing_timelines(state, &now, branch).await?;
            announce(state, quorum, branch, None).await;
        }
    }
    Ok(())
}

/// Fills gaps whenever this node reaches both ends of a cut link. A branch that is made at one end
/// does not get to the safekeeper at the other, and the node in control may be that end. Several
/// nodes may do this at once.
pub async fn keep_filling_gaps_across_cuts(state: std::sync::Arc<SharedState>) {
    loop {
        state
            .node
            .until(|view| (view.is_able(view.own_id) && view.bridges_cut()).then_some(()))
            .await;
        let began = tokio::time::Instant::now();
        if let Err(error) = fill_gaps(&state).await {
            tracing::warn!("a safekeeper behind a cut link lacks a branch: {error}");
        }
        // The safekeepers' answers grow with the number of branches.
        tokio::time::sleep(Duration::from_secs(1).max(4 * began.elapsed())).await;
    }
}

/// Ends disposable safekeepers that are in no quorum, not even with another disk, and deletes what
/// they have. Others that are in no quorum are named as problems.
async fn delete_disposable(state: &SharedState, quorum: &Configuration) -> Result<(), ApiError> {
    let mut kept = Vec::new();
    let mut disposable = Vec::new();
    for node in state.cluster.safekeepers.all() {
        if state.node.loopback.is_relayed(&node) {
            kept.push(node);
            continue;
        }

        let id = safekeeper_id(node.node_id);
        let is_member = has_node(quorum, node.node_id);
        let is_disposable = state.processes.is_disposable(&id);

        if is_member || is_disposable {
            state.problems.clear(ProblemCode::SafekeeperUnknown, &id);
        } else {
            let message = format!(
                "the catalog does not know {id}, which may have the newest WAL: if the object \
                 store was restored from a copy, bring the right one back. If nothing there is \
                 needed, 'varve safekeeper remove {}' deletes it",
                node.node_id
            );
            state.problems.set(ProblemCode::SafekeeperUnknown, &id, message);
        }

        if is_member && is_disposable {
            state.processes.set_disposable(&id, false).map_err(internal)?;
        }
        if is_disposable && !is_member { disposable.push(id) } else { kept.push(node) }
    }

    if disposable.is_empty() { Ok(()) } else { delete_safekeepers(state, disposable, kept).await }
}

/// Ends the safekeepers `ids` and deletes what they have. They are taken off the list last, leaving
/// only `kept`, so after a crash they are found again.
async fn delete_safekeepers(
    state: &SharedState,
    ids: Vec<String>,
    kept: Vec<Node>,
) -> Result<(), ApiError> {
    // Wait for starts that are under way: a process that is forgotten in the middle of its start
    // would live on.
    let mut stopping = Vec::new();
    for id in &ids {
        stopping.push(state.process_lock(id).lock_owned().await);
    }

    let processes = state.processes.clone();
    let cluster = state.cluster.clone();
    let delete = move || {
        for id in &ids {
            // Prevent a restart while it is still on the list.
            processes.keep_stopped(id)?;
            processes.stop(id, STOP_TIMEOUT)?;
            match std::fs::remove_dir_all(cluster.process_dir(id)) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error.into());
                }
                _ => tracing::info!("{id} is gone"),
            }
        }

        cluster.set_safekeepers(&kept)?;
        ids.iter().for_each(|id| processes.forget(id));
        Ok(())
    };
    blocking::run(delete).await?;
    founding::register(&state.cluster, &state.node).await.map_err(internal)
}
