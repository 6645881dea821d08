//! Gives each member of the quorum its copy of a timeline, and tells it the newest quorum.

use std::time::Duration;

use catalog::Catalog;
use catalog::branch::{Branch, Stage};
use consensus::{Configuration, Member, Report};
use futures::future::join_all;
use node::shared::state::SharedState;
use node::shared::storage::{SafekeeperReport, damage_in};
use planner::observed::view::View;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};
use types::{NodeId, TimelineId};
use wire::answers::until_enough;
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::Applied;
use wire::safekeeper::TimelineState;

/// Timelines that are worked on at the same time.
pub const PARALLEL: usize = 16;

/// The lock under which a timeline's storage is made or deleted. A creation that came after the
/// deletion would leave a timeline behind.
pub async fn lock_timeline(state: &SharedState, id: TimelineId) -> OwnedMutexGuard<()> {
    state.process_lock(&format!("timeline {id}")).lock_owned().await
}

/// Announces the quorum of `catalog` to the members that have not learned of it. Fails at the end
/// if too few know it for some timeline.
pub async fn spread_quorum(state: &SharedState, catalog: &Catalog) -> Result<(), ApiError> {
    let quorum = &catalog.quorum;
    // Every timeline was made with the first generation.
    if quorum.generation.0 == 1 {
        return Ok(());
    }

    let safekeepers = state.storage.safekeeper_reports().await;
    let damage = damage_in(&safekeepers);
    let mut branches = Vec::from_iter(catalog.branches.all());
    branches
        .retain(|branch| catalog.is_in_quorum(branch) && !is_known(&safekeepers, quorum, branch));
    let mut outcome = Ok(());
    for some in branches.chunks(PARALLEL) {
        let telling = some.iter().map(async |branch| {
            create_if_new(state, catalog, branch).await;
            announce(state, quorum, branch, None).await
        });
        for (branch, reports) in some.iter().zip(join_all(telling).await) {
            // A damaged copy can never be told, and is reported as a problem of its own.
            let is_done = |member| {
                quorum.is_known_by(member, &reports)
                    || damage.is_damaged(member, branch.timeline_id)
            };
            if !quorum.has_majority(is_done)
                && state.catalog.get().await?.same_branch(branch).is_ok()
            {
                let advice = state.cluster.deployment().retry_repair();
                let message = format!(
                    "too few safekeepers know the new quorum of '{}': {advice}",
                    branch.name
                );
                outcome = Err(ApiError::unavailable(ErrorCode::NoQuorum, message));
            }
        }
    }
    outcome
}

/// Makes the timeline of a branch that may lack it. A failure shows when the members are asked.
pub async fn create_if_new(state: &SharedState, catalog: &Catalog, branch: &Branch) {
    if matches!(branch.stage, Stage::Incomplete | Stage::Draft) {
        let _ = create_missing_timelines(state, catalog, branch).await;
    }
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

/// Announces `quorum` to all its members, for one branch. A member that lacks the branch's timeline
/// copies it from the member with the newest commits. Returns the answers of the members that could
/// be reached.
///
/// `applied` is for the time after the loss of a quorum: then a member whose WAL ends before that
/// copies the timeline, too. Without it, nothing is announced before a recovery.
pub async fn announce(
    state: &SharedState,
    quorum: &Configuration,
    branch: &Branch,
    applied: Option<Applied>,
) -> Vec<Report> {
    // This catalog is at least as new as the one from which the caller has `quorum`.
    let catalog = state.catalog.get().await;
    let may_tell = catalog.is_ok_and(|catalog| {
        !catalog.branches.get(branch.timeline_id).is_some_and(Branch::awaits_recovery)
    });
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
    if branch.awaits_recovery() {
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
    let mut job = state.jobs.add("copy branches to a safekeeper behind a cut link", Duration::MAX);
    let is_bridge = |view: &View| view.is_able(view.own_id) && view.bridges_cut();
    loop {
        let began = Instant::now();
        let filling =
            async { if is_bridge(&state.node.view()) { fill_gaps(&state).await } else { Ok(()) } };
        let next_turn = async {
            // The safekeepers' answers grow with the number of branches.
            sleep(Duration::from_secs(1).max(4 * began.elapsed())).await;
            state.node.until(|view| is_bridge(view).then_some(())).await
        };
        job.round_until(filling, next_turn).await;
    }
}
