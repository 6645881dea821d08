//! The changes of the catalog that give an imported project a new copy of its source. No IO.
//!
//! ```text
//! operation begins ─► temporary project is imported ─► switch ─► operation ends
//! ```
//! The copy is an ordinary import into a temporary project. The switch moves that project's
//! timelines into the refreshed one, and gives them the name `main`. The old `main` stays for as
//! long as branches stand on it, so a project can have several roots.
//!
//! # Crash story
//! The switch is one change of the catalog, so clients see the old copy or the new one. Nothing
//! before it touches the refreshed project. The planner deletes a temporary project whose operation
//! no longer runs.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use types::{Lsn, TimelineId};
use values::{Boundary, StoredPassword};

use crate::branch::preparation::passwords::PasswordReset;
use crate::branch::{Branch, Placement, Stage};
use crate::import::{Consistent, FormerImport, Import};
use crate::operation::{Event, Operation, OperationState};
use crate::project::Project;
use crate::refresh::{self, FailedRefresh, Recipe, Refresh};
use crate::{Catalog, CatalogError, MAIN, branch_name, settings};

/// All that the switch to a new copy needs. No endpoint of the two branches runs.
#[derive(Clone, Debug)]
pub struct Switch {
    /// The id of the refresh.
    pub operation: String,
    /// The `main` of the refreshed project, and the end of its log.
    pub old: (Branch, Boundary),
    /// The same of the temporary project.
    pub copy: (Branch, Boundary),
    /// The full name of a branch that keeps the old `main`.
    pub keep_as: Option<String>,
    /// The old `main` follows its source, and may have commits which that has lost. Without
    /// `keep_as`, the branch [`Switch::lost_name`] keeps them for the retention period.
    pub has_lost_source: bool,
    /// A new schedule.
    pub every_seconds: Option<u64>,
    /// The passwords that the roles of a writable `main` get, apart from the owner's.
    pub passwords: BTreeMap<String, StoredPassword>,
    /// Unused timeline ids, for `main` and for the kept branch.
    pub new_ids: [TimelineId; 2],
    /// The time.
    pub now: Timestamp,
}

impl Switch {
    /// See [`Switch::has_lost_source`].
    pub fn lost_name(&self) -> Option<String> {
        let name = format!("before-{}", refresh::copy_name(&self.operation));
        (self.has_lost_source && self.keep_as.is_none())
            .then(|| branch_name::full(self.old.0.project(), &name))
    }
}

fn refused(project: &str, reason: impl Into<String>) -> CatalogError {
    CatalogError::NoRefresh { project: project.into(), reason: reason.into() }
}

impl Project {
    /// Makes a project that is about to be imported the temporary one for `target`. All timelines
    /// of a project must be of one database system, and on one pageserver.
    pub fn become_copy_for(&mut self, target: &Project) -> Result<(), CatalogError> {
        let own = &mut self.system;
        if self.import.as_ref().is_some_and(|import| import.is_dump) {
            own.system_id = target.system.system_id;
            own.postgres_version = own.postgres_version.max(target.system.postgres_version);
            own.settings.clone_from(&target.system.settings);
            self.origin.data_checksums = target.origin.data_checksums;
        }
        own.limits = target.system.limits;

        let theirs = &target.system;
        let difference = if own.postgres_version != theirs.postgres_version {
            format!(
                "needs PostgreSQL {}, and not {}",
                own.postgres_version, theirs.postgres_version
            )
        } else if own.system_id != theirs.system_id {
            "is another database system than the one that was imported".into()
        } else if own.wal_segment_size != theirs.wal_segment_size {
            "would have WAL segments of another size".into()
        } else if !theirs.runs_on(own.architecture) {
            format!("would be copied for {}, and not for {}", own.architecture, theirs.architecture)
        } else {
            self.copy_for = Some(target.name.clone());
            self.pageserver = target.pageserver;
            self.history_seconds = target.history_seconds;
            return Ok(());
        };
        Err(refused(&target.name, format!("its source {difference}: import it as a new project")))
    }
}

