//! Changes to the file system that only one Postgres and its programs see: replaced files, empty
//! temporary directories, and a `/proc` without the processes of others.
//!
//! A view is planned in the parent, and entered between fork and exec. It keeps nothing on disk, so
//! it ends with the last process that sees it.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use rustix::fd::OwnedFd;
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount,
    mount_bind, mount_change, move_mount, open_tree, unmount,
};

/// Each temporary directory is in memory, which counts towards the limit of the cgroup.
const TEMPORARY_OPTIONS: &CStr = c"mode=1777,size=256m";
/// New files are written here, on a file system that covers the directory only meanwhile. Every
/// system has this directory, and no file in it is to be replaced.
const WORKSHOP: &CStr = c"/proc";
const NEW_FILE: &CStr = c"/proc/new";

/// The changes, which are made in the order of these fields.
#[derive(Debug, Default)]
pub struct View {
    /// Directories that are covered with empty ones, and the options of those.
    emptied: Vec<(CString, &'static CStr)>,
    /// Directories between an emptied one and what is kept in it, outermost first.
    between: Vec<CString>,
    kept: Vec<Kept>,
    /// Files, each with the content that it is to have.
    replaced: Vec<(CString, Vec<u8>)>,
    hides_processes: bool,
}

/// A file or directory that stays visible in an emptied directory.
#[derive(Debug)]
struct Kept {
    path: CString,
    is_directory: bool,
    /// A slot for its descriptor, since nothing may be allocated between fork and exec.
    tree: Option<OwnedFd>,
}

fn text(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

impl View {
    /// A view in which the `directories` are empty and anybody can write there. The paths in
    /// `needed` stay usable. Paths of both kinds that do not exist are ignored.
    pub fn with_temporary(directories: &[&Path], needed: &[PathBuf]) -> io::Result<View> {
        let directories: BTreeSet<PathBuf> =
            directories.iter().filter_map(|path| path.canonicalize().ok()).collect();
        // A path may lead through a link, and both ends may be in a temporary directory.
        let needed =
            needed.iter().filter_map(|path| Some([path.canonicalize().ok()?, path.clone()]));
        let (between, kept) = plan_kept(&directories, needed.flatten().collect());

        let keep = |path: &PathBuf| {
            Ok(Kept { path: text(path)?, is_directory: path.is_dir(), tree: None })
        };
        let empty = |path: &PathBuf| Ok((text(path)?, TEMPORARY_OPTIONS));
        Ok(View {
            emptied: directories.iter().map(empty).collect::<io::Result<_>>()?,
            between: between.iter().map(|path| text(path)).collect::<io::Result<_>>()?,
            kept: kept.iter().map(keep).collect::<io::Result<_>>()?,
            ..View::default()
        })
    }

    /// Hides what is in `directory`, if that exists.
    pub fn hide(&mut self, directory: &Path) -> io::Result<()> {
        if directory.is_dir() {
            self.emptied.push((text(directory)?, c"mode=0555,size=4k"));
        }
        Ok(())
    }

    /// Shows `content` in place of the file at `path`.
    pub fn replace(&mut self, path: &Path, content: Vec<u8>) -> io::Result<()> {
        self.replaced.push((text(path)?, content));
        Ok(())
    }

    /// Shows only the processes of the same user and group.
    pub fn hide_processes(&mut self) {
        self.hides_processes = true;
    }

    /// Makes `command` run in this view. If the system forbids that, the command fails to start.
    /// Call this before setting up the change of user.
    pub fn apply_to(mut self, command: &mut Command) {
        if self.emptied.is_empty() && self.replaced.is_empty() && !self.hides_processes {
            return;
        }
        // SAFETY: between fork and exec only system calls are made, with strings built earlier.
        unsafe { command.pre_exec(move || self.enter()) };
    }

    fn enter(&mut self) -> io::Result<()> {
        // SAFETY: a plain system call.
        if unsafe { libc::unshare(libc::CLONE_NEWNS) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // Without this, the mounts below would affect the whole machine.
        mount_change(c"/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;

        let umask = rustix::process::umask(Mode::empty());
        self.empty_directories()?;
        for (path, content) in &self.replaced {
            replace_file(path, content)?;
        }
        rustix::process::umask(umask);

        if self.hides_processes {
            // Linux knows this word since 5.8. Before, the option applied to every mount of /proc.
            let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
            mount(c"proc", c"/proc", c"proc", flags, c"hidepid=invisible")?;
        }
        Ok(())
    }

    fn empty_directories(&mut self) -> io::Result<()> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_RECURSIVE;
        for kept in &mut self.kept {
            kept.tree = Some(open_tree(CWD, kept.path.as_c_str(), flags)?);
        }

        for (directory, options) in &self.emptied {
            mount_empty(directory, options)?;
        }
        for directory in &self.between {
            rustix::fs::mkdir(directory.as_c_str(), Mode::from(0o755))?;
        }

        for Kept { path, is_directory, tree } in &self.kept {
            if *is_directory {
                rustix::fs::mkdir(path.as_c_str(), Mode::from(0o755))?;
            } else {
                create_file(path)?;
            }
            let tree = tree.as_ref().ok_or(io::ErrorKind::NotFound)?;
            move_mount(tree, c"", CWD, path.as_c_str(), MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        }
        Ok(())
    }
}

fn mount_empty(directory: &CStr, options: &CStr) -> io::Result<()> {
    Ok(mount(c"varve", directory, c"tmpfs", MountFlags::NOSUID | MountFlags::NODEV, options)?)
}

fn create_file(path: &CStr) -> io::Result<OwnedFd> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::from(0o444))?)
}

fn replace_file(path: &CStr, content: &[u8]) -> io::Result<()> {
    mount_empty(WORKSHOP, c"mode=0755")?;
    io::Write::write_all(&mut std::fs::File::from(create_file(NEW_FILE)?), content)?;
    mount_bind(NEW_FILE, path)?;
    Ok(unmount(WORKSHOP, UnmountFlags::DETACH)?)
}

/// The directories that lead to what must be kept in the `emptied` ones, and the paths to keep:
/// those among `needed` that would vanish, and that do not lie in another.
fn plan_kept(
    emptied: &BTreeSet<PathBuf>,
    mut needed: BTreeSet<PathBuf>,
) -> (BTreeSet<PathBuf>, Vec<PathBuf>) {
    let is_below = |path: &Path, others: &BTreeSet<PathBuf>| {
        others.iter().any(|other| path != other && path.starts_with(other))
    };
    needed.retain(|path| {
        is_below(path, emptied) && !path.components().any(|part| part == Component::ParentDir)
    });

    let kept: Vec<PathBuf> =
        needed.iter().filter(|path| !is_below(path, &needed)).cloned().collect();
    let between = kept
        .iter()
        .flat_map(|path| path.ancestors().skip(1).take_while(|path| is_below(path, emptied)));
    (between.map(Path::to_owned).collect(), kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths<T: FromIterator<PathBuf>>(paths: &[&str]) -> T {
        paths.iter().map(PathBuf::from).collect()
    }

    #[test]
    fn only_what_would_vanish_is_kept_and_each_path_once() {
        let needed = [
            "/tmp/a/b/local",
            "/tmp/a/logs",
            "/tmp/pg",
            "/tmp/pg/share",
            "/tmp/x/../pg",
            "/usr/pg",
            "/tmp",
        ];
        let (between, kept) = plan_kept(&paths(&["/tmp", "/var/tmp"]), paths(&needed));

        assert_eq!(between, paths(&["/tmp/a", "/tmp/a/b"]));
        assert_eq!(kept, paths::<Vec<_>>(&["/tmp/a/b/local", "/tmp/a/logs", "/tmp/pg"]));
    }
}
