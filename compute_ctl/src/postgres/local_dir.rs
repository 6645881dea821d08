//! The compute's directory on local disk. Nothing in it is worth keeping: each start begins by
//! removing whatever is there.
//!
//! ```text
//! LOCAL_DIR/varve-compute   marks this as a compute's directory, where everything may be deleted
//! LOCAL_DIR/postgres.pid    the postmaster, so that the next start can make sure that it is gone
//! LOCAL_DIR/cgroups         where its cgroup is, if it has one
//! LOCAL_DIR/data/           PGDATA: a FUSE mount, or plain files
//! LOCAL_DIR/wal/            pg_wal, on plain disk
//! LOCAL_DIR/tmp/            Postgres's temporary files, on plain disk
//! LOCAL_DIR/run/            the socket through which only compute_ctl talks to Postgres
//! LOCAL_DIR/installation/   links to the files of Postgres, if it cannot get others by mounts
//! LOCAL_DIR/trial/          an empty data directory for trying settings; only after a failed start
//! LOCAL_DIR/cache/          pages behind the FUSE mount
//! LOCAL_DIR/old-N/          an earlier compute's files, being deleted
//! ```
//! The next start removes the remains of a crash in the same way. Any part may be deleted at any
//! time (hazard H-D45), even the marker, because the directory's permissions are a second marker. A
//! running compute ends if it loses a part that it needs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Resource, getrlimit};
use wire::client::Address;
use wire::problems::Problems;

use crate::postgres::owner::Owner;
use crate::postgres::postgres_log::{self, Logs};
use crate::postgres::postmaster::{self, Postmaster};
use crate::postgres::{cgroup, linked_installation};

const MARKER: &str = "varve-compute";
/// Permissions of the directory with and without a group of Postgres's own. The sticky bit has no
/// effect here, since only the owner may write. It serves as a second marker, which an ordinary
/// directory would not have and which cannot be deleted.
const MODE_FOR_GROUP: u32 = 0o1710;
const MODE_FOR_ALL: u32 = 0o1711;
/// A compute counts as stopping for this long after it has said so.
const STOPPING_TIME: Duration = Duration::from_secs(20);
/// A smaller file is deleted quickly, however scattered it is.
const LARGE_BYTES: u64 = 256 << 10;
/// How often to check whether anything was deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The local directory of one compute, empty at its start.
pub struct LocalDir {
    root: PathBuf,
    owner: Owner,
    logs: Logs,
    /// Keeps `run/` open: through `/proc/self/fd` the socket has a short path, however long the
    /// directory's is.
    run: File,
    /// Holds a lock on the directory. `systemd-tmpfiles` leaves a locked one alone when it cleans
    /// `/var/tmp`.
    _locked: File,
}

impl LocalDir {
    /// Removes what an earlier compute left in `root`, and creates the empty directories in which
    /// `owner` will run Postgres.
    pub fn prepare(root: &Path, owner: Owner) -> anyhow::Result<LocalDir> {
        fs::create_dir_all(root).with_context(|| format!("cannot make {}", root.display()))?;
        let root = root.canonicalize()?;
        clean_up_after(&root)?;
        clear(&root)?;

        // Postgres may traverse the directory, but sees only its own subdirectories. If it has no
        // group of its own, all users must be allowed to traverse.
        let has_own_group = owner.has_own_group;
        if has_own_group {
            chown(&root, None, Some(owner.gid))?;
        }
        fs::set_permissions(
            &root,
            fs::Permissions::from_mode(if has_own_group { MODE_FOR_GROUP } else { MODE_FOR_ALL }),
        )?;
        fs::write(
            root.join(MARKER),
            "Everything in this directory is deleted whenever the compute starts.\n",
        )?;

        for (name, is_postgres) in
            [("data", true), ("wal", true), ("tmp", true), ("run", true), ("cache", false)]
        {
            let path = root.join(name);
            fs::create_dir(&path)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
            if is_postgres && owner.is_other_user {
                chown(&path, Some(owner.uid), Some(owner.gid))?;
            }
        }

        let log_dir = postgres_log::directory(&root);
        let logs = Logs::prepare(log_dir.clone(), root.join("data"), owner)
            .with_context(|| format!("cannot make {}", log_dir.display()))?;

        let run = File::open(root.join("run"))?;
        let locked = File::open(&root)?;
        // Without the lock, a cleaner of temporary files can at worst cause a restart.
        let _ = locked.try_lock_shared();
        Ok(LocalDir { root, owner, logs, run, _locked: locked })
    }

    /// The user that runs Postgres here.
    pub fn owner(&self) -> Owner {
        self.owner
    }