impl Catalog {
    /// When the next refresh of a project begins by itself.
    pub fn refresh_due(&self, project: &Project) -> Option<Timestamp> {
        let has_data = |project: &Project| project.import.as_ref()?.consistent;
        if project.deleted_at.is_some()
            || project.copy_for.is_some()
            || project.system.hold.is_some()
        {
            return None;
        }
        let refresh = has_data(project).and(project.refresh.as_ref())?;
        let original =
            refresh.recipe.masked_project().and_then(|name| self.live_project(name).ok());
        // After its switch, a refresh starts and stops the new `main`, which would fail a reader.
        let has_settled = |original: &&Project| {
            !self
                .active_operations()
                .any(|one| one.subject == original.name && self.has_switched(one))
        };
        let original = original.filter(has_settled).and_then(has_data);
        refresh.due_at(original.map(|consistent| consistent.time))
    }

    /// Adds the operation for the refresh that was `due`, unless something has changed since.
    pub fn begin_due_refresh(&mut self, name: &str, due: Timestamp, now: Timestamp) -> bool {
        let is_due = self.projects.get(name).and_then(|own| self.refresh_due(own)) == Some(due);
        if !is_due || self.check_no_operation_on(name).is_err() {
            return false;
        }
        // Several refreshes may begin with one put.
        let number = self.projects.get(name).map_or(0, |project| project.number);
        self.add_operation(Operation {
            id: format!("{:x}-{number:x}", self.version),
            kind: refresh::KIND.into(),
            subject: name.into(),
            parameters: serde_json::json!({}),
            created_at: now,
            ..Operation::default()
        });
        true
    }

    /// The refresh for whose copy the project name `name` is reserved, also if it has ended.
    pub fn refresh_with_copy(&self, name: &str) -> Option<&Operation> {
        let has_it =
            |one: &&Operation| one.kind == refresh::KIND && refresh::copy_name(&one.id) == name;
        self.operations.iter().find(has_it)
    }

    /// Whether a project has the copy of a refresh that will never switch to it.
    pub fn is_abandoned_copy(&self, project: &Project) -> bool {
        let refresh = self.refresh_with_copy(&project.name);
        project.copy_for.is_some()
            && !self.is_purged(&project.name)
            && refresh.is_none_or(|refresh| refresh.state != OperationState::Running)
    }

    /// The refresh `id`, if it may still change its project.
    pub fn running_refresh(&self, id: &str) -> Result<&Operation, CatalogError> {
        match self.operation(id)? {
            one if one.kind != refresh::KIND => Err(CatalogError::NoOperation(id.into())),
            one if one.state == OperationState::Running => Ok(one),
            one => Err(refused(&one.subject, "its refresh was cancelled or has failed")),
        }
    }

    /// Whether a refresh has given its project the new copy.
    pub fn has_switched(&self, operation: &Operation) -> bool {
        let refresh = self.projects.get(&operation.subject).and_then(|own| own.refresh.as_ref());
        refresh.is_some_and(|refresh| refresh.operation.as_ref() == Some(&operation.id))
    }

    /// Whether people have made the `main` of an imported project their own.
    pub fn is_promoted(&self, name: &str) -> bool {
        let Some((project, main)) = self.projects.get(name).zip(self.main_of(name)) else {
            return false;
        };
        let followed = project.import.as_ref().is_some_and(|import| import.follows);
        !main.is_followed && (followed || (main.may_connect_out && project.refresh.is_none()))
    }

