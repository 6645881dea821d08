//! The proposer's loop: wait for one thing, tell the state machine, do what it says, send what is
//! queued.
//!
//! `consensus::Proposer` decides who may write and what is committed. Here its events come
//! together, and its effects are carried out. Nothing in the loop waits for anything but the next
//! event: slow work runs in the [`background`](super::background) and reports back.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use consensus::{
    Member, Phase, Proposer, ProposerEffect as Effect, ProposerEvent as Event, Refusal, Reply,
};
use futures::FutureExt as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use types::{Lsn, NodeId, Term};
use wire::problems::{ProblemCode, Problems};
use wire::proposer::FromSafekeeper;

use super::background::{Background, Report};
use super::gathering::Gathering;
use super::postgres::StreamRequest;
use super::safekeepers::{SILENCE_MAX, Safekeepers};
use super::stalls::{STALL_MIN, Stalls};
use super::standby::{FromPostgres, Standby};
use super::{Config, ProposerError};
use crate::endpoint::standstill::StandstillDetector;
use crate::endpoint::status::NoQuorum;

/// Longest that safekeepers go without hearing of a commit, when no WAL follows to carry the news.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(5);
/// Longest that WAL is held back from a safekeeper. This is also the extra latency of a commit when
/// one of the faster safekeepers suddenly stalls.
const HOLD_BACK: Duration = Duration::from_millis(4);
/// Most messages from Postgres that are taken at once, of 128 KiB each at most.
const MESSAGES_AT_ONCE: usize = 8;
/// How often an idle leader shows that it is alive, and checks for silent safekeepers.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// A gap this long between two heartbeats means that this process, or the whole machine, was
/// suspended.
const STANDSTILL: Duration = Duration::from_secs(5);
/// Delay before reconnecting after a connection broke.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// The same after a safekeeper has refused to take part.
const REFUSED_DELAY: Duration = Duration::from_secs(1);
/// Delay after WAL for a lagging safekeeper could not be fetched. The next attempt begins with a
/// new connection, which may cost an election.
const FETCH_FAILURE_DELAY: Duration = Duration::from_millis(200);
/// The same if a majority has that WAL, so that no commit waits for it.
const FETCH_FAILURE_DELAY_COMMITTED: Duration = Duration::from_millis(2000);
/// Commits that have waited this long after a failed fetch are a problem.
const NO_DONOR_MIN: Duration = Duration::from_secs(3);
const NO_DONOR: &str = "too many safekeepers lack earlier WAL, and none that has it answers";

/// Upper bound of the delay after the first campaign. It doubles with each lost campaign.
const CAMPAIGN_DELAY: Duration = Duration::from_millis(1500);
const CAMPAIGN_DELAY_MAX: Duration = Duration::from_secs(15);

/// After this many campaigns without any winner, the election must be lacking votes that cannot be
/// obtained.
const CAMPAIGNS_MAX: u32 = 2;

/// What the rest of compute_ctl asks for.
#[derive(Debug)]
pub enum Command {
    /// See [`Leader::append`](super::Leader::append).
    Append {
        /// Where the WAL goes.
        at: Lsn,
        /// Whole records.
        wal: Bytes,
        /// Gets the commit LSN once it is past them.
        done: oneshot::Sender<Result<Lsn, ProposerError>>,
    },
    /// See [`Leader::stream`](super::Leader::stream).
    Stream(StreamRequest),
}

/// What the rest of compute_ctl can see.
pub struct Outlets {
    /// The term that was won last.
    pub term: watch::Sender<Term>,
    /// End of the log, and start of its last record if this compute wrote it.
    pub log_end: watch::Sender<(Lsn, Lsn)>,
    /// End of what is committed.
    pub commit_lsn: watch::Sender<Lsn>,
    /// Why the proposer has ended; set once.
    pub failure: watch::Sender<Option<ProposerError>>,
    /// Why there is no quorum, while there is none.
    pub waiting: watch::Sender<Option<NoQuorum>>,
    /// Gets the commit LSN once the log that was taken over is committed.
    pub ready: Option<oneshot::Sender<Lsn>>,
}