    /// The path of one of the entries that the module's documentation lists.
    pub fn join(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// PGDATA.
    pub fn data(&self) -> PathBuf {
        self.join("data")
    }

    /// Links in PGDATA that lead to what is on plain disk, for a Postgres with the user's
    /// `settings`.
    pub fn links(&self, settings: &BTreeMap<String, String>) -> Vec<(String, PathBuf)> {
        let mut links = vec![
            ("pg_wal".to_owned(), self.join("wal")),
            ("base/pgsql_tmp".to_owned(), self.join("tmp")),
        ];

        let setting = |name: &str| settings.get(name).map(String::as_str);
        if let Some(name) =
            postgres_log::link_name(setting("logging_collector"), setting("log_directory"))
        {
            links.push((name.to_owned(), postgres_log::directory(&self.root)));
        }
        links
    }

    /// Watches the files of the running `postmaster`, which listens on `port`. Returns an error
    /// when a file that it needs was deleted.
    pub async fn watch(
        &self,
        postmaster: &Postmaster,
        port: u16,
        problems: &Problems,
    ) -> anyhow::Error {
        let lost = tokio::select! {
            () = self.logs.watch(postmaster, problems) => postgres_log::directory(&self.root),
            lost = self.lost_part(port) => lost,
        };
        anyhow::anyhow!("{} was deleted; the next start creates it again", lost.display())
    }

    async fn lost_part(&self, port: u16) -> PathBuf {
        let mut was_missing = false;
        let links = Some(self.root.join(linked_installation::FOLDER)).filter(|own| own.exists());
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let root = self.root.clone();
            let links = links.clone();
            let find = move || missing_part(&root, port).or(links.filter(|own| !own.exists()));
            match wire::task::spawn_blocking(find).await.ok().flatten() {
                // Wait for a second check: a Postgres that is stopped by hand removes its socket a
                // moment before it exits.
                Some(path) if was_missing => return path,
                missing => was_missing = missing.is_some(),
            }
        }
    }

    /// A short path to `run/`, for other processes of this user.
    pub fn socket_dir_for_others(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.run.as_raw_fd()).into()
    }

    /// The socket on which Postgres listens for compute_ctl alone.
    pub fn socket(&self, port: u16) -> Address {
        Address::Unix(format!("/proc/self/fd/{}/.s.PGSQL.{port}", self.run.as_raw_fd()).into())
    }
}

/// Finds a part that a running Postgres needs, that is gone, and that would not be recreated. The
/// loss of a single file in `wal` or `cache` is noticed by its reader instead.
fn missing_part(root: &Path, port: u16) -> Option<PathBuf> {
    // Check the socket by name: a replica has another socket in the same directory.
    let socket = format!("run/.s.PGSQL.{port}");
    let parts = ["wal", "tmp", "run", "cache", "data/global/pg_control", &socket];
    parts
        .into_iter()
        .map(|name| root.join(name))
        .find(|path| matches!(path.try_exists(), Ok(false)))
}

/// Removes the processes, the cgroup and the mounts that a dead compute left. `root` is its
/// directory.
pub fn clean_up_after(root: &Path) -> anyhow::Result<()> {
    // The directory may be gone while its processes still run.
    let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
    postmaster::kill_left_over(&root.join("postgres.pid"))
        .context("an earlier compute's Postgres still runs")?;
    cgroup::remove(&root);
    unmount_below(&root)
}

/// Deletes the large files that a stopped compute has left in its directory `root`. What stays is
/// deleted by the next start.
///
/// Call this only after the compute's runtime has shut down. A start that was given up may leave
/// threads that are still mounting or writing the data directory.
pub fn free_space(root: &Path) {
    if root.join(MARKER).exists() {
        for name in ["wal", "tmp", "data"] {
            let _ = fs::remove_dir_all(root.join(name));
        }
    }
}

/// Opens the large files that the compute in `root` deletes when it stops. Their space is then
/// freed when the caller closes them, and the stop does not wait for that. For a cache of scattered
/// pages it takes seconds.
pub fn hold_large_files(root: &Path) -> Vec<File> {
    let files = ["cache", "wal"].into_iter().flat_map(|name| fs::read_dir(root.join(name)));
    let is_large = |entry: &fs::DirEntry| {
        entry.metadata().is_ok_and(|file| file.is_file() && file.blocks() * 512 >= LARGE_BYTES)
    };
    // Postgres may put anything into `wal`. These flags follow no link, and wait for no pipe.
    let open = |entry: fs::DirEntry| {
        File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(entry.path())
    };
    // A new file gets the lowest free number. So all stops together leave most numbers free.
    let number_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 4;
    let opened = files.flatten().flatten().filter(is_large).flat_map(open);
    opened.take_while(|file| u64::from(file.as_raw_fd().unsigned_abs()) < number_max).collect()
}

