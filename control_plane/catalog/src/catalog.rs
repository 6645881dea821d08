//! What the cluster consists of, as a value: projects, branches, their endpoints, the quorum's
//! members. No IO: `catalog_store` keeps it in the object store.

use consensus::{Configuration, ConfigurationError, Member};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::{Generation, PgTimelineId, TenantId, TimelineId};
use values::Boundary;

use crate::addresses::FIRST_BRANCH_PORT;
use crate::backup::Backups;
use crate::branch::{Branch, Placement, Position, Schedule, Stage};
use crate::branch_name;
use crate::branch_tree::BranchTree;
use crate::clients::{Service, is_default};
use crate::error::CatalogError;
use crate::import::TIMELINE_GAP;
use crate::operation::Operation;
use crate::project::{DatabaseSystem, Projects};

/// The format of a catalog that has had a further project, a limit, a protected branch or a branch
/// with passwords of its own. Earlier versions would drop or ignore those (hazard H-V2).
pub const FORMAT_WITH_PROJECTS: u64 = 5;
/// The format of a catalog in which some project has another pageserver than the first.
pub const FORMAT_WITH_PAGESERVERS: u64 = 6;

/// What the cluster consists of. Cheap to copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Catalog {
    /// Counts the changes; also the object's number in the bucket.
    pub version: u64,
    /// Grows each time another control plane begins to write it, see `catalog_store`.
    pub epoch: u64,
    /// The first version with this `epoch`.
    pub epoch_start: u64,
    /// Random, so that a writer can tell its own object from another one's with the same version
    /// (hazard H-D10).
    pub nonce: u64,
    /// The tenant whose data the cluster holds.
    pub tenant_id: TenantId,
    /// What the branches of the first project share.
    #[serde(flatten)]
    pub first: DatabaseSystem,
    /// Empty. Earlier versions of `varve up` kept the first superuser's password here, and no
    /// placements: see [`Catalog::predates_nodes`].
    pub password: String,
    /// The oldest format in which this catalog may be written. It keeps programs out that would
    /// misunderstand the cluster (hazard H-N16).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format_min: Option<u64>,
    /// The WAL quorum of every timeline. Deciding a change of it is putting the next catalog.
    pub quorum: Configuration,
    /// Generation of the last quorum that an earlier version's recovery started to form.
    /// Safekeepers may have seen this generation even if the recovery never finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_generation: Option<Generation>,
    /// Such a recovery has not ended. No endpoint runs until it is repeated (hazard H-D90).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_recovering: bool,
    /// The highest number that a branch or project ever got, so that none is used twice.
    pub pg_timeline_id_last: PgTimelineId,
    /// The port that an endpoint got last. Absent in catalogs of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_last: Option<u16>,
    /// How clients reach the cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub service: Service,
    /// Where and how often the cluster is backed up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<Backups>,
    /// Those that are running, and the last ones that have ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<Operation>,
    /// The further projects. `catalog_file` stores those that changed.
    #[serde(skip)]
    pub projects: Projects,
    /// The branches of all projects, stored in the same way.
    #[serde(skip)]
    pub branches: BranchTree,
}

impl Catalog {
    /// The catalog of a new cluster, before it is stored.
    pub fn new(
        tenant_id: TenantId,
        quorum: Configuration,
        first: DatabaseSystem,
        main: Branch,
    ) -> Catalog {
        let mut catalog = Catalog {
            version: 0,
            epoch: 0,
            epoch_start: 0,
            nonce: 0,
            tenant_id,
            first,
            password: String::new(),
            format_min: None,
            quorum,
            recovery_generation: None,
            is_recovering: false,
            pg_timeline_id_last: main.pg_timeline_id,
            port_last: Some(FIRST_BRANCH_PORT - 1),
            service: Service::default(),
            backups: None,
            operations: Vec::new(),
            projects: Projects::default(),
            branches: BranchTree::default(),
        };
        catalog.branches.put(main);
        catalog
    }

    /// Whether only versions that know projects can read this catalog.
    pub fn requires_projects(&self) -> bool {
        self.format_min >= Some(FORMAT_WITH_PROJECTS)
    }

    /// Keeps versions that know no projects from reading this catalog, from now on.
    pub fn require_projects(&mut self) {
        self.format_min = self.format_min.max(Some(FORMAT_WITH_PROJECTS));
    }

    /// Whether an earlier version of `varve up` has written this catalog. Files in the cluster's
    /// directory then say which endpoints should run.
    pub fn predates_nodes(&self) -> bool {
        !self.password.is_empty()
    }