impl Outlets {
    /// Creates the outlets in their initial state. The receiver is the other end of `ready`.
    pub fn new() -> (Outlets, oneshot::Receiver<Lsn>) {
        let (ready, won) = oneshot::channel();
        let outlets = Outlets {
            term: watch::Sender::new(Term(0)),
            log_end: watch::Sender::new((Lsn::INVALID, Lsn::INVALID)),
            commit_lsn: watch::Sender::new(Lsn::INVALID),
            failure: watch::Sender::new(None),
            waiting: watch::Sender::new(None),
            ready: Some(ready),
        };
        (outlets, won)
    }
}

/// One thing that happened.
enum Happened {
    /// `None` once all handles have been dropped.
    Command(Option<Command>),
    FromSafekeeper(Member, Result<FromSafekeeper, String>),
    FromPostgres(FromPostgres),
    Report(Report),
    ReleaseDue,
    AnnouncementDue,
    HeartbeatDue,
}

/// The proposer's event loop, which connects the state machine to Postgres and the safekeepers.
pub struct Driver {
    core: Proposer,
    commands: mpsc::Receiver<Command>,
    reports: mpsc::UnboundedReceiver<Report>,
    background: Background,
    safekeepers: Safekeepers,
    standby: Standby,
    gathering: Gathering,
    stalls: Stalls,
    /// Since when WAL could not be fetched while commits waited, and what was committed by then.
    without_donor: Option<(Instant, Lsn)>,
    outlets: Outlets,
    /// The configuration's channel, which gets the same values as `outlets.waiting`.
    waiting: Option<watch::Sender<Option<NoQuorum>>>,
    problems: Problems,
    /// When safekeepers must hear of the newest commit, if they have not.
    announce_at: Option<Instant>,
    /// When safekeepers that are held back get their WAL.
    release_at: Option<Instant>,
    /// Term of the campaign for which others are being asked what is committed.
    comparing: Option<Term>,
    /// Campaigns since the last one that was won.
    campaigns: u32,
    /// When to campaign next, unless this one is won.
    campaign_at: Instant,
    heartbeat_at: Instant,
    standstill: StandstillDetector,
}

impl Driver {
    /// Creates a proposer. It does nothing until it is run.
    pub fn new(config: Config, commands: mpsc::Receiver<Command>, outlets: Outlets) -> Driver {
        let (background, reports) = Background::new(&config);
        Driver {
            core: Proposer::new(config.generation),
            commands,
            reports,
            safekeepers: Safekeepers::new(config.safekeepers.clone(), background.clone()),
            standby: Standby::new(&config, background.clone(), outlets.log_end.clone()),
            gathering: Gathering::default(),
            stalls: Stalls::default(),
            without_donor: None,
            background,
            outlets,
            waiting: config.waiting,
            problems: config.problems,
            announce_at: None,
            release_at: None,
            comparing: None,
            campaigns: 0,
            campaign_at: Instant::now(),
            heartbeat_at: Instant::now(),
            standstill: StandstillDetector::new(STANDSTILL),
        }
    }

    /// Runs until all handles are dropped or the timeline has another writer.
    pub async fn run(mut self) {
        self.safekeepers.connect_listed();
        loop {
            self.safekeepers.send_now();
            self.standby.send_now();

            let outcome = match self.wait().await {
                Happened::Command(None) => return,
                Happened::Command(Some(command)) => self.on_command(command),
                Happened::FromSafekeeper(member, message) => self.on_safekeeper(member, message),
                Happened::FromPostgres(event) => self.on_postgres(event),
                Happened::Report(report) => self.on_report(report),
                Happened::ReleaseDue => {
                    self.release_at = None;
                    self.safekeepers.release();
                    Ok(())
                }
                Happened::AnnouncementDue => {
                    self.announce_at = None;
                    self.step(Event::Announce)
                }
                Happened::HeartbeatDue => self.on_heartbeat(),
            };

            if let Err(error) = outcome {
                return self.fail(error);
            }
        }
    }

    /// Ends the proposer, and passes `error` to all its waiters.
    pub fn fail(mut self, error: ProposerError) {
        tracing::error!("the proposer is exiting: {error}");
        self.outlets.failure.send_replace(Some(error.clone()));
        self.standby.fail(&error);
    }