    /// The `main` of a project, if a refresh may replace it as far as the catalog can tell.
    pub fn check_refreshable(
        &self,
        name: &str,
        keep_as: Option<&str>,
    ) -> Result<&Branch, CatalogError> {
        self.check_project(name)?;
        let is_imported = |own: &&Project| own.import.is_some() && own.origin.has_import_owner();
        self.projects
            .get(name)
            .filter(is_imported)
            .ok_or_else(|| refused(name, "it was not imported"))?;
        let main = self.live_branch(&branch_name::full(name, MAIN))?;
        self.check_imported(main)?;
        self.check_restored(name)?;

        match keep_as {
            Some(kept) => self.check_new_name(kept).and_then(|()| self.check_room(name))?,
            None if main.protected => return Err(CatalogError::has_work(name, "is protected")),
            None if self.is_promoted(name) => {
                return Err(CatalogError::has_work(name, "was promoted"));
            }
            None => {}
        }
        Ok(main)
    }

    /// Where the WAL of `main` that its clients may have written begins. `None` if the catalog
    /// cannot tell, as after a restore.
    pub fn end_of_copy(&self, main: &Branch) -> Option<Lsn> {
        let recorded =
            self.import_of(main.project())?.end.filter(|(id, _)| *id == main.timeline_id);
        let ancestor = main.ancestor.and_then(|at| self.branches.get(at.timeline_id));
        let after_backup = ancestor.is_some_and(|own| own.is_followed).then_some(main.start_lsn);
        let end = recorded.map(|(_, lsn)| lsn).or(after_backup)?;
        Some(end.max(main.preparation.end_lsn(main.pg_timeline_id).unwrap_or_default()))
    }

    /// Fails if no refresh of a project by this `recipe` could succeed without a user's command.
    pub fn check_schedulable(&self, name: &str, recipe: &Recipe) -> Result<(), CatalogError> {
        let reason = match recipe.user {
            Some(user) => format!(
                "only the user with the id {user} can read its files. Run 'varve refresh' from \
                 that user's crontab"
            ),
            None if self.main_of(name).is_some_and(|main| main.protected) => {
                "its 'main' is protected".into()
            }
            None => return Ok(()),
        };
        Err(refused(name, format!("a schedule cannot work, since {reason}")))
    }

    /// Sets or ends the schedule of a project.
    pub fn schedule_refresh(
        &mut self,
        name: &str,
        seconds: Option<u64>,
    ) -> Result<(), CatalogError> {
        let mut project = self.live_project(name)?.clone();
        match &mut project.refresh {
            None if seconds.is_none() => {}
            None => {
                return Err(refused(
                    name,
                    "Varve does not know its source: refresh it once by hand",
                ));
            }
            Some(refresh) => {
                if seconds.is_some() {
                    self.check_schedulable(name, &refresh.recipe)?;
                }
                refresh.every_seconds = seconds;
            }
        }
        self.projects.put(project);
        Ok(())
    }

    /// Ends all schedules. Returns each project with the interval that it had.
    pub fn end_schedules(&mut self) -> Vec<(String, u64)> {
        let mut ended = Vec::new();
        for mut project in Vec::from_iter(self.projects.watched().cloned()) {
            if let Some(seconds) = project.refresh.as_mut().and_then(|own| own.every_seconds.take())
            {
                ended.push((project.name.clone(), seconds));
                self.projects.put(project);
            }
        }
        ended
    }

    /// Forgets the source and the schedule of a project, and cancels a refresh that is under way.
    pub fn end_refreshes(&mut self, name: &str, now: Timestamp) -> Result<(), CatalogError> {
        self.change_project(name, |project| project.refresh = None)?;
        self.cancel_refresh(name, now);
        Ok(())
    }

    /// Cancels the refresh or the masking that is filling a project, if there is one.
    pub(crate) fn cancel_refresh(&mut self, name: &str, now: Timestamp) {
        let kinds = [refresh::KIND, refresh::MASK_KIND];
        self.cancel_operation(|one| kinds.contains(&one.kind.as_str()) && one.subject == name, now);
    }

