//! The files that Postgres writes with `logging_collector`. They outlast every compute of their endpoint, within a limit (hazard H-D46).
//!
//! They lie in a directory beside the compute's local one, and `log_directory` in the data directory is a link to it. So Postgres writes
//! there directly, a crash loses no more than it would with stock Postgres, and `pg_ls_logdir()` shows the files of earlier starts too.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use wire::problems::Problems;

use crate::owner::Owner;

/// The directory's name, beside `local`.
pub const DIRECTORY: &str = "postgres-log";
/// Above this size the oldest files are deleted.
const BYTES_MAX: u64 = 1 << 30;
/// Between two checks of the size.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// `current_logfiles` has three lines, each with a path.
const LIST_BYTES_MAX: u64 = 16 << 10;

/// Problem: Postgres logs to a place that the next start deletes.
const NOT_KEPT: &str = "logs-not-kept";
/// Problem: the files in use are above the limit by themselves.
const TOO_LARGE: &str = "logs-too-large";

/// Where the compute with this local directory has them.
pub fn directory(local_dir: &Path) -> PathBuf {
    if local_dir.ends_with("local") { local_dir.with_file_name(DIRECTORY) } else { local_dir.with_added_extension(DIRECTORY) }
}

/// Makes the directory if it is missing, and opens it to `owner` alone.
pub fn prepare(directory: &Path, owner: Owner) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    // All computes that root starts have the same user: only their group tells them apart (hazard H-D14).
    let has_own_group = owner.usual_gid.is_some();
    if owner.is_other_user {
        chown(directory, Some(if has_own_group { 0 } else { owner.uid }), Some(owner.gid))?;
    }
    fs::set_permissions(directory, fs::Permissions::from_mode(if has_own_group { 0o770 } else { 0o700 }))
}

/// The name in the data directory that has to lead to the directory, given the values of `logging_collector` and `log_directory`.
///
/// Without the collector there is no link, of which every base backup would warn.
pub fn link_name<'a>(collector: Option<&str>, log_directory: Option<&'a str>) -> Option<&'a str> {
    let collector = collector?.to_ascii_lowercase();
    let is_on = ["on", "1"].contains(&&*collector) || ["true", "yes"].iter().any(|word| word.starts_with(&collector));

    // No name may take the place of a file that Postgres needs.
    let name = log_directory.unwrap_or("log").trim_start_matches("./").trim_end_matches('/');
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'));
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

/// The files to delete so that at most `bytes_max` remain, oldest first, and the bytes that do remain.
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

/// Keeps the logs of the Postgres in `data` within the limit, and reports those that will not last. Never returns.
pub async fn watch(directory: &Path, data: &Path, owner: Owner, problems: &Problems) {
    loop {
        let (directory, data, problems) = (directory.to_owned(), data.to_owned(), problems.clone());
        let checking = tokio::task::spawn_blocking(move || check(&directory, &data, owner, &problems, BYTES_MAX));
        if let Ok(Err(error)) = checking.await {
            tracing::warn!(%error, "cannot check the log files of postgres");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn check(directory: &Path, data: &Path, owner: Owner, problems: &Problems, bytes_max: u64) -> io::Result<()> {
    if !directory.exists() {
        prepare(directory, owner)?;
    }
    let current = owner.impersonate(|| current_files(data));

    let local_dir = data.parent().unwrap_or(data);
    if let Some(doomed) = current.iter().find(|path| path.starts_with(local_dir)) {
        let message = format!(
            "Postgres logs to {}, which the next start deletes: reset log_directory and restart the endpoint, or set it to an absolute path",
            doomed.display()
        );
        problems.set(NOT_KEPT, "", message);
    } else {
        problems.clear(NOT_KEPT, "");
    }

    let (deleted, remaining) = surplus(list(directory, &current)?, bytes_max);
    for path in deleted {
        tracing::warn!("deleting {}: the log files of postgres take more than {} MiB", path.display(), bytes_max >> 20);
        fs::remove_file(path)?;
    }
    if remaining > bytes_max {
        let (taken, directory) = (remaining >> 20, directory.display());
        let message = format!("the files that Postgres is writing in {directory} take {taken} MiB: set log_rotation_size, and reload");
        problems.set(TOO_LARGE, "", message);
    } else {
        problems.clear(TOO_LARGE, "");
    }
    Ok(())
}

/// The files to which the Postgres in `data` is logging, with links resolved. Each line of its list has a format and a path.
fn current_files(data: &Path) -> Vec<PathBuf> {
    let mut text = String::new();
    // Without the collector there is no list.
    let _ = fs::File::open(data.join("current_logfiles")).and_then(|file| file.take(LIST_BYTES_MAX).read_to_string(&mut text));
    text.lines().filter_map(|line| data.join(line.split_once(' ')?.1).canonicalize().ok()).collect()
}

fn list(directory: &Path, current: &[PathBuf]) -> io::Result<Vec<LogFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // This follows no link that a program of Postgres's may have put here.
        let Some(metadata) = entry.metadata().ok().filter(fs::Metadata::is_file) else { continue };
        let path = entry.path();
        files.push(LogFile { modified: metadata.modified()?, bytes: metadata.len(), is_current: current.contains(&path), path });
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
        assert_eq!([None, Some("off"), Some("0"), Some("no")].map(|collector| link_name(collector, None)), [None; 4]);
        for name in crate::data_directory::DIRECTORIES.iter().chain(&["/var/log", "../log", "log/a", "", "current_logfiles", "pg_wal"]) {
            assert_eq!(link_name(Some("on"), Some(name)), None, "{name}");
        }
    }

    /// H-D46
    #[test]
    fn the_oldest_logs_go_and_the_current_ones_stay() {
        let dir = tempfile::tempdir().unwrap();
        let local_dir = dir.path().canonicalize().unwrap().join("local");
        let (logs, data) = (directory(&local_dir), local_dir.join("data"));
        [&logs, &data].iter().for_each(|path| fs::create_dir_all(path).unwrap());
        std::os::unix::fs::symlink(&logs, data.join("log")).unwrap();
        for (second, name) in (1..).zip(["current", "oldest", "older", "newest"]) {
            let file = fs::File::create(logs.join(name)).unwrap();
            file.set_len(100).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
        }

        let (owner, problems) = (Owner { uid: 0, gid: 0, usual_gid: None, is_other_user: false }, Problems::default());
        let after_check = |current: &str, bytes_max: u64| {
            fs::write(data.join("current_logfiles"), format!("csvlog {current}\n")).unwrap();
            check(&logs, &data, owner, &problems, bytes_max).unwrap();
            let left = ["current", "oldest", "older", "newest"].into_iter().filter(|name| logs.join(name).exists());
            left.map(str::to_owned).chain(problems.list().into_iter().map(|problem| problem.code)).collect::<Vec<_>>()
        };
        assert_eq!(after_check("log/current", 400), ["current", "oldest", "older", "newest"]);
        assert_eq!(after_check("log/current", 250), ["current", "newest"]);
        assert_eq!(after_check("log/current", 50), ["current", TOO_LARGE]);
        fs::write(data.join("elsewhere"), "").unwrap();
        assert_eq!(after_check("elsewhere", 400), ["current", NOT_KEPT]);
    }
}
