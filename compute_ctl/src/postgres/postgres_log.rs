//! The files that Postgres writes with `logging_collector`. They outlast every compute of their
//! endpoint, within a limit (hazard H-D46).
//!
//! They lie in a directory beside the compute's local one, and `log_directory` in the data
//! directory is a link to it. So Postgres writes there directly, a crash loses no more than it
//! would with stock Postgres, and `pg_ls_logdir()` shows the files of earlier starts too.
//!
//! Postgres does not notice when the file that it is writing is deleted, so it is told to open a
//! new one. In a sandbox it cannot if the whole directory was deleted, because it still sees the
//! old one. Then the compute ends, and the next one sees the new directory.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use wire::problems::{ProblemCode, Problems};

use crate::postgres::owner::Owner;
use crate::postgres::postmaster::Postmaster;

/// The directory's name, beside `local`.
pub const DIRECTORY: &str = "postgres-log";
/// Above this size the oldest files are deleted.
const BYTES_MAX: u64 = 1 << 30;
/// Between two checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// `current_logfiles` has three lines, each with a path.
const LIST_BYTES_MAX: u64 = 16 << 10;
/// The file in the data directory that asks Postgres to open new log files, as `pg_ctl logrotate`
/// does.
const ROTATION_REQUEST: &str = "logrotate";

/// The log directory of the compute with this local directory.
pub fn directory(local_dir: &Path) -> PathBuf {
    if local_dir.ends_with("local") {
        local_dir.with_file_name(DIRECTORY)
    } else {
        local_dir.with_added_extension(DIRECTORY)
    }
}

/// Makes the directory if it is missing, and opens it to `owner` alone.
fn make_directory(directory: &Path, owner: Owner) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    // The computes of a project have the same user: only their group tells them apart (hazard
    // H-D14).
    let has_own_group = owner.has_own_group;
    if owner.is_other_user {
        chown(directory, Some(if has_own_group { 0 } else { owner.uid }), Some(owner.gid))?;
    }
    fs::set_permissions(
        directory,
        fs::Permissions::from_mode(if has_own_group { 0o770 } else { 0o700 }),
    )
}

/// The name in the data directory that has to lead to the directory, given the values of
/// `logging_collector` and `log_directory`.
///
/// Without the collector there is no link, because every base backup would warn about it.
pub fn link_name<'a>(collector: Option<&str>, log_directory: Option<&'a str>) -> Option<&'a str> {
    let collector = collector?.to_ascii_lowercase();
    let is_on = ["on", "1"].contains(&&*collector)
        || ["true", "yes"].iter().any(|word| word.starts_with(&collector));

    // No name may take the place of a file that Postgres needs.
    let name = log_directory.unwrap_or("log").trim_start_matches("./").trim_end_matches('/');
    let is_plain =
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'));
    let is_free = name.contains("log") && !["pg_logical", "current_logfiles"].contains(&name);
    (is_on && is_plain && is_free).then_some(name)
}

#[derive(Debug)]
struct LogFile {
    modified: SystemTime,
    path: PathBuf,
    bytes: u64,
    /// Postgres is writing to it.
    is_current: bool,
}

/// The files to delete so that at most `bytes_max` remain, oldest first, and the bytes that do
/// remain.
fn surplus(mut files: Vec<LogFile>, bytes_max: u64) -> (Vec<PathBuf>, u64) {
    let mut total = files.iter().fold(0_u64, |sum, file| sum.saturating_add(file.bytes));
    files.sort_by_key(|file| file.modified);

    let mut deleted = Vec::new();
    for file in files.into_iter().filter(|file| !file.is_current) {
        if total <= bytes_max {
            break;
        }
        total = total.saturating_sub(file.bytes);
        deleted.push(file.path);
    }
    (deleted, total)
}

/// What a check asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Postgres writes to files that exist.
    None,
    /// Postgres must open new files.
    Rotate,
    /// Postgres was asked to open new files and cannot, because it sees a deleted directory.
    Restart,
}

/// Supervises the log files of one Postgres.
#[derive(Clone)]
pub struct Logs {
    directory: PathBuf,
    /// The directory as it was when Postgres started. While this is open, no other directory gets
    /// its inode number.
    original: Arc<fs::File>,
    data: PathBuf,
    owner: Owner,
    bytes_max: u64,
}

