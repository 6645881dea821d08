//! One placement of an endpoint on this node: starts its compute, starts it again when it dies,
//! lets it sleep and wakes it, and stops it in the end. All that the planner has to know goes into
//! the node's report.
//!
//! Every start has the placement's generation, so a crashed compute comes back without the object
//! store, and only the node in control writes the catalog (hazard H-V3).

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use catalog::branch::Branch;
use catalog::placement::SeenEndpoint;
use catalog::roles::EndpointKind;
use compute_ctl::Notes;
use jiff::Timestamp;
use planner::host::restarts::{self, Decision, ERROR_DELAY, HEALTHY_UPTIME};
use planner::host::sleep::offers_placement;
use planner::host::{duties, health};
use planner::observed::report::{EndpointReport, Omissions, ScriptState};
use planner::observed::view::View;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use types::{EXIT_FENCED, EXIT_SCRIPT_FAILED, Generation, Lsn};
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

use crate::processes::background::{exit_reason, last_error};
use crate::shared::blocking::internal;
use crate::shared::gate::Gate;
use crate::shared::state::SharedState;
use crate::supervisor::{computes, sleep as sleeping, watchdog};

/// The interval between checks of whether a compute is alive.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A start that takes longer waits for something else than this host, and lets the next one begin.
const START_TURN: Duration = Duration::from_secs(5);
/// After this many computes have died during a branch script, the script counts as failed.
const SCRIPT_RUNS_MAX: u32 = 3;
/// How often a sleeper checks whether it should still sleep, and keep its placement.
const SLEEP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For how long a placement is offered, and for how long a change may still land after that.
const OFFER_TIME: Duration = Duration::from_secs(2);
/// The delay after an offer that was not taken.
const OFFER_INTERVAL: Duration = Duration::from_secs(60);

/// Why a compute that has served does so no more.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// Its process has exited.
    Exited,
    /// It has no work, and its gate is closed.
    Idle,
}

/// One endpoint that is placed here.
#[derive(Clone)]
pub struct Hosted {
    state: Arc<SharedState>,
    seen: SeenEndpoint,
    id: String,
    starts: Arc<Semaphore>,
    gate: Gate,
}

impl Hosted {
    /// The endpoint is in the node's report from now until [`Hosted::run`] ends.
    pub fn new(state: Arc<SharedState>, seen: SeenEndpoint, starts: Arc<Semaphore>) -> Hosted {
        let hosted =
            Hosted { state, id: seen.process_id(), gate: Gate::new(seen.clone()), seen, starts };
        hosted.state.node.gates.lock().insert(hosted.id.clone(), hosted.gate.clone());
        hosted.report(|_| {});
        hosted
    }

    fn report(&self, change: impl FnOnce(&mut EndpointReport)) {
        let new = EndpointReport { placed_at: self.seen.placed_at, ..EndpointReport::default() };
        self.state
            .node
            .report(|report| change(report.endpoints.entry(self.id.clone()).or_insert(new)));
    }

    /// Serves until `stop`. `is_resumed` says that the placement is older than this process of the
    /// node.
    pub async fn run(self, is_resumed: bool, stop: CancellationToken) {
        let (state, id) = (&*self.state, &self.id);
        stop.run_until_cancelled(Box::pin(self.keep_serving(is_resumed))).await;
        self.close();
        self.gate.end();
        state.node.gates.lock().remove(id);

        // Wait for a process that is being spawned.
        let _stopping = state.process_lock(id).lock_owned().await;
        let must_kill = state.node.until(|view| duties::must_kill(view, &self.seen).then_some(()));
        let stopped = tokio::select! {
            biased;
            () = must_kill => computes::kill(state, id).await,
            stopped = computes::stop(state, id) => stopped,
        };
        if let Err(error) = stopped {
            tracing::error!("{id} was not stopped: {error}");
        }

        state.problems.clear_subject(id);
        state.node.report(|report| {
            report.endpoints.remove(id);
            // The others must not take its absence from the list to mean that it serves.
            if report.omissions.allowed.contains(id) {
                report.omissions = Omissions::default();
            }
        });
    }

