//! The process that does the steps of one operation. What it prints, its users get to see.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use catalog::operation::{ATTEMPTS_MAX, Event, Failure, Operation, OperationState};
use catalog::roles::CONTROL_PLANE;
use control::operations::Assignment;
use import::address::Address;
use node::directory::cluster::Cluster;
use node::processes::api_client::CallError;
use node::processes::{CLUSTER, Processes, background};
use node::supervisor::workers::WorkerDir;
use serde::Serialize;
use serde::de::DeserializeOwned;
use types::NodeId;
use wire::http::ErrorCode;

use crate::cli::{Session, exit_code, interrupt, warn};

/// How often a worker checks that it is still wanted.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// A worker ends when its node has not run for this long.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause before a step is repeated for the first time. It doubles each time.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How much of an error the catalog keeps.
const MESSAGE_CHARS_MAX: usize = 4000;

/// One step in words, and what does it. It can be repeated, also from its middle.
pub type Step<K> = (&'static str, fn(&K, &Worker, &mut <K as Kind>::Made) -> anyhow::Result<()>);

/// The parameters of a kind of operation.
pub trait Kind: Serialize + DeserializeOwned + 'static {
    /// Its name in the API.
    const NAME: &str;
    /// The first makes the checks that a command waits for even with `--no-wait`. A later version
    /// must keep their order, since it may find an operation unfinished.
    const STEPS: &[Step<Self>];
    /// Whether the steps need the rights of the user who has begun them.
    const RUNS_AS_CALLER: bool = false;
    /// What the steps pass on to each other, and in the end to the user.
    type Made: Default + Serialize + DeserializeOwned;

    /// Whether all steps must run on the same host.
    fn has_local_files(&self) -> bool {
        true
    }

    /// Removes what is left after a failure or a cancellation, or tells what stays.
    fn clean_up(&self, worker: &Worker, made: &Self::Made) -> anyhow::Result<()>;
}

/// A failure after which a step is repeated.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Temporary(pub String);

