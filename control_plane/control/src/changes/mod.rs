//! Runs the jobs of the crate `changes`: gives them WAL, views and connections, and streams their
//! answers.
//!
//! # Crash story
//! A job stores nothing. Its views have leases, so they are deleted if this node dies.

pub mod span;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use catalog::addresses::socket_service;
use catalog::branch::Branch;
use catalog::branch_name;
use catalog::roles::{CONTROL_PLANE, EndpointKind};
use changes::{Fetching, History, Job, Moment};
use futures::future::{Either, join_all, select};
use futures::{FutureExt as _, StreamExt as _};
use import::writes::OWN_TRANSACTION;
use node::shared::state::SharedState;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;
use types::{Lsn, TimelineId};
use wire::client::{Row, Stream, connect_unix};
use wire::compute::Task;
use wire::http::{ApiError, ErrorCode};

use crate::branches::{self, history};
use crate::postgres::tasks;

/// The jobs that one project may have at once, and all together. Each has a thread, two views, and
/// some segments of WAL in memory.
const JOBS_OF_PROJECT_MAX: usize = 8;
const JOBS_MAX: usize = 32;
/// Batches of lines that wait for a client.
const BATCHES_MAX: usize = 4;

static PROJECTS: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());
static TURNS: Semaphore = Semaphore::const_new(JOBS_MAX);

/// The turn lasts until this is dropped.
fn take_turn(project: &str) -> Result<impl Send + use<>, ApiError> {
    let mut projects = PROJECTS.lock();
    projects.retain(|_, turns| Arc::strong_count(turns) > 1);
    let new = || Arc::new(Semaphore::new(JOBS_OF_PROJECT_MAX));
    let own: Option<OwnedSemaphorePermit> =
        projects.entry(project.into()).or_insert_with(new).clone().try_acquire_owned().ok();
    own.zip(TURNS.try_acquire().ok()).ok_or_else(|| {
        let message = format!(
            "a project may read commits and rows {JOBS_OF_PROJECT_MAX} times at once, and the \
             cluster {JOBS_MAX} times: wait for another such command, or end it"
        );
        ApiError::unavailable(ErrorCode::Busy, message)
    })
}

/// Begins a `job` in a project, and answers with its lines. It ends when the client leaves.
pub async fn answer(
    state: Arc<SharedState>,
    project: &str,
    job: Job,
    notes: Vec<String>,
) -> Result<Response, ApiError> {
    let turn = take_turn(project)?;
    let (sender, mut lines) = mpsc::channel(BATCHES_MAX);
    let working = wire::task::spawn(async move {
        // The runtime drops this task before it ends, and the thread must not go on using it.
        let (_is_running, has_ended) = oneshot::channel::<()>();
        let runtime = Handle::current();
        let thread = wire::task::spawn_blocking(move || {
            let _turn = turn;
            let running = Running { state, views: RefCell::default() };
            let job = changes::run(job, notes, &running, sender);
            runtime.block_on(select(has_ended, job).map(|first| match first {
                Either::Left(_) => Ok(()),
                Either::Right((outcome, _)) => outcome,
            }))
        });
        thread.await
    });

    let Some(first) = lines.recv().await else {
        let failure = working.await.ok().and_then(Result::ok).and_then(Result::err);
        return Err(failure.unwrap_or_else(|| ApiError::internal("the job has ended unexpectedly")));
    };
    let rest = futures::stream::poll_fn(move |context| lines.poll_recv(context));
    let all = futures::stream::iter([first]).chain(rest).map(Ok::<_, !>);
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(all)).into_response())
}

struct Running {
    state: Arc<SharedState>,
    views: RefCell<Vec<Branch>>,
}

impl Running {
    async fn branch(&self, name: &str) -> Result<Branch, ApiError> {
        Ok(self.state.catalog.get().await?.live_branch(name)?.clone())
    }
}

