//! Decides what a backup has to have of a project, and when its copies of timelines fit together.
//! No IO.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catalog::backup_changes::ProjectPart;
use catalog::branch::{Branch, Stage};
use catalog::project::Project;
use catalog::{Catalog, DEFAULT_PROJECT};
use layers::Outline;
use types::{Lsn, TimelineId};

use crate::record::{Basis, TimelineCopy};

/// Where the committed WAL of timelines ends.
pub type Ends = BTreeMap<TimelineId, Lsn>;
/// The copies that a backup has of a project's timelines.
pub type Copies = BTreeMap<TimelineId, TimelineCopy>;

/// The cluster at a backup's moment.
pub struct Beginning {
    /// Its catalog.
    pub catalog: Arc<Catalog>,
    /// The ends of the timelines for which a majority has answered.
    pub ends: Ends,
}

/// The number of a project, if it has data that a backup can have.
fn number_of(catalog: &Catalog, name: &str) -> Option<u32> {
    let Some(project) = catalog.projects.get(name) else {
        return (name == DEFAULT_PROJECT).then_some(0);
    };
    let is_importing = project.import.as_ref().is_some_and(|own| own.consistent.is_none());
    let has_data = !is_importing && project.copy_for.is_none() && !catalog.is_purged(name);
    has_data.then_some(project.number)
}

impl Beginning {
    /// The projects to copy, with their numbers.
    pub fn projects(&self) -> impl Iterator<Item = (&str, u32)> {
        let names = self.catalog.projects.all().map(|project| project.name.as_str());
        let names = [DEFAULT_PROJECT].into_iter().chain(names);
        names.filter_map(|name| Some((name, number_of(&self.catalog, name)?)))
    }

    /// What the backup needs of a project in the newest `catalog`: the branches that existed at its
    /// moment, and all on which they stand. `None` if the project is gone.
    pub fn part_of(&self, catalog: &Catalog, name: &str) -> Option<ProjectPart> {
        number_of(catalog, name).filter(|now| Some(*now) == number_of(&self.catalog, name))?;
        let has_existed = |branch: &Branch| {
            branch.branch_id.0 <= self.catalog.pg_timeline_id_last.0
                || self.catalog.branches.get(branch.timeline_id).is_some()
        };
        let all = || catalog.branches.of_project(name, "");
        let mut needed = BTreeSet::new();
        for branch in all().filter(|own| !own.deleting && !own.ephemeral && has_existed(own)) {
            let lineage = catalog.branches.lineage(branch);
            lineage.take_while(|older| needed.insert(older.timeline_id)).for_each(drop);
        }
        let branches = all().filter(|branch| needed.contains(&branch.timeline_id)).cloned();
        Some(ProjectPart {
            project: catalog.projects.get(name).cloned(),
            branches: branches.collect(),
        })
    }

    /// Where a timeline of `part` ended at the backup's moment. That does not count for one that
    /// the catalog has changed since: it may have finished an import, or been recovered.
    pub fn end_of(&self, part: &ProjectPart, branch: &Branch) -> Option<Lsn> {
        let then = self.catalog.branches.get(branch.timeline_id)?;
        let project = self.catalog.projects.get(then.project());
        let is_same = basis_in(project, then) == basis(part, branch);
        is_same.then(|| self.ends.get(&branch.timeline_id).copied())?
    }
}

/// What the catalog counts on in the storage of `branch`.
pub fn basis(part: &ProjectPart, branch: &Branch) -> Basis {
    basis_in(part.project.as_ref(), branch)
}

fn basis_in(project: Option<&Project>, branch: &Branch) -> Basis {
    Basis {
        project: project.map_or(0, |project| project.number),
        stage: branch.stage,
        deleting: branch.deleting,
        recovery: branch.recovery,
        quorum_term: branch.quorum_term,
        retention: branch.known_retention(),
        pageserver: project.map(|project| project.pageserver).unwrap_or_default(),
        moving: project.and_then(|project| project.moving),
        moved_at: project.and_then(|project| project.moved_at),
    }
}

/// Whether a backup needs all commits of a timeline, and not only what its children stand on.
pub fn has_commits(branch: &Branch) -> bool {
    branch.stage == Stage::Complete && !branch.deleting && !branch.is_snapshot()
}

/// How far the copy of each timeline of `part` must reach (hazard H-S9). `ends` has all that
/// [have commits](has_commits).
pub fn goals(part: &ProjectPart, ends: &Ends) -> Ends {
    let stored = part.branches.iter().filter(|branch| branch.stage != Stage::Empty);
    let own_end = |id| ends.get(&id).copied().unwrap_or_default();
    let mut goals = Ends::from_iter(stored.map(|own| (own.timeline_id, own_end(own.timeline_id))));
    for at in part.branches.iter().filter_map(|child| child.ancestor) {
        goals.entry(at.timeline_id).and_modify(|goal| *goal = at.lsn.max(*goal));
    }
    goals
}

/// The timelines of `part` that have to be copied, or copied again.
pub fn stale(part: &ProjectPart, goals: &Ends, copies: &Copies) -> BTreeSet<TimelineId> {
    let mut stale = BTreeSet::new();
    for branch in &part.branches {
        let id = branch.timeline_id;
        let Some(goal) = goals.get(&id) else { continue };
        let is_good = |copy: &TimelineCopy| {
            copy.basis == basis(part, branch)
                && (outline(copies, id).is_none() || copy.end_lsn >= *goal)
        };
        if !copies.get(&id).is_some_and(is_good) {
            stale.insert(id);
            continue;
        }

        // Which of the two is outdated cannot be told (hazards H-S8, H-S20).
        let Some(own) = outline(copies, id) else { continue };
        let Some((_, lsn)) = own.base else { continue };
        let pins = own.lowest_pin.unwrap_or(lsn)..=lsn;
        for holder in holders(copies, id) {
            let pin = outline(copies, holder).and_then(|holder| holder.pins.get(&id));
            if !goals.contains_key(&holder) || !pin.is_some_and(|pin| pins.contains(pin)) {
                stale.extend([id].into_iter().chain(goals.contains_key(&holder).then_some(holder)));
            }
        }
    }
    stale
}

/// What the manifest of a timeline says, unless it has no pages.
fn outline(copies: &Copies, id: TimelineId) -> Option<&Outline> {
    copies.get(&id)?.outline.as_ref().filter(|outline| !outline.is_deleted)
}

/// The timelines that must have a pin of `id`: its base, and those below that if it begins there.
pub fn holders(copies: &Copies, id: TimelineId) -> Vec<TimelineId> {
    let Some((first, lsn)) = outline(copies, id).and_then(|own| own.base) else { return vec![] };
    let next = |holder: &TimelineId| {
        outline(copies, *holder)?.base.filter(|(_, base)| lsn < *base).map(|(below, _)| below)
    };
    std::iter::successors(Some(first), next).take(copies.len()).collect()
}

/// What is wrong with the manifest of `branch`, if the catalog has not changed meanwhile.
pub fn check_manifest(branch: &Branch, outline: Option<&Outline>) -> Result<(), &'static str> {
    match outline {
        _ if branch.stage != Stage::Complete => Ok(()),
        None => Err("its manifests are missing"),
        Some(own) if (own.is_deleted || own.is_hidden) && !branch.deleting => {
            Err("its manifest says that it is deleted")
        }
        Some(_) => Ok(()),
    }
}
