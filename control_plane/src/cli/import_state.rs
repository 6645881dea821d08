//! Puts the state of an import into words.

use control::imports::{ImportInfo, ImportState};
use indicatif::BinaryBytes;
use wire::import::Progress;

/// What an operation does that imports files or a dump.
fn work_in_words(&Progress { copied_bytes, total_bytes, .. }: &Progress) -> String {
    match total_bytes {
        0 => "restores a dump".into(),
        _ if copied_bytes < total_bytes => {
            format!("has copied {} of {}", BinaryBytes(copied_bytes), BinaryBytes(total_bytes))
        }
        _ => "has sent all files, and waits until they are stored and their WAL is applied".into(),
    }
}

/// Whether an operation has to do the work, and none reports.
pub fn is_stopped(info: &ImportInfo) -> bool {
    info.source.is_none() && info.progress.as_ref().is_some_and(|own| own.trouble.is_some())
}

/// Where an import is, in one sentence.
pub fn in_words(info: &ImportInfo) -> String {
    let ImportInfo { project, state, source, progress, .. } = info;
    let is_by_command = source.is_none();
    let source = source.as_deref().unwrap_or("its files");
    let progress = progress.clone().unwrap_or_default();
    let has_reported = Progress { trouble: None, ..progress.clone() } != Progress::default();
    let trouble =
        progress.trouble.as_ref().map(|trouble| format!(": {trouble}")).unwrap_or_default();
    let [done, all] = [progress.copied_bytes, progress.total_bytes].map(BinaryBytes);
    match state {
        ImportState::Copying if is_stopped(info) => {
            format!("Project '{project}' is not complete{trouble}.")
        }
        ImportState::Copying if is_by_command && info.progress.is_none() => format!(
            "Project '{project}' is not complete. 'varve operation list' shows whether it is \
             being filled."
        ),
        ImportState::Copying if is_by_command => {
            let work = work_in_words(&progress);
            format!("Project '{project}' is being filled by an operation, which {work}.")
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
