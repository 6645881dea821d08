//! The changes of the catalog that make, delete and recover projects, and what a branch has from
//! its project. No IO.
//!
//! ```text
//! made ─ first use ─► active ── delete ──► deleted ─ `main` expires ─► purged ──► forgotten
//!                       ▲────── recover ──────┘
//! ```
//! Each arrow is one change of the catalog. A purged project's branches are deleted as all branches
//! are, and the project is forgotten with the last of them.

use jiff::Timestamp;
use types::{PageserverId, PgTimelineId, TimelineId};
use values::Boundary;

use crate::branch::{Branch, BranchId, Password, Stage};
use crate::branch_name::{self, DEFAULT_PROJECT};
use crate::catalog::FORMAT_WITH_PAGESERVERS;
use crate::project::{self, DatabaseSystem, Project};
use crate::{Catalog, CatalogError, MAIN};

impl Catalog {
    /// What the branches of a project share, also if it is deleted.
    pub fn system(&self, project: &str) -> &DatabaseSystem {
        self.projects.get(project).map_or(&self.first, |project| &project.system)
    }

    /// What a branch shares with the others of its project.
    pub fn system_of(&self, branch: &Branch) -> &DatabaseSystem {
        self.system(branch.project())
    }

    /// The pageserver that has a branch.
    pub fn pageserver_of(&self, branch: &Branch) -> PageserverId {
        self.projects.get(branch.project()).map(|project| project.pageserver).unwrap_or_default()
    }

    /// The role that owns a project.
    pub fn owner_of(&self, project: &str) -> &str {
        self.projects.get(project).map_or("postgres", |project| &project.origin.owner)
    }

    /// The database that is meant in a project where none is named.
    pub fn database_of(&self, project: &str) -> &str {
        self.projects.get(project).and_then(|own| own.database.as_deref()).unwrap_or("postgres")
    }

    /// Fails unless `name` is the first project, or another one that is not deleted.
    pub fn check_project(&self, name: &str) -> Result<(), CatalogError> {
        if name == DEFAULT_PROJECT { Ok(()) } else { self.live_project(name).map(drop) }
    }

    /// A project other than the first, unless it is deleted.
    pub fn live_project(&self, name: &str) -> Result<&Project, CatalogError> {
        match self.projects.get(name) {
            None if name == DEFAULT_PROJECT => Err(CatalogError::FirstProject),
            Some(project) if project.deleted_at.is_none() => Ok(project),
            Some(_) if !self.is_purged(name) => Err(CatalogError::ProjectDeleted(name.into())),
            Some(_) => Err(CatalogError::ProjectPurged(name.into())),
            None => Err(CatalogError::NoProject(name.into())),
        }
    }

    /// The first branch of a project, unless the project is purged.
    pub fn main_of(&self, project: &str) -> Option<&Branch> {
        self.branches.named(&branch_name::full(project, MAIN)).filter(|main| !main.deleting)
    }

    /// Whether a project can no longer be recovered, and its data is being deleted.
    pub fn is_purged(&self, project: &str) -> bool {
        project != DEFAULT_PROJECT && self.main_of(project).is_none()
    }