    fn in_words(&self) -> String {
        let kind = if self.seen.kind == EndpointKind::Replica { "replica" } else { "endpoint" };
        format!("the {kind} of '{}'", self.seen.branch)
    }

    /// Leads no more clients here.
    fn close(&self) {
        self.gate.set_starting();
        self.report(|report| {
            (report.boot_id, report.awaits_confirmation) = (None, false);
            (report.is_asleep, report.offers_placement, report.script) = (false, false, None);
        });
        self.state.node.serving.lock().remove(&self.id);
    }

    /// Starts the compute again and again, and never returns.
    async fn keep_serving(&self, is_resumed: bool) {
        let (processes, id) = (&self.state.processes, &self.id);
        if !is_resumed && let Err(error) = processes.allow_start(id) {
            tracing::error!("{error:#}");
        }

        if is_resumed && !processes.is_running(id) && sleeping::is_marked(&self.state, &self.seen) {
            self.gate.close_unless_used_since(None);
            self.report(|report| (report.boot_id, report.is_asleep) = (Some(rand::random()), true));
            self.sleep_until_wanted().await;
        } else if is_resumed && self.seen.kind == EndpointKind::Replica {
            // After a reboot the safekeepers start too, and a replica does not wait for them.
            let _ = timeout(START_TURN, async {
                while 2 * self.state.storage.answering_members().await.len()
                    <= self.state.storage.safekeepers().len()
                {
                    sleep(POLL_INTERVAL).await;
                }
            })
            .await;
        }

        let is_ours = |branch: &Branch| computes::is_current(&self.state, branch, self.seen.kind);
        let mut has_run = is_resumed
            && processes.find(id).is_some()
            && self.branch().is_ok_and(|branch| is_ours(&branch));
        let (mut failures, mut script_runs) = (0, 0);
        loop {
            if !processes.is_running(id) {
                self.stay_down_if_meant(has_run).await;
            }
            self.state.node.until(|view| view.has_majority().then_some(())).await;

            let attempted_at = Instant::now();
            self.report(|report| report.is_down = false);
            self.gate.set_starting();
            let outcome = tokio::select! {
                outcome = self.serve() => outcome,
                never = watchdog::watch(&self.state, &self.seen, |change| self.report(change)) => {
                    match never {}
                }
            };
            has_run |= outcome.is_ok();
            if matches!(outcome, Ok(End::Idle)) {
                self.go_to_sleep().await;
                self.sleep_until_wanted().await;
                failures = 0;
                continue;
            }
            script_runs += u32::from(self.has_died_in_script());
            self.close();

            match &outcome {
                Ok(_) => script_runs = 0,
                // The script may well be the cause, for example by taking all memory.
                Err(_) if script_runs >= SCRIPT_RUNS_MAX => {
                    self.note_failed_start(&self.script_error()).await
                }
                Err(error) => self.note_failed_start(error).await,
            }
            if processes.is_running(id) {
                // Its start only takes long.
                sleep(POLL_INTERVAL).await;
                continue;
            }

            failures = if attempted_at.elapsed() > HEALTHY_UPTIME.unsigned_abs() {
                1
            } else {
                failures + 1
            };
            self.report(|report| {
                (report.is_down, report.is_failing) = (true, failures >= health::FAILURES_MAX)
            });
            sleep(self.restart_delay(attempted_at, outcome.is_ok())).await;
        }
    }

