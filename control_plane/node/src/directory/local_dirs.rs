//! Where Postgres's working files are: data directories of computes, and that of `initdb`. All of
//! them are disposable. Beside them lie the logs that Postgres collects, and the pages that a clean
//! stop has sealed.
//!
//! They are in the cluster's directory if Postgres's own user can get there, and otherwise below
//! `/var/tmp`: for example if the cluster is in root's home.
//!
//! A copied cluster has the process records of the original, with the directories that computes of
//! the original may be using. So each directory below `/var/tmp` has a checksum of its cluster's
//! directory in its name, and [`is_own`] tells them apart.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use types::TimelineId;

use crate::directory::cluster::Cluster;
use crate::directory::postgres;

/// A compute's local directory, below that of its process.
pub const LOCAL: &str = "local";
/// Beside the directories of processes: has one for each timeline whose primary has left a seal.
/// They are not kept under the names of branches, which can change while a node is away.
pub const SEALS: &str = "seals";
/// What the name of each directory [of an upgrade](of_upgrade) begins with.
pub const UPGRADE: &str = "upgrade-";
/// Beside the directories of processes: has one for each operation that restores a dump locally.
pub const RESTORES: &str = "dump-restores";
/// The folder in a node's directory with copies of what `initdb` has made, for new projects.
pub const TEMPLATES: &str = "initdb-copies";

/// The directory that has one for each process whose files Postgres must reach.
pub fn of_endpoints(cluster: &Cluster) -> anyhow::Result<PathBuf> {
    // Each Postgres gets a /dev/shm of its own, which hides the machine's.
    let is_reachable = postgres::is_reachable(&cluster.dir, cluster.postgres_ids()?)
        && !cluster.dir.starts_with("/dev/shm");
    Ok(if is_reachable { cluster.dir.clone() } else { outside_dir(cluster) })
}

/// A directory for the files of the process `id` that Postgres can reach.
pub fn reachable_by_postgres(cluster: &Cluster, id: &str) -> anyhow::Result<PathBuf> {
    Ok(of_endpoints(cluster)?.join(id))
}

/// The directory in which an upgrade prepares the project `name`.
pub fn of_upgrade(cluster: &Cluster, name: &str) -> anyhow::Result<PathBuf> {
    reachable_by_postgres(cluster, &format!("{UPGRADE}{name}"))
}

/// The directory for all local files of the compute `id`.
pub fn of_compute(cluster: &Cluster, id: &str) -> anyhow::Result<PathBuf> {
    Ok(reachable_by_postgres(cluster, id)?.join(LOCAL))
}

/// The directory with the logs that the Postgres of the compute `id` collects.
pub fn logs_of_compute(cluster: &Cluster, id: &str) -> anyhow::Result<PathBuf> {
    Ok(reachable_by_postgres(cluster, id)?.join(compute_ctl::LOG_DIRECTORY))
}

/// The directory in which the primary of a timeline leaves its pages.
pub fn of_seal(cluster: &Cluster, id: TimelineId) -> anyhow::Result<PathBuf> {
    Ok(of_endpoints(cluster)?.join(SEALS).join(id.to_string()))
}

/// The directory in which the worker of the operation `id` restores a dump.
pub fn of_restore(cluster: &Cluster, id: &str) -> anyhow::Result<PathBuf> {
    Ok(reachable_by_postgres(cluster, RESTORES)?.join(id))
}

/// Deletes such a directory, if it exists, and ends what still runs in it.
pub fn delete_restore(dir: &Path) -> anyhow::Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    compute_ctl::clean_up_after(&dir.join(LOCAL))?;
    std::fs::remove_dir_all(dir).with_context(|| format!("cannot delete {}", dir.display()))
}

/// Deletes the local files of the compute `id`, which does not run.
pub fn delete_of_compute(cluster: &Cluster, id: &str) -> anyhow::Result<()> {
    let dir = of_compute(cluster, id)?;
    if !dir.exists() {
        return Ok(());
    }
    compute_ctl::clean_up_after(&dir)?;
    std::fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display()))
}

/// For files that Postgres cannot reach in the cluster's own directory. A copy of the cluster has
/// the same tenant, and another directory.
fn outside_dir(cluster: &Cluster) -> PathBuf {
    let checksum = crc32c::crc32c(cluster.dir.as_os_str().as_encoded_bytes());
    PathBuf::from(format!("/var/tmp/varve-{}-{checksum:08x}", cluster.settings.tenant_id))
}

/// Where earlier versions had [`outside_dir`]: copies of a cluster share it.
fn shared_outside_dir(cluster: &Cluster) -> PathBuf {
    PathBuf::from(format!("/var/tmp/varve-{}", cluster.settings.tenant_id))
}

