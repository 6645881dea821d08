//! What a node remembers of its earlier views: for how long each trouble has lasted, and what has
//! moved or failed lately.
//!
//! Every node keeps this, not only the one in control, and derives it from the views alone. So a
//! node that takes control knows what its predecessor knew. Nothing here is durable: after a
//! restart all waiting starts again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::branch::{Branch, BranchId};
use catalog::roles::EndpointKind;
use catalog::roster::NodeRole;
use types::{Generation, NodeId, PageserverId};

use crate::observed::deadlines::{self, Deadlines, Now, Verdict};
use crate::observed::view::{Snapshot, View};

/// A node that is lost is so to all others within this time. After it, the network is at fault.
pub const CUT_MIN: Duration = Duration::from_secs(3);
/// After a move, the same work stays where it is for this long. The backoff doubles with each
/// further move, so that hosts which are only slow do not pass it around (hazard H-N9).
const MOVE_DELAY_MIN: Duration = Duration::from_secs(1);
const MOVE_DELAY_MAX: Duration = Duration::from_secs(16);
/// After this long without a move the backoff is reset. A node on which some work has failed is
/// avoided for as long, and twice as long after each further failure.
const CALM: Duration = Duration::from_secs(60);
const CALM_MAX: Duration = Duration::from_secs(16 * 60);

/// Something that runs on one node, and can move to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    /// A pageserver.
    Pageserver(PageserverId),
    /// An endpoint of a branch.
    Endpoint(BranchId, EndpointKind),
}

/// Something that is true of a view, and matters once it has lasted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// This node and a majority reach each other.
    HasMajority,
    /// They do not.
    IsAlone,
    /// Some node is in control.
    HasController,
    /// This node cannot reach that one, although others can.
    OnlyOthersHear(NodeId),
    /// No report of that node arrives, not even through others.
    Unheard(NodeId),
    /// That node and the node of this pageserver cannot reach each other, although the latter is
    /// not lost.
    CutFromPageserver(NodeId, PageserverId),
    /// That node has a pageserver, and is drained or being removed.
    PageserverIsDrained(NodeId),
    /// The probes of that node have found something.
    Unhealthy(NodeId),
    /// They have found that it hangs. An older finding must not shorten the wait for this one.
    Hangs(NodeId),
    /// That node cannot commit, and another one could.
    WithoutQuorum(NodeId),
    /// That node cannot reach the object store, and another one can.
    WithoutStore(NodeId),
    /// That node stays at this version of the catalog, although there is a newer one.
    Behind(NodeId, u64),
    /// This work should run, and has no node.
    Unplaced(Work),
    /// The quorum of this generation is joint, and too few of its successors work.
    JointQuorumStuck(Generation),
}

#[derive(Clone, Copy, Debug)]
struct Move {
    at: Duration,
    delay: Duration,
    /// The node that the work left, and that node's boot id then.
    origin: (NodeId, u64),
}

#[derive(Clone, Copy, Debug)]
struct Failure {
    last_seen_at: Duration,
    avoided_for: Duration,
    boot_id: u64,
}

/// What is remembered of one piece of work.
#[derive(Clone, Debug, Default)]
struct Past {
    node_id: Option<NodeId>,
    is_failing: bool,
    /// Whether the endpoint slept when it was last seen to take clients.
    is_asleep: Option<bool>,
    last_move: Option<Move>,
    failures: BTreeMap<NodeId, Failure>,
    extensions: BTreeSet<String>,
}

/// A node's memory of its views.
#[derive(Debug, Default)]
pub struct History {
    /// The uptime at which each condition that holds now became true.
    since: BTreeMap<Condition, Duration>,
    /// The view from which the conditions were last computed.
    last: Option<Snapshot>,
    work: BTreeMap<Work, Past>,
    /// The last boot id that each node has reported.
    boot_ids: BTreeMap<NodeId, u64>,
    /// The extensions that some node has, or had while it ran.
    extensions: BTreeSet<String>,
    /// When branches expire.
    pub deadlines: Deadlines,
    /// The sum of the nodes' renewals of each ephemeral branch at the last poll.
    renewals: BTreeMap<BranchId, u64>,
    verdicts: BTreeMap<BranchId, Verdict>,
    polled_at: Duration,
}