    /// Stops the compute. To the other nodes the endpoint still serves.
    async fn go_to_sleep(&self) {
        let (state, id) = (&*self.state, &self.id);
        tracing::info!("{id} goes to sleep");
        self.report(|report| report.is_asleep = true);

        let _stopping = state.process_lock(id).lock_owned().await;
        if let Err(error) = computes::stop(state, id).await {
            tracing::error!("{id} was not stopped: {error}");
        }
        // If Postgres had the endpoint's port itself, the node opens that now.
        state.node.serving.lock().remove(id);
        state.node.reroute.notify_one();
        state.problems.clear_subject(id);
        computes::forget(state, id).await;
        sleeping::mark(state, &self.seen);
    }

    /// Returns when a client has come, or the endpoint is not to sleep any more.
    async fn sleep_until_wanted(&self) {
        let (since, mut next_offer) = (Instant::now(), Instant::now());
        while self.gate.is_closed()
            && sleeping::rule(&self.state, &self.seen).is_some()
            && timeout(SLEEP_POLL_INTERVAL, self.gate.wanted()).await.is_err()
        {
            let is_due =
                |branch| offers_placement(&self.state.node.view(), &branch, since.elapsed());
            if Instant::now() >= next_offer && self.branch().is_ok_and(is_due) {
                // Clients wait meanwhile. If the planner takes the offer, this task is cancelled
                // and they start the endpoint anew.
                for is_offered in [true, false] {
                    self.report(|report| report.offers_placement = is_offered);
                    sleep(OFFER_TIME).await;
                }
                next_offer = Instant::now() + OFFER_INTERVAL;
            }
        }
        sleeping::unmark(&self.state, &self.seen);
    }

    /// Does not return if the compute has ended and is not to be started for this placement again.
    async fn stay_down_if_meant(&self, has_run: bool) {
        // The session for which an ephemeral branch was made has ended with its compute.
        let is_spent = has_run && self.branch().is_ok_and(|branch| branch.ephemeral);
        let is_stopped_by_hand = is_spent || self.state.processes.is_stopped_alone(&self.id);

        // With automatic restarts, two computes would depose each other for ever (hazard H-D26).
        let is_deposed = has_run && self.has_exited_with(EXIT_FENCED);
        if is_stopped_by_hand || is_deposed {
            self.close();
            self.gate.fail("it was stopped on its host, or another compute has taken over".into());
            self.report(|report| {
                (report.is_down, report.is_stopped_by_hand) = (true, is_stopped_by_hand)
            });
            pending::<()>().await;
        }
    }

    fn has_died_in_script(&self) -> bool {
        let script =
            self.state.node.view().own().endpoints.get(&self.id).and_then(|own| own.script);
        script == Some(ScriptState::Running) && !self.state.processes.is_running(&self.id)
    }

    fn has_exited_with(&self, code: u8) -> bool {
        let process = self.state.processes.find(&self.id);
        process.is_some_and(|process| !process.running && process.record.exit_code == Some(code))
    }

    /// Records how the compute has ended, and says how long to wait before the next attempt.
    fn restart_delay(&self, attempted_at: Instant, has_served: bool) -> Duration {
        let attempt = attempted_at.elapsed();
        let is_of_attempt = |started_at: Timestamp| {
            Timestamp::now().duration_since(started_at).unsigned_abs() <= attempt
        };
        let process = self.state.processes.find(&self.id);
        let Some(process) = process
            .filter(|process| has_served || process.record.started_at.is_some_and(is_of_attempt))
        else {
            return ERROR_DELAY;
        };

        let log = self.state.cluster.process_log(&self.id);
        match restarts::decide(
            &self.state.processes.note_failure(&process.record, &log),
            Timestamp::now(),
        ) {
            Decision::Wait(delay) => delay,
            Decision::Start | Decision::Leave => Duration::ZERO,
        }
    }

    /// The branch, unless its placement has changed.
    fn branch(&self) -> Result<Branch, ApiError> {
        let catalog = self.state.node.view().catalog;
        let catalog = catalog.ok_or_else(|| ApiError::internal("there is no catalog"))?;
        Ok(catalog.same_endpoint(&self.seen)?.clone())
    }

