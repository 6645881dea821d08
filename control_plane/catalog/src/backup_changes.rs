//! Takes a project out of a catalog for a backup, and puts it into another one. No IO.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::{PageserverId, PgTimelineId, TimelineId};

use crate::backup::FORMAT_WITH_BACKUPS;
use crate::branch::{Branch, BranchId, Password, Placement, Recovery, Stage};
use crate::clients::Clients;
use crate::project::{Hold, Origin, Project};
use crate::roster::Roster;
use crate::{Catalog, CatalogError, DEFAULT_PROJECT, branch_name};

/// One project's part of a catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectPart {
    /// Absent for the first project.
    pub project: Option<Project>,
    /// Its branches, and the deleted ones on which they stand.
    pub branches: Vec<Branch>,
}

impl Catalog {
    /// This catalog without projects, branches and operations.
    #[must_use]
    pub fn cluster_part(&self) -> Catalog {
        let (projects, branches, operations) = Default::default();
        Catalog { projects, branches, operations, ..self.clone() }
    }

    /// The catalog of a cluster that is restored from a backup of this
    /// [part](Catalog::cluster_part) and of these `projects`. `random` sets it apart from the
    /// original.
    pub fn restored(
        mut self,
        projects: Vec<ProjectPart>,
        random: u64,
        since: Timestamp,
    ) -> Result<Catalog, CatalogError> {
        for ProjectPart { project, branches } in projects {
            branches.into_iter().for_each(|branch| self.branches.put(branch));
            project.into_iter().for_each(|project| self.projects.put(project));
        }
        self.put_on_hold(random, since)?;
        Ok(self)
    }

    /// Keeps a copy of a cluster from all that its original may still do. `random` sets the two
    /// apart. Operations are forgotten without a cleanup, since their files are the original's.
    pub fn put_on_hold(&mut self, random: u64, since: Timestamp) -> Result<(), CatalogError> {
        self.operations = Default::default();
        self.first.hold = Some(Hold { since, original: None });
        for mut project in Vec::from_iter(self.projects.all().cloned()) {
            let original = project.system.hold.and_then(|hold| hold.original);
            project.system.hold = Some(Hold { since, original });
            self.projects.put(project);
        }
        if let Some(backups) = &mut self.backups {
            (backups.is_on_hold, backups.last) = (true, None);
            backups.begin_series(random, since);
        }
        self.format_min = self.format_min.max(Some(FORMAT_WITH_BACKUPS));
        self.leave_sources(random).map(drop)
    }

    /// The projects that are [on hold](Hold).
    pub fn projects_on_hold(&self) -> impl Iterator<Item = &str> {
        let further = self.projects.all().filter(|project| project.system.hold.is_some());
        let first = self.first.hold.map(|_| DEFAULT_PROJECT);
        first.into_iter().chain(further.map(|project| project.name.as_str()))
    }

    /// The project in this cluster of which the project `name` is a copy on hold. The subscriptions
    /// of the two use the same slots.
    pub fn original_of(&self, name: &str) -> Option<&str> {
        let number = self.system(name).hold?.original?;
        let further =
            self.projects.all().find(|own| own.number == number && own.deleted_at.is_none());
        further.map(|own| own.name.as_str()).or((number == 0).then_some(DEFAULT_PROJECT))
    }

    /// Whether the expiry of `branch` has come with a backup, and does not count yet. That of a
    /// `main` is the end of a deleted project.
    pub fn holds_expiry_of(&self, branch: &Branch) -> bool {
        let Some(Hold { since, .. }) = self.system_of(branch).hold else { return false };
        let deleted_at = self.projects.get(branch.project()).and_then(|project| project.deleted_at);
        deleted_at.unwrap_or_default().max(branch.created_at) < since
    }

    /// Turns on what a project holds back. Its endpoints need a restart. A deleted one cannot be
    /// asked for its subscriptions, so only its expiry goes on, and it is recovered on hold.
    pub fn end_hold(&mut self, name: &str) {
        let Some(mut project) = self.projects.get(name).cloned() else {
            self.first.hold.take_if(|_| name == DEFAULT_PROJECT);
            return;
        };
        let Some(hold) = project.system.hold else { return };
        project.system.hold = project.deleted_at.map(|since| Hold { since, ..hold });
        let follows = project.system.hold.is_none();
        self.projects.put(project);
        if follows {
            self.resume_following(name);
        }
    }

    /// The record of a further project that is what the first one is here. The `roster` has the
    /// rest of that, including the password of the `branches` without one of their own.
    pub fn first_as_further(&self, roster: &Roster, branches: &mut [Branch]) -> Project {
        let verifier = roster.password_verifier.clone();
        let password = Password { verifier, encrypted: roster.encrypted_password.clone() };
        for branch in &mut *branches {
            let known = branch.known_retention().filter(|known| known.seconds.is_some());
            branch.project_history_seconds = Some(roster.history_seconds);
            branch.note_retention(known);
            branch.password.get_or_insert_with(|| password.clone());
        }

        let origin = Origin {
            owner: self.owner_of(DEFAULT_PROJECT).into(),
            owner_is_superuser: true,
            data_checksums: roster.data_checksums,
            locale: None,
        };
        Project {
            name: DEFAULT_PROJECT.into(),
            number: 0,
            pageserver: PageserverId::FIRST,
            moving: None,
            moved_at: None,
            is_alone: false,
            created_at: branches.iter().map(|branch| branch.created_at).min().unwrap_or_default(),
            system: self.first.clone(),
            origin,
            import: None,
            refresh: None,
            copy_for: None,
            first_system_id: None,
            database: None,
            history_seconds: roster.history_seconds,
            extensions: Default::default(),
            clients: self.service.first_project.clone(),
            deleted_at: None,
            unknown: Default::default(),
        }
    }

