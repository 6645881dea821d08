//! Decides which safekeepers the quorum should have, and when it changes.
//!
//! A joint quorum commits only with a majority of both its lists. So a change begins only while
//! both have one, and is taken back if its successors lose theirs (hazard H-N84).

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::Catalog;
use catalog::roster::{NodeEntry, NodeState, Roster, SAFEKEEPERS_MIN};
use consensus::{Member, NotYet};
use types::{NodeId, PageserverId, TimelineId};

use crate::actions::{
    Action, CatalogChange, ObstacleKind, Plan, Planned, RosterChange, StorageWork,
};
use crate::observed::deadlines::Now;
use crate::observed::history::{Condition, History};
use crate::observed::storage::StorageReport;
use crate::observed::view::View;
use crate::timeline::handover::{LEADER_DELAY, has_compute};

/// Longest that commits wait for the successors of a joint quorum.
const JOINT_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds the next step towards the quorum that the roster asks for to `plan`.
pub fn plan(view: &View, history: &History, storage: &StorageReport, now: Now, plan: &mut Plan) {
    let Some(disks) = &storage.disks else { return };
    let Some(catalog) = &view.catalog else { return plan_bootstrap(view, storage, disks, plan) };
    let quorum = &catalog.quorum;

    let works = |member: &&Member| {
        let report = view.reports.get(&view.roster.node_of_safekeeper(member.node_id));
        let can_write =
            report.is_some_and(|report| !report.health.hangs() && !report.health.disk_is_full);
        disks.contains(member) && (can_write || view.roster.is_standalone())
    };
    let has_majority =
        |members: &[Member]| 2 * members.iter().filter(works).count() > members.len();

    plan_repair(storage, quorum.successors.is_empty() && has_majority(&quorum.members), plan);

    let next = next_members(&view.roster, &quorum.members, disks, works);
    let wanted =
        if quorum.successors.is_empty() { next.clone() } else { quorum.successors.clone() };
    if quorum.successors.is_empty() && wanted == quorum.members {
        return plan_leavers(view, catalog, plan);
    }

    let what = format!("change the quorum to {}", names(&view.roster, &wanted));
    // Only the endpoints find out that a safekeeper refuses their tokens.
    let is_stuck =
        history.has_lasted(Condition::JointQuorumStuck(quorum.generation), JOINT_TIMEOUT, now)
            || !(quorum.successors.is_empty() || history.avoided_nodes(now).is_empty());
    let silent: Vec<Member> = wanted.iter().filter(|member| !works(member)).copied().collect();
    let silent = names(&view.roster, &silent);

    let drops_working_member =
        quorum.members.iter().any(|member| works(&member) && !wanted.contains(member));
    // A member that leaves may have the best copy of a branch that waits for a recovery.
    let unrecovered = || {
        catalog.unrecovered().find_map(|branch| {
            catalog.check_no_recovery_due(branch).err().map(|error| error.to_string())
        })
    };
    let obstacle = if drops_working_member {
        unknown_member(view, &wanted).or_else(unrecovered)
    } else {
        None
    };

    let is_outdated = next != wanted
        && !view.roster.is_standalone()
        && waiting(catalog, storage, now, 2 * JOINT_TIMEOUT)
            .any(|(_, missing)| missing == NotYet::OldMajority || !silent.is_empty());
    let take_back = |why: String, plan: &mut Plan| {
        let action = Action::Catalog(CatalogChange::AbortQuorumChange(quorum.clone()));
        plan.act(action, "", "take back the change of the quorum".into(), why);
    };

    if !has_majority(&quorum.members) {
        let why_not =
            "most of its present members do not answer, or have lost their disks".to_owned();
        plan.wait(ObstacleKind::Delay, "", what, why_not);
    } else if quorum.successors.is_empty() && wanted.len() < SAFEKEEPERS_MIN {
        let why_not = format!("it needs {SAFEKEEPERS_MIN} members: add a node, or resume one");
        plan.wait(ObstacleKind::Quorum, "", what, why_not);
    } else if quorum.successors.is_empty()
        && let Some(why_not) = obstacle
    {
        plan.wait(ObstacleKind::Quorum, "", what, why_not);
    } else if has_majority(&wanted) && quorum.successors.is_empty() {
        let action = Action::Catalog(CatalogChange::BeginQuorumChange(quorum.clone(), wanted));
        plan.act(action, "", what, "nodes or their disks have changed");
    } else if is_outdated {
        take_back("a branch waits for a member that is to be replaced first".into(), plan);
    } else if has_majority(&wanted) {
        plan.act(
            Action::Storage(StorageWork::FinishQuorumChange),
            "",
            what,
            "that change has begun",
        );
        plan_handovers(view, catalog, storage, now, plan);
    } else if is_stuck {
        take_back(format!("commits wait for {silent}"), plan);
    } else {
        let why_not = format!(
            "without {silent} it would have no majority, and commits would stop. Start or remove \
             what is down; 'varve node resume' takes back a removal"
        );
        plan.wait(ObstacleKind::Quorum, "", what, why_not);
    }
}

