//! An import of files or of a dump, whose work this command does itself.

use std::time::Duration;

use anyhow::bail;
use catalog::{MAIN, branch_name};
use control::imports::Storage;
use control::projects::{ProjectInfo, ProjectState};
use node::processes::api_client::CallError;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use types::TimelineId;
use wire::import::Progress;

use crate::cli::{Session, project_path, storage};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A report that takes longer is given up for the next.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command that has failed waits to hear what has become of its project.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The control plane hears of its progress until it is dropped.
pub struct OwnImport<'a> {
    session: &'a Session,
    project: &'a str,
    /// Tells the project from a later one with its name.
    timeline_id: TimelineId,
    /// The last command that had begun to restore a dump when this one started.
    pub previous_restorer: Option<u32>,
    /// What is reported.
    pub progress: watch::Sender<Progress>,
}

impl<'a> OwnImport<'a> {
    /// Starts the reports. They have a thread, since the command may be waiting for a disk.
    pub fn start(session: &'a Session, project: &'a str, total_bytes: u64) -> anyhow::Result<Self> {
        let path = storage::path(&branch_name::full(project, MAIN))?;
        let Storage { timeline_id, restorer: previous_restorer, .. } =
            session.wait_despite_signal(session.api.get(&path, &[]))?;
        let (progress, latest) = watch::channel(Progress { total_bytes, ..Progress::default() });

        let path = format!("/v1/timelines/{timeline_id}/follower");
        let reporter = Session::new(session.cluster()?.clone())?;
        std::thread::spawn(move || {
            reporter.block_on(async {
                while latest.has_changed().is_ok() {
                    let report = latest.borrow().clone();
                    // The import goes on while the control plane is away.
                    let _ = timeout(REPORT_TIMEOUT, reporter.api.put::<()>(&path, &report)).await;
                    sleep(REPORT_INTERVAL).await;
                }
            })
        });
        Ok(OwnImport { session, project, timeline_id, previous_restorer, progress })
    }

    /// Fails if the project no longer waits for this import, as happens while a command is
    /// suspended. Returns whether the control plane has confirmed that it still does.
    pub fn check_unfinished(&self) -> anyhow::Result<bool> {
        let (api, project) = (&self.session.api, self.project);
        let (path, of_main) =
            (project_path(project)?, storage::path(&branch_name::full(project, MAIN))?);
        let asking = async {
            let Storage { timeline_id, .. } = api.get(&of_main, &[]).await?;
            let ProjectInfo { state, .. } = api.get(&path, &[]).await?;
            Ok::<_, CallError>((state, timeline_id))
        };
        match self.session.block_on(async { timeout(ANSWER_TIMEOUT, asking).await }) {
            Ok(Ok((ProjectState::Importing, id))) if id == self.timeline_id => Ok(true),
            Ok(Ok((ProjectState::Active, _))) => {
                bail!(
                    "a project '{project}' is complete by now, probably by another command. It \
                     stays as it is"
                )
            }
            Ok(Err(error)) if !error.is_not_found() => Ok(false),
            Ok(_) => {
                bail!("the project '{project}' that this command has begun was deleted meanwhile")
            }
            Err(_) => Ok(false),
        }
    }
}
