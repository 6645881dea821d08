//! Changes of the quorum's members, as the control plane makes them
//! (`docs/internals/rfcs/0002-membership.md`).

use consensus::{Configuration, Event, Member, Reply, Report, Standing, check_handover};
use types::{Lsn, Term};

use super::{Node, Party, TimelineCopy, World};
use crate::action::Action;
use crate::bounds::{Bounds, Mutation, START};
use crate::disk::{Disk, records};

/// The control plane, which changes the members: what the object store holds for it, and what it
/// has heard since it started.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ControlPlane {
    /// The newest configuration that was decided, and the term that comes with it.
    pub decided: (Configuration, Term),
    /// What each member answered last.
    reports: Vec<Report>,
    /// The number of changes started so far.
    changes: u32,
    /// How many of them were taken back.
    pub take_backs: u32,
}

impl ControlPlane {
    /// Nothing has changed yet.
    pub fn new(configuration: Configuration) -> ControlPlane {
        ControlPlane {
            decided: (configuration, Term(0)),
            reports: vec![],
            changes: 0,
            take_backs: 0,
        }
    }

    /// Records a member's answer.
    pub(super) fn hear(&mut self, member: Member, reply: &Reply) {
        let Reply::Greeting { configuration, state } = reply else { return };
        self.reports.retain(|report| report.member != member);
        self.reports.push(Report {
            member,
            generation: configuration.generation,
            term: state.term,
            log_position: state.log_position(),
        });
    }

    /// Restarts the control plane, which forgets what members told it.
    pub(super) fn restart(&mut self) {
        self.reports.clear();
    }

    /// Goes back from the joint configuration to its old members, without asking any of them
    /// (hazard H-N84).
    pub(super) fn take_back(&mut self) {
        let (joint, _) = &mut self.decided;
        joint.generation.0 += 1;
        joint.successors.clear();
        self.reports.clear();
        self.take_backs += 1;
    }

    fn is_changing(&self) -> bool {
        let (configuration, _) = &self.decided;
        !configuration.successors.is_empty()
    }
}

impl World {
    /// What may happen next to the members.
    pub(super) fn member_actions(&self, bounds: &Bounds) -> Vec<Action> {
        let (configuration, _) = &self.control_plane.decided;
        let mut actions = Vec::new();
        if bounds.member_changes == 0 {
            return actions;
        }

        let absent = || self.nodes.iter().enumerate().filter(|(_, node)| node.copy.is_none());
        if !self.control_plane.is_changing() && self.control_plane.changes < bounds.member_changes {
            let may_join = |(_, node): &(usize, &Node)| {
                node.copy.is_none() || (bounds.take_backs && !configuration.contains(node.member))
            };
            for (joining, _) in self.nodes.iter().enumerate().filter(may_join) {
                let possible = (0..configuration.members.len())
                    .filter(|leaving| self.joint_configuration(*leaving, joining).is_some());
                actions.extend(possible.map(|leaving| Action::Replace { leaving, joining }));
            }
        }

        for (node, _) in absent().filter(|(_, node)| configuration.contains(node.member)) {
            actions.extend(self.copies().map(|(donor, _)| Action::Join { node, donor }));
        }
        if self.control_plane.is_changing() {
            actions.extend([Action::HandOver, Action::RestartControlPlane]);
            actions.extend(bounds.take_backs.then_some(Action::TakeBack));
        }

        for (node, copy) in self.copies() {
            if copy.acceptor.saved().configuration.generation < configuration.generation
                || self.control_plane.is_changing()
            {
                actions.push(Action::Tell { node });
            }
            if self.may_retire(node) {
                actions.push(Action::Retire { node });
            }
        }
        actions
    }

    /// The configuration in which the node `joining` is to replace the member with the
    /// number `leaving`, if that makes a quorum.
    fn joint_configuration(&self, leaving: usize, joining: usize) -> Option<Configuration> {
        let (configuration, _) = &self.control_plane.decided;
        let mut successors = configuration.members.clone();
        *successors.get_mut(leaving)? = self.nodes[joining].member;
        configuration.joint(successors).ok()
    }

    /// Whether an old member may be removed. That is so once a majority of the new members can do
    /// without it.
    fn may_retire(&self, node: usize) -> bool {
        let (configuration, _) = &self.control_plane.decided;
        let has_newest_configuration = |member: Member| {
            self.copies().any(|(index, copy)| {
                self.nodes[index].member == member
                    && copy.disk.saved.configuration.generation == configuration.generation
            })
        };
        !configuration.contains(self.nodes[node].member)
            && configuration.has_majority(has_newest_configuration)
    }

