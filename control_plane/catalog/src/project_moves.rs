//! The changes of the catalog that move a project to another pageserver. No IO.
//!
//! ```text
//! at rest ── begin_move ──► moving ─ storage hands all timelines over ─ end_move ──► at rest
//! ```
//! A move cannot be taken back, since some timelines may have their new owner already. Nothing that
//! makes a timeline without an ancestor may run beside it: that would stay behind.

use types::{PageserverId, TimelineId};

use crate::branch::Stage;
use crate::branch_name::DEFAULT_PROJECT;
use crate::catalog::FORMAT_WITH_PAGESERVERS;
use crate::project::{Move, Project};
use crate::{Catalog, CatalogError};

/// Where a project is to go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// To a pageserver that has no other project, and gets none.
    Alone,
    /// To this one, which it shares.
    Shared(PageserverId),
}

impl Catalog {
    /// The project `name`, if it can begin to move now.
    pub fn check_movable(&self, name: &str) -> Result<&Project, CatalogError> {
        let refused = |why: &str| Err(CatalogError::CannotMove(name.into(), why.into()));
        if name == DEFAULT_PROJECT {
            return refused("the first project stays on the first pageserver: move the others");
        }
        let project = self.live_project(name)?;
        self.check_no_operation_on(name)?;
        let is_importing = project.import.as_ref().is_some_and(|own| own.consistent.is_none());
        let is_empty = self.main_of(name).is_none_or(|main| main.stage == Stage::Empty);
        if project.copy_for.is_some() || is_importing || is_empty {
            return refused("it does not have its data yet: wait until its import has ended");
        }
        Ok(project)
    }

    /// Begins a move, unless the project is at its `destination` or on the way there.
    pub fn begin_move(&mut self, name: &str, destination: Destination) -> Result<(), CatalogError> {
        let is_alone = destination == Destination::Alone;
        let is_there = |project: &Project| {
            project.is_alone == is_alone
                && (is_alone || destination == Destination::Shared(project.next_pageserver()))
        };
        if self.live_project(name).is_ok_and(is_there) {
            return Ok(());
        }

        let from = self.check_movable(name)?.pageserver;
        let to = match destination {
            Destination::Alone if self.projects.count_on(from) == 1 => from,
            Destination::Alone => self.projects.unused_pageserver(),
            Destination::Shared(to) if to != from && self.projects.is_reserved(to) => {
                let why = "another project has that pageserver to itself: choose another";
                return Err(CatalogError::CannotMove(name.into(), why.into()));
            }
            Destination::Shared(to) => to,
        };
        if !to.is_first() {
            self.format_min = self.format_min.max(Some(FORMAT_WITH_PAGESERVERS));
        }
        let moving = (to != from).then_some(Move { to, number: self.version + 1 });
        self.change_project(name, |project| (project.moving, project.is_alone) = (moving, is_alone))
    }

    /// All timelines of a project, also those of deleted branches and of drafts.
    pub fn timelines_of(&self, name: &str) -> Vec<TimelineId> {
        let own = self.branches.all().filter(|branch| branch.project() == name);
        own.map(|branch| branch.timeline_id).collect()
    }

    /// Ends the move `seen`, if the project has no timeline but those that were `handed` over.
    /// Returns whether it has.
    pub fn end_move(&mut self, name: &str, seen: Move, handed: &[TimelineId]) -> bool {
        let is_whole = || self.timelines_of(name).iter().all(|id| handed.contains(id));
        let project = self.projects.get(name).filter(|project| project.moving == Some(seen));
        let Some(project) = project.filter(|_project| is_whole()).cloned() else { return false };
        let moved_at = Some(self.version + 1);
        self.projects.put(Project { pageserver: seen.to, moving: None, moved_at, ..project });
        true
    }
}

#[cfg(test)]
mod tests {
    use values::Boundary;

    use super::*;
    use crate::testing::{add_project_on, catalog};

    const FIRST: PageserverId = PageserverId::FIRST;

    fn with_projects(names: &[&str]) -> Catalog {
        let mut catalog = catalog();
        for (name, byte) in names.iter().zip(100..) {
            let id = TimelineId([byte; 16]);
            add_project_on(&mut catalog, name, id, FIRST).unwrap();
            assert!(catalog.check_movable(name).is_err(), "it has no data");
            let start = Boundary { lsn: types::Lsn(16), prev_record_lsn: types::Lsn(8) };
            catalog.note_first_data(id, start);
        }
        catalog
    }

    fn finish(catalog: &mut Catalog, name: &str) -> PageserverId {
        let seen = catalog.projects.get(name).unwrap().moving.unwrap();
        assert!(!catalog.end_move(name, seen, &[]), "a timeline would stay behind");
        let all = catalog.timelines_of(name);
        assert!(!catalog.end_move(name, Move { number: 0, ..seen }, &all), "that move is over");
        assert!(catalog.end_move(name, seen, &all));
        catalog.projects.get(name).unwrap().pageserver
    }

    #[test]
    fn a_project_that_is_alone_gets_no_neighbour_until_it_asks_for_one() {
        let mut catalog = with_projects(&["large", "small"]);
        catalog.begin_move("large", Destination::Alone).unwrap();
        catalog.begin_move("large", Destination::Alone).unwrap();
        assert!(catalog.begin_move("large", Destination::Shared(FIRST)).is_err(), "it is moving");
        assert!(catalog.check_no_operation_on("large").is_err());
        assert_eq!(catalog.projects.emptiest_pageserver(2), FIRST);
        let own = finish(&mut catalog, "large");

        assert_eq!(catalog.projects.emptiest_pageserver(2), FIRST);
        assert!(catalog.begin_move("small", Destination::Shared(own)).is_err());
        catalog.begin_move("large", Destination::Shared(own)).unwrap();
        assert_eq!(catalog.projects.emptiest_pageserver(2), own);
        catalog.begin_move("small", Destination::Shared(own)).unwrap();
        assert_eq!(finish(&mut catalog, "small"), own);
        assert!(catalog.begin_move(DEFAULT_PROJECT, Destination::Alone).is_err());
    }
}
