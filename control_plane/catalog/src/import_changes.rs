//! The changes of an imported project's `main`. No IO.
//!
//! ```text
//! no start ─ backup begins ─► copying ─ consistent ─► following ─ promotion ─► ours
//!                                                      ▲──────┘ failover
//! ```
//! Until the promotion, `main` has a *followed* timeline: one with the source's WAL and nothing
//! else. Where another branch has a primary it has a follower, so no Postgres can ever write there
//! (hazard H-I6). Each arrow is one change of the catalog, and the planner makes the storage that
//! follows from it.

use jiff::Timestamp;
use types::{Lsn, PgTimelineId, TimelineId};
use values::{Ancestor, Boundary};

use crate::branch::{Branch, Stage};
use crate::import::{Consistent, FORMAT_WITH_IMPORTS, Import, LOST_BY_FAILOVER, Source};
use crate::placement::SeenEndpoint;
use crate::roles::EndpointKind;
use crate::{Catalog, CatalogError, branch_name};

impl Branch {
    /// Whether no primary has ever run on its timeline, so that it has nothing of a client's.
    pub fn is_unused_by_clients(&self) -> bool {
        self.stage == Stage::Empty || self.is_followed
    }
}

impl Catalog {
    /// How a project was imported, if it was.
    pub fn import_of(&self, project: &str) -> Option<&Import> {
        self.projects.get(project)?.import.as_ref()
    }

    /// Whether the pageserver cannot open a branch's timeline yet, since its files are still
    /// coming.
    pub fn is_importing(&self, branch: &Branch) -> bool {
        branch.is_followed
            && self.import_of(branch.project()).is_some_and(|own| own.consistent.is_none())
    }

    /// Whether a branch's Postgres is kept from connecting to other servers (hazard H-I2).
    pub fn is_cut_off(&self, branch: &Branch) -> bool {
        self.import_of(branch.project()).is_some() && !branch.may_connect_out
    }

    /// Fails unless a branch can be read.
    pub fn check_imported(&self, branch: &Branch) -> Result<(), CatalogError> {
        if self.is_importing(branch) {
            return Err(CatalogError::Importing(branch.project().into()));
        }
        Ok(())
    }

    /// Fails while a project has only a part of its dump, and for the temporary one of a refresh.
    pub fn check_restored(&self, project: &str) -> Result<(), CatalogError> {
        if self.import_of(project).is_some_and(|own| own.is_dump && own.consistent.is_none())
            || self.projects.get(project).is_some_and(|own| own.copy_for.is_some())
        {
            return Err(CatalogError::Importing(project.into()));
        }
        Ok(())
    }

    /// The Postgres timelines that a branch's has come from, oldest first.
    pub fn pg_history(&self, branch: &Branch) -> Vec<Ancestor> {
        let before = self.import_at_root(branch).into_iter().flat_map(|own| own.history);
        let mut history = Vec::from_iter(before.chain(self.branches.history(branch)));
        // After a recovery of the quorum, a followed timeline goes on under the same number.
        history.reverse();
        history.dedup_by_key(|left| left.pg_timeline_id);
        history.reverse();
        history.retain(|left| left.pg_timeline_id != branch.pg_timeline_id);
        history
    }

    /// Whether a branch begins with data on which no primary of Varve has run.
    pub fn begins_with_source(&self, branch: &Branch) -> bool {
        let has_wal =
            |ancestor: &&Branch| ancestor.is_followed || ancestor.start_lsn < branch.start_lsn;
        self.branches.lineage(branch).skip(1).find(has_wal).is_some_and(|last| last.is_followed)
    }

    /// Records where the first base backup of the timeline `id` has begun. Later ones change
    /// nothing.
    pub fn note_backup_start(&mut self, id: TimelineId, start: Boundary) {
        if self.branches.get(id).is_some_and(|root| root.is_followed) {
            self.note_first_data(id, start);
        }
    }