    /// Decides that one member shall be replaced.
    pub(super) fn replace(&mut self, leaving: usize, joining: usize, bounds: &Bounds) {
        let Some(joint) = self.joint_configuration(leaving, joining) else { return };
        self.control_plane.changes += 1;
        self.control_plane.decided.0 = match bounds.mutation {
            Some(Mutation::NoJointMajority) => Configuration {
                generation: joint.generation,
                members: joint.successors,
                successors: vec![],
            },
            _ => joint,
        };

        if bounds.mutation != Some(Mutation::EarlyReportsCount) {
            self.control_plane.reports.clear();
        }
    }

    /// A new member copies what is committed. An uncommitted tail would look like an
    /// acknowledgement that was never given.
    pub(super) fn join(&mut self, node: usize, donor: usize, bounds: &Bounds) {
        let (configuration, term) = self.control_plane.decided.clone();
        let Some(from) = &self.nodes[donor].copy else { return };
        let commit_lsn = from.acceptor.commit_lsn();

        let mut saved = from.disk.saved.clone();
        saved.flush_lsn = commit_lsn;
        saved.commit_lsn = commit_lsn;
        saved.configuration = configuration;
        saved.term = match bounds.mutation {
            Some(Mutation::JoinersForgetTerms) => saved.history.newest().term,
            _ => saved.term.max(term),
        };

        let disk = Disk { wal: from.disk.wal[records(Lsn(START), commit_lsn)].to_vec(), saved };
        self.nodes[node].copy =
            Some(TimelineCopy::open(self.nodes[node].member, disk, Standing::InStep));
    }

    /// Tells a member of the newest configuration. Its answer goes to the control plane.
    pub(super) fn tell_member(&mut self, node: usize, bounds: &Bounds) {
        let (configuration, term) = self.control_plane.decided.clone();
        if !configuration.contains(self.nodes[node].member) {
            return;
        }

        self.tell_node(
            node,
            Party::ControlPlane,
            Event::Reconfigure { configuration, term },
            bounds,
        );

        // The member greets all connected computes again.
        for compute in 0..self.computes.len() {
            self.tell_node(node, Party::Compute(compute), Event::Connected, bounds);
        }
    }

    /// Lets the new members go on alone, if the reports say that they can.
    pub(super) fn hand_over(&mut self, bounds: &Bounds) {
        let (joint, _) = &self.control_plane.decided;
        let mut reports = self.control_plane.reports.clone();
        for report in &mut reports {
            match bounds.mutation {
                Some(Mutation::EarlyReportsCount) => report.generation = joint.generation,
                Some(Mutation::JoinersStayBehind) if joint.successors.contains(&report.member) => {
                    report.log_position = (Term(u64::MAX), Lsn::MAX)
                }
                _ => {}
            }
        }

        if let Ok(term) = check_handover(joint, &reports) {
            let term =
                if bounds.mutation == Some(Mutation::JoinersForgetTerms) { Term(0) } else { term };
            self.control_plane.decided = (joint.settled(), term);
            self.control_plane.reports.clear();
        }
    }

    /// Whether enough members are left to go on.
    pub(super) fn has_quorum(&self) -> bool {
        let (configuration, _) = &self.control_plane.decided;
        let is_there =
            |member: &Member| self.copies().any(|(index, _)| self.nodes[index].member == *member);
        configuration.members.iter().filter(|member| is_there(member)).count()
            > configuration.members.len() / 2
    }

    /// Whether every member has the newest configuration, and no other node has the timeline.
    pub(super) fn is_settled(&self) -> bool {
        let (newest, _) = &self.control_plane.decided;
        !self.control_plane.is_changing()
            && self.copies().all(|(index, copy)| {
                copy.disk.saved.configuration == *newest
                    && newest.contains(self.nodes[index].member)
            })
    }

    /// One round of the change that is under way: everything that can be done for it.
    pub(super) fn advance_change(&mut self, bounds: &Bounds) {
        if self.control_plane.is_changing() {
            self.perform(&Action::HandOver, bounds);
        }

        // No further change begins, and none is taken back.
        let member_changes = self.control_plane.changes;
        let actions = self.member_actions(&Bounds { member_changes, take_backs: false, ..*bounds });
        for action in actions
            .into_iter()
            .filter(|action| !matches!(action, Action::RestartControlPlane | Action::HandOver))
        {
            // A node joins once, from the first donor.
            let has_joined =
                matches!(action, Action::Join { node, .. } if self.nodes[node].copy.is_some());
            if !has_joined {
                self.perform(&action, bounds);
            }
        }
    }
}
