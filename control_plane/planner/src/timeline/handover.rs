//! Decides when a timeline can do without the old members of a joint quorum, and when the quorum
//! settles.
//!
//! A timeline that cannot be handed over is left behind, so that it holds up no other (hazard
//! H-D91). Nothing here is durable before the put that settles the quorum: after a crash, all
//! timelines are examined again.

use std::time::Duration;

use catalog::Catalog;
use catalog::branch::{Branch, Recovery, Stage};
use catalog::feature_level::FeatureLevel;
use catalog::roles::EndpointKind;
use consensus::{NotYet, Report, check_handover};
use types::Term;

use crate::observed::storage::{Handover, Handovers};
use crate::observed::view::View;

/// Only a leader can settle where some logs end. If there is none after this time, the branch's
/// compute is started for that.
pub const LEADER_DELAY: Duration = Duration::from_secs(3);
/// A timeline whose compute is not elected within this time is left behind.
const LEADER_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a timeline with damaged copies waits for the members that leave.
const DAMAGE_TIMEOUT: Duration = Duration::from_secs(5);

impl Handovers {
    /// The timelines whose members have to be told the joint quorum of `catalog`, and asked for
    /// their logs. Forgets what was found for another quorum (hazard H-N17).
    pub fn pending<'a>(&mut self, catalog: &'a Catalog) -> Vec<&'a Branch> {
        if self.generation != Some(catalog.quorum.generation) {
            *self = Handovers { generation: Some(catalog.quorum.generation), ..Default::default() };
        }
        self.timelines.retain(|id, _| {
            catalog.branches.get(*id).is_some_and(|branch| catalog.is_in_quorum(branch))
        });
        // One that is about to be left behind may still get a leader.
        let is_done = |id| matches!(self.timelines.get(&id), Some(Handover::Done(_)));
        let all = catalog.branches.all();
        all.filter(|branch| catalog.is_in_quorum(branch) && !is_done(branch.timeline_id)).collect()
    }

    fn is_undecided(&self, catalog: &Catalog, branch: &Branch) -> bool {
        catalog.is_in_quorum(branch)
            && matches!(self.timelines.get(&branch.timeline_id), None | Some(Handover::Waiting(..)))
    }

    /// Takes in what the members have answered for a [pending](Handovers::pending) timeline.
    pub fn step(
        &mut self,
        catalog: &Catalog,
        branch: &Branch,
        reports: &[Report],
        view: &View,
        now: Duration,
    ) {
        if self.generation == Some(catalog.quorum.generation) {
            let next = self.next(catalog, branch, reports, view, now);
            self.timelines.insert(branch.timeline_id, next);
        }
    }

    fn next(
        &self,
        catalog: &Catalog,
        branch: &Branch,
        reports: &[Report],
        view: &View,
        now: Duration,
    ) -> Handover {
        let joint = &catalog.quorum;
        let missing = match check_handover(joint, reports) {
            Ok(term) => return Handover::Done(term),
            Err(missing) => missing,
        };
        let since = match self.timelines.get(&branch.timeline_id) {
            Some(Handover::Waiting(before, since)) if *before == missing => *since,
            Some(Handover::LeftBehind) => Duration::ZERO,
            _ => now,
        };
        let waited = now.saturating_sub(since);

        // A deleted parent never has a leader again. Once it is reduced, its children's pages are
        // safe without its WAL.
        if branch.deleting
            && branch.stage != Stage::Draft
            && (has_wal_for_children(catalog, branch, reports)
                || (branch.stage == Stage::Reduced && waited > LEADER_DELAY))
        {
            let terms = reports.iter().map(|report| report.term);
            return Handover::Done(terms.fold(branch.quorum_term, Term::max));
        }

        let answered = Vec::from_iter(reports.iter().map(|report| report.member));
        let is_hopeless = match missing {
            NotYet::OldMajority => {
                waited > DAMAGE_TIMEOUT
                    && self.damage.prevents_handover(joint, branch.timeline_id, &answered)
            }
            // The newest log must not leave with an old member.
            NotYet::Successors { .. } => {
                let stays = |report: &Report| joint.successors.contains(&report.member);
                let newest =
                    reports.iter().max_by_key(|report| (report.log_position, stays(report)));
                waited > LEADER_TIMEOUT
                    && !has_compute(view, branch)
                    && newest.is_some_and(stays)
                    && joint.settled().has_majority(|member| answered.contains(&member))
            }
        };
        let is_outdated =
            view.roster.nodes.iter().any(|node| node.is_below(FeatureLevel::OPERATIONS));
        if is_hopeless && !is_outdated {
            Handover::LeftBehind
        } else {
            Handover::Waiting(missing, since)
        }
    }

    /// Lets the successors go on alone, and returns `true`, unless some timeline is undecided. That
    /// may be one which was made in this moment (hazard H-V8).
    pub fn settle(&self, catalog: &mut Catalog) -> bool {
        if self.generation != Some(catalog.quorum.generation)
            || catalog.branches.all().any(|branch| self.is_undecided(catalog, branch))
        {
            return false;
        }

        catalog.quorum = catalog.quorum.settled();
        for (id, handover) in &self.timelines {
            match handover {
                Handover::Done(term) => {
                    catalog.branches.change(*id, |branch| branch.quorum_term = *term)
                }
                Handover::LeftBehind => catalog.take_out_of_quorum(*id, Recovery::LeftBehind),
                Handover::Waiting(..) => {}
            }
        }
        true
    }
}

/// Whether a branch has a process that leads its quorum, or tries to.
pub fn has_compute(view: &View, branch: &Branch) -> bool {
    let report = view.endpoint(branch, EndpointKind::Primary);
    report.is_some_and(|report| !report.is_down && !report.is_asleep)
}

/// Whether a majority of the quorum's successors has a branch's WAL up to where its last child
/// leaves.
fn has_wal_for_children(catalog: &Catalog, branch: &Branch, reports: &[Report]) -> bool {
    let children = catalog.branches.children(branch.timeline_id);
    let needed = children.map(|child| child.start_lsn).max().unwrap_or_default();
    let newest_term = reports.iter().map(|report| report.log_position.0).max().unwrap_or_default();
    let has_it = |member| {
        reports
            .iter()
            .any(|report| report.member == member && report.log_position >= (newest_term, needed))
    };
    catalog.quorum.settled().has_majority(has_it)
}