    /// Records that the import of `main` is consistent at `end`. Unless it follows, `main` gets the
    /// timeline `id` there.
    pub fn note_consistent(
        &mut self,
        main: &Branch,
        (end, damaged_pages): (Boundary, Vec<String>),
        id: TimelineId,
        now: Timestamp,
    ) -> Result<(), CatalogError> {
        if !self.is_importing(main) {
            return Ok(());
        }
        let consistent = Some(Consistent { lsn: end.lsn, time: now });
        self.change_import(main, |import| {
            (import.consistent, import.damaged_pages) = (consistent, damaged_pages);
        })?;
        if self.import_of(main.project()).is_some_and(|import| import.follows) {
            return Ok(());
        }
        self.promote(main, end, id, now)?;
        // The follower was to run. The primary starts with its first client.
        self.branches.change(id, |main| main.placement.should_run = false);
        Ok(())
    }

    /// Makes `restorer` the only command that can end the unfinished import of a dump. It has
    /// read the `previous` one before it took its lock, so a late request displaces no successor.
    pub fn begin_dump(
        &mut self,
        project: &str,
        previous: Option<u32>,
        restorer: u32,
    ) -> Result<(), CatalogError> {
        let import = self.live_project(project)?.import.clone();
        let import = import.filter(|import| {
            import.is_dump && import.consistent.is_none() && import.restorer == previous
        });
        let import = import.ok_or_else(|| CatalogError::ImportTakenOver(project.into()))?;
        self.change_project(project, |project| {
            project.import = Some(Import { restorer: Some(restorer), ..import });
        })
    }

    /// As [`Catalog::begin_dump`], and gives `main` the empty timeline `id`. With a `database`,
    /// that is filled with the files of a Postgres which has restored the dump under this name, and
    /// otherwise by SQL. The former timeline is deleted, so its importer can no longer end.
    pub fn restart_dump(
        &mut self,
        project: &str,
        (previous, restorer): (Option<u32>, u32),
        id: TimelineId,
        database: Option<&str>,
    ) -> Result<(), CatalogError> {
        self.begin_dump(project, previous, restorer)?;
        let old = self.main_of(project).filter(|main| main.is_unused_by_clients()).cloned();
        let old = old.ok_or_else(|| CatalogError::Changed(project.into()))?;
        let nowhere = Boundary { lsn: Lsn::default(), prev_record_lsn: Lsn::default() };
        let mut draft = Branch::new(old.name.clone(), id, PgTimelineId(1), nowhere, old.created_at);
        draft.hide();
        self.branches.put(Branch { stage: Stage::Draft, is_followed: database.is_some(), ..draft });

        let unprotected = self.change_branch(&old, |main| main.protected = false)?;
        self.switch_timeline(&unprotected, id, None)?;
        self.branches.change(id, |main| {
            main.stage = Stage::Empty;
            main.restored_at = None;
            main.protected = old.protected;
            main.placement.should_run = false;
        });
        self.change_project(project, |project| project.database = database.map(String::from))
    }

    /// Records that the dump of a project is restored, as `database`, with WAL up to `end`. It can
    /// be repeated. The command of an earlier version names no `restorer`.
    pub fn end_dump(
        &mut self,
        project: &str,
        restorer: Option<u32>,
        database: &str,
        end: Option<(TimelineId, Lsn)>,
        now: Timestamp,
    ) -> Result<(), CatalogError> {
        let import = self.live_project(project)?.import.clone();
        let import = import.filter(|import| import.is_dump && import.restorer == restorer);
        let mut import = import.ok_or_else(|| CatalogError::ImportTakenOver(project.into()))?;
        if import.consistent.is_none() {
            import.consistent = Some(Consistent { lsn: Lsn::INVALID, time: now });
            import.end = end;
        }
        self.change_project(project, |project| {
            (project.import, project.database) = (Some(import), Some(database.into()));
        })
    }

    /// Ends following: `main` gets the timeline `id` of its own, from `start` on.
    pub fn promote(
        &mut self,
        main: &Branch,
        start: Boundary,
        id: TimelineId,
        now: Timestamp,
    ) -> Result<(), CatalogError> {
        self.change_import(main, |import| import.source = None)?;
        let main = self.change_branch(main, |main| main.is_followed = false)?;
        self.begin_again(&main, id, main.timeline_id, start, now)?;
        self.branches.change(main.timeline_id, |old| old.is_followed = true);
        Ok(())
    }