    /// The branches of one project that are neither being deleted nor snapshots, by name.
    pub fn live_branches_of(&self, project: &str) -> impl Iterator<Item = &Branch> + use<'_> {
        let all = self.branches.of_project(project, "");
        all.filter(|branch| !branch.deleting && !branch.is_snapshot())
    }

    /// Fails if a project has all the branches that it may have.
    pub fn check_room(&self, project: &str) -> Result<(), CatalogError> {
        self.check_room_for(project, false)
    }

    /// The same for an ephemeral branch or another one. Each kind has the whole limit.
    pub fn check_room_for(&self, project: &str, ephemeral: bool) -> Result<(), CatalogError> {
        let Some(limit) = self.system(project).limits.branches else { return Ok(()) };
        let count = self.live_branches_of(project).filter(|own| own.ephemeral == ephemeral).count();
        if (count as u64) < limit {
            return Ok(());
        }
        Err(CatalogError::TooManyBranches { project: project.into(), limit })
    }

    /// Whether a new project may have this name.
    pub fn check_new_project(&self, name: &str) -> Result<(), CatalogError> {
        if !project::is_valid_name(name) {
            return Err(CatalogError::BadProjectName(name.into()));
        }
        match self.projects.get(name) {
            Some(_) if self.is_purged(name) => Err(CatalogError::NameOfPurgedProject(name.into())),
            Some(other) if other.deleted_at.is_some() => {
                Err(CatalogError::NameOfDeletedProject(name.into()))
            }
            None if name != DEFAULT_PROJECT => Ok(()),
            _ => Err(CatalogError::ProjectExists(name.into())),
        }
    }

    /// Adds a project and its branch `main`, which has no storage yet. Gives it its number.
    pub fn add_project(
        &mut self,
        mut project: Project,
        timeline_id: TimelineId,
        password: Password,
    ) -> Result<(), CatalogError> {
        let name = &project.name;
        self.check_new_project(name)?;

        self.pg_timeline_id_last = PgTimelineId(self.pg_timeline_id_last.0 + 1);
        project.number = self.pg_timeline_id_last.0;
        let nowhere = Boundary { lsn: Default::default(), prev_record_lsn: Default::default() };
        let main = branch_name::full(name, MAIN);
        self.branches.put(Branch {
            branch_id: BranchId(project.number),
            stage: Stage::Empty,
            project_history_seconds: Some(project.history_seconds),
            password: Some(password),
            ..Branch::new(main, timeline_id, PgTimelineId(1), nowhere, project.created_at)
        });
        if let Some(import) = project.import.as_ref().filter(|import| !import.is_dump) {
            self.begin_import(timeline_id, import);
        }
        self.put_placed(project);
        self.require_projects();
        Ok(())
    }

    /// Puts a project that has just got its first pageserver.
    pub(crate) fn put_placed(&mut self, project: Project) {
        if !project.pageserver.is_first() {
            self.format_min = self.format_min.max(Some(FORMAT_WITH_PAGESERVERS));
        }
        self.projects.put(project);
    }

    /// Records that the pageserver has the first data of a project's `main`, which ends at `start`.
    pub fn note_first_data(&mut self, id: TimelineId, start: Boundary) {
        self.branches.change(id, |main| {
            if main.stage == Stage::Empty {
                (main.start_lsn, main.prev_record_lsn) = (start.lsn, start.prev_record_lsn);
                main.stage = Stage::Incomplete;
                // An imported timeline begins with the cluster's retention period.
                main.note_retention(None);
            }
        });
    }

    /// Changes a project other than the first.
    pub fn change_project(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Project),
    ) -> Result<(), CatalogError> {
        let mut project = self.live_project(name)?.clone();
        change(&mut project);
        self.projects.put(project);
        Ok(())
    }

    /// Changes what the branches of any project share.
    pub fn change_system<T>(
        &mut self,
        project: &str,
        change: impl FnOnce(&mut DatabaseSystem) -> T,
    ) -> Result<T, CatalogError> {
        if project == DEFAULT_PROJECT {
            return Ok(change(&mut self.first));
        }
        let mut project = self.live_project(project)?.clone();
        let outcome = change(&mut project.system);
        self.projects.put(project);
        Ok(outcome)
    }

    /// Sets a project's retention period. This does not inform the pageserver.
    pub fn set_project_history(&mut self, name: &str, seconds: u64) -> Result<(), CatalogError> {
        self.change_project(name, |project| project.history_seconds = seconds)?;
        self.change_branches_of(name, |branch| {
            let known = branch.known_retention();
            branch.project_history_seconds = Some(seconds);
            branch.note_retention(known);
        });
        Ok(())
    }

    /// Closes a project. The planner stops its endpoints, and its data stays until `purge_at`
    /// (hazard H-V18).
    pub fn delete_project(
        &mut self,
        name: &str,
        now: Timestamp,
        purge_at: Timestamp,
    ) -> Result<(), CatalogError> {
        self.change_project(name, |project| project.deleted_at = Some(now))?;
        // An upgrade that fails deletes its project, whose `main` has no data to protect yet.
        let is_protected = |branch: &&Branch| branch.protected && !self.is_importing(branch);
        if let Some(branch) = self.live_branches_of(name).find(is_protected) {
            return Err(CatalogError::ProtectedInProject(branch.name.clone()));
        }
        self.cancel_refresh(name, now);
        self.set_purge_time(name, Some(purge_at))
    }

    /// Opens a deleted project again.
    pub fn recover_project(&mut self, name: &str) -> Result<(), CatalogError> {
        // The follower uses its slot again.
        self.set_slots_of_deletion(name, &[]);
        let project = self.deleted_project(name)?.clone();
        self.projects.put(Project { deleted_at: None, ..project });
        self.resume_following(name);
        self.set_purge_time(name, None)
    }

    /// Deletes all branches of a deleted project, for good.
    pub fn purge_project(&mut self, name: &str) -> Result<(), CatalogError> {
        self.deleted_project(name)?;
        self.change_branches_of(name, |branch| branch.deleting = true);
        Ok(())
    }

    /// Deletes a branch whose time is over, unless that has changed since it was `seen`. The `main`
    /// of a deleted project takes the project with it.
    pub fn expire(&mut self, seen: &Branch) -> Result<(), CatalogError> {
        let branch = self.same_branch(seen)?;
        if branch.expires_at != seen.expires_at {
            return Err(CatalogError::Changed(seen.name.clone()));
        }
        if branch.short_name() == MAIN {
            return self.purge_project(seen.project());
        }
        self.delete_branch(seen)
    }

    /// Forgets a branch whose storage is gone, and its project if that has no other one.
    pub fn forget_branch(&mut self, id: TimelineId) {
        let Some(project) = self.branches.get(id).map(|branch| branch.project().to_owned()) else {
            return;
        };
        self.branches.remove(id);
        if self.branches.of_project(&project, "").next().is_none() {
            self.projects.remove(&project);
        }
    }

    fn deleted_project(&self, name: &str) -> Result<&Project, CatalogError> {
        if self.check_project(name).is_ok() {
            return Err(CatalogError::ProjectNotDeleted(name.into()));
        }
        match self.projects.get(name) {
            Some(_) if self.is_purged(name) => Err(CatalogError::ProjectPurged(name.into())),
            project => project.ok_or_else(|| CatalogError::NoProject(name.into())),
        }
    }

    fn set_purge_time(&mut self, project: &str, at: Option<Timestamp>) -> Result<(), CatalogError> {
        let main = self.main_of(project).ok_or_else(|| CatalogError::NoProject(project.into()))?;
        self.branches.change(main.timeline_id, |main| main.expires_at = at);
        Ok(())
    }

    fn change_branches_of(&mut self, project: &str, change: impl Fn(&mut Branch)) {
        let ids = self.branches.of_project(project, "").map(|branch| branch.timeline_id);
        for id in ids.collect::<Vec<_>>() {
            self.branches.change(id, &change);
        }
    }
}