impl History {
    /// Takes in the present view. Call this after each change of the view, and several times a
    /// second.
    pub fn observe(&mut self, view: &View, now: Now) {
        if !self.last.as_ref().is_some_and(|last| last.is_of(view)) {
            self.last = Some(view.snapshot());
            self.boot_ids.extend(view.reports.iter().map(|(id, report)| (*id, report.boot_id)));

            let since = |condition| self.since.get(&condition).copied().unwrap_or(now.uptime);
            self.since = conditions(view).into_iter().map(|holds| (holds, since(holds))).collect();
            self.observe_work(view, now.uptime);
        } else {
            // Time alone changes only what is remembered of moves and failures.
            for past in self.work.values_mut().filter(|past| past.has_memories()) {
                past.observe(past.node_id, past.is_failing, &self.boot_ids, now.uptime);
            }
        }

        if now.uptime >= self.polled_at + deadlines::POLL_INTERVAL {
            self.polled_at = now.uptime;
            self.poll_deadlines(view, now);
            for offered in view.reports.values().filter_map(|report| report.extensions.as_ref()) {
                if !offered.is_subset(&self.extensions) {
                    self.extensions.extend(offered.iter().cloned());
                }
            }
        }
    }

    fn observe_work(&mut self, view: &View, now: Duration) {
        let mut earlier = std::mem::take(&mut self.work);

        for id in view.pageservers() {
            let mut past = earlier.remove(&Work::Pageserver(id)).unwrap_or_default();
            let is_failing = view.pageserver(id).is_some_and(|report| report.is_failing);
            past.observe(view.roster.node_of_pageserver(id), is_failing, &self.boot_ids, now);
            self.work.insert(Work::Pageserver(id), past);
        }

        for (branch, kind) in view.wanted_endpoints() {
            let work = Work::Endpoint(branch.branch_id, kind);
            let mut past = earlier.remove(&work).unwrap_or_default();
            let report = view.endpoint(branch, kind);

            // Without its pageserver, every start fails everywhere.
            let is_failing = report.is_some_and(|report| report.is_failing)
                && view.has_pageserver(view.pageserver_of(branch));
            past.observe(branch.placement(kind).node_id, is_failing, &self.boot_ids, now);
            match report {
                Some(report) if report.boot_id.is_some() => {
                    past.is_asleep = Some(report.is_asleep && !report.is_waking)
                }
                // A client has woken it, and its start has failed.
                Some(report) if report.is_down || report.fenced_by.is_some() => {
                    past.is_asleep = past.is_asleep.and(Some(false));
                }
                _ => {}
            }
            past.extensions
                .extend(report.iter().flat_map(|report| report.extensions.iter().cloned()));
            self.work.insert(work, past);
        }
    }

    fn poll_deadlines(&mut self, view: &View, now: Now) {
        let Some(catalog) = &view.catalog else { return };
        self.deadlines.keep(|id| catalog.branches.live(id).is_some());
        let earlier = std::mem::take(&mut self.renewals);
        self.verdicts.clear();

        // A client cannot renew while nobody is in control.
        let sees_renewals = view.has_majority() && view.controller().is_some();

        let can_expire = |branch: &&Branch| {
            branch.ephemeral || (branch.expires_at.is_some() && !catalog.holds_expiry_of(branch))
        };
        for branch in
            catalog.branches.watched().filter(|branch| !branch.deleting).filter(can_expire)
        {
            let id = branch.branch_id;
            let renewals =
                view.reports.values().filter_map(|report| report.renewals.get(&id)).sum();
            self.renewals.insert(id, renewals);

            // If the client never renews, a running endpoint is the only sign of use.
            let runs = branch.endpoints().any(|kind| view.is_serving(branch, kind));
            let is_used =
                earlier.get(&id) != Some(&renewals) || (runs && branch.lease_seconds.is_none());
            if is_used || !sees_renewals {
                self.deadlines.renew(branch);
            }

            self.verdicts.insert(id, self.deadlines.poll(branch, now));
        }
    }

    /// Whether `condition` holds, and has held for at least `time`.
    pub fn has_lasted(&self, condition: Condition, time: Duration, now: Now) -> bool {
        self.since.get(&condition).is_some_and(|since| now.uptime.saturating_sub(*since) >= time)
    }

