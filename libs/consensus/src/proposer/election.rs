//! How a proposer comes to lead: it campaigns among the members that have greeted it, and takes
//! over the newest log of those that vote for it.
//!
//! That log has everything that was committed, since a majority has it, provided that no voter has
//! forgotten anything. If a voter may have, stricter rules decide when the votes suffice (hazard
//! H-N13).
//!
//! When the quorum's members change, a leader campaigns again among the new ones. It goes on
//! leading only if the newest log there is a prefix of its own.

use types::{Lsn, Term};

use super::{CommittedElsewhere, Effect, Follower, Phase, Proposer, Stage};
use crate::{Committed, Configuration, Member, Request, Standing, State};

impl Proposer {
    pub(super) fn on_greeting(
        &mut self,
        from: Member,
        configuration: Configuration,
        state: State,
    ) -> Vec<Effect> {
        let known = self.followers.get(&from).filter(|known| known.configuration == configuration);
        if self.phase == Phase::Candidate && known.is_some() && self.has_voted(from) {
            // The member's vote still holds, and it would refuse a second request.
            return vec![];
        }

        let generation = configuration.generation;
        let is_counted = state.standing > Standing::Unknown;
        // What the member acknowledged on an earlier connection may be gone: its disk may have been
        // replaced by an older copy.
        let follower = Follower {
            stage: Stage::Greeted,
            configuration,
            state,
            flush_lsn: None,
            announced_lsn: Lsn::INVALID,
            is_counted,
        };
        self.followers.insert(from, follower);

        let is_in_our_quorum = generation == self.generation();
        let needs_votes = self.has_newer_quorum()
            || is_in_our_quorum && !is_counted && self.needs_vote_of_uncounted_member();
        if self.phase == Phase::Leader && needs_votes {
            self.phase = Phase::Waiting;
            return self.campaign();
        }

        match self.phase {
            Phase::Candidate if is_in_our_quorum => vec![self.ask_for_vote(from)],
            Phase::Leader if is_in_our_quorum => vec![self.send_history(from)],
            _ => vec![],
        }
    }

    /// Whether enough members know of a newer configuration to elect a leader in it.
    fn has_newer_quorum(&self) -> bool {
        self.newest_configuration_with_quorum()
            .is_some_and(|newest| newest.generation > self.generation())
    }

    /// Whether a leader should campaign again so that a member whose acknowledgements do not count
    /// can vote for it. After that vote they count.
    ///
    /// Commits wait during the campaign. The leader therefore campaigns only if all members are
    /// present to vote, or if commits are waiting anyway because too few members count.
    fn needs_vote_of_uncounted_member(&self) -> bool {
        let Some(configuration) = &self.configuration else { return false };
        let is_counted =
            |member| self.followers.get(&member).is_some_and(|follower| follower.is_counted);
        let all_are_present =
            configuration.voters().into_iter().all(|member| self.is_present(member, configuration));
        all_are_present
            || !configuration
                .has_majority(|member| self.is_present(member, configuration) && is_counted(member))
    }

    fn configurations_of_present_members(&self) -> impl Iterator<Item = &Configuration> {
        self.followers
            .values()
            .filter(|follower| follower.stage != Stage::Away)
            .map(|follower| &follower.configuration)
    }

    /// The newest configuration in which the members that are present can decide.
    fn newest_configuration_with_quorum(&self) -> Option<&Configuration> {
        self.configurations_of_present_members()
            .filter(|configuration| {
                configuration.has_majority(|member| self.is_present(member, configuration))
            })
            .max_by_key(|configuration| configuration.generation)
    }

    /// The highest term that any member is known to have promised.
    fn highest_promised_term(&self) -> Term {
        self.followers.values().map(|follower| follower.state.term).max().unwrap_or_default()
    }