impl Logs {
    /// Prepares the directory for a Postgres that `owner` is about to run in `data`.
    pub fn prepare(directory: PathBuf, data: PathBuf, owner: Owner) -> io::Result<Logs> {
        make_directory(&directory, owner)?;
        Ok(Logs {
            original: Arc::new(fs::File::open(&directory)?),
            directory,
            data,
            owner,
            bytes_max: BYTES_MAX,
        })
    }

    /// Keeps the logs within the limit, and reports those that will not last. Returns when only a
    /// new Postgres can log again.
    pub async fn watch(&self, postmaster: &Postmaster, problems: &Problems) {
        let mut action = Action::None;
        loop {
            let logs = self.clone();
            let problems = problems.clone();
            let checking = wire::task::spawn_blocking(move || logs.check(action, &problems));
            action = checking.await.map_err(io::Error::other).flatten().unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot check the log files of postgres");
                Action::None
            });

            match action {
                Action::None => {}
                Action::Rotate => postmaster.check_signal_files(),
                Action::Restart => return,
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Checks the log files once. `last` is the result of the previous check.
    fn check(&self, last: Action, problems: &Problems) -> io::Result<Action> {
        if !self.directory.exists() {
            make_directory(&self.directory, self.owner)?;
        }

        let current = self.owner.impersonate(|| current_files(&self.data));
        self.delete_surplus(&current, problems)?;

        let local_dir = self.data.parent().unwrap_or(&self.data);
        let doomed = current.iter().find(|path| path.starts_with(local_dir));
        let deleted = current.iter().find(|path| {
            path.starts_with(&self.directory) && matches!(path.try_exists(), Ok(false))
        });

        match (doomed, deleted) {
            (Some(path), _) => {
                let remedy =
                    "reset log_directory and restart the endpoint, or set it to an absolute path";
                problems.set(
                    ProblemCode::LogsNotKept,
                    "",
                    format!(
                        "Postgres logs to {}, which the next start deletes: {remedy}",
                        path.display()
                    ),
                );
            }
            (None, Some(path)) if last == Action::Rotate => {
                // A Postgres that root has started is in no sandbox.
                if !self.owner.is_other_user
                    && fs::metadata(&self.directory)?.ino() != self.original.metadata()?.ino()
                {
                    return Ok(Action::Restart);
                }
                let remedy =
                    "make sure that it can write to that directory, and that the disk has room";
                problems.set(
                    ProblemCode::LogsNotKept,
                    "",
                    format!(
                        "Postgres logs to {}, which was deleted, and opens no new file: {remedy}",
                        path.display()
                    ),
                );
            }
            (None, _) => problems.clear(ProblemCode::LogsNotKept, ""),
        }

        let Some(deleted) = deleted else { return Ok(Action::None) };
        if last == Action::None {
            tracing::warn!(
                "{} was deleted: what postgres has logged since then is lost, and it is to open a \
                 new file",
                deleted.display()
            );
        }

        self.owner.impersonate(|| fs::write(self.data.join(ROTATION_REQUEST), ""))?;
        Ok(Action::Rotate)
    }

    fn delete_surplus(&self, current: &[PathBuf], problems: &Problems) -> io::Result<()> {
        let (deleted, remaining) = surplus(list(&self.directory, current)?, self.bytes_max);
        for path in deleted {
            tracing::warn!(
                "deleting {}: the log files of postgres take more than {} MiB",
                path.display(),
                self.bytes_max >> 20
            );
            fs::remove_file(path)?;
        }

        if remaining > self.bytes_max {
            let taken = remaining >> 20;
            let directory = self.directory.display();
            let message = format!(
                "the files that Postgres is writing in {directory} take {taken} MiB: set \
                 log_rotation_size, and reload"
            );
            problems.set(ProblemCode::LogsTooLarge, "", message);
        } else {
            problems.clear(ProblemCode::LogsTooLarge, "");
        }
        Ok(())
    }
}

/// The files to which the Postgres in `data` is logging, with links to their directories resolved.
/// They may have been deleted. Each line of Postgres's list has a format and a path.
fn current_files(data: &Path) -> Vec<PathBuf> {
    let mut text = String::new();
    // Without the collector there is no list.
    let _ = fs::File::open(data.join("current_logfiles"))
        .and_then(|file| file.take(LIST_BYTES_MAX).read_to_string(&mut text));

    let resolve = |path: PathBuf| Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    text.lines().filter_map(|line| resolve(data.join(line.split_once(' ')?.1))).collect()
}

fn list(directory: &Path, current: &[PathBuf]) -> io::Result<Vec<LogFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // This follows no link that a program of Postgres's may have put here.
        let Some(metadata) = entry.metadata().ok().filter(fs::Metadata::is_file) else { continue };
        let path = entry.path();
        files.push(LogFile {
            modified: metadata.modified()?,
            bytes: metadata.len(),
            is_current: current.contains(&path),
            path,
        });
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_takes_no_name_that_postgres_needs() {
        assert_eq!(link_name(Some("on"), None), Some("log"));
        assert_eq!(link_name(Some("True"), Some("./pg_log/")), Some("pg_log"));
        assert_eq!(
            [None, Some("off"), Some("0"), Some("no")].map(|collector| link_name(collector, None)),
            [None; 4]
        );
        for name in crate::files::data_directory::DIRECTORIES.iter().chain(&[
            "/var/log",
            "../log",
            "log/a",
            "",
            "current_logfiles",
            "pg_wal",
        ]) {
            assert_eq!(link_name(Some("on"), Some(name)), None, "{name}");
        }
    }

