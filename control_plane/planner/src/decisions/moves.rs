//! Decides which endpoints and pageservers start, stop and move.
//!
//! A move is one conditional put, and copies nothing. It is safe at any time, also if the old node
//! lives: the next compute has a higher term, and the next pageserver a higher writer epoch. Where
//! the old node works, a move has two steps: the work is released, and a later plan places it once
//! it has stopped cleanly.

use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
use catalog::branch::{Branch, Recovery};
use catalog::placement::SeenEndpoint;
use catalog::roles::{EndpointKind, pageserver_id};
use catalog::roster::SAFEKEEPERS_MIN;
use types::{Generation, NodeId};

use crate::actions::{Action, CatalogChange, ObstacleKind, Plan, RosterChange, Start, StorageWork};
use crate::decisions::placement::{Objection, Placer, Subject};
use crate::observed::deadlines::Now;
use crate::observed::history::{Condition, History};
use crate::observed::view::View;

/// Longest that released work may take to stop before it is started elsewhere. Nothing that was
/// committed is lost by that.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest that a drain waits for the pageserver to flush. Its successor reads the WAL that was not
/// flushed again, and queries that need those pages wait meanwhile.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// Adds all starts, stops and moves to `plan`.
pub fn plan(view: &View, history: &History, now: Now, plan: &mut Plan) {
    // A node sends its first report before it has heard of any other, and takes no work until then.
    let has_joined = |id| view.reports.get(&id).is_some_and(|report| report.has_majority);
    let joined = view.roster.nodes.iter().filter(|node| has_joined(node.node_id));
    let safekeepers: usize = joined.map(|node| node.safekeeper_ids().len()).sum();
    if view.catalog.is_none() && safekeepers < SAFEKEEPERS_MIN {
        // The first node of a new cluster would get everything.
        return;
    }

    let mut placer = Placer::new(view, history, now);
    for id in view.pageservers() {
        let planned = plan.actions.len();
        plan_move(&mut placer, Subject::Pageserver(id), plan);
        placer.moving_pageservers.extend((plan.actions.len() > planned).then_some(id));
    }
    // Endpoints with clients get the best places.
    let mut endpoints = Vec::from_iter(view.wanted_endpoints());
    endpoints.sort_by_cached_key(|(branch, kind)| history.is_asleep(branch, *kind));
    for (branch, kind) in endpoints {
        plan_endpoint(&mut placer, branch, kind, plan);
    }

    plan_fences(&placer, plan);
    if view.roster.is_rebalancing {
        plan_rebalancing(&placer, plan);
    }
}