/// Moves everything out of the way, which is quick, and deletes it in the background, which may be
/// slow.
fn clear(root: &Path) -> anyhow::Result<()> {
    let entries = fs::read_dir(root)?.collect::<Result<Vec<_>, _>>()?;
    if entries.is_empty() {
        return Ok(());
    }

    let mode = fs::metadata(root)?.permissions().mode() & 0o7777;
    if !root.join(MARKER).exists() && ![MODE_FOR_GROUP, MODE_FOR_ALL].contains(&mode) {
        bail!(
            "{} is not empty and is not a compute's directory: delete it or name another one as \
             local_dir, since everything in it gets deleted",
            root.display()
        );
    }

    let mut number = 0;
    let old = loop {
        let old = root.join(format!("old-{number}"));
        match fs::create_dir(&old) {
            Ok(()) => break old,
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error.into()),
        }
    };

    // The marker stays. Without it, the next start after a crash here would not recognize the
    // directory as a compute's.
    for entry in entries.iter().filter(|entry| entry.file_name() != MARKER) {
        match fs::rename(entry.path(), old.join(entry.file_name())) {
            // A cleaner of temporary files deleted it first.
            Err(error)
                if error.kind() == std::io::ErrorKind::NotFound
                    && entry.path().symlink_metadata().is_err() => {}
            moved => moved.with_context(|| format!("cannot remove {}", entry.path().display()))?,
        }
    }

    std::thread::Builder::new().name("delete-old-files".into()).spawn(move || {
        if let Err(error) = fs::remove_dir_all(&old) {
            tracing::warn!(
                path = %old.display(),
                %error,
                "an earlier compute's files stay until the next start"
            );
        }
    })?;
    Ok(())
}

/// Detaches every file system that is mounted below `root`: a killed compute leaves a dead mount
/// behind, on which every call fails.
pub fn unmount_below(root: &Path) -> anyhow::Result<()> {
    // Newest first: mounts may be stacked.
    for Mount { mountpoint, abort_file } in mounts_below(root)?.iter().rev() {
        // Only root may unmount directly.
        let with_helper = || {
            Command::new("fusermount3")
                .args(["-u", "-z"])
                .arg(mountpoint)
                .status()
                .is_ok_and(|status| status.success())
        };
        // A mount that is detached can no longer be found and aborted, so that comes first.
        let detach = |flags| unmount(mountpoint, UnmountFlags::DETACH | flags).is_ok();
        let needs_force = abort_file.as_ref().is_some_and(|file| fs::write(file, "1").is_err());
        let is_detached = needs_force && detach(UnmountFlags::FORCE);
        if !is_detached && !detach(UnmountFlags::empty()) && !with_helper() {
            bail!("cannot unmount {}, which an earlier compute left behind", mountpoint.display());
        }
    }
    Ok(())
}

/// Notes that the compute whose directory is `root` is stopping cleanly, and needs more time. The
/// note is the time of the marker's last change, so it works on a full disk too.
pub fn note_stopping(root: &Path) -> std::io::Result<()> {
    File::open(root.join(MARKER))?.set_modified(SystemTime::now())
}

/// Whether a compute that was asked to stop a while ago is still at work on that.
pub fn is_stopping(root: &Path) -> bool {
    let noted_at = fs::metadata(root.join(MARKER)).and_then(|marker| marker.modified());
    // The clock may have been set back.
    noted_at
        .is_ok_and(|time| time.elapsed().unwrap_or_else(|early| early.duration()) < STOPPING_TIME)
}

/// Ends the FUSE connection of the compute `pid`, whose directory is `root`, if its main thread has
/// exited. Another thread may wait for an answer of the mount, and keep the process from ending.
pub fn abort_mount(pid: u32, root: &Path) {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    if !status.contains("\nState:\tZ") {
        return;
    }
    let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
    for Mount { mountpoint, abort_file } in mounts_below(&root).unwrap_or_default() {
        // The first way is open to the mount's owner, and the second only to root.
        if let Some(file) = abort_file
            && let Err(error) = fs::write(&file, "1")
            && unmount(&mountpoint, UnmountFlags::FORCE | UnmountFlags::NOFOLLOW)
                == Err(rustix::io::Errno::PERM)
        {
            static WARNING: std::sync::Once = std::sync::Once::new();
            let advice = format!("as root, write 1 to {file}");
            WARNING.call_once(|| tracing::warn!(%error, "process {pid} cannot exit: {advice}"));
        }
    }
}

struct Mount {
    mountpoint: PathBuf,
    /// If the mount is a compute's: writing to this file ends its FUSE connection.
    abort_file: Option<String>,
}