#[async_trait(?Send)]
impl changes::Cluster for Running {
    fn wal(&self, id: TimelineId, range: Range<Lsn>) -> Fetching {
        let state = self.state.clone();
        let fetching = async move { state.storage.wal(id, range.start, range.end).await };
        let task = AbortOnDropHandle::new(wire::task::spawn(fetching));
        Box::pin(async { task.await.map_err(|error| ApiError::internal(error.to_string()))? })
    }

    async fn history(&self, branch: &str) -> Result<History, ApiError> {
        let branch = self.branch(branch).await?;
        let (_, end) = history::branch_point(&self.state, &branch, None).await?;
        Ok(history::wal_of(&*self.state.catalog.get().await?, &branch, end.lsn))
    }

    async fn flush_wal(&self, branch: &str) -> Result<(), ApiError> {
        // A commit that has written WAL waits for all before it. With this prefix, a refresh does
        // not take it for somebody's work.
        let commit = format!("SELECT pg_logical_emit_message(true, '{OWN_TRANSACTION}', '')");
        let statements = vec!["SET synchronous_commit = on".into(), commit];
        self.administer(branch, None, statements).await.map(drop)
    }

    async fn make_view(&self, moment: &Moment) -> Result<String, ApiError> {
        // Autovacuum would fetch pages that nobody has asked for (hazard H-R14).
        let settings = [("autovacuum".into(), "off".into())].into();
        let Moment { branch, at } = moment;
        let created = tasks::make_view(&self.state, branch, at.as_deref(), settings).await?;
        self.views.borrow_mut().push(created.clone());
        Ok(created.name)
    }

    async fn delete_view(&self, view: &str) {
        // After a failure its lease ends.
        self.views.borrow_mut().retain(|own| own.name != view);
        let _ = branches::delete(&self.state, view, true).await;
    }

    async fn delete_views(&self) {
        let views = self.views.borrow().clone();
        join_all(views.iter().map(|view| self.delete_view(&view.name))).await;
    }

    async fn attend(&self) -> ApiError {
        let state = &self.state;
        // A node that stops waits for its answers.
        let stopping = async {
            while !state.processes.is_stopped(CONTROL_PLANE) && !state.node.view().own().is_stopping
            {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            never = tasks::keep_renewing(state, || self.views.borrow().clone()) => match never {},
            () = stopping => {
                ApiError::unavailable(ErrorCode::ControlUnreachable, "the node is being stopped")
            }
        }
    }

    async fn administer(
        &self,
        view: &str,
        database: Option<&str>,
        statements: Vec<String>,
    ) -> Result<Vec<Row>, ApiError> {
        let task = Task::Sql { database: database.map(Into::into), statements };
        tasks::run(&self.state, &self.branch(view).await?, &task).await
    }

    async fn dump_schema(&self, view: &str, database: &str) -> Result<Vec<Row>, ApiError> {
        let task = Task::DumpSchema { database: database.into() };
        tasks::run(&self.state, &self.branch(view).await?, &task).await
    }

    async fn connect(&self, name: &str) -> Result<Box<dyn Stream>, ApiError> {
        let state = &self.state;
        let kind = EndpointKind::Primary;
        let node_id = tasks::start(state, &self.branch(name).await?, kind).await?;
        let id = kind.process_id(name);
        let connecting = async {
            let gone = || std::io::Error::other("it has stopped again");
            let Some(other) = node_id.filter(|node_id| *node_id != state.node.id()) else {
                let socket = state.processes.find(&id).ok_or_else(gone)?.record.socket();
                return Ok(Box::new(connect_unix(&socket).await?) as Box<dyn Stream>);
            };
            let peer = state.node.roster.get().node(other).and_then(|node| node.peer());
            state.node.relay.call(&peer.ok_or_else(gone)?, &socket_service(&id)).await
        };
        connecting.await.map_err(|error: std::io::Error| {
            let name = branch_name::short(name);
            let message = format!("the endpoint of '{name}' cannot be reached: {error}");
            ApiError::unavailable(ErrorCode::EndpointStartFailed, message)
        })
    }
}