    pub(super) fn campaign(&mut self) -> Vec<Effect> {
        if self.phase == Phase::Leader {
            return vec![];
        }

        let Some(configuration) = self.newest_configuration_with_quorum().cloned() else {
            // A term belongs to one generation: votes from the last generation must not be counted
            // together with those of another.
            self.phase = Phase::Waiting;
            // Keep the newest configuration, so that status can report which members are missing.
            let newest = self
                .configurations_of_present_members()
                .max_by_key(|configuration| configuration.generation)
                .cloned();
            self.configuration = newest.or(self.configuration.take());
            return vec![];
        };

        self.configuration = Some(configuration);
        let highest_term = self.highest_promised_term();
        let has_successor = self.history.is_some() && highest_term > self.term;
        let has_newer_start = highest_term.generation() > self.term.generation();
        if has_successor || has_newer_start {
            // A leader does not fight its successor (hazard H-D26), nor does an older start of the
            // endpoint fight a newer one (hazard H-N10).
            self.phase = Phase::Deposed;
            return vec![Effect::Superseded(highest_term)];
        }

        self.ask_for_votes(Term(highest_term.max(self.term).0 + 1))
    }

    fn ask_for_votes(&mut self, term: Term) -> Vec<Effect> {
        // What was promised and acknowledged in another term counts for nothing in this one.
        for follower in self.followers.values_mut() {
            follower.flush_lsn = None;
            if follower.stage != Stage::Away {
                follower.stage = Stage::Greeted;
            }
        }

        self.term = term;
        self.phase = Phase::Candidate;
        self.committed_elsewhere = CommittedElsewhere::NoAnswer;

        let voters = self.present_voters();
        let is_in_step = |member: Member| {
            voters.contains(&member) && self.followers[&member].state.standing == Standing::InStep
        };
        let can_win_alone = self
            .configuration
            .as_ref()
            .is_some_and(|configuration| configuration.has_majority(is_in_step));

        let mut effects: Vec<Effect> =
            voters.iter().map(|member| self.ask_for_vote(*member)).collect();
        if !can_win_alone {
            effects.push(Effect::FindCommitted);
        }
        effects
    }

    fn ask_for_vote(&self, member: Member) -> Effect {
        Effect::Send {
            to: member.node_id,
            request: Request::Vote { generation: self.generation(), term: self.term },
        }
    }

    pub(super) fn on_vote(&mut self, from: Member, state: State) -> Vec<Effect> {
        let Some(follower) = self.followers.get_mut(&from) else { return vec![] };
        if self.phase == Phase::Leader {
            // Others had elected us already. But this member has now promised to follow us, too.
            follower.is_counted = true;
            return self.advance_commit();
        }

        if self.phase != Phase::Candidate || follower.stage != Stage::Greeted {
            return vec![];
        }

        follower.state = state;
        follower.stage = Stage::Voted;
        self.lead_if_elected()
    }

    pub(super) fn on_compared(&mut self, commits: Option<Vec<Committed>>) -> Vec<Effect> {
        self.committed_elsewhere =
            commits.map_or(CommittedElsewhere::Unknown, CommittedElsewhere::Known);
        self.lead_if_elected()
    }

    fn has_voted(&self, member: Member) -> bool {
        self.followers.get(&member).is_some_and(|follower| follower.stage == Stage::Voted)
    }

    fn lead_if_elected(&mut self) -> Vec<Effect> {
        if self.phase == Phase::Candidate && self.has_enough_votes() { self.lead() } else { vec![] }
    }

    /// Whether the votes suffice (hazard H-N13). They do if they come from
    /// - a majority that has forgotten nothing,
    /// - a majority that may lack the last minute, if pageserver and archive can say what was
    ///   committed then,
    /// - or all members, once pageserver and archive have been asked.
    fn has_enough_votes(&self) -> bool {
        let Some(configuration) = &self.configuration else { return false };
        let majority_voted = |worst_standing: Standing| {
            configuration.has_majority(|member| {
                self.has_voted(member) && self.followers[&member].state.standing >= worst_standing
            })
        };

        let all_voted = || configuration.voters().into_iter().all(|member| self.has_voted(member));
        majority_voted(Standing::InStep)
            || match self.committed_elsewhere {
                CommittedElsewhere::NoAnswer => false,
                CommittedElsewhere::Unknown => all_voted(),
                CommittedElsewhere::Known(_) => majority_voted(Standing::Listed) || all_voted(),
            }
    }

