//! Carries out the plan, for as long as this node is in control.
//!
//! The executor decides nothing. It asks for a plan whenever the view changes, starts the actions
//! that are not under way yet, and repeats those that fail. Losing control in the middle of an
//! action has the same effect as a crash there.

mod observer;
mod perform;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use node::shared::state::SharedState;
use planner::actions::{Action, CatalogChange, Planned, Step, StorageWork};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use types::HasCause as _;
use wire::http::ApiError;
use wire::problems::ProblemCode;
use wire::request_id::RequestId;

use crate::branches::snapshots;
use crate::imports::comparison;
use crate::startup::up;
use crate::{backups, usage};

/// The poll interval while nothing changes: plans also depend on time.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after an action's first failure. It doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);
/// An action that is still planned after it has succeeded is repeated after this time.
const REPEAT_DELAY: Duration = Duration::from_millis(200);

/// Kinds of actions of which only so many run at the same time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Limit {
    /// A recovery that a client waits for must find the processors free.
    Recoveries = 3,
    BranchSteps = 16,
}

fn limit_of(action: &Action) -> Option<Limit> {
    match action {
        Action::Storage(StorageWork::Branch(_, Step::Recover)) => Some(Limit::Recoveries),
        Action::Storage(StorageWork::Branch(..) | StorageWork::ElectLeader(_)) => {
            Some(Limit::BranchSteps)
        }
        _ => None,
    }
}

/// An action that has been started, and is either still under way or still planned.
struct Attempt {
    planned: Planned,
    /// When it may be started again; absent while it is under way.
    due_at: Option<Instant>,
    retry_delay: Duration,
}

struct Executor {
    state: Arc<SharedState>,
    attempts: Vec<Attempt>,
    tasks: JoinSet<(Vec<Planned>, Result<(), ApiError>)>,
}

/// Does the work of the whole cluster whenever this node is in control. Returns only if that work
/// has panicked.
pub async fn run(state: Arc<SharedState>) {
    let node = &state.node;
    loop {
        node.until(|view| view.is_in_control().then_some(())).await;
        tracing::info!("this node is in control");
        up::protect_objects(&state);

        let mut executor =
            Executor { state: state.clone(), attempts: vec![], tasks: JoinSet::new() };
        tokio::select! {
            () = node.until(|view| (!view.is_in_control()).then_some(())) => {}
            () = observer::run(&state) => unreachable!("observing never ends"),
            () = Box::pin(comparison::run(&state)) => unreachable!("comparing never ends"),
            () = Box::pin(backups::job::run(&state)) => unreachable!("backups never end"),
            () = Box::pin(snapshots::run(&state)) => unreachable!("schedules never end"),
            error = executor.follow_plan() => {
                // Actions are cancelled only when the process ends.
                if error.is_panic() {
                    tracing::error!("an action has failed: {error}");
                }
                return;
            }
        }

        tracing::info!("this node is not in control any more");
        executor.tasks.shutdown().await;
        usage::save_last(&state).await;
        observer::forget(&state);
        backups::job::forget(&state);
        for problem in state.problems.list() {
            if let Some(code) =
                ProblemCode::parse(&problem.code).filter(|code| CONTROLLERS_PROBLEMS.contains(code))
            {
                state.problems.clear(code, &problem.subject);
            }
        }
    }
}

/// The problems that only the node in control can know to be over.
const CONTROLLERS_PROBLEMS: [ProblemCode; 8] = [
    ProblemCode::MoveFailed,
    ProblemCode::QuorumUnfinished,
    ProblemCode::BranchExpired,
    ProblemCode::BranchIncomplete,
    ProblemCode::Deletion,
    ProblemCode::GarbageCollection,
    ProblemCode::HistoryPending,
    ProblemCode::SourceDiffers,
];

