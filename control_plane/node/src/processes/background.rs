//! Starts this program as a role in the background, and reads the log that the role writes.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use catalog::roles::Role;

use crate::processes::role_log;

/// How much of a log's end is read for [`log_tail`], and how many lines of that are shown.
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 8;
/// The variable that asks a role to [`leave_session`].
const LEAVES_SESSION: &str = "VARVE_LEAVES_SESSION";

/// `varve ARGUMENTS...` in the background: with its own session, without a terminal, its
/// output appended to `log`. It goes on when this process ends.
pub fn command(arguments: &[&str], log: &Path) -> anyhow::Result<Command> {
    // Not by its path: the file there may have been replaced since, and a cluster's roles should be
    // of one version.
    let mut command = Command::new("/proc/self/exe");
    let log_file = open_log(log)?;
    let _ = std::fs::remove_file(error_file(log));
    // Without this, messages may also quote an earlier process.
    let _ = std::fs::write(start_file(log), log_file.metadata()?.len().to_string());
    command.arg0("varve").args(arguments).current_dir("/");
    command.stdin(Stdio::null()).stdout(log_file.try_clone()?).stderr(log_file);

    // The role does that itself. To do it here, this process would have to fork, which takes time
    // in proportion to its memory.
    command.env(LEAVES_SESSION, "1");
    Ok(command)
}

/// The [`command`] that runs a role.
pub fn role_command(role: Role, arguments: &[&str], log: &Path) -> anyhow::Result<Command> {
    let mut command = command(&[&["role", role.name()], arguments].concat(), log)?;
    if matches!(role, Role::Compute | Role::Proxy) {
        hide_store_keys(&mut command);
    }
    Ok(command)
}

/// For a process that needs no object store. SQL can start programs that could read the keys from
/// the environment, and a proxy reads what strangers send.
pub fn hide_store_keys(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let is_start = |prefix: &&str| name.as_encoded_bytes().starts_with(prefix.as_bytes());
        if bucket::VARIABLE_PREFIXES.iter().any(is_start) {
            command.env_remove(name);
        }
    }
}

/// Gives this process a session of its own, if [`command`] has started it.
pub fn leave_session() {
    if std::env::var_os(LEAVES_SESSION).is_some() {
        // This fails only for the leader of a process group, which was started by other means.
        let _ = rustix::process::setsid();
    }
}

/// Starts [`role_command`]. While this process lives, its runtime collects the child's exit status.
pub fn spawn_role(
    role: Role,
    arguments: &[&str],
    log: &Path,
) -> anyhow::Result<tokio::process::Child> {
    tokio::process::Command::from(role_command(role, arguments, log)?)
        .spawn()
        .context("cannot start a process")
}

