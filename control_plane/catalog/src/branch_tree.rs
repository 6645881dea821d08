//! All branches of a catalog, deleted ones included, and how they descend from each other. No IO.
//!
//! Finding a branch, its parent or its children never walks through all of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use types::{Lsn, TimelineId};
use values::Ancestor;

use crate::branch::{Branch, BranchId, Position, Stage};
use crate::branch_name;

/// Most names that [`BranchTree::descendant_names`] gives.
const DESCENDANT_NAMES_MAX: usize = 10;

/// All branches. Cheap to copy.
#[derive(Clone, Debug, Default)]
pub struct BranchTree {
    by_timeline: OrdMap<TimelineId, Arc<Branch>>,
    /// By [`name_key`].
    by_name: OrdMap<Arc<str>, Arc<Branch>>,
    /// By the ancestor's timeline, then their own.
    by_ancestor: OrdMap<(TimelineId, TimelineId), Arc<Branch>>,
    /// Those that are not deleted.
    live: OrdMap<BranchId, Arc<Branch>>,
    /// See [`BranchTree::watched`].
    watched: OrdMap<TimelineId, Arc<Branch>>,
    /// Put or removed since [`BranchTree::take_changed`].
    changed: BTreeSet<TimelineId>,
}

/// A full name with its project, even if that is the first. A project's branches then sort
/// together.
fn name_key(name: &str) -> String {
    format!("{}:{}", branch_name::project(name), branch_name::short(name))
}

impl BranchTree {
    /// Adds a branch, or replaces the one with its timeline. No other one may have its name, nor
    /// its id unless one of the two is deleted.
    pub fn put(&mut self, branch: Branch) {
        let id = branch.timeline_id;
        self.remove(id);

        let branch = Arc::new(branch);
        self.by_name.insert(name_key(&branch.name).into(), branch.clone());
        if let Some(ancestor) = branch.ancestor {
            self.by_ancestor.insert((ancestor.timeline_id, id), branch.clone());
        }
        if !branch.deleting {
            self.live.insert(branch.branch_id, branch.clone());
        }

        let is_at_rest = matches!(branch.stage, Stage::Complete | Stage::Empty);
        let is_unfinished =
            branch.deleting || !is_at_rest || branch.history_pending || branch.awaits_recovery();
        let is_placed = branch.endpoints().any(|kind| branch.placement(kind).should_run);
        let is_shared = branch.retention.is_some() || !branch.former_ids.is_empty();
        if is_unfinished
            || is_placed
            || is_shared
            || branch.ephemeral
            || branch.expires_at.is_some()
        {
            self.watched.insert(id, branch.clone());
        }

        self.by_timeline.insert(id, branch);
    }

    /// Forgets a branch, if it is there.
    pub fn remove(&mut self, id: TimelineId) {
        self.changed.insert(id);
        let Some(branch) = self.by_timeline.remove(&id) else { return };

        self.by_name.remove(name_key(&branch.name).as_str());
        if let Some(ancestor) = branch.ancestor {
            self.by_ancestor.remove(&(ancestor.timeline_id, id));
        }
        if !branch.deleting {
            self.live.remove(&branch.branch_id);
        }
        self.watched.remove(&id);
    }

    /// Changes a branch, if it is there.
    pub fn change(&mut self, id: TimelineId, change: impl FnOnce(&mut Branch)) {
        if let Some(mut branch) = self.get(id).cloned() {
            change(&mut branch);
            self.put(branch);
        }
    }

    /// What [`BranchTree::take_changed`] would return.
    pub fn changed(&self) -> impl Iterator<Item = TimelineId> {
        self.changed.iter().copied()
    }

