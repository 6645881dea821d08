//! Which WAL is committed: what a majority of the quorum has on disk under one term.
//!
//! A leader learns this from the acknowledgements that it gets ([`commit_lsn_of_leader`]). If the
//! leader died before it could announce its last commit, the members' disks still show it
//! ([`commit_lsn_without_leader`]). Safekeepers and the control plane use that second rule.
//! `specs/check` explores both.

use types::{Lsn, Term};

use crate::{Configuration, Member, PeerState, Standing};

/// How far the log of a term's leader is committed; `None` if that is not known yet. `flushed` says
/// how much of it each member has on disk, by what that member acknowledged in this term.
///
/// Nothing counts before a majority has reached `term_start_lsn`, where the leader's own WAL
/// begins. Until then that majority has only WAL of an older leader, and a log whose last term is
/// newer than that could still win an election and replace it.
pub fn commit_lsn_of_leader(
    configuration: &Configuration,
    term_start_lsn: Lsn,
    flushed: impl Fn(Member) -> Option<Lsn>,
) -> Option<Lsn> {
    configuration.reached_by_majority(flushed).filter(|reached| *reached >= term_start_lsn)
}

/// How far the log that ended in `term` is committed, when there is no leader to say so (hazard
/// H-D18); `None` if that cannot be determined. `states` are the states that members reported, at
/// any time. Each member acknowledged what it has on disk to the leader of `term`, or would have.
///
/// Members do not count if they
/// - accepted the history of a later leader: their WAL may come from that one, and the leader of
///   `term` never counted it;
/// - may have forgotten which leader they followed: their WAL may come from a deposed one;
/// - know another configuration.
pub fn commit_lsn_without_leader(
    configuration: &Configuration,
    term: Term,
    states: &[PeerState],
) -> Option<Lsn> {
    let is_counted = |state: &PeerState| {
        state.generation == configuration.generation
            && state.last_log_term == term
            && state.history_term == term
            && state.standing > Standing::Unknown
    };
    let flushed = |member| {
        states
            .iter()
            .find(|state| state.member == member && is_counted(state))
            .map(|state| state.flush_lsn)
    };

    configuration.reached_by_majority(flushed)
}

#[cfg(test)]
mod tests {
    use types::{Generation, Incarnation, NodeId};

    use super::*;

    fn member(node: u32) -> Member {
        Member { node_id: NodeId(node), incarnation: Incarnation([0; 16]) }
    }

    fn three() -> Configuration {
        Configuration::new(Generation(1), (1..=3).map(member).collect()).unwrap()
    }

    /// Member `node`, whose log ends at `flush` in `term`.
    fn state(node: u32, term: u64, flush: u64) -> PeerState {
        PeerState {
            member: member(node),
            generation: Generation(1),
            last_log_term: Term(term),
            history_term: Term(term),
            flush_lsn: Lsn(flush),
            commit_lsn: Lsn(0),
            standing: Standing::InStep,
        }
    }

    #[test]
    fn a_leader_commits_from_its_own_wal_on() {
        let flushed =
            |member: Member| [Some(Lsn(50)), Some(Lsn(40)), None][member.node_id.0 as usize - 1];
        assert_eq!(commit_lsn_of_leader(&three(), Lsn(40), flushed), Some(Lsn(40)));
        assert_eq!(commit_lsn_of_leader(&three(), Lsn(41), flushed), None);
    }

    #[test]
    fn what_a_majority_has_of_a_dead_leader_counts() {
        let commit_lsn = |term, states: &[PeerState]| {
            commit_lsn_without_leader(&three(), Term(term), states).map(|lsn| lsn.0)
        };
        assert_eq!(commit_lsn(2, &[state(1, 2, 50), state(2, 2, 50), state(3, 2, 45)]), Some(50));
        assert_eq!(commit_lsn(2, &[state(1, 2, 50), state(2, 2, 45)]), Some(45));
        assert_eq!(commit_lsn(2, &[state(1, 2, 50)]), None);
        let newer = [state(1, 3, 60), state(2, 2, 50), state(3, 2, 45)];
        assert_eq!((commit_lsn(3, &newer), commit_lsn(2, &newer)), (None, Some(45)));
    }

    #[test]
    fn members_that_may_lose_their_wal_do_not_count() {
        let good = state(1, 2, 50);
        let others = [
            PeerState { history_term: Term(3), ..state(2, 2, 50) },
            PeerState { standing: Standing::Unknown, ..state(2, 2, 50) },
            PeerState { generation: Generation(2), ..state(2, 2, 50) },
        ];

        for other in others {
            assert_eq!(
                commit_lsn_without_leader(&three(), Term(2), &[good, other]),
                None,
                "{other:?}"
            );
        }
    }
}
