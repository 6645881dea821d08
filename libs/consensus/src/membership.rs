//! Who belongs to the quorum, and how it changes: by a joint configuration, in which both the old
//! and the new members decide (`docs/internals/rfcs/0002-membership.md`).

use serde::{Deserialize, Serialize};
use types::{Generation, Incarnation, Lsn, NodeId, Term};

/// Most members of a quorum. Five survive two failures; more only make commits slower.
pub const MEMBERS_MAX: usize = 9;

/// One disk of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The safekeeper's configured number.
    pub node_id: NodeId,
    /// Made when its disk was formatted: a node with an emptied disk is another member.
    pub incarnation: Incarnation,
}

/// The members of a timeline's quorum.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Configuration {
    /// Grows with every change. Only messages of the same generation count.
    pub generation: Generation,
    /// In ascending order, each node once.
    pub members: Vec<Member>,
    /// While the members change: the new list, in the same order, and every decision needs a
    /// majority of both lists. Otherwise empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub successors: Vec<Member>,
}

/// A list that is no quorum, or a change that cannot be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigurationError {
    /// An empty list, or one that is too long.
    #[error("a quorum has 1 to {MEMBERS_MAX} members, not {0}")]
    Size(usize),
    /// One node would have two votes.
    #[error("safekeeper {0} is listed twice")]
    Twice(NodeId),
    /// The last change has not ended, and there can be only one at a time.
    #[error("the members are changing already")]
    Changing,
}

/// The members in ascending order, if they can be a quorum.
fn checked_members(mut members: Vec<Member>) -> Result<Vec<Member>, ConfigurationError> {
    if !(1..=MEMBERS_MAX).contains(&members.len()) {
        return Err(ConfigurationError::Size(members.len()));
    }

    members.sort_unstable();
    match members.windows(2).find(|pair| pair[0].node_id == pair[1].node_id) {
        Some(pair) => Err(ConfigurationError::Twice(pair[0].node_id)),
        None => Ok(members),
    }
}

impl Configuration {
    /// A settled configuration of `members`, in any order.
    pub fn new(
        generation: Generation,
        members: Vec<Member>,
    ) -> Result<Configuration, ConfigurationError> {
        Ok(Configuration { generation, members: checked_members(members)?, successors: vec![] })
    }

    /// This configuration with its lists in order, for one that came from outside; an error if a
    /// list cannot be a quorum.
    pub fn checked(self) -> Result<Configuration, ConfigurationError> {
        let successors =
            if self.successors.is_empty() { vec![] } else { checked_members(self.successors)? };
        Ok(Configuration { successors, ..Configuration::new(self.generation, self.members)? })
    }

    /// The next generation, in which `successors` decide together with the current members.
    pub fn joint(&self, successors: Vec<Member>) -> Result<Configuration, ConfigurationError> {
        if !self.successors.is_empty() {
            return Err(ConfigurationError::Changing);
        }

        let generation = Generation(self.generation.0 + 1);
        Ok(Configuration {
            generation,
            members: self.members.clone(),
            successors: checked_members(successors)?,
        })
    }

    /// The next generation, in which the successors decide alone; the same if nothing changes.
    pub fn settled(&self) -> Configuration {
        if self.successors.is_empty() {
            return self.clone();
        }
        Configuration {
            generation: Generation(self.generation.0 + 1),
            members: self.successors.clone(),
            successors: vec![],
        }
    }

    /// Whether `member` has a vote.
    pub fn contains(&self, member: Member) -> bool {
        self.members.contains(&member) || self.successors.contains(&member)
    }

    /// All members with a vote.
    pub fn voters(&self) -> Vec<Member> {
        let joining = self.successors.iter().filter(|member| !self.members.contains(member));
        self.members.iter().chain(joining).copied().collect()
    }

    /// Whether the members for which `is_present` holds are a majority. While the members change,
    /// they must be a majority of both lists.
    pub fn has_majority(&self, is_present: impl Fn(Member) -> bool) -> bool {
        let is_majority = |members: &[Member]| {
            2 * members.iter().filter(|member| is_present(**member)).count() > members.len()
        };
        is_majority(&self.members) && (self.successors.is_empty() || is_majority(&self.successors))
    }

    /// The highest value that a majority has reached. While the members change, that must be a
    /// majority of both lists. `value_of` gives each member's value, if it is known. The result is
    /// `None` if too few values are known.
    pub fn reached_by_majority<T: Ord>(&self, value_of: impl Fn(Member) -> Option<T>) -> Option<T> {
        let reached_by = |members: &[Member]| {
            let mut values: Vec<T> =
                members.iter().filter_map(|member| value_of(*member)).collect();
            values.sort_unstable_by(|a, b| b.cmp(a));
            values.into_iter().nth(members.len() / 2)
        };

        let by_members = reached_by(&self.members)?;
        if self.successors.is_empty() {
            Some(by_members)
        } else {
            Some(by_members.min(reached_by(&self.successors)?))
        }
    }

    /// Whether a safekeeper is a member, even if with another disk than it has now.
    pub fn has_node(&self, node_id: NodeId) -> bool {
        self.members.iter().any(|member| member.node_id == node_id)
    }

    /// Whether `member` has reported that it has this configuration on disk.
    pub fn is_known_by(&self, member: Member, reports: &[Report]) -> bool {
        reports.iter().any(|report| report.member == member && report.generation == self.generation)
    }
}