/// Decides what happens to one endpoint that should run.
pub fn plan_endpoint(
    placer: &mut Placer<'_>,
    branch: &Branch,
    kind: EndpointKind,
    plan: &mut Plan,
) {
    let view = placer.view;
    let subject = Subject::Endpoint(branch, kind);
    let is_closed = |catalog: &Arc<Catalog>| catalog.check_project(branch.project()).is_err();
    // A change of the quorum may run the primary of a deleted project for a moment.
    if view.catalog.as_ref().is_some_and(is_closed) && !view.is_in_operation(branch.timeline_id) {
        let id = id_of(subject);
        let stop = CatalogChange::LetRest(SeenEndpoint::of(branch, kind));
        return plan.act(
            Action::Catalog(stop),
            &id,
            format!("stop {id}"),
            "its project is deleted",
        );
    }

    let Some(node_id) = branch.placement(kind).node_id else {
        if view.is_in_operation(branch.timeline_id) {
            // A restore or a restart has stopped it, and starts it again.
        } else if branch.recovery == Some(Recovery::Due) {
            // The plan has that recovery.
        } else if let Some(Err(error)) =
            view.catalog.as_ref().map(|catalog| catalog.check_no_recovery_due(branch))
        {
            let id = id_of(subject);
            let why_not = error.to_string();
            plan.wait(ObstacleKind::Quorum, &id, format!("start {id}"), why_not);
        } else if kind == EndpointKind::Primary || has_checkpoint(view, branch) {
            plan_move(placer, subject, plan);
        } else if !branch.placement.should_run && !branch.lacks_checkpoint() {
            let id = id_of(subject);
            let name = &branch.name;
            let why_not = format!(
                "its primary has not ended its first start: run 'varve endpoint start {name}'"
            );
            plan.wait(ObstacleKind::NoNode, &id, format!("start {id}"), why_not);
        } else if !branch.placement.should_run {
            let what = format!("run the primary of '{}' for a moment", branch.name);
            let work = StorageWork::WriteCheckpoint(branch.name.clone());
            plan.act(
                Action::Storage(work),
                &id_of(subject),
                what,
                "its replica needs a checkpoint",
            );
        }
        return;
    };

    let report = view.endpoint(branch, kind);
    let mut change = |change: &dyn Fn(SeenEndpoint) -> CatalogChange, what: &str, why: &str| {
        let id = id_of(subject);
        let action = Action::Catalog(change(SeenEndpoint::of(branch, kind)));
        plan.act(action, &id, format!("{what} {id}"), why);
    };

    if report.is_some_and(|report| report.is_stopped_by_hand) {
        return change(&CatalogChange::Stop, "keep stopped:", "it was stopped on its host");
    }
    if report.is_some_and(|report| report.offers_placement)
        && !view.is_in_operation(branch.timeline_id)
    {
        return change(&CatalogChange::LetRest, "free the place of", "it sleeps");
    }
    if branch.preparation.is_under_way()
        && let Some(report) = report.filter(|report| report.awaits_confirmation)
    {
        let confirm = |seen| CatalogChange::ConfirmFirstStart(seen, report.ready_lsn);
        let why = "the subscriptions that came with its branch are disabled";
        return change(&confirm, "let clients into", why);
    }

    // A restore that failed after its fence, or a store that was restored from a copy.
    let fenced_by = report.and_then(|report| report.fenced_by);
    let is_outdated = branch.placement(kind).generation.is_some_and(|own| own < branch.generation);
    if (is_outdated || fenced_by.is_some()) && view.is_able(node_id) {
        let place = |_| place(placer, branch, kind, node_id);
        return change(&place, "restart", "the safekeepers know a newer generation than it has");
    }

    // A standby on its primary's node protects nothing. Once the primary serves, the standby has
    // handed over its pages and can move.
    let is_beside_primary = branch.is_standby(kind)
        && branch.placement.node_id == Some(node_id)
        && view.is_serving(branch, EndpointKind::Primary);
    if is_beside_primary
        && placer
            .choose(subject)
            .is_some_and(|(id, objection)| id != node_id && objection.is_none())
    {
        return change(
            &CatalogChange::Release,
            "stop and move",
            "it is a standby on its primary's node",
        );
    }

    plan_move(placer, subject, plan);
}

/// Whether a replica of `branch` would find a checkpoint to begin at.
fn has_checkpoint(view: &View, branch: &Branch) -> bool {
    !branch.lacks_checkpoint()
        && (!branch.is_in_first_start() || view.is_serving(branch, EndpointKind::Primary))
}

/// Places `subject` if it has no node, and moves it if it cannot stay on the one that it has.
fn plan_move(placer: &mut Placer<'_>, subject: Subject<'_>, plan: &mut Plan) {
    let Some(origin) = placer.node_of(subject) else { return plan_start(placer, subject, plan) };
    let Some(reason) = placer.reason_to_leave(subject, origin) else { return };

    let view = placer.view;
    let id = id_of(subject);
    let name = view.roster.name_of(origin);
    let why = reason.describe(&name);
    let is_better = |(target, objection): &(NodeId, Option<Objection>)| {
        *target != origin && *objection < Some(reason)
    };
    let Some((target, _)) = placer.choose(subject).filter(is_better) else {
        if !view.roster.is_standalone() {
            let what = format!("move {id} from {name}");
            let why_not = match placer.choose_except(subject, Some(origin)) {
                Some((other, Some(objection))) => {
                    let objection = objection.describe(&view.roster.name_of(other));
                    format!("{why}, and no other node is better: {objection}")
                }
                _ => format!("{why}, and {}", lack_of_node(placer, subject, "no other node")),
            };
            plan.wait(ObstacleKind::NoNode, &id, what, why_not);
        }
        return;
    };

    let what = format!("move {id} from {name} to {}", view.roster.name_of(target));
    if reason == Objection::WrongClock && placer.broken_nodes().contains(&target) {
        let why_not = format!("{why}, but other work has just failed on the better node");
        return plan.wait(ObstacleKind::Delay, &id, what, why_not);
    }

    let objections = placer.objections(subject, origin);
    let is_mild = |objection| matches!(objection, &(Objection::Drained | Objection::FailedLately));
    if matches!(subject, Subject::Pageserver(_))
        && objections.iter().all(is_mild)
        && view.reports.get(&origin).is_some_and(|report| report.must_flush)
        && !placer.history.has_lasted(
            Condition::PageserverIsDrained(origin),
            FLUSH_TIMEOUT,
            placer.now,
        )
    {
        let why_not = format!("{why}, and first uploads the pages that only it has");
        return plan.wait(ObstacleKind::Delay, &id, what, why_not);
    }

    let works = |objection: &Objection| {
        objection.allows_clean_stop() || *objection == Objection::FailedLately
    };
    if objections.iter().all(works)
        && view.reports.get(&origin).is_some_and(|report| report.reaches_store)
    {
        if !placer.keeps_room_for(subject, reason) {
            let why_not = format!("{why}, but endpoints that have no node get the last places");
            return plan.wait(ObstacleKind::Delay, &id, what, why_not);
        }
        placer.note_move(subject, target);
        return plan.act(
            assign(placer, subject, Some(origin), None),
            &id,
            format!("stop and {what}"),
            why,
        );
    }

    let backoff = placer.history.move_backoff(subject.work(), placer.now);
    if !backoff.is_zero() {
        let seconds = backoff.as_secs() + 1;
        let why_not = format!("{why}, but it has just moved, and stays for another {seconds} s");
        return plan.wait(ObstacleKind::Delay, &id, what, why_not);
    }

    placer.note_move(subject, target);
    plan.act(assign(placer, subject, Some(origin), Some(target)), &id, what, why);
}

