//! Tells how far an import is: people, and the control plane if this command does the work.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use catalog::{MAIN, branch_name};
use control::imports::{ImportInfo, ImportState};
use control::projects::{ProjectInfo, ProjectState};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use wire::import::Progress;

use crate::cli::import_state::{in_words, is_stopped, work_in_words};
use crate::cli::{Session, interrupt, project_path, storage, waiting, warn};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the control plane may be away. The import goes on meanwhile.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a follower may take to start and to reach its source.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the progress is told while there is no bar.
const LINE_INTERVAL: Duration = Duration::from_secs(30);
/// How long a command that has failed waits to hear what has become of its project.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A report that takes longer is given up for the next.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// A bar while bytes are copied and there is a terminal, and otherwise a line now and then.
struct Display {
    bar: ProgressBar,
    line_at: Cell<Instant>,
}

impl Display {
    fn new() -> anyhow::Result<Display> {
        let template = "{wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
        Ok(Display {
            bar: ProgressBar::hidden().with_style(ProgressStyle::with_template(template)?),
            line_at: Cell::new(Instant::now() + LINE_INTERVAL / 10),
        })
    }

    fn say(&self, line: &str) {
        self.bar.suspend(|| warn(line));
    }

    fn update(&self, progress: &Progress, line: &str) {
        let (bar, now) = (&self.bar, Instant::now());
        if progress.copied_bytes < progress.total_bytes {
            if bar.is_hidden() {
                bar.reset();
                bar.set_draw_target(ProgressDrawTarget::stderr());
            }
            bar.set_length(progress.total_bytes);
            bar.set_position(progress.copied_bytes);
        } else {
            bar.finish_and_clear();
            bar.set_draw_target(ProgressDrawTarget::hidden());
        }

        if !bar.is_hidden() {
            self.line_at.set(now + LINE_INTERVAL / 10);
        } else if now > self.line_at.get() {
            warn(line);
            self.line_at.set(now + LINE_INTERVAL);
        }
    }

    /// Waits for `work`, and names the cluster's problems if that takes long.
    fn wait<T>(&self, session: &Session, work: impl Future<Output = T>) -> anyhow::Result<T> {
        let work = waiting::with_reports(&session.api, |line| self.say(line), work);
        let outcome = session.block_on(interrupt::wait(work));
        self.bar.finish_and_clear();
        outcome
    }
}

/// Reports the returned progress to the control plane until it is dropped. A thread does that,
/// since the command itself may be waiting for a disk or for `pg_dump`.
pub fn start_reports(
    session: &Session,
    project: &str,
    total_bytes: u64,
) -> anyhow::Result<watch::Sender<Progress>> {
    let id = storage::find(session, &branch_name::full(project, MAIN))?.timeline_id;
    let path = format!("/v1/timelines/{id}/follower");
    let (sender, progress) = watch::channel(Progress { total_bytes, ..Progress::default() });
    let session = Session::new(session.cluster()?.clone())?;
    std::thread::spawn(move || {
        session.block_on(async {
            while progress.has_changed().is_ok() {
                let report = progress.borrow().clone();
                // The import goes on while the control plane is away.
                let _ = timeout(REPORT_TIMEOUT, session.api.put::<()>(&path, &report)).await;
                sleep(REPORT_INTERVAL).await;
            }
        })
    });
    Ok(sender)
}

/// Shows the `progress` of this command's own `work` until that has ended.
pub fn show_during(
    session: &Session,
    progress: &watch::Sender<Progress>,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let (display, mut work, mut has_told_resumed) = (Display::new()?, pin!(work), false);
    display.wait(session, async {
        loop {
            let outcome = timeout(POLL_INTERVAL, &mut work).await;
            let progress = progress.borrow().clone();
            if progress.is_resumed && !std::mem::replace(&mut has_told_resumed, true) {
                display.say("resuming: what an earlier run has stored is not sent again");
            }
            if let Ok(outcome) = outcome {
                return outcome;
            }
            display.update(&progress, &format!("the import {}", work_in_words(&progress)));
        }
    })?
}

/// Whether the copy has ended, and a follower has found out if it can go on.
fn is_settled(info: &ImportInfo, waited: Duration) -> bool {
    let knows = |progress: &Progress| progress.is_streaming || progress.trouble.is_some();
    match info.state {
        ImportState::Copying => false,
        ImportState::Following => {
            info.progress.as_ref().is_some_and(knows) || waited > FOLLOWER_TIMEOUT
        }
        ImportState::Done | ImportState::Failed => true,
    }
}

/// Shows the progress of a project's copy until that has ended.
pub fn await_copy(session: &Session, project: &str, no_wait: bool) -> anyhow::Result<ImportInfo> {
    let (path, display) = (format!("{}/import", project_path(project)?), Display::new()?);
    let mut info: ImportInfo = session.wait(session.api.get(&path, &[]))?;
    if !no_wait {
        info = display.wait(session, await_settled(session, &path, info, &display))??;
    }
    let advice = match info.consistent_lsn {
        Some(_) => "Its branches stay, and 'varve status' says what to do".into(),
        None => format!("'varve project delete {project} --now' removes it"),
    };
    ensure!(info.state != ImportState::Failed, "{} {advice}", in_words(&info));
    Ok(info)
}

async fn await_settled(
    session: &Session,
    path: &str,
    mut info: ImportInfo,
    display: &Display,
) -> anyhow::Result<ImportInfo> {
    let (began_at, mut told) = (Instant::now(), None);
    let (mut asked_at, mut answered_at) = (began_at, began_at);
    while !is_settled(&info, began_at.elapsed()) {
        let (progress, words) = (info.progress.clone().unwrap_or_default(), in_words(&info));
        ensure!(!is_stopped(&info), words);
        display.update(&progress, &words);
        if progress.is_resumed && progress.trouble.is_none() && told.take().is_some() {
            display.say(&words);
        }
        if let Some(trouble) = progress.trouble.filter(|trouble| told.as_ref() != Some(trouble)) {
            display.say(&format!("{trouble}. Varve keeps trying, also without this command"));
            told = Some(trouble);
        }

        sleep(POLL_INTERVAL.saturating_sub(asked_at.elapsed())).await;
        asked_at = Instant::now();
        match session.api.get(path, &[("wait", true.to_string())]).await {
            Ok(now) => (info, answered_at) = (now, Instant::now()),
            Err(error) if error.is_not_found() || answered_at.elapsed() > RETURN_TIMEOUT => {
                bail!(error)
            }
            Err(_) => {}
        }
    }
    Ok(info)
}

/// For a command that may have been suspended: fails if `project` no longer waits for its import.
/// Returns whether the control plane has confirmed that it does.
pub fn check_unfinished(session: &Session, project: &str) -> anyhow::Result<bool> {
    let path = project_path(project)?;
    let asking = async { timeout(ANSWER_TIMEOUT, session.api.get(&path, &[])).await };
    let state = match session.block_on(asking) {
        Ok(Ok(ProjectInfo { state, .. })) => state,
        Ok(Err(error)) if error.is_not_found() => ProjectState::Deleted,
        _ => return Ok(false),
    };
    match state {
        ProjectState::Importing => Ok(true),
        ProjectState::Deleted | ProjectState::Purging => {
            bail!("the project '{project}' was deleted meanwhile")
        }
        ProjectState::Unused | ProjectState::Active => {
            bail!("the project '{project}' is complete by now, and stays as it is")
        }
    }
}