    /// Whether some node has had a trouble of its own for less than `time`. It may only be busy,
    /// or its reports may be about to come by another way.
    pub fn has_new_trouble(&self, time: Duration, now: Now) -> bool {
        let is_trouble = |condition: &Condition| {
            use Condition::{Hangs, Unhealthy, Unheard, WithoutStore};
            matches!(condition, Hangs(_) | Unhealthy(_) | Unheard(_) | WithoutStore(_))
        };
        let mut troubles = self.since.keys().filter(|condition| is_trouble(condition));
        troubles.any(|condition| !self.has_lasted(*condition, time, now))
    }

    /// For how much longer `work` has to stay where it is, because it has just moved.
    pub fn move_backoff(&self, work: Work, now: Now) -> Duration {
        let last = self.work.get(&work).and_then(|past| past.last_move);
        last.map_or(Duration::ZERO, |last| (last.at + last.delay).saturating_sub(now.uptime))
    }

    /// When `work` last failed on a node, if that node is still to be avoided.
    pub fn failed_at(&self, work: Work, node_id: NodeId, now: Now) -> Option<Duration> {
        let failure = self.work.get(&work)?.failures.get(&node_id)?;
        (now.uptime < failure.last_seen_at + failure.avoided_for).then_some(failure.last_seen_at)
    }

    /// The nodes that some work [avoids](History::failed_at).
    pub fn avoided_nodes(&self, now: Now) -> BTreeSet<NodeId> {
        let failures = self.work.values().flat_map(|past| &past.failures);
        let recent = failures.filter(|(_, last)| now.uptime < last.last_seen_at + last.avoided_for);
        recent.map(|(id, _)| *id).collect()
    }

    /// Whether an endpoint sleeps, or slept until its node was lost. In doubt it counts as awake,
    /// unless a recovery has taken it from its node.
    pub fn is_asleep(&self, branch: &Branch, kind: EndpointKind) -> bool {
        let placement = branch.placement(kind);
        let past = self.work.get(&Work::Endpoint(branch.branch_id, kind));
        let seen = past.and_then(|past| past.is_asleep);
        seen.unwrap_or(placement.begins_asleep && placement.node_id.is_none())
    }

    /// The extensions that an endpoint was seen to use, of those that some node lacks.
    pub fn extensions_of(&self, work: Work) -> impl Iterator<Item = &String> {
        self.work.get(&work).into_iter().flat_map(|past| &past.extensions)
    }

    /// The extensions that some node has or had, and that another one lacks.
    pub fn disputed_extensions(&self, view: &View) -> BTreeSet<String> {
        let offers = view.reports.values().filter_map(|report| report.extensions.as_ref());
        offers.flat_map(|offered| self.extensions.difference(offered)).cloned().collect()
    }

    /// The branches that can expire, and how they stood at the last poll.
    pub fn verdicts(&self) -> impl Iterator<Item = (BranchId, Verdict)> {
        self.verdicts.iter().map(|(id, verdict)| (*id, *verdict))
    }
}

impl Past {
    fn has_memories(&self) -> bool {
        self.last_move.is_some() || !self.failures.is_empty()
    }

    fn observe(
        &mut self,
        node_id: Option<NodeId>,
        is_failing: bool,
        boot_ids: &BTreeMap<NodeId, u64>,
        now: Duration,
    ) {
        let boot_id = |id: NodeId| boot_ids.get(&id).copied().unwrap_or_default();

        // A node that has come back as a new process had really died, and may have been repaired.
        self.last_move
            .take_if(|last| now >= last.at + CALM || boot_id(last.origin.0) != last.origin.1);
        self.failures.retain(|id, failure| {
            failure.boot_id == boot_id(*id) && now < failure.last_seen_at + 2 * CALM_MAX
        });

        // A move that begins with a clean stop leaves the work without a node for a moment, and
        // does not count.
        if let (Some(origin), Some(target)) = (self.node_id, node_id)
            && origin != target
        {
            let delay =
                self.last_move.map_or(MOVE_DELAY_MIN, |last| (2 * last.delay).min(MOVE_DELAY_MAX));
            self.last_move = Some(Move { at: now, delay, origin: (origin, boot_id(origin)) });
        }

        if is_failing && let Some(id) = node_id {
            let goes_on = self.is_failing && self.node_id == node_id;
            let avoided_for = match self.failures.get(&id) {
                Some(earlier) if goes_on => earlier.avoided_for,
                Some(earlier) => (2 * earlier.avoided_for).min(CALM_MAX),
                None => CALM,
            };
            self.failures
                .insert(id, Failure { last_seen_at: now, avoided_for, boot_id: boot_id(id) });
        }

        (self.node_id, self.is_failing) = (node_id, is_failing);
    }
}

