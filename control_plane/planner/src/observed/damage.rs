//! What follows for the quorum if safekeepers have damaged copies of single timelines.
//!
//! Such a member has no vote for that timeline, and still has one for all others. So a timeline can
//! lose its majority alone, and it must not take the others with it (hazard H-D91).

use std::collections::BTreeSet;

use consensus::{Configuration, Member};
use types::TimelineId;

/// The disks that answer, each with the timelines whose copies on it are damaged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Damage(pub Vec<(Member, BTreeSet<TimelineId>)>);

impl Damage {
    /// The disks that have a damaged copy.
    pub fn disks(&self) -> impl Iterator<Item = Member> {
        self.0.iter().filter(|(_, damaged)| !damaged.is_empty()).map(|(disk, _)| *disk)
    }

    fn on(&self, member: Member) -> Option<&BTreeSet<TimelineId>> {
        self.0.iter().find(|(disk, _)| *disk == member).map(|(_, damaged)| damaged)
    }

    /// Whether `member` has said that its copy of the timeline `id` is damaged.
    pub fn is_damaged(&self, member: Member, id: TimelineId) -> bool {
        self.on(member).is_some_and(|damaged| damaged.contains(&id))
    }

    /// Whether `member` answers, and has no damaged copy of the timeline `id`.
    pub fn is_intact(&self, member: Member, id: TimelineId) -> bool {
        self.on(member).is_some_and(|damaged| !damaged.contains(&id))
    }

    /// Whether damage keeps the old members of `joint` from ever having a majority for the timeline
    /// `id`. `answered` are those that have reported an intact copy.
    ///
    /// A member that stays is waited for. One that leaves is not, but if it has answered, its copy
    /// may be the best one, and would be deleted with it.
    pub fn prevents_handover(
        &self,
        joint: &Configuration,
        id: TimelineId,
        answered: &[Member],
    ) -> bool {
        let (staying, leaving): (Vec<Member>, Vec<Member>) =
            joint.members.iter().partition(|member| joint.successors.contains(member));
        let usable = staying.iter().filter(|member| !self.is_damaged(**member, id)).count();
        let is_majority = |count: usize| 2 * count > joint.members.len();

        is_majority(staying.len())
            && !is_majority(usable)
            && !leaving.iter().any(|member| answered.contains(member))
    }

    /// Whether the disk `spared` can be emptied: every timeline for which it has a vote has a
    /// majority without it now.
    pub fn can_spare(&self, quorum: &Configuration, spared: Member) -> bool {
        let keeps_majority = |id: &TimelineId| {
            self.is_damaged(spared, *id)
                || quorum.has_majority(|member| member != spared && self.is_intact(member, *id))
        };
        quorum.successors.is_empty()
            && quorum.has_majority(|member| member != spared && self.on(member).is_some())
            && self.0.iter().flat_map(|(_, damaged)| damaged).all(keeps_majority)
    }
}

#[cfg(test)]
mod tests {
    use types::{Generation, Incarnation, NodeId};

    use super::*;

    const IDLE: TimelineId = TimelineId([1; 16]);
    const MAIN: TimelineId = TimelineId([2; 16]);

    fn member(node: u32) -> Member {
        Member { node_id: NodeId(node), incarnation: Incarnation([0; 16]) }
    }

    fn damage(disks: &[(u32, &[TimelineId])]) -> Damage {
        let of_disk = |(node, ids): &(u32, &[TimelineId])| {
            (member(*node), ids.iter().copied().collect::<BTreeSet<_>>())
        };
        Damage(disks.iter().map(of_disk).collect())
    }

    fn three() -> Configuration {
        Configuration::new(Generation(1), [1, 2, 3].map(member).into()).unwrap()
    }

    #[test]
    fn a_timeline_is_left_behind_only_if_waiting_cannot_help() {
        let replacing = three().joint([1, 2, 4].map(member).into()).unwrap();
        let adding = three().joint([1, 2, 3, 4].map(member).into()).unwrap();
        let one = damage(&[(1, &[]), (2, &[IDLE]), (4, &[])]);

        assert!(one.prevents_handover(&replacing, IDLE, &[member(1)]));
        assert!(!one.prevents_handover(&replacing, MAIN, &[member(1)]));
        assert!(!one.prevents_handover(&adding, IDLE, &[member(1)]), "3 may come back");

        let two = damage(&[(1, &[IDLE]), (2, &[IDLE]), (3, &[]), (4, &[])]);
        assert!(two.prevents_handover(&adding, IDLE, &[member(3)]));
        assert!(!two.prevents_handover(&replacing, IDLE, &[member(3)]), "the last copy would go");

        let replacing_most = three().joint([1, 4, 5].map(member).into()).unwrap();
        assert!(!one.prevents_handover(&replacing_most, MAIN, &[member(1)]), "nothing is damaged");
    }

    #[test]
    fn a_disk_is_spared_only_if_no_timeline_needs_its_vote() {
        let can_spare =
            |disks: &[(u32, &[TimelineId])]| damage(disks).can_spare(&three(), member(2));
        assert!(can_spare(&[(1, &[]), (2, &[IDLE]), (3, &[])]));
        assert!(can_spare(&[(1, &[IDLE]), (2, &[IDLE]), (3, &[])]));
        assert!(!can_spare(&[(1, &[]), (2, &[IDLE]), (4, &[])]), "3 is lost");
        assert!(!can_spare(&[(1, &[MAIN]), (2, &[IDLE]), (3, &[])]));

        let joint = three().joint([1, 2, 3, 4].map(member).into()).unwrap();
        let all = damage(&[(1, &[]), (2, &[IDLE]), (3, &[]), (4, &[])]);
        assert!(!all.can_spare(&joint, member(2)));
    }
}