    /// Starts the compute unless it runs, and returns when it has ended or may sleep. Fails if it
    /// never accepted connections.
    async fn serve(&self) -> Result<End, ApiError> {
        let (state, id) = (&*self.state, &self.id);
        let (branch, ready_lsn) = self.start().await?;
        if branch.may_inherit_subscriptions && self.seen.kind == EndpointKind::Primary {
            self.confirm_first_start(ready_lsn).await?;
        }

        tracing::info!("{id} accepts connections");
        state.problems.clear(ProblemCode::StartFailed, id);
        let Some(record) = state.processes.find(id).map(|process| process.record) else {
            return Ok(End::Exited);
        };
        state.node.serving.lock().insert(id.clone(), record.clone());
        self.report(|report| {
            // It keeps its number across a sleep, so that the routes of other nodes stay.
            let boot_id = report.boot_id.or_else(|| Some(rand::random()));
            *report = EndpointReport { placed_at: report.placed_at, boot_id, ..Default::default() };
        });
        self.gate.open(record.clone());

        let exiting = async {
            while state.processes.is_running(id) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = exiting => Ok(End::Exited),
            () = sleeping::until_idle(state, &self.gate, &record) => Ok(End::Idle),
        }
    }

    /// Returns once a compute for this placement accepts connections, with its commit LSN.
    async fn start(&self) -> Result<(Branch, Lsn), ApiError> {
        let (state, id, kind) = (&*self.state, &self.id, self.seen.kind);
        let mut branch = self.branch()?;

        // A compute that has been killed keeps its lock until its last thread is gone, so only an
        // answer proves that it runs.
        if state.processes.is_running(id) {
            if !computes::is_current(state, &branch, kind) {
                computes::stop(state, id).await?;
            } else if let Some(lsn) = computes::await_ready(state, &branch, kind).await? {
                return Ok((branch, lsn));
            } else if self.has_exited_with(EXIT_SCRIPT_FAILED) {
                return Err(self.why_it_ended());
            }
        }

        if kind == EndpointKind::Primary && branch.placement.generation.is_none() {
            branch =
                state.catalog.update(|catalog| Ok(catalog.complete_placement(&self.seen)?)).await?;
        }

        let turn = self.await_turn().await;
        self.launch(branch.clone()).await?;
        let mut readiness = std::pin::pin!(computes::await_ready(state, &branch, kind));
        let early = timeout(START_TURN, &mut readiness).await;
        drop(turn);

        let ready_lsn = match early {
            Ok(outcome) => outcome?,
            Err(_) => readiness.await?,
        };
        Ok((branch.clone(), ready_lsn.ok_or_else(|| self.why_it_ended())?))
    }

    /// The error of a compute that has exited during its start.
    fn why_it_ended(&self) -> ApiError {
        if self.has_exited_with(EXIT_SCRIPT_FAILED) {
            return self.script_error();
        }
        let reason = exit_reason(&self.state.cluster.process_log(&self.id));
        let message = format!("{} ended while it started: {reason}", self.in_words());
        ApiError::unavailable(ErrorCode::EndpointStartFailed, message)
    }

    fn script_error(&self) -> ApiError {
        let (name, log) = (&self.seen.branch, self.state.cluster.process_log(&self.id));
        let error = last_error(&log).unwrap_or_else(|| "its compute was killed".into());
        let mut message = format!(
            "the branch script has failed on '{name}': {error}. Correct it with 'varve project \
             script'"
        );
        if !self.branch().is_ok_and(|branch| branch.ephemeral) {
            message += &format!(", or try again with 'varve endpoint start {name}'");
        }
        ApiError::unavailable(ErrorCode::ScriptFailed, message)
    }