    /// Waits for the next event. Events on the commit path have priority.
    async fn wait(&mut self) -> Happened {
        let mut due_at = self.heartbeat_at;
        let mut due = Happened::HeartbeatDue;
        for (at, earlier) in
            [(self.announce_at, Happened::AnnouncementDue), (self.release_at, Happened::ReleaseDue)]
        {
            if let Some(at) = at.filter(|at| *at < due_at) {
                (due_at, due) = (at, earlier);
            }
        }

        tokio::select! {
            biased;
            (member, message) = self.safekeepers.next() => {
                Happened::FromSafekeeper(member, message)
            }
            event = self.standby.next() => Happened::FromPostgres(event),
            Some(report) = self.reports.recv() => Happened::Report(report),
            command = self.commands.recv() => Happened::Command(command),
            () = sleep_until(due_at) => due,
        }
    }

    /// Tells the state machine what happened, and does what it says.
    fn step(&mut self, event: Event) -> Result<(), ProposerError> {
        let mut effects = VecDeque::from(self.core.step(event));
        if self.core.phase() == Phase::Leader && *self.outlets.term.borrow() != self.core.term() {
            tracing::info!(term = %self.core.term(), end_lsn = %self.core.end_lsn(), "elected");
            // Publish the term before the effects tell other processes of it.
            self.outlets.term.send_replace(self.core.term());
            self.campaigns = 0;
            self.report_quorum();
        }

        while let Some(effect) = effects.pop_front() {
            match effect {
                Effect::Send { to, request } => {
                    self.safekeepers.send(to, request, self.standby.window())
                }
                Effect::Fetch { node_id, from } => match self.standby.window().portion_end(from) {
                    Some(to) => {
                        // The window also has the WAL that is being gathered.
                        let to = to.min(self.core.end_lsn());
                        effects.extend(self.core.step(Event::Fetched { node_id, from, to }))
                    }
                    None => self.fetch(node_id, from),
                },
                Effect::FindCommitted => {
                    self.comparing = Some(self.core.term());
                    self.background.compare(self.core.term());
                }
                Effect::Won { end_lsn } => self.standby.begin(end_lsn),
                Effect::Committed(lsn) => {
                    self.on_committed(lsn);
                    if let Some(end_lsn) = self.gathering.on_committed(lsn, Instant::now()) {
                        effects.extend(self.core.step(Event::Extended(end_lsn)));
                    }
                }
                Effect::Superseded(term) if self.core.phase() == Phase::Waiting => {
                    tracing::info!("term {term} belongs to another compute: trying a higher one");
                    self.campaign_at = Instant::now()
                        + Duration::from_millis(rand::random_range(
                            5..100 << self.campaigns.min(7),
                        ));
                    self.heartbeat_at = self.campaign_at;
                }
                Effect::Superseded(term) => {
                    return Err(ProposerError::Fenced(format!(
                        "another compute has taken over this branch in term {term}"
                    )));
                }
                Effect::LostData { end_lsn, commit_lsn } => {
                    return Err(ProposerError::LostData { end_lsn, commit_lsn });
                }
                Effect::MemberRefused { node_id, refusal } => self.on_refused(node_id, &refusal),
            }
        }
        Ok(())
    }

    fn on_command(&mut self, command: Command) -> Result<(), ProposerError> {
        match command {
            Command::Append { at, wal, done } => {
                let new_end = self.standby.append(at, wal, done);
                self.on_extended(new_end)
            }
            Command::Stream(request) => {
                self.standby.start_stream(request);
                Ok(())
            }
        }
    }

    /// Takes `first` and what has arrived behind it, which then goes to the safekeepers in one
    /// piece.
    fn on_postgres(&mut self, first: FromPostgres) -> Result<(), ProposerError> {
        let mut next = Some(first);
        let mut new_end = None;

        for taken in 1..=MESSAGES_AT_ONCE {
            match next.take() {
                Some(FromPostgres::Message(message)) => {
                    new_end = self.standby.on_message(message).or(new_end)
                }
                Some(FromPostgres::Abandoned) => self.standby.abandon_stream(),
                None => break,
            }
            if taken < MESSAGES_AT_ONCE {
                next = self.standby.next().now_or_never();
            }
        }

        self.on_extended(new_end)
    }

    /// The log now ends at `new_end`, if it has grown. Once the state machine is told of that, it
    /// has the WAL sent to the safekeepers.
    fn on_extended(&mut self, new_end: Option<Lsn>) -> Result<(), ProposerError> {
        let due = new_end.and_then(|new_end| self.gathering.on_extended(new_end, Instant::now()));
        due.map_or(Ok(()), |end_lsn| self.step(Event::Extended(end_lsn)))
    }