/// What a member answered when it was told of a joint configuration. All of it is on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Report {
    /// The member that answered.
    pub member: Member,
    /// Generation of the configuration that it knows.
    pub generation: Generation,
    /// The highest term that it has promised.
    pub term: Term,
    /// Its log, as [`State::log_position`](crate::State::log_position) measures it.
    pub log_position: (Term, Lsn),
}

/// What a change of members waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotYet {
    /// Too few of the old members have answered, and only a majority of them knows all that was
    /// committed.
    #[error("a majority of the old safekeepers must answer")]
    OldMajority,
    /// Too few of the successors have all that may be committed. A leader brings them the rest.
    #[error("a majority of the new safekeepers must have WAL up to {lsn}")]
    Successors {
        /// End of the newest log among the old members.
        lsn: Lsn,
    },
}

/// Whether the successors of a joint configuration can go on alone. The caller must have asked for
/// all `reports` itself, after the joint configuration was decided (hazard H-D16). Returns the term
/// that the settled configuration must come with.
pub fn check_handover(joint: &Configuration, reports: &[Report]) -> Result<Term, NotYet> {
    let report_of = |member: &Member| {
        reports
            .iter()
            .find(|report| report.member == *member && report.generation == joint.generation)
    };
    let majority = |members: &[Member]| members.len() / 2 + 1;

    let old_reports: Vec<&Report> = joint.members.iter().filter_map(report_of).collect();
    if old_reports.len() < majority(&joint.members) {
        return Err(NotYet::OldMajority);
    }

    let newest_log = old_reports.iter().map(|report| report.log_position).max().unwrap_or_default();
    let ready = joint
        .successors
        .iter()
        .filter_map(report_of)
        .filter(|report| report.log_position >= newest_log)
        .count();
    if ready < majority(&joint.successors) {
        let (_, lsn) = newest_log;
        return Err(NotYet::Successors { lsn });
    }

    Ok(old_reports.iter().map(|report| report.term).max().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u32, disk: u8) -> Member {
        Member { node_id: NodeId(node), incarnation: Incarnation([disk; 16]) }
    }

    fn three() -> Configuration {
        Configuration::new(Generation(1), (1..=3).map(|node| member(node, 0)).collect()).unwrap()
    }

    #[test]
    fn a_node_has_one_vote() {
        let twice =
            Configuration::new(Generation(1), vec![member(1, 1), member(2, 2), member(1, 3)]);
        assert_eq!(twice, Err(ConfigurationError::Twice(NodeId(1))));
        assert_eq!(Configuration::new(Generation(1), vec![]), Err(ConfigurationError::Size(0)));
    }

    #[test]
    fn a_majority_reaches_the_middle_value() {
        let reached = |values: &[u64]| {
            three().reached_by_majority(|member| values.get(member.node_id.0 as usize - 1).copied())
        };
        assert_eq!(reached(&[5, 9, 7]), Some(7));
        assert_eq!(reached(&[5, 9]), Some(5));
        assert_eq!(reached(&[9]), None);

        let two = Configuration::new(Generation(1), (1..=2).map(|node| member(node, 0)).collect())
            .unwrap();
        assert_eq!(two.reached_by_majority(|member| Some(member.node_id.0)), Some(1));
    }

    #[test]
    fn both_majorities_decide_while_members_change() {
        let joint = three().joint(vec![member(4, 0), member(5, 0), member(3, 0)]).unwrap();
        assert_eq!((joint.generation, joint.voters().len()), (Generation(2), 5));

        let decides =
            |nodes: &[u32]| joint.has_majority(|member| nodes.contains(&member.node_id.0));
        assert!(decides(&[1, 3, 4]) && decides(&[1, 2, 4, 5]));
        assert!(!decides(&[1, 2, 3]) && !decides(&[3, 4, 5]));

        assert_eq!(joint.joint(vec![member(1, 0)]), Err(ConfigurationError::Changing));
        assert_eq!(
            joint.settled(),
            Configuration::new(Generation(3), vec![member(3, 0), member(4, 0), member(5, 0)])
                .unwrap()
        );
        assert_eq!(joint.settled().settled(), joint.settled());
    }

    #[test]
    fn successors_take_over_with_all_that_may_be_committed() {
        let joint = three().joint(vec![member(1, 0), member(2, 0), member(3, 9)]).unwrap();
        let report = |member, generation, term, lsn| Report {
            member,
            generation: Generation(generation),
            term: Term(term),
            log_position: (Term(1), Lsn(lsn)),
        };
        let one = member(1, 0);
        let two = member(2, 0);
        let new = member(3, 9);

        assert_eq!(
            check_handover(&joint, &[report(one, 2, 1, 50), report(new, 2, 1, 50)]),
            Err(NotYet::OldMajority)
        );
        assert_eq!(
            check_handover(
                &joint,
                &[report(one, 2, 1, 50), report(two, 1, 1, 50), report(new, 2, 1, 50)]
            ),
            Err(NotYet::OldMajority)
        );

        let behind = [report(one, 2, 4, 50), report(two, 2, 1, 40), report(new, 2, 1, 40)];
        assert_eq!(check_handover(&joint, &behind), Err(NotYet::Successors { lsn: Lsn(50) }));
        assert_eq!(
            check_handover(
                &joint,
                &[report(one, 2, 4, 50), report(two, 2, 1, 40), report(new, 2, 1, 50)]
            ),
            Ok(Term(4))
        );
    }
}