    fn cancel_operation(&mut self, is_meant: impl Fn(&Operation) -> bool, now: Timestamp) {
        let found = self.active_operations().find(|one| is_meant(one)).map(|one| one.id.clone());
        if let Some(id) = found {
            self.step_operation(&id, Event::Cancelled, now);
        }
    }

    /// Does what follows when a refresh no longer runs: its import ends too, and its project
    /// remembers a failure.
    pub(crate) fn note_refresh_stopped(&mut self, operation: &Operation, now: Timestamp) {
        let copy = refresh::copy_name(&operation.id);
        self.cancel_operation(|one| one.subject == copy, now);
        // The failure of one with options of its own says nothing about the next that is due.
        let parameters = &operation.parameters;
        let has_options = ["keep_as", "add"].iter().any(|name| !parameters[name].is_null());
        if has_options
            || operation.encrypted_source.is_some()
            || !refresh::repeats_import(parameters)
            || self.has_switched(operation)
        {
            return;
        }
        let failure = operation.failure.clone();
        let message = failure.map_or("it was cancelled".into(), |failure| failure.message);
        // A project that was deleted meanwhile has nothing to remember.
        let _ = self.change_project(&operation.subject, |project| {
            if let Some(refresh) = &mut project.refresh {
                refresh.failure = Some(FailedRefresh { at: now, message });
            }
        });
    }

    /// Makes the copy of a refresh the `main` of its project, and forgets the temporary project.
    pub fn switch_to_copy(&mut self, switch: &Switch) -> Result<(), CatalogError> {
        let Switch { old: (old, _), copy: (copy, copy_end), now, .. } = switch;
        let name = &self.running_refresh(&switch.operation)?.subject.clone();
        let present = self.check_refreshable(name, switch.keep_as.as_deref())?.clone();
        let has_started =
            |seen: &Branch| self.same_branch(seen).map(|own| own.generation != seen.generation);
        if has_started(old)? || has_started(copy)? {
            return Err(CatalogError::Changed(old.name.clone()));
        }
        let was_promoted = self.is_promoted(name);

        self.remember_import(&present);
        self.take_import(name, switch)?;
        self.take_timelines(copy.project(), name);
        let draft = if copy.is_followed { copy.timeline_id } else { switch.new_ids[0] };
        if !copy.is_followed {
            // Only the first start of a timeline can put the passwords back.
            let mut new = self.next_branch(&old.name, draft, copy.timeline_id, *copy_end, *now);
            new.hide();
            new.history_seconds = present.history_seconds;
            new.preparation.passwords =
                PasswordReset { is_due: true, kept: switch.passwords.clone() };
            self.branches.put(new);
        }
        self.branches.change(draft, |draft| {
            draft.stage = Stage::Draft;
            draft.password = None;
        });

        self.replace_main(&present, draft, switch)?;
        self.branches.change(draft, |main| {
            main.restored_at = Some(*now);
            main.may_connect_out &= !was_promoted;
            if main.is_followed {
                main.placement.should_run = true;
                main.placement.is_stopped = false;
            } else {
                main.stage = Stage::Incomplete;
            }
        });
        Ok(())
    }

    /// Lets the root of the old `main` keep what its descendants need to know of its import.
    fn remember_import(&mut self, main: &Branch) {
        let former = self.import_at_root(main);
        let root = self.branches.lineage(main).last().unwrap_or(main).timeline_id;
        self.branches.change(root, |root| root.former_import = former);
    }