    fn on_committed(&mut self, lsn: Lsn) {
        if let Some(ready) = self.outlets.ready.take() {
            let _ = ready.send(lsn);
        }

        self.outlets.commit_lsn.send_replace(lsn);
        self.standby.on_committed(lsn);

        let now = Instant::now();
        // Earlier commits have gone out with the WAL since.
        self.announce_at = self.core.has_unannounced_commit().then(|| now + ANNOUNCE_DELAY);
        self.safekeepers.hold_back_slower(lsn);
        self.release_at.get_or_insert(now + HOLD_BACK);
    }

    fn on_safekeeper(
        &mut self,
        from: Member,
        message: Result<FromSafekeeper, String>,
    ) -> Result<(), ProposerError> {
        match message {
            Ok(FromSafekeeper::Reply(reply)) => {
                let is_greeting = matches!(reply, Reply::Greeting { .. });
                if is_greeting {
                    // A greeting may name members that are new on the list.
                    self.safekeepers.read_list();
                }

                self.step(Event::Received { from, reply })?;
                if is_greeting && self.core.phase() == Phase::Waiting {
                    self.campaign()?;
                }
                Ok(())
            }
            Ok(FromSafekeeper::Replicas(replicas)) => {
                self.standby.on_replicas(from.node_id, replicas);
                Ok(())
            }
            Ok(FromSafekeeper::Feedback(feedback)) => {
                self.standby.on_feedback(feedback);
                Ok(())
            }
            Ok(other) => self.lose(from.node_id, format!("unexpected: {other:?}")),
            Err(reason) => self.lose(from.node_id, reason),
        }
    }

    fn on_report(&mut self, report: Report) -> Result<(), ProposerError> {
        match report {
            Report::Connected(link) => {
                self.standby.set_wal_segment_size(link.wal_segment_size);
                self.safekeepers.on_connected(link);
                self.report_quorum();
            }
            Report::Unreachable(node_id, reason) => {
                self.safekeepers.on_unreachable(node_id, reason);
                self.report_quorum();
            }
            Report::Unlisted(node_id) => {
                self.safekeepers.on_unlisted(node_id);
                self.report_quorum();
            }
            Report::ListRead => self.safekeepers.on_list_read(),
            Report::Fetched { node_id, from, wal: Ok((to, wal)), .. } => {
                self.safekeepers.on_fetched(node_id, from, wal);
                return self.step(Event::Fetched { node_id, from, to });
            }
            // A later election has already started a new attempt.
            Report::Fetched { term, wal: Err(_), .. } if term != self.core.term() => {}
            // A new connection begins with a new attempt, perhaps at another donor.
            Report::Fetched { node_id, wal: Err(error), .. } => {
                let committed = self.core.commit_lsn();
                if self.core.end_lsn() > committed && self.time_without_donor().is_none() {
                    self.without_donor = Some((Instant::now(), committed));
                }
                return self.lose(node_id, format!("no donor for the WAL that it lacks: {error}"));
            }
            Report::Compared { term, committed } if term == self.core.term() => {
                self.comparing = None;
                return self.step(Event::FoundCommitted(committed));
            }
            // It was for a campaign that is over.
            Report::Compared { .. } => {}
            Report::PostgresConnected(outcome) => self.standby.on_connected(outcome),
        }
        Ok(())
    }

    /// Drops the connection to a safekeeper, and schedules a new one.
    fn lose(&mut self, node_id: NodeId, reason: String) -> Result<(), ProposerError> {
        tracing::warn!("connection to safekeeper {node_id} lost: {reason}");
        self.safekeepers.reconnect(node_id, reason, RECONNECT_DELAY);
        self.standby.on_replicas(node_id, vec![]);

        self.step(Event::Disconnected(node_id))?;
        self.report_quorum();
        Ok(())
    }

    /// A safekeeper refuses to take part, for a reason that operators should see.
    fn on_refused(&mut self, node_id: NodeId, refusal: &Refusal) {
        tracing::error!("safekeeper {node_id} refuses: {refusal}");
        self.safekeepers.on_refused(node_id, refusal.to_string(), REFUSED_DELAY);
        self.standby.on_replicas(node_id, vec![]);
        self.report_quorum();
    }

    /// Gets WAL for a lagging safekeeper that is no longer, or never was, in the window.
    fn fetch(&self, node_id: NodeId, from: Lsn) {
        let is_committed = self.core.commit_lsn() > from;
        let failure_delay =
            if is_committed { FETCH_FAILURE_DELAY_COMMITTED } else { FETCH_FAILURE_DELAY };
        self.background.fetch(
            node_id,
            self.core.term(),
            from,
            self.core.donors(from, node_id),
            failure_delay,
        );
    }