    /// Lets `main` follow the source's timeline `next`, as the timeline `id` from `start` on. What
    /// the source has lost, up to `lost`, becomes a branch with that timeline (hazard H-I5).
    pub fn follow_failover(
        &mut self,
        main: &Branch,
        (id, start, next): (TimelineId, Boundary, PgTimelineId),
        lost: (TimelineId, Boundary),
        now: Timestamp,
    ) -> Result<(), CatalogError> {
        self.begin_again(main, id, main.timeline_id, start, now)?;
        self.branches.change(id, |new| new.pg_timeline_id = next);
        if lost.1.lsn <= start.lsn {
            return Ok(());
        }

        let name_with =
            |number| branch_name::full(main.project(), &format!("{LOST_BY_FAILOVER}{number}"));
        let taken = (1..).take_while(|number| self.branch(&name_with(*number)).is_ok()).count();
        let name = name_with(taken + 1);
        self.check_new_name(&name)?;
        let branch = self.next_branch(&name, lost.0, main.timeline_id, lost.1, now);
        let parent_id = Some(main.branch_id);
        let password = main.password.clone();
        self.branches.put(Branch {
            parent_id,
            password,
            settings: main.settings.clone(),
            ..branch
        });
        Ok(())
    }

    /// Stops all followers, and gives them slots of their own with `number` in their names. Returns
    /// each project with its source as it was.
    pub fn leave_sources(&mut self, number: u64) -> Result<Vec<(String, Source)>, CatalogError> {
        let mut all = Vec::new();
        for name in Vec::from_iter(self.projects.all().map(|project| project.name.clone())) {
            all.extend(self.leave_source(&name, number)?.map(|source| (name, source)));
        }
        Ok(all)
    }

    /// The same for one project.
    pub(crate) fn leave_source(
        &mut self,
        name: &str,
        number: u64,
    ) -> Result<Option<Source>, CatalogError> {
        let Some(mut project) = self.projects.get(name).cloned() else { return Ok(None) };
        let Some(source) = project.import.as_mut().and_then(|import| import.source.as_mut()) else {
            return Ok(None);
        };
        let old = source.clone();
        source.slot = format!("varve_{number:016x}_{}", project.number);
        if project.deleted_at.is_some() {
            // It may be recovered.
            self.projects.put(project);
            return Ok(None);
        }
        self.change_source(name, source.clone(), false).map(|()| Some(old))
    }

    /// Gives a project that has a source another, and ends its follower. The planner starts the
    /// next one if it `should_run`.
    pub fn change_source(
        &mut self,
        project: &str,
        source: Source,
        should_run: bool,
    ) -> Result<(), CatalogError> {
        let main = self.main_of(project).filter(|main| main.is_followed).cloned();
        let main = main.ok_or_else(|| CatalogError::Changed(project.into()))?;
        self.change_import(&main, |import| import.source = Some(source))?;
        self.release(&SeenEndpoint::of(&main, EndpointKind::Primary), should_run).map(drop)
    }

    /// Lets the follower of a project run again, if it has one and is not on hold.
    pub(crate) fn resume_following(&mut self, project: &str) {
        let has_source = self.import_of(project).is_some_and(|import| import.source.is_some());
        if has_source
            && self.system(project).hold.is_none()
            && let Some(id) = self.main_of(project).map(|main| main.timeline_id)
        {
            self.branches.change(id, |main| main.placement.should_run = true);
        }
    }

    /// Changes the import of the project that has this `main`.
    pub fn change_import(
        &mut self,
        main: &Branch,
        change: impl FnOnce(&mut Import),
    ) -> Result<(), CatalogError> {
        self.same_branch(main)?;
        self.change_project(main.project(), |project| _ = project.import.as_mut().map(change))
    }