fn plan_repair(storage: &StorageReport, quorum_works: bool, plan: &mut Plan) {
    if storage.needs_repair && quorum_works {
        let what = "give the safekeepers what they have missed".to_owned();
        plan.act(Action::Storage(StorageWork::Repair), "", what, "one may have been away");
    } else if storage.has_gaps {
        let what = "copy branches to safekeepers that lack them".to_owned();
        plan.act(
            Action::Storage(StorageWork::FillGaps),
            "",
            what,
            "they did not answer when those were made",
        );
    }
}

/// The next step towards the [`wanted_members`]. Members that are gone are replaced before any
/// other leaves. That one may have the last intact copy of a timeline, whose recovery in turn needs
/// all members to answer.
fn next_members(
    roster: &Roster,
    members: &[Member],
    disks: &[Member],
    works: impl Fn(&&Member) -> bool,
) -> Vec<Member> {
    let mut next = wanted_members(roster, members, disks);
    if next.len() < SAFEKEEPERS_MIN {
        // A removal that has to wait for another node must not keep a new disk out.
        let mut staying = roster.clone();
        staying.nodes.iter_mut().for_each(|node| node.state = NodeState::Active);
        let mut renewed = wanted_members(&staying, members, disks);
        renewed.retain(|new| members.iter().any(|old| old.node_id == new.node_id));
        if renewed.len() == members.len() && renewed != members {
            return renewed;
        }
    }
    let leaving = members.iter().filter(|member| !next.contains(member));
    let (working, gone): (Vec<&Member>, Vec<&Member>) = leaving.partition(works);
    if !gone.is_empty() {
        next.extend(working);
        next.sort();
    }
    next
}

/// Names the timelines that a joint quorum waits for, and gives them leaders where that helps.
fn plan_handovers(
    view: &View,
    catalog: &Catalog,
    storage: &StorageReport,
    now: Now,
    plan: &mut Plan,
) {
    for (id, missing) in waiting(catalog, storage, now, LEADER_DELAY) {
        let Some(branch) = catalog.branches.get(id) else { continue };
        let name = branch.name_for_users();
        if missing == NotYet::OldMajority || branch.deleting || has_compute(view, branch) {
            let what = format!("hand '{name}' over to the new safekeepers");
            plan.wait(ObstacleKind::Delay, name, what, missing.to_string());
        } else {
            let what = format!("run the primary of '{name}' for a moment");
            plan.act(
                Action::Storage(StorageWork::ElectLeader(id)),
                name,
                what,
                missing.to_string(),
            );
        }
    }
}

/// The timelines for which the present quorum has waited for longer than `time`.
fn waiting(
    catalog: &Catalog,
    storage: &StorageReport,
    now: Now,
    time: Duration,
) -> impl Iterator<Item = (TimelineId, NotYet)> {
    let is_present = storage.handovers.generation == Some(catalog.quorum.generation);
    let all = storage.handovers.waiting();
    all.filter_map(move |(id, missing, since)| {
        (is_present && now.uptime > since + time).then_some((id, missing))
    })
}

