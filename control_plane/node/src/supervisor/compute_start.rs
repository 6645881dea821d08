//! One attempt to start the compute of a placement, and finding out why a compute has ended.

use std::sync::Arc;
use std::time::Duration;

use catalog::branch::Branch;
use compute_ctl::Notes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use planner::host::endpoint::{Event, Exit};
use planner::host::restarts::{self, Decision, ERROR_DELAY};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use types::{EXIT_FENCED, EXIT_SCRIPT_FAILED, Generation, Lsn};
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

use crate::processes::background::{exit_reason, last_error};
use crate::shared::blocking::internal;
use crate::shared::gate::Gate;
use crate::shared::state::SharedState;
use crate::supervisor::computes;

/// The interval between checks of whether a compute is alive.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A start that takes longer waits for something else than this host, and lets the next one begin.
const START_TURN: Duration = Duration::from_secs(5);
/// Endpoints that start at the same time: after a reboot there may be many.
const PARALLEL_STARTS: usize = 8;
/// How many of them may be endpoints for which no client waits.
const PARALLEL_STARTS_WITHOUT_CLIENTS: usize = 6;
/// The delay before a start that was fenced by something else than a newer generation is repeated.
const FENCED_DELAY: Duration = Duration::from_secs(1);

/// Limits how many endpoints of a node start at once. Those with clients come first.
pub struct StartQueue {
    all: Semaphore,
    without_clients: Semaphore,
}

impl Default for StartQueue {
    fn default() -> StartQueue {
        StartQueue {
            all: Semaphore::new(PARALLEL_STARTS),
            without_clients: Semaphore::new(PARALLEL_STARTS_WITHOUT_CLIENTS),
        }
    }
}

impl StartQueue {
    /// Waits for a turn, which lasts until the result is dropped. `client` ends when one waits.
    async fn turn(&self, client: impl Future<Output = ()>) -> impl Sized {
        // The semaphores are never closed.
        let first = tokio::select! {
            biased;
            () = client => None,
            permit = self.without_clients.acquire() => permit.ok(),
        };
        (first, self.all.acquire().await.ok())
    }
}

/// Starts the computes of one placement.
pub struct Launcher {
    state: Arc<SharedState>,
    id: String,
    gate: Gate,
    queue: Arc<StartQueue>,
}

impl Launcher {
    /// For the placement of `gate`.
    pub fn new(state: Arc<SharedState>, gate: Gate, queue: Arc<StartQueue>) -> Launcher {
        Launcher { state, id: gate.endpoint.process_id(), gate, queue }
    }

    /// Starts a compute unless one runs, and returns how that has ended.
    pub async fn start(&self) -> Event {
        let state = &*self.state;
        let id = &self.id;
        let earlier = state.processes.find(id);
        let was_running = earlier.as_ref().is_some_and(|process| process.running);
        if !was_running && state.processes.is_stopped_alone(id) {
            return Event::Exited(Exit::ByHand, String::new());
        }

        let notes = Notes::in_dir(state.cluster.process_dir(id));
        let reason = match self.try_start().await {
            Ok(_) if notes.has_inherited_subscriptions() => return Event::ReadyForReading,
            Ok(lsn) => return Event::Ready(lsn),
            Err(error) => error.message,
        };

        let started_before = earlier.and_then(|process| process.record.started_at);
        let exit = match state.processes.find(id) {
            Some(process) if process.running => {
                self.log_failure(&reason);
                sleep(POLL_INTERVAL).await;
                return Event::Late(reason);
            }
            Some(process) if was_running || process.record.started_at != started_before => {
                self.exit()
            }
            _ => Exit::Other(ERROR_DELAY),
        };
        match exit {
            Exit::Fenced(_) => Event::Exited(Exit::Fenced(self.newest_generation().await), reason),
            Exit::ScriptFailed => {
                let error = last_error(&state.cluster.process_log(id)).unwrap_or(reason);
                self.log_failure(&format!("the branch script has failed: {error}"));
                Event::Exited(exit, error)
            }
            Exit::ByHand | Exit::Other(_) => {
                self.log_failure(&reason);
                Event::Exited(exit, reason)
            }
        }
    }

    fn log_failure(&self, reason: &str) {
        if self.branch().is_ok() {
            tracing::error!("{} does not start: {reason}", self.id);
        } else {
            tracing::info!("{} is no longer wanted here: {reason}", self.id);
        }
    }

    /// Waits until a compute that was ready has ended.
    pub async fn await_exit(&self) -> Event {
        while self.state.processes.is_running(&self.id) {
            sleep(POLL_INTERVAL).await;
        }
        let exit = self.exit();
        if matches!(exit, Exit::Fenced(_)) {
            // `varve status` names a deposed compute by this record.
            self.record_failure();
        }
        Event::Exited(exit, String::new())
    }

    /// How a compute of this placement has ended before this process of the node began.
    pub fn earlier_exit(&self) -> Option<Exit> {
        self.state.processes.find(&self.id)?;
        let is_ours =
            computes::is_current(&self.state, &self.branch().ok()?, self.gate.endpoint.kind);
        is_ours.then(|| self.deliberate_exit().unwrap_or(Exit::Other(Duration::ZERO)))
    }

    fn exit(&self) -> Exit {
        self.deliberate_exit().unwrap_or_else(|| Exit::Other(self.record_failure()))
    }

    fn deliberate_exit(&self) -> Option<Exit> {
        if self.state.processes.is_stopped_alone(&self.id) {
            return Some(Exit::ByHand);
        }
        match self.state.processes.find(&self.id)?.record.exit_code? {
            EXIT_FENCED => Some(Exit::Fenced(Generation(0))),
            EXIT_SCRIPT_FAILED => Some(Exit::ScriptFailed),
            _ => None,
        }
    }