    fn on_heartbeat(&mut self) -> Result<(), ProposerError> {
        let now = Instant::now();
        self.heartbeat_at = now + HEARTBEAT;
        self.safekeepers.read_list();

        let is_awakened = self.standstill.has_stood_still();
        if is_awakened {
            tracing::info!("this process was stalled for a while");
            self.safekeepers.on_awakened(now);
        } else {
            self.report_quorum();
            self.report_stalls(now);
        }

        for node_id in self.safekeepers.silent(now) {
            self.lose(node_id, format!("silent for {} s", SILENCE_MAX.as_secs()))?;
        }

        if matches!(self.core.phase(), Phase::Waiting | Phase::Candidate) {
            return self.campaign_if_due(now);
        }

        let no_quorum = self.outlets.waiting.borrow().as_ref().map(NoQuorum::to_string);
        self.standby.on_heartbeat(now, no_quorum);
        self.step(Event::Announce)?;
        if is_awakened {
            // The shorter timeout applies to the answers to this announcement too.
            self.safekeepers.on_awakened(now);
        }
        Ok(())
    }

    fn campaign_if_due(&mut self, now: Instant) -> Result<(), ProposerError> {
        if now >= self.campaign_at && self.comparing != Some(self.core.term()) {
            self.campaign()?;
            self.report_quorum();
        }

        // While others are still being asked what is committed, the time of the next campaign may
        // have passed. Then the usual heartbeat is soon enough.
        if self.campaign_at > now {
            self.heartbeat_at = self.heartbeat_at.min(self.campaign_at);
        }
        Ok(())
    }

    /// Asks for votes, and schedules another attempt in case this one decides nothing. The delay is
    /// random, so that two candidates do not keep each other from winning. It also grows, since
    /// each attempt is a write on every safekeeper.
    fn campaign(&mut self) -> Result<(), ProposerError> {
        let delay_max = (CAMPAIGN_DELAY * 2_u32.pow(self.campaigns.min(4))).min(CAMPAIGN_DELAY_MAX);
        self.campaign_at = Instant::now() + rand::random_range(delay_max / 3..delay_max);
        self.heartbeat_at = self.heartbeat_at.min(self.campaign_at);

        let term = self.core.term();
        let outcome = self.step(Event::Campaign);
        // Without a majority no safekeeper was asked, and the term is the same.
        self.campaigns += u32::from(self.core.term() > term);
        outcome
    }

    fn report_stalls(&mut self, now: Instant) {
        let Some(configuration) = self.core.configuration() else { return };
        self.stalls.observe(now, self.safekeepers.holding_up(configuration, STALL_MIN));
        match self.stalls.problem() {
            Some(message) => _ = self.problems.set(ProblemCode::QuorumStalling, "", message),
            None => self.problems.clear(ProblemCode::QuorumStalling, ""),
        }
    }

    /// How long nothing has been committed since a fetch of WAL failed.
    fn time_without_donor(&self) -> Option<Duration> {
        let (since, committed) = self.without_donor?;
        (committed == self.core.commit_lsn()).then(|| since.elapsed())
    }

    /// Publishes what is missing for a quorum, or that nothing is.
    fn report_quorum(&self) {
        let is_undecided = self.campaigns > CAMPAIGNS_MAX && self.core.phase() == Phase::Candidate;
        let missing = self.safekeepers.missing_quorum(self.core.configuration());
        let lacks_donor = self.time_without_donor().is_some_and(|time| time > NO_DONOR_MIN);
        let reason = missing
            .or(is_undecided.then_some(NoQuorum::Undecided))
            .or_else(|| lacks_donor.then(|| NoQuorum::Unable(NO_DONOR.into())));

        for outlet in self.waiting.iter().chain([&self.outlets.waiting]) {
            outlet.send_if_modified(|old| {
                let is_new = *old != reason;
                old.clone_from(&reason);
                is_new
            });
        }

        match reason {
            Some(reason) => {
                self.problems.set(
                    ProblemCode::NoQuorum,
                    "",
                    format!("commits wait: {reason}. {}", self.safekeepers.next_step()),
                );
            }
            None => self.problems.clear(ProblemCode::NoQuorum, ""),
        }
    }
}
