//! Waits for an import, and shows how far it is.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use control::imports::{ImportInfo, ImportState};
use node::processes::api_client::CallError;
use reqwest::StatusCode;
use tokio::time::sleep;
use wire::import::Progress;

use crate::cli::import_state::{in_words, is_stopped};
use crate::cli::progress::Display;
use crate::cli::{Session, project_path, waiting};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the control plane may be away. The import goes on meanwhile.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a follower may take to start and to reach its source.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(30);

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
    let path = format!("{}/import", project_path(project)?);
    let display = Display::new()?;
    let mut info: ImportInfo = session.wait(session.api.get(&path, &[]))?;
    if !no_wait {
        let settling = await_settled(session, &path, info, &display);
        info = session.block_on(waiting::with_reports(
            &session.api,
            |line| display.say(line),
            settling,
        ))?;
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
    let began_at = Instant::now();
    let mut told = None;
    let mut asked_at = began_at;
    let mut answered_at = began_at;
    while !is_settled(&info, began_at.elapsed()) {
        let progress = info.progress.clone().unwrap_or_default();
        let words = in_words(&info);
        ensure!(!is_stopped(&info), words);
        display.update(progress.copied_bytes, progress.total_bytes, &words);
        // Only a backup that has begun shows that the trouble is over.
        let copies_again = progress.is_resumed && progress.total_bytes > 0;
        if copies_again && progress.trouble.is_none() && told.take().is_some() {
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
