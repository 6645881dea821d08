//! Starts the processes that should run and do not.
//!
//! These should run, unless they were stopped on purpose: every safekeeper on the list, the
//! pageserver, and each endpoint that ran before. All of that is recorded in files (see
//! `processes`). So a new control plane continues where the last one died, and after `varve down`
//! and `varve up` the same endpoints serve. `control_plane_process` describes how the control plane
//! itself is restarted.
//!
//! # Racing with a start or a stop
//! If the same process is started twice at once, the second instance finds its record locked, and
//! exits. A stop is first announced in a file, which each role checks after it has registered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catalog::Catalog;
use catalog::roles::{EndpointKind, Role};
use jiff::Timestamp;
use parking_lot::Mutex;
use planner::restarts::{self, CHECK_INTERVAL, Decision, ERROR_DELAY};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use wire::problems::ProblemCode;

use crate::directory::local_dirs;
use crate::processes::Process;
use crate::shared::state::SharedState;
use crate::supervisor::computes;
use crate::supervisor::storage_roles::{self, StorageRole};

/// Endpoints that are started at the same time: after 'varve up' there may be many.
const PARALLEL: usize = 8;

/// What supervision remembers between two polls. Losing it in a crash is harmless.
struct Supervisor {
    state: Arc<SharedState>,
    /// Ids of processes that are being started.
    starting: Mutex<BTreeSet<String>>,
    /// By id, dead computes whose processes and mounts were taken away, with the time at which they
    /// had started.
    cleaned_up: Mutex<BTreeMap<String, Option<Timestamp>>>,
    /// One permit for each endpoint that may be started at the same time.
    endpoint_starts: Semaphore,
}

/// A process to be started.
#[derive(Debug)]
enum Missing {
    Storage(StorageRole),
    Endpoint { branch: String, kind: EndpointKind },
}

impl Missing {
    fn id(&self) -> String {
        match self {
            Missing::Storage(role) => role.id(),
            Missing::Endpoint { branch, kind } => kind.process_id(branch),
        }
    }
}

/// Supervises all processes until `shutdown`.
pub async fn supervise(state: Arc<SharedState>, shutdown: CancellationToken) {
    let supervisor = Arc::new(Supervisor {
        state,
        starting: Mutex::default(),
        cleaned_up: Mutex::default(),
        endpoint_starts: Semaphore::new(PARALLEL),
    });
    while !shutdown.is_cancelled() {
        // On a node the catalog says which endpoints run, and `hosts::hosting` supervises them.
        let catalog =
            supervisor.state.catalog.get().await.ok().filter(|_| supervisor.state.node.is_none());
        let checking = supervisor.clone();
        let missing =
            tokio::task::spawn_blocking(move || checking.find_missing(catalog.as_deref())).await;

        for missing in missing.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
        {
            if supervisor.starting.lock().insert(missing.id()) {
                tokio::spawn(supervisor.clone().start(missing));
            }
        }

        tokio::select! {
            () = shutdown.cancelled() => {}
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

impl Supervisor {
    /// The processes that should run, do not, and whose backoff is over. Without a catalog no
    /// endpoint is started.
    fn find_missing(&self, catalog: Option<&Catalog>) -> Vec<Missing> {
        let processes = self.state.processes.list().into_iter();
        let processes: BTreeMap<String, Process> =
            processes.map(|process| (process.record.id.clone(), process)).collect();
        self.clean_up_after_computes(processes.values());

        let storage = storage_roles::all(&self.state);
        self.forget_failed_starts(&processes, &storage);
        let missing_storage = storage.into_iter().filter(|role| {
            let id = role.id();
            self.is_due(&id, processes.get(&id))
        });

        let missing_endpoints = processes.values().filter_map(|process| {
            let (kind, name) = EndpointKind::of_process(&process.record.id)?;
            let branch = catalog?.live_branch(&name).ok()?;
            let is_missing = !branch.ephemeral
                && self.state.processes.should_run(process)
                && self.is_due(&process.record.id, Some(process));
            is_missing.then_some(Missing::Endpoint { branch: name, kind })
        });

        missing_storage.map(Missing::Storage).chain(missing_endpoints).collect()
    }

    /// Clears the problem `start-failed` of processes that run after all, were stopped, or should
    /// no longer exist.
    fn forget_failed_starts(&self, processes: &BTreeMap<String, Process>, storage: &[StorageRole]) {
        let is_missing = |id: &str| match processes.get(id) {
            Some(process) => !process.running && !self.state.processes.is_stopped(id),
            None => storage.iter().any(|role| role.id() == id),
        };
        for problem in self.state.problems.list() {
            if problem.code == ProblemCode::StartFailed && !is_missing(&problem.subject) {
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

    async fn start(self: Arc<Self>, missing: Missing) {
        let id = missing.id();
        let outcome = {
            // The endpoint may be started or stopped while this task waits for a permit:
            // `start_again` checks for that. The semaphore is never closed.
            let _permit = if matches!(missing, Missing::Endpoint { .. }) {
                self.endpoint_starts.acquire().await.ok()
            } else {
                None
            };
            tracing::info!("{id} does not run: starting it");
            match missing {
                Missing::Storage(role) => storage_roles::start(&self.state, &role)
                    .await
                    .map_err(|error| format!("{error:#}")),
                Missing::Endpoint { branch, kind } => {
                    computes::start_again(&self.state, &branch, kind)
                        .await
                        .map_err(|error| error.message)
                }
            }
        };

        match outcome {
            Ok(()) => self.state.problems.clear(ProblemCode::StartFailed, &id),
            Err(reason) => {
                tracing::error!("{id} does not start: {reason}");
                self.state.problems.set(
                    ProblemCode::StartFailed,
                    &id,
                    format!("{id} does not start, and is being retried: {reason}"),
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
