//! Waits for an import, and shows how far it is.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use control::imports::{ImportInfo, ImportState};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use node::processes::api_client::CallError;
use reqwest::StatusCode;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use wire::import::Progress;

use crate::cli::import_state::{in_words, is_stopped, work_in_words};
use crate::cli::{Session, interrupt, project_path, waiting, warn};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the control plane may be away. The import goes on meanwhile.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a follower may take to start and to reach its source.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the progress is told while there is no bar.
const LINE_INTERVAL: Duration = Duration::from_secs(30);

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
                // What was copied before does not count for the rate.
                bar.update(|state| state.set_pos(progress.copied_bytes));
                bar.reset_eta();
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
            // While it is being deleted for good, the answer would still offer its recovery.
            Err(CallError::Refused { status: status @ StatusCode::NOT_FOUND, mut body }) => {
                body.message = format!("the project '{}' was deleted meanwhile", info.project);
                bail!(CallError::Refused { status, body })
            }
            Err(error) if answered_at.elapsed() > RETURN_TIMEOUT => {
                bail!(error)
            }
            Err(_) => {}
        }
    }
    Ok(info)
}