/// Places `subject`, which has no node, once its last process has stopped.
fn plan_start(placer: &mut Placer<'_>, subject: Subject<'_>, plan: &mut Plan) {
    let view = placer.view;
    let id = id_of(subject);
    let has_process = |node_id: NodeId| match subject {
        Subject::Pageserver(id) => view.reports[&node_id].pageserver(id).is_some(),
        Subject::Endpoint(branch, kind) => view.may_have_process(node_id, branch, kind),
    };
    let is_stopping_at = |node_id: NodeId| {
        has_process(node_id)
            && view.reports[&node_id].reaches_store
            && placer.follows_catalog(node_id)
    };

    let is_late =
        placer.history.has_lasted(Condition::Unplaced(subject.work()), STOP_TIMEOUT, placer.now);
    if !is_late && let Some(last) = view.reports.keys().find(|node_id| is_stopping_at(**node_id)) {
        let why_not = format!("it is still stopping on {}", view.roster.name_of(*last));
        return plan.wait(ObstacleKind::Delay, &id, format!("start {id}"), why_not);
    }

    let target = match subject {
        // Unless it was released to move, a restart has lost its command, or has outlasted it.
        Subject::Endpoint(branch, kind @ EndpointKind::Primary) if !view.roster.is_rebalancing => {
            placer.choose_for_start(branch, kind)
        }
        _ => placer.choose(subject).map(|(target, _)| target),
    };
    let Some(target) = target else {
        return plan.wait(
            ObstacleKind::NoNode,
            &id,
            format!("start {id}"),
            lack_of_node(placer, subject, "no node"),
        );
    };
    placer.note_move(subject, target);
    let what = format!("start {id} on {}", view.roster.name_of(target));
    plan.act(
        assign(placer, subject, None, Some(target)),
        &id,
        what,
        "it should run, and has no node",
    );
}

/// Why `none` of the nodes can take `subject`.
fn lack_of_node(placer: &Placer<'_>, subject: Subject<'_>, none: &str) -> String {
    placer.lack_of_room(subject).unwrap_or_else(|| {
        format!(
            "{none} can take it. A node needs the role, access to a majority and to the object \
             store, and FUSE if any node has it"
        )
    })
}

/// Deposes primaries that should have stopped, on nodes that do not learn of it. One that has a
/// successor is deposed by that.
fn plan_fences(placer: &Placer<'_>, plan: &mut Plan) {
    let view = placer.view;
    let Some(catalog) = &view.catalog else { return };

    for (node_id, report) in view.reports.iter().filter(|(id, _)| !placer.follows_catalog(**id)) {
        for (id, _) in report.endpoints.iter().filter(|(_, endpoint)| endpoint.boot_id.is_some()) {
            let Some((kind @ EndpointKind::Primary, name)) = EndpointKind::of_process(id) else {
                continue;
            };
            let is_unplaced = |branch: &&Branch| branch.placement.node_id.is_none();
            let Some(branch) = catalog.live_branch(&name).ok().filter(is_unplaced) else {
                continue;
            };

            // A node that hangs reports the same for ever, so one fence has to be enough.
            if !report.health.hangs() && !view.is_in_operation(branch.timeline_id) {
                let node = view.roster.name_of(*node_id);
                let action = Action::Storage(StorageWork::Fence(SeenEndpoint::of(branch, kind)));
                let why =
                    format!("it was stopped, and {node} cannot read that in the object store");
                plan.act(action, id, format!("depose {id} on {node}"), why);
            }
        }
    }
}

