//! The changes of the catalog that take timelines out of the quorum, and back into it. No IO.
//!
//! One put decides that the cluster goes on without what is lost. After that each timeline is
//! recovered by itself, after its ancestors, and has a put of its own. Until then it has no
//! endpoint, and only its recovery tells safekeepers its quorum.

use consensus::{Configuration, ConfigurationError, Member};
use jiff::Timestamp;
use types::{Generation, Lsn, Term, TimelineId};
use values::Boundary;

use crate::branch::preparation::{Descent, Point, Preparation, Purpose};
use crate::branch::{Branch, BranchId, Placement, Recovery, Stage};
use crate::roles::EndpointKind;
use crate::{Catalog, CatalogError};

/// The log that the quorum has of a timeline after its recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveredLog {
    /// Where it ends.
    pub end: Lsn,
    /// The highest term that a member has promised.
    pub term: Term,
}

impl Catalog {
    /// Fails if nothing may write to a branch until a recovery has ended.
    pub fn check_no_recovery_due(&self, branch: &Branch) -> Result<(), CatalogError> {
        let name = || branch.name_for_users().into();
        match branch.recovery {
            _ if self.is_recovering => Err(CatalogError::RecoveryInterrupted),
            Some(Recovery::LeftBehind) => Err(CatalogError::LeftBehind(name())),
            Some(Recovery::Due) => Err(CatalogError::Recovering(name())),
            _ => Ok(()),
        }
    }

    /// The timelines that wait for a recovery, and that some branch needs.
    pub fn unrecovered(&self) -> impl Iterator<Item = &Branch> {
        self.branches.watched().filter(|branch| branch.awaits_recovery() && self.has_users(branch))
    }

    /// Whether the recovery of this timeline can begin now.
    pub fn can_recover(&self, branch: &Branch) -> bool {
        let is_due = |timeline: &Branch| timeline.recovery == Some(Recovery::Due);
        is_due(branch)
            && self.has_users(branch)
            && !self
                .branches
                .lineage(branch)
                .skip(1)
                .any(|older| is_due(older) && self.has_users(older))
    }

    fn has_users(&self, branch: &Branch) -> bool {
        self.is_needed(branch)
            && (!branch.deleting || !self.branches.descendant_names(branch.timeline_id).is_empty())
    }

    /// Whether the WAL of a timeline must outlast a change of the quorum. The draft of a restore
    /// may become a branch at any moment.
    pub fn is_in_quorum(&self, branch: &Branch) -> bool {
        (branch.stage == Stage::Draft || self.is_needed(branch)) && !branch.awaits_recovery()
    }

    /// Goes on with a quorum of `members`, which knows nothing of what the present one has
    /// committed.
    pub fn replace_lost_quorum(&mut self, members: Vec<Member>) -> Result<(), ConfigurationError> {
        self.quorum = Configuration::new(self.next_generation(), members)?;
        self.is_recovering = false;
        let with_wal = self
            .branches
            .all()
            .filter(|branch| !matches!(branch.stage, Stage::Empty | Stage::Gone));
        for id in Vec::from_iter(with_wal.map(|branch| branch.timeline_id)) {
            self.take_out_of_quorum(id, Recovery::Due);
        }
        Ok(())
    }

    /// Lets the timelines that were left behind go on with what the quorum has of them.
    pub fn allow_recovery(&mut self) {
        for id in Vec::from_iter(self.unrecovered().map(|branch| branch.timeline_id)) {
            self.take_out_of_quorum(id, Recovery::Due);
        }
    }

    /// The branches that the next recoveries may change. Forgets what earlier ones did to them.
    pub fn expect_recoveries(&mut self) -> Vec<BranchId> {
        let waits = |branch: &&Branch| self.branches.lineage(branch).any(Branch::awaits_recovery);
        let mut waiting = Vec::from_iter(self.live_branches().filter(waits).cloned());
        // The planner has about the same order, and works ahead.
        waiting.sort_by_key(|branch| branch.pg_timeline_id);
        for descendant in waiting.iter().filter(|branch| !branch.awaits_recovery()) {
            self.branches.change(descendant.timeline_id, |branch| branch.recovery = None);
        }
        waiting.iter().map(|branch| branch.branch_id).collect()
    }