    /// Logs beside a data directory that has the link to them.
    fn logs_in(dir: &Path) -> Logs {
        let local_dir = dir.canonicalize().unwrap().join("local");
        let owner = Owner::plain(0, 0, false);
        let logs = Logs::prepare(directory(&local_dir), local_dir.join("data"), owner).unwrap();
        fs::create_dir_all(&logs.data).unwrap();
        std::os::unix::fs::symlink(&logs.directory, logs.data.join("log")).unwrap();
        logs
    }

    /// H-D46
    #[test]
    fn a_deleted_log_is_replaced_or_reported() {
        let dir = tempfile::tempdir().unwrap();
        let logs = logs_in(dir.path());
        let problems = Problems::default();
        let check = |last| (logs.check(last, &problems).unwrap(), problems.list().len());
        fs::write(logs.data.join("current_logfiles"), "stderr log/current\n").unwrap();

        assert_eq!(check(Action::None), (Action::Rotate, 0));
        assert_eq!(check(Action::Rotate), (Action::Rotate, 1), "a restart would not help");
        fs::write(logs.directory.join("current"), "").unwrap();
        assert_eq!(check(Action::Rotate), (Action::None, 0));

        fs::remove_dir_all(&logs.directory).unwrap();
        assert_eq!(check(Action::None), (Action::Rotate, 0));
        assert_eq!(check(Action::Rotate), (Action::Restart, 0), "as in a sandbox");
    }

    /// H-D46
    #[test]
    fn the_oldest_logs_go_and_the_current_ones_stay() {
        let dir = tempfile::tempdir().unwrap();
        let watched = logs_in(dir.path());
        let logs = &watched.directory;
        let data = &watched.data;
        for (second, name) in (1..).zip(["current", "oldest", "older", "newest"]) {
            let file = fs::File::create(logs.join(name)).unwrap();
            file.set_len(100).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
        }

        let problems = Problems::default();
        let after_check = |current: &str, bytes_max: u64| {
            fs::write(data.join("current_logfiles"), format!("csvlog {current}\n")).unwrap();
            Logs { bytes_max, ..watched.clone() }.check(Action::None, &problems).unwrap();
            let left = ["current", "oldest", "older", "newest"]
                .into_iter()
                .filter(|name| logs.join(name).exists());
            left.map(str::to_owned)
                .chain(problems.list().into_iter().map(|problem| problem.code))
                .collect::<Vec<_>>()
        };

        assert_eq!(after_check("log/current", 400), ["current", "oldest", "older", "newest"]);
        assert_eq!(after_check("log/current", 250), ["current", "newest"]);
        assert_eq!(after_check("log/current", 50), ["current", "logs-too-large"]);

        fs::write(data.join("elsewhere"), "").unwrap();
        assert_eq!(after_check("elsewhere", 400), ["current", "logs-not-kept"]);
    }
}
