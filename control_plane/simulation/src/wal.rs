//! A model of one timeline's WAL: on the safekeepers' disks, in the archive, and as the pageserver
//! has applied it. Logs have real histories and positions, and no bytes.

use std::collections::BTreeMap;

use consensus::{Committed, Configuration, History, Log, Member, Report};
use planner::timeline::recovery::{Answer, Attempt};
use types::{Generation, Lsn, Term};

/// What one disk has of a timeline.
#[derive(Clone)]
pub struct DiskCopy {
    pub quorum: Configuration,
    pub log: Log,
    pub commit_lsn: Lsn,
    pub term: Term,
}

pub struct Wal {
    /// The intact copies, also those on disks that are lost.
    pub copies: BTreeMap<Member, DiskCopy>,
    /// The disk that has damaged files in place of a copy.
    pub damaged_on: Option<Member>,
    pub archived: Log,
    pub applied: Log,
    /// What clients were told is committed, or what a recovery has kept of that.
    pub acknowledged: Log,
    /// The log of the last leader, and the quorum that has elected it.
    leader: Option<(Log, Generation)>,
}

/// The last record of `log`.
pub fn last_record(log: &Log) -> Committed {
    Committed { lsn: log.end, term: log.history.last_log_term(Lsn(log.end.0 - 1)) }
}

pub fn empty_log(start: Lsn) -> Log {
    Log { history: History::new(start), end: start }
}

impl Wal {
    pub fn new(start: Lsn) -> Wal {
        Wal {
            copies: BTreeMap::new(),
            damaged_on: None,
            archived: empty_log(start),
            applied: empty_log(start),
            acknowledged: empty_log(start),
            leader: None,
        }
    }

    pub fn is_missing_on(&self, member: Member) -> bool {
        !self.copies.contains_key(&member) && self.damaged_on != Some(member)
    }

    /// Lets a compute write one record, after an election if it needs one. It reaches these
    /// `members`, and the record gets to those for which `arrives` says so. Returns whether its log
    /// has all that was acknowledged, if it leads.
    pub fn write(
        &mut self,
        generation: Generation,
        members: &[Member],
        mut arrives: impl FnMut() -> bool,
    ) -> Option<bool> {
        let reached =
            || members.iter().filter_map(|member| Some((*member, self.copies.get(member)?)));
        let quorum =
            reached().map(|(_, copy)| &copy.quorum).max_by_key(|own| own.generation)?.clone();
        let voters = BTreeMap::from_iter(reached().filter(|(_, copy)| copy.quorum == quorum));
        let promised = voters.values().map(|copy| copy.term).max()?;
        if !quorum.has_majority(|member| voters.contains_key(&member))
            || promised.generation() > generation
        {
            return None;
        }

        let still_leads = |(log, elected_by): &(Log, Generation)| {
            log.position().0 == promised
                && promised.generation() == generation
                && *elected_by == quorum.generation
        };
        let mut log = match self.leader.take().filter(still_leads) {
            Some((log, _)) => log,
            None => {
                let newest =
                    voters.values().map(|copy| &copy.log).max_by_key(|log| log.position())?;
                let term = Term(promised.max(Term::before(generation)).0 + 1);
                Log { history: newest.history.succeeded_by(term, newest.end), end: newest.end }
            }
        };
        let has_all = log.contains(last_record(&self.acknowledged));

        log.end = Lsn(log.end.0 + 8);
        for member in Vec::from_iter(voters.into_keys()) {
            let copy = self.copies.get_mut(&member)?;
            copy.term = log.position().0;
            if arrives() {
                copy.log = log.clone();
                copy.commit_lsn = self.acknowledged.end;
            }
        }
        if quorum
            .has_majority(|member| self.copies.get(&member).is_some_and(|copy| copy.log == log))
        {
            self.acknowledged = log.clone();
            for copy in self.copies.values_mut().filter(|copy| copy.log == log) {
                copy.commit_lsn = log.end;
            }
        }
        self.leader = Some((log, quorum.generation));
        Some(has_all)
    }

    /// Tells a member its quorum. It first copies the committed WAL of the `donor` if it has none,
    /// or lacks what a recovery has `kept`.
    pub fn tell(
        &mut self,
        member: Member,
        (quorum, term): (&Configuration, Term),
        donor: Option<Member>,
        kept: Option<Committed>,
    ) -> Option<Report> {
        let lags = |copy: &DiskCopy| {
            copy.quorum.generation < quorum.generation
                && kept.is_some_and(|kept| !copy.log.contains(kept))
        };
        if self.is_missing_on(member) || lags(self.copies.get(&member)?) {
            let mut copy = DiskCopy { quorum: quorum.clone(), ..self.copies.get(&donor?)?.clone() };
            copy.log.end = copy.commit_lsn;
            self.copies.insert(member, copy);
        }

        let copy = self.copies.get_mut(&member)?;
        if copy.quorum.generation <= quorum.generation {
            copy.quorum = quorum.clone();
            copy.term = copy.term.max(term);
        }
        let generation = copy.quorum.generation;
        Some(Report { member, generation, term: copy.term, log_position: copy.log.position() })
    }

    /// Asks a member to make the timeline from what is left. It goes by this `archived` log.
    pub fn recover(
        &mut self,
        attempt: Attempt,
        quorum: &Configuration,
        term: Term,
        archived: &Log,
    ) -> Answer {
        let applied = last_record(&self.applied);
        match self.copies.get_mut(&attempt.member) {
            _ if self.damaged_on == Some(attempt.member) => return Answer::Refused,
            Some(own) if own.quorum.generation >= quorum.generation => {}
            Some(own) if own.log.check_newest(applied, Some(archived)).is_ok() => {
                own.commit_lsn = own.log.end
            }
            Some(_) if !attempt.replaces_lagging_copy => return Answer::Refused,
            _ => {
                let log = if archived.contains(applied) { archived } else { &self.applied }.clone();
                let term = term.max(log.history.newest().term);
                let made = DiskCopy { quorum: quorum.clone(), commit_lsn: log.end, log, term };
                self.copies.insert(attempt.member, made);
            }
        }
        let (term, lsn) = self.copies[&attempt.member].log.position();
        Answer::Made(Committed { lsn, term })
    }
}