    /// Gives the project `name` all that the temporary project knows of the new copy.
    fn take_import(&mut self, name: &str, switch: &Switch) -> Result<(), CatalogError> {
        let (copy, end) = &switch.copy;
        let new = self.live_project(copy.project())?.clone();
        let is_own = new.copy_for.as_deref() == Some(name);
        let whole =
            new.import.filter(|import| is_own && import.consistent.is_some()).zip(new.refresh);
        let (mut import, refresh) =
            whole.ok_or_else(|| CatalogError::Importing(new.name.clone()))?;
        if !copy.is_followed {
            import.consistent = Some(Consistent { lsn: end.lsn, time: switch.now });
            import.end = Some((switch.new_ids[0], end.lsn));
        }

        self.change_project(name, |project| {
            let old = project.refresh.take().unwrap_or_default();
            let mut base = project.import.as_ref().unwrap_or(&import).source_settings.clone();
            if import.is_dump && refresh.recipe.masked_project().is_none() {
                // The copy has begun with this project's settings, and has none of the source's.
                std::mem::swap(&mut base, &mut import.source_settings);
            }
            let before = (project.system.settings.clone(), base);
            (project.system.settings, _) =
                settings::take_over(before, &new.system.settings, |_| false);
            let every_seconds = switch.every_seconds.or(old.every_seconds);
            let can_repeat = refresh.recipe.user.is_none();
            project.refresh = Some(Refresh {
                operation: Some(switch.operation.clone()),
                every_seconds: if can_repeat { every_seconds } else { None },
                ..refresh
            });
            // The timelines of new branches must lie above those of all roots.
            let timeline = project.import.as_ref().map_or(import.timeline, |old| old.timeline);
            // A base backup has all databases, so connection strings can keep theirs.
            if import.is_dump || project.import.as_ref().is_some_and(|old| old.is_dump) {
                project.database = new.database;
            }
            project.import = Some(Import { timeline: timeline.max(import.timeline), ..import });
            project.origin.data_checksums = new.origin.data_checksums;
        })
    }

    /// Moves all timelines of the project `from` into `to`, as hidden ones, and forgets `from`.
    fn take_timelines(&mut self, from: &str, to: &str) {
        let period = self.projects.get(to).map(|project| project.history_seconds);
        for mut timeline in Vec::from_iter(self.branches.of_project(from, "").cloned()) {
            let known = timeline.known_retention();
            timeline.name = branch_name::full(to, timeline.short_name());
            timeline.hide();
            timeline.project_history_seconds = period;
            timeline.note_retention(known);
            for kind in timeline.endpoints() {
                timeline.set_placement(kind, Placement::default());
            }
            self.branches.put(timeline);
        }
        self.projects.remove(from);
    }

    fn replace_main(
        &mut self,
        old: &Branch,
        draft: TimelineId,
        switch: &Switch,
    ) -> Result<(), CatalogError> {
        let keep_as = switch.keep_as.as_deref();
        let lost = switch.lost_name();
        let (Some(name), true) = (keep_as.or(lost.as_deref()), old.is_followed) else {
            return self.switch_timeline(old, draft, keep_as).map(drop);
        };
        self.check_new_name(name)?;
        let period = Duration::from_secs(old.period().unwrap_or_default());
        let end_of_period = switch.now.checked_add(period).unwrap_or(Timestamp::MAX);

        // No primary can run on a followed timeline, so a child keeps its state.
        let kept =
            self.next_branch(name, switch.new_ids[1], old.timeline_id, switch.old.1, switch.now);
        self.branches.put(Branch {
            parent_id: Some(old.branch_id),
            password: old.password.clone(),
            settings: old.settings.clone(),
            expires_at: lost.is_some().then_some(end_of_period),
            ..kept
        });
        let unprotected = self.change_branch(old, |main| main.protected = false)?;
        self.switch_timeline(&unprotected, draft, None)?;
        self.branches.change(draft, |main| main.protected = old.protected);
        Ok(())
    }

    /// What holds for the import from which a branch descends.
    pub fn import_at_root(&self, branch: &Branch) -> Option<FormerImport> {
        let Import { history, consistent, .. } = self.import_of(branch.project())?;
        let former = self.branches.lineage(branch).last()?.former_import.clone();
        Some(
            former.unwrap_or_else(|| FormerImport {
                history: history.clone(),
                consistent: *consistent,
            }),
        )
    }
}

#[cfg(test)]
mod tests;
