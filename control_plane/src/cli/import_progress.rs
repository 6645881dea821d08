//! Tells how far an import is: people, and the control plane if this command does the work.

use std::io::IsTerminal as _;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use catalog::{MAIN, branch_name};
use control::imports::{ImportInfo, ImportState};
use indicatif::{BinaryBytes, ProgressBar, ProgressStyle};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use wire::import::Progress;

use crate::cli::{Session, project_path, storage, warn};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the control plane may be away. The import goes on meanwhile.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a follower may take to start and to reach its source.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the progress is told where there is no terminal for a bar.
const LINE_INTERVAL: Duration = Duration::from_secs(30);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A report that takes longer is given up for the next.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// A control plane that has just started has heard from each running command after this time.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

fn progress_bar() -> anyhow::Result<ProgressBar> {
    let bar =
        if std::io::stderr().is_terminal() { ProgressBar::new(0) } else { ProgressBar::hidden() };
    let template = "{bar:40} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
    Ok(bar.with_style(ProgressStyle::with_template(template)?))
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
pub async fn show_during<T>(
    progress: &watch::Sender<Progress>,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let (bar, mut work) = (progress_bar()?, pin!(work));
    let (mut line_at, mut has_told_resumed) = (Instant::now() + LINE_INTERVAL / 10, false);
    loop {
        let outcome = timeout(POLL_INTERVAL, &mut work).await;
        let Progress { copied_bytes, total_bytes, is_resumed, .. } = *progress.borrow();
        if is_resumed && !std::mem::replace(&mut has_told_resumed, true) {
            bar.suspend(|| warn("resuming: what an earlier run has stored is not sent again"));
        }
        if let Ok(outcome) = outcome {
            bar.finish_and_clear();
            return outcome;
        }

        bar.set_length(total_bytes);
        bar.set_position(copied_bytes);
        if bar.is_hidden() && Instant::now() > line_at {
            let [done, all] = [copied_bytes, total_bytes].map(BinaryBytes);
            warn(format_args!("{done} of {all} are copied"));
            line_at = Instant::now() + LINE_INTERVAL;
        }
    }
}

/// Whether a command has to do the work, and none reports.
pub fn is_stopped(info: &ImportInfo) -> bool {
    info.source.is_none() && info.progress.as_ref().is_none_or(|own| own.trouble.is_some())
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
    let (path, bar) = (format!("{}/import", project_path(project)?), progress_bar()?);
    let mut info: ImportInfo = session.wait(session.api.get(&path, &[]))?;
    let (began_at, mut told) = (Instant::now(), None);
    let (mut answered_at, mut line_at) = (began_at, began_at + LINE_INTERVAL / 10);
    let (mut asked_at, mut running_at) = (began_at, began_at);
    while !no_wait && !is_settled(&info, began_at.elapsed()) {
        let mut progress = info.progress.clone().unwrap_or_default();
        if is_stopped(&info) {
            ensure!(running_at.elapsed() < FIRST_REPORT_TIMEOUT, "{}", in_words(&info));
            progress.trouble = None;
        } else {
            running_at = Instant::now();
        }
        if progress.is_resumed && progress.trouble.is_none() && told.take().is_some() {
            bar.suspend(|| warn(in_words(&info)));
        }
        if let Some(trouble) = progress.trouble.filter(|trouble| told.as_ref() != Some(trouble)) {
            bar.suspend(|| {
                warn(format_args!("{trouble}. Varve keeps trying, also without this command"))
            });
            told = Some(trouble);
        }

        bar.set_length(progress.total_bytes);
        bar.set_position(progress.copied_bytes);
        let says_nothing = bar.is_hidden() || progress.copied_bytes >= progress.total_bytes;
        if says_nothing && !is_stopped(&info) && Instant::now() > line_at {
            bar.suspend(|| warn(in_words(&info)));
            line_at = Instant::now() + LINE_INTERVAL;
        }

        std::thread::sleep(POLL_INTERVAL.saturating_sub(asked_at.elapsed()));
        asked_at = Instant::now();
        match session.block_on(session.api.get(&path, &[("wait", true.to_string())])) {
            Ok(now) => (info, answered_at) = (now, Instant::now()),
            Err(error) if error.is_not_found() || answered_at.elapsed() > RETURN_TIMEOUT => {
                bail!(error)
            }
            Err(_) => {}
        }
    }
    bar.finish_and_clear();
    let advice = match info.consistent_lsn {
        Some(_) => "Its branches stay, and 'varve status' says what to do".into(),
        None => format!("'varve project delete {project} --now' removes it"),
    };
    ensure!(info.state != ImportState::Failed, "{} {advice}", in_words(&info));
    Ok(info)
}

/// Where an import is, in one sentence.
pub fn in_words(info: &ImportInfo) -> String {
    let ImportInfo { project, state, source, progress, .. } = info;
    let is_by_command = source.is_none();
    let (source, progress) =
        (source.as_deref().unwrap_or("its files"), progress.clone().unwrap_or_default());
    let has_reported = Progress { trouble: None, ..progress.clone() } != Progress::default();
    let trouble = progress.trouble.map(|trouble| format!(": {trouble}")).unwrap_or_default();
    let [done, all] = [progress.copied_bytes, progress.total_bytes].map(BinaryBytes);
    match state {
        ImportState::Copying if is_stopped(info) => {
            format!("Project '{project}' is not complete{trouble}.")
        }
        ImportState::Copying if is_by_command => {
            let work = match progress.total_bytes {
                0 => "restores a dump".into(),
                total if progress.copied_bytes < total => format!("has copied {done} of {all}"),
                _ => "has sent all files".into(),
            };
            format!("Project '{project}' is being filled by a running command, which {work}.")
        }
        ImportState::Copying if progress.total_bytes == 0 => {
            format!("Project '{project}' waits for the base backup of {source}{trouble}.")
        }
        ImportState::Copying if progress.copied_bytes >= progress.total_bytes.max(1) => {
            let left = BinaryBytes(progress.lag_bytes);
            format!(
                "Project '{project}' has received all files. It is ready once they are in the \
                 object store, and {left} of WAL is applied{trouble}."
            )
        }
        ImportState::Copying => match progress.is_resumed {
            true => format!(
                "Project '{project}' keeps what it had, and has read {done} of {all} of \
                     another backup from {source}{trouble}."
            ),
            false => {
                format!("Project '{project}' has copied {done} of {all} from {source}{trouble}.")
            }
        },
        ImportState::Following if !has_reported => {
            format!(
                "Project '{project}' is to follow {source}, and its follower has not \
                 reported{trouble}."
            )
        }
        ImportState::Following => {
            let seconds = progress.lag_millis as f64 / 1000.0;
            format!("Project '{project}' follows {source}, {seconds:.1} s behind{trouble}.")
        }
        ImportState::Failed => {
            format!("Project '{project}' no longer gets anything from {source}{trouble}.")
        }
        ImportState::Done => format!("Project '{project}' is imported."),
    }
}
