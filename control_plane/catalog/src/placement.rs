//! The changes of the catalog that start, stop and move endpoints. No IO.
//!
//! Each change names the placement that its author saw, and is refused if that has changed. So of
//! two nodes that decide at the same time, only one succeeds.

use std::collections::BTreeSet;

use types::{Generation, Lsn, NodeId, TimelineId};

use crate::addresses::{FIRST_BRANCH_PORT, LAST_BRANCH_PORT, POSTGRES_PORT};
use crate::branch::{Branch, Placement};
use crate::roles::EndpointKind;
use crate::{Catalog, CatalogError, DEFAULT_PROJECT, MAIN};

/// An endpoint, as the author of a change saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenEndpoint {
    /// The name of its branch.
    pub branch: String,
    /// Its branch's timeline.
    pub timeline_id: TimelineId,
    /// Which of the branch's endpoints it is.
    pub kind: EndpointKind,
    /// See [`Placement::placed_at`].
    pub placed_at: u64,
}

impl SeenEndpoint {
    /// An endpoint of `branch`.
    pub fn of(branch: &Branch, kind: EndpointKind) -> SeenEndpoint {
        SeenEndpoint {
            branch: branch.name.clone(),
            timeline_id: branch.timeline_id,
            kind,
            placed_at: branch.placement(kind).placed_at,
        }
    }

    /// The id of its process.
    pub fn process_id(&self) -> String {
        self.kind.process_id(&self.branch)
    }

    fn changed(&self) -> CatalogError {
        CatalogError::Changed(self.branch.clone())
    }
}

impl Catalog {
    /// The branch of an endpoint whose placement is still the one that was seen.
    pub fn same_endpoint(&self, seen: &SeenEndpoint) -> Result<&Branch, CatalogError> {
        let branch = self.branches.get(seen.timeline_id).ok_or_else(|| seen.changed())?;
        if branch.placement(seen.kind).placed_at != seen.placed_at {
            return Err(seen.changed());
        }
        Ok(branch)
    }

    /// How many endpoints a node is to run.
    pub fn load_of(&self, node_id: NodeId) -> usize {
        let live = self.branches.watched().filter(|branch| !branch.deleting);
        let placements =
            live.flat_map(|branch| branch.endpoints().map(|kind| branch.placement(kind)));
        placements.filter(|placement| placement.node_id == Some(node_id)).count()
    }

    /// Gives an endpoint to a node, and returns its branch.
    ///
    /// A primary gets a generation above all that the catalog knows, and above `generation_seen`.
    /// Safekeepers know a higher one than the catalog if the object store was restored from a copy.
    pub fn place(
        &mut self,
        seen: &SeenEndpoint,
        node_id: NodeId,
        generation_seen: Generation,
    ) -> Result<Branch, CatalogError> {
        let mut branch = self.same_endpoint(seen)?.clone();
        if branch.deleting {
            return Err(seen.changed());
        }
        branch.check_not_snapshot()?;
        self.check_no_recovery_due(&branch)?;

        if branch.has_ports() && branch.port_of(seen.kind) == 0 {
            let is_main = branch.name == MAIN && seen.kind == EndpointKind::Primary;
            let port = if is_main { POSTGRES_PORT } else { self.take_port(|_| true)? };
            branch.set_port_of(seen.kind, port);
        }

        let mut placement = Placement {
            should_run: true,
            node_id: Some(node_id),
            placed_at: self.version + 1,
            ..Placement::default()
        };
        if seen.kind == EndpointKind::Primary {
            placement.generation = Some(branch.take_generation(generation_seen));
        }

        branch.set_placement(seen.kind, placement);
        self.branches.put(branch.clone());
        Ok(branch)
    }

    /// Sets [`Placement::begins_asleep`], in the change that places an endpoint.
    pub fn let_begin_asleep(&mut self, seen: &SeenEndpoint) {
        self.branches.change(seen.timeline_id, |branch| {
            let placement = Placement { begins_asleep: true, ..branch.placement(seen.kind) };
            branch.set_placement(seen.kind, placement);
        });
    }

    /// Sets [`Placement::is_temporary`]. The placement stays the one that was seen.
    pub fn set_temporary(&mut self, seen: &SeenEndpoint, is_temporary: bool) {
        self.branches.change(seen.timeline_id, |branch| {
            let placement = Placement { is_temporary, ..branch.placement(seen.kind) };
            branch.set_placement(seen.kind, placement);
        });
    }