/// The file systems that are mounted below `root`, the oldest first.
fn mounts_below(root: &Path) -> anyhow::Result<Vec<Mount>> {
    let table =
        fs::read_to_string("/proc/self/mountinfo").context("cannot read /proc/self/mountinfo")?;
    let all = table.lines().filter_map(|line| {
        let [_, _, device, _, path, ..] = Vec::from_iter(line.split(' '))[..] else { return None };
        let source = line.split_once(" - ")?.1.split(' ').nth(1)?;
        let file = format!("/sys/fs/fuse/connections/{}/abort", device.trim_start_matches("0:"));
        Some(Mount {
            mountpoint: unescape(path).into(),
            abort_file: (source == "varve").then_some(file),
        })
    });
    Ok(all.filter(|mount| mount.mountpoint.starts_with(root)).collect())
}

/// Decodes a path from `/proc/self/mountinfo`, where a space is written as `\040`.
fn unescape(path: &str) -> String {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_files_keep_their_space_while_they_are_held() {
        let root = tempfile::tempdir().unwrap();
        let cache = root.path().join("cache");
        fs::create_dir(&cache).unwrap();
        fs::write(cache.join("large"), [1; LARGE_BYTES as usize]).unwrap();
        File::create(cache.join("holes")).unwrap().set_len(1 << 30).unwrap();
        std::os::unix::fs::symlink("large", cache.join("link")).unwrap();

        let held = hold_large_files(root.path());
        fs::remove_dir_all(cache).unwrap();
        let [file] = &held[..] else { panic!("{} files are held", held.len()) };
        assert!(file.metadata().unwrap().blocks() * 512 >= LARGE_BYTES);
    }

    /// H-D14: what a superuser's programs can do to another branch.
    #[test]
    fn a_compute_cannot_reach_into_another() {
        let owners =
            ["one", "two"].map(|identity| Owner::of_compute("postgres", identity).unwrap());
        assert!(owners[0].has_own_group, "this test needs root, with all group ids");
        let dir = tempfile::Builder::new()
            .permissions(fs::Permissions::from_mode(0o755))
            .tempdir()
            .unwrap();
        let locals = ["one", "two"].map(|name| dir.path().join(name));
        let _made: Vec<LocalDir> = locals
            .iter()
            .zip(owners)
            .map(|(path, owner)| LocalDir::prepare(path, owner).unwrap())
            .collect();

        let shell = |owner: Owner, script: &str| {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", script]).current_dir("/");
            owner.apply_to(&mut command);
            command
        };

        let secret = format!("echo secret >{0}/data/file && exec sleep 1000", locals[0].display());
        let mut victim = shell(owners[0], &secret).spawn().unwrap();
        let file = locals[0].join("data/file");
        while fs::read_to_string(&file).unwrap_or_default().is_empty() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }

        let file = file.display();
        let pid = victim.id();
        let succeeds =
            |owner, script: String| shell(owner, &script).output().unwrap().status.success();
        let reads_own = succeeds(owners[0], format!("cat {file}"));
        let intruded = [
            format!("cat {file}"),
            format!("cat /proc/{pid}/environ"),
            format!("ls /proc/{pid}/root/"),
        ]
        .map(|script| succeeds(owners[1], script));

        victim.kill().unwrap();
        victim.wait().unwrap();

        assert!(reads_own);
        assert_eq!(intruded, [false; 3]);
    }

    /// H-D45
    #[test]
    fn the_socket_of_a_replicas_relay_does_not_pass_for_that_of_postgres() {
        let dir = tempfile::tempdir().unwrap();
        let local =
            LocalDir::prepare(&dir.path().join("local"), Owner::find("postgres").unwrap()).unwrap();
        fs::create_dir_all(local.data().join("global/pg_control")).unwrap();
        let _sockets = [1, 5432].map(|port| {
            std::os::unix::net::UnixListener::bind(local.join(&format!("run/.s.PGSQL.{port}")))
                .unwrap()
        });
        assert_eq!(missing_part(&local.root, 5432), None);

        let socket = local.join("run/.s.PGSQL.5432");
        fs::remove_file(&socket).unwrap();
        assert_eq!(missing_part(&local.root, 5432), Some(socket));
    }

    #[test]
    fn a_start_finds_nothing_of_the_last_one_and_harms_no_strangers() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("local");
        let own = fs::metadata("/proc/self").unwrap();
        let owner = Owner::plain(own.uid(), own.gid(), false);
        let local = LocalDir::prepare(&root, owner).unwrap();
        fs::write(local.data().join("stale"), "x").unwrap();

        // H-D45
        fs::remove_file(local.join(MARKER)).unwrap();
        let local = LocalDir::prepare(&root, owner).unwrap();
        assert_eq!(fs::read_dir(local.data()).unwrap().count(), 0);

        let foreign = dir.path().join("home");
        fs::create_dir(&foreign).unwrap();
        fs::write(foreign.join("letter"), "x").unwrap();
        assert!(LocalDir::prepare(&foreign, owner).is_err());
        assert!(foreign.join("letter").exists());
    }
}