    /// Replaces the advice on slots that the deletion of `project` has left. It has the time of
    /// that deletion, which tells it from earlier advice.
    pub fn set_slots_of_deletion(&mut self, project: &str, advice: &[String]) {
        let Some(mut project) = self.projects.get(project).cloned() else { return };
        if let (Some(import), Some(deleted_at)) = (&mut project.import, project.deleted_at) {
            import.slots_left.retain(|_, at| *at != deleted_at);
            import.slots_left.extend(advice.iter().map(|one| (one.clone(), deleted_at)));
            self.projects.put(project);
        }
    }

    /// Makes the `main` of a project that has just been added wait for its import.
    pub(crate) fn begin_import(&mut self, id: TimelineId, import: &Import) {
        self.format_min = self.format_min.max(Some(FORMAT_WITH_IMPORTS));
        self.branches.change(id, |main| {
            assert_eq!(main.stage, Stage::Empty);
            (main.is_followed, main.pg_timeline_id) = (true, import.timeline);
            main.placement.should_run = import.source.is_some();
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::TIMELINE_GAP;
    use crate::testing::{add_import, add_project, catalog};

    const ROOT: TimelineId = TimelineId([10; 16]);
    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn at(lsn: u64) -> Boundary {
        Boundary { lsn: Lsn(lsn), prev_record_lsn: Lsn(lsn - 8) }
    }

    fn main_of(catalog: &Catalog) -> Branch {
        catalog.main_of("prod").unwrap().clone()
    }

    /// A project whose backup, of the source's timeline 3, has begun at 1000.
    fn copying(follows: bool) -> Catalog {
        let mut catalog = catalog();
        add_import(&mut catalog, "prod", ROOT, follows).unwrap();
        catalog.note_backup_start(ROOT, at(1000));
        catalog.branches.change(ROOT, |main| main.stage = Stage::Complete);
        catalog
    }

    #[test]
    fn only_the_last_command_ends_a_dump_and_none_begins_it_afterwards() {
        let mut catalog = catalog();
        let import = Import { is_dump: true, ..Import::new(PgTimelineId(1), Vec::new()) };
        add_project(&mut catalog, "prod", ROOT).unwrap();
        catalog.change_project("prod", |project| project.import = Some(import)).unwrap();
        let can_end = |catalog: &Catalog| {
            [None, Some(1), Some(2)]
                .map(|own| catalog.clone().end_dump("prod", own, "a", None, NOW).is_ok())
        };
        assert_eq!(can_end(&catalog), [true, false, false]);

        catalog.begin_dump("prod", None, 1).unwrap();
        catalog.begin_dump("prod", Some(1), 2).unwrap();
        assert!(catalog.begin_dump("prod", None, 1).is_err());
        assert_eq!(can_end(&catalog), [false, false, true]);
        catalog.end_dump("prod", Some(2), "a", None, NOW).unwrap();
        assert!(catalog.begin_dump("prod", Some(2), 3).is_err());
        assert_eq!(can_end(&catalog), [false, false, true]);
    }

    #[test]
    fn a_dump_begins_again_on_a_new_timeline_until_clients_may_have_used_one() {
        let mut catalog = catalog();
        let import = Import { is_dump: true, ..Import::new(PgTimelineId(1), Vec::new()) };
        add_project(&mut catalog, "prod", ROOT).unwrap();
        catalog.change_project("prod", |project| project.import = Some(import)).unwrap();
        let [first, second, third] = [11, 12, 13].map(|byte| TimelineId([byte; 16]));
        let password = main_of(&catalog).password;

        catalog.restart_dump("prod", (None, 1), first, Some("shop")).unwrap();
        catalog.note_backup_start(first, at(1000));
        let interrupted = main_of(&catalog);
        assert!(catalog.is_importing(&interrupted) && interrupted.password == password);
        assert!(catalog.clone().restart_dump("prod", (None, 2), second, None).is_err());

        let mut by_sql = catalog.clone();
        by_sql.restart_dump("prod", (Some(1), 2), second, None).unwrap();
        assert!(!main_of(&by_sql).is_followed && by_sql.check_restored("prod").is_err());
        by_sql.note_first_data(second, at(500));
        assert!(by_sql.restart_dump("prod", (Some(2), 3), third, Some("shop")).is_err());

        catalog.restart_dump("prod", (Some(1), 2), second, Some("shop")).unwrap();
        assert!(catalog.branches.get(first).unwrap().deleting);
        let end = (at(2000), vec![]);
        assert!(catalog.clone().note_consistent(&interrupted, end.clone(), third, NOW).is_err());
        catalog.note_backup_start(second, at(1500));
        catalog.note_consistent(&main_of(&catalog), end, third, NOW).unwrap();
        assert!(catalog.check_restored("prod").is_ok() && catalog.database_of("prod") == "shop");
        assert_eq!(catalog.end_of_copy(&main_of(&catalog)), Some(Lsn(2000)));
        assert!(catalog.restart_dump("prod", (Some(2), 3), ROOT, None).is_err());
    }

    #[test]
    fn a_second_backup_keeps_the_first_start_and_nothing_is_read_before_its_end() {
        let mut catalog = copying(true);
        catalog.note_backup_start(ROOT, at(1500));
        let main = main_of(&catalog);
        assert_eq!(main.start(), at(1000));
        assert!(catalog.check_imported(&main).is_err());

        for end in [2000, 3000] {
            catalog.note_consistent(&main, (at(end), vec![]), TimelineId([11; 16]), NOW).unwrap();
        }
        assert_eq!(catalog.import_of("prod").unwrap().consistent.unwrap().lsn, Lsn(2000));
        assert!(catalog.check_imported(&main).is_ok() && main_of(&catalog).is_followed);
    }

    #[test]
    fn no_primary_gets_the_sources_timeline_or_one_that_the_source_may_take() {
        let mut catalog = copying(false);
        catalog
            .note_consistent(&main_of(&catalog), (at(2000), vec![]), TimelineId([11; 16]), NOW)
            .unwrap();
        let main = main_of(&catalog);
        assert!(!main.is_followed && catalog.begins_with_source(&main));
        assert_eq!((main.ancestor.unwrap().timeline_id, main.start()), (ROOT, at(2000)));
        assert!(main.pg_timeline_id.0 > 3 + TIMELINE_GAP);
    }

    #[test]
    fn only_a_promotion_ends_following() {
        let mut catalog = copying(true);
        let next = TimelineId([11; 16]);
        catalog.note_consistent(&main_of(&catalog), (at(2000), vec![]), next, NOW).unwrap();
        catalog.begin_again(&main_of(&catalog), next, ROOT, at(2500), NOW).unwrap();
        let main = main_of(&catalog);
        assert_eq!((main.is_followed, main.pg_timeline_id), (true, PgTimelineId(3)));
        assert_eq!(catalog.pg_history(&main), []);

        catalog.delete_project("prod", NOW, NOW).unwrap();
        catalog.branches.change(next, |main| main.placement.should_run = false);
        catalog.recover_project("prod").unwrap();
        assert!(main_of(&catalog).placement.should_run);

        catalog.promote(&main_of(&catalog), at(3000), TimelineId([12; 16]), NOW).unwrap();
        let main = main_of(&catalog);
        let left = Ancestor { pg_timeline_id: PgTimelineId(3), lsn: Lsn(3000) };
        assert_eq!((main.is_followed, catalog.pg_history(&main)), (false, vec![left]));
    }

    #[test]
    fn a_failover_keeps_what_the_source_has_lost_as_a_branch() {
        for (end, branches) in [(3000, 1), (3500, 2)] {
            let mut catalog = copying(true);
            let main = main_of(&catalog);
            let next = TimelineId([11; 16]);
            catalog.note_consistent(&main, (at(2000), vec![]), next, NOW).unwrap();
            let lost = (TimelineId([12; 16]), at(end));
            catalog.follow_failover(&main, (next, at(3000), PgTimelineId(4)), lost, NOW).unwrap();

            let main = main_of(&catalog);
            assert!(main.is_followed);
            assert_eq!((main.timeline_id, main.pg_timeline_id), (next, PgTimelineId(4)));
            assert_eq!(catalog.live_branches_of("prod").count(), branches);
        }
    }
}