    /// Takes over the newest log among the voters, unless it turns out that we must not.
    fn lead(&mut self) -> Vec<Effect> {
        let highest_term = self.highest_promised_term();
        if highest_term > self.term {
            // The votes took so long to arrive that another proposer has won since, and may have
            // committed more than we know.
            self.phase = Phase::Waiting;
            return vec![Effect::Superseded(highest_term)];
        }

        let voters = self.followers.iter().filter(|(_, follower)| follower.stage == Stage::Voted);
        let Some((donor, newest)) =
            voters.max_by_key(|(_, follower)| follower.state.log_position())
        else {
            unreachable!("a majority is at least one")
        };
        let donor = *donor;
        let newest = newest.state.clone();

        if self.was_succeeded(&newest) {
            // Our own WAL beyond what both logs have was never acknowledged to anyone.
            let (last_log_term, _) = newest.log_position();
            self.phase = Phase::Deposed;
            return vec![Effect::Superseded(last_log_term)];
        }

        if let Some((end_lsn, commit_lsn)) = self.find_lost_commit(&newest) {
            if self.present_voters().into_iter().any(|member| !self.has_voted(member)) {
                // A member that is present and has not voted yet may have the missing WAL.
                return vec![];
            }
            self.phase = Phase::Deposed;
            return vec![Effect::LostData { end_lsn, commit_lsn }];
        }

        self.begin_term(donor, &newest)
    }

    /// Whether `newest`, the newest log among the voters, shows that another compute has written
    /// since we led.
    fn was_succeeded(&self, newest: &State) -> bool {
        let Some(ours) = &self.history else { return false };
        let (last_log_term, end_lsn) = newest.log_position();
        let is_prefix_of_ours = ours
            .common_end(self.end_lsn, &newest.history)
            .is_some_and(|common_end| common_end >= end_lsn);
        last_log_term > ours.newest().term || !is_prefix_of_ours
    }

    /// Something that was committed and is not in the newest log among the voters: where that log
    /// ends or leaves the committed one, and how far the committed one went.
    fn find_lost_commit(&self, newest: &State) -> Option<(Lsn, Lsn)> {
        let end_lsn = newest.flush_lsn;

        let known_to_members = self
            .followers
            .values()
            .map(|follower| follower.state.commit_lsn)
            .max()
            .unwrap_or_default();
        if known_to_members > end_lsn {
            return Some((end_lsn, known_to_members));
        }

        let CommittedElsewhere::Known(commits) = &self.committed_elsewhere else { return None };
        let lost = commits
            .iter()
            .filter(|committed| !newest.history.contains_committed(end_lsn, **committed))
            .max()?;
        if lost.lsn > end_lsn {
            return Some((end_lsn, lost.lsn));
        }

        // Another term wrote there, so the logs had parted when that term began.
        let other_term = newest
            .history
            .term_starts()
            .iter()
            .rev()
            .find(|term_start| term_start.start_lsn < lost.lsn);
        Some((other_term.map_or(end_lsn, |term_start| term_start.start_lsn), lost.lsn))
    }

    /// Leads, with the log of `donor`.
    fn begin_term(&mut self, donor: Member, newest: &State) -> Vec<Effect> {
        self.phase = Phase::Leader;
        for follower in
            self.followers.values_mut().filter(|follower| follower.stage == Stage::Voted)
        {
            follower.is_counted = true;
        }

        let mut effects = Vec::new();
        if self.history.is_none() {
            self.end_lsn = newest.flush_lsn;
            effects.push(Effect::Won { end_lsn: newest.flush_lsn });
        }

        self.history = Some(newest.history.succeeded_by(self.term, newest.flush_lsn));
        self.elected_donor = Some(donor.node_id);
        effects.extend(self.present_voters().into_iter().map(|member| self.send_history(member)));
        effects
    }

    /// Handles a member's refusal because it has already promised `term`.
    pub(super) fn on_stale_term(&mut self, from: Member, term: Term) -> Vec<Effect> {
        if let Some(follower) = self.followers.get_mut(&from) {
            follower.state.term = follower.state.term.max(term);
        }

        match self.phase {
            Phase::Leader if term > self.term => {
                self.phase = Phase::Deposed;
                vec![Effect::Superseded(term)]
            }
            // The member is answering a repeated request for a vote that it has given us.
            Phase::Candidate if term == self.term && self.has_voted(from) => vec![],
            Phase::Candidate if term >= self.term => {
                self.phase = Phase::Waiting;
                for follower in
                    self.followers.values_mut().filter(|follower| follower.stage == Stage::Voted)
                {
                    follower.stage = Stage::Greeted;
                }
                vec![Effect::Superseded(term)]
            }
            _ => vec![],
        }
    }
}