    /// Takes an endpoint from its node, which then stops it. Returns its branch.
    pub fn release(
        &mut self,
        seen: &SeenEndpoint,
        should_run: bool,
    ) -> Result<Branch, CatalogError> {
        let mut branch = self.same_endpoint(seen)?.clone();
        let before = branch.placement(seen.kind);
        let placement = Placement {
            should_run: should_run && !branch.deleting,
            last_node_id: before.node_id.or(before.last_node_id),
            placed_at: self.version + 1,
            ..Placement::default()
        };

        branch.set_placement(seen.kind, placement);
        self.branches.put(branch.clone());
        Ok(branch)
    }

    /// As [`Catalog::release`], and no client starts the endpoint until a command has.
    pub fn stop_on_purpose(&mut self, seen: &SeenEndpoint) -> Result<(), CatalogError> {
        let mut branch = self.release(seen, false)?;
        branch.set_placement(
            seen.kind,
            Placement { is_stopped: true, ..branch.placement(seen.kind) },
        );
        self.branches.put(branch);
        Ok(())
    }

    /// As [`Catalog::stop_on_purpose`], and the endpoint [is removed](Placement::is_removed).
    pub fn remove_endpoint(&mut self, seen: &SeenEndpoint) -> Result<(), CatalogError> {
        self.stop_on_purpose(seen)?;
        self.branches.change(seen.timeline_id, |branch| {
            let placement = Placement { is_removed: true, ..branch.placement(seen.kind) };
            branch.set_options(seen.kind, Default::default());
            branch.set_placement(seen.kind, placement);
        });
        Ok(())
    }

    /// Gives a generation to a placement that an earlier version has written. Returns its branch.
    pub fn complete_placement(&mut self, seen: &SeenEndpoint) -> Result<Branch, CatalogError> {
        let mut branch = self.same_endpoint(seen)?.clone();
        branch.placement.generation = Some(branch.take_generation(Generation(0)));
        self.branches.put(branch.clone());
        Ok(branch)
    }

    /// Records that the primary of this placement has disabled the subscriptions that came with
    /// its branch, and has done all else that a first start does, with WAL up to `end_lsn`. A node
    /// of an earlier version does not tell that position.
    pub fn confirm_first_start(
        &mut self,
        seen: &SeenEndpoint,
        end_lsn: Option<Lsn>,
    ) -> Result<(), CatalogError> {
        let branch = self.same_endpoint(seen)?;
        if !branch.preparation.is_under_way() {
            return Ok(());
        }
        // Whether subscriptions are still inherited shows in the data itself.
        let has_worked = branch.preparation.has_steps() || self.begins_with_source(branch);
        let end_lsn = if has_worked { end_lsn } else { None };
        self.branches.change(seen.timeline_id, |branch| {
            branch.preparation.confirm(branch.pg_timeline_id, end_lsn);
        });
        Ok(())
    }

    /// Whether `port` belongs to an endpoint. Nothing listens on it while that is stopped.
    pub fn has_port(&self, port: u16) -> bool {
        self.ports().any(|taken| taken == port)
    }

