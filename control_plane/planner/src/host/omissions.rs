//! Which endpoints a node leaves out of the report that the others get (hazard H-V13).
//!
//! The catalog says where each endpoint is to run, so it is enough to report the number of those
//! that serve, and to list those that sleep or do not serve. The first project's endpoints are
//! always listed: every node opens ports for them.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::host::duties;
use crate::observed::deadlines::Now;
use crate::observed::history::{Condition, History};
use crate::observed::report::{Omissions, Report};
use crate::observed::view::View;

/// A node that has not read a newer catalog after this long lists all its endpoints: they may have
/// to be deposed.
const BEHIND_MIN: Duration = Duration::from_secs(1);

/// What this node may leave out now. It has to note that in its report before it stops an endpoint.
pub fn decide(view: &View, history: &History, now: Now) -> Omissions {
    let own = view.own();
    let relies_on_list = |report: &Arc<Report>| !report.reaches_store;
    if view.roster.is_standalone()
        || view.reports.values().any(relies_on_list)
        || history.has_lasted(Condition::Behind(view.own_id, own.catalog_version), BEHIND_MIN, now)
    {
        return Omissions::default();
    }

    // A node that lacks a placement must hear of it, in case it runs the one before.
    let versions = view.reports.values().map(|report| report.catalog_version);
    let mut limit = versions.min().unwrap_or_default();
    let wanted = LazyCell::new(|| duties::endpoints(view, history, now).unwrap_or_default());
    let mut running = Vec::new();
    for (branch, kind) in view.wanted_endpoints().filter(|(branch, kind)| {
        branch.placement(*kind).node_id == Some(view.own_id) && !branch.has_ports()
    }) {
        let id = kind.process_id(&branch.name);
        let placed_at = branch.placement(kind).placed_at;
        let has_entry = own.endpoints.get(&id).is_some_and(|entry| entry.placed_at == placed_at);
        if has_entry && wanted.contains_key(&id) {
            running.push((id, placed_at));
        } else {
            // Its absence from the list must not be taken for good news.
            limit = limit.min(placed_at.saturating_sub(1));
        }
    }

    running.retain(|(_, placed_at)| *placed_at <= limit);
    Omissions {
        up_to: running.iter().map(|(_, placed_at)| *placed_at).max(),
        allowed: Arc::new(BTreeSet::from_iter(running.into_iter().map(|(id, _)| id))),
        count: 0,
    }
}

#[cfg(test)]
mod tests {
    use catalog::Catalog;
    use catalog::branch::Branch;
    use catalog::placement::SeenEndpoint;
    use catalog::roles::EndpointKind;
    use catalog::testing::catalog;
    use jiff::Timestamp;
    use types::{Generation, NodeId};

    use super::*;
    use crate::observed::report::EndpointReport;
    use crate::observed::view::tests::views;

    const PRIMARY: EndpointKind = EndpointKind::Primary;

    /// Node 1, which runs the endpoints of `shop:a` and `shop:b`, and node 2.
    struct Pair {
        views: Vec<View>,
        catalog: Catalog,
    }

    impl Pair {
        fn new() -> Pair {
            let mut pair = Pair { views: views(2, &[]), catalog: catalog() };
            for (old, new) in [("dev", "shop:a"), ("test", "shop:b")] {
                let branch = pair.catalog.branch(old).unwrap().clone();
                pair.catalog.branches.remove(branch.timeline_id);
                pair.catalog.branches.put(Branch { name: new.into(), ..branch });
                let placed_at = pair.place(new);
                let entry = EndpointReport { placed_at, boot_id: Some(7), ..Default::default() };
                pair.views[0].own_mut().endpoints.insert(PRIMARY.process_id(new), entry);
            }
            pair
        }

        fn seen(&self, name: &str) -> SeenEndpoint {
            SeenEndpoint::of(self.catalog.branch(name).unwrap(), PRIMARY)
        }

        fn place(&mut self, name: &str) -> u64 {
            self.catalog.place(&self.seen(name), NodeId(1), Generation(0)).unwrap();
            self.catalog.version += 1;
            self.catalog.version
        }

        /// How many endpoints node 1 lists once both have the catalog, and which ones node 2 takes
        /// to serve.
        fn exchange(&mut self) -> (usize, [bool; 2]) {
            for view in &mut self.views {
                view.set_desired(view.roster.clone(), Some(Arc::new(self.catalog.clone())));
                let own = view.own_mut();
                own.catalog_version = self.catalog.version;
            }
            let told = self.views[1].reports_for(NodeId(1));
            self.views[0].receive(NodeId(2), told);

            let now = Now { clock: Timestamp::UNIX_EPOCH, uptime: Duration::ZERO };
            self.views[0].own_mut().omissions = decide(&self.views[0], &History::default(), now);
            let told = self.views[0].reports_for(NodeId(2));
            let report = told[&NodeId(1)].clone();
            assert_eq!(report.load(), self.views[0].own().load());
            self.views[1].receive(NodeId(1), told);

            let serves =
                |name| self.views[1].is_serving(self.catalog.branch(name).unwrap(), PRIMARY);
            (report.endpoints.len(), ["shop:a", "shop:b"].map(serves))
        }
    }

    #[test]
    fn only_endpoints_that_do_not_serve_are_listed() {
        let mut pair = Pair::new();
        assert_eq!(pair.exchange(), (0, [true, true]));

        let id = PRIMARY.process_id("shop:a");
        pair.views[0].own_mut().endpoints.get_mut(&id).unwrap().is_asleep = true;
        assert_eq!(pair.exchange(), (1, [true, true]));
        pair.views[0].own_mut().endpoints.get_mut(&id).unwrap().boot_id = None;
        assert_eq!(pair.exchange(), (1, [false, true]));
    }

    #[test]
    fn an_endpoint_between_two_of_its_processes_does_not_count_as_serving() {
        let mut pair = Pair::new();
        pair.place("shop:a");
        assert_eq!(pair.exchange(), (1, [false, true]));

        pair.views[0].own_mut().endpoints.remove(&PRIMARY.process_id("shop:a"));
        assert_eq!(pair.exchange(), (0, [false, true]));
    }

    #[test]
    fn all_are_listed_for_a_node_that_cannot_read_the_catalog() {
        let mut pair = Pair::new();
        pair.views[1].set_reaches_store(false);
        assert_eq!(pair.exchange(), (2, [true, true]));
    }
}
