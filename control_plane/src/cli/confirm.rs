//! Asks a person at a terminal before a command deletes data (hazard H-N67).

use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};

use anyhow::bail;

use crate::cli::{Options, duration};

/// A terminal's line is no longer than this.
const ANSWER_BYTES_MAX: u64 = 4096;

/// Shows what `loss` returns, and fails unless the answer is yes. `loss` returns `None` if nothing
/// would be lost.
///
/// `loss` is called only in an interactive session, so scripts never depend on what it looks up.
pub fn ask(
    options: &Options,
    loss: impl FnOnce() -> anyhow::Result<Option<String>>,
) -> anyhow::Result<()> {
    if options.yes || !is_interactive() {
        return Ok(());
    }
    let Some(loss) = loss()? else { return Ok(()) };

    write!(std::io::stderr(), "{loss}\nGo on? [y/N] ")?;
    let mut answer = Vec::new();
    std::io::stdin().lock().take(ANSWER_BYTES_MAX).read_until(b'\n', &mut answer)?;

    if !matches!(answer.trim_ascii().to_ascii_lowercase().as_slice(), b"y" | b"yes") {
        bail!("nothing was changed");
    }
    Ok(())
}

/// Whether a user would see a question, and could answer it. The kernel stops a job in the
/// background that reads from its terminal.
fn is_interactive() -> bool {
    // SAFETY: two system calls without preconditions.
    let (foreground, own) = unsafe { (libc::tcgetpgrp(libc::STDIN_FILENO), libc::getpgrp()) };
    let is_in_background = foreground > 0 && foreground != own;

    std::io::stdin().is_terminal() && std::io::stderr().is_terminal() && !is_in_background
}

/// What is lost when the retention period of `whom` changes from `old` to `new` seconds.
pub fn shorter_history(whom: &str, old: u64, new: u64) -> Option<String> {
    if new >= old {
        return None;
    }
    let old = duration::in_words(old);
    let new = duration::in_words(new);
    Some(format!(
        "This shortens the history of {whom} from {old} to {new}. Older moments are deleted for \
         good: they cannot be read or restored."
    ))
}

/// What is lost when the cluster's retention period changes.
pub fn shorter_project_history(project: &str, old: u64, new: u64) -> Option<String> {
    let branches =
        format!("all branches of the project '{project}' without a retention period of their own");
    shorter_history(&branches, old, new)
}