    /// The ports of all endpoints.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        let branches = self.branches.of_project(DEFAULT_PROJECT, "");
        branches.flat_map(|branch| branch.endpoints().map(|kind| branch.port_of(kind)))
    }

    /// The next port that no endpoint has and that `is_free`.
    ///
    /// Branches share passwords, so the port of a deleted branch would lead its clients into
    /// another one (hazard H-N85). Ports therefore count up, and begin again only after the last.
    pub fn take_port(&mut self, is_free: impl Fn(u16) -> bool) -> Result<u16, CatalogError> {
        let taken: BTreeSet<u16> = self.ports().collect();

        // Earlier versions gave out the lowest free port, at most two for each branch.
        let used_before =
            2 * self.pg_timeline_id_last.0 % u32::from(LAST_BRANCH_PORT - FIRST_BRANCH_PORT);
        let last = self.port_last.unwrap_or(FIRST_BRANCH_PORT + used_before as u16);

        let port = (last.saturating_add(1)..=LAST_BRANCH_PORT)
            .chain(FIRST_BRANCH_PORT..=last.min(LAST_BRANCH_PORT))
            .find(|port| !taken.contains(port) && is_free(*port))
            .ok_or(CatalogError::NoPort)?;
        self.port_last = Some(port);
        Ok(port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::catalog;

    fn place(catalog: &mut Catalog, name: &str) -> Branch {
        let seen = SeenEndpoint::of(catalog.branch(name).unwrap(), EndpointKind::Primary);
        let placed = catalog.place(&seen, NodeId(1), Generation(0)).unwrap();
        catalog.version += 1;
        placed
    }

    #[test]
    fn a_recovered_branch_lacks_a_checkpoint_until_its_primary_has_run() {
        let mut main = crate::testing::catalog().branch(MAIN).unwrap().clone();
        main.quorum_term = types::Term::before(Generation(main.generation.0 + 1));
        assert!(!main.lacks_checkpoint());
        main.recovery = Some(crate::branch::Recovery::Resumed { lsn: main.start_lsn });
        assert!(main.lacks_checkpoint());
        main.take_generation(Generation(0));
        assert!(!main.lacks_checkpoint());
    }

    #[test]
    fn the_port_of_a_deleted_branch_comes_again_only_after_all_others() {
        let mut catalog = catalog();
        let test = place(&mut catalog, "test");
        catalog.branches.remove(test.timeline_id);
        assert_eq!((test.port, place(&mut catalog, "dev").port), (7600, 7601));
        assert!(catalog.has_port(7601) && !catalog.has_port(7600));

        catalog.port_last = Some(LAST_BRANCH_PORT);
        assert_eq!(catalog.take_port(|_| true), Ok(7600));
        assert_eq!(catalog.take_port(|port| port != 7602), Ok(7603));
        assert_eq!(catalog.take_port(|_| false), Err(CatalogError::NoPort));
    }

    #[test]
    fn a_first_start_is_due_again_only_if_its_own_wal_is_lost() {
        let mut catalog = catalog();
        let dev = place(&mut catalog, "dev");
        catalog.branches.change(dev.timeline_id, |dev| dev.preparation.passwords.is_due = true);
        let seen = SeenEndpoint::of(&dev, EndpointKind::Primary);
        for _ in 0..2 {
            catalog.confirm_first_start(&seen, Some(Lsn(800))).unwrap();
        }

        let is_due = |end, resets: u32| {
            let mut dev = catalog.branch("dev").unwrap().clone();
            dev.pg_timeline_id.0 += resets;
            dev.preparation.note_lost_wal(dev.pg_timeline_id, Lsn(end));
            dev.preparation.is_under_way() && dev.preparation.has_steps()
        };
        assert_eq!([is_due(792, 0), is_due(800, 0), is_due(792, 1)], [true, false, false]);
    }

    #[test]
    fn no_endpoint_has_a_node_during_a_recovery() {
        let mut catalog = catalog();
        place(&mut catalog, "dev");
        let incarnation = types::Incarnation([1; 16]);
        catalog
            .replace_lost_quorum(vec![consensus::Member { node_id: NodeId(1), incarnation }])
            .unwrap();

        let dev = catalog.branch("dev").unwrap();
        assert_eq!((dev.placement.node_id, dev.placement.should_run), (None, true));
        let seen = SeenEndpoint::of(dev, EndpointKind::Primary);
        assert_eq!(
            catalog.place(&seen, NodeId(1), Generation(0)),
            Err(CatalogError::Recovering("dev".into()))
        );
    }

    #[test]
    fn ports_that_an_earlier_version_may_have_given_out_are_skipped() {
        let mut catalog = Catalog { port_last: None, ..catalog() };
        assert!(catalog.take_port(|_| true).unwrap() >= 7600 + 2 * 3);
    }

    #[test]
    fn of_two_changes_that_saw_the_same_placement_one_is_refused() {
        let mut catalog = catalog();
        let seen = SeenEndpoint::of(catalog.branch("dev").unwrap(), EndpointKind::Primary);
        let placed = catalog.place(&seen, NodeId(1), Generation(7)).unwrap();

        assert_eq!(placed.placement.generation, Some(Generation(8)));
        assert!(placed.preparation.is_under_way());
        assert!(catalog.place(&seen, NodeId(2), Generation(0)).is_err());
        assert!(catalog.release(&seen, false).is_err());
    }
}
