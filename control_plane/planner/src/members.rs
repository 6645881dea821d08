//! Decides which safekeepers the quorum should have.

use std::collections::BTreeMap;

use catalog::roster::Roster;
use consensus::Member;
use types::NodeId;

/// One member for each node that should vote: the disk that answers there, or else the one that is
/// a member now.
pub fn wanted_members(roster: &Roster, members: &[Member], disks: &[Member]) -> Vec<Member> {
    let known: BTreeMap<NodeId, Member> =
        members.iter().chain(disks).map(|member| (member.node_id, *member)).collect();
    roster
        .nodes
        .iter()
        .filter(|node| node.should_vote())
        .filter_map(|node| known.get(&node.node_id).copied())
        .collect()
}

#[cfg(test)]
mod tests {
    use types::Incarnation;

    use catalog::roster::NodeState;
    use catalog::testing::roster_of;

    use super::*;

    fn member(node_id: u32, disk: u8) -> Member {
        Member { node_id: NodeId(node_id), incarnation: Incarnation([disk; 16]) }
    }

    #[test]
    fn silent_members_stay_new_disks_replace_old_ones_and_silent_newcomers_wait() {
        let mut roster = roster_of(6);
        roster.set_state("n3", NodeState::Leaving).unwrap();
        let members = [member(1, 1), member(2, 1), member(3, 1), member(4, 1)];
        let disks = [member(2, 2), member(3, 1), member(4, 1), member(5, 1)];

        assert_eq!(
            wanted_members(&roster, &members, &disks),
            [member(1, 1), member(2, 2), member(4, 1), member(5, 1)]
        );
    }
}