fn open_log(log: &Path) -> anyhow::Result<File> {
    if std::fs::metadata(log).is_ok_and(|metadata| metadata.len() > role_log::BYTES_MAX) {
        std::fs::rename(log, log.with_extension("old"))
            .with_context(|| format!("cannot move {} away", log.display()))?;
    }

    let file = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(log)
        .with_context(|| format!("cannot write {}", log.display()))?;

    // The log may quote statements with passwords, and other users can pass through an endpoint's
    // directory. An existing log is closed to them too, but a link to /dev/null is left as it is.
    if file.metadata()?.is_file() {
        file.set_permissions(std::fs::Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

/// Why a role did not start: its error or the end of its log, with advice if its port is taken.
pub fn start_failure(log: &Path) -> String {
    let tail = std::fs::read_to_string(error_file(log)).unwrap_or_else(|_| log_tail(log));
    if tail.lines().next_back().is_some_and(|line| line.contains("Address already in use")) {
        return format!(
            "{tail}\nAnother program has that port: end it, or change the port in cluster.toml \
             (of a safekeeper in safekeepers.toml). If that program is a copy of this cluster, \
             stop it, and start this one first"
        );
    }
    tail
}

/// Has the position in `log` at which the last process began to write.
fn start_file(log: &Path) -> PathBuf {
    log.with_extension("start")
}

/// Has the error with which the last process that wrote `log` has ended.
fn error_file(log: &Path) -> PathBuf {
    log.with_extension("error")
}

/// Records why this role ends. If that fails, its node quotes the log instead.
pub fn record_error(log: &Path, error: &anyhow::Error) {
    let _ = wire::durable_file::write(&error_file(log), format!("{error:#}").as_bytes());
}

/// The first line of that error, if there is one.
pub fn last_error(log: &Path) -> Option<String> {
    Some(std::fs::read_to_string(error_file(log)).ok()?.lines().next()?.into())
}

/// Why a role has exited, in the first line, and then the last lines of its log.
pub fn exit_reason(log: &Path) -> String {
    let tail = log_tail(log);
    let Ok(reason) = std::fs::read_to_string(error_file(log)) else {
        return format!("its log ends with:\n{tail}");
    };
    let repeats_it = |line: &str| reason.lines().any(|own| !own.is_empty() && line.ends_with(own));
    let earlier = Vec::from_iter(tail.lines().filter(|line| !repeats_it(line)));
    format!("{reason}\nBefore that, its log has:\n{}", earlier.join("\n"))
}

/// The last lines of a log, for an error message. Read errors are ignored, since the message is
/// useful without these lines.
pub fn log_tail(log: &Path) -> String {
    let mut end = Vec::new();
    if let Ok(mut file) = File::open(log) {
        let len = file.metadata().map_or(0, |metadata| metadata.len());
        let own = std::fs::read_to_string(start_file(log)).ok().and_then(|text| text.parse().ok());
        // The log may have been rotated since.
        let own = own.filter(|own| *own <= len).unwrap_or(0);
        let start = SeekFrom::Start(len.saturating_sub(TAIL_BYTES).max(own));
        let _ = file.seek(start).and_then(|_| file.take(TAIL_BYTES).read_to_end(&mut end));
    }

    let text = String::from_utf8_lossy(&end);
    let lines: Vec<&str> = text.lines().collect();
    let (before, last) = lines.split_at(lines.len().saturating_sub(TAIL_LINES));

    // After a PANIC, Postgres and the compute log so much that the cause would be cut off.
    let panic = before.iter().rev().take(TAIL_LINES).find(|line| line.contains(" PANIC: "));
    Vec::from_iter(panic.into_iter().chain(last).copied()).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_start_quotes_nothing_of_the_process_before() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        std::fs::write(&log, "old\n").unwrap();
        record_error(&log, &anyhow::anyhow!("no"));
        assert_eq!(start_failure(&log), "no");

        command(&[], &log).unwrap();
        std::fs::write(&log, "old\nnew\n").unwrap();
        assert_eq!(start_failure(&log), "new");
    }

    #[test]
    fn the_reason_for_an_exit_comes_first_and_once() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        record_error(&log, &anyhow::anyhow!("no"));
        let text = "LOG ready\nERROR the compute is exiting: no\nERROR compute is exiting: no\n";
        std::fs::write(&log, text).unwrap();
        assert_eq!(exit_reason(&log), "no\nBefore that, its log has:\nLOG ready");
    }

    #[test]
    fn the_end_of_a_log_includes_a_recent_panic() {
        let log = tempfile::NamedTempFile::new().unwrap();
        for (later_lines, is_shown) in [(0, true), (TAIL_LINES + 3, true), (100, false)] {
            let text = format!("[7] PANIC:  no space\n{}", "LOG\n".repeat(later_lines));
            std::fs::write(&log, text).unwrap();
            assert_eq!(log_tail(log.path()).matches("no space").count(), usize::from(is_shown));
        }
    }

    #[test]
    fn only_its_owner_reads_a_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        std::fs::write(&log, "an older version's").unwrap();
        std::fs::set_permissions(&log, std::fs::Permissions::from_mode(0o644)).unwrap();

        role_command(Role::Compute, &[], &log).unwrap();
        assert_eq!(std::fs::metadata(&log).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