    /// Decides on a joint quorum of the present members and `successors`.
    pub fn begin_quorum_change(
        &mut self,
        successors: Vec<Member>,
    ) -> Result<(), ConfigurationError> {
        let joint = self.quorum.joint(successors)?;
        self.quorum = Configuration { generation: self.next_generation(), ..joint };
        Ok(())
    }

    /// Goes back from a joint quorum to its old members.
    ///
    /// That needs no handover: each vote and each commit of the joint quorum had a majority of the
    /// old members, and the successors have never decided alone (hazard H-N84).
    pub fn abort_quorum_change(&mut self) {
        self.quorum.generation = self.next_generation();
        self.quorum.successors.clear();
    }

    /// A generation for the next quorum that no safekeeper can have seen. Two quorums with the same
    /// generation could make conflicting decisions.
    pub fn next_generation(&self) -> Generation {
        let highest = self
            .recovery_generation
            .map_or(self.quorum.generation, |started| started.max(self.quorum.generation));
        Generation(highest.0 + 1)
    }

    /// The branch `name`.
    pub fn branch(&self, name: &str) -> Result<&Branch, CatalogError> {
        self.branches.named(name).ok_or_else(|| self.no_branch(name))
    }

    fn no_branch(&self, name: &str) -> CatalogError {
        match self.projects.get(name) {
            Some(_) => CatalogError::ProjectAsBranch(name.into()),
            None => CatalogError::NoBranch(name.into()),
        }
    }

    /// All branches that are not being deleted.
    pub fn live_branches(&self) -> impl Iterator<Item = &Branch> {
        self.branches.all().filter(|branch| !branch.deleting)
    }

    /// The branch `name`, unless it is being deleted.
    pub fn live_branch(&self, name: &str) -> Result<&Branch, CatalogError> {
        self.branch(name).ok().filter(|branch| !branch.deleting).ok_or_else(|| self.no_branch(name))
    }

    /// A branch that was `seen` in an earlier catalog, as it is now, if its name still means the
    /// same timeline.
    pub fn same_branch(&self, seen: &Branch) -> Result<&Branch, CatalogError> {
        let branch = self.live_branch(&seen.name)?;
        if branch.timeline_id == seen.timeline_id {
            Ok(branch)
        } else {
            Err(CatalogError::Changed(seen.name.clone()))
        }
    }

    /// Changes [that branch](Catalog::same_branch), and returns it.
    pub fn change_branch(
        &mut self,
        seen: &Branch,
        change: impl FnOnce(&mut Branch),
    ) -> Result<Branch, CatalogError> {
        let mut branch = self.same_branch(seen)?.clone();
        change(&mut branch);
        self.branches.put(branch.clone());
        Ok(branch)
    }

    /// Fails for a branch that its project cannot be without: `main`, and the default branch.
    pub fn check_dispensable(&self, branch: &Branch) -> Result<(), CatalogError> {
        branch.check_not_main()?;
        if self.clients_of(branch.project()).default_branch == Some(branch.branch_id.0) {
            return Err(CatalogError::DefaultStays(branch.name.clone()));
        }
        Ok(())
    }

    /// Deletes [that branch](Catalog::same_branch) for its users. The planner deletes its data.
    pub fn delete_branch(&mut self, seen: &Branch) -> Result<(), CatalogError> {
        self.same_branch(seen)?.check_unprotected()?;
        self.change_branch(seen, |branch| branch.deleting = true).map(drop)
    }

    /// Whether storage has to keep a branch's timeline: for its users, or for its descendants
    /// (hazard H-S8).
    pub fn is_needed(&self, branch: &Branch) -> bool {
        (!branch.deleting && branch.stage != Stage::Empty)
            || (branch.stage != Stage::Gone
                && self.branches.children(branch.timeline_id).next().is_some())
    }

    /// Refuses a branch that others stand on, or were made from.
    pub fn check_childless(&self, branch: &Branch) -> Result<(), CatalogError> {
        let mut children = self.branches.descendant_names(branch.timeline_id);
        if children.is_empty() && branch.was_switched() {
            // They stand on an earlier timeline of it.
            children.extend(
                self.live_branches_of(branch.project())
                    .find(|child| child.parent_id == Some(branch.branch_id))
                    .map(|child| child.name.clone()),
            );
        }

        if children.is_empty() {
            Ok(())
        } else {
            Err(CatalogError::HasChildren { name: branch.name.clone(), children })
        }
    }

    /// Whether a new branch may have this name.
    pub fn check_new_name(&self, name: &str) -> Result<(), CatalogError> {
        if !branch_name::is_valid(name) {
            return Err(CatalogError::BadName(name.into()));
        }

        if self.branches.named(name).is_some() {
            Err(CatalogError::BranchExists(name.into()))
        } else {
            Ok(())
        }
    }

