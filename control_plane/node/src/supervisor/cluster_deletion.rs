//! Deletes a cluster for good, and leaves alone all files that are not the cluster's.
//!
//! `run/` forbids starting any process, so it stays until all data is gone. `cluster.toml` goes
//! after it, so that an interrupted deletion can be repeated.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use catalog::roles::{self, EndpointKind};
use persistence::roster_store;

use crate::directory::abilities;
use crate::directory::cluster::{
    AUDIT_FILES, AUTHORITY_KEY_FILE, CATALOG_COPY_FILE, Cluster, GITIGNORE, KEY_FILE, MOVING_FILE,
    OBJECTS_DIR, PROXY_PORTS_FILE, PUBLIC_KEYS_FILE, SAFEKEEPERS_FILE, SETTINGS_FILE, SOCKETS_DIR,
};
use crate::directory::local_dirs;
use crate::directory::password;
use crate::supervisor::tokens::OLD_KEY_FILE;
use crate::supervisor::workers;

/// What is deleted last, in this order.
const LAST: [&str; 4] = ["run", SETTINGS_FILE, SAFEKEEPERS_FILE, KEY_FILE];

/// Deletes a cluster, which must be down. Files in its directory that Varve did not make stay, and
/// so do the targets of symbolic links. Returns those targets.
pub fn delete(cluster: &Cluster) -> anyhow::Result<Vec<PathBuf>> {
    local_dirs::delete_outside_logs(cluster)?;

    let mut link_targets = Vec::new();
    for entry in std::fs::read_dir(&cluster.dir)?.collect::<Result<Vec<_>, _>>()? {
        let path = entry.path();
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if !is_made_by_varve(&path, &name) || LAST.contains(&&*name) {
            continue;
        }
        if entry.file_type()?.is_symlink() {
            link_targets.extend(path.canonicalize().ok());
        } else if name == OBJECTS_DIR {
            delete_objects(cluster, &path)?;
            continue;
        } else if EndpointKind::of_process(&name).is_some() {
            // A killed compute leaves a dead mount behind, on which every call fails.
            compute_ctl::unmount_below(&path)?;
        }
        remove(&path)?;
    }

    for name in LAST {
        remove(&cluster.dir.join(name))?;
    }
    let (name, text) = GITIGNORE;
    if std::fs::read_to_string(cluster.dir.join(name)).is_ok_and(|found| found == text) {
        remove(&cluster.dir.join(name))?;
    }
    // The directory stays if something else is in it.
    let _ = std::fs::remove_dir(&cluster.dir);
    Ok(link_targets)
}

/// Whether the object store may still have something of this cluster. Only a store that is a folder
/// is checked.
pub fn may_have_objects(cluster: &Cluster) -> bool {
    let folder = cluster.settings.object_folder();
    folder.is_none_or(|folder| folder.join(cluster.settings.tenant_id.to_string()).exists())
}

/// Deletes this cluster's objects. Other clusters may keep their objects in the same folder: theirs
/// stay.
fn delete_objects(cluster: &Cluster, folder: &Path) -> anyhow::Result<()> {
    let tenant = cluster.settings.tenant_id.to_string();
    let claim = folder.join(roster_store::TENANT_KEY);
    remove(&folder.join(&tenant))?;
    if std::fs::read_to_string(&claim).is_ok_and(|claimant| claimant == tenant) {
        remove(&claim)?;
    }

    // Besides clusters there are only the object store's own attempts to write.
    let is_shared = std::fs::read_dir(folder)?
        .flatten()
        .any(|entry| entry.file_name() != ".tmp" && entry.file_name() != "probe");
    if is_shared { Ok(()) } else { remove(folder) }
}