/// Moves one pageserver or endpoint to a node with less load. It waits until all others serve, so
/// that at most one is away at a time.
fn plan_rebalancing(placer: &Placer<'_>, plan: &mut Plan) {
    let view = placer.view;
    let is_under_way = |(branch, kind): (&Branch, EndpointKind)| {
        let report = view.endpoint(branch, kind);
        // A script may take hours, and a replica may wait for a primary that nobody starts.
        let is_held = view.script_state(branch).is_some()
            || (branch.is_in_first_start() && !branch.placement.should_run);
        let lacks_room = branch.placement(kind).node_id.is_none_or(|id| !view.is_able(id))
            && placer.lack_of_room(Subject::Endpoint(branch, kind)).is_some();
        !is_held
            && !lacks_room
            && report.is_none_or(|report| {
                report.boot_id.is_none() && !report.is_down && !report.is_failing
            })
    };
    let is_starting =
        |id| view.pageserver(id).is_none_or(|own| own.history_seconds.is_none() && !own.is_failing);
    if view.wanted_endpoints().any(is_under_way)
        || view.pageservers().into_iter().any(is_starting)
        || !plan.actions.is_empty()
    {
        let why_not = "other starts and moves come first".to_owned();
        return plan.wait(ObstacleKind::Delay, "", "spread the work evenly".into(), why_not);
    }

    let Some((subject, origin)) =
        pageserver_to_spread(placer).or_else(|| endpoint_to_spread(placer))
    else {
        let action = Action::Roster(RosterChange::EndRebalancing);
        return plan.act(
            action,
            "",
            "end the rebalancing".into(),
            "no move would make the loads more even",
        );
    };

    let id = id_of(subject);
    let name = view.roster.name_of(origin);
    let why = format!("{name} has more to run than another node");
    plan.act(
        assign(placer, subject, Some(origin), None),
        &id,
        format!("stop and move {id} from {name}"),
        why,
    );
}

/// The pageserver whose move would do most for an even spread, and its node. Among equals that is
/// the one with the highest number.
fn pageserver_to_spread<'a>(placer: &Placer<'a>) -> Option<(Subject<'a>, NodeId)> {
    let placed = placer.view.roster.pageservers();
    let gains =
        placed.filter(|(_, origin)| placer.view.is_able(*origin)).filter_map(|(id, origin)| {
            let (target, objection) = placer.choose(Subject::Pageserver(id))?;
            let gain =
                placer.pageserver_load(origin).saturating_sub(placer.pageserver_load(target));
            (objection.is_none() && gain > 1).then_some((gain, id, origin))
        });
    gains.max().map(|(_, id, origin)| (Subject::Pageserver(id), origin))
}

/// The same for endpoints. Among equals the newest branch moves, and so `main` last.
fn endpoint_to_spread<'a>(placer: &Placer<'a>) -> Option<(Subject<'a>, NodeId)> {
    let view = placer.view;
    // A script would begin again on the next node.
    let movable = view.wanted_endpoints().filter(|(branch, _)| view.script_state(branch).is_none());
    let broken = placer.broken_nodes();
    let gains = movable.filter_map(|(branch, kind)| {
        let origin = branch.placement(kind).node_id.filter(|id| view.is_able(*id))?;
        let (target, objection) = placer.choose(Subject::Endpoint(branch, kind))?;
        let gain = placer.load(origin).saturating_sub(placer.load(target));
        let is_to_standby = branch.has_standby && branch.replica_placement.node_id == Some(target);
        (objection.is_none() && gain > 1 && !is_to_standby && !broken.contains(&target))
            .then_some((gain, branch, kind, origin))
    });
    let (_, branch, kind, origin) =
        gains.max_by_key(|(gain, branch, ..)| (*gain, branch.branch_id))?;
    Some((Subject::Endpoint(branch, kind), origin))
}