    /// A branch with the next number, whose timeline `id` leaves `ancestor` at `start`. It is not
    /// in the catalog yet.
    pub fn next_branch(
        &mut self,
        name: &str,
        id: TimelineId,
        ancestor: TimelineId,
        start: Boundary,
        now: Timestamp,
    ) -> Branch {
        self.pg_timeline_id_last = PgTimelineId(self.pg_timeline_id_last.0 + 1);
        let project = self.projects.get(branch_name::project(name));
        let import = project.and_then(|project| project.import.as_ref());
        let offset = import.map_or(0, |import| import.timeline.0 + TIMELINE_GAP);
        Branch {
            pg_timeline_id: PgTimelineId(self.pg_timeline_id_last.0 + offset),
            ancestor: Some(Position { timeline_id: ancestor, lsn: start.lsn }),
            stage: Stage::Incomplete,
            project_history_seconds: project.map(|project| project.history_seconds),
            may_connect_out: import.is_some_and(|import| import.branches_connect_out),
            ..Branch::new(name.into(), id, self.pg_timeline_id_last, start, now)
        }
    }

    /// Gives the branch `seen` the timeline of a draft, whose storage is complete, and returns it.
    /// Its old timeline becomes the branch `keep_as`, or is deleted. Refused if its endpoint was
    /// started since it was seen, because the endpoint may be writing.
    pub fn switch_timeline(
        &mut self,
        seen: &Branch,
        draft: TimelineId,
        keep_as: Option<&str>,
    ) -> Result<Branch, CatalogError> {
        let mut old = self.same_branch(seen)?.clone();
        let draft = self
            .branches
            .get(draft)
            .filter(|draft| draft.stage == Stage::Draft && old.generation == seen.generation);
        let draft = draft.ok_or_else(|| CatalogError::Changed(seen.name.clone()))?;

        let mut new = Branch {
            timeline_id: draft.timeline_id,
            pg_timeline_id: draft.pg_timeline_id,
            ancestor: draft.ancestor,
            start_lsn: draft.start_lsn,
            prev_record_lsn: draft.prev_record_lsn,
            generation: draft.generation,
            quorum_term: draft.quorum_term,
            recovery: draft.recovery,
            stage: Stage::Complete,
            former_ids: vec![],
            password: draft.password.clone().or_else(|| old.password.clone()),
            preparation: draft.preparation.clone(),
            restored_at: Some(draft.created_at),
            is_followed: draft.is_followed,
            former_import: None,
            ..old.clone()
        };
        new.note_retention(draft.known_retention());

        for kind in old.endpoints() {
            // A compute that was placed meanwhile belongs to the old timeline.
            let Placement { should_run, last_node_id, is_stopped, is_removed, .. } =
                old.placement(kind);
            let placed_at = self.version + 1;
            let stopped = Placement {
                should_run,
                placed_at,
                last_node_id,
                is_stopped,
                is_removed,
                ..Placement::default()
            };
            new.set_placement(kind, stopped);
            old.set_placement(kind, Placement { last_node_id, ..Placement::default() });
        }
        match keep_as {
            Some(name) => {
                self.check_new_name(name)?;
                self.check_room(old.project())?;
                old.former_ids.push(old.branch_id);
                // The replicas stay with the name.
                old.endpoint_options.truncate(1);
                // Otherwise the jobs of a promoted `main` would run twice.
                let import = self.import_of(old.project());
                old.may_connect_out &= import.is_none_or(|import| import.branches_connect_out);
                old = Branch {
                    name: name.into(),
                    branch_id: draft.branch_id,
                    port: 0,
                    replica_port: 0,
                    replica_placement: Placement::default(),
                    further_replicas: vec![],
                    has_standby: false,
                    expires_at: None,
                    protected: false,
                    snapshot_schedule: Schedule::default(),
                    ..old
                };
            }
            None => {
                old.check_unprotected()?;
                old.hide();
            }
        }

        self.branches.put(old);
        self.branches.put(new.clone());
        Ok(new)
    }

    /// After a restore that has kept the state of the branch `before` it, makes the kept branch the
    /// parent of that one's children. Their earlier timelines change too: see
    /// [`Branch::continues`].
    pub fn leave_children_with_kept_state(&mut self, before: &Branch) {
        let Some(kept) = self.branches.get(before.timeline_id).map(|kept| kept.branch_id) else {
            return;
        };
        let all = self.branches.of_project(before.project(), "");
        let children =
            all.filter(|other| other.parent_id == Some(before.branch_id) && !other.is_snapshot());
        for id in Vec::from_iter(children.map(|child| child.timeline_id)) {
            self.branches.change(id, |child| child.parent_id = Some(kept));
        }
    }
}

#[cfg(test)]
mod tests {
    use types::Lsn;
    use values::Ancestor;