    /// Waits in the node's queue of starts, and names a long wait.
    async fn await_turn(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        let mut turn = std::pin::pin!(self.starts.acquire());
        if let Ok(turn) = timeout(START_TURN, &mut turn).await {
            return turn.ok();
        }

        let message = format!(
            "{} waits for its turn, since many endpoints start on this node at once",
            self.in_words()
        );
        self.state.problems.set(ProblemCode::Waiting, &self.id, message);
        let turn = turn.await.ok();
        self.state.problems.clear(ProblemCode::Waiting, &self.id);
        turn
    }

    /// Spawns the process. That goes on if the caller is cancelled, so that a stop finds it.
    async fn launch(&self, branch: Branch) -> Result<(), ApiError> {
        let starting = self.state.process_lock(&self.id).lock_owned().await;
        let (state, kind) = (self.state.clone(), self.seen.kind);
        let launching = wire::task::spawn(async move {
            let _starting = starting;
            computes::launch(&state, &branch, kind).await
        });

        launching.await.map_err(|error| internal(error.into()))?.map_err(|error| {
            let message = format!("{} does not start: {error:#}", self.in_words());
            ApiError::unavailable(ErrorCode::EndpointStartFailed, message)
        })
    }

    /// Waits until the catalog knows that the inherited subscriptions are disabled. Until then a
    /// start on another host would also disable those that a client creates.
    async fn confirm_first_start(&self, lsn: Lsn) -> Result<(), ApiError> {
        let state = &*self.state;
        if Notes::in_dir(state.cluster.process_dir(&self.id)).has_inherited_subscriptions() {
            // A prepared transaction is in the way, and the branch is read-only.
            return Ok(());
        }

        self.report(|report| (report.awaits_confirmation, report.ready_lsn) = (true, Some(lsn)));
        let is_confirmed = |view: &View| {
            let branch = view.catalog.as_ref()?.branches.get(self.seen.timeline_id)?;
            let is_ignored = view.controller().is_some_and(|id| !view.reports[&id].has_planner);
            (!branch.may_inherit_subscriptions || is_ignored)
                .then_some(!branch.may_inherit_subscriptions)
        };

        // A controller of an earlier version leaves that to the endpoint's node.
        if !state.node.until(is_confirmed).await {
            state
                .catalog
                .update(|catalog| Ok(catalog.confirm_first_start(&self.seen, Some(lsn))?))
                .await?;
        }
        Ok(())
    }

    /// Reports a failed start. Does not return if only a new placement can help.
    async fn note_failed_start(&self, error: &ApiError) {
        let (state, id) = (&*self.state, &self.id);
        let branch =
            self.branch().ok().filter(|branch| computes::is_current(state, branch, self.seen.kind));
        if let Some(branch) = branch.filter(|_| self.has_exited_with(EXIT_FENCED)) {
            let newest =
                state.storage.newest_generation(branch.timeline_id).await.unwrap_or(Generation(0));
            tracing::info!("{id} needs a generation after {newest}");
            if newest <= branch.generation {
                // Something else has fenced it, and may do so again.
                sleep(Duration::from_secs(1)).await;
            }

            self.report(|report| report.fenced_by = Some(newest));
            return pending().await;
        }

        if self.branch().is_ok() {
            tracing::error!("{id} does not start: {error}");
        } else {
            tracing::info!("{id} is no longer wanted here: {error}");
        }
        self.gate.fail(error.message.clone());
        if error.code == ErrorCode::ScriptFailed {
            state.problems.clear_subject(id);
            state.problems.set(ProblemCode::ScriptFailed, id, &error.message);
            self.report(|report| {
                report.failure = Some(error.message.clone());
                report.script = Some(ScriptState::Failed);
                (report.is_down, report.is_failing) = (true, false);
            });
            return pending().await;
        }

        let message = format!("{id} does not start, and is being retried: {error}");
        state.problems.set(ProblemCode::StartFailed, id, message);
        self.report(|report| report.failure = Some(error.message.clone()));
    }
}