#[cfg(test)]
mod tests {
    use types::{Generation, NodeId};

    use super::*;
    use crate::placement::SeenEndpoint;
    use crate::roles::EndpointKind;
    use crate::testing::{add_project, catalog};

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn start(catalog: &mut Catalog, name: &str) -> Result<Branch, CatalogError> {
        let seen = SeenEndpoint::of(catalog.branches.named(name).unwrap(), EndpointKind::Primary);
        catalog.place(&seen, NodeId(1), Generation(0))
    }

    /// `default`, `shop` and `shop2`, each with a `main` that runs.
    fn three_projects() -> Catalog {
        let mut catalog = catalog();
        for (name, id) in [("shop", 10), ("shop2", 20)] {
            add_project(&mut catalog, name, TimelineId([id; 16])).unwrap();
            let start = catalog.branch(MAIN).unwrap().start();
            catalog.note_first_data(TimelineId([id; 16]), start);
        }
        for name in [MAIN, "shop:main", "shop2:main"] {
            start(&mut catalog, name).unwrap();
        }
        catalog
    }

    /// Hazards H-V2 and H-V18.
    #[test]
    fn a_deleted_project_comes_back_as_it_was_and_the_others_notice_nothing() {
        let before = three_projects();
        let mut catalog = before.clone();
        catalog.delete_project("shop", NOW, Timestamp::MAX).unwrap();

        let deleted = Err(CatalogError::ProjectDeleted("shop".into()));
        assert_eq!(catalog.check_project("shop"), deleted);
        let is_other = |branch: &&Branch| branch.project() != "shop";
        assert!(catalog.branches.all().filter(is_other).eq(before.branches.all().filter(is_other)));

        catalog.recover_project("shop").unwrap();
        assert!(catalog.branches.all().eq(before.branches.all()));
        assert_eq!(catalog.projects.get("shop"), before.projects.get("shop"));
    }