type Runner = (&'static str, fn(&mut Worker) -> anyhow::Result<()>);

/// The name of a kind, and the function that runs it.
pub fn kind<K: Kind>() -> Runner {
    (K::NAME, Worker::run_steps::<K>)
}

/// The only worker of an operation on this host.
pub struct Worker {
    /// Its way to the cluster.
    pub session: Session,
    /// As of the last step.
    pub operation: Operation,
    /// The server that the operation reads.
    pub source: Option<Address>,
    /// Takes the progress of a step.
    pub dir: WorkerDir,
    node_id: NodeId,
    /// See [`Operation::worker`].
    number: u32,
    _lock: File,
}

impl Worker {
    /// `None` if the operation `id` has a worker here already.
    pub fn start(node_dir: &Path, id: &str, node_id: NodeId) -> anyhow::Result<Option<Worker>> {
        background::leave_session();
        let dir = WorkerDir::of(node_dir, id);
        let Some(_lock) = dir.lock()? else { return Ok(None) };
        let session = Session::new(Cluster::open(node_dir)?)?;
        let Assignment { operation, source } = call(&session, id, None)?;
        Ok(Some(Worker { session, operation, source, dir, node_id, number: 0, _lock }))
    }

    /// Fails unless the user is known to have rights on this host.
    pub fn check_local_user(&self) -> anyhow::Result<()> {
        ensure!(
            !self.operation.is_remote,
            "an API key cannot name files on the cluster's hosts: run this command on one of them, \
             without --api"
        );
        Ok(())
    }

    /// Goes on with the operation, which should be of one of these `kinds`.
    pub fn run(mut self, kinds: &[Runner]) -> anyhow::Result<()> {
        // The servers that a step starts get no signal, so this process must live to stop them.
        let _signals = interrupt::defer();
        match kinds.iter().find(|(name, _)| *name == self.operation.kind) {
            Some((_, run)) => run(&mut self),
            None => self.record(Event::Abandoned("there is no such kind of operation".into())),
        }
    }

    fn run_steps<K: Kind>(&mut self) -> anyhow::Result<()> {
        let kind = match K::deserialize(&self.operation.parameters) {
            Ok(kind) => kind,
            Err(error) => {
                return self.record(Event::Abandoned(format!("wrong parameters: {error}")));
            }
        };
        let steps = K::STEPS.iter().map(|(words, _)| (*words).into()).collect();
        let node_id = self.node_id;
        self.record(Event::Begun { node_id, steps, has_local_files: kind.has_local_files() })?;
        self.number = self.operation.worker;
        let made: Option<K::Made> = serde_json::from_value(self.operation.result.clone())?;
        let mut made = made.unwrap_or_default();

        if self.operation.attempts > 1 {
            warn(format_args!("resuming, in attempt {}", self.operation.attempts));
        }
        let watchdog = self.start_watchdog()?;
        while self.has_turn(OperationState::Running) {
            let index = self.operation.steps_done;
            let (words, step) = K::STEPS.get(index).context("a later version has begun this")?;
            if index > 0 {
                warn(words);
            }
            let outcome = step(&kind, self, &mut made);
            self.dir.note_progress(0, 0);
            if self.pretends_to_crash() {
                return Ok(());
            }
            match outcome {
                Ok(()) => {
                    self.record(Event::Stepped(self.number, index, serde_json::to_value(&made)?))?
                }
                Err(error) => {
                    self.note_failure(&error)?;
                    break;
                }
            }
        }

        if self.has_turn(OperationState::CleaningUp) {
            watchdog.join().map_err(|_| anyhow!("the watchdog has failed"))?;
            interrupt::forget();
            kind.clean_up(self, &made).context("cannot clean up")?;
            self.record(Event::CleanedUp(self.number))?;
        }
        Ok(())
    }

    /// Lets tests see that each step can be repeated: its first worker ends before it is recorded.
    fn pretends_to_crash(&self) -> bool {
        cfg!(debug_assertions)
            && self.operation.attempts == 1
            && std::env::var_os("VARVE_TEST_REPEAT_STEPS").is_some()
    }

    fn has_turn(&self, state: OperationState) -> bool {
        let now = &self.operation;
        (now.state, now.worker, now.node_id) == (state, self.number, Some(self.node_id))
    }

    fn record(&mut self, event: Event) -> anyhow::Result<()> {
        self.operation = call(&self.session, &self.operation.id, Some(event))?.operation;
        Ok(())
    }

    /// Records the error of a step, unless the next worker should repeat that step.
    fn note_failure(&mut self, error: &anyhow::Error) -> anyhow::Result<()> {
        let attempts = self.operation.attempts;
        if interrupt::signal().is_none() {
            if !is_temporary(error) || attempts >= ATTEMPTS_MAX {
                let message = format!("{error:#}").chars().take(MESSAGE_CHARS_MAX).collect();
                let failure = Failure { message, exit_code: exit_code(error) };
                return self.record(Event::Failed(self.number, failure));
            }
            warn(format_args!("this step will be repeated: {error:#}"));
            let pause = async { tokio::time::sleep(RETRY_DELAY * (1 << attempts) / 2).await };
            let _ = self.session.block_on(interrupt::wait(pause));
        }
        self.operation = call(&self.session, &self.operation.id, None)?.operation;
        Ok(())
    }

    /// Starts a thread that interrupts the steps once they are no longer wanted here.
    fn start_watchdog(&self) -> anyhow::Result<std::thread::JoinHandle<()>> {
        let session = Session::new(self.session.cluster()?.clone())?;
        let mut node = NodeWatch::new(&session)?;
        let path = path_of(&self.operation.id);
        let wanted = (OperationState::Running, self.number);
        let is_over = move || {
            let asking =
                async { tokio::time::timeout(POLL_TIMEOUT, session.api.get(&path, &[])).await };
            match session.block_on(asking) {
                // A node that has just taken control may have an older catalog.
                Ok(Ok(Assignment { operation, .. })) => {
                    operation.state != wanted.0 || operation.worker > wanted.1
                }
                Ok(Err(error)) => error.has_code(ErrorCode::OperationNotFound),
                Err(_) => false,
            }
        };
        Ok(std::thread::spawn(move || {
            while !node.has_ended() && !is_over() {
                std::thread::sleep(POLL_INTERVAL);
            }
            interrupt::raise();
        }))
    }
}

/// Tells whether this host's node has ended for more than a moment.
struct NodeWatch {
    processes: Processes,
    seen_at: Instant,
}

impl NodeWatch {
    fn new(session: &Session) -> anyhow::Result<NodeWatch> {
        Ok(NodeWatch {
            processes: Processes::new(&session.cluster()?.dir),
            seen_at: Instant::now(),
        })
    }

    fn has_ended(&mut self) -> bool {
        if self.processes.is_running(CONTROL_PLANE) {
            self.seen_at = Instant::now();
        }
        self.processes.is_stopped(CLUSTER) || self.seen_at.elapsed() > NODE_TIMEOUT
    }
}

fn path_of(id: &str) -> String {
    format!("/v1/operations/{id}/worker")
}

/// Reads the operation `id`, after it has got the `event`. Since a step may have taken hours, this
/// waits for a cluster that cannot record it.
fn call(session: &Session, id: &str, event: Option<Event>) -> anyhow::Result<Assignment> {
    let mut node = NodeWatch::new(session)?;
    let path = path_of(id);
    loop {
        let answer = match &event {
            Some(event) => session.block_on(session.api.post(&path, event)),
            None => session.block_on(session.api.get(&path, &[])),
        };
        match answer {
            Err(error) if !error.is_final() => {
                ensure!(!node.has_ended(), "the operation goes on when its node runs again");
            }
            answer => return Ok(answer?),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_temporary(error: &anyhow::Error) -> bool {
    use ErrorCode::{ControlUnreachable, NoNode, NoQuorum, ObjectStore, StorageUnreachable};
    let codes = [ControlUnreachable, NoNode, NoQuorum, ObjectStore, StorageUnreachable];
    match error.downcast_ref() {
        Some(CallError::Unreachable { .. }) => true,
        Some(refusal) => codes.into_iter().any(|code| refusal.has_code(code)),
        None => error.is::<Temporary>(),
    }
}
