//! Starts the storage roles that should run and do not: this node's safekeepers, and the pageserver
//! if it belongs here, unless they were stopped on purpose. `hosted` does the same for endpoints,
//! and `control_plane_process` for the control plane itself.
//!
//! # Racing with a start or a stop
//! If the same process is started twice at once, the second instance finds its record locked, and
//! exits. A stop is first announced in a file, which each role checks after it has registered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catalog::roles::{EndpointKind, PROXY, Role};
use jiff::Timestamp;
use parking_lot::Mutex;
use planner::host::restarts::{self, CHECK_INTERVAL, Decision, ERROR_DELAY};

use types::HasCause as _;
use wire::problems::ProblemCode;

use crate::directory::local_dirs;
use crate::processes::Process;
use crate::shared::state::SharedState;

use crate::supervisor::storage_roles::{self, StorageRole};

/// What supervision remembers between two polls. Losing it in a crash is harmless.
struct Supervisor {
    state: Arc<SharedState>,
    /// Ids of processes that are being started.
    starting: Mutex<BTreeSet<String>>,
    /// By id, dead computes whose processes and mounts were taken away, with the time at which they
    /// had started.
    cleaned_up: Mutex<BTreeMap<String, Option<Timestamp>>>,
}

/// Supervises the storage roles for as long as the node runs.
pub async fn supervise(state: Arc<SharedState>) {
    let supervisor =
        Arc::new(Supervisor { state, starting: Mutex::default(), cleaned_up: Mutex::default() });
    let mut job = supervisor.state.jobs.add("supervise the storage roles", CHECK_INTERVAL);
    loop {
        let checking = supervisor.clone();
        let missing = wire::task::spawn_blocking(move || checking.find_missing()).await;
        for missing in missing.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
        {
            if supervisor.starting.lock().insert(missing.id()) {
                wire::task::spawn(supervisor.clone().start(missing));
            }
        }

        job.pause().await;
    }
}

impl Supervisor {
    /// The roles that should run, do not, and whose backoff is over.
    fn find_missing(&self) -> Vec<StorageRole> {
        let processes = self.state.processes.list().into_iter();
        let processes: BTreeMap<String, Process> =
            processes.map(|process| (process.record.id.clone(), process)).collect();
        self.clean_up_after_computes(processes.values());

        let mut storage = storage_roles::all(&self.state);
        self.forget_failed_starts(&processes, &storage);
        storage.retain(|role| self.is_due(&role.id(), processes.get(&role.id())));
        storage
    }

    /// Clears the problem `start-failed` of processes that run after all, were stopped, or should
    /// no longer exist.
    fn forget_failed_starts(&self, processes: &BTreeMap<String, Process>, storage: &[StorageRole]) {
        let is_missing = |id: &str| match processes.get(id) {
            Some(process) => !process.running && !self.state.processes.is_stopped(id),
            None => id == PROXY || storage.iter().any(|role| role.id() == id),
        };
        for problem in self.state.problems.list() {
            let is_storage = EndpointKind::of_process(&problem.subject).is_none();
            if problem.code == ProblemCode::StartFailed
                && is_storage
                && !is_missing(&problem.subject)
            {
                self.state.problems.clear(ProblemCode::StartFailed, &problem.subject);
            }
        }
    }

    /// Whether a process that should run is to be started now. `process` is `None` if it never ran.
    fn is_due(&self, id: &str, process: Option<&Process>) -> bool {
        if process.is_some_and(|process| process.running) || self.state.processes.is_stopped(id) {
            return false;
        }

        let Some(process) = process else { return true };
        let failures =
            self.state.processes.note_failure(&process.record, &self.state.cluster.process_log(id));
        restarts::decide(&failures, Timestamp::now()) == Decision::Start
    }

    async fn start(self: Arc<Self>, role: StorageRole) {
        let id = role.id();
        tracing::info!("{id} does not run: starting it");

        match storage_roles::start(&self.state, &role)
            .await
            .map_err(|error| persistence::message_of(&error))
        {
            Ok(()) => self.state.problems.clear(ProblemCode::StartFailed, &id),
            Err(reason) => {
                tracing::error!("{id} does not start: {reason}");
                self.state.problems.set(
                    ProblemCode::StartFailed,
                    &id,
                    reason.explain(format!("{id} does not start, and is being retried: {reason}")),
                );
                tokio::time::sleep(ERROR_DELAY).await;
            }
        }

        self.starting.lock().remove(&id);
    }

    /// A killed compute leaves a dead mount behind, on which every file call fails, and may leave
    /// processes (hazard H-D47).
    fn clean_up_after_computes<'a>(&self, processes: impl Iterator<Item = &'a Process>) {
        let mut cleaned_up = self.cleaned_up.lock();
        for process in
            processes.filter(|process| process.record.role == Role::Compute && !process.running)
        {
            let record = &process.record;
            let is_done = cleaned_up.get(&record.id) == Some(&record.started_at);
            if is_done || !local_dirs::is_own(&self.state.cluster, &record.local_dir) {
                continue;
            }

            // Its successor uses the same directory, and must not start meanwhile.
            let Ok(_no_start) = self.state.process_lock(&record.id).try_lock_owned() else {
                continue;
            };
            if self.state.processes.is_running(&record.id) {
                continue;
            }

            match compute_ctl::clean_up_after(&record.local_dir) {
                Ok(()) => drop(cleaned_up.insert(record.id.clone(), record.started_at)),
                Err(error) => tracing::warn!("{error:#}"),
            }
        }
    }
}