    use super::*;
    use crate::MAIN;
    use crate::testing::{add_draft, catalog};

    #[test]
    fn no_quorum_gets_the_number_of_an_unfinished_recovery() {
        let mut catalog = catalog();
        assert_eq!(catalog.next_generation(), Generation(2));
        catalog.recovery_generation = Some(Generation(4));
        assert_eq!(catalog.next_generation(), Generation(5));
        catalog.quorum.generation = Generation(7);
        assert_eq!(catalog.next_generation(), Generation(8));
    }

    #[test]
    fn the_past_of_a_branch_belongs_to_its_ancestors() {
        let catalog = catalog();
        let test = catalog.branch("test").unwrap();
        for (lsn, owner) in [(301, 3), (300, 3), (299, 2), (200, 2), (150, 1), (50, 1)] {
            assert_eq!(
                catalog.branches.owner_of(test, Lsn(lsn)),
                TimelineId([owner; 16]),
                "at {lsn}"
            );
        }
    }

    #[test]
    fn history_files_name_every_ancestor() {
        let catalog = catalog();
        let entry = |id, lsn| Ancestor { pg_timeline_id: PgTimelineId(id), lsn: Lsn(lsn) };
        assert_eq!(
            catalog.branches.history(catalog.branch("test").unwrap()),
            [entry(1, 200), entry(2, 300)]
        );
        assert_eq!(catalog.branches.history(catalog.branch("main").unwrap()), []);
    }

    #[test]
    fn a_deleted_parent_frees_its_name_and_stays_an_ancestor() {
        let mut catalog = catalog();
        catalog.branches.change(TimelineId([2; 16]), Branch::hide);

        assert_eq!(catalog.check_new_name("dev"), Ok(()));
        let test = catalog.branch("test").unwrap();
        assert_eq!(
            (catalog.branches.history(test).len(), catalog.branches.parent(test)),
            (2, None)
        );
        assert_eq!(catalog.branches.descendant_names(TimelineId([1; 16])), ["test"]);
        let is_needed = |catalog: &Catalog| {
            catalog.is_needed(catalog.branches.get(TimelineId([2; 16])).unwrap())
        };
        assert!(is_needed(&catalog));

        catalog.branches.remove(TimelineId([3; 16]));
        assert!(!is_needed(&catalog));
    }

    #[test]
    fn of_two_restores_one_wins_and_none_passes_a_start() {
        let mut catalog = catalog();
        let before_start = catalog.branch(MAIN).unwrap().clone();
        let seen = catalog
            .change_branch(&before_start, |main| {
                (main.generation, main.port) = (Generation(1), 5432)
            })
            .unwrap();
        let [first, second, given_up] = [4, 5, 6].map(|id| add_draft(&mut catalog, id));
        catalog.branches.change(given_up, |draft| draft.stage = Stage::Incomplete);

        let changed = Err(CatalogError::Changed(MAIN.into()));
        assert_eq!(catalog.switch_timeline(&before_start, first, None), changed);
        assert_eq!(catalog.switch_timeline(&seen, given_up, None), changed);
        assert_eq!(
            catalog.switch_timeline(&seen, first, Some("dev")),
            Err(CatalogError::BranchExists("dev".into()))
        );

        let main = catalog.switch_timeline(&seen, first, Some("old")).unwrap();
        assert_eq!(catalog.switch_timeline(&seen, second, None), changed);

        let old = catalog.live_branch("old").unwrap();
        assert_eq!(
            (main.timeline_id, main.port, old.timeline_id, old.port),
            (first, 5432, seen.timeline_id, 0)
        );
        assert_eq!(catalog.branches.parent(catalog.branch("dev").unwrap()), Some(&main));
    }

    #[test]
    fn a_restored_branch_keeps_its_children() {
        let mut catalog = catalog();
        let seen = catalog.branch(MAIN).unwrap().clone();
        let draft = add_draft(&mut catalog, 4);

        let main = catalog.switch_timeline(&seen, draft, Some("old")).unwrap();
        std::assert_matches!(catalog.check_childless(&main),
            Err(CatalogError::HasChildren { children, .. }) if children == ["dev"]);
    }

    #[test]
    fn names_are_safe_in_paths() {
        let catalog = catalog();
        for name in ["", "../x", "a/../b", "-x", ".x", "a b", &"x".repeat(201)] {
            assert_eq!(
                catalog.check_new_name(name),
                Err(CatalogError::BadName(name.into())),
                "{name:?}"
            );
        }
        assert_eq!(catalog.check_new_name("main"), Err(CatalogError::BranchExists("main".into())));
        assert_eq!(catalog.check_new_name("feature-1.2_x"), Ok(()));
    }
}