/// Whether Varve made `path`, which is called `name` in a cluster's directory.
fn is_made_by_varve(path: &Path, name: &str) -> bool {
    if name == roles::CONTROL_PLANE && path.join(workers::ACCESS_FILE).exists() {
        return true;
    }
    if roles::has_directory(name) {
        // A user's directory may have such a name too. A process's directory has one of these
        // entries, even when half deleted.
        return ["config.toml", "token", "log", "data", "local", compute_ctl::LOG_DIRECTORY]
            .iter()
            .any(|part| path.join(part).exists());
    }

    if name.starts_with(local_dirs::UPGRADE) {
        return path.join("old/base").exists();
    }

    if name == abilities::TRIAL_DIR {
        let entries = std::fs::read_dir(path);
        return entries.is_ok_and(|all| all.flatten().all(|entry| abilities::is_trial(&entry)));
    }

    if name == local_dirs::SEALS {
        let is_seal = |entry: std::fs::DirEntry| {
            entry.file_name().to_string_lossy().parse::<types::TimelineId>().is_ok()
        };
        return std::fs::read_dir(path).is_ok_and(|seals| seals.flatten().all(is_seal));
    }

    let files = [
        SETTINGS_FILE,
        SAFEKEEPERS_FILE,
        KEY_FILE,
        PUBLIC_KEYS_FILE,
        OLD_KEY_FILE,
        AUTHORITY_KEY_FILE,
        PROXY_PORTS_FILE,
        AUDIT_FILES[0],
        AUDIT_FILES[1],
        "catalog.version",
        "auth.next",
        "node.key",
        "takeover",
        "restoring",
        MOVING_FILE,
        password::KEY_FILE,
        password::REPLACED_KEY_FILE,
        roster_store::COPY_FILE,
        CATALOG_COPY_FILE,
        "control-plane.log",
        "control-plane.old",
        "control-plane.start",
    ];

    // Left by a crash in `write_private`.
    let is_unfinished = name.strip_suffix(".new").is_some_and(|name| {
        files.contains(&name) || ["cluster", "safekeepers", "auth"].contains(&name)
    });
    files.contains(&name)
        || is_unfinished
        || ["run", SOCKETS_DIR, OBJECTS_DIR, "initdb"].contains(&name)
        || [local_dirs::TEMPLATES, local_dirs::RESTORES].contains(&name)
}

/// Deletes a file, a directory with everything in it, or a link without what it leads to. It may be
/// gone already.
fn remove(path: &Path) -> anyhow::Result<()> {
    let is_dir = path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
    let removed = if is_dir { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot delete {}", path.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use types::TenantId;

    use super::*;
    use crate::directory::cluster::tests::cluster_with;

    #[test]
    fn a_deletion_leaves_nothing_of_the_cluster_and_everything_else() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("cluster");
        let disk = scratch.path().join("disk");
        let ours = format!("objects/{}/catalog/1", TenantId([1; 16]));
        let theirs = format!("objects/{}/catalog/1", TenantId([2; 16]));
        let own = [
            "run/cluster.stopped",
            "pageserver/data/x",
            "endpoint-main/local/x",
            "control-plane.log",
            "objects/.tmp/x",
            &ours,
        ];

        let cluster = cluster_with(&dir, &own);
        assert!(may_have_objects(&cluster));
        assert_eq!(delete(&cluster).unwrap(), Vec::<PathBuf>::new());
        assert!(!dir.exists() && !may_have_objects(&cluster));

        let foreign = ["notes", "endpoint-tests/x.rs", &theirs];
        let cluster = cluster_with(&dir, &[&own[..], &foreign].concat());
        std::fs::create_dir(&disk).unwrap();
        std::fs::write(disk.join("log"), "x").unwrap();
        std::os::unix::fs::symlink(&disk, dir.join("safekeeper-1")).unwrap();

        assert_eq!(delete(&cluster).unwrap(), [disk.canonicalize().unwrap()]);
        assert!(disk.join("log").exists() && foreign.iter().all(|file| dir.join(file).exists()));
        assert!(
            !Cluster::exists(&dir)
                && !dir.join("safekeeper-1").is_symlink()
                && own[..4].iter().all(|file| !dir.join(file).exists())
        );
        assert!(!dir.join(&ours).exists());
    }
}
