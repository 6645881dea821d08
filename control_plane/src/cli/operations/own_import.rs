//! The project that an operation has made, and fills with files or a dump.

use std::time::Duration;

use anyhow::bail;
use catalog::{MAIN, branch_name, refresh};
use control::imports::dump::{Restart, Restoring};
use control::imports::{ImportInfo, NewImport, Storage};
use control::projects::{ProjectInfo, ProjectState};
use jiff::Timestamp;
use node::supervisor::workers::WorkerDir;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use wire::import::Progress;

use super::storage;
use super::worker::Worker;
use crate::cli::{Session, project_path, warn};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A report that takes longer is given up for the next.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The project whose name is the operation's subject, once the operation has it.
#[derive(Default, Serialize, Deserialize)]
pub struct OwnImport {
    /// Tells the project from another one with its name.
    project_created_at: Option<Timestamp>,
}

/// The project with the operation's subject as its name, if there is one.
pub fn find_project(worker: &Worker) -> anyhow::Result<Option<ProjectInfo>> {
    let path = project_path(&worker.operation.subject)?;
    worker.session.wait_despite_signal(async {
        match worker.session.api.get(&path, &[]).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    })
}

impl OwnImport {
    /// Makes the project, or takes one whose import from the same source has not ended.
    pub fn begin(&mut self, worker: &Worker, new: &NewImport) -> anyhow::Result<()> {
        let session = &worker.session;
        // Only the answer tells whether the project is this operation's, and may be deleted again.
        session.wait_despite_signal(session.api.post::<ImportInfo>("/v1/imports", new))?;
        self.project_created_at = find_project(worker)?.map(|project| project.created_at);
        Ok(())
    }

    /// Where the project is, if it still exists.
    pub fn state(&self, worker: &Worker) -> anyhow::Result<Option<ProjectState>> {
        let Some(created_at) = self.project_created_at else { return Ok(None) };
        let own = find_project(worker)?.filter(|project| project.created_at == created_at);
        Ok(own.map(|project| project.state))
    }

    /// The storage of the project's `main`, unless the project is complete.
    pub fn unfinished(&self, worker: &Worker) -> anyhow::Result<Option<Storage>> {
        if is_complete(worker, self.state(worker)?)? {
            return Ok(None);
        }
        let path = storage::path(&branch_name::full(&worker.operation.subject, MAIN))?;
        worker.session.wait(worker.session.api.get(&path, &[])).map(Some)
    }

    /// Calls `fill` unless the project is complete. The control plane and the operation's users get
    /// the progress that it sends.
    pub fn fill(
        &self,
        worker: &Worker,
        fill: impl FnOnce(watch::Sender<Progress>, Storage) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Some(storage) = self.unfinished(worker)? else { return Ok(()) };
        fill(start_reports(worker, &storage)?, storage).or_else(|error| match self.state(worker) {
            Ok(state) if is_complete(worker, state)? => Ok(()),
            _ => Err(error),
        })
    }

    /// As [`OwnImport::fill`], for a dump that is restored in the project's own Postgres.
    pub fn fill_by_sql(
        &self,
        worker: &Worker,
        fill: impl FnOnce(watch::Sender<Progress>, Storage) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if let Some(storage) = self.unfinished(worker)?.filter(|storage| storage.is_followed) {
            restart_dump(worker, &storage, None)?;
        }
        self.fill(worker, fill)
    }

    /// Says what to do with a project that stays unfinished.
    pub fn tell_if_unfinished(&self, worker: &Worker, repetition: &str) -> anyhow::Result<()> {
        if !refresh::is_import(&worker.operation.id)
            && self.state(worker)? == Some(ProjectState::Importing)
        {
            warn(format_args!(
                "the import has not ended. The same command {repetition}, and 'varve project \
                 delete {} --now' gives it up",
                worker.operation.subject
            ));
        }
        Ok(())
    }
}

fn is_complete(worker: &Worker, state: Option<ProjectState>) -> anyhow::Result<bool> {
    match state {
        Some(ProjectState::Importing) => Ok(false),
        Some(ProjectState::Active) => Ok(true),
        _ => bail!("the project '{}' was deleted meanwhile", worker.operation.subject),
    }
}

/// Gives the `main` of a dump's project an empty timeline in place of `storage`: for files that
/// have `database`, or else for SQL. Returns the number of this worker as its restorer.
pub fn restart_dump(
    worker: &Worker,
    storage: &Storage,
    database: Option<&str>,
) -> anyhow::Result<u32> {
    let restorer = rand::random();
    let restoring = Restoring { restorer, previous: storage.restorer };
    let restart = Restart { restoring, database: database.map(String::from) };
    let path = format!("{}/import/restart", project_path(&worker.operation.subject)?);
    worker.session.wait(worker.session.api.post(&path, &restart)).map(|()| restorer)
}

/// The reports have a thread, since the step may be waiting for a disk.
fn start_reports(worker: &Worker, storage: &Storage) -> anyhow::Result<watch::Sender<Progress>> {
    let (progress, latest) = watch::channel(Progress::default());
    let path = format!("/v1/timelines/{}/follower", storage.timeline_id);
    let reporter = Session::new(worker.session.cluster()?.clone())?;
    let dir = WorkerDir::of(&reporter.cluster()?.dir, &worker.operation.id);
    std::thread::spawn(move || {
        reporter.block_on(async {
            while latest.has_changed().is_ok() {
                let report = latest.borrow().clone();
                dir.note_progress(report.copied_bytes, report.total_bytes);
                // The import goes on while the control plane is away.
                let _ = timeout(REPORT_TIMEOUT, reporter.api.put::<()>(&path, &report)).await;
                sleep(REPORT_INTERVAL).await;
            }
        })
    });
    Ok(progress)
}