/// Names two of `members` that cannot talk, because one has not read of the other. A quorum with
/// both would not bear the loss of another node.
fn unknown_member(view: &View, members: &[Member]) -> Option<String> {
    let nodes = || members.iter().map(|member| view.roster.node_of_safekeeper(member.node_id));
    let mut pairs = nodes().flat_map(|id| nodes().map(move |caller| (id, caller)));
    let (id, caller) = pairs.find(|(id, caller)| view.does_not_know(*id, *caller))?;

    let [name, caller] = [id, caller].map(|id| view.roster.name_of(id));
    Some(format!(
        "{name} does not know {caller} yet: give {name} its access to the object store back"
    ))
}

/// The members that the quorum should have, in ascending order.
///
/// A node with one safekeeper gives the disk that answers there, or else the one that is a member
/// now. A node with several keeps the members that commands have given it. Once enough other nodes
/// vote, it keeps only one: its host must not take a majority with it.
pub fn wanted_members(roster: &Roster, members: &[Member], disks: &[Member]) -> Vec<Member> {
    if roster.is_standalone() {
        return members.to_vec();
    }

    let known: BTreeMap<NodeId, Member> =
        members.iter().chain(disks).map(|member| (member.node_id, *member)).collect();
    let (several, single): (Vec<&NodeEntry>, Vec<&NodeEntry>) = roster
        .nodes
        .iter()
        .filter(|node| node.should_vote())
        .partition(|node| node.safekeepers.is_some());

    let mut wanted: Vec<Member> =
        single.iter().filter_map(|node| known.get(&node.node_id).copied()).collect();
    let most = if wanted.len() + several.len() >= SAFEKEEPERS_MIN { 1 } else { usize::MAX };
    for node in several {
        let mut own: Vec<Member> = members.to_vec();
        own.retain(|member| node.safekeeper_ids().contains(&member.node_id));
        own.sort_by_key(|member| !disks.contains(member));
        wanted.extend(own.into_iter().take(most));
    }

    wanted.sort();
    wanted
}

/// Makes the first branch, once there are enough safekeepers and a pageserver.
fn plan_bootstrap(view: &View, storage: &StorageReport, disks: &[Member], plan: &mut Plan) {
    let should_vote = |disk: &&Member| {
        let node = view.roster.node(view.roster.node_of_safekeeper(disk.node_id));
        node.is_some_and(NodeEntry::should_vote)
    };
    let members: Vec<Member> = disks.iter().filter(should_vote).copied().collect();

    let is_new =
        storage.is_empty && view.reports.values().all(|report| report.catalog_version == 0);
    if is_new && members.len() >= SAFEKEEPERS_MIN && view.has_pageserver(PageserverId::FIRST) {
        let action = Action::Storage(StorageWork::Bootstrap(members));
        plan.act(action, "", "make the branch 'main'".into(), "the cluster has no data yet");
    }
}

/// Forgets nodes that were to leave, and have nothing any more.
fn plan_leavers(view: &View, catalog: &Catalog, plan: &mut Plan) {
    for node in view.roster.nodes.iter().filter(|node| node.state == NodeState::Leaving) {
        let id = node.node_id;
        let votes = |member: &Member| node.safekeeper_ids().contains(&member.node_id);
        let gets_work = |planned: &Planned| match planned.action {
            Action::Catalog(CatalogChange::Place(_, to, ..)) => to == id,
            Action::Roster(RosterChange::MovePageserver { to, .. }) => to == Some(id),
            _ => false,
        };
        let is_needed = catalog.quorum.members.iter().any(votes)
            || plan.actions.iter().any(gets_work)
            || view.roster.pageservers_on(id).next().is_some()
            || view
                .wanted_endpoints()
                .any(|(branch, kind)| branch.placement(kind).node_id == Some(id));

        if !is_needed {
            let action = Action::Roster(RosterChange::Forget(id));
            let why = "it has handed over its work and its vote";
            plan.act(action, &node.name, format!("forget the node {}", node.name), why);
        }
    }
}