    /// Records how the compute has ended, and says how long to wait before the next attempt.
    fn record_failure(&self) -> Duration {
        let Some(process) = self.state.processes.find(&self.id) else { return ERROR_DELAY };
        let log = self.state.cluster.process_log(&self.id);
        let failures = self.state.processes.note_failure(&process.record, &log);
        match restarts::decide(&failures, jiff::Timestamp::now()) {
            Decision::Wait(delay) => delay,
            Decision::Start | Decision::Leave => Duration::ZERO,
        }
    }

    /// The generation beyond which the next placement has to go.
    async fn newest_generation(&self) -> Generation {
        let asking = self.state.storage.newest_generation(self.gate.endpoint.timeline_id);
        let newest = asking.await.unwrap_or(Generation(0));
        tracing::info!("{} needs a generation after {newest}", self.id);
        if self.branch().is_ok_and(|branch| newest <= branch.generation) {
            sleep(FENCED_DELAY).await;
        }
        newest
    }

    /// The branch, unless its placement has changed.
    fn branch(&self) -> Result<Branch, ApiError> {
        let catalog = self.state.node.view().catalog;
        let catalog = catalog.ok_or_else(|| ApiError::internal("there is no catalog"))?;
        Ok(catalog.same_endpoint(&self.gate.endpoint)?.clone())
    }

    /// Returns once a compute for this placement accepts connections, with its commit LSN.
    async fn try_start(&self) -> Result<Lsn, ApiError> {
        let state = &*self.state;
        let seen = &*self.gate.endpoint;
        let mut branch = self.branch()?;

        // A compute that has been killed keeps its lock until its last thread is gone, so only an
        // answer proves that it runs.
        if state.processes.is_running(&self.id) {
            if !computes::is_current(state, &branch, seen.kind) {
                computes::stop(state, &self.id).await?;
            } else if let Some(lsn) = computes::await_ready(state, &branch, seen.kind).await? {
                return Ok(lsn);
            } else if self.deliberate_exit() == Some(Exit::ScriptFailed) {
                return Err(self.why_it_ended());
            }
        }

        if seen.kind.is_replica() {
            let _ = timeout(START_TURN, self.await_safekeepers()).await;
        } else if branch.placement.generation.is_none() {
            branch = state.catalog.update(|catalog| Ok(catalog.complete_placement(seen)?)).await?;
            state.update_view().await;
        }

        let turn = self.await_turn().await;
        self.launch(branch.clone()).await?;
        let mut readiness = std::pin::pin!(computes::await_ready(state, &branch, seen.kind));
        let early = timeout(START_TURN, &mut readiness).await;
        drop(turn);

        let ready_lsn = match early {
            Ok(outcome) => outcome?,
            Err(_) => readiness.await?,
        };
        ready_lsn.ok_or_else(|| self.why_it_ended())
    }

    /// After a reboot the safekeepers start too, and a replica would fail without them.
    async fn await_safekeepers(&self) {
        let safekeepers = self.state.storage.safekeepers();
        let answers = safekeepers.iter().map(async |safekeeper| {
            while safekeeper.member().await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
        });
        FuturesUnordered::from_iter(answers).take(safekeepers.len() / 2 + 1).count().await;
    }

    /// Waits in the node's queue of starts, and names a long wait.
    async fn await_turn(&self) -> impl Sized {
        let mut turn = std::pin::pin!(self.queue.turn(self.gate.wanted()));
        if let Ok(turn) = timeout(START_TURN, &mut turn).await {
            return turn;
        }

        let message = format!(
            "{} waits for its turn, since many endpoints start on this node at once",
            self.in_words()
        );
        self.state.problems.set(ProblemCode::Waiting, &self.id, message);
        let turn = turn.await;
        self.state.problems.clear(ProblemCode::Waiting, &self.id);
        turn
    }

    /// Spawns the process. That goes on if the caller is cancelled, so that a stop finds it.
    async fn launch(&self, branch: Branch) -> Result<(), ApiError> {
        let starting = self.state.process_lock(&self.id).lock_owned().await;
        let state = self.state.clone();
        let kind = self.gate.endpoint.kind;
        let launching = wire::task::spawn(async move {
            let _starting = starting;
            computes::launch(&state, &branch, kind).await
        });

        launching.await.map_err(|error| internal(error.into()))?.map_err(|error| {
            let message = format!("{} does not start: {error:#}", self.in_words());
            ApiError::unavailable(ErrorCode::EndpointStartFailed, message)
        })
    }

    /// The error of a compute that has exited during its start.
    fn why_it_ended(&self) -> ApiError {
        let reason = exit_reason(&self.state.cluster.process_log(&self.id));
        let message = format!("{} ended while it started: {reason}", self.in_words());
        ApiError::unavailable(ErrorCode::EndpointStartFailed, message)
    }

    fn in_words(&self) -> String {
        let seen = &self.gate.endpoint;
        let kind = if seen.kind.is_replica() { "replica" } else { "endpoint" };
        format!("the {kind} of '{}'", seen.branch)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn an_endpoint_with_a_client_overtakes_those_without() {
        let queue = StartQueue::default();
        let mut waiting = Vec::from_iter((0..100).map(|_| Box::pin(queue.turn(pending()))));
        let turns = Vec::from_iter(waiting.iter_mut().filter_map(|turn| turn.now_or_never()));
        assert_eq!(turns.len(), PARALLEL_STARTS_WITHOUT_CLIENTS);
        assert!(queue.turn(ready(())).now_or_never().is_some());
    }
}
