//! What one node runs, and which clients it lets in.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::Catalog;
use catalog::branch::Branch;
use catalog::placement::SeenEndpoint;
use catalog::roles::EndpointKind;
use catalog::roster::Roster;
use types::{NodeId, PageserverId, TimelineId};

use crate::observed::deadlines::Now;
use crate::observed::history::{CUT_MIN, Condition, History};
use crate::observed::report::Report;
use crate::observed::view::View;

/// A node without a majority ends its endpoints after this time: they may have successors, and
/// their sessions would read the past (hazard H-N19).
pub const ALONE_MAX: Duration = Duration::from_secs(10);

/// The endpoints that this node should run, by the ids of their processes. `None` while it has no
/// catalog: then it starts nothing and stops nothing.
pub fn endpoints(
    view: &View,
    history: &History,
    now: Now,
) -> Option<BTreeMap<String, SeenEndpoint>> {
    view.catalog.as_ref()?;
    if view.own().is_stopping || history.has_lasted(Condition::IsAlone, ALONE_MAX, now) {
        return Some(BTreeMap::new());
    }

    let here = view
        .wanted_endpoints()
        .filter(|(branch, kind)| branch.placement(*kind).node_id == Some(view.own_id))
        .map(|(branch, kind)| (kind.process_id(&branch.name), SeenEndpoint::of(branch, kind)))
        .filter(|(_, seen)| !view.has_successor(seen));
    Some(here.collect())
}

/// Whether an endpoint that has to leave this node must be killed. A clean stop needs the quorum,
/// and the term that the compute has.
pub fn must_kill(view: &View, endpoint: &SeenEndpoint) -> bool {
    let branch =
        view.catalog.as_ref().and_then(|catalog| catalog.branches.get(endpoint.timeline_id));
    let node_id = branch.and_then(|branch| branch.placement(endpoint.kind).node_id);
    node_id.is_some_and(|id| id != view.own_id)
        || view.has_successor(endpoint)
        || !view.has_majority()
        || branch.is_some_and(Branch::awaits_recovery)
        || view.catalog.as_ref().is_some_and(|catalog| catalog.is_recovering)
}

/// The branch whose next start may use a seal that the node `own_id` has of a timeline. There is
/// none if the branch was deleted or restored, or has been given to another node since.
pub fn owner_of_seal(catalog: &Catalog, own_id: NodeId, id: TimelineId) -> Option<&Branch> {
    let branch = catalog.branches.get(id).filter(|branch| !branch.deleting)?;
    let last = branch.placement.node_id.or(branch.placement.last_node_id);
    last.is_none_or(|last| last == own_id).then_some(branch)
}

/// Whether other nodes reach one that this node does not.
pub fn others_reach_more(view: &View) -> bool {
    view.reports.keys().any(|id| view.is_cut(view.own_id, *id))
}

/// Whether a node that starts keeps its copy of the catalog. Only the object store can tell a
/// standalone one that its cluster was restored elsewhere while it was down. But if its safekeepers
/// have gone on running, the cluster was not down, and this node knows as much as its predecessor.
pub fn keeps_copy(roster: &Roster, has_running_safekeeper: bool) -> bool {
    !roster.is_standalone() || has_running_safekeeper
}

/// Whether a node that has started without the object store may go by its `copy` of the catalog. It
/// may have been down for long, so the others must not know better.
pub fn may_use_copy(view: &View, copy: &Catalog) -> bool {
    let is_newer = |report: &Arc<Report>| {
        report.catalog_version > copy.version || report.roster_version > view.roster.version
    };
    view.has_majority() && !view.reports.values().any(is_newer)
}

/// How a pageserver is started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageserverMode {
    /// As the writer of its timelines.
    Online,
    /// Without the object store, to serve what its disk has.
    Offline,
}

/// How this node may start a pageserver now, if at all.
///
/// A start on a remembered roster could fence a successor. So without the object store the
/// pageserver is kept from writing there, unless there is no other node.
pub fn pageserver_mode(view: &View, id: PageserverId) -> Option<PageserverMode> {
    if view.node_of_pageserver(id) != Some(view.own_id) {
        None
    } else if view.own().reaches_store || view.roster.is_standalone() {
        Some(PageserverMode::Online)
    } else {
        (view.has_lost_store && view.catalog.is_some()).then_some(PageserverMode::Offline)
    }
}

/// The value of [`Report::is_cut_from_pageserver`].
pub fn is_cut_from_pageserver(view: &View, history: &History, now: Now) -> bool {
    let is_cut = |owner| history.has_lasted(Condition::OnlyOthersHear(owner), CUT_MIN, now);
    view.has_cuts() && view.nodes_with_pageservers().into_iter().any(is_cut)
}

/// Whether this node should take the clients of an endpoint, if only to hold them while it moves. A
/// node that cannot lead there refuses them, so that they try the next host (hazard H-N86).
pub fn accepts_clients(
    view: &View,
    history: &History,
    branch: &Branch,
    kind: EndpointKind,
    now: Now,
) -> bool {
    let lasts = |condition| history.has_lasted(condition, CUT_MIN, now);
    let is_cut =
        branch.placement(kind).node_id.is_some_and(|id| lasts(Condition::OnlyOthersHear(id)));
    let is_behind = lasts(Condition::Behind(view.own_id, view.own().catalog_version));
    view.has_majority() && !is_cut && (!is_behind || view.is_serving(branch, kind))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observed::view::tests::views;

    #[test]
    fn a_seal_stays_through_a_restart_and_until_another_node_gets_its_endpoint() {
        let mut catalog = catalog::testing::catalog();
        let id = catalog.branch("dev").unwrap().timeline_id;
        let seen = |catalog: &Catalog| {
            SeenEndpoint::of(catalog.branches.get(id).unwrap(), EndpointKind::Primary)
        };

        for (node_id, is_kept) in [(NodeId(1), true), (NodeId(2), false)] {
            catalog.place(&seen(&catalog), node_id, types::Generation(0)).unwrap();
            assert_eq!(owner_of_seal(&catalog, NodeId(1), id).is_some(), is_kept);
            catalog.release(&seen(&catalog), true).unwrap();
            assert_eq!(owner_of_seal(&catalog, NodeId(1), id).is_some(), is_kept);
        }

        catalog.branches.change(id, |branch| branch.deleting = true);
        assert!(owner_of_seal(&catalog, NodeId(2), id).is_none());
    }

    #[test]
    fn a_primary_that_needs_all_votes_moves_only_where_that_can_help() {
        let without_third = views(3, &[(1, 3), (2, 3)]).remove(0);
        assert!(!others_reach_more(&without_third));
        assert!(others_reach_more(&views(3, &[(1, 3)])[0]));
    }
}