/// What people call these members.
fn names(roster: &Roster, members: &[Member]) -> String {
    let name = |member: &Member| match roster.node(roster.node_of_safekeeper(member.node_id)) {
        Some(node) if node.safekeepers.is_none() => node.name.clone(),
        _ => catalog::roles::safekeeper_id(member.node_id),
    };
    members.iter().map(name).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use catalog::testing::{catalog, roster_of};
    use types::Incarnation;

    use super::*;
    use crate::observed::view::tests::views;

    fn member(node_id: u32, disk: u8) -> Member {
        Member { node_id: NodeId(node_id), incarnation: Incarnation([disk; 16]) }
    }

    #[test]
    fn silent_members_stay_new_disks_replace_old_ones_and_silent_newcomers_wait() {
        let mut roster = roster_of(6);
        roster.set_state("n3", NodeState::Leaving).unwrap();
        let members = [member(1, 1), member(2, 1), member(3, 1), member(4, 1)];
        let disks = [member(2, 2), member(3, 1), member(4, 1), member(5, 1)];

        assert_eq!(
            wanted_members(&roster, &members, &disks),
            [member(1, 1), member(2, 2), member(4, 1), member(5, 1)]
        );
    }

    #[test]
    fn a_new_disk_is_admitted_while_a_removal_waits_for_another_node() {
        let mut roster = roster_of(3);
        roster.nodes[2].state = NodeState::Leaving;
        let members = [member(1, 1), member(2, 1), member(3, 1)];
        let disks = [member(1, 1), member(2, 1), member(3, 2)];
        assert_eq!(next_members(&roster, &members, &disks, |one| disks.contains(one)), disks);
        assert_eq!(next_members(&roster, &disks, &disks, |_| true), disks[..2]);
    }

    #[test]
    fn a_working_member_stays_while_another_does_not_know_its_successor() {
        let mut views = views(4, &[]);
        views[0].set_reaches_store(false);
        views[3].lose(NodeId(1));
        let mut seen = views.remove(1);
        for (id, other) in [(1, &views[0]), (4, &views[2])] {
            seen.receive(NodeId(id), other.reports_for(NodeId(2)));
        }

        let roster = Arc::make_mut(&mut seen.roster);
        roster.set_state("n3", NodeState::Leaving).unwrap();
        roster.version += 1;
        let mut catalog = catalog();
        catalog.quorum.members = [1, 2, 3].map(|id| member(id, 1)).into();
        seen.catalog = Some(Arc::new(catalog));

        for (answering, expected) in [(&[1, 2, 3, 4][..], (0, 1)), (&[1, 2, 4], (1, 0))] {
            let disks = Some(answering.iter().map(|id| member(*id, 1)).collect());
            let storage = StorageReport { disks, needs_repair: false, ..StorageReport::default() };
            let now = Now { clock: jiff::Timestamp::MIN, uptime: Duration::ZERO };
            let mut planned = Plan::default();
            plan(&seen, &History::default(), &storage, now, &mut planned);
            assert_eq!((planned.actions.len(), planned.obstacles.len()), expected, "{planned:?}");
        }
    }

    #[test]
    fn a_host_with_three_safekeepers_keeps_one_once_two_other_hosts_vote() {
        let mut roster = roster_of(5);
        roster.nodes.drain(1..3);
        roster.nodes[0].safekeepers = Some([1, 2, 3].map(NodeId).into());
        let members = [member(1, 1), member(2, 1), member(3, 1)];

        let with_one = [&members[..], &[member(4, 1)]].concat();
        assert_eq!(wanted_members(&roster, &members, &with_one), with_one);

        let disks = [member(2, 1), member(3, 1), member(4, 1), member(5, 1)];
        assert_eq!(
            wanted_members(&roster, &with_one, &disks),
            [member(2, 1), member(4, 1), member(5, 1)]
        );
    }
}