    /// The timelines whose branches were put or removed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<TimelineId> {
        std::mem::take(&mut self.changed)
    }

    /// The branch with this timeline.
    pub fn get(&self, id: TimelineId) -> Option<&Branch> {
        self.by_timeline.get(&id).map(Arc::as_ref)
    }

    /// The branch with this name.
    pub fn named(&self, name: &str) -> Option<&Branch> {
        self.by_name.get(name_key(name).as_str()).map(Arc::as_ref)
    }

    /// The branch that `branch` was made from, as it is after any renaming and restoring, unless it
    /// was deleted.
    pub fn parent(&self, branch: &Branch) -> Option<&Branch> {
        self.live(branch.parent_id?)
    }

    /// The branch with this number, unless it was deleted.
    pub fn live(&self, id: BranchId) -> Option<&Branch> {
        self.live.get(&id).map(Arc::as_ref)
    }

    /// How many there are.
    #[expect(clippy::len_without_is_empty, reason = "a catalog always has the branch main")]
    pub fn len(&self) -> usize {
        self.by_timeline.len()
    }

    /// All of them, by project and name.
    pub fn all(&self) -> impl Iterator<Item = &Branch> {
        self.by_name.values().map(Arc::as_ref)
    }

    /// Those of one project whose short names sort at or after `first`, by name.
    pub fn of_project(
        &self,
        project: &str,
        first: &str,
    ) -> impl Iterator<Item = &Branch> + use<'_> {
        // The semicolon follows the colon.
        let [from, to] =
            [format!("{project}:{first}"), format!("{project};")].map(Arc::<str>::from);
        self.by_name.range(from..to).map(|(_, branch)| branch.as_ref())
    }

    /// The branches that need supervision: they are deleted, will expire, run on a node, may hold
    /// the past of other branches, or storage has yet to learn something about them.
    pub fn watched(&self) -> impl Iterator<Item = &Branch> {
        self.watched.values().map(Arc::as_ref)
    }

    /// The branches whose timelines leave the timeline `id`.
    pub fn children(&self, id: TimelineId) -> impl Iterator<Item = &Branch> {
        let following = self.by_ancestor.range((id, TimelineId([0; 16]))..);
        following
            .take_while(move |((ancestor, _), _)| *ancestor == id)
            .map(|(_, child)| child.as_ref())
    }

    /// Names of the nearest descendants that are not deleted, ten at most.
    pub fn descendant_names(&self, id: TimelineId) -> Vec<String> {
        let mut names = Vec::new();
        let mut ancestors = vec![id];
        while let Some(ancestor) = ancestors.pop() {
            for child in self.children(ancestor) {
                if names.len() == DESCENDANT_NAMES_MAX {
                    break;
                }
                if child.deleting {
                    ancestors.push(child.timeline_id)
                } else {
                    names.push(child.name.clone())
                }
            }
        }

        names.sort();
        names
    }

    /// The branch itself, then the one whose timeline it leaves, and so on.
    pub fn lineage<'a>(&'a self, branch: &'a Branch) -> impl Iterator<Item = &'a Branch> {
        std::iter::successors(Some(branch), |child| self.get(child.ancestor?.timeline_id))
    }

    /// The branch's ancestors as Postgres's timeline history files list them, oldest first.
    pub fn history(&self, branch: &Branch) -> Vec<Ancestor> {
        let pairs = self.lineage(branch).zip(self.lineage(branch).skip(1));
        let mut history: Vec<Ancestor> = pairs
            .map(|(child, ancestor)| Ancestor {
                pg_timeline_id: ancestor.pg_timeline_id,
                lsn: child.start_lsn,
            })
            .collect();

        history.reverse();
        history
    }

    /// The timeline that holds `lsn` of the branch's history: its own, or an ancestor. A branch
    /// point belongs to the child, since it may already be outside the ancestor's retention period.
    pub fn owner_of(&self, branch: &Branch, lsn: Lsn) -> TimelineId {
        self.lineage(branch)
            .find(|owner| lsn >= owner.start_lsn || owner.ancestor.is_none())
            .unwrap_or(branch)
            .timeline_id
    }

    /// The timelines on which a restore or reset of `branch` to `at` can stand, the best one first
    /// and `at.timeline_id` last.
    ///
    /// Where a timeline begins, it has nothing but its ancestor's data. Standing on that ancestor
    /// lets the timeline in between be deleted, so repeated restores to one moment do not pile up
    /// (hazard H-S57). Another user-visible branch is never skipped: it is the parent.
    pub fn ancestors_for_switch(&self, branch: &Branch, at: Position) -> Vec<TimelineId> {
        let mut candidates = vec![at.timeline_id];
        let Some(owner) = self.get(at.timeline_id) else { return candidates };

        for (timeline, ancestor) in self.lineage(owner).zip(self.lineage(owner).skip(1)) {
            let is_replaceable =
                timeline.deleting || timeline.is_snapshot() || branch.continues(timeline);
            if timeline.start_lsn != at.lsn || !is_replaceable || ancestor.stage == Stage::Gone {
                break;
            }
            candidates.push(ancestor.timeline_id);
        }

        candidates.reverse();
        candidates
    }

    /// The ancestor of a timeline that is [gone](Stage::Gone), if that ancestor is gone too.
    pub fn gone_ancestor(&self, timeline: &Branch) -> Option<&Branch> {
        let ancestor = self.get(timeline.ancestor?.timeline_id)?;
        if timeline.stage == Stage::Gone && ancestor.stage == Stage::Gone {
            Some(ancestor)
        } else {
            None
        }
    }

    /// Lets a timeline that is gone stand for the gone ones right before it, which can then be
    /// forgotten (hazard H-S58).
    ///
    /// One entry must stay between a branch and an ancestor that is still stored. Without it,
    /// Postgres's history file would lead a recovery along that ancestor's WAL beyond the point
    /// where the branch's history left it. The entry that stays has no WAL, so such a recovery
    /// stops with an error.
    pub fn merge_gone_ancestors(&mut self, id: TimelineId) {
        let Some(mut timeline) = self.get(id).cloned() else { return };
        while let Some(older) = self.gone_ancestor(&timeline) {
            timeline.ancestor = older.ancestor;
            timeline.start_lsn = older.start_lsn;
            timeline.prev_record_lsn = older.prev_record_lsn;
            timeline.created_at = older.created_at;
            timeline.former_import.clone_from(&older.former_import);
        }

        self.put(timeline);
    }
}
