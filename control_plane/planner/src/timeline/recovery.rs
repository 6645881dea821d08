//! Gives the quorum what is left of a timeline's WAL: the member with the newest log makes the
//! timeline, and the others copy it.
//!
//! Nothing here is durable. After a crash, or if a member does not answer, the recovery begins
//! again, and finds the timeline that it has made to be the newest log.

use std::cmp::Reverse;

use catalog::recovery::RecoveredLog;
use consensus::{Committed, Configuration, Member, Report};
use types::{Lsn, Term};

/// How far the recovery of one timeline has come, and so what is to be done next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryState {
    /// Ask all members for their logs.
    Asking,
    /// Have this member make the timeline. The other attempts follow from last to first.
    Making(Attempt, Vec<Attempt>),
    /// Tell all members the quorum. Those that lack some of this log copy it.
    Copying(Committed),
    /// Ask for the logs again. These members were not told, and must not go on with an old log.
    Checking(RecoveredLog, Vec<Member>),
    /// End the recovery in the catalog.
    Done(RecoveredLog),
    /// Begin again later.
    Failed,
}

/// A request to make the timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// Who is asked.
    pub member: Member,
    /// The member gives up a copy that lags behind the archive or the pageserver.
    pub replaces_lagging_copy: bool,
}

/// What the members have answered.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The [position](consensus::Log::position) of the newest log that each can read.
    Logs(Vec<(Member, Option<(Term, Lsn)>)>),
    /// The member's copy is damaged, or lags.
    Refused,
    /// The member has this log now, all of which counts as committed.
    Made(Committed),
    /// What those have that were told the quorum.
    Told(Vec<Report>),
}

impl RecoveryState {
    /// The state after an answer of the members of `quorum`.
    #[must_use]
    pub fn step(self, quorum: &Configuration, answer: Answer) -> RecoveryState {
        use RecoveryState::{Asking, Checking, Copying, Done, Failed, Making};
        let try_next =
            |mut rest: Vec<Attempt>| rest.pop().map_or(Failed, |next| Making(next, rest));

        match (self, answer) {
            (Asking, Answer::Logs(mut logs)) => {
                logs.sort_by_key(|(_, position)| Reverse(*position));
                // A lagging copy gives way only if no other member can make a newer log.
                let attempts = [false, true].into_iter().flat_map(|replaces_lagging_copy| {
                    logs.iter().map(move |&(member, _)| Attempt { member, replaces_lagging_copy })
                });
                try_next(attempts.rev().collect())
            }
            (Making(_, rest), Answer::Refused) => try_next(rest),
            (Making(..), Answer::Made(log)) => Copying(log),
            (Copying(made), Answer::Told(reports)) => {
                let is_told = |member| quorum.is_known_by(member, &reports);
                let term = reports.iter().map(|report| report.term).max().unwrap_or_default();
                let log = RecoveredLog { end: made.lsn, term };
                let mut untold = quorum.voters();
                untold.retain(|member| !is_told(*member));
                if untold.is_empty() {
                    Done(log)
                } else if quorum.has_majority(is_told) {
                    Checking(log, untold)
                } else {
                    Failed
                }
            }
            (Checking(log, untold), Answer::Logs(logs))
                if untold.iter().all(|member| logs.contains(&(*member, None))) =>
            {
                Done(log)
            }
            _ => Failed,
        }
    }
}
