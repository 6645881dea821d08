//! What must hold in every state of every cluster. `specs/check` tests it in every state that it
//! reaches, and the specification in `specs/tla` has the same claims.

use types::{Lsn, Term};

use crate::{History, Phase, Proposer};

/// At most one proposer ever leads a term. `led` holds the terms that were won so far, in any
/// order.
pub fn invariant_one_leader_per_term(led: &[Term]) -> bool {
    led.iter().enumerate().all(|(index, term)| !led[..index].contains(term))
}

/// Two members that each call a part of their log committed agree on it. Each is given as its log's
/// history and end, and its `commit_lsn`.
pub fn invariant_committed_logs_agree(
    one: (&History, Lsn, Lsn),
    other: (&History, Lsn, Lsn),
) -> bool {
    let (history, flush_lsn, commit_lsn) = one;
    let (other_history, other_flush_lsn, other_commit_lsn) = other;
    let both_have_committed = commit_lsn.min(other_commit_lsn);
    let common_end = history.common_end(flush_lsn.min(other_flush_lsn), other_history);
    commit_lsn <= flush_lsn
        && other_commit_lsn <= other_flush_lsn
        && common_end.is_some_and(|end| end >= both_have_committed)
}

/// A leader's log holds everything that was ever committed: `committed` is the longest such log, as
/// a history and its committed end. A leader of an older term than the one that committed may lack
/// it; no majority follows it any more.
pub fn invariant_committed_is_kept(committed: (&History, Lsn), leader: &Proposer) -> bool {
    let (history, commit_lsn) = committed;
    if leader.phase() != Phase::Leader || leader.term() < history.newest().term {
        return true;
    }
    leader.end_lsn() >= commit_lsn
        && leader
            .history()
            .is_some_and(|ours| history.common_end(commit_lsn, ours) == Some(commit_lsn))
}
