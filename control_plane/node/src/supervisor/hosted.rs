//! Drives the [`EndpointState`] of one placement on this node: carries out its effects, and shows
//! its state to clients and to the other nodes.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use catalog::placement::SeenEndpoint;
use futures::FutureExt as _;
use planner::host::duties;
use planner::host::endpoint::{Admission, Effect, EndpointState, Event, Exit, Found, Phase};
use planner::observed::report::{EndpointReport, Omissions, ScriptState};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use wire::problems::ProblemCode;

use crate::shared::clock;
use crate::shared::gate::Gate;
use crate::shared::state::SharedState;
use crate::supervisor::compute_start::{Launcher, POLL_INTERVAL, StartQueue};
use crate::supervisor::{computes, sleep as sleeping, watchdog};

/// How often a sleeper checks whether it should still sleep, and keep its placement.
const SLEEP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a placement is older than this process of the node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Age {
    /// Its compute may have run before this process did.
    Resumed,
    /// This process has seen it begin.
    New,
}

/// One endpoint that is placed here.
pub struct Hosted {
    state: Arc<SharedState>,
    id: String,
    gate: Gate,
    launcher: Launcher,
}

impl Hosted {
    /// Runs a placement until `stop`. The endpoint is in the node's report from now until it has
    /// stopped.
    pub fn spawn(
        state: Arc<SharedState>,
        seen: SeenEndpoint,
        age: Age,
        queue: Arc<StartQueue>,
        stop: CancellationToken,
    ) {
        let id = seen.process_id();
        let gate = Gate::new(seen.clone());
        let launcher = Launcher::new(state.clone(), gate.clone(), queue);
        let hosted = Hosted { state, id, gate, launcher };

        let node = &hosted.state.node;
        let found = hosted.find(age);
        let (endpoint, effect) = EndpointState::new(seen, found, &node.view(), rand::random());
        hosted.gate.set(endpoint.admission(), None);
        node.gates.lock().insert(hosted.id.clone(), hosted.gate.clone());
        hosted.report(&endpoint.report());
        wire::task::spawn(async move { hosted.run(endpoint, effect, stop).await });
    }

    fn find(&self, age: Age) -> Found {
        if age == Age::New
            && let Err(error) = self.state.processes.allow_start(&self.id)
        {
            tracing::error!("{error:#}");
        }
        if self.state.processes.is_running(&self.id) {
            return Found::Awake;
        }
        if self.state.processes.is_stopped_alone(&self.id) {
            return Found::Exited(Exit::ByHand);
        }
        match sleeping::read_mark(&self.state, &self.gate.endpoint) {
            found if found == Found::Asleep || age == Age::New => found,
            found => self.launcher.earlier_exit().map_or(found, Found::Exited),
        }
    }

    async fn run(
        &self,
        mut endpoint: EndpointState,
        first: Option<Effect>,
        stop: CancellationToken,
    ) {
        let (findings, mut probes) = mpsc::unbounded_channel();
        let perform = |effect| self.perform(effect, &findings).boxed().fuse();
        let mut work = perform(first);
        let mut views = self.state.node.subscribe();
        let mut event = if stop.is_cancelled() { Event::Released } else { Event::Tick };

        loop {
            let before = endpoint.clone();
            let effect = endpoint.step(event, &views.borrow_and_update(), clock::now().uptime);
            self.show(&before, &endpoint);
            if effect.is_some() {
                work = perform(effect);
            }

            let tick = async {
                match endpoint.phase() {
                    Phase::Due | Phase::Confirming(_) => drop(views.changed().await),
                    Phase::Down(_) => sleep(POLL_INTERVAL).await,
                    Phase::Asleep(_) => sleep(SLEEP_POLL_INTERVAL).await,
                    _ => pending().await,
                }
            };
            event = tokio::select! {
                biased;
                () = stop.cancelled(), if endpoint.phase() != Phase::Stopping => Event::Released,
                Some(finding) = probes.recv() => finding,
                outcome = &mut work => match outcome {
                    Some(event) => event,
                    None => return,
                },
                () = tick => Event::Tick,
            };
        }
    }