/// Whether what lies in `dir` is this cluster's, and not that of another one of which it is a copy.
pub fn is_own(cluster: &Cluster, dir: &Path) -> bool {
    let shared = shared_outside_dir(cluster);
    dir.starts_with(&cluster.dir)
        || dir.starts_with(outside_dir(cluster))
        || (dir.starts_with(&shared) && !is_in_use(&shared))
}

/// Deletes what lies outside of the cluster's directory, but for collected logs and seals. No
/// compute may be running.
pub fn delete_outside(cluster: &Cluster) -> anyhow::Result<()> {
    let shared = Some(shared_outside_dir(cluster)).filter(|dir| dir.exists() && !is_in_use(dir));
    for dir in [Some(outside_dir(cluster)), shared].into_iter().flatten().filter(|dir| dir.exists())
    {
        compute_ctl::unmount_below(&dir)?;
        delete_working_files(&dir).with_context(|| format!("cannot delete {}", dir.display()))?;
    }
    Ok(())
}

/// Deletes what [`delete_outside`] has left.
pub fn delete_outside_logs(cluster: &Cluster) -> anyhow::Result<()> {
    let dir = outside_dir(cluster);
    if !dir.exists() {
        return Ok(());
    }
    compute_ctl::unmount_below(&dir)?;
    std::fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display()))
}

/// `dir` has a directory for each process, and stays only if one of them has collected logs, or if
/// there are seals or files of an upgrade.
fn delete_working_files(dir: &Path) -> std::io::Result<()> {
    let mut is_needed = false;
    for process in std::fs::read_dir(dir)? {
        let process = process?.path();
        let local = process.join(LOCAL);
        let is_upgrade = process
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(UPGRADE.as_bytes()));
        let kept = if is_upgrade || process.ends_with(SEALS) {
            process.clone()
        } else {
            process.join(compute_ctl::LOG_DIRECTORY)
        };
        if std::fs::read_dir(kept).is_ok_and(|mut files| files.next().is_some()) {
            is_needed = true;
            if local.exists() {
                std::fs::remove_dir_all(local)?;
            }
        } else if process.is_dir() {
            std::fs::remove_dir_all(process)?;
        }
    }
    if is_needed { Ok(()) } else { std::fs::remove_dir_all(dir) }
}

/// Whether a process works below `dir`, as each Postgres does in its data directory. If that cannot
/// be found out, the answer is yes.
fn is_in_use(dir: &Path) -> bool {
    let Ok(processes) = std::fs::read_dir("/proc") else { return true };
    processes.flatten().any(|process| {
        std::fs::read_link(process.path().join("cwd")).is_ok_and(|cwd| cwd.starts_with(dir))
    })
}

/// The space that the files in `dir` take.
pub fn space_of(dir: &Path) -> u64 {
    files_in(dir).iter().map(|(bytes, _)| bytes).sum()
}

/// The files in `dir`, each with the space that it takes.
pub fn files_in(dir: &Path) -> Vec<(u64, PathBuf)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some((entry.metadata().ok()?.blocks() * 512, entry.path())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::cluster::tests::cluster_with;

    /// H-D46
    #[test]
    fn only_collected_logs_stay_outside() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("outside");
        for path in [
            "endpoint-a/local/wal",
            "endpoint-a/postgres-log",
            "endpoint-b/local",
            "endpoint-b/postgres-log",
        ] {
            std::fs::create_dir_all(dir.join(path)).unwrap();
        }
        let log = dir.join("endpoint-a/postgres-log/monday.csv");
        std::fs::write(&log, "").unwrap();

        delete_working_files(&dir).unwrap();
        assert!(
            log.exists()
                && !dir.join("endpoint-a/local").exists()
                && !dir.join("endpoint-b").exists()
        );

        std::fs::remove_file(log).unwrap();
        delete_working_files(&dir).unwrap();
        assert!(!dir.exists());
    }

    #[test]
    fn postgres_does_not_work_in_the_machines_shared_memory() {
        let scratch = tempfile::Builder::new()
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .tempdir_in("/dev/shm")
            .unwrap();
        let cluster = cluster_with(scratch.path(), &[]);
        assert_eq!(of_endpoints(&cluster).unwrap(), outside_dir(&cluster));
    }

    #[test]
    fn a_copy_leaves_the_files_of_the_original_alone() {
        let scratch = tempfile::tempdir().unwrap();
        let [original, copy] = ["original", "copy"]
            .map(|name| cluster_with(&scratch.path().join(name), &["endpoint-main/log"]));
        assert_eq!(original.settings.tenant_id, copy.settings.tenant_id);
        for dir in
            [original.process_dir("endpoint-main"), outside_dir(&original).join("endpoint-main")]
        {
            assert!(is_own(&original, &dir) && !is_own(&copy, &dir), "{}", dir.display());
        }
        assert!(
            is_own(&copy, &shared_outside_dir(&original).join("endpoint-main")),
            "nobody uses it"
        );
        assert!(is_in_use(&std::env::current_dir().unwrap()) && !is_in_use(scratch.path()));
    }
}