    /// Also takes the timeline's endpoints from their nodes: they may have WAL that is lost now.
    pub fn take_out_of_quorum(&mut self, id: TimelineId, recovery: Recovery) {
        let placed_at = self.version + 1;
        // Its next client gets it a node. Until then it takes no room there.
        let primary_rests = self.branches.get(id).is_some_and(|branch| {
            self.sleep_period(branch, EndpointKind::Primary).is_some()
                && !branch.has_ports()
                && !branch.preparation.is_under_way()
        });
        self.branches.change(id, |branch| {
            branch.recovery = Some(recovery);
            // Members get this term with the recovered log, and so refuse all earlier computes.
            if branch.generation > Generation(0) {
                let next = Generation(branch.generation.0.saturating_add(1));
                branch.quorum_term = branch.quorum_term.max(Term::before(next));
            }
            for kind in branch.endpoints() {
                if let last_node_id @ Some(_) = branch.placement(kind).node_id {
                    let rests = primary_rests && kind == EndpointKind::Primary;
                    let released = Placement {
                        should_run: !branch.deleting && !rests,
                        begins_asleep: !rests,
                        last_node_id,
                        placed_at,
                        ..Placement::default()
                    };
                    branch.set_placement(kind, released);
                }
            }
        });
    }

    /// The branches that stand on WAL of the timeline `id` beyond `end`.
    pub fn branches_beyond(&self, id: TimelineId, end: Lsn) -> Vec<Branch> {
        let is_beyond = |child: &&Branch| child.ancestor.is_some_and(|at| at.lsn > end);
        let mut open = Vec::from_iter(self.branches.children(id).filter(is_beyond));
        let mut found = Vec::new();
        while let Some(branch) = open.pop() {
            // Its children have all its pages.
            if branch.stage == Stage::Gone {
                continue;
            }
            open.extend(self.branches.children(branch.timeline_id));
            found.extend((!branch.deleting).then(|| branch.clone()));
        }
        found
    }

    /// Ends the recovery of a timeline, whose `log` the `quorum` has now.
    pub fn end_recovery(
        &mut self,
        seen: &Branch,
        quorum: &Configuration,
        log: RecoveredLog,
    ) -> Result<(), CatalogError> {
        let present = self.branches.get(seen.timeline_id);
        if self.quorum != *quorum || !present.is_some_and(|branch| self.can_recover(branch)) {
            return Err(CatalogError::Changed(seen.name_for_users().into()));
        }
        self.branches.change(seen.timeline_id, |branch| {
            branch.recovery = Some(Recovery::Resumed { lsn: log.end });
            branch.quorum_term = log.term;
            branch.preparation.note_lost_wal(branch.pg_timeline_id, log.end);
        });
        Ok(())
    }

    /// Gives new timelines to the branches that stand on WAL of `ancestor` beyond its `end`. This
    /// belongs into the put that ends its recovery: it then writes other WAL there, which they
    /// would take for their own past (hazard H-D90). The planner makes their storage.
    pub fn begin_again_at(
        &mut self,
        ancestor: TimelineId,
        end: Boundary,
        mut new_id: impl FnMut() -> TimelineId,
        now: Timestamp,
    ) -> Result<(), CatalogError> {
        for lost in &self.branches_beyond(ancestor, end.lsn) {
            let id = new_id();
            self.begin_again(lost, id, ancestor, end, now)?;
            self.branches.change(id, |new| new.recovery = Some(Recovery::BeganAgain));
        }
        Ok(())
    }

    /// Gives a branch the timeline `id`, which leaves `ancestor` at `start`, in place of one whose
    /// branch point is lost.
    pub(crate) fn begin_again(
        &mut self,
        lost: &Branch,
        id: TimelineId,
        ancestor: TimelineId,
        start: Boundary,
        now: Timestamp,
    ) -> Result<(), CatalogError> {
        let mut draft = self.next_branch(&lost.name, id, ancestor, start, now);
        draft.hide();
        draft.stage = Stage::Draft;
        draft.history_seconds = lost.history_seconds;
        draft.password.clone_from(&lost.password);
        let descent = Descent { source: lost, point: Point::PastLsn, purpose: Purpose::Recover };
        draft.preparation = Preparation::derive(self.system_of(lost), &draft, descent);
        if lost.is_followed {
            draft.is_followed = true;
            draft.pg_timeline_id = lost.pg_timeline_id;
        }
        self.branches.put(draft);

        let unprotected = self.change_branch(lost, |branch| branch.protected = false)?;
        self.switch_timeline(&unprotected, id, None)?;
        self.branches.change(id, |new| {
            new.stage = Stage::Incomplete;
            new.protected = lost.protected;
        });
        Ok(())
    }
}