/// All conditions that hold in `view`.
fn conditions(view: &View) -> Vec<Condition> {
    let mut all =
        vec![if view.has_majority() { Condition::HasMajority } else { Condition::IsAlone }];
    all.extend(view.able(NodeRole::Control).next().map(|_| Condition::HasController));
    let newest = view.reports.values().map(|report| report.catalog_version).max().unwrap_or(0);
    let newest = newest.max(view.catalog.as_ref().map_or(0, |catalog| catalog.version));

    let unheard = view.own().unreachable.iter().filter(|id| !view.reports.contains_key(id));
    all.extend(unheard.copied().map(Condition::Unheard));

    // If nobody hears the pageserver, the first to do so again must not get the others' endpoints.
    let may_be_cut = |(_, owner): &(_, NodeId)| {
        view.has_cuts() && !view.is_lost(*owner) && view.reports.contains_key(owner)
    };
    let pageservers = Vec::from_iter(view.roster.pageservers().filter(may_be_cut));
    for (id, report) in &view.reports {
        let mut note = |holds: bool, condition| all.extend(holds.then_some(condition));
        note(view.is_cut(view.own_id, *id) && !view.is_lost(*id), Condition::OnlyOthersHear(*id));
        for (pageserver, owner) in &pageservers {
            note(view.is_cut(*id, *owner), Condition::CutFromPageserver(*id, *pageserver));
        }
        note(report.health != Default::default(), Condition::Unhealthy(*id));
        note(report.health.hangs(), Condition::Hangs(*id));
        note(report.catalog_version < newest, Condition::Behind(*id, report.catalog_version));
        note(
            !report.reaches_store && view.able(NodeRole::Pageserver).next().is_some(),
            Condition::WithoutStore(*id),
        );

        // That node may hear safekeepers whose reports do not get as far as to this one.
        let knows_better = report.catalog_version == newest && !report.lacks_quorum;
        note(
            !knows_better
                && !view.can_commit(*id)
                && view.able(NodeRole::Compute).any(|node| view.can_commit(node.node_id)),
            Condition::WithoutQuorum(*id),
        );
    }

    for id in view.pageservers() {
        match view.roster.node_of_pageserver(id) {
            None => all.push(Condition::Unplaced(Work::Pageserver(id))),
            Some(owner) if view.has_pageserver_to_drain(owner) => {
                all.push(Condition::PageserverIsDrained(owner));
            }
            Some(_) => {}
        }
    }
    for (branch, kind) in view.wanted_endpoints() {
        if branch.placement(kind).node_id.is_none() {
            all.push(Condition::Unplaced(Work::Endpoint(branch.branch_id, kind)));
        }
    }

    if let Some(catalog) = &view.catalog
        && !catalog.quorum.successors.is_empty()
        && !view.can_commit(view.own_id)
    {
        all.push(Condition::JointQuorumStuck(catalog.quorum.generation));
    }

    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hazard H-N9.
    #[test]
    fn delays_double_while_hosts_only_stand_still() {
        let mut boot_ids = BTreeMap::new();
        let mut past = Past::default();
        past.observe(Some(NodeId(1)), false, &boot_ids, Duration::ZERO);

        let mut moves = Vec::new();
        for now in (0..70).map(Duration::from_secs) {
            if past.last_move.is_none_or(|last| now >= last.at + last.delay) {
                moves.push(now.as_secs());
                past.observe(past.node_id.map(|id| NodeId(3 - id.0)), false, &boot_ids, now);
            }
        }
        assert_eq!(moves, [0, 1, 3, 7, 15, 31, 47, 63]);

        boot_ids.extend([(NodeId(1), 1), (NodeId(2), 1)]);
        past.observe(past.node_id, false, &boot_ids, Duration::from_secs(70));
        assert!(past.last_move.is_none(), "the node that it left had really died");
    }
}
