//! What a leader does: it brings each member to the end of its log, sends its own WAL as it comes,
//! and tells all members what is committed.
//!
//! Whether an acknowledgement commits something is decided in [`commit_lsn_of_leader`].

use std::cmp::Reverse;

use types::{Lsn, NodeId};

use super::{Effect, Follower, Phase, Proposer, Stage};
use crate::{Member, Request, commit_lsn_of_leader};

/// Most WAL that may be on its way to one member. Past that it counts as slow: it gets the rest in
/// pieces, at its own pace.
const IN_FLIGHT_BYTES_MAX: u64 = 16 << 20;

impl Proposer {
    /// Members other than `not` that have our log past `lsn`, and so can supply the WAL after it.
    /// Each comes with how far it has our log, the longest first.
    pub fn donors(&self, lsn: Lsn, not: NodeId) -> Vec<(NodeId, Lsn)> {
        let term_start_lsn =
            self.history.as_ref().map_or(Lsn::INVALID, |history| history.newest().start_lsn);
        let end_of_common_log = |member: &Member, follower: &Follower| {
            // The log that we took over is ours up to the start of our term, even before its owner
            // has acknowledged anything.
            let elected = (self.elected_donor == Some(member.node_id)).then_some(term_start_lsn);
            follower.flush_lsn.max(elected)
        };

        let mut donors: Vec<(NodeId, Lsn)> = self
            .followers
            .iter()
            .filter_map(|(member, follower)| {
                Some((member.node_id, end_of_common_log(member, follower)?))
            })
            .filter(|(node_id, end)| *node_id != not && *end > lsn)
            .collect();
        donors.sort_by_key(|(_, end)| Reverse(*end));
        donors
    }

    /// Whether some member has not been told of the newest commit.
    pub fn has_unannounced_commit(&self) -> bool {
        self.followers.values().any(|follower| {
            matches!(follower.stage, Stage::Following { .. })
                && follower.announced_lsn < self.commit_lsn
        })
    }

    /// Tells a member which terms wrote our log. It answers with how much of that log it has.
    pub(super) fn send_history(&mut self, member: Member) -> Effect {
        if let Some(follower) = self.followers.get_mut(&member) {
            follower.stage = Stage::Joining;
        }

        let Some(history) = self.history.clone() else { unreachable!("a leader has a log") };
        Effect::Send {
            to: member.node_id,
            request: Request::Elected { generation: self.generation(), term: self.term, history },
        }
    }

    /// A member has not accepted our history, or has less WAL than we took it to have.
    pub(super) fn on_not_joined(&mut self, from: Member) -> Vec<Effect> {
        if self.phase != Phase::Leader {
            return vec![];
        }

        // The member may have less than it once acknowledged: a successor of ours cut its log, and
        // the member crashed before its promise to that successor was on disk.
        if let Some(follower) = self.followers.get_mut(&from) {
            follower.flush_lsn = None;
        }
        vec![self.send_history(from)]
    }

    pub(super) fn on_flushed(&mut self, from: Member, flush_lsn: Lsn) -> Vec<Effect> {
        let end_lsn = self.end_lsn;
        let Some(follower) = self.followers.get_mut(&from) else { return vec![] };
        if self.phase != Phase::Leader || flush_lsn > end_lsn {
            return vec![];
        }

        let flush_lsn = follower.flush_lsn.map_or(flush_lsn, |known| known.max(flush_lsn));
        follower.flush_lsn = Some(flush_lsn);

        let mut effects = Vec::new();
        let has_all_that_was_sent = match follower.stage {
            Stage::Joining => true,
            Stage::Following { sent_lsn } => sent_lsn <= flush_lsn,
            Stage::Away | Stage::Greeted | Stage::Voted | Stage::Fetching { .. } => false,
        };
        if has_all_that_was_sent && flush_lsn < end_lsn {
            follower.stage = Stage::Fetching { from: flush_lsn };
            effects.push(Effect::Fetch { node_id: from.node_id, from: flush_lsn });
        } else if has_all_that_was_sent {
            follower.stage = Stage::Following { sent_lsn: flush_lsn };
        }

        effects.extend(self.advance_commit());
        effects
    }