impl Executor {
    async fn follow_plan(&mut self) -> tokio::task::JoinError {
        let mut changes = self.state.node.subscribe();
        loop {
            changes.mark_unchanged();
            let actions = self.state.node.plan().actions;
            self.forget_all_but(&actions);
            self.start(actions);

            tokio::select! {
                Some(ended) = self.tasks.join_next() => match ended {
                    Ok((actions, outcome)) => {
                        actions.iter().for_each(|planned| self.note(planned, &outcome));
                    }
                    Err(error) => return error,
                },
                _ = changes.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Forgets the attempts that have ended and are not planned any more, with their problems.
    fn forget_all_but(&mut self, actions: &[Planned]) {
        let is_over = |attempt: &mut Attempt| {
            attempt.due_at.is_some()
                && actions.iter().all(|planned| planned.action != attempt.planned.action)
        };
        for Attempt { planned, .. } in self.attempts.extract_if(.., is_over) {
            self.state.problems.clear(perform::problem_code(&planned.action), &planned.subject);
            if planned.action == Action::Storage(StorageWork::SetRetention) {
                let pending = self.state.problems.list().into_iter();
                let subjects: BTreeSet<String> = pending.map(|problem| problem.subject).collect();
                subjects
                    .iter()
                    .for_each(|name| self.state.problems.clear(ProblemCode::HistoryPending, name));
            }
        }
    }

    /// Starts those of `actions` that are due. All changes of the catalog share one put (hazard
    /// H-V8), and wait for the one before it.
    fn start(&mut self, mut actions: Vec<Planned>) {
        // Actions that keep failing must not take the turns of all others.
        actions.sort_by_cached_key(|planned| {
            self.attempts.iter().find(|attempt| attempt.planned.action == planned.action)?.due_at
        });
        let is_putting = self.count_running(|action| matches!(action, Action::Catalog(_))) > 0;

        let mut batch: Vec<(Planned, CatalogChange)> = Vec::new();
        for planned in actions {
            let has_room = match &planned.action {
                Action::Catalog(_) => !is_putting,
                action => limit_of(action).is_none_or(|limit| {
                    self.count_running(|other| limit_of(other) == Some(limit)) < limit as usize
                }),
            };
            if !has_room || !self.begin(&planned) {
                continue;
            }

            let state = self.state.clone();
            match planned.action.clone() {
                Action::Catalog(change) => batch.push((planned, change)),
                Action::Roster(change) => {
                    self.spawn(vec![planned], async move {
                        perform::change_roster(&state, &change).await
                    });
                }
                Action::Storage(work) => {
                    self.spawn(vec![planned], async move { perform::work(&state, work).await })
                }
            }
        }

        if !batch.is_empty() {
            let (state, (actions, changes)): (_, (Vec<_>, Vec<_>)) =
                (self.state.clone(), batch.into_iter().unzip());
            self.spawn(actions, async move { perform::change_catalog(&state, &changes).await });
        }
    }

    fn count_running(&self, is_counted: impl Fn(&Action) -> bool) -> usize {
        let running = self.attempts.iter().filter(|attempt| attempt.due_at.is_none());
        running.filter(|attempt| is_counted(&attempt.planned.action)).count()
    }

    /// Marks an action as under way, unless it is that already, or waits for its next attempt.
    fn begin(&mut self, planned: &Planned) -> bool {
        match self.attempts.iter_mut().find(|attempt| attempt.planned.action == planned.action) {
            Some(attempt) => attempt.due_at.take_if(|due_at| *due_at <= Instant::now()).is_some(),
            None => {
                tracing::info!("{}: {}", planned.what, planned.why);
                self.attempts.push(Attempt {
                    planned: planned.clone(),
                    due_at: None,
                    retry_delay: RETRY_DELAY_MIN,
                });
                true
            }
        }
    }

    fn spawn(
        &mut self,
        actions: Vec<Planned>,
        work: impl Future<Output = Result<(), ApiError>> + Send + 'static,
    ) {
        let state = self.state.clone();
        self.tasks.spawn(async move {
            let outcome = RequestId::random().scope(Box::pin(work)).await;
            // The next plan must see what this action has changed.
            state.update_view().await;
            (actions, outcome)
        });
    }

    /// Notes how an action has ended. A failure is a problem until the action succeeds, or is no
    /// longer planned.
    fn note(&mut self, planned: &Planned, outcome: &Result<(), ApiError>) {
        let Some(attempt) =
            self.attempts.iter_mut().find(|attempt| attempt.planned.action == planned.action)
        else {
            return;
        };
        let code = perform::problem_code(&planned.action);
        let Err(error) = outcome else {
            attempt.due_at = Some(Instant::now() + REPEAT_DELAY);
            return self.state.problems.clear(code, &planned.subject);
        };

        attempt.due_at = Some(Instant::now() + attempt.retry_delay);
        attempt.retry_delay = (2 * attempt.retry_delay).min(RETRY_DELAY_MAX);
        if !perform::names_its_failures(&planned.action) {
            let message = format!("Varve cannot {} yet, and keeps retrying: {error}", planned.what);
            if self.state.problems.set(code, &planned.subject, error.explain(message.clone())) {
                tracing::warn!("{message}");
            }
        }
    }
}