    #[test]
    fn a_name_is_free_only_when_nothing_of_its_project_is_left() {
        let mut catalog = three_projects();
        let again = |catalog: &mut Catalog| add_project(catalog, "shop", TimelineId([11; 16]));
        let number = catalog.projects.get("shop").unwrap().number;
        assert_eq!(again(&mut catalog), Err(CatalogError::ProjectExists("shop".into())));
        assert!(catalog.purge_project("shop").is_err(), "it is not deleted");

        catalog.delete_project("shop", NOW, Timestamp::MAX).unwrap();
        catalog.purge_project("shop").unwrap();
        assert!(catalog.recover_project("shop").is_err() && again(&mut catalog).is_err());

        catalog.forget_branch(TimelineId([10; 16]));
        again(&mut catalog).unwrap();
        assert!(catalog.projects.get("shop").unwrap().number > number);
    }

    #[test]
    fn a_protected_branch_keeps_its_project() {
        let mut catalog = three_projects();
        catalog.branches.change(TimelineId([10; 16]), |main| main.protected = true);
        let refused = catalog.delete_project("shop", NOW, Timestamp::MAX);
        assert_eq!(refused, Err(CatalogError::ProtectedInProject("shop:main".into())));
        assert_eq!(
            catalog.delete_project(DEFAULT_PROJECT, NOW, NOW),
            Err(CatalogError::FirstProject)
        );
    }

    #[test]
    fn only_the_first_project_has_ports_and_each_counts_its_own_branches() {
        let mut catalog = three_projects();
        assert_eq!(catalog.main_of("shop").unwrap().port, 0);

        for project in [DEFAULT_PROJECT, "shop"] {
            catalog.change_system(project, |system| system.limits.branches = Some(3)).unwrap();
        }
        assert!(catalog.check_room(DEFAULT_PROJECT).is_err() && catalog.check_room("shop").is_ok());
    }

    #[test]
    fn ephemeral_branches_have_the_limit_once_more() {
        let mut catalog = three_projects();
        catalog.change_system("shop", |system| system.limits.branches = Some(1)).unwrap();
        assert!(catalog.check_room_for("shop", true).is_ok());

        let main = catalog.main_of("shop").unwrap().clone();
        let id = TimelineId([99; 16]);
        let now = main.created_at;
        let view = catalog.next_branch("shop:past", id, main.timeline_id, main.start(), now);
        catalog.branches.put(Branch { ephemeral: true, ..view });
        assert!(catalog.check_room_for("shop", true).is_err());
    }
}