    /// Returns the event with which `effect` ends, or `None` once the endpoint is forgotten.
    async fn perform(
        &self,
        effect: Option<Effect>,
        findings: &mpsc::UnboundedSender<Event>,
    ) -> Option<Event> {
        let state = &*self.state;
        let seen = &*self.gate.endpoint;
        let watched = async |work| {
            tokio::select! {
                event = work => Some(event),
                never = watchdog::watch(state, seen, findings) => match never {},
            }
        };
        match effect {
            None => pending().await,
            Some(Effect::Start) => {
                sleeping::mark_awake(state, seen);
                watched(self.launcher.start().boxed()).await
            }
            Some(Effect::AwaitExit) => watched(self.launcher.await_exit().boxed()).await,
            Some(Effect::Serve) => watched(self.serve().boxed()).await,
            Some(Effect::Suspend) => Some(self.suspend().await),
            Some(Effect::AwaitClient) => {
                self.gate.wanted().await;
                Some(Event::Wanted)
            }
            Some(Effect::Stop) => {
                self.stop().await;
                None
            }
        }
    }

    /// Brings the gate, the node's report and its problems in line with the state.
    fn show(&self, before: &EndpointState, endpoint: &EndpointState) {
        let node = &self.state.node;
        let admission = endpoint.admission();
        let is_new = admission != before.admission();
        let mut record = None;
        if is_new && admission == Admission::Open {
            record = self.state.processes.find(&self.id).map(|process| process.record);
            node.serving.lock().extend(record.clone().map(|record| (self.id.clone(), record)));
        } else if is_new && admission != Admission::Wake {
            node.serving.lock().remove(&self.id);
        }

        // The report comes first, because the proxy words a refusal by what it finds there.
        let report = endpoint.report();
        if report != before.report() {
            self.report(&report);
        }
        if is_new {
            self.gate.set(admission, record);
        }
    }

    fn report(&self, report: &EndpointReport) {
        let problems = &self.state.problems;
        let id = &self.id;
        match &report.failure {
            None => problems.clear(ProblemCode::StartFailed, id),
            Some(failure) if report.script == Some(ScriptState::Failed) => {
                problems.clear_subject(id);
                problems.set(ProblemCode::ScriptFailed, id, failure);
            }
            Some(failure) => {
                let message = format!("{id} does not start, and is being retried: {failure}");
                problems.set(ProblemCode::StartFailed, id, message);
            }
        }
        self.state.node.report(|own| drop(own.endpoints.insert(id.clone(), report.clone())));
    }

    async fn serve(&self) -> Event {
        tracing::info!("{} accepts connections", self.id);
        let record = self.state.node.serving.lock().get(&self.id).cloned();
        let Some(record) = record else { return self.launcher.await_exit().await };
        tokio::select! {
            exited = self.launcher.await_exit() => exited,
            () = sleeping::until_idle(&self.state, &self.gate, &record) => Event::Idle,
        }
    }

    async fn suspend(&self) -> Event {
        let state = &*self.state;
        let id = &self.id;
        let _stopping = state.process_lock(id).lock_owned().await;
        if state.processes.is_running(id) {
            tracing::info!("{id} goes to sleep");
            if let Err(error) = computes::stop(state, id).await {
                tracing::error!("{id} was not stopped: {error}");
            }
        }

        // If Postgres had the endpoint's port itself, the node opens that now.
        if state.node.serving.lock().remove(id).is_some() {
            state.node.reroute.notify_one();
        }
        state.problems.clear_subject(id);
        computes::forget(state, id).await;
        sleeping::mark_asleep(state, &self.gate.endpoint);
        Event::Suspended
    }

    async fn stop(&self) {
        let state = &*self.state;
        let id = &self.id;
        state.node.gates.lock().remove(id);

        // Wait for a process that is being spawned.
        let _stopping = state.process_lock(id).lock_owned().await;
        let must_kill =
            state.node.until(|view| duties::must_kill(view, &self.gate.endpoint).then_some(()));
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
}