/// The action that gives `subject` to the node `to`, or releases it.
fn assign(
    placer: &Placer<'_>,
    subject: Subject<'_>,
    from: Option<NodeId>,
    to: Option<NodeId>,
) -> Action {
    let (branch, kind) = match subject {
        Subject::Endpoint(branch, kind) => (branch, kind),
        Subject::Pageserver(id) => {
            return Action::Roster(RosterChange::MovePageserver { id, from, to });
        }
    };

    Action::Catalog(match to {
        Some(node_id) => place(placer, branch, kind, node_id),
        None => CatalogChange::Release(SeenEndpoint::of(branch, kind)),
    })
}

fn place(placer: &Placer<'_>, branch: &Branch, kind: EndpointKind, to: NodeId) -> CatalogChange {
    let fenced_by = placer.view.endpoint(branch, kind).and_then(|report| report.fenced_by);
    let start =
        if placer.history.is_asleep(branch, kind) { Start::ForNextClient } else { Start::Now };
    CatalogChange::Place(
        SeenEndpoint::of(branch, kind),
        to,
        fenced_by.unwrap_or(Generation(0)),
        start,
    )
}

fn id_of(subject: Subject<'_>) -> String {
    match subject {
        Subject::Pageserver(id) => pageserver_id(id),
        Subject::Endpoint(branch, kind) => kind.process_id(&branch.name),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use catalog::roster::NodeState;
    use catalog::testing::catalog;
    use consensus::Member;
    use jiff::Timestamp;
    use types::{Incarnation, PageserverId};

    use super::*;
    use crate::observed::report::{EndpointReport, ScriptState};
    use crate::observed::view::tests::views;

    #[test]
    fn a_new_cluster_places_its_pageserver_once_three_nodes_have_a_majority() {
        let now = Now { clock: Timestamp::UNIX_EPOCH, uptime: Duration::ZERO };
        let mut view = views(3, &[]).remove(0);
        Arc::make_mut(&mut view.roster).pageserver = None;
        let planned = |view: &View| {
            let mut planned = Plan::default();
            plan(view, &History::default(), now, &mut planned);
            Vec::from_iter(planned.actions.into_iter().map(|planned| planned.action))
        };

        let start_on = |id| {
            let to = Some(NodeId(id));
            let id = PageserverId::FIRST;
            [Action::Roster(RosterChange::MovePageserver { id, from: None, to })]
        };
        assert_eq!(planned(&view), start_on(3));

        Arc::make_mut(view.reports.get_mut(&NodeId(3)).unwrap()).reaches_store = false;
        assert_eq!(planned(&view), start_on(2));

        for id in [NodeId(2), NodeId(3)] {
            Arc::make_mut(view.reports.get_mut(&id).unwrap()).has_majority = false;
        }
        assert_eq!(planned(&view), []);
    }

    #[test]
    fn a_replica_waits_until_the_first_start_of_its_primary_is_complete() {
        let mut catalog = catalog();
        let mut view = views(3, &[]).remove(0);
        let seen = SeenEndpoint::of(catalog.branch("dev").unwrap(), EndpointKind::Primary);
        let dev = catalog.place(&seen, NodeId(1), Generation(0)).unwrap();
        assert!(!has_checkpoint(&view, &dev));

        let placed_at = dev.placement.placed_at;
        let boot_id = Some(1);
        let report = EndpointReport { placed_at, boot_id, ..EndpointReport::default() };
        view.own_mut().endpoints.insert("endpoint-dev".into(), report);
        assert!(has_checkpoint(&view, &dev));
    }

    #[test]
    fn rebalancing_neither_awaits_nor_ends_a_branch_script() {
        let now = Now { clock: Timestamp::UNIX_EPOCH, uptime: Duration::ZERO };
        let mut catalog = catalog();
        let mut view = views(3, &[]).remove(0);
        for (name, script) in [("main", None), ("dev", None), ("test", Some(ScriptState::Running))]
        {
            let seen = SeenEndpoint::of(catalog.branch(name).unwrap(), EndpointKind::Primary);
            let placed_at =
                catalog.place(&seen, NodeId(1), Generation(0)).unwrap().placement.placed_at;
            let boot_id = script.is_none().then_some(1);
            let report = EndpointReport { placed_at, boot_id, script, ..EndpointReport::default() };
            view.own_mut().endpoints.insert(seen.process_id(), report);
        }
        catalog.quorum.members =
            vec![Member { node_id: NodeId(1), incarnation: Incarnation([0; 16]) }];
        view.catalog = Some(Arc::new(catalog));
        Arc::make_mut(&mut view.roster).pageserver = Some(NodeId(1));
        view.own_mut().history_seconds = Some(1);
        view.own_mut().runs_pageserver = true;

        let mut planned = Plan::default();
        plan_rebalancing(&Placer::new(&view, &History::default(), now), &mut planned);
        assert_eq!(planned.actions[0].subject, "endpoint-dev");
    }

    #[test]
    fn a_restart_that_the_planner_finishes_keeps_the_node_with_the_unlogged_tables() {
        let now = Now { clock: Timestamp::UNIX_EPOCH, uptime: Duration::ZERO };
        let mut catalog = catalog();
        let seen = |catalog: &Catalog, name| {
            SeenEndpoint::of(catalog.branch(name).unwrap(), EndpointKind::Primary)
        };
        for name in ["main", "dev"] {
            catalog.place(&seen(&catalog, name), NodeId(2), Generation(0)).unwrap();
        }
        let main = catalog.release(&seen(&catalog, "main"), true).unwrap();
        catalog.quorum.members =
            vec![Member { node_id: NodeId(1), incarnation: Incarnation([0; 16]) }];
        let mut view = views(3, &[]).remove(0);
        view.catalog = Some(Arc::new(catalog));

        let history = History::default();
        let stays = |view: &View| {
            let mut planned = Plan::default();
            let subject = Subject::Endpoint(&main, EndpointKind::Primary);
            plan_start(&mut Placer::new(view, &history, now), subject, &mut planned);
            let Action::Catalog(CatalogChange::Place(_, target, ..)) = planned.actions[0].action
            else {
                panic!("it is not placed")
            };
            target == NodeId(2)
        };
        assert!(stays(&view));
        Arc::make_mut(&mut view.roster).is_rebalancing = true;
        assert!(!stays(&view));
    }

    #[test]
    fn a_drain_stops_only_as_many_endpoints_as_find_room() {
        let now = Now { clock: Timestamp::UNIX_EPOCH, uptime: Duration::ZERO };
        let mut catalog = catalog();
        let mut view = views(3, &[]).remove(0);
        let seen = |catalog: &Catalog, name| {
            SeenEndpoint::of(catalog.branch(name).unwrap(), EndpointKind::Primary)
        };
        for (name, id) in [("main", 2), ("dev", 3), ("test", 3)] {
            catalog.place(&seen(&catalog, name), NodeId(id), Generation(0)).unwrap();
        }
        catalog.quorum.members =
            vec![Member { node_id: NodeId(1), incarnation: Incarnation([0; 16]) }];
        Arc::make_mut(&mut view.roster).nodes[2].state = NodeState::Drained;
        view.reports.values_mut().for_each(|report| Arc::make_mut(report).capacity = Some(1));

        let mut plan_and_apply = || {
            view.catalog = Some(Arc::new(catalog.clone()));
            let mut planned = Plan::default();
            plan(&view, &History::default(), now, &mut planned);
            let changes = planned.actions.iter().filter(|planned| match &planned.action {
                Action::Catalog(change) => change.apply(&mut catalog).unwrap(),
                _ => false,
            });
            (changes.count(), planned.obstacles.last().map(|last| last.why_not.clone()))
        };
        assert_eq!([plan_and_apply().0, plan_and_apply().0], [1, 1], "one stops, and starts");
        let (changes, why_not) = plan_and_apply();
        assert!(changes == 0 && why_not.unwrap().contains("max_endpoints"));
    }

    /// Otherwise the safekeepers would refuse its start on the next node too.
    #[test]
    fn a_fenced_endpoint_takes_the_generation_that_it_has_learned_to_its_next_node() {
        let mut main = catalog().branch("main").unwrap().clone();
        main.placement.node_id = Some(NodeId(1));
        let mut view = views(3, &[]).remove(0);
        let report = EndpointReport { fenced_by: Some(Generation(7)), ..EndpointReport::default() };
        view.own_mut().endpoints.insert("endpoint-main".into(), report);

        let subject = Subject::Endpoint(&main, EndpointKind::Primary);
        let seen = SeenEndpoint::of(&main, EndpointKind::Primary);
        let history = History::default();
        let now = Now { clock: jiff::Timestamp::UNIX_EPOCH, uptime: Duration::ZERO };
        assert_eq!(
            assign(&Placer::new(&view, &history, now), subject, Some(NodeId(1)), Some(NodeId(2))),
            Action::Catalog(CatalogChange::Place(seen, NodeId(2), Generation(7), Start::Now))
        );
    }
}