    /// Adds a project from a backup, with the name and the pageserver that it has been given. Its
    /// branches have their new timelines already, and the store has those. They get new numbers
    /// here.
    pub fn add_restored_project(
        &mut self,
        mut project: Project,
        branches: Vec<Branch>,
        random: u64,
        since: Timestamp,
    ) -> Result<(), CatalogError> {
        let name = project.name.clone();
        self.check_new_project(&name)?;
        // A new timeline needs a higher number than its ancestors, which another cluster may have
        // made.
        let offset =
            project.import.as_ref().map_or(0, |own| own.timeline.0 + crate::import::TIMELINE_GAP);
        let numbers = branches.iter().map(|branch| branch.pg_timeline_id.0.saturating_sub(offset));
        let mut last = numbers.fold(self.pg_timeline_id_last.0, u32::max);
        let mut new_ids: BTreeMap<BranchId, BranchId> = BTreeMap::new();
        let mut new_id = |old: BranchId| {
            *new_ids.entry(old).or_insert_with(|| {
                last += 1;
                BranchId(last)
            })
        };

        project.system.hold = Some(Hold { since, original: Some(project.number) });
        project.number = new_id(BranchId(project.number)).0;
        let default_branch = project.clients.default_branch.map(|id| new_id(BranchId(id)).0);
        // The secret of an API key names its project.
        project.clients =
            Clients { keys: vec![], default_branch, display_name: None, ..project.clients };
        let ids = Vec::from_iter(branches.iter().map(|branch| branch.timeline_id));
        for branch in branches {
            self.branches.put(renamed(branch, &name, &mut new_id));
        }
        self.pg_timeline_id_last = PgTimelineId(last);
        self.format_min = self.format_min.max(Some(FORMAT_WITH_BACKUPS));
        self.projects.put(Project {
            moving: None,
            moved_at: None,
            is_alone: false,
            refresh: None,
            deleted_at: None,
            ..project
        });

        for id in ids {
            self.recover_from_archive(id);
        }
        self.leave_source(&name, random).map(drop)
    }

    fn recover_from_archive(&mut self, id: TimelineId) {
        if self.branches.get(id).is_some_and(|own| !matches!(own.stage, Stage::Empty | Stage::Gone))
        {
            self.take_out_of_quorum(id, Recovery::Due);
        }
    }
}

/// `branch` as one of `project`, without endpoints that run.
fn renamed(
    mut branch: Branch,
    project: &str,
    new_id: &mut impl FnMut(BranchId) -> BranchId,
) -> Branch {
    let is_hidden = branch.is_hidden();
    branch.name = branch_name::full(project, branch_name::short(branch.name_for_users()));
    if is_hidden {
        branch.hide();
    }
    if branch.short_name() == crate::MAIN {
        // That of a deleted project.
        branch.expires_at = None;
    }

    // The number of a schema-only branch is also in its data, and stays.
    branch.branch_id = new_id(branch.branch_id);
    branch.parent_id = branch.parent_id.map(&mut *new_id);
    branch.former_ids.iter_mut().for_each(|id| *id = new_id(*id));
    branch.has_standby = false;
    for kind in branch.endpoints() {
        branch.set_port_of(kind, 0);
        branch.set_placement(kind, Placement::default());
    }
    branch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{add_import, catalog};

    #[test]
    fn a_copy_beside_its_original_follows_nothing_and_holds_only_the_expiry_that_it_has_brought() {
        let second = |count| Timestamp::from_second(count).unwrap();
        let mut catalog = catalog();
        add_import(&mut catalog, "shop", TimelineId([7; 16]), true).unwrap();
        let project =
            Project { name: "old".into(), ..catalog.projects.get("shop").unwrap().clone() };
        let main =
            Branch { timeline_id: TimelineId([8; 16]), ..catalog.main_of("shop").unwrap().clone() };
        catalog.add_restored_project(project, vec![main], 1, second(10)).unwrap();
        assert_eq!(catalog.original_of("old"), Some("shop"));

        let main = catalog.main_of("old").unwrap().clone();
        assert!(catalog.holds_expiry_of(&main));
        assert!(!catalog.holds_expiry_of(&Branch { created_at: second(11), ..main.clone() }));
        catalog.delete_project("old", second(11), second(12)).unwrap();
        assert!(!catalog.holds_expiry_of(&main));

        let follows = |catalog: &Catalog| catalog.main_of("old").unwrap().placement.should_run;
        catalog.recover_project("old").unwrap();
        assert!(!follows(&catalog));
        catalog.delete_project("shop", second(11), second(12)).unwrap();
        assert_eq!(catalog.original_of("old"), None);
        catalog.end_hold("old");
        assert!(follows(&catalog));
    }

    #[test]
    fn a_project_that_is_deleted_when_the_hold_ends_expires_or_is_recovered_on_hold() {
        let second = |count| Timestamp::from_second(count).unwrap();
        let mut catalog = catalog();
        add_import(&mut catalog, "shop", TimelineId([7; 16]), false).unwrap();
        let main = Branch { created_at: second(1), ..catalog.main_of("shop").unwrap().clone() };
        catalog.delete_project("shop", second(5), second(20)).unwrap();
        catalog.put_on_hold(1, second(10)).unwrap();
        assert!(catalog.holds_expiry_of(&main));

        catalog.end_hold("shop");
        assert!(!catalog.holds_expiry_of(&main));
        catalog.recover_project("shop").unwrap();
        assert!(catalog.projects_on_hold().any(|name| name == "shop"));
    }
}