    /// Raises `commit_lsn` to what [`commit_lsn_of_leader`] makes of all acknowledgements so far.
    pub(super) fn advance_commit(&mut self) -> Vec<Effect> {
        let (Some(configuration), Some(history)) = (&self.configuration, &self.history) else {
            return vec![];
        };

        let flushed = |member| {
            self.followers
                .get(&member)
                .filter(|follower| follower.is_counted)
                .and_then(|follower| follower.flush_lsn)
        };
        let commit_lsn = commit_lsn_of_leader(configuration, history.newest().start_lsn, flushed);
        let Some(commit_lsn) = commit_lsn.filter(|commit_lsn| *commit_lsn > self.commit_lsn) else {
            return vec![];
        };

        let is_first = !self.commit_lsn.is_valid();
        self.commit_lsn = commit_lsn;
        let mut effects = vec![Effect::Committed(commit_lsn)];
        if is_first {
            // The pageserver may be waiting for just this, and no WAL of ours will come before the
            // pageserver has it (hazard H-D19).
            effects.extend(self.announce());
        }
        effects
    }

    pub(super) fn on_extended(&mut self, end_lsn: Lsn) -> Vec<Effect> {
        assert!(
            self.history.is_some() && end_lsn >= self.end_lsn,
            "{:?} extends from {} to {end_lsn}",
            self.phase,
            self.end_lsn
        );

        let old_end = std::mem::replace(&mut self.end_lsn, end_lsn);
        let can_take_more = |follower: &Follower| {
            let in_flight = old_end.bytes_since(follower.flush_lsn.unwrap_or_default());
            follower.stage == Stage::Following { sent_lsn: old_end }
                && in_flight <= IN_FLIGHT_BYTES_MAX
        };
        let receivers = self.followers.iter().filter(|(_, follower)| can_take_more(follower));
        let receivers: Vec<Member> = receivers.map(|(member, _)| *member).collect();

        receivers
            .into_iter()
            .filter_map(|member| self.send_append(member, old_end, end_lsn))
            .collect()
    }

    pub(super) fn on_fetched(&mut self, node_id: NodeId, from: Lsn, to: Lsn) -> Vec<Effect> {
        let waiting = |(member, follower): &(&Member, &Follower)| {
            member.node_id == node_id && follower.stage == Stage::Fetching { from }
        };
        let Some(member) = self.followers.iter().find(waiting).map(|(member, _)| *member) else {
            return vec![];
        };

        assert!(
            from <= to && to <= self.end_lsn,
            "fetched {from}..{to} of a log that ends at {}",
            self.end_lsn
        );
        self.send_append(member, from, to).into_iter().collect()
    }

    /// Sends every follower an append without WAL: it carries `commit_lsn`.
    pub(super) fn announce(&mut self) -> Vec<Effect> {
        let following =
            self.followers.iter().filter_map(|(member, follower)| match follower.stage {
                Stage::Following { sent_lsn } => Some((*member, sent_lsn)),
                _ => None,
            });
        let following: Vec<(Member, Lsn)> = following.collect();

        following
            .into_iter()
            .filter_map(|(member, sent_lsn)| self.send_append(member, sent_lsn, sent_lsn))
            .collect()
    }

    fn send_append(&mut self, member: Member, from: Lsn, to: Lsn) -> Option<Effect> {
        let request = Request::Append {
            generation: self.generation(),
            term: self.term,
            from,
            to,
            commit_lsn: self.commit_lsn,
        };

        let follower = self.followers.get_mut(&member)?;
        follower.stage = Stage::Following { sent_lsn: to };
        follower.announced_lsn = self.commit_lsn;
        Some(Effect::Send { to: member.node_id, request })
    }
}
